//! Shared storage, which other nodes write and delete too. It has no index: loads probe it, and sweeps keep it within its size.

mod groups;
mod sweeps;

use alloc::string::String;
use alloc::vec::Vec;

use millrace_types::identity::Owner;
use millrace_types::ids::{BlockHash, Time};

use self::groups::Groups;
use self::sweeps::Sweeps;
use super::base::Base;
use super::evictions::push_bounded;
use super::{ChainUse, Conditions, REMEMBERED_MAX};
use crate::pool::Pool;
use crate::tier::shared::Group;
use crate::tier::{Done, Job, Key, Opened, Read, TierConfig};

#[derive(Debug)]
pub(super) struct Shared {
    groups: Groups,
    sweeps: Sweeps,
    /// The blocks whose windows a hit needs.
    hit_window_blocks: usize,
    /// The blocks that the pool cached while an eviction of their tenant was under way. A sweep cannot tell their records from the
    /// evicted ones, whichever node wrote them, so they are written again after it.
    cached_during_eviction: Vec<BlockHash>,
}

impl Shared {
    pub fn new(config: &TierConfig) -> Self {
        Self {
            groups: Groups::new(config.plain_blocks),
            sweeps: Sweeps::default(),
            hit_window_blocks: config.hit_window_blocks,
            cached_during_eviction: Vec::new(),
        }
    }

    pub fn on_cached(&mut self, base: &mut Base, now: Time, hash: BlockHash, key: Option<Key>) {
        let is_at_risk = key.is_some_and(|key| base.evictions.may_concern(key.owner));
        if is_at_risk && self.cached_during_eviction.len() < REMEMBERED_MAX {
            self.cached_during_eviction.push(hash);
        }
        match key.filter(|_| base.pending.backlog.has_delay()) {
            Some(key) => base.delay(now, key),
            None => base.queue(hash),
        }
    }

    /// An eviction begins. It may cover any block that was cached before it, so none of those is written again.
    pub fn on_eviction(&mut self) {
        self.cached_during_eviction.clear();
    }

    pub fn on_used(&mut self, base: &mut Base, now: Time, usage: ChainUse<'_>) {
        self.groups.expect(base, usage.chain, usage.cached);
        self.touch(base, now, usage.owner, &usage.chain[..usage.cached]);
    }

    /// Stamps a stored chain as used, with the windows that a hit needs.
    pub fn touch(&self, base: &mut Base, now: Time, owner: Owner, chain: &[BlockHash]) {
        let run_blocks = base.sizes.run_blocks;
        for (at, keep_us) in base.stamps(now, chain) {
            if !base.jobs.may_update() {
                return;
            }
            let windows = ((at + 1).saturating_sub(self.hit_window_blocks)..=at).map(|at| Key::of(owner, chain, at));
            let job = Job::TouchShared(Group::of(owner, chain, at, run_blocks), at % run_blocks, windows.collect(), keep_us);
            base.jobs.update(now, job);
        }
    }

    pub fn may_write(&self, base: &Base) -> bool {
        base.may_write() && self.sweeps.allows(self.write_bytes_max(base))
    }

    pub fn turn(&mut self, base: &mut Base, conditions: &Conditions) {
        let now = conditions.now;
        self.turn_space(base, now);
        if base.is_up() {
            base.write_mark(now);
            if base.evictions.are_done() {
                self.write_again(base, conditions.pool);
            }
            self.write_some(base, conditions);
            self.sweep(base, now);
        }
    }

    pub fn done(&mut self, base: &mut Base, now: Time, done: Done) {
        match done {
            Done::Opened(Ok(opened)) => self.opened(base, opened),
            Done::Opened(Err(error)) => base.fail(error),
            Done::Written(key, result) => self.plain_written(base, now, &key, result),
            Done::Extended(_) => {
                let write = base.end_write(now, |write| write.bytes);
                self.sweeps.end_write(0);
                base.load.bytes += write.bytes - base.sizes.bare_bytes.unwrap_or(0);
                base.wrote();
            }
            Done::WrittenShared(result) => self.group_written(base, now, result),
            Done::Full(key, error) => {
                let write = base.end_write(now, |_| 0);
                self.sweeps.end_write(0);
                // The last block of a group stands for all of it.
                let last = write.run.as_ref().and_then(|run| run.blocks.last()).map_or(key.name, |(hash, _)| *hash);
                base.on_full(error, alloc::vec![last]);
            }
            Done::Removed(_, result) => base.removed(now, result),
            Done::ReadBatch(_, reads) => were_read(base, now, reads),
            Done::Swept(result) => self.swept(base, result),
            _ => {}
        }
    }

    fn opened(&mut self, base: &mut Base, opened: Opened) {
        base.on_opened(opened.id, opened.mark);
        for what in base.take_missed_evictions() {
            push_bounded(&mut base.evictions.waiting, &what);
        }
        self.sweeps = Sweeps::default();
        base.come_up();
    }

    /// Queues the blocks that an eviction's sweep may have deleted. Those in the backlog have not been written yet.
    fn write_again(&mut self, base: &mut Base, pool: &Pool) {
        for hash in core::mem::take(&mut self.cached_during_eviction) {
            if pool.record(&hash).is_some() && !base.pending.backlog.has(&hash) {
                base.queue(hash);
            }
        }
    }

    fn write_some(&mut self, base: &mut Base, conditions: &Conditions) {
        let Conditions { now, pool, .. } = *conditions;
        let mut copied_bytes = 0;
        while base.may_copy(copied_bytes) && self.may_write(base) {
            if let Some(hash) = base.pending.pop_window() {
                copied_bytes += self.write_window(base, conditions, hash);
                continue;
            }
            let Some(hash) = base.next_to_write(conditions) else { break };
            let Some((key, slot)) = pool.record(&hash) else {
                base.load.dropped_blocks += 1;
                continue;
            };
            if self.is_packed(base, pool, &hash) {
                copied_bytes += self.write_group(base, conditions, hash);
                continue;
            }
            let bytes = base.sizes.plain_bytes(pool, &hash);
            self.sweeps.begin_write(bytes);
            base.write_plain(now, key, slot, bytes);
            copied_bytes += bytes;
        }
    }

    /// The write of a plain record has ended. `result` says whether the record is new.
    fn plain_written(&mut self, base: &mut Base, now: Time, key: &Key, result: Result<bool, String>) {
        let is_new = result == Ok(true);
        let write = base.end_write(now, |write| if is_new { write.bytes } else { 0 });
        self.sweeps.end_write(0);
        if is_new {
            base.load.blocks += 1;
            base.load.bytes += write.bytes;
        }
        match result {
            Ok(_) => base.wrote(),
            Err(error) => {
                base.queue(key.name);
                base.update_failed(error);
            }
        }
    }
}

fn were_read(base: &mut Base, now: Time, reads: Vec<Read>) {
    base.end_read(now, &reads);
    for read in reads {
        match read {
            Read::WindowLost => base.load.damaged_blocks += 1,
            Read::Lost(mut fault) => {
                fault.blocks = 1;
                base.note_file(now, *fault);
            }
            _ => {}
        }
    }
}
