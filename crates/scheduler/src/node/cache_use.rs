//! The cache's part of a node's report: how full it is, what it has lost, and the turns of its sessions.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::iter::from_fn;

use millrace_types::ids::{ReplicaId, Time};
use millrace_types::message::{CacheLoad, CacheUse, QueuedTurn};

use super::Node;
use super::ages::Ages;
use super::sessions::{SessionKey, Sessions};
use super::traffic::TrafficMeter;
use crate::tier::{Medium, Store};

#[derive(Debug, Default)]
pub(super) struct CacheUseReports {
    /// Each gateway that has asked for them, and the sessions that it has yet to hear of.
    unreported: BTreeMap<ReplicaId, BTreeSet<SessionKey>>,
    /// The turns of a gateway's queue that the next report relays.
    queued_turns: Vec<QueuedTurn>,
    /// When the running turns were last repeated.
    repeated: Time,
    pool_ages: Ages,
    disk_ages: Ages,
    pub(super) traffic: TrafficMeter,
    /// Whether the last report said that storage has all blocks.
    was_all_written: bool,
}

impl CacheUseReports {
    pub(super) fn note_change(&mut self, key: SessionKey) {
        for unreported in self.unreported.values_mut() {
            unreported.insert(key);
        }
    }

    pub(super) fn forget(&mut self, replica: ReplicaId) {
        self.unreported.remove(&replica);
    }

    pub(super) fn is_asked_for(&self) -> bool {
        !self.unreported.is_empty()
    }

    /// What all gateways hear, with the sessions that this one has yet to hear of. `None` if it has not asked.
    pub(super) fn for_gateway(
        &mut self,
        now: Time,
        replica: ReplicaId,
        common: &CacheUse,
        sessions: &Sessions,
    ) -> Option<CacheUse> {
        let unreported = self.unreported.get_mut(&replica)?;
        let mut report = common.clone();
        for key in from_fn(|| unreported.pop_first()).take(CacheUse::TURNS_MAX - common.sessions.len()) {
            sessions.add_to_report(now, key, &mut report);
        }
        Some(report)
    }
}

impl Node {
    pub(super) fn on_cache_use_asked(&mut self, replica: ReplicaId) {
        self.cache_use.unreported.insert(replica, self.sessions.keys().collect());
        self.reports.hasten();
    }

    /// Gateways have no links for one another's queues, so a node passes them on.
    pub(super) fn relay_turns(&mut self, turns: Vec<QueuedTurn>) {
        if !turns.is_empty() {
            self.cache_use.queued_turns = turns;
            self.send_report();
        }
    }

    /// Whether a turn has begun or ended, or a block was lost.
    pub(super) fn has_cache_news(&self) -> bool {
        self.cache_use.unreported.values().any(|unreported| !unreported.is_empty() || self.stores.has_losses())
    }

    /// Gateways must hear that a clean stop has written everything, or they would blame it for later misses.
    pub(super) fn has_just_flushed(&self) -> bool {
        self.cache_use.is_asked_for() && self.stopping.is_some() && self.stores.is_all_written() && !self.cache_use.was_all_written
    }

    /// A gateway explains a miss at the first token, so it has to hear of the losses before that.
    pub(super) fn report_losses_now(&mut self) {
        if self.cache_use.is_asked_for() && self.stores.has_losses() {
            self.send_report();
        }
    }

    /// What every gateway is to hear now; `None` if none has asked. O(active sessions).
    pub(super) fn cache_use(&mut self) -> Option<CacheUse> {
        if !self.cache_use.is_asked_for() {
            return None;
        }
        if self.now.since(self.cache_use.repeated) >= CacheUse::REPEAT_US / 2 {
            self.cache_use.repeated = self.now;
            for key in self.sessions.running() {
                self.cache_use.note_change(key);
            }
        }

        let mut report = self.sessions.take_ended();
        report.load = self.cache_load();
        report.shared_capacity_blocks = self.stores.store(Medium::Shared).map_or(0, Store::capacity_blocks);
        report.storage_faults = Vec::from_iter(self.stores.iter().flat_map(|store| store.faults(self.now)));
        report.losses = self.stores.take_loss_report();
        report.queued_turns = core::mem::take(&mut self.cache_use.queued_turns);
        report.drain = self.drain_progress();
        report.traffic = Some(self.cache_use.traffic.report(self.now));
        self.cache_use.was_all_written = report.losses.is_all_written;
        Some(report)
    }

    /// A disk has what the pool has, so a history is lost when the larger of the two evicts it.
    fn cache_load(&mut self) -> CacheLoad {
        let working_set_blocks = self.update_working_set();
        let pool = self.batch.pool();
        let stats = pool.stats();
        let (clock, oldest_use) = pool.clock_and_oldest_use();
        let memory_blocks = u64::from(stats.total - stats.pinned);
        let mut load = CacheLoad {
            capacity_blocks: memory_blocks,
            memory_blocks,
            working_set_blocks,
            spare_blocks: u64::from(pool.spare_blocks()),
            eviction_age_us: self.cache_use.pool_ages.age_us(self.now, clock, oldest_use),
        };

        if let Some(disk) = self.stores.store(Medium::Disk).filter(|disk| disk.capacity_blocks() > load.capacity_blocks)
            && let Some(index) = disk.index()
        {
            let (clock, oldest_use) = index.clock_and_oldest_use();
            load.capacity_blocks = disk.capacity_blocks();
            load.spare_blocks = disk.spare_blocks();
            load.eviction_age_us = self.cache_use.disk_ages.age_us(self.now, clock, oldest_use);
        }
        load
    }
}
