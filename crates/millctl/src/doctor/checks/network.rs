//! Names the members that cannot talk, and the paths between nodes that lose packets or are slow. A sound network has no check.

use std::collections::{BTreeMap, BTreeSet};

use millrace_admin::health::PairFault;
use millrace_admin::probes::PathProbe;

use super::{Check, Findings, Topic};
use crate::doctor::probes::{Fault, Probes, SLOW_BYTES_PER_S};
use crate::doctor::views::{Pair, is_linked, node_cuts, replica_cuts};

/// Names in one finding, and findings of one kind.
const NAMES_MAX: usize = 8;
const GROUPS_MAX: usize = 16;
/// A path that a probe finds this many times as fast as KV did has recovered.
const RECOVERED_FACTOR: u64 = 4;

const RATE_CURE: &str =
    "look at the speed, rate limits and other traffic of that link, or `millctl nodes drain` the node behind it";

/// Pairs that have their first or their second member in common.
struct Group<'a>(Vec<&'a Pair>);

impl Group<'_> {
    fn firsts(&self) -> String {
        names(self.0.iter().map(|(first, _)| first))
    }

    fn seconds(&self) -> String {
        names(self.0.iter().map(|(_, second)| second))
    }
}

pub(super) fn network(findings: &Findings) -> Vec<Check> {
    let mut topic = Topic::new("network");
    replicas(&mut topic, findings);
    let mut cuts = node_cuts(&findings.replicas);
    cuts.retain(|pair| !has_stalled_end(findings, pair));
    for group in groups(&mut topic, &cuts) {
        topic.bad(
            format_args!("{} has no link with {}, which other gateways reach", group.firsts(), group.seconds()),
            "let UDP pass both ways between their --listen addresses",
        );
    }
    let faults = findings.probes.faults();
    for fault in [Fault::ControlPort, Fault::DataPort, Fault::Lossy, Fault::Slow] {
        let pairs = faults.iter().filter(|(_, own)| **own == fault).map(|(pair, _)| pair.clone()).collect();
        paths(&mut topic, &findings.probes, fault, &pairs);
    }
    traffic(&mut topic, findings, &faults);
    topic.checks
}

/// A link closes while one of its ends stands still, which says nothing about the network.
fn has_stalled_end(findings: &Findings, (first, second): &Pair) -> bool {
    let is_end = |name: &str| name == first || name == second;
    findings.replicas.iter().any(|replica| {
        let Some(health) = replica.health() else { return false };
        let has_stalled = health.has_stalled || health.frequent_stalls.is_some();
        has_stalled && is_end(&replica.name) || health.stalled_nodes.iter().any(|node| is_end(node))
    })
}

/// The pairs of replicas that have no link, although neither has stalled.
pub(super) fn cut_replicas(findings: &Findings) -> BTreeSet<Pair> {
    let mut cuts = replica_cuts(&findings.replicas);
    cuts.retain(|pair| !has_stalled_end(findings, pair));
    cuts
}

fn replicas(topic: &mut Topic, findings: &Findings) {
    let mut cuts = cut_replicas(findings);
    let count = |cuts: &BTreeSet<Pair>, name: &String| cuts.iter().filter(|(a, b)| a == name || b == name).count();
    while let Some(name) = cuts.iter().flat_map(|(a, b)| [b, a]).max_by_key(|name| count(&cuts, name)).cloned() {
        let own: Vec<Pair> = cuts.extract_if(.., |(a, b)| *a == name || *b == name).collect();
        let peers = names(own.iter().map(|(a, b)| if *a == name { b } else { a }));
        let cure = "let UDP pass both ways between their --listen addresses, and restart no coordinator until it does";
        topic.bad(format_args!("{name} has no link with {peers}"), cure);
    }
}

fn paths(topic: &mut Topic, probes: &Probes, fault: Fault, pairs: &BTreeSet<Pair>) {
    let (port, flag) = if fault == Fault::ControlPort { ("control", "--listen") } else { ("data", "--data-port") };
    let cure = format!("let UDP pass both ways between the nodes, to each one's {flag}; until then no KV moves on these paths");
    let is_closed = matches!(fault, Fault::ControlPort | Fault::DataPort);
    if is_closed && pairs.len() > 2 && pairs.len() == probes.paths.len() {
        let nodes = names(pairs.iter().map(|(sender, _)| sender));
        return topic.bad(format_args!("no node can reach another on the {port} port ({flag}): {nodes}"), cure);
    }
    for group in groups(topic, pairs) {
        let (senders, receivers) = (group.firsts(), group.seconds());
        match &probes.paths[group.0[0]] {
            PathProbe::ControlFailed { reason } | PathProbe::DataFailed { reason } => {
                topic.bad(format_args!("{senders} cannot reach {receivers} on the {port} port ({flag}): {reason}"), &cure);
            }
            PathProbe::Passed { sent_packets, lost_packets, bytes_per_s } if fault == Fault::Lossy => {
                let is_slow = (1..SLOW_BYTES_PER_S).contains(bytes_per_s);
                let slow = if is_slow { format!(", and is slow: {}", rate(*bytes_per_s)) } else { String::new() };
                let percent = 100.0 * *lost_packets as f64 / (*sent_packets).max(1) as f64;
                topic.warn(
                    format_args!("the link from {senders} to {receivers} loses {percent:.1} % of its packets{slow}"),
                    "look at the rate limits and error counters of their network cards and switch ports",
                );
            }
            PathProbe::Passed { bytes_per_s, .. } => {
                topic.warn(format_args!("the link from {senders} to {receivers} is slow: {}", rate(*bytes_per_s)), RATE_CURE);
            }
        }
    }
}

/// What the gateways have learned from KV transfers and fetches, unless the probes have named or refuted it.
fn traffic(topic: &mut Topic, findings: &Findings, faults: &BTreeMap<Pair, Fault>) {
    let linked: BTreeSet<&String> = findings.nodes().filter(|node| is_linked(node)).map(|node| &node.name).collect();
    let mut unreachable = BTreeSet::new();
    let mut slow = BTreeMap::new();
    for seen in findings.replicas.iter().filter_map(|replica| replica.health()).flat_map(|health| &health.failed_pairs) {
        let pair = (seen.from.clone(), seen.to.clone());
        let both_ways = [pair.clone(), (pair.1.clone(), pair.0.clone())];
        if !linked.contains(&pair.0) || !linked.contains(&pair.1) || both_ways.iter().any(|pair| faults.contains_key(pair)) {
            continue;
        }
        let probed = both_ways.iter().map(|pair| findings.probes.paths.get(pair).and_then(PathProbe::bytes_per_s)).min().flatten();
        // Hosts that are too busy to measure a path also slow its KV, so its rate says nothing of the link.
        let answer_probes = [&pair.0, &pair.1].iter().all(|node| findings.probes.nodes.contains_key(*node));
        let are_busy = probed.is_none() && answer_probes && !findings.probes.coverage.sampled;
        match seen.fault {
            PairFault::Unreachable if has_stalled_end(findings, &pair) => {}
            PairFault::Unreachable if !findings.probes.paths.contains_key(&pair) => _ = unreachable.insert(pair),
            PairFault::Slow { bytes_per_s: rate } if !are_busy && probed.is_none_or(|probed| probed / RECOVERED_FACTOR < rate) => {
                _ = slow.insert(pair, rate)
            }
            _ => {}
        }
    }
    for group in groups(topic, &unreachable) {
        topic.bad(
            format_args!("{} could not exchange KV with {} in the last minute", group.firsts(), group.seconds()),
            "let UDP pass both ways between the nodes, to each one's --listen and --data-port",
        );
    }
    for group in groups(topic, &slow.keys().cloned().collect()) {
        let (askers, holders, rate) = (group.firsts(), group.seconds(), rate(slow[group.0[0]]));
        topic.warn(
            format_args!("the link from {holders} to {askers} is slow: KV came at {rate}, so it was computed instead"),
            RATE_CURE,
        );
    }
}

/// Groups `pairs` by the members that most of them have in common, since the fault is likely there. Those beyond [`GROUPS_MAX`] become
/// one finding.
fn groups<'a>(topic: &mut Topic, pairs: &'a BTreeSet<Pair>) -> Vec<Group<'a>> {
    let mut left: Vec<&Pair> = pairs.iter().collect();
    let mut groups = Vec::new();
    while groups.len() < GROUPS_MAX {
        let ends = |pair: &'a Pair| [(false, &pair.0), (true, &pair.1)];
        let mut counts = BTreeMap::<_, usize>::new();
        for end in left.iter().flat_map(|pair| ends(pair)) {
            *counts.entry(end).or_default() += 1;
        }
        let Some((common, _)) = counts.into_iter().max_by_key(|(_, count)| *count) else { break };
        groups.push(Group(left.extract_if(.., |pair| ends(pair).contains(&common)).collect()));
    }
    if let Some((first, second)) = left.first() {
        let detail = format!("{} more pairs have the fault below, such as {first} and {second}", left.len());
        topic.warn(detail, "mend the pairs that are named, and run this again");
    }
    groups
}

fn names<'a>(all: impl Iterator<Item = &'a String>) -> String {
    let all: BTreeSet<&str> = all.map(String::as_str).collect();
    let shown = all.iter().take(NAMES_MAX).copied().collect::<Vec<_>>().join(", ");
    if all.len() > NAMES_MAX { format!("{shown} and {} more", all.len() - NAMES_MAX) } else { shown }
}

fn rate(bytes_per_s: u64) -> String {
    format!("{:.1} Mb/s", bytes_per_s as f64 * 8e-6)
}

#[cfg(test)]
mod tests {
    use millrace_admin::health::Health;
    use millrace_admin::nodes::Node;
    use serde_json::{from_value, json};

    use super::super::tests::{healthy, sick};
    use super::*;
    use crate::doctor::probes::tests::{measured, names, passed};
    use crate::doctor::views::merge_nodes;

    fn health(findings: &mut Findings, replica: usize) -> &mut Health {
        &mut findings.replicas[replica].member.as_mut().unwrap().health
    }

    /// Four nodes, which every replica sees alike.
    fn cluster() -> Findings {
        let mut findings = healthy();
        let status = findings.status.as_mut().unwrap();
        status.nodes = names(4).into_iter().map(|name| Node { name, ..status.nodes[0].clone() }).collect();
        for replica in &mut findings.replicas {
            replica.status = Some(status.clone());
        }
        findings
    }

    #[test]
    fn a_replica_without_its_peers_is_named_and_costs_the_quorum_its_margin() {
        let mut findings = cluster();
        for (replica, peer) in [(0, 2), (2, 1)] {
            findings.replicas[replica].status.as_mut().unwrap().members[peer].reachable = false;
        }
        let expected =
            ["quorum: c-3 is cut off from the leader c-1, so it does not vote", "network: c-3 has no link with c-1, c-2"];
        assert_eq!(sick(&findings), expected);

        let sound = health(&mut findings, 2).clone();
        health(&mut findings, 2).disk_full = true;
        let mut found = sick(&findings);
        found.retain(|check| !check.starts_with("log:"));
        assert_eq!(found, expected, "links do not wait for the disk");

        for stalled in [Health { frequent_stalls: Some(9), ..sound.clone() }, Health { has_stalled: true, ..sound.clone() }] {
            *health(&mut findings, 2) = stalled;
            assert!(sick(&findings).is_empty(), "a stall closes links");
        }
        *health(&mut findings, 2) = sound;

        for replica in &mut findings.replicas {
            replica.later_status = findings.status.clone();
        }
        assert!(sick(&findings).is_empty(), "one late answer is no fault");
    }

    #[test]
    fn no_node_is_blamed_for_the_link_of_the_gateway_whose_view_is_used() {
        let mut findings = cluster();
        let view = findings.replicas[0].status.as_mut().unwrap();
        for (node, last_heard_ms) in view.nodes.iter_mut().zip([Some(9_000), None, Some(5)]) {
            (node.last_heard_ms, node.usable) = (last_heard_ms, false);
        }
        let mut status = view.clone();
        merge_nodes(&mut status, &findings.replicas);
        findings.status = Some(status);
        assert_eq!(sick(&findings), ["network: c-1 has no link with d-1, d-2, d-3, which other gateways reach"]);
    }

    #[tokio::test]
    async fn faulty_paths_are_grouped_by_the_node_that_they_share() {
        let found = async |nodes, is_faulty: fn(&Pair) -> bool, fault: PathProbe| {
            let result = |pair: &Pair, _| if is_faulty(pair) { fault.clone() } else { passed(1 << 28) };
            sick(&Findings { probes: measured(nodes, result).await, ..cluster() })
        };
        let closed = || PathProbe::DataFailed { reason: "no answer".into() };
        let one_port = "network: d-1, d-3, d-4 cannot reach d-2 on the data port (--data-port): no answer";
        assert_eq!(found(4, |pair| pair.1 == "d-2", closed()).await, [one_port]);
        let none = "network: no node can reach another on the control port (--listen): d-1, d-2, d-3, d-4";
        assert_eq!(found(4, |_| true, PathProbe::ControlFailed { reason: String::new() }).await, [none]);
        let slow = "network: the link from d-1 to d-2 is slow: 4.0 Mb/s";
        assert_eq!(found(2, |pair| pair.0 == "d-1", passed(500_000)).await, [slow]);
        let lossy = PathProbe::Passed { bytes_per_s: 0, sent_packets: 700, lost_packets: 14 };
        let loses = "network: the link from d-1 to d-2, d-3 loses 2.0 % of its packets";
        assert_eq!(found(3, |pair| pair.0 == "d-1", lossy).await, [loses]);
        assert_eq!(found(1_000, |pair| pair.1.ends_with('0'), closed()).await.len(), GROUPS_MAX + 1);
    }

    #[tokio::test]
    async fn what_traffic_showed_is_named_unless_a_probe_refutes_it() {
        let mut findings = cluster();
        let pairs = json!([
            {"from": "d-1", "to": "d-2", "fault": "unreachable", "age_ms": 1},
            {"from": "d-3", "to": "d-4", "fault": "slow", "bytes_per_s": 100_000_000, "age_ms": 1},
            {"from": "d-1", "to": "gone", "fault": "unreachable", "age_ms": 1},
        ]);
        health(&mut findings, 1).failed_pairs = from_value(pairs).unwrap();
        let slow = "network: the link from d-4 to d-3 is slow: KV came at 800.0 Mb/s, so it was computed instead";
        assert_eq!(sick(&findings), ["network: d-1 could not exchange KV with d-2 in the last minute", slow]);
        health(&mut findings, 0).stalled_nodes.push("d-2".into());
        assert_eq!(sick(&findings), [slow], "d-2 has stood still");
        health(&mut findings, 0).stalled_nodes.clear();

        findings.probes = measured(4, |_, _| passed(110_000_000)).await;
        assert_eq!(sick(&findings), [slow]);
        findings.probes = measured(4, |_, _| passed(900_000_000)).await;
        assert!(sick(&findings).is_empty());

        findings.probes = measured(4, |_, _| passed(0)).await;
        let answer = || millrace_admin::probes::NodeProbe { skew_ms: 0, error_ms: 1, certificate_until_s: None };
        findings.probes.nodes = names(4).into_iter().map(|name| (name, answer())).collect();
        assert!(sick(&findings).is_empty(), "the hosts are too busy to measure it");
    }
}
