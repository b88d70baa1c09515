//! Reports how full the cache is, what it has lost, and the turns of its sessions, to the gateways that ask for it.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::iter::from_fn;

use millrace_types::ids::LinkNo;
use millrace_types::ids::{ReplicaId, Time};
use millrace_types::message::{CacheLoad, CacheUse, Frame, QueuedTurn};

use super::ages::Ages;
use super::sessions::SessionKey;
use super::traffic::TrafficMeter;
use super::{Node, NodeOutput};
use crate::tier::{Medium, Store};

/// The time between two reports: after a turn has begun or ended or a block was lost, and otherwise.
const CHANGED_US: u64 = 10_000;
const UNCHANGED_US: u64 = 500_000;

#[derive(Debug, Default)]
pub(super) struct CacheUseReports {
    /// Each gateway's link, and the sessions that it has yet to hear of.
    links: BTreeMap<ReplicaId, (LinkNo, BTreeSet<SessionKey>)>,
    sent: Time,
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
        for (_, unreported) in self.links.values_mut() {
            unreported.insert(key);
        }
    }

    /// Makes a report due in this turn.
    pub(super) fn hasten(&mut self) {
        self.sent = Time(0);
    }

    pub(super) fn forget(&mut self, replica: ReplicaId) {
        self.links.remove(&replica);
    }

    /// Reports without a change are left to the turns that heartbeats cause.
    pub(super) fn deadline(&self, has_losses: bool) -> Option<Time> {
        let has_news = self.links.values().any(|(_, unreported)| !unreported.is_empty() || has_losses);
        has_news.then(|| self.sent.after(CHANGED_US))
    }

    pub(super) fn is_asked_for(&self) -> bool {
        !self.links.is_empty()
    }
}

impl Node {
    pub(super) fn on_cache_use_asked(&mut self, replica: ReplicaId, link: LinkNo) {
        self.cache_use.links.insert(replica, (link, self.sessions.keys().collect()));
        self.cache_use.hasten();
    }

    /// Gateways have no links for one another's queues, so a node passes them on.
    pub(super) fn relay_turns(&mut self, turns: Vec<QueuedTurn>) {
        self.cache_use.queued_turns = turns;
        self.send_cache_use();
    }

    /// O(active sessions), if a report is due.
    pub(super) fn report_cache_use(&mut self) {
        let due = self.cache_use.deadline(self.stores.has_losses()).unwrap_or(self.cache_use.sent.after(UNCHANGED_US));
        // Gateways must hear that a clean stop has written everything, or they would blame it for later misses.
        let is_flushed = self.stopping.is_some() && self.stores.is_all_written() && !self.cache_use.was_all_written;
        if self.cache_use.is_asked_for() && (self.now >= due || is_flushed) {
            self.send_cache_use();
        }
    }

    /// A gateway explains a miss at the first token, so it has to hear of the losses before that.
    pub(super) fn report_losses_now(&mut self) {
        if self.cache_use.is_asked_for() && self.stores.has_losses() {
            self.send_cache_use();
        }
    }

    fn send_cache_use(&mut self) {
        self.cache_use.sent = self.now;
        if self.now.since(self.cache_use.repeated) >= CacheUse::REPEAT_US / 2 {
            self.cache_use.repeated = self.now;
            for key in self.sessions.running() {
                self.cache_use.note_change(key);
            }
        }
        let load = self.cache_load();
        let shared_capacity_blocks = self.stores.store(Medium::Shared).map_or(0, Store::capacity_blocks);
        let storage_faults = Vec::from_iter(self.stores.iter().flat_map(|store| store.faults(self.now)));
        let losses = self.stores.take_loss_report();
        self.cache_use.was_all_written = losses.is_all_written;
        let queued_turns = core::mem::take(&mut self.cache_use.queued_turns);
        let ended = self.sessions.take_ended();
        let drain = self.drain_progress();
        let traffic = self.cache_use.traffic.report(self.now);

        for (link, unreported) in self.cache_use.links.values_mut() {
            let keys = from_fn(|| unreported.pop_first()).take(CacheUse::TURNS_MAX - ended.sessions.len());
            let mut report = ended.clone();
            report.load = load;
            report.shared_capacity_blocks = shared_capacity_blocks;
            report.storage_faults.clone_from(&storage_faults);
            report.losses.clone_from(&losses);
            for key in keys {
                self.sessions.add_to_report(self.now, key, &mut report);
            }
            report.drain = drain;
            report.traffic = Some(traffic);
            report.queued_turns.clone_from(&queued_turns);
            self.effects.push_back(NodeOutput::Send(*link, Frame::CacheUse(report)));
        }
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
