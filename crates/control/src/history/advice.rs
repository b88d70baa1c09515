//! The few actions that would raise a model's hit rate most.

use std::collections::BTreeMap;

use millrace_types::ids::NodeId;

use super::{Capacity, Cause, ChangeCount, Forecast, Part, Place, Tally};

/// An action is worth naming from this gain in hit rate on.
const GAIN_MIN: f64 = 0.01;
const ACTIONS_MAX: usize = 4;
/// A change of fewer prompts is an edit, and no habit of a client.
const CHANGED_REQUESTS_MIN: u64 = 3;
/// The sizes that are considered. The smallest that gets [`GAIN_SHARE`] of the largest one's gain is advised.
const SIZE_FACTORS: [f64; 8] = [1.5, 2.0, 3.0, 4.0, 6.0, 8.0, 12.0, 16.0];
const GAIN_SHARE: f64 = 0.9;

/// What an operator or a client can do.
#[derive(Clone, Debug, PartialEq)]
pub enum Remedy {
    /// Keep a part of a tenant's prompts the same.
    KeepPrefix {
        tenant: Option<String>,
        change: ChangeCount,
    },
    /// Give a tier this size. Pools and disks have it on each node. `added_bytes` is the sum over the cluster.
    Grow {
        place: Place,
        bytes: u64,
        added_bytes: u64,
    },
    /// Make reads at least this fast.
    SpeedUpReads {
        faults: Vec<Fault>,
        needed_bytes_per_s: Option<u64>,
    },
    MendStorage {
        faults: Vec<Fault>,
    },
    SpeedUpWrites {
        faults: Vec<Fault>,
    },
    /// Add shared storage, which outlives a node.
    SurviveNodes {
        faults: Vec<Fault>,
    },
}

/// A node, or a tier as that node sees it, at which tokens were missed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    pub node: NodeId,
    pub place: Option<Place>,
    /// Of storage that is too slow.
    pub read_bytes_per_s: u64,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Action {
    pub remedy: Remedy,
    /// The share of all prompt tokens that would hit in addition.
    pub gain: f64,
}

/// What a report has found for one model.
#[derive(Clone, Copy, Debug)]
pub struct Findings<'a> {
    total: &'a Tally,
    tenants: &'a BTreeMap<String, Tally>,
    /// `None` in a tenant's report, which says nothing about nodes.
    cluster: Option<(&'a Capacity, Option<&'a Forecast>)>,
}

impl<'a> Findings<'a> {
    /// `tenants` are parts of `total`.
    #[must_use]
    pub const fn new(total: &'a Tally, tenants: &'a BTreeMap<String, Tally>) -> Self {
        Self { total, tenants, cluster: None }
    }

    #[must_use]
    pub const fn of_cluster(self, capacity: &'a Capacity, forecast: Option<&'a Forecast>) -> Self {
        Self { cluster: Some((capacity, forecast)), ..self }
    }

    /// The largest gain comes first. Memory and a disk may be two ways to the same gain.
    #[must_use]
    pub fn advice(&self) -> Vec<Action> {
        let mut actions = self.for_changes();
        if let Some((capacity, forecast)) = self.cluster {
            actions.extend(self.for_faults(capacity));
            actions.extend(forecast.map(|forecast| self.for_size(capacity, forecast)).unwrap_or_default());
        }
        actions.retain(|action| action.gain >= GAIN_MIN);
        actions.sort_by(|a, b| b.gain.total_cmp(&a.gain));
        actions.truncate(ACTIONS_MAX);
        actions
    }

    fn share(&self, tokens: u64) -> f64 {
        tokens as f64 / self.total.prompt_tokens.max(1) as f64
    }

    fn for_changes(&self) -> Vec<Action> {
        // Another salt or adapter is the client's wish.
        let is_habit =
            |change: &&ChangeCount| change.requests >= CHANGED_REQUESTS_MIN && !matches!(change.part, Part::Model | Part::Salt);
        let mut actions = Vec::new();
        for change in self.total.changes.iter().filter(is_habit) {
            let own_tokens = |tally: &Tally| tally.changes.iter().find(|own| own.is_like(change)).map_or(0, |own| own.tokens);
            let main = self.tenants.iter().find(|(_, tally)| own_tokens(tally) as f64 >= GAIN_SHARE * change.tokens as f64);
            let remedy = Remedy::KeepPrefix { tenant: main.map(|(name, _)| name.clone()), change: *change };
            actions.push(Action { remedy, gain: self.share(change.tokens) });
        }
        actions
    }

    fn for_faults(&self, capacity: &Capacity) -> Vec<Action> {
        let token_bytes = capacity.block.bytes as f64 / f64::from(capacity.block.tokens);
        let needed_bytes_per_s = self.total.token_us().map(|token_us| (token_bytes * 1e6 / token_us.max(1e-3)) as u64);
        let mut actions = vec![
            self.for_causes(&[Cause::SlowStorage], |faults| Remedy::SpeedUpReads { faults, needed_bytes_per_s }),
            self.for_causes(&[Cause::Damaged, Cause::StorageDown], |faults| Remedy::MendStorage { faults }),
            self.for_causes(&[Cause::Unwritten], |faults| Remedy::SpeedUpWrites { faults }),
        ];
        if capacity.nodes.iter().all(|node| node.shared.is_none()) {
            actions.push(self.for_causes(&[Cause::NodeLost], |faults| Remedy::SurviveNodes { faults }));
        }
        actions
    }

    /// The nodes that have lost the most come first.
    fn for_causes(&self, causes: &[Cause], remedy: impl FnOnce(Vec<Fault>) -> Remedy) -> Action {
        let mut sources: Vec<_> = self.total.sources.iter().filter(|source| causes.contains(&source.cause)).collect();
        sources.sort_by_key(|source| std::cmp::Reverse(source.tokens));
        let mut faults: Vec<Fault> = Vec::new();
        for source in sources {
            let place = source.place.filter(|place| *place != Place::Memory);
            let fault = Fault { node: NodeId(source.node), place, read_bytes_per_s: source.read_bytes_per_s };
            if !faults.contains(&fault) {
                faults.push(fault);
            }
        }
        Action { remedy: remedy(faults), gain: self.share(causes.iter().map(|cause| self.total.missed(*cause)).sum()) }
    }

    fn for_size(&self, capacity: &Capacity, forecast: &Forecast) -> Vec<Action> {
        // No size brings back more than was evicted, or is missing for an unknown cause.
        let gain_max = self.share(self.total.missed(Cause::Evicted) + self.total.missed(Cause::Unknown));
        let gain = |factor: f64| (forecast.hit_rate(factor) - forecast.hit_rate(1.0)).min(gain_max);
        let wanted = GAIN_SHARE * gain(SIZE_FACTORS[SIZE_FACTORS.len() - 1]);
        let Some(factor) = SIZE_FACTORS.into_iter().find(|factor| gain(*factor) >= wanted) else { return Vec::new() };
        capacity.ways_to_grow(factor).into_iter().map(|remedy| Action { remedy, gain: gain(factor) }).collect()
    }
}

impl Capacity {
    /// The cheaper way comes first.
    fn ways_to_grow(&self, factor: f64) -> Vec<Remedy> {
        if let Some(shared) = self.deciding_shared() {
            let bytes = shared.blocks * shared.record_bytes;
            let wanted = (bytes as f64 * factor) as u64;
            return vec![Remedy::Grow { place: Place::Shared, bytes: wanted, added_bytes: wanted - bytes }];
        }
        let nodes = self.nodes.len() as u64;
        let blocks = (self.own_blocks() as f64 * factor / nodes as f64) as u64;
        let block_bytes = self.block.bytes;
        let disks = || self.nodes.iter().filter_map(|node| node.disk);
        let record_bytes = disks().map(|disk| disk.record_bytes).max().unwrap_or(block_bytes);
        let disk_bytes: u64 = disks().map(|disk| disk.blocks * disk.record_bytes).sum();
        let bytes = blocks * record_bytes;
        let mut ways = vec![Remedy::Grow { place: Place::Disk, bytes, added_bytes: (nodes * bytes).saturating_sub(disk_bytes) }];
        if disks().next().is_none() {
            let added_blocks = (nodes * blocks).saturating_sub(self.own_blocks());
            ways.push(Remedy::Grow { place: Place::Memory, bytes: blocks * block_bytes, added_bytes: added_blocks * block_bytes });
        }
        ways
    }
}
