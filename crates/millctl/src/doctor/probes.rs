//! Has the nodes probe one another, and reads their clocks. It all goes through the gateways, so `millctl` need not reach the nodes.
//!
//! Only nodes of one model exchange KV, so only they are paired. What looks wrong is probed again, and counts if it stays so.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use millrace_admin::Request;
use millrace_admin::probes::{NodeProbe, PassedPaths, PathProbe, ProbeQuery, ProbeResults};
use rand::seq::SliceRandom;
use serde::Serialize;

use super::views::{Pair, is_linked};
use super::{Replica, Status};
use crate::ask::Asker;
use crate::context::Reach;

/// Each node probes this many others, fewer if all together would exceed [`PATHS_MAX`], but at least [`PEERS_MIN`].
const PEERS_MAX: usize = 12;
const PEERS_MIN: usize = 2;
const PATHS_MAX: usize = 2_000;
/// Probes that one node sends at once, and that it receives at once.
const AT_ONCE_MAX: usize = 4;
/// Probes of a path that is not well, or whose nodes are too busy to tell.
const TRIES: usize = 3;
/// A fault counts if so many of them find it, and none finds the path well.
const FINDINGS_MIN: usize = 2;
/// Probes in one query.
const QUERY_MAX: usize = 2_000;
/// A path is slow below the first rate, and below a tenth of the median of the paths within zones. A probe is too short to tell rates
/// above the second apart.
pub(super) const SLOW_BYTES_PER_S: u64 = 2_000_000;
const FAST_BYTES_PER_S: u64 = 50_000_000;
const SLOW_FACTOR: u64 = 10;
/// A path is lossy if it loses one packet in so many, and at least so many in all.
const LOSSY_ONE_IN: u64 = 200;
const LOSSY_PACKETS_MIN: u64 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    ControlPort,
    DataPort,
    Lossy,
    Slow,
}

/// How much of the cluster was probed.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct Coverage {
    /// The living nodes, and the paths between those of one model. Each direction is a path.
    pub nodes: usize,
    pub paths: usize,
    /// The paths that have a result.
    pub probed: usize,
    /// There are too many to probe them all.
    pub sampled: bool,
}

/// All results.
#[derive(Clone, Debug, Default)]
pub(super) struct Probes {
    pub nodes: BTreeMap<String, NodeProbe>,
    pub paths: BTreeMap<Pair, PathProbe>,
    /// Of the nodes that name one.
    pub zones: BTreeMap<String, String>,
    pub coverage: Coverage,
}

impl Coverage {
    /// A line for the report, if there are any paths.
    pub(super) fn line(&self) -> Option<String> {
        let Self { nodes, paths, probed, sampled } = self;
        let rest = match (sampled, probed < paths) {
            (true, _) => ": a sample that includes every node that can probe, and differs from run to run",
            (false, true) => "; the others have a node that is silent or busy",
            (false, false) => "",
        };
        (*paths > 0).then(|| format!("probed {probed} of {paths} paths between {nodes} nodes{rest}"))
    }
}

impl Probes {
    fn is_within_zone(&self, (sender, receiver): &Pair) -> bool {
        self.zones.get(sender) == self.zones.get(receiver)
    }

    /// The paths that are not well.
    pub(super) fn faults(&self) -> BTreeMap<Pair, Fault> {
        let near = self.paths.iter().filter(|(pair, _)| self.is_within_zone(pair));
        let mut rates: Vec<u64> = near.filter_map(|(_, probe)| probe.bytes_per_s()).collect();
        rates.sort_unstable();
        let median = rates.get(rates.len() / 2).copied().unwrap_or(0);
        let near_min = (median / SLOW_FACTOR).clamp(SLOW_BYTES_PER_S, FAST_BYTES_PER_S);
        let fault = |pair: &Pair, probe: &PathProbe| match *probe {
            PathProbe::ControlFailed { .. } => Some(Fault::ControlPort),
            PathProbe::DataFailed { .. } => Some(Fault::DataPort),
            PathProbe::Passed { sent_packets, lost_packets, .. }
                if lost_packets >= LOSSY_PACKETS_MIN.max(sent_packets / LOSSY_ONE_IN) =>
            {
                Some(Fault::Lossy)
            }
            PathProbe::Passed { bytes_per_s, .. } => {
                let least = if self.is_within_zone(pair) { near_min } else { SLOW_BYTES_PER_S };
                (1..least).contains(&bytes_per_s).then_some(Fault::Slow)
            }
        };
        self.paths.iter().filter_map(|(pair, probe)| Some((pair.clone(), fault(pair, probe)?))).collect()
    }

    /// Probes `paths` with `ask`, and again until they are known to be well.
    async fn measure(&mut self, mut paths: Vec<Pair>, mut ask: impl AsyncFnMut(&[Pair]) -> BTreeMap<Pair, PathProbe>) {
        let mut results = BTreeMap::<Pair, usize>::new();
        for _ in 0..TRIES {
            for wave in waves(paths.clone()) {
                for (pair, probe) in ask(&wave).await {
                    *results.entry(pair.clone()).or_default() += 1;
                    self.paths.insert(pair, probe);
                }
            }
            let faults = self.faults();
            paths.retain(|pair| faults.contains_key(pair) || !self.paths.contains_key(pair));
        }

        for pair in self.faults().into_keys() {
            if !paths.contains(&pair) {
                // A path that is slow only beside later results was not probed again, so its rate does not count.
                if let Some(PathProbe::Passed { bytes_per_s, .. }) = self.paths.get_mut(&pair) {
                    *bytes_per_s = 0;
                }
            } else if results[&pair] < FINDINGS_MIN {
                self.paths.remove(&pair);
            }
        }
    }
}

/// A gateway that can order probes.
struct Gateway<'a> {
    asker: Asker,
    /// The nodes that it has a link with.
    nodes: BTreeSet<&'a str>,
    skew_ms: (i64, i64),
}

impl<'a> Gateway<'a> {
    fn of(reach: &Reach, replica: &'a Replica) -> Option<Self> {
        let nodes = replica.status.as_ref()?.nodes.iter().filter(|node| is_linked(node)).map(|node| node.name.as_str()).collect();
        Some(Self { asker: Asker::to(&replica.alone(reach)).ok()?, nodes, skew_ms: replica.skew_ms? })
    }

    /// Tells the gateway's router the paths that work.
    async fn finish(mut self, probes: &Probes) {
        let passed = BTreeSet::from_iter(probes.paths.keys().filter(|pair| probes.paths[*pair].has_passed()).cloned());
        if !passed.is_empty() {
            let _ = self.asker.ask::<()>(&Request::Probed(PassedPaths { passed })).await;
        }
        self.asker.close().await;
    }

    /// The nodes that answer, with their clocks against ours.
    async fn probe_nodes(&mut self, nodes: Vec<String>) -> Vec<(String, NodeProbe)> {
        let mut found = Vec::new();
        for nodes in nodes.chunks(QUERY_MAX) {
            let results = self.ask(ProbeQuery { nodes: nodes.to_vec(), paths: Vec::new() }).await;
            found.extend(nodes.iter().zip(results.nodes).filter_map(|(node, probe)| Some((node.clone(), probe?))));
        }

        let (skew_ms, error_ms) = self.skew_ms;
        for (_, probe) in &mut found {
            probe.skew_ms = probe.skew_ms.saturating_add(skew_ms);
            probe.error_ms = probe.error_ms.saturating_add(error_ms);
        }
        found
    }

    async fn probe_paths(&mut self, paths: Vec<Pair>) -> Vec<(Pair, PathProbe)> {
        let mut found = Vec::new();
        for paths in paths.chunks(QUERY_MAX) {
            let results = self.ask(ProbeQuery { nodes: Vec::new(), paths: paths.to_vec() }).await;
            found.extend(paths.iter().zip(results.paths).filter_map(|(path, probe)| Some((path.clone(), probe?))));
        }
        found
    }

    /// A gateway that does not answer has no results.
    async fn ask(&mut self, query: ProbeQuery) -> ProbeResults {
        self.asker.ask(&Request::Probe(query)).await.unwrap_or_default()
    }
}

pub(super) async fn run(reach: &Reach, replicas: &[Replica], status: Option<&Status>) -> Probes {
    let mut gateways: Vec<Gateway> = replicas.iter().filter_map(|replica| Gateway::of(reach, replica)).collect();
    let mut probes = Probes::default();
    for node in replicas.iter().flat_map(|replica| &replica.status).flat_map(|status| &status.nodes) {
        if let Some(zone) = &node.zone {
            probes.zones.insert(node.name.clone(), zone.clone());
        }
    }
    let mut models = BTreeMap::<&str, Vec<String>>::new();
    for node in status.iter().flat_map(|status| &status.nodes).filter(|node| node.is_alive()) {
        models.entry(&node.model.fingerprint).or_default().push(node.name.clone());
    }
    let living: usize = models.values().map(Vec::len).sum();
    let all_paths = models.values().map(|nodes| nodes.len() * (nodes.len() - 1)).sum();
    for nodes in models.values_mut() {
        nodes.retain(|name| gateways.iter().any(|gateway| gateway.nodes.contains(name.as_str())));
        nodes.shuffle(&mut rand::rng());
    }
    probes.nodes = ask_nodes(&mut gateways, &models.values().flatten().cloned().collect::<Vec<_>>()).await;
    let peers = peers_of_each(living);
    let paths = models.values().flat_map(|nodes| plan(nodes, peers)).collect();
    probes.measure(paths, async |wave: &[Pair]| ask_paths(&mut gateways, wave).await).await;
    let sampled = models.values().any(|nodes| nodes.len() > peers + 1);
    probes.coverage = Coverage { nodes: living, paths: all_paths, probed: probes.paths.len(), sampled };
    join_all(gateways.into_iter().map(|gateway| gateway.finish(&probes))).await;
    probes
}

async fn ask_nodes(gateways: &mut [Gateway<'_>], nodes: &[String]) -> BTreeMap<String, NodeProbe> {
    let shares = share(gateways, nodes, |gateway, name| gateway.nodes.contains(name.as_str()));
    let asked = gateways.iter_mut().zip(shares).map(|(gateway, nodes)| gateway.probe_nodes(nodes));
    join_all(asked).await.into_iter().flatten().collect()
}

async fn ask_paths(gateways: &mut [Gateway<'_>], paths: &[Pair]) -> BTreeMap<Pair, PathProbe> {
    let shares = share(gateways, paths, |gateway, (sender, receiver)| {
        gateway.nodes.contains(sender.as_str()) && gateway.nodes.contains(receiver.as_str())
    });
    let asked = gateways.iter_mut().zip(shares).map(|(gateway, paths)| gateway.probe_paths(paths));
    join_all(asked).await.into_iter().flatten().collect()
}

/// Gives each subject to the first gateway that can probe it.
fn share<S: Clone>(gateways: &[Gateway], subjects: &[S], can_probe: impl Fn(&Gateway, &S) -> bool) -> Vec<Vec<S>> {
    let mut shares = vec![Vec::new(); gateways.len()];
    for subject in subjects {
        if let Some(index) = gateways.iter().position(|gateway| can_probe(gateway, subject)) {
            shares[index].push(subject.clone());
        }
    }
    shares
}

fn peers_of_each(nodes: usize) -> usize {
    (PATHS_MAX / nodes.max(1)).clamp(PEERS_MIN, PEERS_MAX)
}

/// The paths from each node to its nearest `peers` on a ring. Each node so sends and receives as many probes as any other.
fn plan(nodes: &[String], peers: usize) -> Vec<Pair> {
    let count = nodes.len();
    let distances = (1..count).map(|nth| if nth % 2 == 1 { nth.div_ceil(2) } else { count - nth / 2 });
    let ring = |distance: usize| (0..count).map(move |index| (nodes[index].clone(), nodes[(index + distance) % count].clone()));
    distances.take(peers).flat_map(ring).collect()
}

/// Divides `paths` so that no node sends or receives more than [`AT_ONCE_MAX`] probes in a wave.
fn waves(mut paths: Vec<Pair>) -> Vec<Vec<Pair>> {
    let mut waves = Vec::new();
    while !paths.is_empty() {
        let mut sent = BTreeMap::<String, usize>::new();
        let mut received = BTreeMap::<String, usize>::new();
        let fits = |(sender, receiver): &mut Pair| {
            let sent = sent.entry(sender.clone()).or_default();
            let received = received.entry(receiver.clone()).or_default();
            let fits = *sent < AT_ONCE_MAX && *received < AT_ONCE_MAX;
            *sent += usize::from(fits);
            *received += usize::from(fits);
            fits
        };
        waves.push(paths.extract_if(.., fits).collect());
    }
    waves
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub fn names(count: usize) -> Vec<String> {
        (1..=count).map(|number| format!("d-{number}")).collect()
    }

    pub const fn passed(bytes_per_s: u64) -> PathProbe {
        PathProbe::Passed { bytes_per_s, sent_packets: 700, lost_packets: 0 }
    }

    /// Measures all paths of so many nodes. `result` gets a path, and how often it was probed before.
    pub async fn measured<R: Into<Option<PathProbe>>>(nodes: usize, result: impl Fn(&Pair, usize) -> R) -> Probes {
        let mut probes = Probes::default();
        let mut tries = BTreeMap::<Pair, usize>::new();
        let ask = async |wave: &[Pair]| {
            let mut results = BTreeMap::new();
            for pair in wave {
                let before = tries.entry(pair.clone()).or_default();
                results.extend(result(pair, *before).into().map(|probe| (pair.clone(), probe)));
                *before += 1;
            }
            results
        };
        probes.measure(plan(&names(nodes), peers_of_each(nodes)), ask).await;
        probes
    }

    #[test]
    fn a_small_cluster_is_probed_whole_and_a_large_one_in_a_bounded_sample_of_every_node() {
        for count in (0..20).chain([166, 167, 1_000]) {
            let paths = plan(&names(count), peers_of_each(count));
            let distinct: BTreeSet<&Pair> = paths.iter().filter(|(sender, receiver)| sender != receiver).collect();
            assert!(distinct.len() == paths.len() && paths.len() <= PATHS_MAX, "{count}");
            assert_eq!(paths.len() == count * count.saturating_sub(1), count <= PEERS_MAX + 1, "{count}");
            let (senders, receivers): (BTreeSet<_>, BTreeSet<_>) = paths.iter().cloned().unzip();
            assert!(count < 2 || (senders.len(), receivers.len()) == (count, count), "{count}");
            let waves = waves(paths.clone());
            assert!(waves.len() <= PEERS_MAX / AT_ONCE_MAX && waves.concat().len() == paths.len(), "{count}");
        }
    }

    #[tokio::test]
    async fn a_busy_machine_has_no_faulty_path() {
        let lost = || PathProbe::ControlFailed { reason: "no answer".into() };
        let stalling = measured(4, |_, before| [lost(), passed(1), passed(FAST_BYTES_PER_S)][before].clone()).await;
        assert_eq!(stalling.faults(), BTreeMap::new());
        let starved = measured(4, |pair, _| passed(if pair.0 == "d-1" { 0 } else { FAST_BYTES_PER_S })).await;
        assert_eq!((starved.faults(), starved.paths.len()), (BTreeMap::new(), 12));
    }

    #[tokio::test]
    async fn a_probe_without_a_result_hides_no_fault_and_confirms_none() {
        let lost = || PathProbe::DataFailed { reason: "no answer".into() };
        for special in 0..TRIES {
            let twice = measured(4, |_, before| (before != special).then(lost)).await;
            assert_eq!(twice.faults().into_values().collect::<Vec<_>>(), [Fault::DataPort; 12]);

            let once = measured(4, |_, before| (before == special).then(lost)).await;
            assert_eq!(once.paths, BTreeMap::new());

            let well = measured(4, |_, before| (before == special).then(|| passed(FAST_BYTES_PER_S))).await;
            assert_eq!((well.faults(), well.paths.len()), (BTreeMap::new(), 12));
        }
    }

    #[tokio::test]
    async fn a_path_is_slow_beside_the_others_only_within_a_zone() {
        let rate = |pair: &Pair| if pair.0 == "d-1" { 12_000_000 } else { 400_000_000 };
        let mut probes = measured(7, |pair, _| passed(rate(pair))).await;
        assert_eq!(probes.faults().into_values().collect::<Vec<_>>(), [Fault::Slow; 6]);
        probes.zones.insert("d-1".into(), "far".into());
        assert_eq!(probes.faults(), BTreeMap::new());
    }
}
