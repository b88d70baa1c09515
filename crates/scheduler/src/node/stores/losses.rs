//! Notes why each block leaves a node's cache, so that gateways can explain a later miss.
//!
//! A block that only moves between the pool and the disk has not left. The reports are independent of the KV index, which may list
//! only some of the blocks.

use alloc::collections::VecDeque;

use millrace_types::ids::BlockHash;
use millrace_types::message::{LossReason, LossReport, LostBlocks};
use millrace_types::planted::{Bug, planted};

use super::Stores;
use crate::node::context::Context;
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
    pub(super) fn check(&self) {
        let blocks: usize = self.groups.iter().map(|group| group.short_hashes.len()).sum();
        assert_eq!(blocks, self.waiting_blocks, "the groups have the blocks that wait");
    }

    fn push(&mut self, hash: &BlockHash, mut reason: LossReason, was_on_disk: bool) {
        if self.waiting_blocks == WAITING_BLOCKS_MAX {
            return;
        }
        if reason == LossReason::Deleted && planted(Bug::DeletionCalledEviction) {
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

impl Stores {
    /// Whether losses wait for a report.
    pub const fn has_losses(&self) -> bool {
        self.losses.waiting_blocks > 0
    }

    /// The pool drops blocks for this reason from now on. With `None` it evicts them for space.
    pub const fn set_drop_reason(&mut self, reason: Option<LossReason>) {
        self.losses.dropping = reason;
    }

    /// The pool has given up a block.
    pub(super) fn note_pool_loss(&mut self, cx: &Context, hash: &BlockHash, is_on_disk: bool) {
        if is_on_disk && planted(Bug::MoveCalledEviction) {
            self.losses.push(hash, LossReason::Evicted, true);
        }
        if cx.reports_losses && !is_on_disk && cx.batch.resident(hash).is_none() {
            let reason = self.losses.dropping.unwrap_or_else(|| self.why_not_stored(hash));
            self.losses.push(hash, reason, false);
        }
    }

    /// The disk has given up a block.
    pub(super) fn note_disk_loss(&mut self, cx: &Context, hash: &BlockHash, reason: LossReason) {
        if cx.reports_losses && cx.batch.resident(hash).is_none() {
            let is_shared = reason == LossReason::Evicted && self.is_on_shared_storage(hash);
            self.losses.push(hash, if is_shared { LossReason::OnSharedStorage } else { reason }, true);
        }
    }

    /// Corrects the report of a block that left the pool unwritten, because its writer had already copied it.
    pub(super) fn note_late_write(&mut self, cx: &Context, hash: &BlockHash) {
        let is_on_disk = self.disk().is_some_and(|disk| disk.has(hash));
        if cx.reports_losses && !is_on_disk && cx.batch.resident(hash).is_none() {
            self.losses.push(hash, LossReason::OnSharedStorage, false);
        }
    }

    pub fn is_all_written(&self) -> bool {
        self.tiers.iter().any(|store| store.is_up() && store.unwritten_blocks() == 0)
    }

    pub fn take_loss_report(&mut self) -> LossReport {
        let mut report = LossReport { is_all_written: self.is_all_written(), ..Default::default() };
        let losses = &mut self.losses;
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
        let stores = &self.tiers;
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
        self.store(Medium::Shared).is_some_and(|shared| shared.is_up() && !shared.is_unwritten(hash))
    }
}
