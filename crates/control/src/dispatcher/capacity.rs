//! What a dispatcher knows of its model's nodes as a whole. The router looks at single nodes.

use std::time::{Duration, Instant};

use crate::route::split::Split;
use millrace_cluster::cluster::{Cluster, Setting};
use millrace_types::message::{Load, StepTimes};

use crate::gateway::Gateway;

/// The usable nodes of one model, by their last heartbeats.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Capacity {
    pub gateways: usize,
    pub nodes: usize,
    /// The gateway or all its nodes have stalled, so silence proves nothing.
    pub is_stale: bool,
    /// The blocks that the caches hold for sessions; `None` while a node does not report its cache.
    pub cache_blocks: Option<u64>,
    /// The blocks that their pools hold without storage.
    pub memory_blocks: u64,
    /// The blocks of their sequences that continue no session.
    pub one_shot_blocks: u64,
    /// What their storage reads together; `None` until a node has measured it.
    pub read_blocks_per_s: Option<f64>,
    /// The longest that a turn waits behind older sessions; zero if admission is off.
    pub session_wait_max: Duration,
    pub block_tokens: u32,
    pub largest_pool_tokens: u64,
    /// The largest `--max-num-seqs`; 0 if no node reports one.
    pub sequences_max: u32,
    pub has_shared_storage: bool,
    /// Nodes that know their prefill speed, and the sum of their nanoseconds per token.
    pub measured: (u64, u64),
    /// The step times by which requests are priced; `None` until both phases are timed.
    pub times: Option<StepTimes>,
    /// `None` while requests cannot be scheduled by deadline.
    pub split: Option<Split>,
}

impl Capacity {
    fn add(&mut self, load: &Load) {
        self.nodes += 1;
        self.largest_pool_tokens = self.largest_pool_tokens.max(u64::from(load.total_blocks) * u64::from(self.block_tokens));
        self.measured.0 += u64::from(load.prefill_ns_per_token > 0);
        self.measured.1 = self.measured.1.saturating_add(load.prefill_ns_per_token);
    }

    /// Fills in from the `last` capacity what the nodes do not tell now, since an unknown limit would be none.
    pub(crate) fn or_last(mut self, last: &Self) -> Self {
        if self.nodes > 0 && self.cache_blocks.is_none() {
            self.cache_blocks = last.cache_blocks;
            self.memory_blocks = last.memory_blocks;
        }
        if self.is_stale {
            self.split = self.split.or(last.split);
        }
        self.times = self.times.or(last.times);
        self
    }

    /// 0 while no node has measured it.
    pub(crate) fn ns_per_token(&self) -> u64 {
        self.measured.1 / self.measured.0.max(1)
    }

    /// How long a node takes to compute the KV that its pool holds.
    pub(crate) fn refill(&self) -> Duration {
        Duration::from_nanos(self.largest_pool_tokens.saturating_mul(self.ns_per_token()))
    }
}

impl Gateway {
    /// Whether some nodes hold a lease, and all of them are late.
    pub(crate) fn are_nodes_late(&self, now: Instant, cluster: &Cluster) -> bool {
        let leased = self.pool(cluster).filter(|node| node.state.usable());
        let mut known = leased.filter_map(|node| self.nodes.look(now, node)).peekable();
        known.peek().is_some() && known.all(|(_, is_usable)| !is_usable)
    }

    /// O(nodes).
    pub(super) fn capacity(&self, now: Instant, cluster: &Cluster) -> Capacity {
        let mut capacity = Capacity { gateways: cluster.replicas().count(), ..Capacity::default() };
        capacity.split = self.candidates(now, cluster, &[]).1;
        capacity.block_tokens = self.block_tokens() as u32;
        // While all nodes that hold a lease are late, their last heartbeats count.
        let leased = self.pool(cluster).filter(|node| node.state.usable());
        let mut counted: Vec<_> = leased.filter_map(|node| Some((node, self.nodes.look(now, node)?))).collect();
        let is_late = self.are_nodes_late(now, cluster);
        counted.retain(|(_, (_, is_usable))| *is_usable || is_late);
        capacity.is_stale = is_late || self.is_recovering(now);

        let mut usable = Vec::new();
        let mut read_rates = Vec::new();
        for (node, (seen, _)) in counted {
            usable.push(node);
            capacity.add(&seen.load);
            if let Some(report) = self.nodes.role_report(&node.name, node.epoch) {
                capacity.sequences_max = capacity.sequences_max.max(report.sequences_max);
            }
            if let Some(tiers) = self.nodes.tiers(&node.name, node.epoch) {
                capacity.has_shared_storage |= tiers.shared.is_some();
                read_rates.extend(tiers.disk.iter().chain(&tiers.shared).map(|store| store.read_bytes_per_s).max());
            }
        }
        capacity.read_blocks_per_s =
            total_rate(&read_rates).map(|bytes_per_s| bytes_per_s / self.model.layout.block_bytes() as f64);
        if cluster.config().is_on(Setting::SessionAdmission) {
            capacity.session_wait_max = Duration::from_millis(cluster.config().get(Setting::SessionWaitMax));
        }

        let works = Vec::from_iter(usable.iter().filter_map(|node| self.nodes.work(node)));
        capacity.times = priced_times(&Vec::from_iter(works.iter().map(|work| work.times)));
        capacity.one_shot_blocks = works.iter().map(|work| u64::from(work.one_shot_blocks)).sum();
        let caches = self.caches(&usable);
        capacity.cache_blocks = caches.capacity_blocks();
        capacity.memory_blocks = caches.memory_blocks();
        capacity
    }
}

/// The mean terms of each phase, over the nodes that have timed it. All gateways thus have about the same prices.
fn priced_times(nodes: &[StepTimes]) -> Option<StepTimes> {
    let mut mean = StepTimes::linear(0, 0, 0);
    for (term, mean_ps) in mean.terms_ps.iter_mut().enumerate() {
        let knows = |times: &&StepTimes| if term < StepTimes::PROMPT { times.knows_decode } else { times.knows_prefill };
        let sum_ps: u128 = nodes.iter().filter(knows).map(|times| u128::from(times.terms_ps[term])).sum();
        *mean_ps = sum_ps.checked_div(nodes.iter().filter(knows).count() as u128)? as u64;
    }
    Some(mean)
}

/// The sum of the nodes' rates. A node that has measured none reports 0, and counts with the mean of the others.
fn total_rate(rates: &[u64]) -> Option<f64> {
    let measured = rates.iter().filter(|rate| **rate > 0).count();
    let sum: f64 = rates.iter().map(|rate| *rate as f64).sum();
    (measured > 0).then(|| sum * rates.len() as f64 / measured as f64)
}
