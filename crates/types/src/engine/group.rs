//! An engine that is one rank of a data-parallel group. The ranks run each forward pass together, as a *round*.

use alloc::boxed::Box;

use crate::message::DataParallel;

/// A node's view of its group. No call but [`Self::close`] waits for the engine or for another rank.
pub trait RankGroup: Send + Sync {
    /// Has `on_change` called, from any thread, when another rank changes [`Self::state`].
    fn watch(&self, on_change: Box<dyn Fn() + Send + Sync>);

    /// As of now.
    fn state(&self) -> GroupState;

    /// For gateways and operators.
    fn details(&self) -> DataParallel;

    /// Tells all ranks to stop taking work.
    fn drain(&self);

    /// Tells all ranks that this one has finished its work. The group ends when all have.
    fn drained(&self);

    /// Before the process exits: ends the group, and waits a short time for the ranks that this one has started.
    fn close(&self);
}

/// What the other ranks do and want.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GroupState {
    /// Another rank waits for this one to join a round.
    pub is_awaited: bool,
    /// A rank has been told to stop.
    pub is_draining: bool,
    /// All ranks have drained.
    pub has_ended: bool,
    /// The most that any other rank computed in the last round.
    pub others: RoundLoad,
}

/// What a rank computes in a round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RoundLoad {
    /// Rows that decode one token.
    pub sequences: u64,
    /// The sum of their contexts.
    pub context_tokens: u64,
    /// Tokens of prompts.
    pub prompt_tokens: u64,
    /// Their attention pairs.
    pub pairs: u64,
}

impl RoundLoad {
    /// With one more row, which computes the positions `start..end`.
    #[must_use]
    pub fn with_row(self, start: u64, end: u64) -> Self {
        match end - start {
            1 => Self { sequences: self.sequences + 1, context_tokens: self.context_tokens + start, ..self },
            tokens => {
                Self { prompt_tokens: self.prompt_tokens + tokens, pairs: self.pairs + crate::message::pairs(start, end), ..self }
            }
        }
    }

    /// The larger of each count.
    #[must_use]
    pub fn max(self, other: Self) -> Self {
        Self {
            sequences: self.sequences.max(other.sequences),
            context_tokens: self.context_tokens.max(other.context_tokens),
            prompt_tokens: self.prompt_tokens.max(other.prompt_tokens),
            pairs: self.pairs.max(other.pairs),
        }
    }
}
