//! Notes why each block leaves a node's cache, so that gateways can explain a later miss.
//!
//! A block that only moves between the pool and the disk has not left. The reports are independent of the KV index, which may list
//! only some of the blocks.

use alloc::collections::VecDeque;

use super::Node;
use crate::batch::Batch;
use crate::ids::BlockHash;
use crate::message::{EvictCount, LossReason, LossReport, LostBlocks};
use crate::planted::{TierBug, planted_tier};
use crate::tier::{Medium, Store};

/// The blocks of one group. A report takes groups until it has at least as many.
const GROUP_BLOCKS_MAX: usize = 4096;
/// The blocks that wait for a report. Further losses are not reported, and a miss of those blocks has an unknown cause.
const WAITING_BLOCKS_MAX: usize = 1 << 19;

#[derive(Debug, Default)]
pub(super) struct Losses {
    groups: VecDeque<LostBlocks>,
    waiting_blocks: usize,
    /// Why the pool drops blocks right now, unless it makes room.
    dropping: Option<LossReason>,
}

impl Losses {
    pub(super) const fn is_empty(&self) -> bool {
        self.waiting_blocks == 0
    }

    fn push(&mut self, hash: &BlockHash, mut reason: LossReason, was_on_disk: bool) {
        if self.waiting_blocks == WAITING_BLOCKS_MAX {
            return;
        }
        if reason == LossReason::Deleted && planted_tier(TierBug::DeletionCalledEviction) {
            reason = LossReason::Evicted;
        }
        let takes_it = |group: &LostBlocks| {
            group.reason() == reason && group.was_on_disk == was_on_disk && group.short_hashes.len() < GROUP_BLOCKS_MAX
        };
        if !self.groups.back().is_some_and(takes_it) {
            self.groups.push_back(LostBlocks::new(reason, was_on_disk));
        }
        self.groups.back_mut().expect("there is a group").push(hash);
        self.waiting_blocks += 1;
    }
}

impl Node {
    /// Has the pool drop blocks for another reason than to make room.
    pub(super) fn drop_blocks(&mut self, reason: LossReason, drop: impl FnOnce(&mut Batch) -> EvictCount) -> EvictCount {
        self.drain_batch();
        self.cache_use.losses.dropping = Some(reason);
        let count = drop(&mut self.batch);
        self.drain_batch();
        self.cache_use.losses.dropping = None;
        count
    }

    /// The pool has given up a block.
    pub(super) fn note_pool_loss(&mut self, hash: &BlockHash, is_on_disk: bool) {
        if is_on_disk && planted_tier(TierBug::MoveCalledEviction) {
            self.cache_use.losses.push(hash, LossReason::Evicted, true);
        }
        if self.cache_use.is_asked_for() && !is_on_disk && self.batch.resident(hash).is_none() {
            let reason = self.cache_use.losses.dropping.unwrap_or_else(|| self.why_not_stored(hash));
            self.cache_use.losses.push(hash, reason, false);
        }
    }

    /// The disk has given up a block.
    pub(super) fn note_disk_loss(&mut self, hash: &BlockHash, reason: LossReason) {
        if self.cache_use.is_asked_for() && self.batch.resident(hash).is_none() {
            let is_shared = reason == LossReason::Evicted && self.is_on_shared_storage(hash);
            self.cache_use.losses.push(hash, if is_shared { LossReason::OnSharedStorage } else { reason }, true);
        }
    }

    /// Corrects the report of a block that left the pool unwritten, because its writer had already copied it.
    pub(super) fn note_late_write(&mut self, hash: &BlockHash) {
        let is_on_disk = self.tiers.disk().is_some_and(|disk| disk.has(hash));
        if self.cache_use.is_asked_for() && !is_on_disk && self.batch.resident(hash).is_none() {
            self.cache_use.losses.push(hash, LossReason::OnSharedStorage, false);
        }
    }

    pub(super) fn is_all_written(&self) -> bool {
        self.tiers.stores.iter().any(|store| store.is_up() && store.unwritten_blocks() == 0)
    }

    pub(super) fn take_loss_report(&mut self) -> LossReport {
        let mut report = LossReport::default();
        report.is_all_written = self.is_all_written();
        let losses = &mut self.cache_use.losses;
        let mut blocks = 0;
        while blocks < GROUP_BLOCKS_MAX
            && let Some(group) = losses.groups.pop_front()
        {
            blocks += group.short_hashes.len();
            report.groups.push(group);
        }
        losses.waiting_blocks -= blocks;
        report
    }

    /// What becomes of a block that the pool evicts and the disk lacks.
    fn why_not_stored(&self, hash: &BlockHash) -> LossReason {
        let stores = &self.tiers.stores;
        if self.is_on_shared_storage(hash) {
            LossReason::OnSharedStorage
        } else if !stores.iter().all(Store::is_up) {
            LossReason::StorageDown
        } else if stores.iter().any(|store| store.is_unwritten(hash) || store.has_always_had_room()) {
            LossReason::Unwritten
        } else {
            LossReason::Evicted
        }
    }

    fn is_on_shared_storage(&self, hash: &BlockHash) -> bool {
        self.tiers.store(Medium::Shared).is_some_and(|shared| shared.is_up() && !shared.is_unwritten(hash))
    }
}
