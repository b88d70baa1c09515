//! Writes and reads of shared storage that keeps [runs](crate::tier::shared).
//!
//! A short chain gets plain records, which earlier releases read too. So does every chain on storage that is so
//! small that a run would exceed this node's part of it.

use alloc::collections::{BTreeSet, VecDeque};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::iter::successors;

use super::{QUEUE_MAX, Store};
use crate::identity::Owner;
use crate::ids::{BlockHash, Slot, Time};
use crate::pool::Pool;
use crate::tier::run::{RunPages, RunWrite};
use crate::tier::shared::{Added, Group};
use crate::tier::{Job, Key, TierConfig};

/// A set that reaches this size begins anew, which costs only some records.
const REMEMBERED_MAX: usize = 1 << 17;

#[derive(Debug, Default)]
pub(super) struct Groups {
    /// Blocks of a full one; 0 without runs.
    pub blocks: usize,
    plain_blocks: usize,
    hit_window_blocks: usize,
    pub has_states: bool,
    /// The first blocks of prompts that are too long for plain records.
    long: BTreeSet<BlockHash>,
    /// Blocks that need no write of their own, because their prompt fills their group.
    expected: BTreeSet<BlockHash>,
    /// Windows that wait for their write.
    pub windows: VecDeque<BlockHash>,
    /// Those that this node wrote. Others may be another node's branch points, so it deletes only these.
    pub own_windows: BTreeSet<BlockHash>,
}

impl Groups {
    pub fn new(config: &TierConfig) -> Self {
        let blocks = config.shared_run_blocks.min(crate::tier::run::BLOCKS_MAX);
        Self {
            blocks,
            plain_blocks: config.plain_blocks,
            hit_window_blocks: config.hit_window_blocks,
            has_states: config.has_states,
            ..Self::default()
        }
    }
}

fn remember(set: &mut BTreeSet<BlockHash>, name: BlockHash) {
    if set.len() == REMEMBERED_MAX {
        set.clear();
    }
    set.insert(name);
}

impl Store {
    /// A request has arrived with this chain, of which the pool has the first `cached` blocks.
    pub fn expect(&mut self, chain: &[BlockHash], cached: usize) {
        let Groups { blocks, plain_blocks, long, expected, .. } = &mut self.groups;
        if *blocks == 0 || chain.len() < (*plain_blocks).max(1) {
            return;
        }
        remember(long, chain[0]);
        // A chain that waits until it is idle is written in whole groups anyway.
        let end = if self.backlog.has_delay() { 0 } else { chain.len() - chain.len() % *blocks };
        (cached..end).filter(|at| !(at + 1).is_multiple_of(*blocks)).for_each(|at| remember(expected, chain[at]));
    }

    /// The pool has cached a block that came from this storage.
    pub fn on_loaded(&mut self, name: &BlockHash) {
        self.groups.expected.remove(name);
    }

    /// The most that one write to shared storage adds.
    pub(super) fn write_bytes_max(&self) -> u64 {
        let run_bytes = self.groups.blocks as u64 * self.bare_record_bytes();
        self.record_bytes.max(if self.packs() { run_bytes } else { 0 })
    }

    /// Whether a cached block belongs into a run.
    pub(super) fn is_packed(&self, pool: &Pool, name: &BlockHash) -> bool {
        let is_long = || self.groups.long.contains(&pool.chain(*name)[0]);
        self.packs() && pool.depth(name).is_some_and(|depth| depth as usize >= self.groups.plain_blocks || is_long())
    }

    /// Writes a block's group, as far as the queue continues it. Returns the bytes.
    pub(super) fn write_group(&mut self, now: Time, pool: &Pool, name: BlockHash) -> u64 {
        let first = pool.depth(&name).unwrap_or(0) as usize % self.groups.blocks;
        let (mut last, mut len, mut is_expected) = (name, first + 1, self.groups.expected.remove(&name));
        let follows = |next: &BlockHash, last| pool.record(next).is_some_and(|(key, _)| key.parent == Some(last));
        while len < self.groups.blocks
            && let Some(next) = self.queue.pop_front_if(|next| follows(next, last))
        {
            (last, len, is_expected) = (next, len + 1, self.groups.expected.remove(&next));
        }
        let mut records = Vec::from_iter(successors(pool.record(&last), |(key, _)| pool.record(&key.parent?)).take(len));
        records.reverse();
        let valuable = records.iter().skip(first).map(|(key, _)| key.name).filter(|name| pool.has_valuable_window(name));
        self.groups.windows.extend(valuable.take(QUEUE_MAX.saturating_sub(self.groups.windows.len())));
        if is_expected { 0 } else { self.write_shared(now, &records, RunPages::Bare) }
    }

    /// Writes the next window that waits, or queues its block if that has a plain record. Returns the bytes.
    pub(super) fn write_window(&mut self, now: Time, pool: &Pool, name: BlockHash) -> u64 {
        match pool.record(&name).filter(|_| pool.has_valuable_window(&name)) {
            Some(record) if self.is_packed(pool, &name) => return self.write_shared(now, &[record], RunPages::Window),
            Some(_) => self.queue.push_back(name),
            None => {}
        }
        0
    }

    pub(super) fn shared_written(&mut self, now: Time, result: Result<Added, String>) {
        let write = self.run_writes.front().expect("each result follows its write").clone();
        let is_swept = self.sweeps.earlier_writes > 0;
        let (reserved, added) = (self.end_write(now), result.as_ref().copied().unwrap_or_default());
        let each = reserved / write.blocks.len() as u64;
        let unused = reserved - each * added.records as u64;
        self.sweeps.written = self.sweeps.written.saturating_sub(unused);
        if let Some((before, _)) = self.sweeps.running.as_mut().filter(|_| is_swept) {
            *before = before.saturating_sub(unused);
        }
        if let Err(error) = result {
            return self.failed(now, error, |store| &mut store.updates);
        }
        let (new, is_window) = (added.records.saturating_sub(added.replaced) as u64, write.pages == RunPages::Window);
        if is_window && new > 0 {
            remember(&mut self.groups.own_windows, write.key.name);
        }
        self.load.dropped_blocks += added.dropped as u64;
        self.stored(reserved - unused, (if is_window { 0 } else { new }, new * each));
    }

    /// Stamps block `at` of a chain, with the windows that a hit up to there needs.
    pub(super) fn touch_shared(&self, owner: Owner, chain: &[BlockHash], at: usize, keep_us: u64) -> Job {
        let windows = ((at + 1).saturating_sub(self.groups.hit_window_blocks)..=at).map(|at| Key::of(owner, chain, at));
        Job::TouchShared(Group::of(owner, chain, at, self.groups.blocks), at % self.groups.blocks, windows.collect(), keep_us)
    }

    fn packs(&self) -> bool {
        self.groups.blocks > 0
            && 2 * (self.groups.blocks as u64 * self.bare_record_bytes()).max(self.window_bytes) <= self.sweeps.allowance
    }

    fn write_shared(&mut self, now: Time, records: &[(Key, Slot)], pages: RunPages) -> u64 {
        let (key, blocks) = (records[0].0, records.iter().map(|(key, slot)| (key.name, *slot)).collect());
        let bytes = records.len() as u64 * if pages == RunPages::Window { self.window_bytes } else { self.bare_record_bytes() };
        let write = Arc::new(RunWrite::new(key, blocks, pages, self.retention.left_us(now, &key.name)));
        self.run_writes.push_back(write.clone());
        self.begin_write(now, Job::WriteShared(write), bytes);
        bytes
    }
}
