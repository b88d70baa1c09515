//! A node's own disk. Only this node changes it, so an [`Index`] says what it holds and what is deleted next.

mod damage;
mod legacy;
mod opening;
mod writes;

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use millrace_types::ids::{BlockHash, Time};
use millrace_types::message::{Evict, LossReason};
use millrace_types::planted::{Bug, planted};
use millrace_types::tier::Cause;

use self::opening::Opening;
use super::base::{Base, REMOVED_FILES_MAX};
use super::space::Lowered;
use super::{ChainUse, Conditions, Event};
use crate::tier::index::Cut;
use crate::tier::{Done, Index, Job, Key};

/// The blocks that are removed from the index in one turn, about a millisecond.
const BLOCKS_PER_TURN: usize = 2048;
/// Of an eviction, so many blocks are looked up in the pool, so that they count once.
const COUNTED_BLOCKS_MAX: usize = 1 << 15;
/// A disk on a full file system gives up one part in this many of its records.
const MARGIN_PARTS: u64 = 16;
/// It tries its configured size again after this long.
const REGROW_US: u64 = 60_000_000;

#[derive(Debug)]
pub(super) struct Disk {
    pub index: Index,
    /// The windows that this process wrote. An earlier one may have kept the others for a client's mark, so it supersedes only these.
    pub own_windows: BTreeSet<BlockHash>,
    opening: Opening,
    /// The last block that found no room. Its children will not find any either.
    refused: Option<BlockHash>,
    /// The records of removals that failed. They would come back at the next opening.
    undeleted: BTreeSet<Key>,
}

fn empty_index(base: &Base) -> Index {
    Index::new(base.limits.bytes, base.quotas.clone(), base.sizes.window_bytes)
}

impl Disk {
    pub fn new(base: &Base) -> Self {
        Self {
            index: empty_index(base),
            own_windows: BTreeSet::new(),
            opening: Opening::default(),
            refused: None,
            undeleted: BTreeSet::new(),
        }
    }

    /// Whether an index has removals to carry out.
    pub const fn is_busy(&self) -> bool {
        self.opening.is_staged() || self.index.is_busy()
    }

    /// Whether the disk has a block with its window pages, if it has any.
    pub fn has_window(&self, base: &Base, hash: &BlockHash) -> bool {
        self.index.locate(hash).is_some_and(|(location, has_record)| has_record || legacy::is_whole(base, &location))
    }

    /// As [`Self::has_window`] for block `at` of a chain, which may also be after a gap.
    pub fn has_window_in(&self, base: &Base, chain: &[BlockHash], at: usize) -> bool {
        self.index.locate_in(chain, at).is_some_and(|(location, has_record)| has_record || legacy::is_whole(base, &location))
    }

    pub fn on_cached(&mut self, base: &mut Base, now: Time, hash: BlockHash, key: Option<Key>) {
        if self.index.is_damaged(&hash) || self.index.has_strays_after(hash) {
            // The block fills a gap, which keeps other prompts from hitting.
            base.pending.push_front(hash);
        } else if !self.index.has(&hash) {
            match key {
                Some(key) => base.delay(now, key),
                None => base.queue(hash),
            }
        }
    }

    /// Stamps what the disk has of a chain, and offers what only the pool has.
    pub fn on_used(&mut self, base: &mut Base, now: Time, usage: ChainUse<'_>) {
        self.refused = None;
        let listed = usage.chain.partition_point(|hash| self.index.has(hash));
        for (at, keep_us) in base.stamps(now, &usage.chain[..listed]) {
            self.index.touch(&usage.chain[at]);
            let run = self.index.locate(&usage.chain[at]).map(|(location, _)| location.run);
            if let Some(file) = run.filter(|_| base.jobs.may_update()) {
                base.jobs.update(now, Job::Touch(file, keep_us));
            }
        }
        let cached = &usage.chain[..usage.cached];
        for hash in cached.iter().take(listed).skip(self.index.prefix(cached)) {
            if self.index.is_damaged(hash) && !base.pending.has(hash) {
                base.queue(*hash);
            }
        }
        let Some(last) = cached.get(listed..).and_then(<[_]>::last) else { return };
        let from = if base.pending.backlog.has(last) { cached.len() - 1 } else { listed };
        for at in from..cached.len() {
            base.delay(now, Key::of(usage.owner, cached, at));
        }
    }

    /// The blocks that an eviction removes. Of the first few thousand, only those count for which `counts` holds.
    pub fn count(&self, what: &Evict, counts: impl Fn(&BlockHash) -> bool) -> u64 {
        let trees = self.index.select(what);
        let uncounted = self.index.blocks(&trees).flatten().take(COUNTED_BLOCKS_MAX).filter(|hash| !counts(hash)).count();
        trees.blocks - uncounted as u64
    }

    pub fn evict(&mut self, base: &mut Base, now: Time, what: &Evict) {
        if !base.is_up() || base.faults.lost_drives() > 0 || self.opening.is_listing() {
            self.opening.repeat(what);
        }
        self.index.drop_strays(what);
        if !planted(Bug::EvictionMissesDisk) {
            base.load.deleted.count(Cause::Operator, self.index.doom(self.index.select(what), LossReason::Deleted));
        }
        self.reap(base, now);
    }

    pub fn drop_trees(&mut self, base: &mut Base, now: Time, roots: &[BlockHash]) {
        for root in roots {
            base.load.deleted.count(Cause::Operator, self.index.doom(self.index.subtree(root), LossReason::Deleted));
        }
        self.reap(base, now);
    }

    pub fn apply_quotas(&mut self, base: &mut Base, now: Time) {
        self.index.set_quotas(base.quotas.clone());
        self.refused = None;
        self.reap(base, now);
    }

    /// While a listing is staged, its turn applies the changes.
    pub fn apply_retention(&mut self, base: &mut Base) {
        if !self.opening.is_staged() {
            for (hash, is_retained) in base.retention.take_changes() {
                self.index.set_retained(&hash, is_retained);
            }
        }
    }

    pub fn turn(&mut self, base: &mut Base, conditions: &Conditions) {
        let now = conditions.now;
        self.turn_space(base, now);
        self.go_on_opening(base, now);
        if !base.is_up() {
            return;
        }
        self.reap(base, now);
        if !self.opening.is_listing() {
            base.write_mark(now);
            self.opening.check_drives(base, now);
        }
        self.write_some(base, conditions);
    }

    pub fn done(&mut self, base: &mut Base, now: Time, done: Done) {
        match done {
            Done::Opened(result) => {
                self.opening.end_listing(base, now);
                match result {
                    Ok(opened) => self.opened(base, now, opened),
                    Err(error) => base.fail(error),
                }
            }
            Done::WrittenRun(result) => self.run_written(base, now, result),
            Done::Full(_, error) => self.was_full(base, now, error),
            Done::Removed(keys, result) => {
                if result.is_err() {
                    self.undeleted.extend(keys);
                }
                base.removed(now, result);
            }
            Done::ReadBatch(batch, reads) => {
                base.end_read(now, &reads);
                for (at, read) in reads.into_iter().enumerate() {
                    self.was_read(base, now, &batch.read_at(at), read);
                }
            }
            Done::DriveLost(fault) => self.opening.on_drive_lost(base, now, fault),
            Done::DrivesChecked(has_returned) => self.opening.on_drives_checked(base, now, has_returned),
            _ => {}
        }
    }

    /// Gives the index up, because the tier goes down.
    pub fn close(&mut self, base: &mut Base) {
        self.opening.abandon(&core::mem::take(&mut base.evictions.waiting));
        self.replace_index(base, empty_index(base));
    }

    fn replace_index(&mut self, base: &mut Base, mut index: Index) {
        index.unwritten_ends = core::mem::take(&mut self.index.unwritten_ends);
        let old = core::mem::replace(&mut self.index, index);
        base.jobs.events.push_back(Event::Closed(Box::new(old)));
    }

    /// Shrinks a disk whose file system is full, and lets it grow again later.
    fn turn_space(&mut self, base: &mut Base, now: Time) {
        if base.space.regrow(now) {
            self.index.set_bytes_max(base.limits.bytes);
        }
        // Only without writes and removals does the index list what the disk holds.
        if !base.space.is_full() || base.jobs.writes() > 0 || self.index.is_busy() {
            return;
        }
        let held_bytes = self.index.bytes();
        let margin_bytes = (held_bytes / MARGIN_PARTS).max(base.sizes.record_bytes);
        let bytes = held_bytes.saturating_sub(margin_bytes).max(base.sizes.record_bytes);
        if base.shrink(now, held_bytes, Lowered { bytes, until: now.after(REGROW_US) }) {
            self.index.set_bytes_max(bytes);
        }
    }

    /// Goes on with the removals that the index has noted.
    fn reap(&mut self, base: &mut Base, now: Time) {
        self.index.reap(BLOCKS_PER_TURN);
        self.delete_removed(base, now);
        if !self.index.is_busy() {
            base.evictions.waiting.clear();
        }
    }

    /// Deletes the records that have left the index.
    fn delete_removed(&mut self, base: &mut Base, now: Time) {
        let (cuts, displaced) = self.index.take_cuts();
        base.load.deleted.count(Cause::Space, displaced);
        base.jobs.events.extend(self.index.take_regained().into_iter().map(Event::Regained));
        for cut in &cuts {
            if let Some(reason) = cut.loss {
                base.jobs.events.extend(cut.names.iter().map(|hash| Event::Lost(*hash, reason)));
            }
        }
        delete(base, now, &cuts);
    }

    /// Deletes a record, and with it those that continue it.
    fn remove_subtree(&mut self, base: &mut Base, now: Time, hash: &BlockHash, reason: LossReason) {
        let orphans = self.index.doom(self.index.subtree(hash), reason).saturating_sub(1);
        base.load.deleted.count(Cause::Orphan, orphans);
        self.reap(base, now);
    }

    /// Gives up a block's window record. The file is deleted too, because a later write may have stored it.
    fn remove_window(&mut self, base: &mut Base, now: Time, key: Key) {
        if self.index.remove_window(&key.name) {
            base.remove_windows(now, &[key]);
        }
    }
}

/// Has the driver delete the files, or the ends of files, that these cuts name.
fn delete(base: &mut Base, now: Time, cuts: &[Cut]) {
    base.remove_windows(now, &Vec::from_iter(cuts.iter().flat_map(|cut| &cut.windows).copied()));
    let (whole, ends): (Vec<&Cut>, Vec<&Cut>) = cuts.iter().partition(|cut| cut.location.index == 0);
    for cuts in whole.chunks(REMOVED_FILES_MAX) {
        base.jobs.remove(now, Job::Remove(cuts.iter().map(|cut| cut.first).collect()));
    }
    for cut in ends {
        base.jobs.remove(now, Job::Truncate(cut.first, cut.location));
    }
}
