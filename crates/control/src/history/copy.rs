//! A gateway that starts copies another one's history, in pages.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::losses::Losses;
use super::{History, Summary};

/// The marks in one page. Each summary counts for [`SUMMARY_MARKS`] more, and an anchor for half of one.
const PAGE_MARKS: usize = 8192;
const SUMMARY_MARKS: usize = 32;

/// Consecutive summaries of a history.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Page {
    entries: Vec<Entry>,
    /// The next page begins after this.
    cursor: u64,
    /// The summaries after this page.
    remaining: u64,
    restarted_at_ms: Option<u64>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Entry {
    summary: Summary,
    /// Of the marks for which it is the last summary.
    losses: Vec<(u64, Losses)>,
}

impl Page {
    /// The summaries that its history has from this page on.
    #[must_use]
    pub const fn summaries(&self) -> u64 {
        self.entries.len() as u64 + self.remaining
    }

    /// What to ask for next; `None` after the last page.
    #[must_use]
    pub const fn next_cursor(&self) -> Option<u64> {
        if self.remaining > 0 { Some(self.cursor) } else { None }
    }
}

impl History {
    /// The oldest summaries after `cursor`, which is 0 at first.
    pub fn page(&mut self, cursor: u64) -> Page {
        let forgotten = self.clock - self.order.len() as u64;
        let mut page =
            Page { cursor: cursor.clamp(forgotten, self.clock), restarted_at_ms: self.restarted_at_ms, ..Page::default() };
        let mut marks = 0;
        while marks < PAGE_MARKS && page.cursor < self.clock {
            let key = self.order[(page.cursor - forgotten) as usize];
            page.cursor += 1;
            let Some(summary) = self.summaries.peek(&key) else { continue };
            let mut losses = Vec::new();
            for hash in summary.marks.iter().chain([&summary.end]) {
                let mark = self.marks.peek(hash).filter(|mark| mark.summary == key && !mark.losses.is_empty());
                losses.extend(mark.map(|mark| (*hash, mark.losses)));
            }
            marks += SUMMARY_MARKS + summary.marks.len() + summary.messages.len() + summary.anchors.count() / 2 + 4 * losses.len();
            page.entries.push(Entry { summary: Summary::clone(summary), losses });
        }
        page.remaining = self.clock - page.cursor;
        page
    }

    /// Adds the next page of another gateway's history to one that is being built.
    pub fn add_page(&mut self, page: Page) {
        self.restarted_at_ms = page.restarted_at_ms;
        for Entry { summary, losses } in page.entries {
            self.add(Arc::new(summary));
            for (hash, losses) in losses {
                if let Some(mark) = self.marks.peek(&hash) {
                    mark.losses = losses;
                }
            }
        }
    }

    /// Continues with a complete copy, and with those of its own summaries that the copy lacks.
    pub fn replace_with(&mut self, mut copy: Self) {
        for key in &self.order {
            if let Some(summary) = self.summaries.peek(key).filter(|_| copy.summaries.peek(key).is_none()) {
                copy.add(summary.clone());
            }
        }
        copy.copied_through = copy.clock;
        *self = copy;
    }
}
