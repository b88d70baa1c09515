//! What the scheduler and an engine on a GPU tell each other.
//!
//! The scheduler's pool is host memory, and every block table names host slots. The engine keeps a subset of those blocks on the
//! device and chooses which. The scheduler only has to keep each step within the device's size (`batch::device`).

use alloc::vec::Vec;

use crate::ids::{AttemptId, Slot};

/// Blocks that a sequence will read in a later step.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Prefetch {
    /// Whose they are.
    pub attempt: AttemptId,
    /// The blocks of its computed tokens.
    pub table: Vec<Slot>,
}

impl Prefetch {
    /// Of the blocks in `table`.
    #[must_use]
    pub const fn new(attempt: AttemptId, table: Vec<Slot>) -> Self {
        Self { attempt, table }
    }
}

/// The one budget from which a device's blocks and their sliding windows come, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeviceMemory {
    /// All of it.
    pub total_bytes: usize,
    /// Of a block without its window.
    pub block_bytes: usize,
    /// Of a block's window.
    pub window_bytes: usize,
    /// Whether a block's recurrent states are part of its window.
    pub has_states: bool,
}

impl DeviceMemory {
    /// Blocks of a running sequence whose states the device keeps: its last, and the checkpoint before that.
    pub const SEQUENCE_STATES: usize = 2;
}

/// The state of an engine's device pool.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeviceReport {
    /// Blocks that the device holds at most with all their pages.
    pub blocks: u32,
    /// One for each kind of device that a step runs on, if those keep only the sliding windows that it reads. Otherwise none.
    pub memories: Vec<DeviceMemory>,
    /// Tokens of blocks that the device had evicted and took back from host memory, since the start.
    pub host_hit_tokens: u64,
    /// Bytes of all uploads since the start, including KV that arrived from other nodes and from storage.
    pub uploaded_bytes: u64,
    /// The sequences of the last [`Prefetch`] list that have no upload under way.
    pub prefetched: Vec<AttemptId>,
}
