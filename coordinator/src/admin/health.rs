//! What a replica says of its own health, and what the whole of their answers leaves unknown. Verdicts and cures are `millctl doctor`'s.

use std::collections::VecDeque;
use std::time::{Duration, Instant, SystemTime};

use data_encoding::HEXLOWER;
use millrace_control::quarantine::Quarantined;
use millrace_core::cluster::Node;
use millrace_core::message::ModelIdentity;
use millrace_net::negotiate;
use parking_lot::Mutex;
use serde_json::{Map, Value, json};

use super::Admin;

/// Refusals that are remembered; an older one is forgotten.
const REFUSALS_MAX: usize = 16;
/// One that comes again within this time is no news: who is refused tries several times a second.
const NEWS_AFTER: Duration = Duration::from_secs(60);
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

    fn view(&self, now: Instant) -> Vec<Value> {
        let view = |refusal: &Refusal| {
            let ago_ms = now.saturating_duration_since(refusal.at).as_millis() as u64;
            json!({"name": refusal.name, "reason": refusal.reason, "ago_ms": ago_ms, "times": refusal.times})
        };
        self.0.lock().iter().map(view).collect()
    }
}

/// A model's name, and the digest of all that must be equal.
pub(super) fn model(model: &ModelIdentity) -> Value {
    json!({"name": model.name, "fingerprint": HEXLOWER.encode(&model.fingerprint().0[..8])})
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
    pub(super) fn health(&self) -> Value {
        let raft = self.proposer.raft.status();
        let models = self.models_view();
        let auth_required = self.proposer.cluster.read().config().auth_required();
        let (tenants, waits) = self.own_shares();
        json!({
            "version": env!("CARGO_PKG_VERSION"),
            "protocol": negotiate::version_max().ok().map(negotiate::alpn),
            "wall_ms": wall_ms(),
            "model": {"name": models[0]["name"], "fingerprint": models[0]["fingerprint"].as_str().unwrap_or_default()},
            "models": models,
            "snapshot_index": raft.snapshot_index,
            "frames_refused": raft.frames_refused,
            "sends_dropped": raft.sends_dropped,
            "requests": self.dispatcher.running(),
            "needed": self.needed(),
            "sessions": self.own_sessions(),
            "tenants": tenants,
            "waits": waits,
            "traffic": self.dispatcher.traffic().figures(),
            "http_requests": self.dispatcher.journal().request_totals(),
            "kv_transfers": self.dispatcher.journal().transfer_totals(),
            "refusals": self.refusals.view(Instant::now()),
            "quarantined": self.quarantined(),
            "troubles": self.dispatcher.gateway().troubles(Instant::now()),
            "failed_pairs": self.dispatcher.gateway().failed_pairs(Instant::now()),
            "response_store": self.response_store(),
            "shortages": millrace_api::resources::shortages(),
            "frequent_stalls": millrace_api::resources::frequent_stalls(),
            "has_stalled": millrace_api::resources::has_stalled(),
            "stalled_nodes": self.dispatcher.gateway().stalled_nodes(),
            "log_delays": self.log_delays(),
            "auth_required": auth_required,
            "route": self.config.flags.route.word(),
            "usable_nodes": self.epochs(|node| self.proposer.nodes.is_usable(Instant::now(), node)),
            "indexing_nodes": self.epochs(|node| self.proposer.nodes.is_indexing(&node.name, node.epoch)),
            "not_ready": self.dispatcher.ready().err(),
        })
    }

    fn log_delays(&self) -> Value {
        let delays = self.proposer.raft.delays(Instant::now());
        json!({
            "slow_syncs": delays.slow_syncs, "longest_sync_ms": delays.longest_sync.as_millis() as u64,
            "is_sync_hung": delays.is_sync_hung, "elections": delays.elections,
        })
    }

    fn quarantined(&self) -> Vec<Value> {
        let list = self.dispatcher.gateway().routing.quarantine.list(Instant::now());
        let view = |each: Quarantined| json!({"request": each.request, "tenant": each.tenant, "model": each.model, "nodes": each.nodes, "left_ms": each.left_ms});
        list.into_iter().map(view).collect()
    }

    fn response_store(&self) -> Option<Value> {
        let store = self.responses.as_ref()?;
        Some(json!({"fault": store.fault(), "tenants_at_quota": store.tenants_at_quota(&self.proposer.cluster)}))
    }

    /// The epoch of each node that is `wanted`, by name.
    fn epochs(&self, wanted: impl Fn(&Node) -> bool) -> Value {
        self.proposer.cluster.read().nodes().filter(|node| wanted(node)).map(|node| (node.name.clone(), node.epoch.0)).collect()
    }

    /// How many requests of this gateway still need each node, by name.
    fn needed(&self) -> Value {
        let cluster = self.proposer.cluster.read();
        let named = self.dispatcher.needed().into_iter();
        let named = named.filter_map(|(node, count)| Some((cluster.node(node)?.name.clone(), json!(count))));
        Value::Object(Map::from_iter(named))
    }
}

/// Tells each member how many entries it is behind what the leader knows to be committed.
pub(super) fn add_lag(members: &mut [Value], leader: Option<&Value>) {
    let committed = leader.and_then(|leader| leader["committed"].as_u64());
    for member in members {
        let lag = committed.zip(member["applied"].as_u64()).map(|(committed, applied)| committed.saturating_sub(applied));
        member["lag"] = json!(lag);
    }
}

/// How many requests need the node `name`, as far as the gateways that answer know.
pub(super) fn requests(members: &[Value], name: &Value) -> Value {
    let name = name.as_str().unwrap_or_default();
    let by: Map<String, Value> = members
        .iter()
        .filter(|member| member["reachable"] == true)
        .filter_map(|member| Some((member["name"].as_str()?.to_owned(), member["needed"].get(name)?.clone())))
        .collect();
    json!({"requests": by.values().filter_map(Value::as_u64).sum::<u64>(), "requests_by": by})
}

/// The gateways that cannot send `node` new requests. One that does not answer, or is too old to say, is not listed.
pub(super) fn unusable_at(members: &[Value], node: &Value) -> Value {
    let name = node["name"].as_str().unwrap_or_default();
    let lacks = |member: &&Value| member["usable_nodes"].as_object().is_some_and(|usable| usable.get(name) != Some(&node["epoch"]));
    json!({"unusable_at": members.iter().filter(lacks).map(|member| &member["name"]).collect::<Vec<_>>()})
}

/// What the answers leave unknown, in words.
pub(super) fn unknown(members: &[Value], nodes: &[Value], quorum: bool) -> Vec<String> {
    let name = |one: &Value| one["name"].as_str().unwrap_or("?").to_owned();
    let mut unknown = Vec::new();
    for member in members.iter().filter(|member| member["reachable"] != true) {
        unknown.push(format!("{} does not answer: its role, its log and the requests that it serves", name(member)));
    }
    if !quorum {
        let applied = members.iter().filter_map(|member| member["applied"].as_u64()).max().unwrap_or(0);
        unknown.push(format!("no quorum vouches for anything after log entry {applied}: joins, leaves, leases, cached blocks"));
    }
    let silent = |node: &&Value| {
        let alive = !matches!(node["state"].as_str(), Some("dead" | "left"));
        alive && node["last_heard_ms"].as_u64().is_none_or(|ms| ms > SILENT_MS_MAX)
    };
    for node in nodes.iter().filter(silent) {
        let since = node["last_heard_ms"].as_u64().map_or_else(|| "never".to_owned(), |ms| format!("{ms} ms ago"));
        unknown.push(format!("the load of {}: last heard here {since}", name(node)));
    }
    unknown
}

#[cfg(test)]
mod tests {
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
        assert_eq!(view.last().unwrap(), &json!({"name": "p-49", "reason": "weights", "ago_ms": 2000, "times": 2}));
        assert!(!refusals.put(now + NEWS_AFTER, "p-49", "weights") && refusals.put(now + NEWS_AFTER * 3, "p-49", "weights"));
    }

    #[test]
    fn a_node_is_unusable_at_the_gateways_that_lack_its_epoch() {
        let usable = [json!({"p": 4}), json!({"p": 3}), json!({}), Value::Null];
        let members: Vec<_> = usable.iter().zip(1..).map(|(nodes, id)| json!({"name": id, "usable_nodes": nodes})).collect();
        assert_eq!(unusable_at(&members, &json!({"name": "p", "epoch": 4})), json!({"unusable_at": [2, 3]}));
    }

    #[test]
    fn what_is_missing_is_said_and_requests_add_up() {
        let mut members = [
            json!({"name": "c-1", "reachable": true, "applied": 9, "committed": 12, "needed": {"d-1": 2}}),
            json!({"name": "c-2", "reachable": true, "applied": 12, "needed": {"d-1": 1}}),
            json!({"name": "c-3", "reachable": false, "needed": {"d-1": 7}}),
        ];
        let leader = members[0].clone();
        add_lag(&mut members, Some(&leader));
        assert_eq!((&members[0]["lag"], &members[1]["lag"], &members[2]["lag"]), (&json!(3), &json!(0), &Value::Null));
        let at = requests(&members, &json!("d-1"));
        assert_eq!(at, json!({"requests": 3, "requests_by": {"c-1": 2, "c-2": 1}}), "the answer of one that is gone is no answer");
        let nodes = [json!({"name": "d-1", "last_heard_ms": 3000, "state": "up"}), json!({"name": "d-2", "state": "dead"})];
        let said = unknown(&members, &nodes, false).join("; ");
        assert!(
            said.contains("c-3 does not") && said.contains("after log entry 12") && said.contains("d-1: last heard here 3000 ms"),
            "{said}"
        );
        assert!(!said.contains("d-2"), "nothing is expected of the dead: {said}");
        assert!(unknown(&members[..2], &[], true).is_empty());
    }
}
