//! What findings mean: a verdict for each thing that can be wrong, and its cure. Pure: whoever looks is in [`super`].

mod clocks;
mod models;
mod network;
mod routing;
mod storage;

use std::collections::BTreeSet;
use std::fmt::Display;

use millrace_admin::cache::{CacheStat, Differing, Drift, NodeCache};
use millrace_admin::members::{Member, MemberRole};
use millrace_admin::nodes::{Node, NodeState};
use millrace_net::pki::{ALPN, Leaf};
use serde::Serialize;

use super::views::is_silent;
use super::{Findings, Replica};
use crate::certs::RENEW_DAYS;
use crate::dates::days_left;

/// Entries that a replica may be behind before it is said.
const LAG_MAX: u64 = 256;
/// A refusal longer ago is history, milliseconds.
const REFUSAL_MS_MAX: u64 = 300_000;
/// The same where one of that name serves. A second process under its name is refused several times a second; one that also has another
/// model only when it starts.
const CURED_MS_MAX: u64 = 5_000;

/// The cure of a certificate that ends.
const ROTATE: &str = "`millctl certs rotate --dir CERTS`, and copy the directories to the processes' machines";

/// How a thing is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Verdict {
    Ok,
    Warn,
    Bad,
    Unknown,
}

/// One thing that was looked at.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Check {
    /// What was looked at.
    pub name: String,
    pub verdict: Verdict,
    pub detail: String,
    /// What helps; `None` when all is well.
    pub cure: Option<String>,
}

/// What is wrong with one thing; collected, and `ok` when nothing is.
struct Topic {
    name: &'static str,
    checks: Vec<Check>,
}

impl Topic {
    fn new(name: &'static str) -> Self {
        Self { name, checks: Vec::new() }
    }

    /// A thing of which only replicas can tell.
    fn told(name: &'static str, findings: &Findings) -> Self {
        let mut topic = Self::new(name);
        if findings.members().next().is_none() {
            topic.add(Verdict::Unknown, "no replica is reachable", "start a replica");
        }
        topic
    }

    fn add(&mut self, verdict: Verdict, detail: impl Display, cure: impl Display) {
        let (name, detail, cure) = (self.name.to_owned(), detail.to_string(), Some(cure.to_string()));
        self.checks.push(Check { name, verdict, detail, cure });
    }

    fn warn(&mut self, detail: impl Display, cure: impl Display) {
        self.add(Verdict::Warn, detail, cure);
    }

    fn bad(&mut self, detail: impl Display, cure: impl Display) {
        self.add(Verdict::Bad, detail, cure);
    }

    /// The findings, or that all is well.
    fn or_ok(mut self, detail: impl Display) -> Vec<Check> {
        if self.checks.is_empty() {
            let (name, detail) = (self.name.to_owned(), detail.to_string());
            self.checks.push(Check { name, verdict: Verdict::Ok, detail, cure: None });
        }
        self.checks
    }
}

/// Every check, in the order in which an operator should read them.
pub(super) fn diagnose(findings: &Findings) -> Vec<Check> {
    let topics = [
        replicas,
        quorum,
        log,
        versions,
        models,
        certificates,
        nodes,
        network::network,
        storage::storage,
        index,
        gateways,
        clocks::clocks,
    ]
    .map(|topic| topic(findings));
    topics.into_iter().flatten().collect()
}

impl Findings {
    fn members(&self) -> impl Iterator<Item = &Member> {
        self.replicas.iter().filter_map(|replica| replica.member.as_ref().ok())
    }

    fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.status.iter().flat_map(|status| &status.nodes)
    }

    /// Whether a process of that name is part of the cluster.
    fn serves(&self, name: &str) -> bool {
        self.members().any(|member| member.name == name) || self.nodes().any(|node| node.name == name && !is_silent(node))
    }
}

fn replicas(findings: &Findings) -> Vec<Check> {
    let mut topic = Topic::new("replicas");
    for Replica { name, address, member, .. } in &findings.replicas {
        if let Err(reason) = member {
            let detail =
                if reason.starts_with(address) { format!("{name} at {reason}") } else { format!("{name} at {address}: {reason}") };
            let cure = if reason.contains(millrace_net::protocol::STEP) {
                "it is of another release: use the millctl of that release, or finish the upgrade as stated"
            } else if reason.contains("expired") {
                "give it new certificates (`millctl certs rotate`) before anything else: with these it would not start again"
            } else if findings.status.iter().flat_map(|status| &status.members).any(|peer| peer.name == *name && peer.reachable) {
                "other replicas reach it, so look at the network between it and this machine"
            } else {
                "read its log and start it again; if its machine is gone, `millctl members replace`"
            };
            topic.bad(detail, cure);
        }
    }
    for name in &findings.gone {
        topic.warn(format_args!("{name} is no longer a replica"), "`millctl context add`, without it");
    }
    let count = findings.replicas.len();
    topic.or_ok(format_args!("{count} of {count} answer"))
}

fn quorum(findings: &Findings) -> Vec<Check> {
    let mut topic = Topic::new("quorum");
    let learners = findings.members().filter(|member| member.role == MemberRole::Learner).count();
    let (answer, all) = (findings.members().count() - learners, findings.replicas.len() - learners);
    let leaders: BTreeSet<&str> = findings.members().filter(|m| m.role == MemberRole::Leader).map(|m| m.name.as_str()).collect();
    let Some(status) = findings.status.as_ref().filter(|status| status.quorum) else {
        let needed = all / 2 + 1;
        let cure = if answer >= needed {
            "enough replicas answer but follow no leader: look at the network between them, then at their logs".to_owned()
        } else {
            format!("{needed} of {all} replicas must run, {answer} do: start {} more", needed - answer)
        };
        topic.bad("there is none: gateways keep serving with the nodes they know, nothing can be changed", cure);
        return topic.checks;
    };
    if leaders.len() > 1 {
        let names: Vec<&str> = leaders.into_iter().collect();
        let detail = format!("{} all claim to be the leader", names.join(" and "));
        topic.warn(detail, "the one with the lower term is cut off and steps down by itself; look at its network");
    }
    let leader = status.leader.as_deref().unwrap_or("nobody");
    let cuts = network::cut_replicas(findings);
    for voter in findings.members().filter(|member| member.role != MemberRole::Learner && member.name != leader) {
        if cuts.iter().any(|(a, b)| [a, b].contains(&&voter.name) && (a == leader || b == leader)) {
            let detail = format!("{} is cut off from the leader {leader}, so it does not vote", voter.name);
            topic.bad(detail, "mend that link before you restart another coordinator, which may lose the quorum");
        }
    }
    topic.or_ok(format_args!(
        "{answer} of {all}, led by {leader} in term {}",
        findings.members().filter_map(|m| m.term).max().unwrap_or(0)
    ))
}

fn log(findings: &Findings) -> Vec<Check> {
    let mut topic = Topic::told("log", findings);
    for member in findings.members() {
        if let Some(failure) = &member.health.failure {
            let cure = "its disk failed: free space or replace the disk, then start the replica again";
            topic.bad(format_args!("{} has stopped: {failure}", member.name), cure);
        }
    }
    for member in findings.members().filter(|member| member.health.disk_full) {
        let detail = format!("the disk of {} is full: it learns nothing new, and takes no requests unless it leads", member.name);
        topic.bad(detail, "free space there; it goes on by itself");
    }
    let lag = |member: &Member| findings.status.iter().flat_map(|s| &s.members).find(|m| m.name == member.name).and_then(|m| m.lag);
    let applied = findings.members().filter_map(|member| member.applied).max().unwrap_or(0);
    // Of a replica that the others cannot ask, only its own word tells.
    let lag = |member: &Member| lag(member).or_else(|| Some(applied - member.applied?));
    for (member, lag) in findings.members().filter_map(|member| Some((member, lag(member)?))) {
        if lag > LAG_MAX {
            let cure = "it catches up by itself; if the number grows, its disk or its network is too slow";
            topic.warn(format_args!("{} is {lag} entries behind", member.name), cure);
        }
    }
    topic.or_ok(format_args!("entry {applied}, no replica more than {LAG_MAX} behind, no disk failed"))
}

fn versions(findings: &Findings) -> Vec<Check> {
    let mut topic = Topic::told("versions", findings);
    let ours = (env!("CARGO_PKG_VERSION"), String::from_utf8_lossy(ALPN));
    for member in findings.members() {
        let theirs = (member.health.version.as_str(), member.health.protocol.as_deref().unwrap_or("unknown"));
        if theirs != (ours.0, &*ours.1) {
            let detail = format!(
                "{} is {} and speaks {}; this millctl is {} and speaks {}",
                member.name, theirs.0, theirs.1, ours.0, ours.1
            );
            topic.warn(detail, "finish the upgrade, or use the millctl of that version");
        }
    }
    topic.or_ok(format_args!("all {} and {}", ours.0, ours.1))
}

fn models(findings: &Findings) -> Vec<Check> {
    let mut topic = Topic::told("models", findings);
    let summary = models::check(&mut topic, findings);
    let mut refusals: Vec<_> =
        findings.members().flat_map(|member| member.health.refusals.iter().map(|one| (&member.name, one))).collect();
    refusals.sort_by_key(|(_, refusal)| refusal.ago_ms);
    let mut told = BTreeSet::new();
    for (by, refusal) in refusals {
        let ago_ms_max = if findings.serves(&refusal.name) { CURED_MS_MAX } else { REFUSAL_MS_MAX };
        // The last word on each: what it was refused for before is set right.
        if refusal.ago_ms < ago_ms_max && told.insert(&refusal.name) {
            let seconds = refusal.ago_ms / 1000;
            let detail = format!("{by} refused {} {} times, {seconds} s ago: {}", refusal.name, refusal.times, refusal.reason);
            topic.warn(detail, "stop that process, or fix the stated cause and restart it");
        }
    }
    topic.or_ok(summary)
}

fn certificates(findings: &Findings) -> Vec<Check> {
    let mut topic = Topic::new("certificates");
    let mut soonest = i64::MAX;
    let replicas = findings.replicas.iter().filter_map(|replica| Some((replica.name.as_str(), replica.leaf.as_ref()?)));
    let nodes = findings.nodes.iter().filter_map(|(name, leaf)| Some((name.as_str(), leaf.as_ref().ok()?)));
    for (name, leaf) in replicas.chain(nodes).chain([("this millctl", &findings.own)]) {
        let days = days_left(leaf.valid_until, findings.now);
        soonest = soonest.min(days);
        expiry(&mut topic, name, leaf, days);
    }
    for (name, error) in findings.nodes.iter().filter_map(|(name, leaf)| Some((name, leaf.as_ref().err()?))) {
        if error.contains("expired") {
            topic.bad(format_args!("the certificate of {name} has expired: {error}"), ROTATE);
            continue;
        }
        // A node that says nothing at all is a matter of its own.
        if findings.nodes().any(|node| node.name == *name && is_silent(node)) {
            continue;
        }
        let cure = "run this where the node's address can be reached, or look at its certificate with `millctl certs show`";
        topic.add(Verdict::Unknown, format_args!("{name} showed none: {error}"), cure);
    }
    topic.or_ok(format_args!("all are valid; the first expires in {soonest} days"))
}

fn expiry(topic: &mut Topic, name: &str, leaf: &Leaf, days: i64) {
    let until = crate::dates::rfc3339(leaf.valid_until);
    if days < 0 {
        topic.bad(format_args!("the certificate of {name} expired at {until}"), ROTATE);
    } else if days < RENEW_DAYS {
        topic.warn(format_args!("the certificate of {name} expires in {days} days, at {until}"), ROTATE);
    }
}

fn nodes(findings: &Findings) -> Vec<Check> {
    let mut topic = Topic::new("nodes");
    let Some(status) = &findings.status else {
        topic.add(Verdict::Unknown, "no replica is reachable", "start a replica");
        return topic.checks;
    };
    for node in &status.nodes {
        let name = &node.name;
        let heard = node.last_heard_ms.map_or_else(|| "never heard here".into(), |ms| format!("last heard {ms} ms ago"));
        let room = node.blocks.free.zip(node.blocks.evictable);
        match node.state {
            NodeState::Left => {}
            NodeState::Dead => {
                let cure = format!("start it again, or another in its place, or `millctl nodes forget {name}`");
                topic.warn(format_args!("{name} is dead"), cure);
            }
            _ if is_silent(node) => {
                topic.bad(format_args!("{name} is silent: {heard}"), "see whether its process runs and reaches the replicas")
            }
            NodeState::Up if findings.replicas.iter().any(|replica| replica.is_indexing(name)) => {
                topic.warn(format_args!("{name} is adding its stored KV to the index"), "wait: it takes requests within seconds");
            }
            NodeState::Up if !node.usable => topic.bad(
                format_args!("{name} sends heartbeats but receives nothing, so it gets no requests"),
                "look at the network towards it: UDP has to pass both ways",
            ),
            NodeState::Cordoned | NodeState::Draining => {
                topic.warn(
                    format_args!("{name} is {}", node.state.as_str()),
                    format_args!("`millctl nodes uncordon {name}` when it may serve again"),
                );
            }
            _ if room == Some((0, 0)) => {
                topic.warn(
                    format_args!("{name} is full: all {} blocks are in use", node.blocks.total),
                    "more nodes, larger pools (--kv-blocks), or fewer requests at a time",
                );
            }
            _ => {}
        }
    }
    let usable = |kind: &str| status.nodes.iter().filter(|node| node.usable && node.kind == kind).count();
    let (prefill, decode) = (usable("prefill"), usable("decode"));
    if prefill + decode == 0 {
        topic.bad(
            "no node is usable: nothing can be served",
            "start nodes, or uncordon them; they join as soon as there is a quorum",
        );
    } else if decode == 0 {
        topic.warn("no decode node is usable: prefill nodes decode too", "start decode nodes, or uncordon them");
    }
    topic.or_ok(format_args!("{prefill} prefill and {decode} decode nodes, all usable"))
}

fn index(findings: &Findings) -> Vec<Check> {
    let mut topic = Topic::new("index");
    let Some(cache) = &findings.cache else {
        topic.add(Verdict::Unknown, "no replica is reachable", "start a replica");
        return topic.checks;
    };
    for NodeCache { name, refused, .. } in &cache.nodes {
        if *refused > 0 {
            let cure = "the KV index is full: lower --kv-index-share to 33554432 divided by the number of nodes";
            topic.warn(format_args!("{refused} blocks of {name} are not indexed"), cure);
        }
    }
    let Drift { found, repaired } = cache.drift;
    if found > repaired {
        let cure = "the node is asked for all of its blocks by itself; if this stays, restart that node";
        topic.warn(format_args!("{} of {found} drifts are not repaired yet", found - repaired), cure);
    }
    for Differing { replica, entry } in &cache.replicas.differing {
        let cure = "stop it and replace it with an empty one: `millctl members replace`; keep its folder, it shows a defect";
        topic.bad(format_args!("replica {replica} differs from the majority after entry {entry}"), cure);
    }
    let CacheStat { blocks, holders, holders_max: most, .. } = *cache;
    if most > 0 && holders.saturating_mul(10) > most.saturating_mul(9) {
        let cure = "lower --kv-index-share; beyond the bound new blocks are not known and are computed again";
        topic.warn(format_args!("{holders} of at most {most} index entries are in use"), cure);
    }
    topic.or_ok(format_args!("{blocks} blocks in {holders} index entries; {found} drifts found and {repaired} repaired so far"))
}

fn gateways(findings: &Findings) -> Vec<Check> {
    let mut topic = Topic::new("gateways");
    let cure = "look at that replica's log; a balancer that checks /readyz asks the others meanwhile";
    for replica in &findings.replicas {
        let Ok(member) = &replica.member else { continue };
        let http = member.http.as_deref().unwrap_or("-");
        let scheme = if http.contains("://") { "" } else { "http://" };
        if replica.hangs_on_large_requests {
            topic.bad(
                format_args!("{} at {scheme}{http} answers small requests but not large ones", replica.name),
                "the path to it drops large packets: give every hop the same MTU, or let ICMP \"packet too big\" pass",
            );
        }
        if let Some(Err(error)) = &replica.http {
            let why = member.health.not_ready.as_ref().map_or_else(String::new, |why| format!(" ({why})"));
            topic.warn(format_args!("{} at {scheme}{http} {error}{why}", replica.name), cure);
        }
    }
    if let Some((http, Err(error))) = &findings.front {
        topic.bad(format_args!("the local proxy {http}: {error}"), "`millctl local status` tells whether the cluster runs");
    }
    routing::check(&mut topic, findings);
    let open = findings.replicas.iter().filter(|replica| matches!(replica.http, Some(Ok(())))).count();
    if open == 0 {
        topic.bad("no gateway takes requests", "a gateway needs a usable node, and a node needs a quorum to join");
    }
    topic.or_ok(format_args!("{open} {} requests", if open == 1 { "takes" } else { "take" }))
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use serde_json::{Value, from_value, json};

    use super::*;

    fn replica(id: u64) -> Replica {
        let member = json!({"id": id, "name": format!("c-{id}"), "role": if id == 1 { "leader" } else { "follower" }, "reachable": true, "term": 3,
            "applied": 9, "lag": 0, "version": env!("CARGO_PKG_VERSION"), "protocol": String::from_utf8_lossy(ALPN), "http": "127.0.0.1:1",
            "models": [{"name": "m", "fingerprint": "aa", "ready": true}]});
        let member: Member = from_value(member).unwrap();
        let leaf = Leaf { serial: "1".into(), valid_until: SystemTime::UNIX_EPOCH + Duration::from_secs(100 * 86_400) };
        Replica {
            models: member.health.models.clone(),
            member: Ok(member),
            leaf: Some(leaf),
            skew_ms: Some((id as i64, 1)),
            http: Some(Ok(())),
            ..Replica::new(format!("c-{id}"), "h:1".into())
        }
    }

    pub(super) fn healthy() -> Findings {
        let replicas: Vec<Replica> = (1..=3).map(replica).collect();
        let members: Vec<Member> = replicas.iter().map(|replica| replica.member.clone().unwrap()).collect();
        let node = json!({"name": "d-1", "kind": "decode", "state": "up", "usable": true, "last_heard_ms": 5, "model": {"fingerprint": "aa"},
            "blocks": {"total": 8, "free": 8, "evictable": 0}});
        let mut status: millrace_admin::status::Status =
            from_value(json!({"quorum": true, "leader": "c-1", "nodes": [node]})).unwrap();
        status.members = members;
        let leaf = replicas[0].leaf.clone().unwrap();
        Findings {
            now: SystemTime::UNIX_EPOCH,
            own: leaf.clone(),
            replicas,
            gone: Vec::new(),
            status: Some(status),
            cache: Some(CacheStat { blocks: 2, holders: 3, ..CacheStat::default() }),
            nodes: [("d-1".to_owned(), Ok(leaf))].into(),
            front: None,
            probes: Default::default(),
        }
    }

    /// The checks that are not well, as `name: detail`.
    pub(super) fn sick(findings: &Findings) -> Vec<String> {
        let checks = diagnose(findings);
        assert!(
            checks.iter().all(|check| (check.verdict == Verdict::Ok) == check.cure.is_none()),
            "every ill has a cure: {checks:?}"
        );
        checks
            .into_iter()
            .filter(|check| check.verdict != Verdict::Ok)
            .map(|check| format!("{}: {}", check.name, check.detail))
            .collect()
    }

    fn assert_sick(spoil: impl FnOnce(&mut Findings), words: &str) {
        let mut findings = healthy();
        spoil(&mut findings);
        let sick = sick(&findings);
        assert!(sick.iter().any(|check| check.contains(words)), "{words:?} is not in {sick:?}");
    }

    #[test]
    fn a_healthy_cluster_has_ten_good_checks() {
        let checks = diagnose(&healthy());
        assert_eq!((checks.len(), sick(&healthy())), (10, Vec::<String>::new()), "{checks:?}");
    }

    #[test]
    fn a_damaged_file_is_named_for_a_day_and_a_lost_drive_while_it_is_lost() {
        let found = |kind: &str, age_s: u32| {
            let fault = json!({"tier": "disk", "kind": kind, "path": "/kv/a", "error": "EIO", "blocks": 128, "age_s": age_s});
            let mut findings = healthy();
            findings.cache.as_mut().unwrap().nodes =
                from_value(json!([{"name": "d-1", "disk": {"up": true}, "storage_faults": [fault]}])).unwrap();
            sick(&findings)
        };
        for (kind, state) in [("cut", "cut short"), ("missing", "missing"), ("unreadable", "unreadable"), ("other", "damaged")] {
            let named = format!(
                "storage: d-1 found the file /kv/a of its disk tier {state} (EIO) 2 min ago, which cost at least 128 blocks"
            );
            assert_eq!(found(kind, 130), [named]);
            assert!(found(kind, 90_000).is_empty());
        }
        assert_eq!(
            found("full", 0),
            ["storage: the file system of the disk tier of d-1 is full, so the tier holds 128 blocks fewer"]
        );
        assert_eq!(found("lost_drive", 90_000), ["storage: d-1 has lost the drive /kv/a (EIO), which cost at least 128 blocks"]);
    }

    #[test]
    fn every_ill_is_found_by_name() {
        assert_sick(|f| f.replicas[2].member = Err("gone".into()), "replicas: c-3 at h:1: gone");
        assert_sick(|f| f.gone.push("c-9".into()), "replicas: c-9 is no longer a replica");
        assert_sick(|f| f.status.as_mut().unwrap().quorum = false, "quorum: there is none");
        assert_sick(|f| f.status = None, "nodes: no replica is reachable");
        for topic in ["log", "versions", "models", "clocks"] {
            let silence = |f: &mut Findings| f.replicas.iter_mut().for_each(|replica| replica.member = Err("gone".into()));
            assert_sick(silence, &format!("{topic}: no replica is reachable"));
        }
        assert_sick(|f| f.replicas[1].member.as_mut().unwrap().role = MemberRole::Leader, "c-1 and c-2 all claim to be the leader");
        assert_sick(
            |f| f.replicas[1].member.as_mut().unwrap().health.failure = Some("fsync".into()),
            "log: c-2 has stopped: fsync",
        );
        assert_sick(|f| f.status.as_mut().unwrap().members[2].lag = Some(1000), "log: c-3 is 1000 entries behind");
        assert_sick(|f| f.replicas[0].member.as_mut().unwrap().health.version = "9.9".into(), "versions: c-1 is 9.9");
        assert_sick(|f| f.replicas[0].models[0].fingerprint = Some("bb".into()), "models: c-1 bb, c-2 aa");
        assert_sick(|f| f.status.as_mut().unwrap().nodes[0].model.fingerprint = "bb".into(), "models: d-1 serves");
        assert_sick(|f| f.replicas[0].models[0].name = "n".into(), "models: n is not served by c-2, c-3");
        assert_sick(|f| f.replicas.iter_mut().for_each(|r| r.models[0].ready = false), "models: m has no usable node");
        let refusal = json!({"name": "p-9", "reason": "weights differ", "ago_ms": 2000, "times": 3});
        let refusal: millrace_admin::health::Refusal = from_value(refusal).unwrap();
        assert_sick(
            |f| f.replicas[0].member.as_mut().unwrap().health.refusals = vec![refusal],
            "refused p-9 3 times, 2 s ago: weights",
        );
        let at = |days: u64| Leaf { serial: "1".into(), valid_until: SystemTime::UNIX_EPOCH + Duration::from_secs(days * 86_400) };
        assert_sick(|f| f.replicas[0].leaf = Some(at(3)), "certificates: the certificate of c-1 expires in 3 days");
        assert_sick(
            |f| {
                f.nodes.insert("d-1".into(), Ok(at(0)));
                f.now += Duration::from_secs(86_401)
            },
            "the certificate of d-1 expired",
        );
        assert_sick(
            |f| {
                f.nodes.insert("d-1".into(), Err("no route".into()));
            },
            "d-1 showed none: no route",
        );
        assert_sick(|f| f.status.as_mut().unwrap().nodes[0].last_heard_ms = Some(5000), "nodes: d-1 is silent");
        assert_sick(|f| f.status.as_mut().unwrap().nodes[0].state = NodeState::Cordoned, "nodes: d-1 is cordoned");
        assert_sick(
            |f| f.replicas[1].member.as_mut().unwrap().health.indexing_nodes = [("d-1".into(), 1)].into(),
            "nodes: d-1 is adding its stored KV",
        );
        assert_sick(|f| f.status.as_mut().unwrap().nodes[0].usable = false, "nodes: no node is usable: nothing");
        assert_sick(
            |f| f.status.as_mut().unwrap().nodes[0].kind = "prefill".into(),
            "nodes: no decode node is usable: prefill nodes",
        );
        assert_sick(|f| f.status.as_mut().unwrap().nodes[0].blocks.free = Some(0), "nodes: d-1 is full");
        assert_sick(
            |f| f.cache.as_mut().unwrap().nodes = from_value(json!([{"name": "d-1", "refused": 4}])).unwrap(),
            "index: 4 blocks of d-1",
        );
        assert_sick(
            |f| f.cache.as_mut().unwrap().drift = from_value(json!({"found": 3, "repaired": 2})).unwrap(),
            "index: 1 of 3 drifts",
        );
        let differing = json!({"agreed": 5, "differing": [{"replica": 2, "entry": 77}]});
        assert_sick(
            |f| f.cache.as_mut().unwrap().replicas = from_value(differing).unwrap(),
            "index: replica 2 differs from the majority after entry 77",
        );
        assert_sick(|f| f.cache.as_mut().unwrap().holders_max = 3, "index: 3 of at most 3 index entries");
        assert_sick(|f| f.replicas[0].http = Some(Err("answers 503".into())), "gateways: c-1 at http://127.0.0.1:1 answers 503");
        assert_sick(|f| f.replicas[0].hangs_on_large_requests = true, "c-1 at http://127.0.0.1:1 answers small requests but not");
    }

    #[test]
    fn the_clocks_that_differ_from_most_are_named() {
        let found = |replicas_s: [i64; 3], node_s: i64| {
            let mut findings = healthy();
            for (replica, seconds) in findings.replicas.iter_mut().zip(replicas_s) {
                replica.skew_ms = Some((seconds * 1000, 1));
            }
            let probe = millrace_admin::probes::NodeProbe { skew_ms: node_s * 1000, error_ms: 1, certificate_until_s: None };
            findings.probes.nodes.insert("d-1".into(), probe);
            sick(&findings)
        };
        assert_eq!(found([0, 1, 0], -90), ["clocks: the clock of d-1 is 90 s behind the others"]);
        assert!(found([7_200; 3], 7_200).is_empty(), "only the clock of millctl is wrong");
        let three = found([7_200, -10_800, 0], 18_000);
        assert!(three.len() == 3 && three[0].ends_with("c-1 is 7200 s ahead of the others"), "{three:?}");
    }

    #[test]
    fn aggregated_serving_is_a_finding_only_under_split_routing() {
        let found = |route: &str, model: Value| {
            let mut findings = healthy();
            for replica in &mut findings.replicas[1..] {
                replica.member.as_mut().unwrap().health.route = route.into();
                replica.models = vec![from_value(model.clone()).unwrap()];
            }
            sick(&findings)
        };
        let model = |prefill: u64, reason: &str| {
            let last = json!({"reason": reason, "ago_ms": 5});
            json!({"name": "m", "ready": true, "prefill": prefill, "route_fallbacks": 2, "last_route_fallback": last})
        };
        let finding = "gateways: --route split runs m aggregated on c-2, c-3: no prefill node is usable (4 fallbacks so far)";
        assert_eq!(found("split", model(0, "no_prefill_node")), [finding]);
        assert!(found("auto", model(0, "")).is_empty() && found("split", model(1, "no_prefill_node")).is_empty());
        assert!(found("split", model(1, "kv_capacity"))[0].contains("do not fit"));
    }

    #[test]
    fn what_is_set_right_is_not_told_any_more() {
        let told = |refusals: &[(&str, u64, &str)]| {
            let mut findings = healthy();
            let refusals =
                refusals.iter().map(|(name, ago_ms, reason)| json!({"name": name, "ago_ms": ago_ms, "reason": reason, "times": 1}));
            let refusals = refusals.map(|refusal| from_value(refusal).unwrap()).collect();
            findings.replicas[0].member.as_mut().unwrap().health.refusals = refusals;
            sick(&findings)
        };
        assert_eq!(told(&[("d-1", 20_000, "weights differ")]), Vec::<String>::new(), "it serves by now");
        assert_eq!(told(&[("d-1", 300, "held by a live process")]).len(), 1, "a second one of its name");
        let last = told(&[("p-9", 9_000, "dtype differs"), ("p-9", 2_000, "weights differ")]);
        assert!(matches!(&last[..], [one] if one.ends_with("weights differ")), "{last:?}");
    }

    #[test]
    fn a_silent_node_is_one_finding() {
        let mut findings = healthy();
        findings.status.as_mut().unwrap().nodes[0].last_heard_ms = Some(5000);
        findings.nodes.insert("d-1".into(), Err("no answer within 1.5s".into()));
        assert_eq!(sick(&findings), ["nodes: d-1 is silent: last heard 5000 ms ago"]);
    }

    #[test]
    fn a_lost_quorum_says_how_many_are_missing() {
        let mut findings = healthy();
        findings.replicas[1].member = Err("gone".into());
        findings.replicas[2].member = Err("gone".into());
        // Who does not vote makes no quorum.
        findings.replicas.extend([4, 5].map(replica));
        findings.replicas[3..].iter_mut().for_each(|learner| learner.member.as_mut().unwrap().role = MemberRole::Learner);
        findings.status.as_mut().unwrap().quorum = false;
        let cure = diagnose(&findings).into_iter().find(|check| check.name == "quorum").and_then(|check| check.cure);
        assert_eq!(cure.as_deref(), Some("2 of 3 replicas must run, 1 do: start 1 more"));
    }
}
