//! A Helm upgrade. The chart's StatefulSet of coordinators and its Deployment of nodes roll at once, each paced by readiness alone.

use millrace_core::ids::Time;

use super::pod::Pod;
use super::{MAIN, SECOND_US, VOTERS, World};

pub struct Rollout {
    /// The weights of the new coordinators and of the new pods.
    pub files: Option<u8>,
    pub weights: u8,
    /// How long a new pod takes to load, at most. Without a free GPU it never does.
    pub load_us: Option<u64>,
    /// The coordinators that have yet to restart, the highest first.
    old_hosts: usize,
    /// When every ready gateway last had half of the pool.
    had_capacity: Time,
}

impl Rollout {
    pub const fn new(now: Time, files: Option<u8>, weights: u8, load_us: Option<u64>) -> Self {
        Self { files, weights, load_us, old_hosts: VOTERS, had_capacity: now }
    }

    pub fn step(&mut self, world: &mut World) {
        self.roll_coordinators(world);
        self.roll_pods(world);
        self.check_capacity(world);
    }

    fn roll_coordinators(&mut self, world: &mut World) {
        // Kubernetes probes once a second.
        let are_ready = world.now.0.is_multiple_of(SECOND_US) && (0..VOTERS).all(|host| world.probe(host).is_well());
        if self.old_hosts > 0 && are_ready {
            self.old_hosts -= 1;
            world.hosts[self.old_hosts].files = self.files;
            let down_us = world.random.between((SECOND_US / 2, 3 * SECOND_US));
            world.kill(self.old_hosts, Some(down_us));
        }
    }

    /// `maxSurge: 1` and `maxUnavailable: 0`.
    fn roll_pods(&self, world: &mut World) {
        let counts = |pod: &Pod| pod.join.model.name == MAIN && !pod.is_terminating && !pod.has_exited;
        let pods = || world.pods.iter().filter(|pod| counts(pod));
        let replicas = world.shape.nodes;
        let may_add = pods().count() <= replicas && pods().filter(|pod| pod.weights() == self.weights).count() < replicas;
        let may_stop = pods().filter(|pod| pod.is_ready()).count() > replicas;

        if may_add {
            let load_us = self.load_us.map_or(u64::MAX, |most_us| world.random.between((most_us / 2, most_us)));
            world.add_pod(MAIN, self.weights, load_us);
        } else if may_stop && let Some(old) = world.pods.iter_mut().find(|pod| counts(pod) && pod.weights() != self.weights) {
            old.terminate();
        }
    }

    /// I26, for capacity. A switch, or a coordinator's declaration after its start, may take an election.
    fn check_capacity(&mut self, world: &World) {
        let clock = world.clock();
        let ready = world.coordinators().filter(|process| process.probe(clock).is_well()).map(|process| &process.replica.gateway);
        let fewest = ready.map(|gateway| gateway.usable_nodes(clock, gateway.models.first()).len()).min().unwrap_or(0);
        if 2 * fewest >= world.shape.nodes {
            self.had_capacity = world.now;
        }
        let is_in_time = world.now.since(self.had_capacity) < 3 * SECOND_US / 2;
        assert!(is_in_time, "I26: at {:?} only {fewest} of {} nodes serve", world.now, world.shape.nodes);
    }
}
