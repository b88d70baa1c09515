//! Whether a decode node has space for a KV transfer now.
//!
//! A transfer that finds no space fails after [`ROOM_WAIT_MAX_US`](crate::batch::ROOM_WAIT_MAX_US), and its prompt is computed again.
//! So the request waits at its gateway instead. The rule holds under every policy, also those that use no step model.

use super::Candidate;

/// What a node's sequences take, with those that this gateway has sent there since its report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Occupancy {
    /// Sequences that decode there or will.
    pub sequences: u32,
    /// KV blocks that they hold or wait for.
    pub used_blocks: u32,
    sequences_max: u32,
}

impl Occupancy {
    /// `None` for a node that reports no work.
    #[must_use]
    pub fn of(node: &Candidate) -> Option<Self> {
        let (work, report) = node.work.as_ref().zip(node.report)?;
        Some(Self { sequences: work.sequences, used_blocks: work.used_blocks, sequences_max: report.sequences_max })
    }

    /// Whether a pool of `total_blocks` takes one more sequence, of which it lacks `missing_blocks`.
    pub(super) fn has_room(&self, missing_blocks: u64, total_blocks: u64) -> bool {
        // Without sequences nothing will end, so waiting is of no use. The node says itself if the request can never fit.
        if self.sequences == 0 || total_blocks == 0 {
            return true;
        }

        // A node keeps a block free for the growth of each sequence.
        let growth_blocks = u64::from(self.sequences) + 1;
        self.sequences < self.sequences_max && u64::from(self.used_blocks) + missing_blocks + growth_blocks <= total_blocks
    }
}
