//! The prefixes of one drain, and the offer that is in flight. One moves at a time, so that a prefix which several share moves once.

use alloc::collections::{BTreeMap, VecDeque};

use millrace_types::ids::LinkNo;
use millrace_types::ids::{BlockHash, Time};
use millrace_types::message::{DrainProgress, Offer, SessionRank, SessionReport, Successor};
use millrace_types::planted::{Bug, planted};

use super::successors::{Need, Successors};

/// A prefix stays behind after so many answers without it, so that it does not hold up the others.
const REFUSALS_MAX: u32 = 4;

/// A prefix that waits for its turn.
#[derive(Clone, Copy, Debug)]
pub(super) struct Queued {
    pub blocks: u64,
    pub is_session: bool,
    /// Only the disk knows of it.
    pub is_stored: bool,
}

/// The prefix whose turn it is.
#[derive(Debug)]
pub(super) struct Current {
    pub offer: Offer,
    pub session: Option<(SessionReport, SessionRank)>,
    pub need: Need,
}

#[derive(Debug)]
pub(super) struct Target {
    pub successor: Successor,
    /// Set once the offer is sent.
    pub link: Option<LinkNo>,
    /// When it was chosen, or last fetched.
    pub heard: Time,
}

#[derive(Debug)]
pub(super) struct Drain {
    pub successors: Successors,
    pub current: Option<Current>,
    pub target: Option<Target>,
    /// When a prefix last got its turn, or had to yield to a migration.
    pub advanced: Time,
    /// The last blocks of the prefixes, the most valuable first. One that `queued` lacks is skipped.
    order: VecDeque<BlockHash>,
    queued: BTreeMap<BlockHash, Queued>,
    refusals: u32,
    block_tokens: u64,
    progress: DrainProgress,
}

impl Drain {
    pub fn new(now: Time, successors: Successors, block_tokens: u16) -> Self {
        Self {
            successors,
            current: None,
            target: None,
            advanced: now,
            order: VecDeque::new(),
            queued: BTreeMap::new(),
            refusals: 0,
            block_tokens: block_tokens.into(),
            progress: DrainProgress::default(),
        }
    }

    pub fn progress(&self) -> DrainProgress {
        let mut progress = self.progress;
        progress.pending_prefixes = self.queued.len() as u64 + u64::from(self.current.is_some());
        assert!(progress.pending_prefixes <= progress.left_prefixes, "a pending prefix has not moved");
        progress
    }

    /// Queues the prefix that ends with a block, before all others.
    pub fn push_front(&mut self, end: BlockHash, prefix: Queued) {
        self.unqueue(&end);
        self.order.push_front(end);
        self.queued.insert(end, prefix);
        self.progress.left_prefixes += 1;
        self.progress.left_tokens += prefix.blocks * self.block_tokens;
    }

    /// Takes the next prefix out of the queue and the counts.
    pub fn pop(&mut self) -> Option<(BlockHash, Queued)> {
        loop {
            let end = self.order.pop_front()?;
            if let Some(prefix) = self.unqueue(&end) {
                return Some((end, prefix));
            }
        }
    }

    /// Gives a prefix its turn. The prompts within it need none of their own.
    pub fn begin(&mut self, now: Time, current: Current) {
        assert!(self.current.is_none() && self.target.is_none(), "one prefix has its turn at a time");
        for hash in &current.offer.names {
            if self.queued.get(hash).is_some_and(|prefix| !prefix.is_session) {
                self.unqueue(hash);
            }
        }

        self.progress.left_prefixes += 1;
        self.progress.left_tokens += current.need.blocks * self.block_tokens;
        self.current = Some(current);
        self.refusals = 0;
        self.advanced = now;
    }

    /// The node on `link` has answered the offer that ends with the block `last`.
    pub fn on_answer(&mut self, now: Time, link: LinkNo, last: BlockHash, is_taken: bool) {
        let Some(current) = self.current.as_ref().filter(|current| current.offer.names.last() == Some(&last)) else {
            return;
        };
        let Some(target) = self.target.take_if(|target| target.link == Some(link)) else { return };
        let name = &target.successor.source.peer.name;

        if is_taken {
            let tokens = current.need.blocks * self.block_tokens;
            self.successors.note_moved(now, name, current.need.blocks);
            self.progress.left_prefixes -= 1;
            self.progress.left_tokens -= tokens;
            self.progress.moved_prefixes += 1;
            self.progress.moved_tokens += tokens;
        } else {
            self.successors.note_failure(now, name);
            self.refusals += 1;
        }
        if is_taken || self.refusals >= REFUSALS_MAX {
            self.current = None;
        }
    }

    /// The target is silent or unreachable, so another node gets the offer.
    pub fn lose_target(&mut self, now: Time) {
        let target = self.target.take().expect("only a chosen node is lost");
        self.successors.note_failure(now, &target.successor.source.peer.name);
        if planted(Bug::DrainEndsAtSilence) {
            self.give_up();
        }
    }

    /// Leaves all pending prefixes behind.
    pub fn give_up(&mut self) {
        self.current = None;
        self.order.clear();
        self.queued.clear();
    }

    fn unqueue(&mut self, end: &BlockHash) -> Option<Queued> {
        let prefix = self.queued.remove(end)?;
        self.progress.left_prefixes -= 1;
        self.progress.left_tokens -= prefix.blocks * self.block_tokens;
        Some(prefix)
    }
}
