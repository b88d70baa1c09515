//! Roles at a gateway: which nodes decode, the demand on each phase, and when a sequence leaves a node that has become too slow.
//!
//! All of it applies under `--route auto` only. See `docs/design/deadlines.md`.

mod cores;
mod demand;
mod working_set;

use std::sync::Arc;
use std::time::Instant;

use crate::route::Candidate;
use crate::route::policy::Policy;
use crate::route::split::Split;
use millrace_cluster::cluster::{Cluster, Config, Node, Setting};
use millrace_types::message::{Assignment, Peer, Role, RoleReport, StepTimes};
use millrace_types::planted::{Bug, planted};
use millrace_types::slo::Slo;

use demand::Queued;
pub use demand::{Demand, Member};
use working_set::{Caches, PoolSizes};

use crate::gateway::Gateway;
use crate::models::Served;
use crate::request::RequestState;

/// A sequence looks for a better node once in so many tokens, and moves only if it may have twice as many left.
const RELIEF_TOKENS: u32 = 8;
/// It moves only to a node whose step then takes at most this share of the TPOT SLO, in percent.
const RELIEF_PERCENT: u64 = 90;
/// Without a TPOT SLO, it moves if its steps take at least this long, and another node's would be this many times shorter.
const SLOW_STEP_US: u64 = 100_000;
const SLOW_FACTOR: u64 = 8;

/// The two pools of one model.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Pools {
    pub demand: Demand,
    prefill_nodes: usize,
    decode_nodes: usize,
    for_sessions: PoolSizes,
    /// The model may scale to zero.
    is_idle: bool,
}

impl Pools {
    /// The size that the pool of a role should have; 0 only for an idle model that may scale to zero.
    pub fn recommended(&self, role: Role) -> u32 {
        if self.is_idle { 0 } else { self.demand.recommended(role).max(self.needed_for_sessions(role)) }
    }

    /// The size that the pool of a role needs for the KV of the sessions; 0 without any.
    pub fn needed_for_sessions(&self, role: Role) -> u32 {
        if role == Role::Prefill { self.for_sessions.prefill } else { self.for_sessions.decode }
    }

    /// Usable nodes that have a role now.
    pub fn nodes(&self, role: Role) -> usize {
        if role == Role::Prefill { self.prefill_nodes } else { self.decode_nodes }
    }
}

impl Gateway {
    /// What a node last reported of its role; `None` before its first report, and under a baseline policy.
    pub fn role_report(&self, node: &Node) -> Option<RoleReport> {
        self.nodes.role_report(&node.name, node.epoch).filter(|_| self.routing.policy() == Policy::Auto)
    }

    /// The role that a node has now.
    pub fn role_of(&self, node: &Node) -> Role {
        self.role_report(node).map_or(node.role, |report| report.role)
    }

    /// [`Self::pools`] of any model, also of one that cannot be bound for lack of nodes.
    pub fn pools_of(&self, now: Instant, served: &Arc<Served>) -> Pools {
        let unbound = |_| Pools { is_idle: self.is_idle(now, served), ..Pools::default() };
        self.bind(served, None).map_or_else(unbound, |bound| bound.pools(now))
    }

    /// The demand on the bound model's nodes, and their split. Takes the state's lock. O(nodes).
    pub fn pools(&self, now: Instant) -> Pools {
        let (mut queued, is_idle) = (Queued::default(), self.is_idle(now, &self.served));
        let queue = self.queue_stats(now).remove(self.served.name()).unwrap_or_default();
        for tenant in queue.tenants.values() {
            (queued.requests, queued.tokens) = (queued.requests + tenant.waiting, queued.tokens + tenant.waiting_tokens);
        }
        let cluster = self.cluster.read();
        let (nodes, members): (Vec<&Node>, Vec<Member>) = self.members(now, &cluster).unzip();
        let prefill_nodes = nodes.iter().filter(|node| self.role_of(node) == Role::Prefill).count();
        let mut demand = Demand::of(&members, tpot_slo_us(cluster.config().slo()));
        if !cluster.config().is_on(Setting::FlexScaling) {
            let running: u64 = queue.tenants.values().map(|tenant| tenant.running).sum();
            demand = demand.share(running - queue.flex.running, running);
            queued.requests -= queue.flex.waiting;
            queued.tokens -= queue.flex.waiting_tokens;
        }
        let demand = demand.with_queued(&members, queued);
        let for_sessions = self.caches(&nodes).pools_for(&queue);
        Pools { demand, prefill_nodes, decode_nodes: nodes.len() - prefill_nodes, for_sessions, is_idle }
    }

    pub(crate) fn caches(&self, nodes: &[&Node]) -> Caches {
        let mut caches = Caches::default();
        for node in nodes {
            match self.nodes.cache(node) {
                Some(cache) => caches.add(node.role, self.takes_sequences(node), &cache),
                None => caches.is_incomplete = true,
            }
        }
        caches
    }

    /// The usable nodes.
    fn members<'a>(&'a self, now: Instant, cluster: &'a Cluster) -> impl Iterator<Item = (&'a Node, Member)> {
        self.pool(cluster).filter(move |node| self.nodes.is_usable(now, node)).filter_map(move |node| {
            let load = self.nodes.seen(now, &node.name, node.epoch)?.load;
            let report = self.nodes.role_report(&node.name, node.epoch)?;
            let floor_us = self.nodes.work(node)?.times.terms_ps[StepTimes::FLOOR] / 1_000_000;
            Some((node, Member { preferred: node.role, report, load, floor_us }))
        })
    }

    /// Whether a node may be given sequences while a decode node is usable.
    pub(crate) fn may_decode(&self, node: &Node) -> bool {
        node.role == Role::Decode || self.role_report(node).is_some_and(|report| !report.pinned)
    }

    /// Whether a node takes the sequences that the decode nodes have no capacity for. The ranks of a prefill group do not.
    fn takes_sequences(&self, node: &Node) -> bool {
        let is_prefill_rank = self.role_of(node) == Role::Prefill && self.nodes.data_parallel(&node.name, node.epoch).is_some();
        self.may_decode(node) && !is_prefill_rank
    }

    /// Gives each node its role for the next request. Roles stay as certified, and there is no split, while a usable node has not
    /// reported its work or a phase has not been timed.
    pub(crate) fn assign_roles(&self, now: Instant, config: &Config, nodes: &mut [Candidate]) -> Option<Split> {
        let layout = &self.model.layout;
        let block = [layout.block_tokens.into(), layout.block_bytes() as u64];
        self.served.splitter.lock().assign(self.routing.time(now), nodes, tpot_slo_us(config.slo()), block)
    }

    /// Whether other requests run. A heartbeat may still show the one sequence that has just ended, so that one does not count.
    fn is_shared(&self, nodes: &[Candidate]) -> bool {
        self.registry.running() > 1 || nodes.iter().map(|node| u64::from(node.view.load.running)).sum::<u64>() > 1
    }

    /// Tells the nodes of an assignment the SLOs for their steps, and how to dial its decode node.
    pub(crate) fn add_limits(&self, now: Instant, request: &RequestState, assignment: &mut Assignment, split: Option<Split>) {
        let cluster = self.cluster.read();
        let decode = assignment.ticket.decode.as_ref().and_then(|peer| cluster.node(peer.node));
        assignment.decodes_on_prefill_node =
            decode.is_some_and(|node| node.role == Role::Prefill) && !planted(Bug::DialedByCurrentRole);
        assignment.waited_us = request.elapsed_us(now);
        if self.routing.policy() != Policy::Auto {
            return;
        }
        if tpot_slo_us(cluster.config().slo()).is_none() {
            assignment.step_target_us = split.and_then(|split| split.period_us).unwrap_or(0);
        }

        // Not the request's own SLO, by which a tenant could pass all others on the nodes.
        let slo = cluster.tenant_slo(&request.spec().tenant);
        if let Some(slo_us) = tpot_slo_us(slo) {
            assignment.tpot_slo_us = slo_us;
            assignment.short_answer_tokens = self.served.answers.short_tokens();
        }
        if let Some(slo) = slo.filter(|slo| slo.ttft_us < u64::MAX) {
            assignment.ttft_slo_us = slo.ttft_us;
        }
    }

    /// Whether a request should leave `peer`: a step alone misses the TPOT SLO there or is many times too slow, and another node has
    /// free capacity. One request leaves for each report of that node, and none twice. O(1) for most tokens.
    pub(crate) fn should_relieve(&self, now: Instant, peer: &Peer, request: &RequestState) -> bool {
        let (delivered, spec) = (request.delivered(), request.spec());
        let is_due = delivered / RELIEF_TOKENS > request.checked_tokens / RELIEF_TOKENS
            && spec.sampling.max_new.saturating_sub(delivered) >= 2 * RELIEF_TOKENS;
        if !is_due || request.has_moved() || self.routing.policy() != Policy::Auto {
            return false;
        }
        let (cluster, tokens) = (self.cluster.read(), spec.tokens.len() + delivered as usize);
        let Some(own) = cluster.current(peer.node, peer.epoch) else { return false };
        let (own_us, slo_us) =
            (self.nodes.work(own).map_or(0, |work| work.token_us(0, 0)), tpot_slo_us(cluster.tenant_slo(&spec.tenant)));
        let is_slow = own_us > slo_us.unwrap_or(SLOW_STEP_US);
        let better_us = slo_us.map_or(own_us / SLOW_FACTOR, |slo_us| slo_us / 100 * RELIEF_PERCENT);
        let usable = || self.pool(&cluster).filter(|node| node.node != own.node && self.nodes.is_usable(now, node));
        let is_better = |node: &Node| {
            // Only a missed SLO is reason enough to try a node that has never decoded.
            let work = self.nodes.work(node).filter(|work| slo_us.is_some() || work.times.knows_decode);
            let is_fast = work.is_some_and(|work| work.token_us(1, tokens as u64) <= better_us);
            is_fast && self.takes_sequences(node) && self.has_room(now, node, tokens)
        };
        is_slow && usable().any(is_better) && self.nodes.take_relief(own)
    }
}

fn tpot_slo_us(slo: Option<Slo>) -> Option<u64> {
    slo.map(|slo| slo.tpot_us).filter(|tpot_us| *tpot_us < u64::MAX)
}
