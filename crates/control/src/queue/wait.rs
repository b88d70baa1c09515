//! What a waiting request waits for.

use std::time::Duration;

use crate::route::room::{Lack, Obstacle};

/// Why a request has not been sent to a node yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WaitReason {
    /// The caches are full with the histories of older sessions.
    SessionAdmission,
    /// Its node has too few free KV blocks.
    KvBlocks,
    /// Its node runs `--max-num-seqs` sequences.
    BatchSlot,
    /// Its sequence would make the node's steps miss a TPOT SLO.
    TpotSlo,
    /// Its node is busy with earlier prompts.
    Prefill,
    /// The node that has its history is silent or restarts.
    HistoryNode,
}

impl WaitReason {
    /// Its name in JSON.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::SessionAdmission => "session_admission",
            Self::KvBlocks => "kv_blocks",
            Self::BatchSlot => "batch_slot",
            Self::TpotSlo => "tpot_slo",
            Self::Prefill => "prefill",
            Self::HistoryNode => "history_node",
        }
    }
}

/// What a request's last try has found.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deferral {
    /// `None` if its best plan could start, but would miss the TTFT SLO.
    pub obstacle: Option<Obstacle>,
    /// Another plan could have started.
    pub has_free_plan: bool,
    /// The time of its prompt on an idle node, if it is scheduled by deadline.
    pub alone: Option<Duration>,
}

impl Deferral {
    pub fn reason(&self) -> WaitReason {
        match self.obstacle.map(|obstacle| obstacle.lack) {
            Some(Lack::Blocks) => WaitReason::KvBlocks,
            Some(Lack::BatchSlot) => WaitReason::BatchSlot,
            Some(Lack::StepTime) => WaitReason::TpotSlo,
            _ => WaitReason::Prefill,
        }
    }
}
