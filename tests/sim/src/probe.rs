//! After a run, when everything is at rest and whole again: requests that must be answered at once, at the first attempt. A node that was
//! left in a state which it cannot leave, with too few blocks or with credit that never comes, shows here.

use millrace_cluster::cluster::{LEASE_US, NodeState};
use millrace_control::leases::HEARING_WAIT_MAX;
use millrace_types::ids::NodeId;

use crate::event::{Client, Host};
use crate::gateway::End;
use crate::plan::REPLICAS;
use crate::world::World;

/// Requests that are sent, one after the other.
const PROBES: usize = 6;
/// Each must be whole within this, microseconds.
const PROBE_MAX_US: u64 = 10_000_000;
/// By then both ends of a link that was cut have noticed, microseconds.
const NOTICE_MAX_US: u64 = 3_000_000;
/// By then every replica has a new setting and a new heartbeat of each node, microseconds.
const SPREAD_US: u64 = 1_000_000;
/// Worlds that end with a lease expiry, in thousandths.
const EXPIRY_CHANCE: u64 = 125;
/// A node that is being drained stands still for so long, microseconds: else its answer ends before the drain is committed.
const DRAIN_PAUSE_US: u64 = 500_000;

impl World {
    /// Sends the probes.
    pub(crate) fn probe(&mut self) {
        (self.plan.split_bias, self.plan.whole) = (0, 0);
        self.run_for(NOTICE_MAX_US);
        self.probe_once(); // under the world's SLOs, which an idle cluster must not refuse for
        self.clear_slos();
        (self.plan.split_bias, self.plan.own_slo) = (1_000_000, 0); // a hand-over each time
        self.run_for(SPREAD_US);
        (0..PROBES).for_each(|_| self.probe_once());
        if self.random.chance(EXPIRY_CHANCE) {
            self.probe_lease_expiry();
        } else {
            self.probe_drain();
        }
    }

    /// Drains a node while it decodes; the answer must still be complete. Random drains seldom meet a running sequence.
    fn probe_drain(&mut self) {
        let id = self.ask(PROBE_MAX_US);
        while self.gateway.live.contains(&id) && self.gateway.requests[&id].decode_node().is_none() {
            self.step();
        }
        if let Some(name) = self.gateway.requests[&id].decode_node() {
            let host = self.host_named(name);
            self.hosts[host].paused = self.now.after(DRAIN_PAUSE_US);
            self.set_state(host, NodeState::Draining);
        }
        self.run_until_ended(id);
        self.come_to_rest();
    }

    /// Keeps a node down until its lease expires, then lets it join again. Random faults seldom outlast a lease under one leader.
    fn probe_lease_expiry(&mut self) {
        let host = self.random.between((REPLICAS as u64, self.hosts.len() as u64 - 1)) as Host;
        let (node, epoch) = self.hosts[host].node().and_then(|node| node.machine.joined()).expect("at rest every node has joined");
        if node.0 % 2 == 0 {
            return self.probe_forgetting(host, node);
        }
        self.hosts[host].process = None;
        self.lose_links(host);
        let expired_by = self.now.after(HEARING_WAIT_MAX.as_micros() as u64 + LEASE_US + NOTICE_MAX_US);
        while self.hosts[0].replica().is_some_and(|replica| replica.cluster().current(node, epoch).is_some()) {
            assert!(self.now < expired_by, "I6: node {node} is gone and its lease does not expire");
            self.step();
        }
        self.start(host);
        self.come_to_rest();
    }

    /// Stops a node until it is forgotten. The same process then joins under a new number, and the index must get its blocks again.
    fn probe_forgetting(&mut self, host: Host, node: NodeId) {
        let pause_us = LEASE_US + NOTICE_MAX_US + SPREAD_US;
        self.hosts[host].paused = self.now.after(pause_us);
        self.run_for(pause_us);
        let forgotten = self.hosts[0].replica().is_some_and(|replica| replica.cluster().node(node).is_none());
        assert!(forgotten, "I6: node {node} is long dead and still listed");
        self.run_for(NOTICE_MAX_US);
        self.come_to_rest();
        self.probe_once();
    }

    fn probe_once(&mut self) {
        let broken = self.gateway.broken.clone();
        let id = self.ask(PROBE_MAX_US);
        self.run_until_ended(id);
        assert_eq!(self.gateway.broken, broken, "I3: a calm cluster breaks an attempt");
        self.come_to_rest();
    }

    pub(crate) fn run_for(&mut self, duration_us: u64) {
        let until = self.now.after(duration_us);
        while self.now < until {
            self.step();
        }
    }

    fn run_until_ended(&mut self, id: Client) {
        while self.gateway.requests[&id].end.is_none() {
            self.step();
        }
        let request = &self.gateway.requests[&id];
        assert_ne!(request.end, Some(End::Refused), "I9: an idle cluster refuses for its SLO: {request:?}");
        assert_eq!(request.end, Some(End::Whole), "I3: a calm cluster does not answer: {request:?}");
    }
}
