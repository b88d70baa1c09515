//! Whether a node can start a request now, and what it lacks if not.
//!
//! A request that waits in a node's queue stops those behind it and cannot choose again. A KV transfer that finds no space even fails
//! after [`ROOM_WAIT_MAX_US`](millrace_types::limits::ROOM_WAIT_MAX_US). So requests wait at their gateway, under every policy.

use millrace_types::ids::NodeId;
use millrace_types::message::{Lack, TenantWork};
use millrace_types::planted::{Bug, planted};

use super::Candidate;

/// A gateway sends a node only enough prompts to keep it busy: so much prefill time, and in any case one that runs and the next.
const WINDOW_US: u64 = 1_000_000;
/// The same for a prompt with a deadline, and for one that would pass another tenant's.
pub(super) const DEADLINE_WINDOW_US: u64 = 300_000;
const PASSING_WINDOW_US: u64 = 40_000;
const WINDOW_PROMPTS_MIN: u32 = 2;
/// Nodes compute short prompts beside long ones, so a prompt counts as at most this many times the one that asks.
const LONGER_MAX: u64 = 4;

/// Why a plan cannot start now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Obstacle {
    pub node: NodeId,
    pub lack: Lack,
    /// The KV blocks that the request needs on that node.
    pub blocks: u32,
}

/// What a request must leave free on a node for those that wait before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reserved {
    pub sequences: u32,
    pub blocks: u32,
    /// Another tenant's request waits for prefill time.
    pub has_prompt: bool,
}

impl Candidate {
    /// Counts some of its work as gone, because it gives way to the request.
    pub(crate) fn leave_out(&mut self, part: &TenantWork) {
        let Some(work) = &mut self.work else { return };
        work.sequences = work.sequences.saturating_sub(part.sequences);
        work.context_tokens = work.context_tokens.saturating_sub(part.context_tokens);
        work.used_blocks = work.used_blocks.saturating_sub(part.blocks);
        work.prompts = work.prompts.saturating_sub(part.prompts);
        work.backlog_us = work.backlog_us.saturating_sub(part.backlog_us);
    }

    /// Only for a TPOT SLO does a node leave flex work out of its steps. Otherwise a node without any is the better one.
    pub(crate) fn leave_out_flex(&mut self, has_tpot_slo: bool) {
        let Some(mut flex) = self.tenants.iter().copied().find(|part| part.granted_priority == TenantWork::FLEX_PRIORITY) else {
            return;
        };
        if !has_tpot_slo && self.work.is_none_or(|work| work.tpot_slo_us == 0) {
            flex.context_tokens = 0;
        }
        if !planted(Bug::FlexLocal) {
            self.leave_out(&flex);
        }
    }

    /// What it lacks for one more sequence, which needs so many blocks.
    pub(super) fn space_lack(&self, needed_blocks: u64) -> Option<Lack> {
        let total_blocks = u64::from(self.view.load.total_blocks);
        let work = self.work.as_ref().filter(|_| total_blocks > 0)?;
        let sequences = work.sequences.saturating_add(self.reserved.sequences);
        let used_blocks = u64::from(work.used_blocks) + u64::from(self.reserved.blocks);

        // Only prompts hold blocks there, and not for long. One more may wait, so that the node is never idle between two.
        // The node says itself if the request can never fit.
        if sequences == 0 {
            return (used_blocks > total_blocks).then_some(Lack::Blocks);
        }

        // A node keeps a block free for the growth of each sequence.
        let growth_blocks = u64::from(sequences) + 1;
        if used_blocks + needed_blocks + growth_blocks > total_blocks {
            return Some(Lack::Blocks);
        }
        self.report.is_some_and(|report| sequences >= report.sequences_max).then_some(Lack::BatchSlot)
    }
}

/// The prompts that a new one would find on a node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Window {
    pub prompts: u32,
    pub queue_us: u64,
    /// The time of the new prompt there.
    pub own_us: u64,
    pub has_deadline: bool,
    /// It would pass another tenant's request, and so needs a node that is nearly free.
    pub is_passing: bool,
}

impl Window {
    pub fn is_full(&self) -> bool {
        if self.is_passing {
            return self.queue_us > PASSING_WINDOW_US;
        }

        let counted_us = self.queue_us.min(self.own_us.saturating_mul(LONGER_MAX * u64::from(self.prompts)));
        if self.has_deadline {
            return counted_us > DEADLINE_WINDOW_US;
        }
        self.prompts >= WINDOW_PROMPTS_MIN && counted_us > WINDOW_US
    }
}
