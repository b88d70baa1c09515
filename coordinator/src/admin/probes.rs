//! Orders nodes to probe one another, and to read their clocks. `millctl doctor` chooses the pairs and judges the results.
//!
//! A query has only names. The addresses are those in the log.

use std::time::{Duration, Instant};

use futures_util::future::{join, join_all};
use millrace_admin::Error;
use millrace_admin::health::PairFault;
use millrace_admin::probes::{self, NodeProbe, PassedPaths, ProbeQuery, ProbeResults};
use millrace_cluster::cluster::Node;
use millrace_types::message::{Frame, PROBE_MS_MAX, PathProbe, ProbeOrder, ProbeReport, ProbeTarget};

use super::awaited::ORDERS_MAX;
use super::{Admin, health};

const PATH_TIMEOUT: Duration = Duration::from_millis(PROBE_MS_MAX + 1_000);
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// What is kept of the reason that a node gives.
const REASON_CHARS_MAX: usize = 300;

impl Admin {
    pub(super) async fn probe(&self, query: &ProbeQuery) -> Result<ProbeResults, Error> {
        if query.nodes.len() + query.paths.len() > ORDERS_MAX {
            return Err(Error::usage(format!("a query may have {ORDERS_MAX} probes")));
        }
        let nodes = join_all(query.nodes.iter().map(|name| self.probe_node(name)));
        let paths = join_all(query.paths.iter().map(|(sender, receiver)| self.probe_path(sender, receiver)));
        let (nodes, paths) = join(nodes, paths).await;
        Ok(ProbeResults { nodes, paths })
    }

    /// Tells the router which pairs can connect again. A probe is too short to clear a pair that was slow for KV, or to close one.
    pub(super) fn note_probes(&self, results: &PassedPaths) {
        let gateway = self.dispatcher.gateway();
        let id = |name: &str| self.proposer.cluster.read().node_named(name).map(|node| node.node);
        for listed in gateway.failed_pairs(Instant::now()).into_iter().filter(|listed| listed.fault == PairFault::Unreachable) {
            if let Some((sender, receiver)) = results.passed.get(&(listed.from, listed.to))
                && let Some((sender, receiver)) = id(sender).zip(id(receiver))
            {
                gateway.note_probe(Instant::now(), sender, receiver, None);
            }
        }
    }

    /// Takes a report from the link of `node`. One that nobody waits for is dropped.
    pub(crate) fn probed(&self, node: &str, report: ProbeReport) {
        self.probes.answered(node, report.id, report);
    }

    async fn probe_node(&self, name: &str) -> Option<NodeProbe> {
        let began = Instant::now();
        let report = self.order_probe(&self.probing_member(name)?, None).await?;
        let error_ms = began.elapsed().as_millis() as i64 / 2 + 1;
        let skew_ms = i64::try_from(report.wall_ms).ok()?.saturating_sub(health::wall_ms() as i64 - error_ms);
        Some(NodeProbe { skew_ms, error_ms, certificate_until_s: report.certificate_until_s })
    }

    async fn probe_path(&self, sender: &str, receiver: &str) -> Option<probes::PathProbe> {
        let began = Instant::now();
        let Node { name, role, address, epoch, .. } = self.probing_member(receiver).filter(|_| sender != receiver)?;
        let report = self.order_probe(&self.probing_member(sender)?, Some(ProbeTarget { name, role, address })).await?;
        // A target that fell silent here too has stalled, whatever its path is like.
        let now = Instant::now();
        let seen = self.dispatcher.gateway().nodes.seen(now, receiver, epoch);
        let has_stalled = seen.is_none_or(|seen| !seen.usable() || seen.link_age < now - began);
        if has_stalled && !matches!(report.path, Some(PathProbe::Passed { .. })) {
            return None;
        }

        let shown = |reason: String| reason.replace(char::is_control, " ").chars().take(REASON_CHARS_MAX).collect::<String>();
        Some(match report.path? {
            PathProbe::ControlFailed(reason) => probes::PathProbe::ControlFailed { reason: shown(reason) },
            PathProbe::DataFailed(reason) => probes::PathProbe::DataFailed { reason: shown(reason) },
            PathProbe::Passed { bytes_per_s, sent_packets, lost_packets } => {
                probes::PathProbe::Passed { bytes_per_s, sent_packets, lost_packets }
            }
        })
    }

    /// The living member of that name.
    fn probing_member(&self, name: &str) -> Option<Node> {
        let node = self.proposer.cluster.read().node_named(name).cloned()?;
        (node.state.alive() && !crate::revocation::is_revoked(&node)).then_some(node)
    }

    async fn order_probe(&self, node: &Node, target: Option<ProbeTarget>) -> Option<ProbeReport> {
        let wait = if target.is_some() { PATH_TIMEOUT } else { NODE_TIMEOUT };
        let send = |id| self.proposer.nodes.send_frame(&node.name, node.epoch, Frame::Probe(ProbeOrder { id, target }));
        self.probes.ask(&node.name, wait, send).await
    }
}
