//! A node's storage tiers follow its pool: each block that the pool caches is offered to them, and each request renews its chain in
//! them. The KV index sees the pool and the disk as one cache.
//!
//! [`Stores`] passes on those changes, and turns the tiers' events into outputs. It reads nothing: that is the loader's job.
//! [`listing`] chooses what the KV index lists, [`losses`] notes why blocks leave, and [`windows`] knows where a hit may end.

mod evictions;
mod listing;
mod losses;
mod uses;
mod windows;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use millrace_types::ids::{AttemptId, BlockHash, Time};
use millrace_types::message::BlockOp;

use self::listing::Listing;
use self::losses::Losses;
use self::uses::Renewal;
use super::NodeOutput;
use super::context::Context;
use crate::batch::{Batch, Chain};
use crate::tier::{Conditions, Done, Event, Index, Medium, Retention, Store, TierConfig};

#[derive(Debug, Default)]
pub(super) struct Stores {
    /// Whether the node stores, retains and fetches blocks.
    is_enabled: bool,
    config: TierConfig,
    tiers: Vec<Store>,
    /// `None` if the KV index lists all the node's blocks.
    listing: Option<Listing>,
    /// The pool's retention. Each tier has its own.
    retention: Retention,
    /// The prompts of running attempts. When those end, a prompt is listed, and the lifetime that it asked for begins anew.
    renewals: BTreeMap<AttemptId, Renewal>,
    /// The blocks that the pool has cached and whose tiers have not said yet whether they will write them.
    cached: Vec<BlockHash>,
    /// Blocks that were just read from shared storage and need not be written there.
    from_shared: BTreeSet<BlockHash>,
    /// Log index of the newest storage policy that was heard.
    policy_index: Option<u64>,
    losses: Losses,
}

impl Stores {
    /// Turns on storage tiers, retention and fetching. What a tier has not written must fit into `shutdown_timeout_us`.
    pub fn open(&mut self, cx: &mut Context, config: TierConfig, shutdown_timeout_us: u64) {
        let media = [(Medium::Disk, config.disk), (Medium::Shared, config.shared)];
        let tiers =
            media.into_iter().filter_map(|(medium, limits)| Some(Store::new(medium, limits?, &config, shutdown_timeout_us)));
        let slots = cx.batch.pool_stats().total as usize;
        *self = Self {
            is_enabled: true,
            config,
            tiers: tiers.collect(),
            listing: Listing::new(&config, slots, cx.geometry.layout.block_tokens),
            retention: Retention::new(slots, slots / 2),
            ..Self::default()
        };

        cx.batch.load_misses(!self.tiers.is_empty());
        if !self.tiers.is_empty() {
            cx.batch.guard_unwritten_blocks();
            cx.batch.store_windows(self.storable_windows());
        }
        self.drain(cx);
    }

    pub const fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    pub const fn config(&self) -> &TierConfig {
        &self.config
    }

    pub const fn retention(&self) -> &Retention {
        &self.retention
    }

    pub fn iter(&self) -> impl Iterator<Item = &Store> {
        self.tiers.iter()
    }

    /// The jobs that the caller starts reach the driver with the next [`Self::drain`].
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Store> {
        self.tiers.iter_mut()
    }

    pub fn store(&self, medium: Medium) -> Option<&Store> {
        self.iter().find(|store| store.medium() == medium)
    }

    pub fn store_mut(&mut self, medium: Medium) -> Option<&mut Store> {
        self.iter_mut().find(|store| store.medium() == medium)
    }

    /// The tier, if a load of this chain may read it now.
    pub fn readable(&self, medium: Medium, chain: &Chain) -> Option<&Store> {
        self.store(medium).filter(|store| store.is_up() && store.hides(chain.owner, &chain.names).is_none())
    }

    pub fn is_opening(&self) -> bool {
        self.iter().any(Store::is_opening)
    }

    pub fn disk(&self) -> Option<&Index> {
        self.store(Medium::Disk).and_then(Store::index)
    }

    /// Every block that this node holds, those of the pool first.
    pub fn held(&self, batch: &Batch) -> Vec<BlockHash> {
        let on_disk = self.disk().into_iter().flat_map(Index::names);
        batch.cached_names().chain(on_disk.filter(|name| batch.resident(name).is_none())).collect()
    }

    pub fn on_done(&mut self, cx: &mut Context, medium: Medium, done: Done) {
        if let Some(store) = self.store_mut(medium) {
            store.done(cx.now, done);
        }
        self.drain(cx);
    }

    /// The pool gained or lost a block.
    pub fn on_block(&mut self, cx: &mut Context, op: BlockOp) {
        let name = *op.block();
        let is_on_disk = self.disk().is_some_and(|disk| disk.has(&name));
        self.list_pool_change(cx, op, is_on_disk);

        if !matches!(op, BlockOp::Stored(_)) {
            self.note_pool_loss(cx, &name, is_on_disk);
            for store in &self.tiers {
                store.on_evicted(&name);
            }
            return;
        }

        let is_from_shared = self.from_shared.remove(&name);
        let key = cx.batch.pool().record(&name).map(|(key, _)| key);
        for store in &mut self.tiers {
            if is_from_shared && store.medium() == Medium::Shared {
                store.on_loaded(&name);
            } else {
                store.on_cached(cx.now, name, key);
            }
        }
        if !self.tiers.is_empty() {
            self.cached.push(name);
        }
    }

    /// These blocks have been read from shared storage, and the pool is about to cache them.
    pub fn expect_from_shared<'a>(&mut self, blocks: impl Iterator<Item = &'a BlockHash>) {
        self.from_shared.extend(blocks);
    }

    /// The pool has cached all of those blocks that it will.
    pub fn forget_from_shared(&mut self) {
        self.from_shared.clear();
    }

    /// Tells the pool which blocks it has to keep for storage. Returns whether that gave the scheduler blocks.
    pub fn sync_unwritten(&mut self, cx: &mut Context) -> bool {
        // A window that has become valuable is written too.
        self.sync_windows(cx);
        self.drain(cx);

        let mut changed = core::mem::take(&mut self.cached);
        for store in &mut self.tiers {
            changed.append(&mut store.take_changed());
        }
        cx.batch.set_unwritten(changed.iter().map(|hash| (*hash, self.iter().any(|store| store.guards(hash)))))
    }

    pub fn set_weights(&mut self, weights: &crate::weights::Weights) {
        for store in &mut self.tiers {
            store.set_weights(weights);
        }
    }

    /// Lets the tiers do what is due. The scheduler must have been drained. `open_gates` are those of the loads, in order.
    pub fn turn(&mut self, cx: &mut Context, open_gates: &[AttemptId]) {
        self.renew_ended(cx);
        self.retention.expire(cx.now);
        self.apply_retention(cx.batch);

        if cx.uplinks.joined().is_some() {
            // A coordinator that lags behind the log admits a node without a policy, and sends it later.
            for store in self.iter_mut().filter(|store| !store.knows_quotas()) {
                store.set_quotas(cx.now, &[]);
            }
        }

        self.sync_windows(cx);
        let block_compute_ns = cx.rates.block_compute_ns(&cx.geometry.layout);
        for store in &mut self.tiers {
            store.close_files(|gate| open_gates.binary_search(&gate).is_ok());
            store.turn(&conditions(cx.now, cx.batch, store, block_compute_ns));
        }
    }

    /// Whether [`Self::turn`] has work to do now. Timeouts of a second or more are left to the turns that heartbeats cause.
    pub fn is_due(&self, now: Time, batch: &Batch, block_compute_ns: u64) -> bool {
        self.iter().any(|store| store.is_due(&conditions(now, batch, store, block_compute_ns)))
    }

    /// Passes on what the tiers have to say. Follows every call that may start a job.
    pub fn drain(&mut self, cx: &mut Context) {
        for at in 0..self.tiers.len() {
            let medium = self.tiers[at].medium();
            while let Some(event) = self.tiers[at].poll() {
                match event {
                    Event::Job(job) => cx.effects.push_back(NodeOutput::Storage(medium, job)),
                    Event::Health(health) => cx.effects.push_back(NodeOutput::StorageHealth(medium, health)),
                    Event::Fault(fault) => cx.effects.push_back(NodeOutput::StorageFault(fault)),
                    Event::Opened => self.list_opened_disk(cx),
                    Event::Closed(index) => self.unlist_closed_disk(cx, &index),
                    Event::Lost(name, reason) => {
                        self.note_disk_loss(cx, &name, reason);
                        self.unlist_lost(cx, name);
                    }
                    Event::Regained(name) => self.list_regained(cx, name),
                    Event::WrittenLate(name) => self.note_late_write(cx, &name),
                }
            }
        }
    }

    pub fn check(&self) {
        assert!(self.is_enabled || self.tiers.is_empty() && self.renewals.is_empty(), "a node without tiers stores nothing");
        for store in &self.tiers {
            store.check();
        }
        if let Some(listing) = &self.listing {
            listing.check();
        }
        self.losses.check();
    }
}

fn conditions<'a>(now: Time, batch: &'a Batch, store: &Store, block_compute_ns: u64) -> Conditions<'a> {
    let demand = batch.write_demand(store.unwritten_blocks());
    Conditions { now, pool: batch.pool(), demand, waiter: batch.blocked_serial(), block_compute_ns }
}
