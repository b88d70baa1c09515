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

use millrace_types::engine::AdapterJob;
use millrace_types::identity::Owner;
use millrace_types::ids::Time;
use millrace_types::message::{Adapter, AdapterDigest, AdapterLoad, FailKind};

use super::priority::sort_by_priority;
use super::sequence::{Phase, Sequence};
use super::{Failure, Outputs, Rank, SchedulerOutput, Sequences};

/// A sequence's claim on its adapter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lease {
    /// The sequence has no adapter.
    NotNeeded,
    Wanted,
    /// The adapter is loaded, and stays so once the sequence is seated.
    Held,
}

impl Lease {
    pub const fn new(adapter: Option<&Adapter>) -> Self {
        if adapter.is_some() { Self::Wanted } else { Self::NotNeeded }
    }

    /// The caller knows that the adapter, if there is one, is loaded.
    pub fn grant(&mut self) {
        if *self == Self::Wanted {
            *self = Self::Held;
        }
    }
}

/// The scheduler's view of the engine's adapter cache.
#[derive(Debug, Default)]
pub(super) struct Adapters {
    /// 0 for an engine without adapters.
    capacity: usize,
    cached: Vec<Cached>,
}

#[derive(Debug)]
struct Cached {
    digest: AdapterDigest,
    is_loaded: bool,
    used: Time,
    /// These hold for one call of [`Adapters::grant_leases`]: the leases of seated sequences, and of those still in the queue.
    leases: usize,
    queued_leases: usize,
    is_draining: bool,
}

/// The sequences that have to make way for the adapter of a more urgent one.
pub(super) struct Preemption {
    pub urgent: Rank,
    pub victims: Vec<Rank>,
}

impl Adapters {
    pub const fn new(capacity: usize) -> Self {
        Self { capacity, cached: Vec::new() }
    }

    pub const fn is_enabled(&self) -> bool {
        self.capacity > 0
    }

    /// The adapters that are in memory or on their way there.
    pub fn digests(&self) -> impl Iterator<Item = AdapterDigest> + '_ {
        self.cached.iter().map(|cached| cached.digest)
    }

    pub fn is_loaded(&self, digest: AdapterDigest) -> bool {
        self.cached.iter().any(|cached| cached.digest == digest && cached.is_loaded)
    }

    /// The adapters that sequences compute with or wait for. O(sequences).
    pub fn report(&self, sequences: &Sequences) -> AdapterLoad {
        let mut running = BTreeSet::new();
        let mut waiting = BTreeSet::new();
        for sequence in sequences.values().filter(|s| s.is_live() && !s.is_background) {
            let Some(adapter) = sequence.adapter() else { continue };
            if sequence.lease == Lease::Held && sequence.is_seated() {
                running.insert(&adapter.name);
            } else {
                waiting.insert(&adapter.name);
            }
        }
        AdapterLoad {
            capacity: self.capacity as u32,
            running: running.into_iter().cloned().collect(),
            waiting: waiting.into_iter().cloned().collect(),
        }
    }

    /// Gives leases in queue order, and starts the loads that they need. Returns whether any sequence lacked one.
    /// O(sequences * capacity).
    pub fn grant_leases(&mut self, now: Time, sequences: &mut Sequences, outputs: &mut Outputs) -> bool {
        self.count_leases(now, sequences);

        let wanting = without_lease(sequences);
        let mut drains = Drains::default();
        for rank in &wanting {
            let sequence = sequences.get_mut(rank).expect("ranks in use name sequences");
            if let Some(job) = self.lease(sequence, now, &mut drains) {
                outputs.push_back(SchedulerOutput::Adapter(job));
            }
        }

        // A seated sequence may have evicted the adapter of one in the queue.
        for rank in &wanting {
            let sequence = sequences.get_mut(rank).expect("ranks in use name sequences");
            if sequence.adapter().is_some_and(|wanted| !self.is_loaded(wanted.digest)) {
                sequence.lease = Lease::Wanted;
            }
        }
        !wanting.is_empty()
    }

    /// Whom to preempt for the most urgent sequence whose adapter is missing. `None` unless it outranks all users of another adapter.
    pub fn preemption(&self, sequences: &Sequences) -> Option<Preemption> {
        let is_missing = |wanted: &Adapter| self.digests().all(|digest| digest != wanted.digest);
        let urgent = without_lease(sequences).into_iter().find(|rank| sequences[rank].adapter().is_some_and(is_missing))?;

        // The adapter with the fewest users costs the least recomputation.
        let users_of = |cached: &Cached| -> Vec<(&Rank, &Sequence)> {
            sequences.iter().filter(|(_, s)| s.lease == Lease::Held && s.uses(cached.digest)).collect()
        };
        let yields = |(_, user): &(&Rank, &Sequence)| sequences[&urgent].outranks(user) && !user.is_protected();
        let candidates = self.cached.iter().filter(|cached| cached.is_loaded).map(users_of);
        let users = candidates.filter(|users| users.iter().all(yields)).min_by_key(Vec::len)?;

        // The other users end soon, or are preempted when they have become like these.
        let victims = users.into_iter().filter(|(_, s)| s.phase == Phase::Running && !s.sends() && !s.in_flight);
        Some(Preemption { urgent, victims: victims.map(|(rank, _)| *rank).collect() })
    }

    /// Takes the end of a load. Returns the sequences that fail with it.
    pub fn end_load(&mut self, digest: AdapterDigest, result: Result<(), String>, sequences: &mut Sequences) -> Vec<Failure> {
        let Some(cached) = self.get(digest).filter(|cached| !cached.is_loaded) else { return Vec::new() };
        let waiting = sequences.values_mut().filter(|s| s.is_live() && s.uses(digest));

        if result.is_ok() {
            cached.is_loaded = true;
            // Those who waited for it come first, or an older sequence could have it evicted before its first use.
            for sequence in waiting {
                sequence.lease.grant();
            }
            return Vec::new();
        }

        self.cached.retain(|cached| cached.digest != digest);
        let mut failures = Vec::new();
        for sequence in waiting {
            let name = &sequence.adapter().expect("the sequence uses the adapter").name;
            // Another node may have the files. The error has their path, which is not for clients.
            let detail = format!("LoRA adapter {name:?} cannot be loaded; `millctl doctor` shows why");
            failures.push(Failure { attempt: sequence.attempt, kind: FailKind::Engine, detail });
        }
        failures
    }

    /// Asserts that the cache keeps its bound, and that no step reads an adapter that the engine lacks.
    pub fn check(&self, sequences: &Sequences) {
        assert!(self.cached.len() <= self.capacity, "more adapters than the cache holds");
        assert_eq!(self.digests().collect::<BTreeSet<_>>().len(), self.cached.len(), "an adapter is cached twice");
        for sequence in sequences.values() {
            let attempt = sequence.attempt;
            let adapter = sequence.adapter();
            assert_eq!(sequence.lease == Lease::NotNeeded, adapter.is_none(), "the lease of {attempt}");
            let is_loaded = adapter.is_none_or(|wanted| self.is_loaded(wanted.digest));
            assert!(is_loaded || !sequence.in_flight, "{attempt} computes without its adapter");
        }
    }

    /// Takes the leases of the queue back, since each call of [`Self::grant_leases`] hands them out anew, and counts the others.
    fn count_leases(&mut self, now: Time, sequences: &mut Sequences) {
        for cached in &mut self.cached {
            cached.leases = 0;
            cached.queued_leases = 0;
            cached.is_draining = false;
        }
        for sequence in sequences.values_mut().filter(|s| s.lease == Lease::Held) {
            if !sequence.is_seated() && !sequence.in_flight {
                sequence.lease = Lease::Wanted;
            } else if let Some(cached) = sequence.adapter().and_then(|wanted| self.get(wanted.digest)) {
                cached.leases += 1;
                cached.used = now;
            }
        }
    }

    fn get(&mut self, digest: AdapterDigest) -> Option<&mut Cached> {
        self.cached.iter_mut().find(|cached| cached.digest == digest)
    }

    /// Gives a sequence its lease, or works towards that. Returns the load that this starts.
    fn lease(&mut self, sequence: &mut Sequence, now: Time, drains: &mut Drains) -> Option<AdapterJob> {
        let Some(cached) = self.get(sequence.adapter()?.digest) else { return self.load(sequence, now, drains) };
        if cached.is_loaded && !cached.is_draining {
            *(if sequence.is_seated() { &mut cached.leases } else { &mut cached.queued_leases }) += 1;
            cached.used = now;
            sequence.lease.grant();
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

/// The sequences that want a lease, the most urgent first.
fn without_lease(sequences: &Sequences) -> Vec<Rank> {
    let lacking = sequences.iter().filter(|(_, s)| s.lacks_its_adapter() && s.is_live());
    let by_priority = sort_by_priority(lacking.map(|(rank, s)| (*rank, s)).collect());
    by_priority.into_iter().map(|(rank, _)| rank).collect()
}

/// The adapters that have been drained in one call of [`Adapters::grant_leases`].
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

impl Sequence {
    pub(super) fn lacks_its_adapter(&self) -> bool {
        self.lease == Lease::Wanted
    }

    /// Whether it stays in the queue for its adapter.
    pub(super) fn awaits_adapter(&self) -> bool {
        self.phase == Phase::Waiting && !self.receives() && self.lacks_its_adapter()
    }

    pub(super) fn adapter(&self) -> Option<&Adapter> {
        self.extras.as_ref()?.options.adapter.as_ref()
    }

    fn uses(&self, digest: AdapterDigest) -> bool {
        self.adapter().is_some_and(|adapter| adapter.digest == digest)
    }
}
