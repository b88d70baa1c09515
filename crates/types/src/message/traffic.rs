//! The recent requests of one node, from which every gateway forecasts the same load.

use rkyv::{Archive, Deserialize, Serialize};

/// Sums in which a request's weight fades with its age. A new request has the weight [`Self::WEIGHT`].
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeTraffic {
    pub prompts: u64,
    /// The uncached tokens of the prompts, and their pairs of positions in attention.
    pub computed_tokens: u64,
    pub pairs: u64,
    pub answers: u64,
    pub answer_tokens: u64,
    /// The plain count of answers since the node started.
    pub answers_total: u64,
}

impl NodeTraffic {
    pub const WEIGHT: u64 = 1 << 16;
}
