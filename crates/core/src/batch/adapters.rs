//! Which LoRA adapters the engine holds. A sequence computes only with a lease on its adapter.
//!
//! It stays in the queue until it has one, holds no row and no block, and lets others pass. Only a sequence whose KV is about to
//! arrive is seated without a lease.
//!
//! The cache is bounded, and evicts the least recently used adapter without a lease. If all have leases, one is drained for each
//! missing adapter: it takes no later sequence, so it falls free and nobody starves. A more urgent sequence preempts for a place.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use super::sequence::{Phase, Sequence};
use super::{Batch, Rank, SchedulerOutput};
use crate::engine::AdapterJob;
use crate::identity::Owner;
use crate::ids::Time;
use crate::message::{Adapter, AdapterDigest, AdapterLoad, FailKind};

#[derive(Debug, Default)]
pub(super) struct Adapters {
    pub capacity: usize,
    cached: Vec<Cached>,
}

#[derive(Debug)]
struct Cached {
    digest: AdapterDigest,
    is_loaded: bool,
    used: Time,
    /// These hold for one call of [`Batch::lease_adapters`]: the leases of seated sequences, and of those still in the queue.
    leases: usize,
    queued_leases: usize,
    is_draining: bool,
}

impl Batch {
    /// Lets sequences name adapters, `capacity` of them at a time. The driver must answer [`SchedulerOutput::Adapter`].
    pub const fn enable_adapters(&mut self, capacity: usize) {
        self.adapters.capacity = capacity;
    }

    /// The adapters that are in memory or on their way there.
    pub fn cached_adapters(&self) -> impl Iterator<Item = AdapterDigest> + '_ {
        self.adapters.cached.iter().map(|cached| cached.digest)
    }

    /// The adapters that sequences compute with or wait for. O(sequences).
    #[must_use]
    pub fn adapter_load(&self) -> AdapterLoad {
        let names = |is_running: bool| {
            let wanting =
                self.sequences.values().filter(|s| s.is_live() && !s.is_background && (s.has_lease && s.is_seated()) == is_running);
            let names: BTreeSet<&String> = wanting.filter_map(|s| Some(&s.adapter()?.name)).collect();
            names.into_iter().cloned().collect()
        };
        let mut load = AdapterLoad::default();
        load.capacity = self.adapters.capacity as u32;
        load.running = names(true);
        load.waiting = names(false);
        load
    }

    /// [`Self::admit`], also for those that get a lease now.
    pub(super) fn admit_with_adapters(&mut self) {
        self.admit();
        if self.lease_adapters() {
            self.admit();
        }
    }

    /// Gives leases in queue order, and starts the loads that they need. Returns whether any sequence lacked one.
    /// O(sequences * capacity).
    fn lease_adapters(&mut self) -> bool {
        self.count_leases();
        let (wanting, mut drains) = (self.without_lease(), Drains::default());
        for rank in &wanting {
            let sequence = self.sequences.get_mut(rank).expect("ranks in use name sequences");
            self.outputs.extend(self.adapters.lease(sequence, self.now, &mut drains).map(SchedulerOutput::Adapter));
        }
        // A seated sequence may have evicted the adapter of one in the queue.
        for rank in &wanting {
            let sequence = self.sequences.get_mut(rank).expect("ranks in use name sequences");
            sequence.has_lease &= sequence.adapter().is_some_and(|wanted| self.adapters.is_loaded(wanted.digest));
        }
        !wanting.is_empty()
    }

    /// Takes the leases of the queue back, since each call hands them out anew, and counts the others.
    fn count_leases(&mut self) {
        let Self { adapters, sequences, now, .. } = self;
        adapters.cached.iter_mut().for_each(|cached| (cached.leases, cached.queued_leases, cached.is_draining) = (0, 0, false));
        for sequence in sequences.values_mut().filter(|s| s.has_lease) {
            sequence.has_lease = sequence.is_seated() || sequence.in_flight;
            if let Some(cached) = sequence.adapter().filter(|_| sequence.has_lease).and_then(|wanted| adapters.get(wanted.digest)) {
                (cached.leases, cached.used) = (cached.leases + 1, *now);
            }
        }
    }

    /// The most urgent first.
    fn without_lease(&self) -> Vec<Rank> {
        let lacking = self.sequences.iter().filter(|(_, s)| s.lacks_its_adapter() && s.is_live());
        Self::sort_by_priority(lacking.map(|(rank, s)| (*rank, s)).collect()).into_iter().map(|(rank, _)| rank).collect()
    }

    /// Frees a place for the most urgent sequence whose adapter is missing, if it outranks all users of another adapter.
    pub(super) fn preempt_for_adapter(&mut self) {
        let is_missing = |wanted: &Adapter| self.cached_adapters().all(|digest| digest != wanted.digest);
        let Some(urgent) = self.without_lease().into_iter().find(|rank| self.sequences[rank].adapter().is_some_and(is_missing))
        else {
            return;
        };
        let users = |cached: &Cached| -> Vec<(&Rank, &Sequence)> {
            self.sequences.iter().filter(|(_, s)| s.has_lease && s.uses(cached.digest)).collect()
        };
        let yields = |(_, user): &(&Rank, &Sequence)| self.sequences[&urgent].outranks(user) && !user.is_protected();
        let candidates = self.adapters.cached.iter().filter(|cached| cached.is_loaded).map(users);
        let Some(users) = candidates.filter(|users| users.iter().all(yields)).min_by_key(Vec::len) else { return };
        // The others end soon, or are preempted when they have become like these.
        let victims = users.into_iter().filter(|(_, s)| s.phase == Phase::Running && !s.split && !s.in_flight);
        for victim in victims.map(|(rank, _)| *rank).collect::<Vec<_>>() {
            self.give_way(victim, urgent);
        }
        // Before any admission, or the victims would be seated again with their old leases.
        self.lease_adapters();
        self.admit();
    }

    pub(super) fn adapter_loaded(&mut self, digest: AdapterDigest, result: Result<(), String>) {
        let Some(cached) = self.adapters.get(digest).filter(|cached| !cached.is_loaded) else { return };
        let waited = |s: &Sequence| s.is_live() && s.uses(digest);
        if result.is_ok() {
            cached.is_loaded = true;
            // Those who waited for it come first, or an older sequence could have it evicted before its first use.
            return self.sequences.values_mut().filter(|s| waited(s)).for_each(|s| s.has_lease = true);
        }
        self.adapters.cached.retain(|cached| cached.digest != digest);
        let failed =
            self.sequences.iter().filter(|(_, s)| waited(s)).filter_map(|(rank, s)| Some((*rank, s.adapter()?.name.clone())));
        for (rank, name) in failed.collect::<Vec<(Rank, String)>>() {
            // Another node may have the files. The error has their path, which is not for clients.
            self.fail(rank, FailKind::Engine, format!("LoRA adapter {name:?} cannot be loaded; `millctl doctor` shows why"));
        }
    }

    pub(super) fn check_adapters(&self) {
        assert!(self.adapters.cached.len() <= self.adapters.capacity, "more adapters than the cache holds");
        for sequence in self.sequences.values().filter(|s| s.in_flight) {
            let is_loaded = |wanted: &Adapter| self.adapters.is_loaded(wanted.digest);
            assert!(sequence.adapter().is_none_or(is_loaded), "{} computes without its adapter", sequence.attempt);
        }
    }
}

/// The adapters that have been drained in one call of [`Batch::lease_adapters`].
#[derive(Default)]
struct Drains {
    /// The missing adapters that they make room for.
    missing: BTreeSet<AdapterDigest>,
    by_tenant: BTreeMap<Owner, usize>,
}

impl Drains {
    /// Whether a tenant may drain an adapter for `missing`. It may drain half of the cache at a time.
    fn take(&mut self, missing: AdapterDigest, tenant: Owner, capacity: usize) -> bool {
        let count = self.by_tenant.entry(tenant).or_default();
        let is_allowed = *count < capacity.div_ceil(2) && self.missing.insert(missing);
        *count += usize::from(is_allowed);
        is_allowed
    }
}

impl Adapters {
    fn get(&mut self, digest: AdapterDigest) -> Option<&mut Cached> {
        self.cached.iter_mut().find(|cached| cached.digest == digest)
    }

    pub(super) fn is_loaded(&self, digest: AdapterDigest) -> bool {
        self.cached.iter().any(|cached| cached.digest == digest && cached.is_loaded)
    }

    /// Gives a sequence its lease, or works towards that. Returns the load that this starts.
    fn lease(&mut self, sequence: &mut Sequence, now: Time, drains: &mut Drains) -> Option<AdapterJob> {
        let Some(cached) = self.get(sequence.adapter()?.digest) else { return self.load(sequence, now, drains) };
        if cached.is_loaded && !cached.is_draining {
            *(if sequence.is_seated() { &mut cached.leases } else { &mut cached.queued_leases }) += 1;
            (cached.used, sequence.has_lease) = (now, true);
        }
        None
    }

    /// `None` while there is no room.
    fn load(&mut self, sequence: &Sequence, now: Time, drains: &mut Drains) -> Option<AdapterJob> {
        let (wanted, capacity, mut evict) = (sequence.adapter()?, self.capacity, None);
        if self.cached.len() >= capacity {
            // A seated sequence does not wait for the queue, which may be waiting for its blocks.
            let leases = |cached: &Cached| cached.leases + if sequence.is_seated() { 0 } else { cached.queued_leases };
            let is_candidate = |cached: &Cached| cached.is_loaded && (!cached.is_draining || leases(cached) == 0);
            let candidates = self.cached.iter_mut().enumerate().filter(|(_, cached)| is_candidate(cached));
            let (index, victim) = candidates.min_by_key(|(_, cached)| (leases(cached), cached.queued_leases, cached.used))?;
            if leases(victim) > 0 {
                victim.is_draining = drains.take(wanted.digest, sequence.owner, capacity);
                return None;
            }
            evict = Some(self.cached.remove(index).digest);
        }
        let digest = wanted.digest;
        self.cached.push(Cached { digest, is_loaded: false, used: now, leases: 0, queued_leases: 0, is_draining: false });
        Some(AdapterJob::new(wanted.clone(), evict))
    }
}

impl Sequence {
    /// Whether it has to sit out steps, for a token mask, its adapter or its trial.
    pub(super) fn sits_out(&self) -> bool {
        self.lacks_a_mask() || self.lacks_its_adapter() || self.awaits_trial() || self.is_paused || self.is_background
    }

    pub(super) fn lacks_its_adapter(&self) -> bool {
        self.adapter().is_some() && !self.has_lease
    }

    /// Whether it stays in the queue for its adapter.
    pub(super) fn awaits_adapter(&self) -> bool {
        self.phase == Phase::Waiting && !self.receives && self.lacks_its_adapter()
    }

    pub(super) fn is_seated(&self) -> bool {
        matches!(self.phase, Phase::Running | Phase::Loading | Phase::Receiving)
    }

    /// Whether it has anything left to compute here.
    pub(super) fn is_live(&self) -> bool {
        self.is_seated() || self.phase == Phase::Waiting
    }

    pub(super) fn adapter(&self) -> Option<&Adapter> {
        self.extras.as_ref()?.options.adapter.as_ref()
    }

    fn uses(&self, digest: AdapterDigest) -> bool {
        self.adapter().is_some_and(|adapter| adapter.digest == digest)
    }
}
