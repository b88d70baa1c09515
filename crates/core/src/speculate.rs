//! Speculative decoding: where drafts come from, and how many of their tokens a step verifies.
//!
//! A draft token is one more one-token row that samples. It is accepted if the row before it sampled that very token. Sampling is
//! keyed by position, so drafts change the number of steps and never the output. See `docs/design/speculation.md`.

mod budget;
mod draft;

pub(crate) use budget::{Budget, StepCost};
pub(crate) use draft::Drafts;

/// Sequences of a step up to which a draft model is asked, and for which it keeps KV.
pub const DRAFT_MODEL_SEQUENCES_MAX: usize = 4;
/// Most tokens of context that a draft model is given.
pub const DRAFT_CONTEXT_MAX: usize = 2_048;

/// How far an engine may be asked to speculate. The default is not at all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Speculation {
    /// Draft tokens of one sequence in a step.
    pub tokens_max: usize,
    /// Rows of a step that has drafts, the drafts included.
    pub rows_max: usize,
    /// Whether the engine answers [`RowOptions::draft`](crate::engine::RowOptions::draft).
    pub draft_model: bool,
}

impl Speculation {
    /// With drafts from the sequence's own context only.
    #[must_use]
    pub fn new(tokens_max: usize, rows_max: usize) -> Self {
        Self { tokens_max, rows_max, draft_model: false }
    }
}

/// What a node has speculated since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SpeculationStats {
    /// Drafts verified: at most one for each sequence and step.
    pub drafts: u64,
    /// Their tokens.
    pub draft_tokens: u64,
    /// Those that were accepted.
    pub accepted_tokens: u64,
}
