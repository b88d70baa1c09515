//! Finds text that an earlier prompt had at any position, from hashes alone.
//!
//! An *anchor* is the hash of a few consecutive tokens. Of each stretch of a prompt, only the one with the lowest hash is kept
//! (winnowing; Schleimer et al., 2003), so equal text has equal anchors wherever it stands. The hashes depend on the tenant's key, the
//! model and the salt.
//!
//! A turn brings only the anchors that the history lacks. Knowing a prefix does not mean having its anchors: they may have been evicted, or
//! their summary may never have arrived. So the history notes for each mark which summary brought them.

use std::ops::Range;

use millrace_types::identity::{Chain, Fingerprint};
use millrace_types::sampling::mix;
use serde::{Deserialize, Serialize};

use super::summary::short;
use super::{History, Start, Summary};
use crate::types::RequestSpec;

/// The tokens of an anchor. A token leaves the 64 bits of the rolling hash after so many shifts.
const WINDOW_TOKENS: u32 = 16;
const SHIFT_BITS: u32 = u64::BITS / WINDOW_TOKENS;
/// Anchors are at most their position divided by this apart, but no closer than needed for short prompts.
const SPACING_DIVISOR: u32 = 64;
const SPACING_MIN: u32 = 8;
/// A prompt of a million tokens has about 1,500.
const ANCHORS_MAX: usize = 4096;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Anchors {
    hashes: Vec<u32>,
    /// Where each one ends in its prompt. Other gateways do not need that.
    #[serde(skip)]
    ends: Vec<u32>,
}

impl Anchors {
    /// Their keys in the history.
    pub fn keys(&self, owner: u64) -> impl Iterator<Item = u64> {
        self.hashes.iter().take(ANCHORS_MAX).map(move |hash| mix(owner ^ u64::from(*hash)))
    }

    pub const fn count(&self) -> usize {
        self.hashes.len()
    }

    /// Keeps only what another gateway needs to copy them.
    pub(crate) fn drop_positions(&mut self) {
        self.ends = Vec::new();
        self.hashes.shrink_to_fit();
    }

    /// `hashes` are those of consecutive windows, of which the first ends at `first_end`.
    fn winnow(hashes: &[u32], first_end: u32) -> Self {
        let mut anchors = Self::default();
        let mut lowest: Option<usize> = None;
        for (at, hash) in hashes.iter().enumerate() {
            let stretch = (at + 1).saturating_sub(spacing(first_end + at as u32) as usize)..at + 1;
            let chosen = match lowest {
                Some(last) if stretch.contains(&last) && hashes[last] <= *hash => continue,
                Some(last) if stretch.contains(&last) => at,
                _ => stretch.rev().min_by_key(|at| hashes[*at]).unwrap_or(at),
            };
            lowest = Some(chosen);
            anchors.hashes.push(hashes[chosen]);
            anchors.ends.push(first_end + chosen as u32);
            if anchors.hashes.len() == ANCHORS_MAX {
                break;
            }
        }
        anchors
    }
}

/// The parts of a prompt that earlier prompts had.
#[derive(Default)]
pub(super) struct SharedText {
    /// Ascending and apart.
    pub ranges: Vec<Range<u32>>,
    /// The key of the summary that has the most of them.
    pub source: Option<u64>,
}

impl Summary {
    /// Finds the anchors that the history lacks. O(their tokens), so call it without the history's lock.
    pub fn find_anchors(&mut self, spec: &RequestSpec, start: Start) {
        let Some(key) = spec.tenant_key else { return };
        let model: Vec<u32> = self.model.bytes().map(u32::from).collect();
        let secret = short(&Chain::new(key, &Fingerprint::default(), &spec.cache_salt).tail(&model));
        let from = (start.anchored_tokens.saturating_sub(WINDOW_TOKENS) as usize).min(spec.tokens.len());
        let mut words: Vec<u64> = spec.tokens[from..].iter().map(|token| u64::from(*token) ^ secret).collect();
        // All images have the same placeholder tokens.
        for (span, image) in spec.options.images.spans() {
            let digest = image.digest.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
            for word in
                words.iter_mut().take((span.end as usize).saturating_sub(from)).skip((span.start as usize).saturating_sub(from))
            {
                *word ^= digest;
            }
        }
        let mut rolling = 0u64;
        let mut hashes = Vec::with_capacity(words.len());
        for word in words {
            rolling = (rolling << SHIFT_BITS).wrapping_add(mix(word));
            hashes.push((rolling.wrapping_mul(secret | 1) >> u32::BITS) as u32);
        }
        let whole_windows = hashes.get(WINDOW_TOKENS as usize - 1..).unwrap_or_default();
        self.anchors = Anchors::winnow(whole_windows, from as u32 + WINDOW_TOKENS);
        self.anchored_from = Some(start.anchored_tokens);
    }
}

impl History {
    pub(super) fn add_anchors(&mut self, summary: &Summary) {
        let source = summary.key();
        let from = summary.anchored_from.unwrap_or(u32::MAX);
        // The marks go first, so that they are evicted before the anchors that they stand for.
        let marks = summary.marks().filter(|(_, tokens)| *tokens > from).map(|(hash, _)| hash);
        for key in marks.chain(summary.anchors.keys(summary.owner)) {
            self.anchors.insert(summary.owner, key, source, 0);
        }
    }

    /// The leading tokens of a prompt whose anchors the history has, up to a mark.
    pub(super) fn anchored_tokens(&mut self, prompt: &Summary) -> u32 {
        prompt.marks().take_while(|(hash, _)| self.is_anchored(*hash)).last().map_or(0, |(_, tokens)| tokens)
    }

    /// Whether some text of an earlier prompt, after so many tokens, can no longer be recognised.
    pub(super) fn lacks_anchors(&mut self, earlier: &Summary, from: u32) -> bool {
        earlier.marks().any(|(hash, tokens)| tokens > from && !self.is_anchored(hash))
    }

    fn is_anchored(&mut self, mark: u64) -> bool {
        self.anchors.peek(&mark).is_some_and(|source| self.summaries.peek(source).is_some())
    }

    /// What earlier prompts had of this one after so many tokens. `edited` is the turn of which it is an edit.
    pub(super) fn shared_text(&mut self, prompt: &Summary, from: u32, edited: Option<&Summary>) -> SharedText {
        let mut ends = Vec::new();
        let mut sources = Vec::new();
        for (key, &end) in prompt.anchors.keys(prompt.owner).zip(&prompt.anchors.ends).filter(|(_, end)| **end > from) {
            if let Some(source) = self.anchors.peek(&key) {
                ends.push(end);
                sources.push(*source);
            }
        }
        let removed_tokens = edited.zip(ends.last()).map_or(0, |(turn, last)| turn.tokens.saturating_sub(*last));
        let mut shared = SharedText::default();
        for end in ends {
            let start = (end - WINDOW_TOKENS).max(from);
            // The earlier prompt may have had the text further on, where anchors are further apart.
            let gap_max = 2 * spacing(end.saturating_add(removed_tokens)) - SPACING_MIN;
            match shared.ranges.last_mut() {
                Some(last) if start <= last.end + gap_max => last.end = last.end.max(end),
                _ => shared.ranges.push(start..end),
            }
        }
        sources.sort_unstable();
        shared.source = sources.chunk_by(|a, b| a == b).max_by_key(|same| same.len()).map(|same| same[0]);
        shared
    }
}

/// The most tokens between two anchors near a position. It is a power of two, so a wider stretch chooses among the same anchors.
fn spacing(position: u32) -> u32 {
    1 << (position / SPACING_DIVISOR).max(SPACING_MIN).ilog2()
}
