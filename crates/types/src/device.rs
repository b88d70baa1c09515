//! What the scheduler and an engine on a GPU tell each other.
//!
//! The scheduler's pool is host memory, and every block table names host slots. The engine keeps a subset of those blocks on the
//! device and chooses which. The scheduler only has to keep each step within the device's size (`batch::device`).

use alloc::vec::Vec;

use rkyv::{Archive, Deserialize, Serialize};

use crate::ids::{AttemptId, Slot};

/// Blocks that a sequence will read in a later step.
#[derive(Clone, Debug, PartialEq, Eq)]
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

    /// The blocks of the longest sequence that it holds, if that keeps the windows of its last `kept` blocks.
    #[must_use]
    pub fn longest_blocks(&self, kept: usize) -> usize {
        let whole = self.total_bytes.checked_div(self.block_bytes + self.window_bytes).unwrap_or(usize::MAX);
        if whole < kept {
            return whole;
        }
        (self.total_bytes - kept * self.window_bytes).checked_div(self.block_bytes).unwrap_or(usize::MAX)
    }
}

/// How a device computes a step that reads more blocks than it holds (`--kv-offload`).
///
/// The blocks that do not fit are *streamed*: each layer's pages are uploaded during the layer before, to a staging area that holds
/// two layers of them.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct KvOffload {
    /// Blocks that the device holds, the staging area included.
    pub blocks: u32,
    /// Layers of a block on the device; with a pipeline, the fewest of a stage.
    pub layers: u16,
    /// The time to upload all layers of a block.
    pub block_upload_ns: u64,
}

impl KvOffload {
    /// With fewer layers, a streamed block would take as much of the device as any other.
    pub const LAYERS_MIN: usize = 3;

    /// See the fields.
    #[must_use]
    pub const fn new(blocks: u32, layers: u16, block_upload_ns: u64) -> Self {
        Self { blocks, layers, block_upload_ns }
    }

    /// The size of the staging area for so many streamed blocks. Layer `l` of block `i` has its page `2 i + l`.
    #[must_use]
    pub fn staging_blocks(&self, streamed: usize) -> usize {
        if streamed == 0 { 0 } else { (2 * streamed + self.layers() - 2).div_ceil(self.layers()) }
    }

    /// The fewest of `blocks` that must be streamed, so that the others and the staging area fit in `room`.
    #[must_use]
    pub fn streamed_blocks(&self, blocks: usize, room: usize) -> usize {
        if blocks <= room { 0 } else { ((blocks - room) * self.layers()).div_ceil(self.layers() - 2) + 1 }
    }

    /// The blocks that a step may always write of a sequence that is larger than the device.
    #[must_use]
    pub fn chunk_blocks(&self) -> usize {
        (self.blocks as usize / 8).max(2)
    }

    /// What the scheduler keeps of the device for a sequence of so many blocks.
    #[must_use]
    pub fn device_blocks(&self, blocks: usize) -> usize {
        if blocks <= self.blocks as usize { blocks } else { self.staging_blocks(blocks) + self.chunk_blocks() }
    }

    /// The blocks of the longest sequence.
    #[must_use]
    pub fn longest_blocks(&self) -> usize {
        let pages = (self.blocks as usize).saturating_sub(self.chunk_blocks()) * self.layers();
        ((pages + 2).saturating_sub(self.layers()) / 2).max(self.blocks as usize)
    }

    /// The time that a step takes at least, if it reads `blocks` and has `room` of the device for them.
    #[must_use]
    pub fn upload_us(&self, blocks: usize, room: usize) -> u64 {
        (self.streamed_blocks(blocks, room).min(blocks) as u64).saturating_mul(self.block_upload_ns) / 1000
    }

    /// A peer's number is not trusted.
    fn layers(&self) -> usize {
        usize::from(self.layers).max(Self::LAYERS_MIN)
    }
}

/// The state of an engine's device pool.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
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
    /// `None` if each step must fit the device.
    pub offload: Option<KvOffload>,
    /// Those of `uploaded_bytes` that were streamed.
    pub streamed_bytes: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fewest_blocks_are_streamed_and_the_longest_sequence_fits() {
        for (slots, layers) in [(2, 3), (5, 3), (9, 4), (16, 16), (100, 7), (1745, 36)] {
            let offload = KvOffload::new(slots as u32, layers, 0);
            for blocks in 0..=offload.longest_blocks() {
                let fits = |streamed| blocks - streamed + offload.staging_blocks(streamed) <= slots;
                let streamed = offload.streamed_blocks(blocks, slots);
                assert!(fits(streamed) && (streamed == 0 || !fits(streamed - 1)), "{blocks} on {offload:?}");
                assert!(offload.device_blocks(blocks) <= slots && (streamed == 0 || blocks - streamed >= offload.chunk_blocks()));
            }
            assert!(offload.device_blocks(offload.longest_blocks() + 1) > slots, "{offload:?}");
        }
    }
}
