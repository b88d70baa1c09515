//! Which nodes the leader takes off the node list: those that left, those that died and were replaced, and those long dead.
//!
//! An orchestrator gives each replacement a new name, so without this rule every rollout would lengthen the list, and one lost pod would
//! leave the cluster degraded for ever. It proposes the command of `millctl nodes forget`, which the log
//! refuses for a node that is back. Nothing is lost with the name: the KV index drops a node's blocks when its lease ends, and a node that
//! returns joins with a new number and epoch and publishes its disk again. A cordon must outlive its process, so a cordoned node stays.

use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_cluster::cluster::{Cluster, Command, LEASE_US, Node, NodeState};
use millrace_types::ids::{Epoch, NodeId};
use tracing::info;

use crate::SharedCluster;
use crate::nodes::Nodes;

/// Commands after one renewal, so that the next one is not late.
const COMMANDS_MAX: usize = 8;
/// Log time for which a new node may turn out to be a replacement: its predecessor's lease has to end first.
const ARRIVAL_US: u64 = 2 * LEASE_US;

/// Log time for which a node stays listed after it was last heard.
#[derive(Clone, Copy, Debug)]
pub struct Retention {
    pub left_us: u64,
    /// Unless it is replaced.
    pub dead_us: u64,
}

impl Default for Retention {
    fn default() -> Self {
        Self { left_us: 60_000_000, dead_us: 3_600_000_000 }
    }
}

/// A node that joined under a name that was not listed, and has replaced no other yet.
struct Arrival {
    node: NodeId,
    linked: Instant,
    /// It joined at this log time or later.
    since_us: u64,
}

/// The leader's state. A new leader does not know when nodes arrived before its term, and waits for [`Retention::dead_us`] instead.
pub struct Forgetting {
    cluster: SharedCluster,
    nodes: Arc<Nodes>,
    retention: Retention,
    /// The highest node number so far, and the log time of the last look.
    looked: Option<(NodeId, u64)>,
    arrivals: Vec<Arrival>,
    replaced: Vec<(NodeId, Epoch)>,
}

impl Forgetting {
    /// The state of a replica that does not lead yet.
    pub fn new(cluster: SharedCluster, nodes: Arc<Nodes>, retention: Retention) -> Self {
        Self { cluster, nodes, retention, looked: None, arrivals: Vec::new(), replaced: Vec::new() }
    }

    /// This replica is not the leader.
    pub fn follow(&mut self) {
        self.looked = None;
    }

    /// The commands to propose. Call it when a renewal has been applied: the state is current then.
    pub fn due(&mut self, now: Instant) -> Vec<Command> {
        let cluster = self.cluster.clone();
        let cluster = cluster.read();
        self.note_arrivals(now, &cluster);
        self.note_replaced(now, &cluster);
        let due = cluster.nodes().filter_map(|node| Some((node, self.reason(&cluster, node)?))).take(COMMANDS_MAX);
        due.map(|(node, reason)| {
            info!(target: "coordinator::duties", node = node.name, reason, "forgetting a node");
            Command::Forget { node: node.node }
        })
        .collect()
    }

    fn note_arrivals(&mut self, now: Instant, cluster: &Cluster) {
        let newest = cluster.nodes().map(|node| node.node).chain(self.looked.map(|(newest, _)| newest)).max().unwrap_or_default();
        let Some((known, since_us)) = self.looked.replace((newest, cluster.now_us())) else { return };
        for node in cluster.nodes().filter(|node| node.node > known) {
            let age = self.nodes.seen(now, &node.name, node.epoch).map_or(Duration::ZERO, |seen| seen.link_age);
            self.arrivals.push(Arrival { node: node.node, linked: now.checked_sub(age).unwrap_or(now), since_us });
        }
        self.arrivals.retain(|arrival| cluster.now_us() <= arrival.since_us.saturating_add(ARRIVAL_US));
    }

    /// Each arrival replaces one dead node at most.
    fn note_replaced(&mut self, now: Instant, cluster: &Cluster) {
        self.replaced.retain(|(id, epoch)| cluster.node(*id).is_some_and(|node| node.epoch == *epoch));
        for dead in cluster.nodes().filter(|node| node.state == NodeState::Dead && !node.cordoned) {
            let replaces = |arrival: &Arrival| {
                let alike = |new: &Node| new.state.alive() && new.role == dead.role && new.model.name == dead.model.name;
                cluster.node(arrival.node).is_some_and(alike) && self.came_after(now, arrival, dead)
            };
            if !self.replaced.contains(&(dead.node, dead.epoch))
                && let Some(arrival) = self.arrivals.iter().position(replaces)
            {
                self.arrivals.remove(arrival);
                self.replaced.push((dead.node, dead.epoch));
            }
        }
    }

    /// Whether it came after `dead` was last heard. Log time moves in steps of a second, and a replacement can be quicker.
    fn came_after(&self, now: Instant, arrival: &Arrival, dead: &Node) -> bool {
        let silent = self.nodes.seen(now, &dead.name, dead.epoch).map(|seen| seen.silent);
        arrival.since_us > renewed_us(dead) || silent.is_some_and(|silent| silent > now.saturating_duration_since(arrival.linked))
    }

    fn reason(&self, cluster: &Cluster, node: &Node) -> Option<&'static str> {
        let gone_us = cluster.now_us().saturating_sub(renewed_us(node));
        match node.state {
            _ if node.cordoned => None,
            NodeState::Left if gone_us >= self.retention.left_us => Some("it left"),
            NodeState::Dead if self.replaced.contains(&(node.node, node.epoch)) => Some("it died and was replaced"),
            NodeState::Dead if gone_us >= self.retention.dead_us => Some("it died and has not come back"),
            _ => None,
        }
    }
}

/// Log time of its last renewal.
fn renewed_us(node: &Node) -> u64 {
    node.lease_until_us.saturating_sub(LEASE_US)
}

#[cfg(test)]
mod tests;
