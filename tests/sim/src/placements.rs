//! Checks every placement and refusal of the real gateways against what the simulator counted itself. Besides I3, I6 and I8:
//!
//! I9: a request is refused for an SLO only before its first token and only when the prediction misses the SLO in force.
//! I10: a prefix is hot when it was requested often at that gateway, and retries do not count as requests.

use std::collections::{BTreeMap, BTreeSet};

use millrace_cluster::cluster::{Cluster, NodeState, Setting};
use millrace_control::decisions::{Filter, Record};
use millrace_control::nodes::FRESH;
use millrace_control::request::RequestState;
use millrace_control::route::hot::{HOT_HALF_LIFE_US, HOT_REQUESTS_MIN, Hot};
use millrace_control::route::{Decision, NoPlace};
use millrace_types::identity::{Chain, block_names};
use millrace_types::ids::{BlockHash, NodeId, RequestId};
use millrace_types::message::{Hits, Role};

use crate::callers::Caller;
use crate::event::Host;
use crate::gateway::Desk;

/// Up to this many prefixes the gateway's count-min sketch is exact, except for one prefix in a million.
const EXACT_PREFIXES_MAX: usize = 512;

/// How often a run reached the rules that need a particular workload.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    /// Placements refused under the cluster's SLOs.
    pub cluster_slo_refusals: u64,
    /// Placements refused for requests with a TTFT SLO of their own.
    pub own_slo_refusals: u64,
    /// Later attempts that were placed although they were predicted to miss the SLO.
    pub slo_exemptions: u64,
    /// Placements of prompts with a hot prefix.
    pub hot_placements: u64,
    /// Those that were credited for replicating the prefix to another node.
    pub hot_replications: u64,
    /// Placements that moved a sequence off a draining node.
    pub drain_migrations: u64,
    /// Those that moved one off a node that missed the TPOT SLO.
    pub role_migrations: u64,
    /// Times that a node changed its role.
    pub role_changes: u64,
    /// KV transfers that were sent to a prefill node in the decode role.
    pub transfers_to_prefill_nodes: u64,
    /// Hosts that a rolling restart reached.
    pub restarted_hosts: u64,
    /// Applied quotas and evictions.
    pub storage_entries: u64,
    /// Assignments and KV transfers that arrived with a priority.
    pub priorities: u64,
    /// Those with a priority that counts against other tenants.
    pub granted_priorities: u64,
    /// Steps that an engine got while it had another.
    pub pipelined_steps: u64,
    /// Steps that were planned before the tokens of the step before were known.
    pub steps_ahead: u64,
    /// Engines that stopped in a step for good.
    pub blocked_engines: u64,
    /// Requests that were blamed for nodes that died under them.
    pub quarantined: u64,
    /// KV transfers of requests with logits options.
    pub transfers_with_options: u64,
    /// Tokens that reached a client with their log probabilities.
    pub scored_tokens: u64,
    /// Prompts that did.
    pub scored_prompts: u64,
    /// Requests that waited in a gateway's queue.
    pub queued: u64,
    /// Storage policies that reached a node with storage tiers.
    pub storage_policies: u64,
    /// Assignments in which the router named another node to fetch cached blocks from.
    pub advised_fetches: u64,
    /// Rounds of pre-copies that their target ended.
    pub precopy_rounds: u64,
    /// Sequences that paused at the end of a live migration.
    pub live_migrations: u64,
    /// KV streams between two zones.
    pub cross_zone_streams: u64,
    /// Measurements of a path that reached a coordinator.
    pub path_samples: u64,
    /// Rounds of a data-parallel group.
    pub rounds: u64,
    /// Those that a rank joined without a step.
    pub joined_rounds: u64,
    /// Times that a group ended.
    pub ended_groups: u64,
    /// Those in which all its ranks had drained.
    pub drained_groups: u64,
    /// The cached tokens of prompts that loaded some, by source, as the gateways heard them.
    pub hits: Hits,
}

/// Exact request counts of one prefix at one gateway.
#[derive(Clone, Copy, Debug, Default)]
struct Count {
    total: u32,
    /// The half-life in which the last request came, and the requests in it.
    period: u64,
    in_period: u32,
}

/// The checker.
#[derive(Debug, Default)]
pub struct Placements {
    /// What was reached so far.
    pub coverage: Coverage,
    /// Number of the tenant that a name belongs to: no two may share one.
    owners: BTreeMap<BlockHash, usize>,
    counts: BTreeMap<Host, BTreeMap<BlockHash, Count>>,
    /// A request that the router defers is routed again.
    counted: BTreeSet<(Host, RequestId)>,
}

impl Placements {
    /// A gateway's process has ended, and its counts with it.
    pub fn lose(&mut self, host: Host) {
        self.counts.remove(&host);
    }

    /// Counts a request that a gateway places for the first time, unless it continues an answer.
    pub fn submitted(&mut self, desk: Desk<'_>, request: &RequestState) {
        let Some(hashes) = block_hashes(desk, request).filter(|_| request.delivered() == 0) else { return };
        if !self.counted.insert((desk.host, request.id())) {
            return;
        }
        let period = period(desk);
        for hash in hashes {
            let count = self.counts.entry(desk.host).or_default().entry(hash).or_default();
            let before = if count.period == period { count.in_period } else { 0 };
            *count = Count { total: count.total + 1, period, in_period: before + 1 };
        }
    }

    /// Checks the decision that the gateway has just made for `request`. Without the tenant's key it makes none.
    pub fn check(&mut self, desk: Desk<'_>, request: &RequestState, avoid: &[NodeId], has_waited: bool) {
        let Some(hashes) = block_hashes(desk, request) else { return };
        let filter = Filter { request: Some(request.id()), ..Filter::default() };
        let record = desk.replica.gateway.routing.decisions.find(&filter, 1).pop().expect("every decision is recorded").record;
        assert_eq!(record.attempt, request.next_attempt(), "the request's newest decision is this attempt's");
        let tenant = Caller::of(request.id()).tenant;
        for block in &hashes {
            let owner = *self.owners.entry(*block).or_insert(tenant);
            assert_eq!(owner, tenant, "I8: two tenants share the block {block}");
        }
        check_prefixes(&desk.replica.cluster(), &hashes);
        self.check_slo(desk, request, &record);
        // Others may have been counted since the dispatcher decided for a request that waited.
        if !has_waited {
            self.check_hot(desk, &hashes, record.hot);
        }
        let Ok(decision) = &record.placed else { return };
        let avoid: Vec<NodeId> = request.avoid().iter().chain(avoid).copied().collect();
        check_choice(desk, decision, &avoid, request.holder());
        let replicates = decision.cost.spread_us > 0;
        let lacks = record.hot.is_some_and(|hot| decision.prefill_cached_blocks < hot.blocks);
        assert!(!replicates || lacks, "I10: {} replicates a prefix that is not hot, or is there already", record.attempt);
        self.coverage.hot_placements += u64::from(record.hot.is_some());
        self.coverage.hot_replications += u64::from(replicates);
        let cluster = desk.replica.cluster();
        let holder = request.holder().and_then(|node| cluster.node(node));
        self.coverage.drain_migrations += u64::from(holder.is_some_and(|node| node.state == NodeState::Draining));
        self.coverage.role_migrations += u64::from(holder.is_some_and(|node| node.state == NodeState::Up));
        let decode = decision.decode.and_then(|node| cluster.node(node)).filter(|node| node.role == Role::Prefill);
        self.coverage.transfers_to_prefill_nodes += u64::from(decode.is_some());
        let [chosen, other] = [Role::Prefill, Role::Decode].map(|role| {
            let cluster = &cluster;
            move |prefill: NodeId, decode: Option<NodeId>| cluster.node(decode.unwrap_or(prefill)).filter(|node| node.role == role)
        });
        let report = chosen(decision.prefill, decision.decode).and_then(|node| desk.replica.gateway.role_report(node));
        let had_choice = record.max_new > 1 && decision.alternatives.iter().any(|plan| other(plan.prefill, plan.decode).is_some());
        assert!(
            !(had_choice && report.is_some_and(|report| report.pinned)),
            "I17: {} decodes on a pinned prefill node",
            record.attempt
        );
    }

    fn check_slo(&mut self, desk: Desk<'_>, request: &RequestState, record: &Record) {
        let (attempt, own) = (record.attempt, request.spec().ttft_max);
        let limit_us = |setting| match desk.replica.cluster().config().get(setting) {
            0 => u64::MAX,
            ms => ms * 1000,
        };
        let ttft_max_us = own.map_or(limit_us(Setting::SloTtft), |ttft| ttft.as_micros() as u64);
        let misses = |ttft_us, tpot_us| ttft_us > ttft_max_us || tpot_us > limit_us(Setting::SloTpot);
        let first = attempt.attempt == 0 && request.delivered() == 0;
        match record.placed {
            Err(NoPlace::Overloaded { ttft_us, tpot_us, .. }) => {
                assert!(first, "I9: {attempt} has run before and is refused for an SLO");
                assert!(misses(ttft_us, tpot_us), "I9: {attempt} is refused within its SLO: TTFT {ttft_us} us, TPOT {tpot_us} us");
                self.coverage.own_slo_refusals += u64::from(own.is_some());
                self.coverage.cluster_slo_refusals += u64::from(own.is_none());
            }
            Ok(Decision { cost, .. }) => self.coverage.slo_exemptions += u64::from(!first && misses(cost.ttft_us, cost.tpot_us)),
            Err(_) => {}
        }
    }

    fn check_hot(&mut self, desk: Desk<'_>, hashes: &[BlockHash], hot: Option<Hot>) {
        let counts = self.counts.entry(desk.host).or_default();
        let count = |blocks: u32| hashes.get(blocks as usize - 1).and_then(|hash| counts.get(hash)).copied().unwrap_or_default();
        let recent = |count: Count| if count.period == period(desk) { count.in_period } else { 0 };
        let Some(hot) = hot else {
            assert!(recent(count(1)) < HOT_REQUESTS_MIN, "I10: a prefix is not hot after {:?}", count(1));
            return;
        };
        let count = count(hot.blocks);
        let most = if counts.len() <= EXACT_PREFIXES_MAX { count.total } else { u32::MAX };
        assert!((recent(count).max(HOT_REQUESTS_MIN)..=most).contains(&hot.requests), "I10: {hot:?} after {count:?}");
    }
}

/// How often the gateway's counts have halved since it started.
fn period(desk: Desk<'_>) -> u64 {
    desk.clock.saturating_duration_since(desk.replica.started).as_micros() as u64 / HOT_HALF_LIFE_US
}

/// The hashes of a request's full blocks; `None` while the gateway does not know its tenant.
fn block_hashes(desk: Desk<'_>, request: &RequestState) -> Option<Vec<BlockHash>> {
    let (prompt, tokens, model) = (request.spec(), request.tokens(), &desk.plan.model);
    let chain = Chain::new(*desk.replica.cluster().tenant(&prompt.tenant)?, &model.fingerprint(), &prompt.cache_salt);
    let block_tokens = usize::from(model.layout.block_tokens);
    Some(block_names(&chain, &tokens[..tokens.len() / block_tokens * block_tokens], block_tokens))
}

/// A decision names nodes that may be used, and none that failed the request while others can do it. `holder` is drained.
fn check_choice(desk: Desk<'_>, decision: &Decision, avoid: &[NodeId], holder: Option<NodeId>) {
    let chosen = std::iter::once(decision.prefill).chain(decision.decode);
    for node in chosen.filter(|node| Some(*node) != holder) {
        let cluster = desk.replica.cluster();
        let up = cluster.node(node).filter(|n| n.state == NodeState::Up);
        let seen = up.and_then(|n| desk.replica.gateway.nodes.seen(desk.clock, &n.name, n.epoch));
        let usable = seen.is_some_and(|seen| seen.linked && seen.silent.max(seen.deaf) <= FRESH);
        assert!(usable, "I3: node {node} is routed to and not usable");
        assert!(decision.exclusion_ignored || !avoid.contains(&node), "I3: node {node} failed the request and gets it again");
    }
}

/// A node that is said to hold `n` leading blocks has the `n`-th in the index and not the one after.
fn check_prefixes(cluster: &Cluster, names: &[BlockHash]) {
    let holds = |at: usize, node| names.get(at).is_some_and(|name| cluster.holders().of(name).contains(&node));
    for (node, blocks) in &cluster.holders().prefix_lengths(names) {
        let end = *blocks as usize;
        assert!(holds(end - 1, *node) && !holds(end, *node), "I6: node {node} does not hold {end} leading blocks of a prompt");
    }
}
