//! What an operator does, and what must hold meanwhile.
//!
//! - I26: routine work fails no request, and a rollout keeps half of each pool serving.
//! - I27: a process is ready, and a request waits, only if the request would be served, and by the chosen weights.
//! - I28: a slow or starved coordinator does no more harm than a dead one.
//! - I29: a session's place ends with its requests.

use std::future::Future;
use std::task::{Context, Waker};
use std::time::Duration;

use millrace_cluster::cluster::weights::Choice;
use millrace_cluster::cluster::{Command, Entry, NodeState};
use millrace_control::failover::State;
use millrace_control::leases::HEARING_WAIT_MAX;
use millrace_log::Change;
use millrace_types::message::Role;

use super::rollout::Rollout;
use super::{Host, MAIN, NEW, OLD, SECOND_US, STEP_US, Shape, VOTERS, WRONG, World};
use crate::event::ReplicaEvent;

/// Runs one world of a kind, and panics if an invariant does not hold.
pub type Scenario = fn(u64);

/// Every kind, with its name. Six seeds cover the variants of each.
pub const SCENARIOS: [(&str, Scenario); 18] = [
    ("rollout", rollout),
    ("rollout without a GPU", rollout_without_a_gpu),
    ("rollout without a spare", rollout_without_a_spare),
    ("wrong weights", wrong_weights),
    ("restart beside a trial", restart_beside_a_trial),
    ("switch and power loss", switch_and_power_loss),
    ("slow syncs", slow_syncs),
    ("slow quorum", slow_quorum),
    ("hung disk", hung_disk),
    ("starved leader", starved_leader),
    ("learner without a quorum", learner_without_a_quorum),
    ("stalls", stalls),
    ("drain", drain),
    ("pools at unlike speeds", pools_at_unlike_speeds),
    ("pool without a GPU", pool_without_a_gpu),
    ("adapter and replay", super::adapter_and_replay),
    ("adapter in a rollout", super::adapter_in_a_rollout),
    ("usage and restarts", super::usage_and_restarts),
];

/// As the chart installs it.
const fn chart(seed: u64) -> Shape {
    Shape {
        nodes: 4 + seed as usize % 3,
        prefill_nodes: 0,
        has_other_model: seed.is_multiple_of(3),
        has_files: seed.is_multiple_of(2),
        follows_rollouts: !seed.is_multiple_of(2),
        weights_timeout_s: 0,
    }
}

pub(super) const fn small(seed: u64) -> Shape {
    Shape { nodes: 2, ..chart(seed) }
}

impl World {
    /// The weights that the log has chosen, as each coordinator has applied it.
    fn chosen_weights(&self) -> Vec<Vec<Choice>> {
        self.coordinators().map(|process| process.replica.cluster().weights_choices().to_vec()).collect()
    }

    pub(super) fn ready_pods(&self, weights: u8) -> usize {
        self.pods.iter().filter(|pod| pod.is_ready() && pod.weights() == weights).count()
    }

    /// `millctl nodes drain` or `uncordon`.
    fn set_state(&mut self, name: &str, state: NodeState) {
        let replica = &self.coordinators().next().expect("a coordinator runs").replica;
        let node = replica.cluster().node_named(name).expect("the node is a member").node;
        self.push(0, ReplicaEvent::Propose(Entry::Command(Command::SetState { node, state })));
        self.run_for(1.0);
    }

    fn kill_pods(&mut self, weights: u8) {
        self.pods.iter_mut().filter(|pod| pod.weights() == weights).for_each(|pod| pod.has_exited = true);
    }
}

/// A Helm upgrade to new weights, whose pods load faster or slower than the coordinators roll.
pub fn rollout(seed: u64) {
    let mut world = World::new(seed, chart(seed));
    let load_s = [16, 2][seed as usize / 2 % 2];
    let mut rollout = Rollout::new(&world, NEW, NEW, Some(load_s * SECOND_US));
    world.run_with(20.0 + (world.shape.nodes as u64 * load_s) as f64, |world| rollout.step(world));

    let pods = (world.ready_pods(OLD), world.ready_pods(NEW));
    assert_eq!((pods, world.served_by), ((0, world.shape.nodes), NEW), "I26: a rollout does not end");
}

/// The same, but the first new pod stays pending.
pub fn rollout_without_a_gpu(seed: u64) {
    let mut world = World::new(seed, chart(seed));
    let mut rollout = Rollout::new(&world, NEW, NEW, None);
    world.run_with(25.0, |world| rollout.step(world));
    assert_eq!((world.ready_pods(OLD), world.served_by), (world.shape.nodes, OLD), "I26: the old weights stop serving");
}

/// The only pod stops before its successor starts, as in a StatefulSet. No gateway is ready in between.
pub fn rollout_without_a_spare(seed: u64) {
    let mut world =
        World::new(seed, Shape { nodes: 1, has_other_model: false, has_files: false, follows_rollouts: true, ..chart(seed) });
    let mut rollout = Rollout::new(&world, NEW, NEW, None);
    world.may_fail.push(MAIN);
    // Requests wait while the coordinators restart.
    world.wait_max += Duration::from_secs(20);
    rollout.roll_coordinators(&mut world);
    world.pods[0].terminate();
    world.add_pod(MAIN, NEW, (2 + seed % 6) * SECOND_US);

    world.run_with(30.0, |world| rollout.roll_coordinators(world));
    assert_eq!((world.ready_pods(NEW), world.served_by), (1, NEW), "I26: a rollout does not end");
}

/// Two pools, of which either may be the larger.
fn two_pools(seed: u64) -> (World, Role) {
    let (prefill_nodes, nodes, slow) = [(4, 2, Role::Decode), (1, 4, Role::Prefill), (1, 1, Role::Decode)][seed as usize % 3];
    (World::new(seed, Shape { nodes, prefill_nodes, ..chart(seed) }), slow)
}

/// One pool's pods take six times as long to load as the other's.
pub fn pools_at_unlike_speeds(seed: u64) {
    let (mut world, slow) = two_pools(seed);
    let mut rollout = Rollout::new(&world, NEW, NEW, Some(4 * SECOND_US));
    rollout.other_pace = Some((slow, Some(24 * SECOND_US)));
    world.run_with(70.0, |world| rollout.step(world));

    let pods = (world.ready_pods(OLD), world.ready_pods(NEW));
    assert_eq!((pods, world.served_by), ((0, world.shape.nodes + world.shape.prefill_nodes), NEW), "I26: a rollout does not end");
}

/// One pool's first new pod stays pending.
pub fn pool_without_a_gpu(seed: u64) {
    let (mut world, stuck) = two_pools(seed);
    let mut rollout = Rollout::new(&world, NEW, NEW, Some(2 * SECOND_US));
    rollout.other_pace = Some((stuck, None));
    world.run_with(30.0, |world| {
        rollout.step(world);
        assert_eq!(world.served_by, OLD, "I26: weights that lack a role serve");
    });
}

/// The new pods have weights that no coordinator was given. Later the old pods die.
pub fn wrong_weights(seed: u64) {
    let mut world = World::new(seed, chart(seed));
    let chosen = world.chosen_weights();
    let mut rollout = Rollout::new(&world, OLD, WRONG, Some(2 * SECOND_US));
    world.run_with(20.0, |world| {
        rollout.step(world);
        assert_eq!(world.ready_pods(WRONG), 0, "I27: a node with wrong weights is ready");
    });

    world.may_fail.push(MAIN);
    world.kill_pods(OLD);
    world.run_for(2.0);
    let has_other_model = world.shape.has_other_model;
    world.run_with(20.0, |world| {
        let is_right = (0..VOTERS).all(|host| world.probe(host).is_well() == has_other_model);
        assert!(is_right, "I27: readiness does not follow the models that can be served");
    });
    assert!(world.failures > 0 && world.served_by == OLD, "I27: wrong weights serve");
    assert_eq!(world.chosen_weights(), chosen, "I27: wrong weights have changed the log");
}

/// Coordinators without weights, as the chart starts them or without a `--rollout`.
const fn weightless(seed: u64) -> Shape {
    Shape { has_files: false, follows_rollouts: seed % 4 < 2, ..small(seed) }
}

/// The only node of the serving weights restarts or dies beside a trial, and a coordinator restarts meanwhile.
pub fn restart_beside_a_trial(seed: u64) {
    let mut world = World::new(seed, Shape { nodes: 1, weights_timeout_s: 30 * (seed % 2), ..weightless(seed) });
    let keeps_weights = |world: &mut World| assert_eq!(world.served_by, OLD, "I27: a trial node serves");
    world.add_pod(MAIN, NEW, 0);
    world.run_with(3.0, keeps_weights);

    if world.shape.weights_timeout_s == 0 {
        world.may_fail.push(MAIN);
    }
    if seed.is_multiple_of(4) {
        world.kill_pods(OLD);
        world.wait_max += HEARING_WAIT_MAX;
    } else {
        world.pods[0].terminate();
    }
    world.add_pod(MAIN, OLD, 15 * SECOND_US);
    world.run_with(8.0, keeps_weights);
    world.kill(seed as usize % VOTERS, Some(SECOND_US));
    world.run_with(12.0, keeps_weights);

    world.may_fail.clear();
    world.run_with(5.0, keeps_weights);
}

/// The operator switches to weights with fewer nodes. Then all machines lose power, and the former weights return first.
pub fn switch_and_power_loss(seed: u64) {
    let mut world = World::new(seed, small(seed));
    world.add_pod(MAIN, NEW, 0);
    world.run_for(2.0);
    let entry = world.coordinators().next().expect("it runs").replica.gateway.models.first().switch_to([NEW; 32]);
    world.push(0, ReplicaEvent::Propose(entry));
    world.run_for(3.0);
    assert_eq!((world.served_by, world.ready_pods(NEW)), (NEW, 1), "I27: a switch has no effect");

    world.may_fail.extend([MAIN, super::OTHER]);
    (0..VOTERS).for_each(|host| world.kill(host, Some(SECOND_US)));
    [OLD, NEW].into_iter().for_each(|weights| world.kill_pods(weights));
    for (weights, load_s) in [(OLD, 2), (OLD, 2), (NEW, 25)] {
        world.add_pod(MAIN, weights, load_s * SECOND_US);
    }
    // Until the leases of the lost nodes end, no gateway can know that they are lost.
    world.wait_max += HEARING_WAIT_MAX;
    let keeps_choice = |world: &mut World| assert_eq!(world.served_by, NEW, "I27: the operator's choice is lost");
    world.run_with(28.0, keeps_choice);
    world.may_fail.clear();
    world.run_with(4.0, keeps_choice);
}

/// The operator drains the serving weights node by node, beside others that stand by, and then readmits them.
pub fn drain(seed: u64) {
    let mut world = World::new(seed, weightless(seed));
    let keeps_weights = |world: &mut World| assert_eq!(world.served_by, OLD, "I27: a drain changes the weights");
    let serving = world.pods.iter().filter(|pod| pod.weights() == OLD);
    let names = Vec::from_iter(serving.map(|pod| pod.join.name.clone()));
    for _ in &names {
        world.add_pod(MAIN, NEW, 0);
    }
    world.run_with(3.0, keeps_weights);

    world.may_fail.push(MAIN);
    for name in &names {
        world.set_state(name, NodeState::Draining);
        world.run_with(2.0, keeps_weights);
    }
    world.run_with(10.0, keeps_weights);
    assert!(world.failures > 0, "I27: requests are not refused while the serving weights have no node");

    for name in &names {
        world.set_state(name, NodeState::Up);
    }
    world.may_fail.clear();
    world.run_with(5.0, keeps_weights);
}

/// Every sync takes 0.7 s, or one in ten takes 1.5 s.
pub fn slow_syncs(seed: u64) {
    let mut world = World::new(seed, small(seed));
    let leader = world.leader();
    for host in &mut world.hosts {
        host.slow_syncs = [(1000, 700), (100, 1500)][seed as usize % 2];
    }
    world.run_with(40.0, |world| assert_eq!(world.leader(), leader, "I28: a slow sync causes an election"));

    let (host, _) = leader.expect("the cluster has served");
    world.kill(host, None);
    world.run_for(20.0);
    assert!(world.leader().is_some(), "I28: coordinators with slow disks elect no leader");
}

/// The links between the coordinators become too slow for a read, but not for heartbeats.
pub fn slow_quorum(seed: u64) {
    let mut world = World::new(seed, small(seed));
    world.run_with(2.0, |world| world.raft_delay_us += STEP_US / 10);
    world.run_for(15.0);
    assert!((0..VOTERS).all(|host| world.probe(host) == State::Stale), "I28: a gateway that nothing confirms is not stale");
}

/// The disk of the leader or of a follower hangs.
pub fn hung_disk(seed: u64) {
    let mut world = World::new(seed, small(seed));
    let (leader, _) = world.leader().expect("the cluster has served");
    let hung = (leader + usize::from(seed.is_multiple_of(2))) % VOTERS;
    world.hosts[hung].slow_syncs = (1000, 20_000);
    world.run_for(6.0);
    assert!(world.leader().is_some_and(|(host, _)| host != hung), "I28: a leader whose disk hangs does not give way");

    world.run_for(6.0);
    assert_eq!(world.probe(hung), State::Unready, "I28: a gateway that lags is ready");
    world.hosts[hung].slow_syncs = (0, 0);
    world.run_for(14.0);
    assert_eq!(world.probe(hung), State::Ready, "I28: a gateway does not recover with its disk");
}

/// The leader runs for one step in every 150 or 250 ms. When it dies, it is replaced in time.
pub fn starved_leader(seed: u64) {
    let mut world = World::new(seed, small(seed));
    let leader = world.leader();
    let (host, _) = leader.expect("the cluster has served");
    let period_us = [150_000, 250_000][seed as usize % 2];
    world.run_with(10.0, |world| {
        if world.now >= world.hosts[host].stall.end {
            world.stall(host, period_us);
        }
        assert_eq!(world.leader(), leader, "I28: a starved leader is replaced");
    });

    world.kill(host, None);
    // A tie costs a second election.
    world.run_for(2.0);
    assert!(world.leader().is_some(), "I28: a dead leader is not replaced in time");
}

/// Two of three voters die.
pub fn learner_without_a_quorum(seed: u64) {
    let mut world = World::new(seed, small(seed));
    let (leader, _) = world.leader().expect("the cluster has served");
    let log = world.hosts[leader].process.as_ref().expect("it leads").replica.log().clone();
    let change = log.change(Change::AddLearner(VOTERS as u64 + 1), log.status().members_index, Vec::new());
    // The first poll hands it to the log.
    assert!(std::pin::pin!(change).poll(&mut Context::from_waker(Waker::noop())).is_pending());
    world.hosts.push(Host { weights: OLD, starts: Some(world.now), ..Host::default() });
    world.run_for(5.0);
    assert_eq!(world.probe(VOTERS), State::Ready, "I28: a learner does not serve");

    world.kill(leader, None);
    world.kill((leader + 1) % VOTERS, None);
    world.run_for(2.0);
    world.run_with(15.0, |world| {
        let status = world.hosts[VOTERS].process.as_ref().expect("it runs").replica.status();
        assert_eq!((status.leader, world.probe(VOTERS)), (None, State::Stale), "I28: a learner keeps a silent leader");
    });
}

/// One gateway stalls so often that it is always recovering. Sessions have two requests at once, there or after a move by the proxy.
pub fn stalls(seed: u64) {
    let mut world = World::new(seed, small(seed));
    let host = seed as usize % VOTERS;
    let stall = |world: &mut World| {
        if world.now.0.is_multiple_of(5 * SECOND_US / 2) {
            world.stall(host, [800_000, 1_400_000][seed as usize % 2]);
        }
    };
    world.run_with(20.0, stall);

    world.are_agents_active = false;
    for agent in [1, 1, 2, 2] {
        world.send_turn(agent, Some(host));
    }
    world.run_with(30.0, stall);
    for process in world.coordinators() {
        let queues = process.replica.gateway.queue_stats(world.clock());
        assert!(queues[MAIN].sessions.cluster_active == 0, "I29: sessions that have ended are in a working set");
    }
}
