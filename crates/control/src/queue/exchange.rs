//! What this gateway's queue tells the nodes, and hears from them. Through the nodes it learns of the other gateways' queues.

use std::collections::BTreeMap;
use std::time::Instant;

use millrace_cluster::cluster::Cluster;
use millrace_types::ids::{AttemptId, NodeId};
use millrace_types::message::{CacheUse, Frame, QueueReport, Work, WorkDetails};

use super::fair::{Reports, Tenant};
use crate::gateway::Gateway;

impl Gateway {
    /// Sends each node its reservations and the sessions that it must keep. One node passes on what the other gateways need.
    pub(super) fn report_queue(&self, now: Instant, cluster: &Cluster) {
        let (turns, mut tenants, mut reservations) = self.routing.queues.change(self.served.name(), |queue| {
            (queue.take_queued_turns(now), queue.take_tenant_uses(), queue.take_reservations(now))
        });
        let usable = || self.pool(cluster).filter(|node| self.nodes.is_usable(now, node));

        for turns in turns.chunks(CacheUse::TURNS_MAX) {
            if let Some(node) = usable().find(|node| self.nodes.cache(node).is_some()) {
                self.nodes.send_frame(&node.name, node.epoch, Frame::QueuedTurns(turns.to_vec()));
            }
        }

        let admitted = turns.iter().filter(|turn| !turn.is_held && !turn.rank.is_outside && turn.report.idle_us.is_none());
        let waiting_sessions = Vec::from_iter(admitted.map(|turn| (turn.report.owner, turn.report.turn.session)));
        for node in usable() {
            let report = QueueReport {
                reservations: reservations.remove(&node.node),
                tenants: std::mem::take(&mut tenants),
                waiting_sessions: waiting_sessions.clone(),
                weights: None,
            };
            if report != QueueReport::default() {
                self.nodes.send_frame(&node.name, node.epoch, Frame::QueueReport(report));
            }
        }
    }

    /// A node has reported turns of its model's sessions.
    pub(crate) fn hear_sessions(&self, now: Instant, node: NodeId, reports: Reports) {
        self.routing.reported_prompts.lock().hear(now, node, &reports.running);
        let served = self.cluster.read().node(node).and_then(|node| self.models.of_node(&node.model)).cloned();
        let Some(served) = served.filter(|_| self.has_queue()) else { return };
        let is_due = self.routing.queues.change(served.name(), |queue| {
            queue.hear_sessions(now, node, reports);
            queue.is_due(now)
        });
        if is_due && let Ok(bound) = self.bind(&served, None) {
            bound.update_queue(now);
        }
    }

    /// A node has reported its reservations, and what other gateways have charged.
    pub(crate) fn hear_work_details(&self, now: Instant, node: NodeId, details: WorkDetails) {
        let cluster = self.cluster.read();
        let served = cluster.node(node).and_then(|node| self.models.of_node(&node.model));
        let Some(served) = served.filter(|_| self.has_queue()) else { return };
        let mut names = BTreeMap::new();
        if !details.tenants.is_empty() {
            names.extend(cluster.policy().tenants().map(|(name, tenant)| (tenant.key.owner(), name)));
        }

        self.routing.queues.change(served.name(), |queue| {
            queue.hear_reservations(node, self.me, details.reservations);
            for (gateway, used) in details.tenants.into_iter().take(QueueReport::ENTRIES_MAX) {
                if let Some(name) = names.get(&used.owner) {
                    queue.hear_tenant_use(now, gateway, Tenant { name, weight: cluster.tenant_weight(name) }, used);
                }
            }
        });
    }

    /// A node has reported its work, which includes the KV transfers of `expected`. Requests that wait may fit now.
    pub(crate) fn heard_work(&self, now: Instant, node: Option<NodeId>, work: &Work, expected: &[AttemptId]) {
        self.registry.note_expected(expected);
        let free = node.and_then(|node| Some((node, self.nodes.free_blocks(now, self.cluster.read().node(node)?, work)?)));
        self.routing.queues.retry(now, free);
    }
}
