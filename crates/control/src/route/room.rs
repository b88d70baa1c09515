//! Whether a node can start a request now, and what it lacks if not.
//!
//! A request that waits in a node's queue stops those behind it and cannot choose again. A KV transfer that finds no space even fails
//! after [`ROOM_WAIT_MAX_US`](millrace_types::limits::ROOM_WAIT_MAX_US). So requests wait at their gateway, under every policy.

use millrace_types::ids::NodeId;

use super::Candidate;

/// What a node lacks for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lack {
    Blocks,
    /// It runs `--max-num-seqs` sequences.
    BatchSlot,
    /// The sequence would miss its TPOT SLO there, or make another one miss.
    StepTime,
    /// Earlier prompts keep it busy.
    PrefillTime,
}

/// Why a plan cannot start now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Obstacle {
    pub node: NodeId,
    pub lack: Lack,
    /// The KV blocks that the request needs on that node.
    pub blocks: u32,
}

/// What a node's sequences take, with those that this gateway has sent there since its report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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

    /// What a pool of `total_blocks` lacks for one more sequence, which needs `needed_blocks`.
    pub(super) fn lack(&self, needed_blocks: u64, total_blocks: u64) -> Option<Lack> {
        if total_blocks == 0 {
            return None;
        }
        // Only prompts hold blocks there, and not for long. One more may wait, so that the node is never idle between two.
        // The node says itself if the request can never fit.
        if self.sequences == 0 {
            return (u64::from(self.used_blocks) > total_blocks).then_some(Lack::Blocks);
        }

        // A node keeps a block free for the growth of each sequence.
        let growth_blocks = u64::from(self.sequences) + 1;
        if u64::from(self.used_blocks) + needed_blocks + growth_blocks > total_blocks {
            return Some(Lack::Blocks);
        }
        (self.sequences >= self.sequences_max).then_some(Lack::BatchSlot)
    }
}
