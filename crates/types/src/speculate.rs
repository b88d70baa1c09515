//! Speculative decoding: where drafts come from, and how many of their tokens a step verifies.
//!
//! A draft token is one more one-token row that samples. It is accepted if the row before it sampled that very token. Sampling is
//! keyed by position, so drafts change the number of steps and never the output. See `docs/design/speculation.md`.

#![allow(missing_docs, reason = "rkyv's derive makes undocumented fields")]

use rkyv::{Archive, Deserialize, Serialize};

/// Sequences of a step up to which a draft model is asked, and for which it keeps KV.
pub const DRAFT_MODEL_SEQUENCES_MAX: usize = 4;
/// Most tokens of context that a draft model is given.
pub const DRAFT_CONTEXT_MAX: usize = 2_048;

/// Most tokens of a draft.
pub const DRAFT_POSITIONS_MAX: usize = 63;

/// How far an engine may be asked to speculate. The default is not at all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Speculation {
    /// Draft tokens of one sequence in a step.
    pub tokens_max: usize,
    /// Rows of a step that has drafts, the drafts included.
    pub rows_max: usize,
    /// Whether the engine answers [`RowOptions::draft`](crate::engine::RowOptions::draft).
    pub draft_model: bool,
    /// Whether it answers that with a trained head: for any number of sequences, and from its own KV instead of the context.
    pub head: bool,
    /// What the operator has chosen.
    pub policy: DraftPolicy,
}

/// How the scheduler uses drafts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DraftPolicy {
    /// Every draft has [`Speculation::tokens_max`] tokens, as far as the step has rows, whether or not that pays.
    pub is_fixed: bool,
    /// With a head or a draft model, nothing is drafted from the context.
    pub prefers_model: bool,
    /// The shortest match that prompt lookup drafts from, in tokens.
    pub lookup_min: usize,
    /// Longer matches count as this long.
    pub lookup_max: usize,
}

impl Default for DraftPolicy {
    /// Long matches tell apart the places of code that has many similar lines.
    fn default() -> Self {
        Self { is_fixed: false, prefers_model: false, lookup_min: 1, lookup_max: 64 }
    }
}

impl Speculation {
    /// With drafts from the sequence's own context only.
    #[must_use]
    pub fn new(tokens_max: usize, rows_max: usize) -> Self {
        Self { tokens_max, rows_max, ..Self::default() }
    }
}

/// What became of the draft token at an output token's position.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct DraftOutcome {
    /// Its index in the draft.
    pub position: u8,
    /// 0 if it was accepted. Otherwise the draft's tokens from this one on.
    pub rejected: u8,
}

impl DraftOutcome {
    /// See the fields.
    #[must_use]
    pub const fn new(position: u8, rejected: u8) -> Self {
        Self { position, rejected }
    }

    /// The draft tokens that this settles.
    #[must_use]
    pub fn draft_tokens(self) -> u64 {
        self.rejected.max(1).into()
    }

    /// Whether the output token is the draft token.
    #[must_use]
    pub const fn is_accepted(self) -> bool {
        self.rejected == 0
    }
}

/// What a node has speculated since it started, or for one request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpeculationStats {
    /// Drafts verified: at most one for each sequence and step.
    pub drafts: u64,
    /// Their tokens.
    pub draft_tokens: u64,
    /// Those that were accepted.
    pub accepted_tokens: u64,
}

impl SpeculationStats {
    /// Counts an output token.
    pub fn add(&mut self, outcome: DraftOutcome) {
        self.drafts += u64::from(outcome.position == 0);
        self.draft_tokens += outcome.draft_tokens();
        self.accepted_tokens += u64::from(outcome.is_accepted());
    }
}
