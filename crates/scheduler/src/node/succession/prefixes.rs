//! Which prefixes a draining node offers, in which order, and where each ends.

use alloc::vec::Vec;

use millrace_types::identity::Owner;
use millrace_types::ids::BlockHash;
use millrace_types::message::{Offer, SessionReport};
use millrace_types::planted::{Bug, planted};

use super::drain::{Current, Queued};
use super::successors::Need;
use crate::node::Node;
use crate::node::sessions::{RECENT_US, SessionKey};
use crate::tier::Medium;

/// The most chains from before its start that a node offers, and the fewest tokens that each must add.
const STORED_MAX: usize = 1024;
const STORED_TOKENS_MIN: usize = 2048;

/// The most valuable first. A session has its idle time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Value {
    Pinned,
    RecentSession(u64),
    Retained,
    Hot,
    OldSession(u64),
    /// A chain from before the node's start, whose session it does not know.
    Stored,
}

impl Node {
    /// The last blocks of the prefixes to pass on, the most valuable first. A block may repeat. O(slots + sessions).
    pub(super) fn prefixes_to_offer(&self) -> Vec<(BlockHash, Queued)> {
        let mut prefixes = Vec::new();
        for key in self.sessions.keys() {
            let Some((idle_us, prefix)) = self.idle_history(key) else { continue };
            prefixes.push((if idle_us <= RECENT_US { Value::RecentSession(idle_us) } else { Value::OldSession(idle_us) }, prefix));
        }

        let pins = &self.succession.pins;
        let on_disk = self.stores.disk().into_iter().flat_map(|disk| disk.kept_ends(pins));
        let kept = self.batch.pool().kept_ends().into_iter().chain(on_disk).map(|end| (Value::Retained, end));
        for (value, end) in kept.chain(self.succession.hot_ends().map(|end| (Value::Hot, end))) {
            let in_pool = self.batch.pool().depth(&end).map(|depth| depth as usize + 1);
            let Some(blocks) = in_pool.or_else(|| Some(self.held_chain(end)?.1.len())) else { continue };
            let value = if pins.contains(&end) { Value::Pinned } else { value };
            prefixes.push((value, (end, Queued { blocks: blocks as u64, is_session: false, is_stored: false })));
        }

        if let Some(disk) = self.stores.disk().filter(|_| !planted(Bug::DiskHistoryDropped)) {
            let blocks_min = STORED_TOKENS_MIN / usize::from(self.geometry.layout.block_tokens);
            for (end, blocks) in disk.unused_ends(blocks_min).take(STORED_MAX) {
                prefixes.push((Value::Stored, (end, Queued { blocks: blocks.into(), is_session: false, is_stored: true })));
            }
        }

        prefixes.sort_by_key(|(value, _)| *value);
        prefixes.into_iter().map(|(_, prefix)| prefix).collect()
    }

    /// How long a session has been idle, and the longest part of its last prompt that the node holds.
    pub(super) fn idle_history(&self, key: SessionKey) -> Option<(u64, (BlockHash, Queued))> {
        let (report, _) = self.sessions.report(self.now, key).filter(|(report, _)| report.turn.is_continued)?;
        if planted(Bug::PausedHistoryDropped) && expected_us(&report) == 0 {
            return None;
        }
        let &(end, blocks) = report.turn.marks.iter().find(|(mark, _)| self.stores.tier_of(&self.batch, mark).is_some())?;
        Some((report.idle_us?, (end, Queued { blocks: blocks.into(), is_session: true, is_stored: false })))
    }

    /// The offer for a queued prefix. `None` if it is gone, or if its session runs or has moved.
    pub(super) fn prepare_offer(&self, end: BlockHash, queued: Queued) -> Option<Current> {
        let is_pinned = self.succession.pins.contains(&end);
        let key = self.sessions.marked_by(&end);
        let session = key.and_then(|key| self.sessions.report(self.now, key)).filter(|(report, _)| report.idle_us.is_some());
        let has_moved = session.is_none() && (queued.is_session || key.is_some() || self.batch.pool().is_left(&end));
        if has_moved && !is_pinned {
            return None;
        }

        let (owner, mut hashes) = self.held_chain(end)?;
        let on_disk_us = self.stores.store(Medium::Disk).map_or(0, |disk| disk.retained_us(self.now, &end));
        let keep_us = self.stores.retention().left_us(self.now, &end).max(on_disk_us);
        let mut idle_us = 0;
        if let Some((report, _)) = &session {
            self.end_at_next_hit(&mut hashes);
            if keep_us == 0 && expected_us(report) == 0 {
                idle_us = report.idle_us?;
            }
        } else if queued.is_stored {
            self.end_at_next_hit(&mut hashes);
            // It has been idle at least since the node started.
            idle_us = self.now.0;
        }

        let need = Need { blocks: hashes.len() as u64, idle_us, is_pinned };
        (!hashes.is_empty()).then(|| Current { offer: Offer::new(owner, hashes, keep_us), session, need })
    }

    /// Adds a session's answer to its prompt. A hybrid model continues only from a state, and a template may rewrite the answer. So
    /// its chain ends with a state near the end of the prompt, if there is one.
    fn end_at_next_hit(&self, hashes: &mut Vec<BlockHash>) {
        let prompt_blocks = hashes.len();
        let answer = self.batch.pool().continuation(&hashes[prompt_blocks - 1]);
        hashes.extend(answer.take_while(|hash| self.sessions.marked_by(hash).is_none()));
        if self.batch.pool().windows().is_none() {
            return;
        }

        let hit = |blocks: usize| {
            self.stores
                .shorter_fetch(&self.batch, &hashes[..blocks], 0..blocks, self.geometry.window_before(blocks))
                .unwrap_or(blocks)
        };
        let in_prompt = hit(prompt_blocks);
        let blocks = if in_prompt >= prompt_blocks - prompt_blocks / 8 { in_prompt } else { hit(hashes.len()) };
        hashes.truncate(blocks);
    }

    fn held_chain(&self, end: BlockHash) -> Option<(Owner, Vec<BlockHash>)> {
        let pool = self.batch.pool();
        pool.record(&end).map(|(key, _)| (key.owner, pool.chain(end))).or_else(|| self.stores.disk()?.chain(end))
    }
}

/// How much longer a session stays in the working set.
fn expected_us(report: &SessionReport) -> u64 {
    (u64::from(report.turn.keep_s) * 1_000_000).saturating_sub(report.idle_us.unwrap_or(0))
}
