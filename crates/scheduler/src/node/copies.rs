//! Copies the windows at a request's breakpoints and marks from the node that its history came from.
//!
//! A KV transfer and a fetch bring only the last windows of a history, and the KV index knows no windows. Without the copies, a new
//! question that is routed here would find its blocks and have to compute them all. A copy is an ordinary fetch of the few blocks
//! before a place, for which no request waits.
//!
//! A history that a prefill node fetches and then transfers is copied twice in a row. The second copy often arrives before the first
//! has ended, so the prefill node defers its answer until then.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;

use millrace_types::identity::Owner;
use millrace_types::ids::LinkNo;
use millrace_types::ids::{AttemptId, BlockHash, Time};

use super::Node;
use super::loads::{Purpose, Sources};
use crate::batch::Wanted;

/// The copies that wait. A further one is not made.
const WAITING_MAX: usize = 256;
/// The copies under way.
const RUNNING_MAX: usize = 8;
/// A copy waits this long for its blocks to be cached, and for free capacity.
const WAIT_US: u64 = 30_000_000;

#[derive(Debug)]
struct Waiting {
    link: LinkNo,
    owner: Owner,
    /// The blocks before the place.
    chain: Vec<BlockHash>,
    until: Time,
}

#[derive(Debug, Default)]
pub(super) struct Copies {
    waiting: VecDeque<Waiting>,
    /// The last block of each running copy, by the id of its hold and its load.
    running: BTreeMap<AttemptId, BlockHash>,
}

impl Copies {
    /// The last block before each place whose windows are on their way to this node.
    pub(super) fn pending_places(&self) -> BTreeSet<BlockHash> {
        let waiting = self.waiting.iter().filter_map(|copy| copy.chain.last());
        waiting.chain(self.running.values()).copied().collect()
    }
}

impl Node {
    /// The first `blocks` blocks of an attempt have come from the node on `link`.
    pub(super) fn copy_places(&mut self, attempt: AttemptId, link: LinkNo, blocks: usize) {
        let Some((owner, chain)) = self.batch.chain(attempt).filter(|_| self.stores.is_enabled()) else { return };
        let window_from = self.batch.load_window_from(attempt);
        for &place in self.batch.places(attempt).iter().rev() {
            let is_left_out = place <= blocks && self.geometry.window_before(place) < window_from;
            if is_left_out && self.lacks_windows(&chain[..place]) && self.copies.waiting.len() < WAITING_MAX {
                let until = self.now.after(WAIT_US);
                self.copies.waiting.push_back(Waiting { link, owner, chain: chain[..place].to_vec(), until });
                self.step_due = true;
            }
        }
    }

    /// Begins the copies that can begin.
    pub(super) fn turn_copies(&mut self) {
        for copy in core::mem::take(&mut self.copies.waiting) {
            let is_wanted = self.now < copy.until && self.peers.by_link.contains_key(&copy.link) && self.lacks_windows(&copy.chain);
            if is_wanted && !self.begin_copy(&copy) {
                self.copies.waiting.push_back(copy);
            }
        }
    }

    /// The load of a copy has ended. Its windows pass to the cached blocks when its hold ends.
    pub(super) fn on_copied(&mut self, id: AttemptId) {
        self.copies.running.remove(&id);
        self.batch.release(id);
    }

    fn begin_copy(&mut self, copy: &Waiting) -> bool {
        let blocks = copy.chain.len();
        if self.copies.running.len() >= RUNNING_MAX || self.batch.pool().prefix(&copy.chain) < blocks {
            return false;
        }
        let from = self.geometry.window_before(blocks);
        let id = self.loader().fresh_id();
        let wanted = Wanted { least: from, is_all_or_cached: true, ..Wanted::whole(copy.owner, &copy.chain, from) };
        let Some(chain) = self.batch.hold(id, wanted) else { return false };
        if chain.names.len() < blocks {
            self.batch.release(id);
            return false;
        }
        self.copies.running.insert(id, copy.chain[blocks - 1]);
        self.with_loader(|loader| loader.begin(id, Purpose::Copy, chain, Sources::linked(copy.link, blocks)));
        true
    }

    /// Whether a hit on this whole chain needs a window that neither the pool nor the disk has.
    fn lacks_windows(&self, chain: &[BlockHash]) -> bool {
        (self.geometry.window_before(chain.len())..chain.len()).any(|block| !self.stores.has_window(&self.batch, chain, block))
    }
}
