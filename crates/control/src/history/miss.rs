//! Why each token of a prompt was computed and not found in the cache.

use std::sync::Arc;

use millrace_core::ids::NodeId;

use super::summary::short;
use super::{Eviction, History, Summary, Survey};

/// Templates end a prompt with a few tokens that the next turn lacks. So many are no change.
const OPENING_TOKENS_MAX: u32 = 32;
/// Fewer tokens are not named as a request's cause.
const NOTABLE_TOKENS_MIN: u32 = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cause {
    /// No earlier prompt had them.
    New,
    /// The conversation's last prompt had other tokens before them.
    Changed,
    /// They were cached, and no node has them any more.
    Evicted,
    /// Another node has them.
    PassedOver,
    /// The node lacked a recurrent state or a window to continue from.
    NoState,
    /// The request needs every position computed.
    Bypassed,
}

impl Cause {
    pub const ALL: [Self; 6] = [Self::New, Self::Changed, Self::Evicted, Self::PassedOver, Self::NoState, Self::Bypassed];

    #[must_use]
    pub const fn as_str(self) -> &'static str {
        ["new", "changed", "evicted", "passed_over", "no_state", "bypassed"][self as usize]
    }
}

/// The first thing in which two requests differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Part {
    /// Or its adapter.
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
#[non_exhaustive]
pub struct Change {
    pub part: Part,
    /// So many tokens are known to be the same.
    pub same_tokens: u32,
    /// The earlier prompt's length.
    pub earlier_tokens: u32,
    pub earlier_at_ms: u64,
}

/// What a request found where it ran.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Found {
    /// `None` for a request that has not run.
    pub node: Option<NodeId>,
    pub cached_tokens: u32,
    /// The model has recurrent layers or sliding windows.
    pub has_states: bool,
    pub bypasses_cache: bool,
}

#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Miss {
    /// In the order of [`Cause::ALL`]. With the cached ones they add up to the prompt.
    pub tokens: [u32; Cause::ALL.len()],
    pub change: Option<Change>,
    /// `None` for evicted tokens means that their node is gone, or has not reported them yet.
    pub eviction: Option<Eviction>,
    /// The node that was passed over.
    pub holder: Option<NodeId>,
    /// For [`Summary::reusable_tokens`].
    pub reusable_tokens: u32,
}

/// How a prompt compares with the one that its client named.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Diagnosis {
    Hit,
    /// It has the whole earlier prompt, but that was not cached where it ran.
    Unchanged,
    Changed(Change),
    NotFound,
    Unavailable,
}

impl Miss {
    /// The largest that could have been avoided, or else [`Cause::New`].
    #[must_use]
    pub fn cause(&self) -> Cause {
        let avoidable = Cause::ALL.into_iter().zip(self.tokens).skip(1).filter(|(_, tokens)| *tokens >= NOTABLE_TOKENS_MIN);
        avoidable.max_by_key(|(_, tokens)| *tokens).map_or(Cause::New, |(cause, _)| cause)
    }
}

impl History {
    /// Call it before the prompt is added. O(marks + messages).
    pub fn explain(&mut self, prompt: &Summary, survey: &Survey, found: Found) -> Miss {
        let (block, cached) = (prompt.block_tokens, found.cached_tokens.min(prompt.tokens));
        let known: Vec<_> = prompt.marks().filter_map(|(name, tokens)| Some((tokens, *self.marks.peek(&name)?))).collect();
        let last_user = known.last().and_then(|(_, mark)| self.summaries.peek(&mark.summary).cloned());
        let earlier = self.earlier_turn(prompt).or_else(|| last_user.clone().filter(|other| prompt.is_variant_of(other)));
        let whole =
            [&earlier, &last_user].into_iter().flatten().filter(|other| other.begins(survey)).max_by_key(|other| other.tokens);
        let seen = known.last().map_or(0, |(tokens, _)| *tokens).max(whole.map_or(0, |other| other.whole_tokens()));
        let own = survey.holdings.iter().find(|holding| Some(holding.node) == found.node).map_or(0, |holding| holding.blocks);
        let best = survey.holdings.iter().filter(|holding| Some(holding.node) != found.node).max_by_key(|holding| holding.blocks);

        let mut miss = Miss::default();
        // The last token is always computed, and with it its block.
        let (usable, mut at) = (prompt.tokens.saturating_sub(1) / block * block, cached);
        let mut blame = |cause: Cause, end: u32| {
            miss.tokens[cause as usize] += end.saturating_sub(at);
            at = at.max(end);
            at
        };
        let held = (own.max(best.map_or(0, |best| best.blocks)) * block).min(usable);
        if found.bypasses_cache {
            blame(Cause::Bypassed, held.max(seen).min(usable));
        }
        blame(if found.has_states { Cause::NoState } else { Cause::Evicted }, (own * block).min(usable));
        blame(Cause::PassedOver, held);
        let lost = known.iter().filter(|(tokens, _)| *tokens > held.max(cached)).chain(known.last());
        let eviction = lost.filter_map(|(_, mark)| mark.eviction).next();
        // The KV index lags behind a node that has only just computed them.
        let is_unreported = |other: &&Arc<Summary>| {
            eviction.is_none() && seen > held.max(cached) && other.was_at(survey).is_some_and(|node| Some(node) != found.node)
        };
        let unreported = last_user.as_ref().filter(is_unreported).and_then(|other| other.was_at(survey));
        let reusable_tokens = blame(if unreported.is_some() { Cause::PassedOver } else { Cause::Evicted }, seen.min(usable));
        let change = earlier.as_ref().and_then(|earlier| prompt.change_from(earlier, survey, cached));
        // A hit far beyond the template's rewriting was computed during the pause, so the change has cost nothing.
        let is_made_up_for = |change: &Change| {
            let mut marks = earlier.iter().flat_map(|earlier| earlier.marks());
            change.part == Part::Tokens && marks.any(|(_, tokens)| change.same_tokens < tokens && tokens <= cached)
        };
        let change = change.filter(|change| !is_made_up_for(change));
        if let Some(change) = change {
            blame(Cause::Changed, (change.earlier_tokens / block * block).min(usable));
        } else if let Some(whole) = whole.filter(|_| found.has_states && block > NOTABLE_TOKENS_MIN) {
            // States are kept only where a block ends.
            blame(Cause::NoState, whole.tokens.min(prompt.tokens - 1));
        }
        blame(Cause::New, prompt.tokens);

        let has = |cause: Cause| miss.tokens[cause as usize] > 0;
        let holder = unreported.or(best.map(|best| best.node)).filter(|_| has(Cause::PassedOver));
        Miss {
            change: change.filter(|_| has(Cause::Changed)),
            eviction: eviction.filter(|_| has(Cause::Evicted)),
            holder,
            reusable_tokens,
            ..miss
        }
    }

    /// Compares a prompt with that of the response `id`.
    pub fn diagnose(&mut self, prompt: &Summary, survey: &Survey, cached_tokens: u32, id: u128) -> Diagnosis {
        let Some(earlier) = self.summary(prompt.owner, id) else { return Diagnosis::NotFound };
        match prompt.change_from(&earlier, survey, cached_tokens) {
            Some(change) => Diagnosis::Changed(change),
            None if cached_tokens + prompt.block_tokens.max(OPENING_TOKENS_MAX) >= earlier.whole_tokens() => Diagnosis::Hit,
            None => Diagnosis::Unchanged,
        }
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

    /// The node that computed it, unless that has stopped since.
    fn was_at(&self, survey: &Survey) -> Option<NodeId> {
        survey.holdings.iter().find(|holding| [holding.node.0.into(), holding.epoch.0] == self.node).map(|holding| holding.node)
    }

    fn same_messages(&self, other: &Self) -> usize {
        self.messages.iter().zip(&other.messages).take_while(|(own, other)| own == other).count()
    }

    fn same_tokens(&self, other: &Self) -> u32 {
        self.marks().zip(&other.marks).take_while(|((own, _), other)| own == *other).last().map_or(0, |((_, tokens), _)| tokens)
    }

    /// Without messages, nothing else tells an edited prompt from a new one with the same instructions.
    fn is_variant_of(&self, other: &Self) -> bool {
        self.messages.is_empty() && 2 * self.same_tokens(other) > other.tokens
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
        let part = match () {
            () if (&self.model, self.adapter) != (&earlier.model, earlier.adapter) => Part::Model,
            () if self.salt != earlier.salt => Part::Salt,
            () if self.tools != earlier.tools => Part::Tools,
            () if self.system != earlier.system => Part::System,
            () if same_messages < earlier.messages.len() => Part::Message(same_messages as u32),
            () if !has_diverged || earlier.tokens - same_tokens <= self.block_tokens.max(OPENING_TOKENS_MAX) => return None,
            () if self.settings != earlier.settings => Part::Settings,
            () => Part::Tokens,
        };
        Some(Change { part, same_tokens, earlier_tokens: earlier.tokens, earlier_at_ms: earlier.at_ms })
    }
}
