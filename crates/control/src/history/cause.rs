//! The causes of a cache miss, and the explanation of one prompt.

use std::ops::Range;

use millrace_types::ids::NodeId;
use serde::{Deserialize, Serialize};

use super::Change;

/// Fewer tokens are not named as a request's cause.
pub(super) const NOTABLE_TOKENS_MIN: u32 = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// No earlier prompt had them.
    New,
    /// An earlier prompt had them, after other tokens.
    Changed,
    /// A full cache gave them up.
    Evicted,
    /// Another node has them, and the router did not have them fetched.
    PassedOver,
    /// The node lacked a recurrent state or a window to continue from.
    NoState,
    /// The request needs every position computed.
    Bypassed,
    /// Storage has them, and computing them is faster than reading them.
    SlowStorage,
    /// The storage that has them, or should have written them, was down.
    StorageDown,
    /// Their file or record is corrupt, cut or missing.
    Damaged,
    /// An operator evicted them.
    Deleted,
    /// They left memory before they were written.
    Unwritten,
    /// The node that has them had no capacity to send them.
    HolderBusy,
    /// The node that had them has stopped or restarted, or cannot be reached.
    NodeLost,
    /// Their source was silent for as long as computing them takes.
    Stalled,
    /// The KV transfer from the node that has them failed.
    TransferFailed,
    /// Another prompt was computing them at the same time.
    InFlight,
    /// The gateway cannot know. A cause of a later release reads as this too.
    #[serde(other)]
    Unknown,
}

impl Cause {
    /// Every cause that this release states.
    pub const ALL: &[Self] = &[
        Self::New,
        Self::Changed,
        Self::Evicted,
        Self::PassedOver,
        Self::NoState,
        Self::Bypassed,
        Self::SlowStorage,
        Self::StorageDown,
        Self::Damaged,
        Self::Deleted,
        Self::Unwritten,
        Self::HolderBusy,
        Self::NodeLost,
        Self::Stalled,
        Self::TransferFailed,
        Self::InFlight,
        Self::Unknown,
    ];

    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::New => "new",
            Self::Changed => "changed",
            Self::Evicted => "evicted",
            Self::PassedOver => "passed_over",
            Self::NoState => "no_state",
            Self::Bypassed => "bypassed",
            Self::SlowStorage => "slow_storage",
            Self::StorageDown => "storage_down",
            Self::Damaged => "damaged",
            Self::Deleted => "deleted",
            Self::Unwritten => "unwritten",
            Self::HolderBusy => "holder_busy",
            Self::NodeLost => "node_lost",
            Self::Stalled => "stalled",
            Self::TransferFailed => "transfer_failed",
            Self::InFlight => "in_flight",
            Self::Unknown => "unknown",
        }
    }

    /// Whether such tokens would miss in a cache of any size, although an earlier prompt had the same prefix.
    pub(super) const fn wastes_cached_tokens(self) -> bool {
        !matches!(self, Self::New | Self::Changed | Self::Evicted | Self::Unknown)
    }
}

/// Where blocks are or were.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Place {
    Memory,
    Disk,
    Shared,
}

impl Place {
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Disk => "disk",
            Self::Shared => "shared",
        }
    }
}

/// A cause, with what is known about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reason {
    pub cause: Cause,
    /// The node that has or had the blocks.
    pub node: Option<NodeId>,
    pub place: Option<Place>,
    /// When the blocks were lost, in milliseconds since 1970.
    pub at_ms: Option<u64>,
    /// For [`Cause::SlowStorage`], the measured rate.
    pub read_bytes_per_s: u64,
    /// For [`Cause::Deleted`], whether the operator emptied the whole cache.
    pub is_flush: bool,
}

impl Reason {
    pub(crate) const fn of(cause: Cause) -> Self {
        Self { cause, node: None, place: None, at_ms: None, read_bytes_per_s: 0, is_flush: false }
    }

    pub(crate) const fn on(cause: Cause, node: NodeId) -> Self {
        Self { node: Some(node), ..Self::of(cause) }
    }

    /// Whether two reasons differ at most in their times and rates.
    fn is_like(&self, other: &Self) -> bool {
        (self.cause, self.node, self.place) == (other.cause, other.node, other.place)
    }
}

/// Consecutive tokens of a prompt that were computed for one reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    pub tokens: Range<u32>,
    pub reason: Reason,
}

/// Why each computed token of a prompt was computed.
#[derive(Clone, Debug, Default)]
pub struct Explanation {
    /// In the order of the prompt. With the cached tokens they add up to it.
    pub spans: Vec<Span>,
    /// What the tokens of [`Cause::Changed`] come after.
    pub change: Option<Change>,
    /// What a cache without a limit or a fault would have hit.
    pub reusable_tokens: u32,
}

impl Explanation {
    /// For a gateway whose prefix caching is off.
    #[must_use]
    pub fn bypassed(prompt_tokens: u32) -> Self {
        Self::of(0..prompt_tokens, Reason::of(Cause::Bypassed))
    }

    pub(crate) fn of(tokens: Range<u32>, reason: Reason) -> Self {
        let mut explanation = Self::default();
        explanation.push(tokens, reason);
        explanation
    }

    /// Adds the leading hits that a later attempt has computed after all.
    pub fn add_recomputed(&mut self, recomputed: &Self) {
        for Span { tokens, reason } in &recomputed.spans {
            let hits_end = self.spans.first().map_or(u32::MAX, |first| first.tokens.start);
            if tokens.start < hits_end {
                self.spans.insert(0, Span { tokens: tokens.start..tokens.end.min(hits_end), reason: *reason });
            }
        }
    }

    #[must_use]
    pub fn tokens_of(&self, cause: Cause) -> u32 {
        self.spans.iter().filter(|span| span.reason.cause == cause).map(|span| span.tokens.len() as u32).sum()
    }

    #[must_use]
    pub fn computed_tokens(&self) -> u32 {
        self.spans.iter().map(|span| span.tokens.len() as u32).sum()
    }

    /// What a cache without a limit or a fault would have hit, had the client kept the start of its prompt.
    #[must_use]
    pub fn reusable_tokens_without_change(&self) -> u32 {
        self.reusable_tokens + self.tokens_of(Cause::Changed)
    }

    /// The largest that could have been avoided, or else [`Cause::New`].
    #[must_use]
    pub fn cause(&self) -> Cause {
        let avoidable = Cause::ALL.iter().copied().filter(|cause| *cause != Cause::New);
        let notable = avoidable.filter(|cause| self.tokens_of(*cause) >= NOTABLE_TOKENS_MIN);
        notable.max_by_key(|cause| self.tokens_of(*cause)).unwrap_or(Cause::New)
    }

    /// Each reason with its tokens. Those of [`Self::cause`] come first, and then the larger ones.
    #[must_use]
    pub fn reasons(&self) -> Vec<(Reason, u32)> {
        let mut reasons: Vec<(Reason, u32)> = Vec::new();
        for span in &self.spans {
            match reasons.iter_mut().find(|(reason, _)| reason.is_like(&span.reason)) {
                Some((_, tokens)) => *tokens += span.tokens.len() as u32,
                None => reasons.push((span.reason, span.tokens.len() as u32)),
            }
        }
        let main = self.cause();
        reasons.sort_by_key(|(reason, tokens)| (reason.cause != main, std::cmp::Reverse(*tokens)));
        reasons
    }

    /// Adds the tokens after those that it has.
    pub(super) fn push(&mut self, tokens: Range<u32>, reason: Reason) {
        match self.spans.last_mut() {
            Some(last) if last.tokens.end == tokens.start && last.reason.is_like(&reason) => last.tokens.end = tokens.end,
            _ => self.spans.push(Span { tokens, reason }),
        }
    }
}
