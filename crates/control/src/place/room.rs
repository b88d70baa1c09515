//! A request whose KV transfer would find no space waits at the gateway, so that its prompt is computed once.

use std::time::Instant;

use millrace_core::planted::{QueueBug, planted_queue};
use millrace_core::route::deadline::Outlook;
use millrace_core::route::room::Occupancy;
use millrace_core::route::{Candidate, NoPlace};

use super::NotPlaced;
use super::deadline::NotNow;
use crate::gateway::Gateway;
use crate::queue::QUEUE_WAIT_MAX;
use crate::request::{RequestState, Room};

impl Gateway {
    /// How full a node is; `None` if it reports no work.
    pub(super) fn occupancy(&self, node: &Candidate) -> Option<Occupancy> {
        let mut occupancy = Occupancy::of(node)?;
        // A preempted sequence's blocks are reported as free, but it goes before any KV transfer. The sum of all sequences has them.
        // That sum counts a shared prefix many times, so it is used only while a sequence waits.
        if node.view.load.waiting > 0 {
            let all_blocks = node.work.as_ref()?.context_tokens.div_ceil(self.block_tokens() as u64);
            occupancy.used_blocks = occupancy.used_blocks.max(u32::try_from(all_blocks).unwrap_or(u32::MAX));
        }
        Some(occupancy)
    }

    /// Refuses a plan whose KV transfer would have to wait for its decode node.
    pub(super) fn check_room(&self, request: &RequestState, outlook: &Outlook) -> Result<(), NotNow> {
        // A sequence that migrates keeps running meanwhile, and an offered turn was judged by the SLO.
        let is_exempt = request.holder().is_some() || request.offer().is_some() || !self.has_queue();
        if is_exempt || !outlook.lacks_room || planted_queue(QueueBug::FullPoolRetried) {
            return Ok(());
        }

        // Only a try shows whether it makes its own room by preemption.
        if request.is_new() && request.may_preempt() {
            return Ok(());
        }
        Err(NotNow::NoRoom(if outlook.is_full { Room::PoolFull } else { Room::NodeFull }))
    }

    /// Lets a request wait for space.
    pub(super) fn wait_for_room(&self, now: Instant, request: &mut RequestState, room: Room) -> NotPlaced {
        self.note_room(now, request, room);
        if request.is_new() {
            request.wait(QUEUE_WAIT_MAX, None);
            return NotPlaced::Unsent;
        }

        // Its stream may have begun, so it cannot go back into the queue.
        request.shorten_pause();
        NotPlaced::NoPlace(NoPlace::Overloaded { ttft_us: 0, tpot_us: 0, retry_after_us: 0 })
    }
}
