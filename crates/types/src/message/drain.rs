//! What a draining node hears of its successors, and what it reports of its progress.

use rkyv::{Archive, Deserialize, Serialize};

use super::{CacheLoad, Source};

/// A node that can take prefixes of a draining one.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub struct Successor {
    pub source: Source,
    /// `None` until the node has reported its cache.
    pub cache: Option<CacheLoad>,
    /// Whether its role differs from that of the draining node.
    pub has_other_role: bool,
}

impl Successor {
    /// A successor of which only the address is known.
    #[must_use]
    pub const fn new(source: Source) -> Self {
        Self { source, cache: None, has_other_role: false }
    }
}

/// How far a node has passed its prefixes on. A prefix is a session's history, or a pinned, retained or hot prompt.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DrainProgress {
    pub moved_prefixes: u64,
    pub moved_tokens: u64,
    /// The prefixes that have not moved, including the pending ones.
    pub left_prefixes: u64,
    pub left_tokens: u64,
    /// The prefixes that may still move.
    pub pending_prefixes: u64,
}
