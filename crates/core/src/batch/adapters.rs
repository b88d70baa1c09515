//! Which LoRA adapters the engine holds. A seated sequence sits out steps until it has a lease on its adapter.
//!
//! The cache is bounded, and evicts the least recently used adapter without a lease. If all have leases, the one with the fewest takes
//! no later sequence, so it falls free and nobody starves. A preempted sequence gives up its lease.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use super::sequence::{Phase, Sequence};
use super::{Batch, Rank, SchedulerOutput};
use crate::engine::AdapterJob;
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
    /// These two hold for one call of [`Batch::lease_adapters`].
    leases: usize,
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
        let names = |has_lease: bool| {
            let wanting =
                self.sequences.values().filter(|s| s.has_lease == has_lease && (s.is_seated() || s.phase == Phase::Waiting));
            let names: BTreeSet<&String> = wanting.filter_map(|s| Some(&s.adapter()?.name)).collect();
            names.into_iter().cloned().collect()
        };
        AdapterLoad { capacity: self.adapters.capacity as u32, running: names(true), waiting: names(false) }
    }

    /// Gives leases in queue order, and starts the loads that they need. O(sequences * capacity).
    pub(super) fn lease_adapters(&mut self) {
        let Self { adapters, sequences, outputs, now, .. } = self;
        adapters.cached.iter_mut().for_each(|cached| (cached.leases, cached.is_draining) = (0, false));
        for sequence in sequences.values_mut().filter(|s| s.has_lease) {
            sequence.has_lease = sequence.is_seated() || sequence.in_flight;
            if let Some(cached) = sequence.adapter().filter(|_| sequence.has_lease).and_then(|wanted| adapters.get(wanted.digest)) {
                (cached.leases, cached.used) = (cached.leases + 1, *now);
            }
        }
        for sequence in sequences.values_mut().filter(|s| s.is_seated() && !s.has_lease) {
            let Some(wanted) = sequence.adapter() else { continue };
            match adapters.get(wanted.digest) {
                Some(cached) if cached.is_loaded && !cached.is_draining => {
                    (cached.leases, cached.used, sequence.has_lease) = (cached.leases + 1, *now, true);
                }
                Some(_) => {}
                None => outputs.extend(adapters.load(wanted, *now).map(SchedulerOutput::Adapter)),
            }
        }
    }

    pub(super) fn adapter_loaded(&mut self, digest: AdapterDigest, result: Result<(), String>) {
        let Some(cached) = self.adapters.get(digest).filter(|cached| !cached.is_loaded) else { return };
        let Err(error) = result else {
            cached.is_loaded = true;
            // Those who waited for it come first, or an older sequence could have it evicted before its first use.
            let waited = |s: &&mut Sequence| s.is_seated() && s.adapter().is_some_and(|wanted| wanted.digest == digest);
            return self.sequences.values_mut().filter(waited).for_each(|s| s.has_lease = true);
        };
        self.adapters.cached.retain(|cached| cached.digest != digest);
        let wanting = self.sequences.iter().filter(|(_, s)| s.is_seated());
        let failed =
            wanting.filter_map(|(rank, s)| Some((*rank, s.adapter().filter(|wanted| wanted.digest == digest)?.name.clone())));
        for (rank, name) in failed.collect::<Vec<(Rank, String)>>() {
            // Another node may have the files.
            self.fail(rank, FailKind::Engine, format!("LoRA adapter {name:?} cannot be loaded: {error}"));
        }
    }

    pub(super) fn check_adapters(&self) {
        assert!(self.adapters.cached.len() <= self.adapters.capacity, "more adapters than the cache holds");
        for sequence in self.sequences.values().filter(|s| s.in_flight) {
            let is_loaded = |wanted: &Adapter| self.adapters.cached.iter().any(|c| c.digest == wanted.digest && c.is_loaded);
            assert!(sequence.adapter().is_none_or(is_loaded), "{} computes without its adapter", sequence.attempt);
        }
    }
}

impl Adapters {
    fn get(&mut self, digest: AdapterDigest) -> Option<&mut Cached> {
        self.cached.iter_mut().find(|cached| cached.digest == digest)
    }

    /// `None` while there is no room.
    fn load(&mut self, wanted: &Adapter, now: Time) -> Option<AdapterJob> {
        let mut evict = None;
        if self.cached.len() >= self.capacity {
            let loaded = self.cached.iter_mut().enumerate().filter(|(_, cached)| cached.is_loaded && !cached.is_draining);
            let (index, victim) = loaded.min_by_key(|(_, cached)| (cached.leases, cached.used))?;
            if victim.leases > 0 {
                victim.is_draining = true;
                return None;
            }
            evict = Some(self.cached.remove(index).digest);
        }
        self.cached.push(Cached { digest: wanted.digest, is_loaded: false, used: now, leases: 0, is_draining: false });
        Some(AdapterJob::new(wanted.clone(), evict))
    }
}

impl Sequence {
    /// Whether it has to sit out steps, for a token mask or for its adapter.
    pub(super) fn sits_out(&self) -> bool {
        self.lacks_a_mask() || self.lacks_its_adapter()
    }

    pub(super) fn lacks_its_adapter(&self) -> bool {
        self.adapter().is_some() && !self.has_lease
    }

    fn adapter(&self) -> Option<&Adapter> {
        self.extras.as_ref()?.options.adapter.as_ref()
    }

    fn is_seated(&self) -> bool {
        matches!(self.phase, Phase::Running | Phase::Loading | Phase::Receiving)
    }
}
