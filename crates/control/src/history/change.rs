//! What a client has changed since an earlier prompt, and which of that prompt's tokens miss because of it.

use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::summary::short;
use super::{History, Summary, Survey};

/// Templates end a prompt with a few tokens that the next turn lacks. So many are no change, and no shared text.
const OPENING_TOKENS_MAX: u32 = 32;
/// In a prompt of another conversation, shared text after a further difference counts only if it is this many times as long.
const LATER_TEXT_FACTOR: u32 = 4;
/// After a prefill during the pause, a hit goes beyond the change. Less shared text than this is then a question that repeats earlier
/// words, and more is the rest of a history whose prefill gave way.
const AFTER_HIT_TOKENS_MIN: u32 = 256;
/// Unrelated prompts of one tenant may have so many tokens in common at their changing start.
const COMMON_START_TOKENS_MAX: u32 = 256;

/// The first thing in which two requests differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Part {
    /// Or its weights, or its adapter.
    Model,
    Salt,
    Tools,
    System,
    /// Counted from 0, after the system messages.
    Message(u32),
    /// The template's variables, such as the reasoning effort.
    Settings,
    /// The tokens alone: of a prompt that is no chat, of an image, or as the template wrote them.
    Tokens,
}

impl Part {
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Model => "model",
            Self::Salt => "cache_salt",
            Self::Tools => "tools",
            Self::System => "system",
            Self::Message(_) => "messages",
            Self::Settings => "settings",
            Self::Tokens => "tokens",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Change {
    pub part: Part,
    /// So many tokens are known to be the same.
    pub same_tokens: u32,
    /// The earlier prompt's length.
    pub earlier_tokens: u32,
    pub earlier_at_ms: u64,
    /// The tools are the same ones in another order.
    pub is_reordered: bool,
    /// The prompt is a chat, so a change in its tokens alone is the template's work or an image's.
    pub is_chat: bool,
}

/// How a prompt compares with the one that its client named.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Diagnosis {
    Hit,
    /// It has the whole earlier prompt, but that was not cached where it ran.
    Unchanged,
    Changed(Change),
    NotFound,
    Unavailable,
}

/// How a prompt compares with the tenant's earlier ones.
#[derive(Default)]
pub(super) struct Comparison {
    pub change: Option<Change>,
    /// The tokens after the change that an earlier prompt had.
    pub shared: Vec<Range<u32>>,
    pub has_earlier_turn: bool,
    /// An earlier prompt may have had so many leading tokens, with or without a change.
    pub doubtful_tokens: u32,
}

impl History {
    /// Compares a prompt with that of the response `id`.
    pub fn diagnose(&mut self, prompt: &Summary, survey: &Survey, cached_tokens: u32, id: u128) -> Diagnosis {
        let Some(earlier) = self.summary(prompt.owner, id) else { return Diagnosis::NotFound };
        match prompt.change_from(&earlier, survey, cached_tokens) {
            Some(change) => Diagnosis::Changed(change),
            None if cached_tokens + prompt.block_tokens.max(OPENING_TOKENS_MAX) >= earlier.whole_tokens() => Diagnosis::Hit,
            None => Diagnosis::Unchanged,
        }
    }

    /// Earlier prompts had the first `seen` tokens, as far as marks tell, and nodes have the first `cached`.
    pub(super) fn compare(&mut self, prompt: &Summary, survey: &Survey, seen: u32, cached: u32) -> Comparison {
        let turn = self.earlier_turn(prompt);
        let mut comparison = Comparison { has_earlier_turn: turn.is_some(), ..Comparison::default() };
        // Text that only continues the common prefix is no change. Without a hit, that prefix is known only to a mark.
        let prefix_end = if cached >= seen { cached + prompt.block_tokens } else { prompt.next_mark(seen) };
        if let Some(turn) = &turn {
            let Some(change) = prompt.change_from(turn, survey, cached) else { return comparison };
            if matches!(change.part, Part::Model | Part::Salt) && prompt.has_text_of(turn) {
                comparison.shared.push(0..turn.tokens);
                comparison.change = Some(change);
                return comparison;
            }
            if prompt.is_edit_of(turn, change.part) {
                let shared = self.shared_text(prompt, seen.max(cached), Some(turn)).ranges;
                let needed_tokens = if cached > change.same_tokens { AFTER_HIT_TOKENS_MIN } else { OPENING_TOKENS_MAX };
                if tokens_after(&shared, prefix_end) >= needed_tokens {
                    // New messages may repeat earlier text, but would be computed without the change too.
                    comparison.shared = first_tokens(shared, turn.whole_tokens().saturating_sub(change.same_tokens));
                    comparison.change = Some(change);
                }
                if self.lacks_anchors(turn, change.same_tokens) {
                    comparison.doubtful_tokens = turn.tokens;
                }
                return comparison;
            }
        }
        let text = self.shared_text(prompt, seen.max(cached), None);
        let source = text.source.and_then(|key| self.summaries.peek(&key).cloned());
        // A hit that a loss has ended says nothing of the prefix, so only text after the next mark proves a change.
        let proof_start = prefix_end.max(prompt.next_mark(seen));
        let unproven =
            text.ranges.first().filter(|first| first.start < proof_start && first.end >= prefix_end + OPENING_TOKENS_MAX);
        let unproven_end = unproven.map_or(0, |first| first.end);
        let shared = after_changing_start(text.ranges, seen.max(cached), proof_start);
        let source = source.filter(|other| !shared.is_empty() && prompt.is_variant_of(other, seen, tokens_after(&shared, seen)));
        comparison.change = source.and_then(|other| prompt.change_from(&other, survey, cached));
        if comparison.change.is_some() {
            comparison.shared = shared;
        } else {
            // No earlier prompt had the block that ends at `proof_start`.
            comparison.doubtful_tokens = unproven_end.min(proof_start.saturating_sub(prompt.block_tokens));
        }
        comparison
    }

    /// The last request of the same conversation: one that ended with messages that this one has, or began as it does.
    fn earlier_turn(&mut self, prompt: &Summary) -> Option<Arc<Summary>> {
        let by_ending = prompt.ending_keys().find_map(|key| self.latest.get(&key).copied());
        let by_opening = prompt.opening_key().and_then(|key| self.latest.get(&key).copied());
        let found = [by_ending, by_opening].into_iter().flatten().filter_map(|key| self.summaries.get(&key).cloned());
        found.filter(|other| other.owner == prompt.owner).max_by_key(|other| (prompt.same_messages(other), other.at_ms))
    }
}

impl Summary {
    /// Whether the surveyed prompt has all its full blocks.
    fn begins(&self, survey: &Survey) -> bool {
        let last = (self.tokens / self.block_tokens.max(1)).checked_sub(1);
        last.and_then(|last| survey.names.get(last as usize)).is_some_and(|name| short(name) == self.end)
    }

    fn same_messages(&self, other: &Self) -> usize {
        self.messages.iter().zip(&other.messages).take_while(|(own, other)| own == other).count()
    }

    fn same_tokens(&self, other: &Self) -> u32 {
        self.marks().zip(&other.marks).take_while(|((own, _), other)| own == *other).last().map_or(0, |((_, tokens), _)| tokens)
    }

    /// Whether `shared_tokens` of another prompt would hit but for a change. They would not if this prompt continues a third one for
    /// long after leaving the other. A short start that it has in common with a third one, such as the time, does not matter.
    fn is_variant_of(&self, other: &Self, seen: u32, shared_tokens: u32) -> bool {
        let same_tokens = self.same_tokens(other);
        let is_closest = self.next_mark(same_tokens) > seen;
        let is_near = seen.saturating_sub(same_tokens) <= COMMON_START_TOKENS_MAX.min(shared_tokens / LATER_TEXT_FACTOR);
        other.owner == self.owner && (is_closest || is_near)
    }

    /// Whether it begins with all that the `earlier` prompt had, whatever their block hashes are.
    fn has_text_of(&self, earlier: &Self) -> bool {
        if self.messages.is_empty() {
            return (self.ending, self.tokens) == (earlier.ending, earlier.tokens);
        }
        (self.tools, self.system) == (earlier.tools, earlier.system) && self.same_messages(earlier) == earlier.messages.len()
    }

    /// Whether its messages show that it is the `earlier` conversation with a change. One equal message may be a greeting.
    fn is_edit_of(&self, earlier: &Self, part: Part) -> bool {
        match part {
            Part::Model | Part::Salt => false,
            Part::Tools | Part::System => self.same_messages(earlier) >= 2,
            Part::Message(index) => {
                let last = earlier.messages[index as usize + 1..].last();
                last.is_some_and(|last| self.messages[index as usize..].contains(last))
            }
            Part::Settings | Part::Tokens => !self.messages.is_empty(),
        }
    }

    /// `None` if this prompt only continues the `earlier` one.
    fn change_from(&self, earlier: &Self, survey: &Survey, cached_tokens: u32) -> Option<Change> {
        let by_marks = self.same_tokens(earlier);
        let next_mark = earlier.marks().map(|(_, tokens)| tokens).find(|tokens| *tokens > by_marks);
        // A hit is exact where marks are far apart, but a longer one is of another prompt.
        let hit = Some(cached_tokens).filter(|cached| next_mark.is_none_or(|next| *cached < next)).unwrap_or(0).min(earlier.tokens);
        let is_continued = earlier.begins(survey);
        let same_tokens = if is_continued { earlier.whole_tokens() } else { by_marks.max(hit) };
        let has_diverged = !is_continued && earlier.whole_tokens() > same_tokens;
        let same_messages = self.same_messages(earlier);
        let has_other_weights = self.weights != earlier.weights;
        let part = match () {
            () if has_other_weights || (&self.model, self.adapter) != (&earlier.model, earlier.adapter) => Part::Model,
            () if self.salt != earlier.salt => Part::Salt,
            () if self.tools != earlier.tools => Part::Tools,
            () if self.system != earlier.system => Part::System,
            () if same_messages < earlier.messages.len() => Part::Message(same_messages as u32),
            () if !has_diverged || earlier.tokens - same_tokens <= self.block_tokens.max(OPENING_TOKENS_MAX) => return None,
            () if self.settings != earlier.settings => Part::Settings,
            () => Part::Tokens,
        };
        Some(Change {
            part,
            same_tokens,
            earlier_tokens: earlier.tokens,
            earlier_at_ms: earlier.at_ms,
            is_reordered: part == Part::Tools && self.tool_set == earlier.tool_set,
            is_chat: !self.messages.is_empty(),
        })
    }
}

fn tokens_after(ranges: &[Range<u32>], position: u32) -> u32 {
    ranges.iter().map(|range| range.end.saturating_sub(range.start.max(position))).sum()
}

/// Cuts ranges off after so many of their tokens.
fn first_tokens(mut ranges: Vec<Range<u32>>, mut tokens: u32) -> Vec<Range<u32>> {
    for range in &mut ranges {
        range.end = range.end.min(range.start.saturating_add(tokens));
        tokens -= range.len() as u32;
    }
    ranges.retain(|range| !range.is_empty());
    ranges
}

/// The leading ranges that are at least as long as what differs before them. The prompt differs from `from` on, or at the latest from
/// `prefix_end` on.
fn after_changing_start(mut ranges: Vec<Range<u32>>, from: u32, prefix_end: u32) -> Vec<Range<u32>> {
    let mut kept = 0;
    let mut kept_end = from;
    let mut shared_tokens = 0;
    let mut later_tokens = 0;
    for (at, range) in ranges.iter().enumerate() {
        shared_tokens += range.len() as u32;
        later_tokens += range.end.saturating_sub(range.start.max(prefix_end));
        let differing_tokens = range.end - kept_end - shared_tokens;
        let needed_tokens = if kept == 0 { differing_tokens.max(OPENING_TOKENS_MAX) } else { LATER_TEXT_FACTOR * differing_tokens };
        if later_tokens >= needed_tokens {
            kept = at + 1;
            kept_end = range.end;
            shared_tokens = 0;
            later_tokens = 0;
        }
    }
    ranges.truncate(kept);
    ranges
}
