//! A Helm upgrade. The chart's StatefulSet of coordinators and its Deployment for each role roll at once, each paced by readiness alone.

use millrace_types::ids::Time;
use millrace_types::message::Role;

use super::pod::Pod;
use super::{MAIN, SECOND_US, VOTERS, World};

pub struct Rollout {
    /// The weights of the new coordinators and of the new pods.
    pub ordered: u8,
    pub weights: u8,
    /// How long a new pod takes to load, at most. Without a free GPU it never does.
    pub load_us: Option<u64>,
    /// The role whose pods have this time instead.
    pub other_pace: Option<(Role, Option<u64>)>,
    /// The pods that are replaced.
    old_pods: usize,
    /// The coordinators that have yet to restart, the highest first.
    old_hosts: usize,
    /// When every ready gateway last had half of each pool.
    had_capacity: Time,
}

impl Rollout {
    pub const fn new(world: &World, ordered: u8, weights: u8, load_us: Option<u64>) -> Self {
        Self { ordered, weights, load_us, other_pace: None, old_pods: world.pods.len(), old_hosts: VOTERS, had_capacity: world.now }
    }

    pub fn step(&mut self, world: &mut World) {
        self.roll_coordinators(world);
        self.roll_pods(world, Role::Prefill);
        self.roll_pods(world, Role::Decode);
        self.check_capacity(world);
    }

    pub fn roll_coordinators(&mut self, world: &mut World) {
        // Kubernetes probes once a second.
        let are_ready = world.now.0.is_multiple_of(SECOND_US) && (0..VOTERS).all(|host| world.probe(host).is_well());
        if self.old_hosts > 0 && are_ready {
            self.old_hosts -= 1;
            world.hosts[self.old_hosts].weights = self.ordered;
            let down_us = world.random.between((SECOND_US / 2, 3 * SECOND_US));
            world.kill(self.old_hosts, Some(down_us));
        }
    }

    /// `maxSurge: 1` and `maxUnavailable: 0`.
    fn roll_pods(&self, world: &mut World, role: Role) {
        let counts = |pod: &Pod| pod.join.model.name == MAIN && pod.join.role == role && !pod.is_terminating && !pod.has_exited;
        let pods = || world.pods.iter().filter(|pod| counts(pod));
        let replicas = world.shape.replicas(role);
        let new_pods = world.pods[self.old_pods..].iter().filter(|pod| counts(pod)).count();
        let may_add = pods().count() <= replicas && new_pods < replicas;
        let may_stop = pods().filter(|pod| pod.is_ready()).count() > replicas;

        if may_add {
            let most_us = self.other_pace.filter(|(other, _)| *other == role).map_or(self.load_us, |(_, most_us)| most_us);
            let load_us = most_us.map_or(u64::MAX, |most_us| world.random.between((most_us / 2, most_us)));
            world.add_pod_as(role, MAIN, self.weights, load_us);
        } else if may_stop && let Some(old) = world.pods[..self.old_pods].iter_mut().find(|pod| counts(pod)) {
            old.terminate();
        }
    }

    /// I26, for capacity. A switch, or a coordinator's declaration after its start, may take an election.
    fn check_capacity(&mut self, world: &World) {
        let clock = world.clock();
        let ready = world.coordinators().filter(|process| process.probe(clock).is_well()).map(|process| &process.replica.gateway);
        let pools = Vec::from_iter(ready.map(|gateway| gateway.usable_nodes(clock, gateway.models.first())));
        let fewest = |role| pools.iter().map(|nodes| nodes.iter().filter(|node| node.role == role).count()).min().unwrap_or(0);
        let Some(role) = [Role::Prefill, Role::Decode].into_iter().find(|role| 2 * fewest(*role) < world.shape.replicas(*role))
        else {
            self.had_capacity = world.now;
            return;
        };

        let is_in_time = world.now.since(self.had_capacity) < 3 * SECOND_US / 2;
        assert!(is_in_time, "I26: at {:?} only {} of {} {role:?} nodes serve", world.now, fewest(role), world.shape.replicas(role));
    }
}
