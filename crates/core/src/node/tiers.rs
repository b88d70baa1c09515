//! A node's storage tiers and retention, and how they appear to the cluster: the KV index sees the pool and the disk as one cache.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::copies::Copies;
use super::listing::Listing;
use super::loads::{Loads, Report};
use super::overlap::Overlap;
use super::serving::Serving;
use super::succession::{Incoming, Succession};
use super::{LinkNo, Node, NodeOutput};
use crate::batch::{Batch, Chain};
use crate::identity::Owner;
use crate::ids::{AttemptId, BlockHash, Time};
use crate::message::{BlockOp, Evict, EvictCount, Frame, Hits, LossReason, ShortLoad, StoragePolicy, TierLoad, TokenOut};
use crate::planted::{TierBug, planted_tier};
use crate::publish::Publisher;
use crate::tier::{ChainUse, Conditions, Done, Event, Index, Medium, Retention, Store, TierConfig};

/// The shortest time between two reports of changed tiers, and the longest between any two.
const REPORT_US: (u64, u64) = (50_000, 1_000_000);

#[derive(Debug, Default)]
pub(super) struct Tiers {
    /// Whether the node stores, retains and fetches blocks.
    pub(super) enabled: bool,
    pub(super) config: TierConfig,
    pub(super) stores: Vec<Store>,
    /// `None` if the KV index lists all its blocks.
    pub(super) listing: Option<Listing>,
    /// Of the pool.
    pub(super) retention: Retention,
    pub(super) loads: Loads,
    /// Whether the engine can compute beside a load, and the step that does.
    pub(super) overlaps: bool,
    /// The pages that such a step may touch beyond the one that it is allowed.
    pub(super) pages_ahead: u16,
    pub(super) overlap: Option<Overlap>,
    pub(super) serving: Serving,
    pub(super) copies: Copies,
    pub(super) succession: Succession,
    /// What each attempt has loaded, until its first token.
    pub(super) loaded: BTreeMap<AttemptId, Report>,
    /// The prompts of running attempts. When those end, a prompt is listed, and the lifetime that it asked for begins anew.
    renewals: BTreeMap<AttemptId, Renewal>,
    /// The blocks that the pool has cached and whose stores have not said yet whether they will write them.
    cached: Vec<BlockHash>,
    /// A load has ended since the last step was planned.
    pub(super) step_due: bool,
    /// Log index of the newest storage policy that was heard.
    policy_index: Option<u64>,
    hits: Hits,
    reported: (Time, TierLoad),
}

#[derive(Debug)]
struct Renewal {
    /// An attempt that ends before this has used up too little of the lifetime to renew it.
    due: Option<Time>,
    owner: Owner,
    chain: Vec<BlockHash>,
    asked: Vec<(usize, u64)>,
    /// The lengths at which a hybrid model keeps a state.
    places: Vec<usize>,
}

impl Tiers {
    pub(super) fn store(&self, medium: Medium) -> Option<&Store> {
        self.stores.iter().find(|store| store.medium() == medium)
    }

    pub(super) fn store_mut(&mut self, medium: Medium) -> Option<&mut Store> {
        self.stores.iter_mut().find(|store| store.medium() == medium)
    }

    /// The tier, if a load of this chain may read it now.
    pub(super) fn readable(&self, medium: Medium, chain: &Chain) -> Option<&Store> {
        self.store(medium).filter(|store| store.is_up() && store.hides(chain.owner, &chain.names).is_none())
    }

    pub(super) fn is_opening(&self) -> bool {
        self.stores.iter().any(Store::is_opening)
    }

    pub(super) fn disk(&self) -> Option<&Index> {
        self.store(Medium::Disk).and_then(Store::index)
    }

    /// Every block that this node holds, those of the pool first.
    pub(super) fn held(&self, batch: &Batch) -> Vec<BlockHash> {
        let on_disk = self.disk().into_iter().flat_map(Index::names);
        batch.cached_names().chain(on_disk.filter(|name| batch.resident(name).is_none())).collect()
    }
}

fn conditions<'a>(now: Time, batch: &'a Batch, store: &Store, block_compute_ns: u64) -> Conditions<'a> {
    let demand = batch.write_demand(store.unwritten_blocks());
    Conditions { now, pool: batch.pool(), demand, waiter: batch.blocked_serial(), block_compute_ns }
}

impl Node {
    /// Turns on storage tiers, retention and fetching.
    pub(super) fn open_tiers(&mut self, config: TierConfig) {
        let media = [(Medium::Disk, config.disk), (Medium::Shared, config.shared)];
        let timeout_us = self.shutdown_timeout_us;
        let stores = media.into_iter().filter_map(|(medium, limits)| Some(Store::new(medium, limits?, &config, timeout_us)));
        let slots = self.batch.pool_stats().total as usize;
        let retention = Retention::new(slots, slots / 2);
        let listing = Listing::new(&config, slots, self.layout.block_tokens);
        self.tiers = Tiers { enabled: true, config, listing, stores: stores.collect(), retention, ..Tiers::default() };
        self.batch.load_misses(!self.tiers.stores.is_empty());
        if !self.tiers.stores.is_empty() {
            self.batch.guard_unwritten_blocks();
            self.batch.store_windows(self.storable_windows());
        }
        self.drain_stores();
    }

    pub(super) fn on_storage_done(&mut self, medium: Medium, done: Done) {
        let now = self.now;
        let read = matches!(done, Done::Read(..) | Done::Probed(..)).then(|| done.clone());
        self.tiers.store_mut(medium).into_iter().zip([done]).for_each(|(store, done)| store.done(now, done));
        self.drain_stores();
        read.into_iter().for_each(|done| self.on_read(done));
    }

    /// Every block in the pool or on the disk. O(blocks).
    #[must_use]
    pub fn held_blocks(&self) -> Vec<BlockHash> {
        self.tiers.held(&self.batch)
    }

    /// The state of the tiers.
    #[must_use]
    pub fn tier_load(&self) -> TierLoad {
        let tiers = &self.tiers;
        let store_load = |medium| {
            let mut load = tiers.store(medium)?.load(self.now);
            load.queued_read_bytes = tiers.loads.queued_blocks(medium) * tiers.config.record_bytes;
            Some(load)
        };
        let mut load = TierLoad::default();
        load.disk = store_load(Medium::Disk);
        load.shared = store_load(Medium::Shared);
        load.forwards = tiers.config.forwards;
        load.retained_blocks = tiers.retention.len() as u64;
        load.hits = tiers.hits;
        load.served_blocks = tiers.serving.served_blocks;
        load
    }

    /// The pool gained or lost a block.
    pub(super) fn on_block(&mut self, op: BlockOp) {
        let name = *op.block();
        let on_disk = self.tiers.disk().is_some_and(|disk| disk.has(&name));
        match op {
            _ if self.tiers.listing.is_some() => self.relist(name, matches!(op, BlockOp::Stored(_))),
            // The index has no operation for a move into the pool.
            BlockOp::Stored(_) if on_disk => self.announce(&[BlockOp::Evicted(name), op]),
            BlockOp::Evicted(_) if on_disk => self.announce(&[BlockOp::ToDisk(name)]),
            _ => self.announce(&[op]),
        }
        if matches!(op, BlockOp::Stored(_)) {
            let from_shared = self.tiers.loads.from_shared.remove(&name);
            self.tiers.stores.iter_mut().filter(|_| from_shared).for_each(|store| store.on_loaded(&name));
            let stores = self.tiers.stores.iter_mut().filter(|store| !from_shared || store.medium() != Medium::Shared);
            let key = self.batch.pool().record(&name).map(|(key, _)| key);
            stores.for_each(|store| store.on_cached(self.now, name, key));
            if !self.tiers.stores.is_empty() {
                self.tiers.cached.push(name);
            }
        } else {
            self.note_pool_loss(&name, on_disk);
            self.tiers.stores.iter().for_each(|store| store.on_evicted(&name));
        }
    }

    /// Tells the pool which blocks it has to keep for storage. Returns whether that gave the scheduler blocks.
    pub(super) fn sync_unwritten(&mut self) -> bool {
        // A window that has become valuable is written too.
        self.sync_windows();
        self.drain_stores();
        let mut changed = core::mem::take(&mut self.tiers.cached);
        for store in &mut self.tiers.stores {
            changed.append(&mut store.take_changed());
        }
        let stores = &self.tiers.stores;
        self.batch.set_unwritten(changed.iter().map(|hash| (*hash, stores.iter().any(|store| store.guards(hash)))))
    }

    /// A request has arrived: its chain counts as used, and is retained as it asks.
    pub(super) fn note_use(&mut self, attempt: AttemptId) {
        let Some((owner, chain)) = self.batch.chain(attempt).filter(|_| self.tiers.enabled) else { return };
        let block_tokens = usize::from(self.layout.block_tokens);
        let retain = self.batch.options(attempt).into_iter().flat_map(|options| &options.retain);
        let asked: Vec<_> = retain.map(|r| (r.tokens as usize / block_tokens, u64::from(r.seconds) * 1_000_000)).collect();
        let chain = chain.to_vec();
        self.tiers.succession.hit(&chain[..self.batch.pool().prefix(&chain)]);
        self.retain(owner, &chain, &asked);
        self.note_places(attempt, owner, &chain);
        let due = asked.iter().map(|(_, lifetime_us)| self.now.after(lifetime_us / 8)).min();
        if due.is_some() || self.tiers.listing.is_some() {
            let places = self.batch.places(attempt).to_vec();
            self.tiers.renewals.insert(attempt, Renewal { due, owner, chain, asked, places });
        }
    }

    /// A tool call begins when the answer ends, so that is when a session's retention must.
    fn renew_ended(&mut self) {
        let ended: Vec<_> = self.tiers.renewals.extract_if(.., |attempt, _| !self.gateways.contains_key(attempt)).collect();
        for (_, Renewal { due, owner, mut chain, asked, places }) in ended {
            if due.is_some_and(|due| self.now >= due) {
                self.retain(owner, &chain[..self.batch.pool().prefix(&chain)], &asked);
            } else {
                self.list_chain(&chain);
            }

            // The next turn continues the answer, or a place of the prompt.
            if let Some(last) = chain.last().copied().filter(|_| self.tiers.listing.is_some()) {
                chain.extend(self.batch.pool().continuation(&last));
                for blocks in places.into_iter().chain([chain.len()]) {
                    self.list_end(&chain[..blocks]);
                }
            }
        }
    }

    /// Renews the lifetimes of a chain in every tier; `asked` lists new ones as blocks and microseconds.
    pub(super) fn retain(&mut self, owner: Owner, chain: &[BlockHash], asked: &[(usize, u64)]) {
        self.tiers.retention.used(self.now, owner, chain, asked);
        self.apply_retention();
        let usage = ChainUse { owner, chain, cached: self.batch.pool().prefix(chain), retain: asked };
        for store in &mut self.tiers.stores {
            store.on_used(self.now, usage);
        }
        self.list_chain(chain);
        self.drain_stores();
    }

    /// Counts the hits of a prompt, and tells its gateway where they came from. Returns what its loads did not deliver.
    pub(super) fn count_hits(&mut self, token: &TokenOut) -> Vec<ShortLoad> {
        let Some(stats) = &token.prefill else { return Vec::new() };
        let report = self.tiers.loaded.remove(&token.attempt).unwrap_or_default();
        let hits = report.hits.within(stats.cached_tokens.into());
        self.tiers.hits.add(&hits);
        let link = self.gateways.get(&token.attempt).and_then(|replica| self.uplinks.link(*replica));
        let loaded = hits.memory < stats.cached_tokens.into() && token.index == 0;
        self.effects.extend(link.filter(|_| loaded).map(|link| NodeOutput::Send(link, Frame::Hits(token.attempt, hits))));
        report.into_short_loads()
    }

    /// Evicts from the pool and from storage. A block in both counts once.
    pub(super) fn evict(&mut self, what: &Evict, dry_run: bool) -> EvictCount {
        if !dry_run {
            self.batch.stop_background(if let Evict::Owner(owner) = what { Some(*owner) } else { None });
        }
        let mut on_disk = 0;
        for store in &mut self.tiers.stores {
            on_disk += store.evict(self.now, what, dry_run, |name| self.batch.resident(name).is_none());
        }
        self.drain_stores();
        let count = self.drop_blocks(LossReason::Deleted, |batch| batch.drop_cached(what, dry_run));
        EvictCount { dropped: count.dropped + on_disk as u32, ..count }
    }

    pub(super) fn evict_removed_adapters(&mut self) {
        let roots = self.batch.take_obsolete_roots();
        if roots.is_empty() {
            return;
        }
        for store in &mut self.tiers.stores {
            store.drop_trees(self.now, &roots);
        }
        self.drain_stores();
        self.drop_blocks(LossReason::Deleted, |batch| batch.drop_trees(&roots));
    }

    /// The first policy lists evictions from before this process, which only storage can have missed.
    fn on_storage_policy(&mut self, policy: &StoragePolicy) {
        match self.tiers.policy_index {
            // A node that joins may find another log than the one it knew.
            Some(known) if known >= policy.index && self.joined().is_some() => return,
            Some(known) => {
                for (index, what) in policy.evictions.iter().filter(|(index, _)| *index > known) {
                    for store in &mut self.tiers.stores {
                        store.heard(index - 1);
                    }
                    self.evict(what, false);
                }
            }
            None => self.tiers.stores.iter_mut().for_each(|store| store.catch_up(self.now, &policy.evictions)),
        }
        self.tiers.policy_index = Some(policy.index);
        for store in &mut self.tiers.stores {
            store.heard(policy.index);
            store.set_quotas(self.now, &policy.quotas);
        }
        self.drain_stores();
    }

    /// Lets the tiers do what is due. The batch must have been drained.
    pub(super) fn turn_tiers(&mut self) {
        if !self.tiers.enabled {
            return;
        }
        self.renew_ended();
        self.tiers.retention.expire(self.now);
        self.apply_retention();
        if self.joined().is_some() {
            // Coordinators of protocol 2 send no policy.
            self.tiers.stores.iter_mut().filter(|store| !store.knows_quotas()).for_each(|store| store.set_quotas(self.now, &[]));
        }
        self.sync_windows();
        let block_compute_ns = self.block_compute_ns();
        for store in &mut self.tiers.stores {
            store.close_files(|gate| self.tiers.loads.has_gate(gate));
            store.turn(&conditions(self.now, &self.batch, store, block_compute_ns));
        }
        self.drain_batch();
        self.tiers.loaded.retain(|attempt, _| self.gateways.contains_key(attempt));
        self.turn_copies();
        self.turn_loads();
        self.turn_serving();
        self.turn_succession();
        self.drain_batch();
        self.report_tiers();
    }

    /// Timeouts of a second or more are left to the turns that heartbeats cause.
    pub(super) fn tiers_deadline(&self) -> Option<Time> {
        let is_due = |store: &Store| store.is_due(&conditions(self.now, &self.batch, store, self.block_compute_ns()));
        if self.tiers.step_due || self.is_scan_due() || self.tiers.stores.iter().any(is_due) {
            return Some(self.now);
        }
        self.tiers.loads.deadline()
    }

    fn block_compute_ns(&self) -> u64 {
        self.rates.prompt_ns_per_token().saturating_mul(self.layout.block_tokens.into())
    }

    /// Whether a stopping node has written, served and passed on all that it should.
    pub(super) fn tiers_are_done(&self) -> bool {
        self.tiers.stores.iter().all(Store::is_flushed) && self.tiers.serving.len() == 0 && !self.tiers.succession.is_under_way()
    }

    /// Frames about tiers, from a coordinator or from a node.
    pub(super) fn on_tier_frame(&mut self, link: LinkNo, frame: Frame) {
        let (from_replica, from_node) = (self.uplinks.replica(link).is_some(), self.peers.by_link.contains_key(&link));
        match frame {
            Frame::Successor(successor, draining) if from_replica => self.on_successor(link, successor, draining),
            Frame::Successors(list) if from_replica => self.tiers.succession.on_successors(self.now, list),
            Frame::AdaptersRemoved(adapters) if from_replica => self.batch.note_removed_adapters(adapters),
            Frame::Tenants(owners) if from_replica => {
                self.tiers.store_mut(Medium::Disk).into_iter().for_each(|disk| disk.keep_tenants(self.now, &owners));
                self.drain_stores();
            }
            Frame::StoragePolicy(policy) if from_replica => self.on_storage_policy(&policy),
            Frame::FetchRequest(request) if from_node => self.on_fetch(link, request),
            Frame::Fetching(id, end) => self.on_fetching(link, id, end),
            Frame::ShortFetch(id, short) => self.on_short_fetch(link, id, &short),
            Frame::Unwritten(id) => self.on_unwritten(link, id),
            Frame::WillWrite(last, blocks) if from_node => {
                if let Some(disk) = self.tiers.store_mut(Medium::Disk) {
                    disk.excuse(&last, blocks as usize);
                }
            }
            Frame::FetchEnd(id) => self.end_fetches(link, Some(id)),
            Frame::Offer(offer) if from_node => self.on_offer(link, Incoming { offer, session: None, wants_result: false }),
            Frame::HistoryOffer(offer, session) if from_node => {
                self.on_offer(link, Incoming { offer, session, wants_result: true })
            }
            Frame::OfferDone => self.tiers.succession.on_answer(self.now, link, None, true),
            Frame::HistoryTaken(last, is_taken) => self.tiers.succession.on_answer(self.now, link, Some(last), is_taken),
            _ => self.counts.stale_frames += 1,
        }
    }

    pub(super) fn check_tiers(&self) {
        self.tiers.stores.iter().for_each(Store::check);
        self.check_loads();
    }

    pub(super) fn drain_stores(&mut self) {
        for at in 0..self.tiers.stores.len() {
            let medium = self.tiers.stores[at].medium();
            while let Some(event) = self.tiers.stores[at].poll() {
                match event {
                    Event::Job(job) => self.effects.push_back(NodeOutput::Storage(medium, job)),
                    Event::Health(health) => self.effects.push_back(NodeOutput::StorageHealth(medium, health)),
                    Event::Fault(fault) => self.effects.push_back(NodeOutput::StorageFault(fault)),
                    Event::Opened => self.on_disk_opened(),
                    Event::Closed(index) => self.on_disk_closed(&index),
                    Event::Lost(name, reason) => {
                        self.note_disk_loss(&name, reason);
                        self.on_lost(name);
                    }
                    Event::Regained(name) => self.on_regained(name),
                    Event::WrittenLate(name) => self.note_late_write(&name),
                }
            }
        }
    }

    fn on_disk_opened(&mut self) {
        if let Some(listing) = &mut self.tiers.listing {
            return listing.begin_scan();
        }
        for name in self.held_blocks().into_iter().skip(self.batch.pool_stats().cached as usize) {
            self.announce(&[BlockOp::Stored(name), BlockOp::ToDisk(name)]);
        }
    }

    fn on_disk_closed(&mut self, index: &Index) {
        if self.tiers.listing.is_none() {
            return index.names().for_each(|name| self.on_lost(name));
        }
        if index.len() > 0 {
            self.tiers.listing.iter_mut().for_each(Listing::reset);
            self.uplinks.publisher.iter_mut().for_each(Publisher::start_over);
        }
    }

    fn on_regained(&mut self, name: BlockHash) {
        match &mut self.tiers.listing {
            Some(listing) => listing.begin_scan(),
            None if self.batch.resident(&name).is_some() => {}
            None => self.announce(&[BlockOp::Stored(name), BlockOp::ToDisk(name)]),
        }
    }

    fn on_lost(&mut self, name: BlockHash) {
        match self.tiers.listing {
            _ if self.batch.resident(&name).is_some() || planted_tier(TierBug::DiskLossUnsaid) => {}
            Some(_) => self.relist(name, false),
            None => self.announce(&[BlockOp::Evicted(name)]),
        }
    }

    fn announce(&mut self, ops: &[BlockOp]) {
        if let Some(publisher) = &mut self.uplinks.publisher {
            ops.iter().for_each(|op| publisher.push(self.now, *op));
        }
    }

    fn apply_retention(&mut self) {
        self.tiers.retention.take_changes().into_iter().for_each(|(name, retained)| self.batch.set_retained(name, retained));
    }

    /// The next turn reports, to a replica that has just been linked as well.
    pub(super) fn report_tiers_anew(&mut self) {
        self.tiers.reported.0 = Time(0);
    }

    pub(super) fn report_tiers(&mut self) {
        let age_us = if self.tiers.reported.0 == Time(0) { u64::MAX } else { self.now.since(self.tiers.reported.0) };
        if age_us < REPORT_US.0 {
            return;
        }
        let load = self.tier_load();
        if age_us >= REPORT_US.1 || load != self.tiers.reported.1 {
            self.effects.extend(self.uplinks.all().map(|link| NodeOutput::Send(link, Frame::Tiers(load.clone()))));
            self.tiers.reported = (self.now, load);
        }
    }
}
