//! Writes and reads of a disk that keeps [runs](crate::tier::run).

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::{State, Store};
use crate::identity::Owner;
use crate::ids::{BlockHash, Slot, Time};
use crate::planted::{TierBug, planted_tier};
use crate::pool::Pool;
use crate::tier::run::{Location, RunPages, RunRead, RunWrite, Slice};
use crate::tier::shared::Group;
use crate::tier::{Job, Key};

/// Runs that the driver copies or writes.
pub(super) const WRITES_MAX: usize = 16;

impl Store {
    pub(super) const fn has_runs(&self) -> bool {
        self.run_blocks > 0
    }

    /// The pool has cached a block. `None` if it has evicted it since.
    pub fn on_cached(&mut self, now: Time, name: BlockHash, key: Option<Key>) {
        self.backlog.count_cached();
        let waits = self.has_runs() || self.groups.blocks > 0 && self.backlog.has_delay();
        match key {
            _ if self.index.is_damaged(&name) || self.index.has_strays_after(name) => self.queue.push_front(name),
            Some(key) if waits && !self.is_down() && !self.index.has(&name) => self.backlog.offer(now, key),
            _ => self.offer(name),
        }
    }

    /// A request uses this cached chain, of which the disk has the first `stored` blocks.
    pub fn on_used(&mut self, now: Time, owner: Owner, chain: &[BlockHash], stored: usize) {
        let Some(last) = chain.last().filter(|_| stored < chain.len() && !self.is_down()) else { return };
        if !self.has_runs() {
            return self.offer(*last);
        }
        let from = if self.backlog.has(last) { chain.len() - 1 } else { stored };
        (from..chain.len()).for_each(|at| self.backlog.offer(now, Key::of(owner, chain, at)));
    }

    /// Another node fetches the chain that ends with this block.
    pub fn on_fetched(&mut self, now: Time, last: &BlockHash) {
        if !self.backlog.is_due(now) {
            self.backlog.moved(last);
        }
    }

    /// The pool has evicted a block, so its slot may be written from the next output on.
    pub fn on_evicted(&self, name: &BlockHash) {
        let writes = self.run_writes.iter().filter(|_| !planted_tier(TierBug::EvictedBlockWritten));
        writes.for_each(|write| write.revoke_if(|(own, _)| own == name));
    }

    /// The window pages of a slot change with the next output.
    pub fn on_remapped(&self, slot: Slot) {
        let writes = self.run_writes.iter().filter(|write| write.pages == RunPages::Window);
        writes.for_each(|write| write.revoke_if(|(_, own)| *own == slot));
    }

    /// Nothing waits any more, because the node stops.
    pub const fn flush(&mut self) {
        self.backlog.set_delay(0);
    }

    /// Blocks that wait for their write.
    pub fn unwritten_blocks(&self) -> usize {
        self.backlog.len() + self.queue.len()
    }

    /// Starts a [`Job::Read`]. With runs it reads a window record only if the load `needs_window`, and only a `slice` of the other.
    pub fn read_record(&mut self, now: Time, job: Job, chain: &[BlockHash], needs_window: bool, slice: Slice) {
        let job = match job {
            Job::Read { key, gate, generation, block } if self.groups.blocks > 0 => {
                let group = Group::of(key.owner, chain, block as usize, self.groups.blocks);
                let location =
                    Location { run: group.first, index: block % self.groups.blocks as u32, record_bytes: self.bare_record_bytes() };
                let window = needs_window && self.bare_bytes.is_some();
                Job::ReadShared(RunRead { key, location, window, gate, generation, block, slice }.into(), group)
            }
            Job::Read { key, gate, generation, block } => self.locate_in_run(&key.name).map_or(job, |(location, has_window)| {
                Job::ReadRun(RunRead { key, location, window: has_window && needs_window, gate, generation, block, slice })
            }),
            job => job,
        };
        self.read(now, job);
    }

    /// Writes a block and the queued ones that continue it. If the disk has the block, repairs it or writes its window. Returns the bytes.
    pub(super) fn write_run(&mut self, now: Time, pool: &Pool, key: Key, slot: Slot) -> u64 {
        let keep_us = self.retention.left_us(now, &key.name);
        let replaces = self.index.repair(&key.name);
        let (blocks, pages, bytes) = if let Some(location) = replaces {
            (alloc::vec![(key.name, slot)], RunPages::Bare, location.record_bytes)
        } else if self.index.has(&key.name) {
            (
                Vec::from_iter(self.index.admit_window(key, keep_us > 0).then_some((key.name, slot))),
                RunPages::Window,
                self.window_bytes,
            )
        } else {
            (self.admit_run(now, pool, key, slot), RunPages::Bare, self.bare_record_bytes())
        };
        self.delete_removed(now);
        let bytes = bytes * blocks.len() as u64;
        if pages == RunPages::Bare {
            blocks
                .iter()
                .rev()
                .filter(|(name, _)| pool.has_valuable_window(name))
                .for_each(|(name, _)| self.queue.push_front(*name));
        }
        if !blocks.is_empty() {
            let write = Arc::new(RunWrite::new(key, blocks, pages, keep_us).replacing(replaces));
            self.run_writes.push_back(write.clone());
            self.begin_write(now, Job::WriteRun(write), bytes);
        }
        bytes
    }

    fn admit_run(&mut self, now: Time, pool: &Pool, key: Key, slot: Slot) -> Vec<(BlockHash, Slot)> {
        let (mut blocks, mut next) = (Vec::new(), Some((key, slot)));
        while let Some((key, slot)) = next.take() {
            let is_retained = self.retention.left_us(now, &key.name) > 0;
            if !self.index.admit(key, self.bare_record_bytes(), is_retained, !blocks.is_empty()) {
                self.refuse(key.name);
                break;
            }
            blocks.push((key.name, slot));
            let continues = |(child, _): &(Key, Slot)| {
                child.parent == Some(key.name) && blocks.len() < self.run_blocks && !self.index.is_busy()
            };
            next = self.queue.front().and_then(|name| pool.record(name)).filter(continues);
            self.queue.drain(..usize::from(next.is_some()));
        }
        blocks
    }

    pub(super) fn run_written(&mut self, now: Time, result: Result<usize, String>) {
        let write = self.run_writes.front().expect("each result follows its write").clone();
        let (bytes, stored) = (self.end_write(now), *result.as_ref().unwrap_or(&0));
        match write.blocks.get(stored) {
            Some(_) if write.pages == RunPages::Window => self.lose_window(now, write.key),
            Some((name, _)) if write.replaces.is_some() && !write.is_valid(0) => self.on_unreadable(now, name),
            Some((name, _)) => self.lose(now, name),
            None => {}
        }
        if let Err(error) = result {
            return self.failed(now, error, |store| &mut store.updates);
        }
        self.load.dropped_blocks += (write.blocks.len() - stored) as u64;
        if stored > 0 {
            self.stored(bytes / write.blocks.len() as u64 * stored as u64, (0, 0));
        }
    }

    /// A record of a run waits for its block to be computed again. Losing it would lose all that continue it, which may be most of
    /// the disk.
    pub(super) fn on_unreadable(&mut self, now: Time, name: &BlockHash) {
        let fits = |(location, _): (Location, bool)| location.record_bytes == self.bare_record_bytes();
        if !(self.locate_in_run(name).is_some_and(fits) && self.index.set_damaged(name)) {
            self.lose(now, name);
        }
    }

    /// A later write may have stored it, hence the deletion.
    pub(super) fn lose_window(&mut self, now: Time, key: Key) {
        if self.index.remove_window(&key.name) {
            self.remove(now, Job::RemoveWindows(alloc::vec![key]));
        }
    }

    pub(super) fn locate_in_run(&self, name: &BlockHash) -> Option<(Location, bool)> {
        self.index.locate(name).filter(|_| self.has_runs())
    }

    pub(super) const fn is_down(&self) -> bool {
        matches!(self.state, State::Down { .. })
    }
}
