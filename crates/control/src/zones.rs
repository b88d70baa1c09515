//! The zones of a cluster as one gateway sees them. What a link between two costs a plan is in `crate::route::zones`.

mod link;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use crate::route::Candidate;
use crate::route::zones::Zone;
use millrace_cluster::cluster::{Cluster, Node};
use millrace_types::ids::{AttemptId, NodeId};
use millrace_types::message::{NodeDetails, parse_zone};
use parking_lot::Mutex;

use crate::gateway::Gateway;
use crate::log_targets;
use crate::place::Route;
use link::Link;

/// Zones of one model that are told apart. Those whose names sort after them count as the last.
const ZONES_MAX: usize = 32;
/// Pairs of zones that are remembered. At the bound, the one that was used longest ago is forgotten.
const LINKS_MAX: usize = 4 * ZONES_MAX * ZONES_MAX;

/// The links between zones, and within each.
#[derive(Default)]
pub struct Zones {
    /// A node has named a zone. Until then, placement does not look here.
    is_used: AtomicBool,
    cap_bytes_per_s: OnceLock<u64>,
    links: Mutex<Links>,
}

/// By the sender's zone, then the receiver's.
#[derive(Default)]
struct Links(BTreeMap<String, BTreeMap<String, Link>>);

/// One direction between two zones, for operators. The zone of nodes that name none is empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkStatus {
    pub from: String,
    pub to: String,
    /// `None` until enough KV has crossed.
    pub bytes_per_s: Option<u64>,
    pub rtt_us: Option<u64>,
    /// What nodes have reported since this gateway started, whoever placed it.
    pub sent_bytes: u64,
    /// `open`, `capped` or `failed`.
    pub state: &'static str,
}

impl Links {
    fn get(&mut self, now: Instant, from: &str, to: &str) -> &mut Link {
        if !self.0.get(from).is_some_and(|links| links.contains_key(to)) {
            self.make_space();
            self.0.entry(from.into()).or_default().insert(to.into(), Link::new(now));
        }
        let link = self.0.get_mut(from).and_then(|links| links.get_mut(to)).expect("it was inserted");
        link.used = now;
        link
    }

    fn make_space(&mut self) {
        if self.0.values().map(BTreeMap::len).sum::<usize>() >= LINKS_MAX {
            let oldest = self.0.values().flat_map(BTreeMap::values).map(|link| link.used).min();
            self.0.values_mut().for_each(|links| links.retain(|_, link| Some(link.used) != oldest));
            self.0.retain(|_, links| !links.is_empty());
        }
    }
}

impl Zones {
    /// Limits the KV from any zone to any other, as a mean over time. Only the first call counts.
    pub fn cap(&self, bytes_per_s: u64) {
        let _ = self.cap_bytes_per_s.set(bytes_per_s);
    }

    /// The links between different zones.
    pub fn links(&self, now: Instant) -> Vec<LinkStatus> {
        let links = self.links.lock();
        let all = links.0.iter().flat_map(|(from, links)| links.iter().map(move |(to, link)| (from, to, link)));
        let status = |(from, to, link): (&String, &String, &Link)| LinkStatus {
            from: from.clone(),
            to: to.clone(),
            bytes_per_s: link.measured_bytes_per_s(),
            rtt_us: link.rtt_us,
            sent_bytes: link.sent_bytes,
            state: link.state(now, self.cap_bytes_per_s.get().copied()).as_str(),
        };
        all.filter(|(from, to, _)| from != to).map(status).collect()
    }

    fn change(&self, now: Instant, (from, to): (&str, &str), change: impl FnOnce(&mut Link, Option<u64>)) {
        change(self.links.lock().get(now, from, to), self.cap_bytes_per_s.get().copied());
    }
}

impl Gateway {
    /// A node's zone; empty if it names none.
    pub(crate) fn zone_of(&self, node: &Node) -> String {
        let mut zone = String::new();
        if self.has_zones() {
            self.nodes.each_details(&[node], |_, details| zone.clone_from(&details.zone));
        }
        zone
    }

    fn has_zones(&self) -> bool {
        self.routing.zones.is_used.load(Relaxed)
    }

    /// There are zones, and no cap.
    pub(crate) fn may_cross_freely(&self) -> bool {
        self.has_zones() && self.routing.zones.cap_bytes_per_s.get().is_none()
    }

    /// The zones of two nodes, if they differ.
    fn crossing(&self, cluster: &Cluster, from: NodeId, to: NodeId) -> Option<(String, String)> {
        Some((self.zone_of(cluster.node(from)?), self.zone_of(cluster.node(to)?))).filter(|(from, to)| from != to)
    }

    /// Takes the samples out of what a node says of itself. A zone that no flag could give counts as none.
    pub(crate) fn hear_zone(&self, now: Instant, details: &mut NodeDetails) {
        details.zone = parse_zone(&details.zone).unwrap_or_default();
        self.routing.zones.is_used.fetch_or(!details.zone.is_empty(), Relaxed);
        let samples = std::mem::take(&mut details.paths);
        if !self.has_zones() {
            return;
        }
        let cluster = self.cluster.read();
        for sample in samples.iter().take(millrace_types::limits::NODES_MAX) {
            if let Some(to) = cluster.node_named(&sample.peer).map(|peer| self.zone_of(peer)) {
                self.routing.zones.change(now, (&details.zone, &to), |link, cap| link.report(now, sample, cap));
            }
        }
    }

    /// Gives each of `nodes`, which stand for `members`, its zone. Its rate becomes that within the zone, since a node's own figure
    /// includes what it sent further. Changes nothing if all are in one zone. O(nodes + zones^2).
    pub(crate) fn locate(&self, now: Instant, members: &[&Node], nodes: &mut [Candidate]) {
        if !self.has_zones() {
            return;
        }
        let mut places = BTreeMap::new();
        self.nodes.each_details(members, |node, details| drop(places.insert(node.node, (details.zone.clone(), details.rtt_us))));
        let names: BTreeSet<&str> = places.values().map(|(zone, _)| zone.as_str()).collect();
        let names = Vec::from_iter(names.into_iter().take(ZONES_MAX));
        if names.len() < 2 {
            return;
        }
        let index = |zone: &str| names.partition_point(|name| *name < zone).min(names.len() - 1);
        // The least of a zone, so that noise does not set its nodes apart.
        let mut distances_us = vec![u64::MAX; names.len()];
        for (zone, rtt_us) in places.values().filter(|(_, rtt_us)| *rtt_us > 0) {
            distances_us[index(zone)] = distances_us[index(zone)].min(*rtt_us);
        }
        distances_us.iter_mut().filter(|us| **us == u64::MAX).for_each(|us| *us = 0);
        let (zones, mut links) = (&self.routing.zones, self.routing.zones.links.lock());
        let mut zone = |from: usize| {
            let predict = |(to, name): (usize, &&str)| {
                let guess_us = distances_us[from].max(distances_us[to]);
                links.get(now, names[from], name).predict(now, guess_us, zones.cap_bytes_per_s.get().copied())
            };
            let row: Arc<[_]> = names.iter().enumerate().map(predict).collect();
            (Zone::new(from, row, distances_us[from]), links.get(now, names[from], names[from]).recent_bytes_per_s(now))
        };
        let all: Vec<_> = (0..names.len()).map(&mut zone).collect();
        for node in nodes {
            if let Some((name, _)) = places.get(&node.view.node) {
                let (zone, bytes_per_s) = all[index(name)].clone();
                (node.zone, node.view.load.send_bytes_per_s) = (zone, bytes_per_s.unwrap_or(0));
            }
        }
    }

    /// Charges the links that an attempt of `tokens` uses, for its KV transfer and its fetch.
    pub(crate) fn charge_zones(&self, now: Instant, cluster: &Cluster, Route { decision, reads, .. }: &Route, tokens: usize) {
        if !self.has_zones() {
            return;
        }
        let blocks = (tokens.div_ceil(self.block_tokens()) as u32).saturating_sub(decision.decode_cached_blocks);
        let transfer = decision.decode.map(|decode| (decision.prefill, decode, blocks));
        let fetch = reads.reach.and_then(|reach| Some((reach.holder?, decision.prefill, reach.peer_blocks)));
        for (from, to, blocks) in transfer.into_iter().chain(fetch) {
            if let Some((from, to)) = self.crossing(cluster, from, to) {
                let bytes = u64::from(blocks) * self.served.moved_block_bytes(tokens);
                self.routing.zones.change(now, (&from, &to), |link, cap| link.place(now, bytes, cap));
            }
        }
    }

    /// One node of an attempt has lost the other. If this gateway still hears both, the link between their zones has failed. Without
    /// this, a request would use up its attempts on other pairs of the same two zones.
    pub(crate) fn note_zone_fault(&self, now: Instant, attempt: AttemptId) {
        let Some((prefill, decode)) = self.has_zones().then(|| self.registry.nodes_of(attempt)).flatten() else { return };
        let cluster = self.cluster.read();
        let is_heard = |node| {
            cluster.node(node).and_then(|node| self.nodes.seen(now, &node.name, node.epoch)).is_some_and(|seen| seen.usable())
        };
        if let Some((from, to)) = self.crossing(&cluster, prefill, decode).filter(|_| is_heard(prefill) && is_heard(decode)) {
            tracing::warn!(target: log_targets::PLACE, from, to, "a KV transfer between two zones failed; avoiding that link");
            self.routing.zones.change(now, (&from, &to), |link, _| link.fail(now));
            self.routing.zones.change(now, (&to, &from), |link, _| link.fail(now));
        }
    }
}
