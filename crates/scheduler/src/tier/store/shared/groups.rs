//! Writes the [groups](crate::tier::shared) of chains to shared storage.
//!
//! A short chain of a model with windows gets plain records instead. So does every chain on storage that is so small that a run
//! would exceed this node's part of it.

use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use core::iter::successors;

use millrace_types::ids::{BlockHash, Slot, Time};

use super::Shared;
use crate::pool::Pool;
use crate::tier::Key;
use crate::tier::run::{RunPages, RunWrite};
use crate::tier::shared::Added;
use crate::tier::store::base::Base;
use crate::tier::store::jobs::Write;
use crate::tier::store::remember;
use crate::tier::store::{Conditions, Event};

#[derive(Debug, Default)]
pub(super) struct Groups {
    /// A chain of fewer blocks gets plain records.
    plain_blocks: usize,
    /// The first blocks of prompts that are too long for plain records.
    long: BTreeSet<BlockHash>,
    /// The blocks that need no write of their own, because their prompt fills their group.
    expected: BTreeSet<BlockHash>,
    /// Such blocks that are cached, and wait for the last block of their group.
    deferred: BTreeSet<BlockHash>,
    /// The windows that this node wrote. Others may be another node's branch points, so it deletes only these.
    own_windows: BTreeSet<BlockHash>,
}

impl Groups {
    pub fn new(plain_blocks: usize) -> Self {
        Self { plain_blocks, ..Self::default() }
    }

    /// A request has arrived with this chain, of which the pool has the first `cached` blocks.
    pub fn expect(&mut self, base: &Base, chain: &[BlockHash], cached: usize) {
        if chain.len() < self.plain_blocks.max(1) {
            return;
        }
        remember(&mut self.long, chain[0]);
        // A chain that waits until it is idle is written in whole groups anyway.
        if base.pending.backlog.has_delay() {
            return;
        }
        let run_blocks = base.sizes.run_blocks;
        let in_full_groups = chain.len() - chain.len() % run_blocks;
        for (at, hash) in chain.iter().enumerate().take(in_full_groups).skip(cached) {
            if !(at + 1).is_multiple_of(run_blocks) {
                remember(&mut self.expected, *hash);
            }
        }
    }
}

impl Shared {
    /// The pool has cached a block that came from this storage.
    pub fn on_loaded(&mut self, hash: &BlockHash) {
        self.groups.expected.remove(hash);
        self.groups.deferred.remove(hash);
    }

    /// Whether a block has left the queue without a write, because a later block will fill its group.
    pub fn defers(&self, hash: &BlockHash) -> bool {
        self.groups.deferred.contains(hash)
    }

    /// Returns whether this node had written the block's window record.
    pub fn forget_window(&mut self, hash: &BlockHash) -> bool {
        self.groups.own_windows.remove(hash)
    }

    /// The most that one write adds.
    pub(super) fn write_bytes_max(&self, base: &Base) -> u64 {
        let run_bytes = if self.packs(base) { run_bytes(base) } else { 0 };
        base.sizes.record_bytes.max(run_bytes)
    }

    /// Whether a cached block belongs into a run.
    pub(super) fn is_packed(&self, base: &Base, pool: &Pool, hash: &BlockHash) -> bool {
        let is_long = || self.groups.long.contains(&pool.chain(*hash)[0]);
        self.packs(base) && pool.depth(hash).is_some_and(|depth| depth as usize >= self.groups.plain_blocks || is_long())
    }

    /// Writes a block's group, as far as the queue continues it. Returns the bytes.
    pub(super) fn write_group(&mut self, base: &mut Base, conditions: &Conditions, hash: BlockHash) -> u64 {
        let pool = conditions.pool;
        let first = pool.depth(&hash).unwrap_or(0) as usize % base.sizes.run_blocks;
        let mut last = hash;
        let mut blocks = first + 1;
        let mut is_expected = self.groups.expected.remove(&hash);
        while blocks < base.sizes.run_blocks
            && let Some(&next) = base.pending.front()
            && pool.record(&next).is_some_and(|(key, _)| key.parent == Some(last))
        {
            base.pending.pop();
            last = next;
            blocks += 1;
            is_expected = self.groups.expected.remove(&next);
        }
        let mut records = Vec::from_iter(successors(pool.record(&last), |(key, _)| pool.record(&key.parent?)).take(blocks));
        records.reverse();
        for (key, _) in &records[first..] {
            if pool.has_valuable_window(&key.name) {
                base.pending.push_window(key.name);
            }
        }
        if is_expected {
            for (key, _) in &records[first..] {
                remember(&mut self.groups.deferred, key.name);
            }
            return 0;
        }
        for (key, _) in &records {
            self.groups.deferred.remove(&key.name);
        }
        self.write_records(base, conditions, &records, RunPages::Bare)
    }

    /// Writes a block's window, or queues the block if it has a plain record. Returns the bytes.
    pub(super) fn write_window(&mut self, base: &mut Base, conditions: &Conditions, hash: BlockHash) -> u64 {
        let pool = conditions.pool;
        let Some(record) = pool.record(&hash) else { return 0 };
        if !pool.has_valuable_window(&hash) {
            return 0;
        }
        if !self.is_packed(base, pool, &hash) {
            base.queue(hash);
            return 0;
        }
        self.write_records(base, conditions, &[record], RunPages::Window)
    }

    pub(super) fn group_written(&mut self, base: &mut Base, now: Time, result: Result<Added, String>) {
        let added = result.as_ref().copied().unwrap_or_default();
        let record_bytes = |write: &Write| write.bytes / write.blocks() as u64;
        let write = base.end_write(now, |write| record_bytes(write) * added.records as u64);
        self.sweeps.end_write(write.bytes - record_bytes(&write) * added.records as u64);
        let run = write.run.as_ref().expect("a group is written as a run");
        if let Err(error) = result {
            // The group is tried again, until so many writes have failed that the tier goes down.
            queue_again(base, run);
            return base.update_failed(error);
        }
        if added.dropped > 0 {
            // A run is stored whole or not at all, and the pool may have evicted only its end.
            queue_again(base, run);
        } else if run.pages == RunPages::Bare && !base.evictions.may_concern(run.key.owner) {
            let evicted = &run.blocks[run.valid_blocks().len()..];
            base.jobs.events.extend(evicted.iter().map(|(hash, _)| Event::WrittenLate(*hash)));
        }
        if let Some(parent) = run.key.parent.filter(|_| added.follows_gap) {
            // A sweep has taken the chain's start since its last use. Readers would take the gap for a lost file.
            base.pending.push_front(parent);
        }
        let new = added.records.saturating_sub(added.replaced) as u64;
        if run.pages == RunPages::Bare {
            base.load.blocks += new;
        } else if new > 0 {
            remember(&mut self.groups.own_windows, run.key.name);
        }
        base.load.bytes += new * record_bytes(&write);
        base.load.dropped_blocks += added.dropped.min(run.blocks.len() - run.valid_blocks().len()) as u64;
        base.wrote();
    }

    /// Whether this node's part of the storage is large enough for runs.
    fn packs(&self, base: &Base) -> bool {
        2 * run_bytes(base).max(base.sizes.window_bytes) <= self.sweeps.allowance()
    }

    fn write_records(&mut self, base: &mut Base, conditions: &Conditions, records: &[(Key, Slot)], pages: RunPages) -> u64 {
        let now = conditions.now;
        let first = records[0].0;
        let blocks = records.iter().map(|(key, slot)| (key.name, *slot)).collect();
        let record_bytes = if pages == RunPages::Window { base.sizes.window_bytes } else { base.sizes.bare() };
        let bytes = records.len() as u64 * record_bytes;
        let keep_us = base.retention.left_us(now, &first.name);
        self.sweeps.begin_write(bytes);
        let mut write = RunWrite::new(first, blocks, pages, keep_us);
        if pages == RunPages::Bare {
            write.previous_run = run_before(conditions.pool, &first, base.sizes.run_blocks);
        }
        base.write_run(now, write, bytes, false);
        bytes
    }
}

/// Puts the blocks of a write that the pool still has at the front of the queue.
fn queue_again(base: &mut Base, run: &RunWrite) {
    for (hash, _) in run.valid_blocks().iter().rev() {
        base.pending.push_front(*hash);
    }
}

/// The name of the run that ends before the `first` block of a group.
fn run_before(pool: &Pool, first: &Key, run_blocks: usize) -> Option<Key> {
    let last = first.parent?;
    let (start, _) = successors(pool.record(&last), |(key, _)| pool.record(&key.parent?)).nth(run_blocks - 1)?;
    Some(Key { name: last, ..start })
}

fn run_bytes(base: &Base) -> u64 {
    base.sizes.run_blocks as u64 * base.sizes.bare()
}
