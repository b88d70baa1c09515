//! Connects a node's storage objects with the rest of it: it lends them their [`Context`], and acts on what they return.

use alloc::vec::Vec;

use super::context::Context;
use super::stores::Stores;
use super::succession::Incoming;
use super::{LinkNo, Node};
use crate::batch::Batch;
use crate::ids::{AttemptId, BlockHash, Time};
use crate::message::{Evict, EvictCount, Frame, LossReason, StoragePolicy};
use crate::tier::{Done, Medium, Store, TierConfig};

impl Node {
    /// Every block in the pool or on the disk. O(blocks).
    #[must_use]
    pub fn held_blocks(&self) -> Vec<BlockHash> {
        self.stores.held(&self.batch)
    }

    /// The blocks that the KV index should list for this node, in no order. O(those).
    #[doc(hidden)]
    #[must_use]
    pub fn listed_blocks(&self) -> Vec<BlockHash> {
        self.stores.listed_blocks(&self.batch)
    }

    pub(super) fn with_stores<T>(&mut self, act: impl FnOnce(&mut Stores, &mut Context) -> T) -> T {
        let mut cx = Context {
            now: self.now,
            geometry: &self.geometry,
            gateways: &self.gateways,
            reports_losses: self.cache_use.is_asked_for(),
            batch: &mut self.batch,
            rates: &mut self.rates,
            uplinks: &mut self.uplinks,
            upkeep: &mut self.upkeep,
            effects: &mut self.effects,
        };
        act(&mut self.stores, &mut cx)
    }

    /// Turns on storage tiers, retention and fetching.
    pub(super) fn open_tiers(&mut self, config: TierConfig) {
        let timeout_us = self.shutdown_timeout_us;
        self.with_stores(|stores, cx| stores.open(cx, config, timeout_us));
    }

    pub(super) fn on_storage_done(&mut self, medium: Medium, done: Done) {
        let read = matches!(done, Done::Read(..) | Done::Probed(..)).then(|| done.clone());
        self.with_stores(|stores, cx| stores.on_done(cx, medium, done));
        if let Some(done) = read {
            self.on_read(done);
        }
    }

    /// A request has arrived, and the scheduler has hashed its prompt.
    pub(super) fn note_use(&mut self, attempt: AttemptId) {
        if let Some((_, chain)) = self.batch.chain(attempt).filter(|_| self.stores.is_enabled()) {
            self.succession.hit(&chain[..self.batch.pool().prefix(chain)]);
        }
        self.with_stores(|stores, cx| stores.on_request(cx, attempt));
    }

    /// Evicts from the pool and from storage. A block in both counts once.
    pub(super) fn evict(&mut self, what: &Evict, dry_run: bool) -> EvictCount {
        if !dry_run {
            self.batch.stop_background(if let Evict::Owner(owner) = what { Some(*owner) } else { None });
        }
        let on_disk = self.with_stores(|stores, cx| stores.evict(cx, what, dry_run));
        let count = self.drop_blocks(LossReason::Deleted, |batch| batch.drop_cached(what, dry_run));
        EvictCount { dropped: count.dropped + on_disk as u32, ..count }
    }

    pub(super) fn evict_removed_adapters(&mut self) {
        let roots = self.batch.take_obsolete_roots();
        if !roots.is_empty() {
            self.with_stores(|stores, cx| stores.drop_trees(cx, &roots));
            self.drop_blocks(LossReason::Deleted, |batch| batch.drop_trees(&roots));
        }
    }

    /// Has the pool drop blocks for another reason than space.
    pub(super) fn drop_blocks(&mut self, reason: LossReason, drop: impl FnOnce(&mut Batch) -> EvictCount) -> EvictCount {
        // Blocks that the pool has evicted before must not get this reason.
        self.drain_batch();
        self.stores.set_drop_reason(Some(reason));
        let count = drop(&mut self.batch);
        self.drain_batch();
        self.stores.set_drop_reason(None);
        count
    }

    fn on_storage_policy(&mut self, policy: &StoragePolicy) {
        if let Some(known) = self.stores.policy_index() {
            // A node that joins may find another log than the one it knew.
            if known >= policy.index && self.joined().is_some() {
                return;
            }
            for (index, what) in policy.evictions.iter().filter(|(index, _)| *index > known) {
                self.stores.heard(index - 1);
                self.evict(what, false);
            }
        }
        self.with_stores(|stores, cx| stores.take_policy(cx, policy));
    }

    /// Lets the storage objects do what is due. The scheduler must have been drained.
    pub(super) fn turn_tiers(&mut self) {
        if !self.stores.is_enabled() {
            return;
        }
        let open_gates = self.loads.open_gates();
        self.with_stores(|stores, cx| stores.turn(cx, &open_gates));
        self.drain_batch();

        self.loads.loaded.retain(|attempt, _| self.gateways.contains_key(attempt));
        self.turn_copies();
        self.turn_loads();
        self.turn_serving();
        self.turn_succession();
        self.drain_batch();
        self.report_tiers();
    }

    pub(super) fn tiers_deadline(&self) -> Option<Time> {
        let is_scan_due = self.stores.is_scan_due(self.uplinks.publisher.as_ref());
        let block_compute_ns = self.rates.block_compute_ns(&self.geometry.layout);
        if self.step_due || is_scan_due || self.stores.is_due(self.now, &self.batch, block_compute_ns) {
            return Some(self.now);
        }
        self.loads.deadline()
    }

    /// Whether a stopping node has written, served and passed on all that it should.
    pub(super) fn tiers_are_done(&self) -> bool {
        self.stores.iter().all(Store::is_flushed) && self.serving.len() == 0 && !self.succession.is_under_way()
    }

    /// The peer has agreed that it has this node's draft head, for a KV transfer that leaves or for a fetch.
    pub(super) fn on_same_head(&mut self, link: LinkNo, id: AttemptId) {
        match self.leaving.get_mut(&id).filter(|leaving| leaving.link == Some(link)) {
            Some(leaving) => leaving.machine.send_all_layers(),
            None => self.loads.expect_head(link, id),
        }
    }

    /// Frames about tiers, from a coordinator or from a node.
    pub(super) fn on_tier_frame(&mut self, link: LinkNo, frame: Frame) {
        let from_replica = self.uplinks.replica(link).is_some();
        let from_node = self.peers.by_link.contains_key(&link);
        match frame {
            Frame::Successor(successor, draining) if from_replica => self.on_successor(link, successor, draining),
            Frame::Successors(list) if from_replica => self.succession.on_successors(self.now, list),
            Frame::AdaptersRemoved(adapters) if from_replica => self.batch.note_removed_adapters(adapters),
            Frame::Tenants(owners) if from_replica => self.with_stores(|stores, cx| stores.keep_tenants(cx, &owners)),
            Frame::StoragePolicy(policy) if from_replica => self.on_storage_policy(&policy),
            Frame::FetchRequest(request) if from_node => self.on_fetch(link, request),
            Frame::Fetching(id, end) => self.on_fetching(link, id, end),
            Frame::ShortFetch(id, short) => self.on_short_fetch(link, id, &short),
            Frame::Unwritten(id) => self.on_unwritten(link, id),
            Frame::WillWrite(last, blocks) if from_node => {
                if let Some(disk) = self.stores.store_mut(Medium::Disk) {
                    disk.excuse(&last, blocks as usize);
                }
            }
            Frame::FetchEnd(id) => self.end_fetches(link, Some(id)),
            Frame::Offer(offer) if from_node => self.on_offer(link, Incoming { offer, session: None, wants_result: false }),
            Frame::HistoryOffer(offer, session) if from_node => {
                self.on_offer(link, Incoming { offer, session, wants_result: true })
            }
            Frame::OfferDone => self.succession.on_answer(self.now, link, None, true),
            Frame::HistoryTaken(last, is_taken) => self.succession.on_answer(self.now, link, Some(last), is_taken),
            _ => self.counts.stale_frames += 1,
        }
    }
}
