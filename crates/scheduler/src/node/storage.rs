//! Connects a node's storage objects with the rest of it: it lends them their [`Context`], and acts on what they return.

use alloc::format;
use alloc::vec::Vec;

use millrace_types::ids::LinkNo;
use millrace_types::ids::{AttemptId, BlockHash, Time};
use millrace_types::message::{Evict, EvictCount, FailKind, Frame, LossReason, StoragePolicy};

use super::Node;
use super::context::Context;
use super::loads::{Ended, EndedSequence, Loader};
use super::serving::{FetchServer, Serving};
use super::stores::Stores;
use super::succession::Incoming;
use crate::batch::Batch;
use crate::tier::{Done, Medium, Store, TierConfig};
use crate::transfer::Cells;

impl Node {
    /// Every block in the pool or on the disk. O(blocks).
    #[must_use]
    pub fn held_blocks(&self) -> Vec<BlockHash> {
        self.stores.held(&self.batch)
    }

    /// The blocks that the KV index should list for this node, in no order. O(those).
    #[must_use]
    pub fn listed_blocks(&self) -> Vec<BlockHash> {
        self.stores.listed_blocks(&self.batch)
    }

    /// The attempts whose cached blocks are being loaded from storage or from another node.
    pub fn loading(&self) -> impl Iterator<Item = AttemptId> + '_ {
        self.loads.sequences()
    }

    pub(super) fn with_stores<T>(&mut self, act: impl FnOnce(&mut Stores, &mut Context) -> T) -> T {
        let Loader { mut cx, stores, .. } = self.loader();
        act(stores, &mut cx)
    }

    pub(super) fn loader(&mut self) -> Loader<'_> {
        self.lend().0
    }

    pub(super) fn with_fetch_server(&mut self, act: impl FnOnce(&mut FetchServer)) {
        let is_transfer_sending = self.leaving.values().any(|leaving| leaving.undrained > 0);
        let (loader, serving) = self.lend();
        act(&mut FetchServer { loader, serving, is_transfer_sending });

        for chain in self.serving.take_fetched() {
            self.on_history_fetched(&chain);
        }
    }

    fn lend(&mut self) -> (Loader<'_>, &mut Serving) {
        let cx = Context {
            now: self.now,
            name: &self.name,
            geometry: &self.geometry,
            gateways: &self.gateways,
            reports_losses: self.cache_use.is_asked_for(),
            batch: &mut self.batch,
            peers: &mut self.peers,
            paths: &mut self.paths,
            rates: &mut self.rates,
            uplinks: &mut self.uplinks,
            upkeep: &mut self.upkeep,
            generation: &mut self.generation,
            step_due: &mut self.step_due,
            effects: &mut self.effects,
        };
        (Loader { cx, stores: &mut self.stores, loads: &mut self.loads }, &mut self.serving)
    }

    /// Makes a call in which a load may end, and tells whoever waits for that load.
    pub(super) fn with_loader(&mut self, act: impl FnOnce(&mut Loader) -> Option<Ended>) {
        let Some(ended) = act(&mut self.loader()) else { return };
        match ended {
            Ended::Sequence(ended) => self.on_sequence_loaded(&ended),
            Ended::Piece(ended) => self.with_fetch_server(|server| server.on_piece_loaded(ended)),
            Ended::Offer { id, link, blocks } => self.on_offer_loaded(id, link, blocks),
            Ended::Precopy { id, blocks } => self.on_round_loaded(id, blocks),
            Ended::Transfer { id } => self.on_preloaded(id),
            Ended::Copy { id } => self.on_copied(id),
        }
    }

    fn on_sequence_loaded(&mut self, ended: &EndedSequence) {
        // The scheduler knows which windows the load left out only until it hears of the end.
        if let Some(link) = ended.fetched_from {
            self.copy_places(ended.attempt, link, ended.blocks);
        }

        if let Some(adopted) = self.loader().resume_sequence(ended) {
            // The sequence's KV transfer has missed the layers that were computed beside the load.
            self.follow_layers(&adopted.step);
            for layer in 0..adopted.computed_layers {
                self.on_layer(layer);
            }
        }
        self.loader().promise_writes(ended);

        if let Some(reason) = ended.returned {
            let detail = format!("the fetch from the holder failed: {}", reason.as_str());
            self.fail(ended.attempt, FailKind::FetchFailed, detail.clone());
            self.end(ended.attempt, FailKind::FetchFailed, &detail);
        }
    }

    /// What the gate of a load's part holds.
    pub(super) fn on_part_stands(&mut self, gate: AttemptId, stands: &Cells) {
        if !self.loads.is_arriving(gate) {
            self.with_loader(|loader| loader.finish_part(gate, stands));
        } else if let Some(verified) = self.loader().count_layers(gate, stands) {
            self.with_fetch_server(|server| server.send_layers(verified));
        }
    }

    /// Turns on storage tiers, retention and fetching.
    pub(super) fn open_tiers(&mut self, config: TierConfig) {
        let timeout_us = self.shutdown_timeout_us;
        self.with_stores(|stores, cx| stores.open(cx, config, timeout_us));
    }

    pub(super) fn on_storage_done(&mut self, medium: Medium, done: Done) {
        let read = matches!(done, Done::ReadBatch(..) | Done::Probed(..)).then(|| done.clone());
        self.with_stores(|stores, cx| stores.on_done(cx, medium, done));
        if let Some(done) = read {
            self.with_loader(|loader| loader.on_read(done));
            self.loader().read_more();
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

        self.turn_copies();
        for due in self.loader().begin_turn() {
            self.with_loader(|loader| loader.on_due(due));
        }
        self.loader().end_turn();
        let pending_places = self.copies.pending_places();
        self.with_fetch_server(|server| server.turn(&pending_places));
        self.turn_succession();
        self.drain_batch();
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
            Frame::AdapterList(list) if from_replica => self.batch.note_removed_adapters(list.removed),
            Frame::Tenants(owners) if from_replica => self.with_stores(|stores, cx| stores.keep_tenants(cx, &owners)),
            Frame::StoragePolicy(policy) if from_replica => self.on_storage_policy(&policy),
            Frame::FetchRequest(request) if from_node && self.serving.is_new(request.fetch.id) => {
                let pending_places = self.copies.pending_places();
                self.with_fetch_server(|server| server.on_fetch(link, request, &pending_places));
            }
            Frame::Fetching(id, end) => self.loader().on_fetching(link, id, end),
            Frame::ShortFetch(id, short) => self.loader().on_short_fetch(link, id, &short),
            Frame::Unwritten(id) => self.loader().on_unwritten(link, id),
            Frame::WillWrite(last, blocks) if from_node => {
                if let Some(disk) = self.stores.store_mut(Medium::Disk) {
                    disk.excuse(&last, blocks as usize);
                }
            }
            Frame::FetchEnd(id) => self.with_fetch_server(|server| server.end(link, Some(id))),
            Frame::HistoryOffer(offer, session) if from_node => self.on_offer(link, Incoming { offer, session }),
            Frame::HistoryTaken(last, is_taken) => self.succession.on_answer(self.now, link, last, is_taken),
            // The fetch is being served already.
            Frame::FetchRequest(_) => self.counts.stale_frames += 1,
            other => self.note(super::Note::Meaningless(other.into())),
        }
    }
}
