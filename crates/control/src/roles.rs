//! Elastic roles at a gateway: the role in which it uses each node, and when a sequence leaves a prefill node that is needed back.
//!
//! All of it applies under `--route auto` only. The leader's part is [`Balancer`]; see `docs/design/roles.md`.

mod balancer;
mod cores;
mod demand;

use std::time::Instant;

use millrace_core::cluster::{Cluster, Config, Node};
use millrace_core::message::{Assignment, Peer, Role, RoleReport, StepModel};
use millrace_core::planted::{RoleBug, planted_role};
use millrace_core::route::Candidate;
use millrace_core::route::policy::Policy;
use millrace_core::version::Version;

pub use balancer::Balancer;
use demand::Queued;
pub use demand::{Demand, Member};

use crate::gateway::Gateway;
use crate::request::RequestState;

/// A prefill node is needed back when it spends this share of its time on prompts, in thousandths.
const NEEDED_PERMILLE: u32 = 400;
/// A sequence looks for a better node once in so many tokens, and moves only if it may have twice as many left.
const RECLAIM_TOKENS: u32 = 8;
/// It moves only if its time between tokens falls to this share, in percent.
const RECLAIM_GAP_PERCENT: u64 = 80;

/// The two pools of one model.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Pools {
    pub demand: Demand,
    prefill_nodes: usize,
    decode_nodes: usize,
}

impl Pools {
    /// Usable nodes that have a role now.
    pub fn nodes(&self, role: Role) -> usize {
        if role == Role::Prefill { self.prefill_nodes } else { self.decode_nodes }
    }
}

impl Gateway {
    /// What a node last reported of its role; `None` for a node without elastic roles, and under a baseline policy.
    pub fn role_report(&self, node: &Node) -> Option<RoleReport> {
        self.nodes.role_report(&node.name, node.epoch).filter(|_| self.routing.policy() == Policy::Auto)
    }

    /// The role that a node has now.
    pub fn role_of(&self, node: &Node) -> Role {
        self.role_report(node).map_or(node.role, |report| report.role)
    }

    /// The demand on the bound model's nodes, and their split. Takes the state's lock. O(nodes).
    pub fn pools(&self, now: Instant) -> Pools {
        let mut queued = Queued::default();
        for tenant in self.queue_stats(now).get(self.served.name()).iter().flat_map(|stats| stats.tenants.values()) {
            (queued.requests, queued.tokens) = (queued.requests + tenant.waiting, queued.tokens + tenant.waiting_tokens);
        }
        let cluster = self.cluster.read();
        let (nodes, members): (Vec<&Node>, Vec<Member>) = self.members(now, &cluster).unzip();
        let prefill_nodes = nodes.iter().filter(|node| self.role_of(node) == Role::Prefill).count();
        let demand = Demand::of(&members, tpot_slo_us(cluster.config())).with_queued(&members, queued);
        Pools { demand, prefill_nodes, decode_nodes: nodes.len() - prefill_nodes }
    }

    /// The usable nodes. One that reports no role counts as pinned, and as fully used while it has work.
    fn members<'a>(&'a self, now: Instant, cluster: &'a Cluster) -> impl Iterator<Item = (&'a Node, Member)> {
        self.pool(cluster).filter(move |node| self.nodes.is_usable(now, node)).filter_map(move |node| {
            let load = self.nodes.seen(now, &node.name, node.epoch)?.load;
            let report = self.nodes.role_report(&node.name, node.epoch).unwrap_or_else(|| {
                let mut report = RoleReport::new(node.role, u32::MAX);
                (report.pinned, report.prefill_permille) = (true, if load.queued_tokens > 0 { 1000 } else { 0 });
                report
            });
            Some((node, Member::new(node.role, report, load)))
        })
    }

    /// Released nodes send KV only to a decode certificate, so roles stay as certified while one of them is linked.
    fn has_older_node(&self, cluster: &Cluster) -> bool {
        self.pool(cluster).any(|node| self.is_older(node, Version::V4))
    }

    /// Gives the router each node's current role, by its report.
    pub(crate) fn apply_roles(&self, cluster: &Cluster, nodes: &mut [Candidate]) {
        let is_older = |node: &Candidate| cluster.node(node.view.node).is_some_and(|node| self.is_older(node, Version::V4));
        let is_elastic = nodes.iter().any(|node| node.report.is_some());
        let is_mixed = is_elastic && nodes.iter().filter(|node| node.report.is_none()).any(is_older);
        // A node that has never decoded a batch is taken to be like one that has.
        let known = nodes.iter().filter_map(|node| Some(node.report?.step)).find(StepModel::is_known).unwrap_or_default();
        let is_shared = self.is_shared(nodes);
        for Candidate { view, report, lends, .. } in nodes {
            let Some(report) = report else { continue };
            if !report.step.is_known() {
                report.step = known;
            }
            if !is_mixed || planted_role(RoleBug::OlderNodeForgotten) {
                view.role = report.role;
            }
            *lends = is_shared && !report.pinned && report.core_group == 0;
        }
    }

    /// Whether other requests run. A heartbeat may still show the one sequence that has just ended, so that one does not count.
    fn is_shared(&self, nodes: &[Candidate]) -> bool {
        self.registry.running() > 1 || nodes.iter().map(|node| u64::from(node.view.load.running)).sum::<u64>() > 1
    }

    /// Tells the nodes of an assignment the SLO for their chunks, and how to dial its decode node.
    pub(crate) fn add_roles(&self, assignment: &mut Assignment) {
        let cluster = self.cluster.read();
        let decode = assignment.ticket.decode.as_ref().and_then(|peer| cluster.node(peer.node));
        assignment.decodes_on_prefill_node =
            decode.is_some_and(|node| node.role == Role::Prefill) && !planted_role(RoleBug::DialedByCurrentRole);
        if self.routing.policy() == Policy::Auto {
            assignment.tpot_slo_us = tpot_slo_us(cluster.config()).unwrap_or(0);
        }
    }

    /// Whether a request that decodes on `peer` should go on at a decode node: `peer` is a busy prefill node, and a decode node has
    /// room and is clearly faster. O(1) for most tokens.
    pub(crate) fn is_needed_back(&self, now: Instant, peer: &Peer, request: &RequestState) -> bool {
        let (delivered, spec) = (request.delivered(), request.spec());
        if !delivered.is_multiple_of(RECLAIM_TOKENS) || spec.sampling.max_new.saturating_sub(delivered) < 2 * RECLAIM_TOKENS {
            return false;
        }
        let cluster = self.cluster.read();
        let report = cluster.current(peer.node, peer.epoch).and_then(|node| self.role_report(node));
        let is_needed = |report: &RoleReport| report.role == Role::Prefill && report.prefill_permille >= NEEDED_PERMILLE;
        let Some((own, seen)) = report.filter(is_needed).zip(self.nodes.seen(now, &peer.name, peer.epoch)) else { return false };
        let (slo_us, tokens) = (tpot_slo_us(cluster.config()), spec.tokens.len() + delivered as usize);
        let gap_us = |report: &RoleReport, running: u32| report.token_gap_us(report.step.step_us(running.into()), slo_us);
        let gap_max_us = gap_us(&own, seen.load.running) / 100 * RECLAIM_GAP_PERCENT;
        let is_better = |(node, Member { report, load, .. }): (&Node, Member)| {
            let has_row = load.waiting == 0 && load.running < report.sequences_max;
            let is_faster = gap_us(&report, load.running.saturating_add(1)) <= gap_max_us;
            report.role == Role::Decode && has_row && is_faster && self.has_room(now, node, tokens)
        };
        self.members(now, &cluster).any(is_better) && !self.has_older_node(&cluster)
    }
}

fn tpot_slo_us(config: &Config) -> Option<u64> {
    config.slo().map(|slo| slo.tpot_us).filter(|tpot_us| *tpot_us < u64::MAX)
}
