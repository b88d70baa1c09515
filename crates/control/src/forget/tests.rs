//! A leader and its nodes, a second at a time.

use millrace_cluster::cluster::Answer;
use millrace_types::layout::{KvDtype, KvLayout, KvParts};
use millrace_types::message::{Join, Load, ModelIdentity, NodeReport, Role};

use super::*;
use crate::nodes::LinkId;

struct World {
    leader: Forgetting,
    now: Instant,
    running: Vec<(&'static str, LinkId, (NodeId, Epoch))>,
}

impl World {
    fn with(names: &[&'static str]) -> Self {
        let leader = Forgetting::new(SharedCluster::default(), Arc::default(), Retention::default());
        let mut world = Self { leader, now: Instant::now(), running: Vec::new() };
        world.pass(1);
        for name in names {
            world.start(name);
        }
        world
    }

    fn apply(&self, command: &Command) -> Answer {
        let mut cluster = self.leader.cluster.write();
        let index = cluster.applied() + 1;
        cluster.apply_entry(index, &command.clone().into())
    }

    /// A name that begins with `p` is a prefill node's.
    fn start(&mut self, name: &'static str) -> (NodeId, Epoch) {
        self.now += Duration::from_millis(10);
        let layout =
            KvLayout { layers: 2, parts: KvParts::KeysValues, kv_heads: 1, head_dim: 8, block_tokens: 16, dtype: KvDtype::F32 };
        let model = ModelIdentity { name: "m".into(), weights: [1; 32], tokenizer: [2; 32], layout };
        let role = if name.starts_with('p') { Role::Prefill } else { Role::Decode };
        let instance = self.leader.cluster.read().applied().into();
        let join = Join { name: name.into(), role, address: "127.0.0.1:9".into(), instance, pid: 1, model, slots: 4 };
        let Answer::Joined { node, epoch } = self.apply(&Command::Join(join)) else { panic!("joined") };
        let link = self.leader.nodes.connect(self.now, name, instance, Arc::new(|_| true));
        self.leader.nodes.joined(name, link, (node, epoch));
        self.running.push((name, link, (node, epoch)));
        self.heartbeats();
        (node, epoch)
    }

    fn heartbeats(&mut self) {
        self.now += Duration::from_millis(10);
        self.running.iter().for_each(|(name, link, who)| {
            self.leader.nodes.reported(self.now, name, *link, NodeReport::new(*who, Role::Decode, Load::default()))
        });
    }

    fn kill(&mut self, name: &str) -> (NodeId, Epoch) {
        self.running.remove(self.running.iter().position(|(running, ..)| *running == name).unwrap()).2
    }

    fn pass(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.now += Duration::from_secs(1);
            self.heartbeats();
            self.apply(&Command::Renew { elapsed_us: 1_000_000, nodes: self.running.iter().map(|(.., who)| *who).collect() });
            for command in self.leader.due(self.now) {
                assert_eq!(self.apply(&command), Answer::Done);
            }
        }
        self.leader.cluster.read().check();
    }

    fn listed(&self) -> String {
        let cluster = self.leader.cluster.read();
        cluster.nodes().map(|node| format!("{} {}", node.name, node.state.as_str())).collect::<Vec<_>>().join(", ")
    }
}

#[test]
fn a_node_that_left_is_listed_for_a_minute_and_a_dead_one_for_an_hour() {
    let mut world = World::with(&["d1", "d2", "d3"]);
    let (node, epoch) = world.kill("d1");
    world.apply(&Command::Leave { node, epoch });
    world.kill("d2");
    world.pass(59);
    assert_eq!(world.listed(), "d1 left, d2 dead, d3 up", "d3 came just before d2 died, and replaces nothing");
    world.pass(1);
    assert_eq!(world.listed(), "d2 dead, d3 up");
    world.pass(3539);
    assert_eq!(world.listed(), "d2 dead, d3 up");
    world.pass(1);
    assert_eq!(world.listed(), "d3 up");
}

#[test]
fn a_new_name_replaces_one_dead_node_of_its_role_however_soon_it_comes() {
    for seconds in [0, 3, 900] {
        let mut world = World::with(&["d1", "d2", "p1"]);
        world.pass(2);
        for name in ["d1", "d2", "p1"] {
            world.kill(name);
        }
        world.pass(seconds);
        world.start("d3");
        world.pass(30);
        assert_eq!(world.listed(), "d2 dead, p1 dead, d3 up", "after {seconds} s");
    }
}

#[test]
fn neither_a_restart_nor_a_new_leader_looks_like_a_replacement() {
    let mut world = World::with(&["d1", "d2"]);
    world.pass(2);
    for name in ["d1", "d2"] {
        world.kill(name);
    }
    world.pass(10);
    world.start("d2");
    world.pass(10);
    world.leader = Forgetting::new(world.leader.cluster.clone(), Arc::default(), Retention::default());
    world.pass(10);
    assert_eq!(world.listed(), "d1 dead, d2 up");
}

#[test]
fn a_cordon_is_never_forgotten() {
    let mut world = World::with(&["d1"]);
    let (node, _) = world.kill("d1");
    world.apply(&Command::SetState { node, state: NodeState::Cordoned });
    world.pass(10);
    world.start("d2");
    world.pass(4000);
    assert_eq!(world.listed(), "d1 dead, d2 up");
}

#[test]
fn a_forgotten_node_returns_with_a_new_number_and_epoch_and_a_late_command_does_not_touch_it() {
    let mut world = World::with(&["d1"]);
    let old = world.kill("d1");
    world.pass(3600);
    assert_eq!(world.listed(), "");
    let new = world.start("d1");
    assert!(new.0 > old.0 && new.1 > old.1, "{old:?} {new:?}");
    for node in [old.0, new.0] {
        assert!(matches!(world.apply(&Command::Forget { node }), Answer::Refused(_)));
    }
    assert_eq!(world.listed(), "d1 up");
}
