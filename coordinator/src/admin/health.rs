//! What a replica says of its own health, and what the whole of their answers leaves unknown. Verdicts and cures are `millctl doctor`'s.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant, SystemTime};

use data_encoding::HEXLOWER;
use millrace_admin::health::{self, Health, LogDelays, Quarantined, ResponseStore};
use millrace_admin::members::Member;
use millrace_admin::models::ModelId;
use millrace_admin::nodes::Node;
use millrace_cluster::cluster;
use millrace_log::RaftStatus;
use millrace_types::message::ModelIdentity;
use parking_lot::Mutex;

use super::Admin;

/// Refusals that are remembered; an older one is forgotten.
const REFUSALS_MAX: usize = 16;
/// One that comes again within this time is no news: who is refused tries several times a second.
const NEWS_AFTER: Duration = Duration::from_secs(60);
/// How long `doctor` tells of lost records.
const GAP_SHOWN_FOR: Duration = Duration::from_mins(5);
/// A node that was not heard from for longer is not known to be well, milliseconds.
const SILENT_MS_MAX: u64 = 1000;

struct Refusal {
    name: String,
    reason: String,
    at: Instant,
    times: u64,
}

/// Whom this replica refused lately, and why: what a misconfigured process looks like from here.
#[derive(Default)]
pub(super) struct Refusals(Mutex<VecDeque<Refusal>>);

impl Refusals {
    /// Remembers one, and counts the same again; gives whether it is news.
    fn put(&self, now: Instant, name: &str, reason: &str) -> bool {
        let mut all = self.0.lock();
        let same = |refusal: &Refusal| refusal.name == name && refusal.reason == reason;
        let before = all.iter().position(same).and_then(|i| all.remove(i));
        if all.len() >= REFUSALS_MAX {
            all.pop_front();
        }
        let times = before.as_ref().map_or(0, |refusal| refusal.times) + 1;
        all.push_back(Refusal { name: name.to_owned(), reason: reason.to_owned(), at: now, times });
        before.is_none_or(|refusal| now.saturating_duration_since(refusal.at) > NEWS_AFTER)
    }

    fn view(&self, now: Instant) -> Vec<health::Refusal> {
        let view = |refusal: &Refusal| {
            let ago_ms = now.saturating_duration_since(refusal.at).as_millis() as u64;
            health::Refusal { name: refusal.name.clone(), reason: refusal.reason.clone(), ago_ms, times: refusal.times }
        };
        self.0.lock().iter().map(view).collect()
    }
}

/// A model's name, and the digest of all that must be equal.
pub(super) fn model(model: &ModelIdentity) -> ModelId {
    ModelId { name: model.name.clone(), fingerprint: HEXLOWER.encode(&model.fingerprint().0[..8]) }
}

/// This host's wall clock since 1970.
pub(super) fn wall_ms() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

impl Admin {
    /// A peer was refused; gives whether that is news.
    pub fn refused(&self, name: &str, reason: &str) -> bool {
        self.refusals.put(Instant::now(), name, reason)
    }

    /// What doctors ask about this replica.
    pub(super) fn health(&self, raft: &RaftStatus) -> Health {
        let now = Instant::now();
        let gateway = self.dispatcher.gateway();
        let models = self.models_view();
        let first = models.first().cloned().unwrap_or_default();
        let auth_required = self.proposer.cluster.read().config().auth_required();
        let (tenants, waits) = self.own_shares();
        Health {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            protocol: Some(millrace_net::protocol::name()),
            wall_ms: wall_ms(),
            committed: raft.committed,
            leader: raft.leader,
            disk_full: raft.disk_full,
            failure: raft.failure.as_ref().map(ToString::to_string),
            snapshot_index: raft.snapshot_index,
            frames_refused: raft.frames_refused,
            sends_dropped: raft.sends_dropped,
            log_delays: self.log_delays(),
            model: ModelId { name: first.name.clone(), fingerprint: first.fingerprint.clone().unwrap_or_default() },
            models,
            requests: self.dispatcher.running(),
            needed: self.needed(),
            sessions: self.own_sessions(),
            tenants,
            waits,
            slo_misses: self.dispatcher.journal().recent_misses(),
            history_gap: self.dispatcher.journal().archive.get().and_then(|archive| archive.gap_within(GAP_SHOWN_FOR)),
            traffic: self.dispatcher.traffic().figures(),
            http_requests: self.dispatcher.journal().request_totals(),
            kv_transfers: self.dispatcher.journal().transfer_totals(),
            refusals: self.refusals.view(now),
            quarantined: self.quarantined(),
            troubles: gateway.troubles(now),
            failed_pairs: gateway.failed_pairs(now),
            response_store: self.response_store(),
            shortages: millrace_api::resources::shortages(),
            frequent_stalls: millrace_api::resources::frequent_stalls(),
            has_stalled: millrace_api::resources::has_stalled(),
            stalled_nodes: gateway.stalled_nodes(),
            auth_required,
            route: self.config.flags.route.word().to_owned(),
            usable_nodes: self.epochs(|node| self.proposer.nodes.is_usable(Instant::now(), node)),
            indexing_nodes: self.epochs(|node| self.proposer.nodes.is_indexing(&node.name, node.epoch)),
            not_ready: self.dispatcher.ready().err(),
        }
    }

    fn log_delays(&self) -> LogDelays {
        let delays = self.proposer.raft.delays(Instant::now());
        LogDelays {
            slow_syncs: delays.slow_syncs,
            longest_sync_ms: delays.longest_sync.as_millis() as u64,
            is_sync_hung: delays.is_sync_hung,
            elections: delays.elections,
        }
    }

    fn quarantined(&self) -> Vec<Quarantined> {
        let list = self.dispatcher.gateway().routing.quarantine.list(Instant::now()).into_iter();
        list.map(|each| Quarantined {
            request: each.request,
            tenant: each.tenant,
            model: each.model,
            nodes: each.nodes,
            left_ms: each.left_ms,
        })
        .collect()
    }

    fn response_store(&self) -> Option<ResponseStore> {
        let store = self.responses.as_ref()?;
        Some(ResponseStore { fault: store.fault(), tenants_at_quota: store.tenants_at_quota(&self.proposer.cluster) })
    }

    /// The epoch of each node that is `wanted`, by name.
    fn epochs(&self, wanted: impl Fn(&cluster::Node) -> bool) -> BTreeMap<String, u64> {
        self.proposer.cluster.read().nodes().filter(|node| wanted(node)).map(|node| (node.name.clone(), node.epoch.0)).collect()
    }

    /// How many requests of this gateway still need each node, by name.
    fn needed(&self) -> BTreeMap<String, u32> {
        let cluster = self.proposer.cluster.read();
        let needed = self.dispatcher.needed().into_iter();
        needed.filter_map(|(node, count)| Some((cluster.node(node)?.name.clone(), count))).collect()
    }
}

/// Tells each member how many entries it is behind what the leader knows to be `committed`.
pub(super) fn add_lag(members: &mut [Member], committed: Option<u64>) {
    for member in members {
        member.lag = committed.zip(member.applied).map(|(committed, applied)| committed.saturating_sub(applied));
    }
}

/// How many requests need the node `name` at each gateway that answers and has any.
pub(super) fn requests_by_gateway(members: &[Member], name: &str) -> BTreeMap<String, u64> {
    let answering = members.iter().filter(|member| member.reachable);
    answering.filter_map(|member| Some((member.name.clone(), u64::from(*member.health.needed.get(name)?)))).collect()
}

/// The gateways that cannot send new requests to this epoch of a node. One that does not answer is not listed.
pub(super) fn unusable_at(members: &[Member], name: &str, epoch: u64) -> Vec<String> {
    let lacks_it = |member: &&Member| member.reachable && member.health.usable_nodes.get(name) != Some(&epoch);
    members.iter().filter(lacks_it).map(|member| member.name.clone()).collect()
}

/// What the answers leave unknown, in words.
pub(super) fn unknown(members: &[Member], nodes: &[Node], quorum: bool) -> Vec<String> {
    let mut unknown = Vec::new();
    for member in members.iter().filter(|member| !member.reachable) {
        unknown.push(format!("{} does not answer: its role, its log and the requests that it serves", member.name));
    }
    if !quorum {
        let applied = members.iter().filter_map(|member| member.applied).max().unwrap_or(0);
        unknown.push(format!("no quorum vouches for anything after log entry {applied}: joins, leaves, leases, cached blocks"));
    }
    let is_silent = |node: &&Node| node.is_alive() && node.last_heard_ms.is_none_or(|ms| ms > SILENT_MS_MAX);
    for node in nodes.iter().filter(is_silent) {
        let since = node.last_heard_ms.map_or_else(|| "never".to_owned(), |ms| format!("{ms} ms ago"));
        unknown.push(format!("the load of {}: last heard here {since}", node.name));
    }
    unknown
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn refusals_are_counted_bounded_and_aged() {
        let (refusals, now) = (Refusals::default(), Instant::now());
        for i in 0..50 {
            assert!(refusals.put(now, &format!("p-{i}"), "weights"));
        }
        assert!(!refusals.put(now, "p-49", "weights"), "no news");
        let view = refusals.view(now + Duration::from_secs(2));
        assert_eq!(view.len(), REFUSALS_MAX);
        assert_eq!(json!(view.last()), json!({"name": "p-49", "reason": "weights", "ago_ms": 2000, "times": 2}));
        assert!(!refusals.put(now + NEWS_AFTER, "p-49", "weights") && refusals.put(now + NEWS_AFTER * 3, "p-49", "weights"));
    }

    #[test]
    fn a_node_is_unusable_at_the_gateways_that_lack_its_epoch() {
        let members = json!([
            {"name": "1", "reachable": true, "usable_nodes": {"p": 4}},
            {"name": "2", "reachable": true, "usable_nodes": {"p": 3}},
            {"name": "3", "reachable": true},
            {"name": "4", "reachable": false},
        ]);
        assert_eq!(unusable_at(&from_value::<Vec<_>>(members).unwrap(), "p", 4), ["2", "3"]);
    }

    #[test]
    fn what_is_missing_is_said_and_requests_add_up() {
        let members = json!([
            {"name": "c-1", "reachable": true, "applied": 9, "needed": {"d-1": 2}},
            {"name": "c-2", "reachable": true, "applied": 12, "needed": {"d-1": 1}},
            {"name": "c-3", "reachable": false, "needed": {"d-1": 7}},
        ]);
        let mut members: Vec<Member> = from_value(members).unwrap();
        add_lag(&mut members, Some(12));
        assert_eq!((members[0].lag, members[1].lag, members[2].lag), (Some(3), Some(0), None));
        let at = json!(requests_by_gateway(&members, "d-1"));
        assert_eq!(at, json!({"c-1": 2, "c-2": 1}), "the answer of one that is gone is no answer");
        let nodes = json!([{"name": "d-1", "last_heard_ms": 3000, "state": "up"}, {"name": "d-2", "state": "dead"}]);
        let nodes: Vec<Node> = from_value(nodes).unwrap();
        let said = unknown(&members, &nodes, false).join("; ");
        assert!(
            said.contains("c-3 does not") && said.contains("after log entry 12") && said.contains("d-1: last heard here 3000 ms"),
            "{said}"
        );
        assert!(!said.contains("d-2"), "nothing is expected of the dead: {said}");
        assert!(unknown(&members[..2], &[], true).is_empty());
    }
}
