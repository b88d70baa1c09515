//! Joins, binding, placement and migration with nodes of several models.

use millrace_cluster::cluster::{Answer, Command, Entry, NodeState};
use millrace_types::identity::TenantKey;
use millrace_types::ids::{NodeId, ReplicaId, RequestId};
use millrace_types::layout::{KvDtype, KvLayout, KvParts};
use millrace_types::message::{Frame, Join, Load, NodeReport, Role, StoreLoad, TierLoad};

use super::*;
use crate::decisions::Decisions;
use crate::join;
use crate::request::RequestState;
use crate::routing::Routing;
use crate::types::{DEFAULT_TENANT, RequestSpec, SubmitError};

const CONFIG: u8 = 100;

fn model(name: &str, weights: u8) -> ModelIdentity {
    let layout =
        KvLayout { layers: 2, parts: KvParts::KeysValues, kv_heads: 1, head_dim: 8, block_tokens: 16, dtype: KvDtype::F32 };
    ModelIdentity { name: name.into(), weights: [weights; 32], tokenizer: [2; 32], layout }
}

fn local(name: &str, weights: u8) -> Served {
    Served::new(model(name, weights), Weights::Local)
}

fn weightless(name: &str) -> Served {
    Served::new(model(name, CONFIG), Weights::Nodes)
}

fn joining(name: &str, model: ModelIdentity) -> Join {
    Join { name: name.into(), role: Role::Decode, address: "127.0.0.1:9".into(), instance: 1, pid: 1, model, slots: 64 }
}

fn spec() -> RequestSpec {
    RequestSpec::greedy(DEFAULT_TENANT.into(), vec![7; 40], 4)
}

struct Replica {
    gateway: Gateway,
    now: Instant,
}

impl Replica {
    fn new(models: Vec<Served>) -> Self {
        let now = Instant::now();
        let routing = Routing::new(now, Decisions::default());
        let gateway = Gateway::serving(ReplicaId(1), Models::new(models), Arc::default(), Arc::default(), routing);
        let replica = Self { gateway, now };
        replica.apply(&Command::PutTenant { name: DEFAULT_TENANT.into(), key: TenantKey([5; 32]) });
        replica
    }

    fn apply(&self, command: &Command) -> Answer {
        let mut cluster = self.gateway.cluster.write();
        let index = cluster.applied() + 1;
        let answer = cluster.apply_entry(index, &command.clone().into());
        Cluster::restore(&cluster.snapshot()).unwrap().check();
        answer
    }

    /// A node that joined through another replica and is heard here.
    fn member(&self, name: &str, model: ModelIdentity, config: u8) -> NodeId {
        let Answer::Joined { node, epoch } = self.apply(&Command::Join(joining(name, model))) else { panic!("{name} is refused") };
        self.gateway.nodes.reported(
            self.now,
            name,
            self.link(name, config),
            NodeReport::new((node, epoch), Role::Decode, Load::default()),
        );
        node
    }

    fn link(&self, name: &str, config: u8) -> crate::nodes::LinkId {
        let link = self.gateway.nodes.connect(self.now, name, 1, Arc::new(|_| true));
        self.gateway.nodes.reported_config(name, link, [config; 32]);
        link
    }

    fn refusal(&self, model: ModelIdentity, config: u8) -> Option<Frame> {
        self.link("new", config);
        let who = join::Identity { name: "new".into(), role: Role::Decode, instance: 1 };
        join::refusal(&self.gateway, self.now, &who, &joining("new", model))
    }

    fn bind(&self, name: &str, required: Option<u8>) -> Result<Gateway, Unbound> {
        self.gateway.bind(self.gateway.models.named(name).unwrap(), required.map(|weights| model(name, weights).fingerprint()))
    }

    fn usable(&self, name: &str) -> Vec<NodeId> {
        self.gateway.usable_nodes(self.now, self.gateway.models.named(name).unwrap()).iter().map(|node| node.node).collect()
    }

    fn request(&self) -> RequestState {
        RequestState::new(self.now, RequestId(1), spec())
    }
}

#[test]
fn nodes_of_other_weights_neither_serve_nor_make_a_gateway_ready() {
    let replica = Replica::new(vec![local("m", 2)]);
    replica.member("old", model("m", 1), CONFIG);
    assert!(!replica.gateway.can_serve(replica.now));
    let (bound, mut request) = (replica.bind("m", None).unwrap(), replica.request());
    let placed = bound.route(replica.now, &mut request, &[]).map(drop);
    assert!(matches!(bound.admit(replica.now, &mut request, placed), Err(SubmitError::NoNodes { .. })));
    assert_eq!(replica.bind("m", Some(1)).err(), Some(Unbound::Fingerprint("m".into())));
}

#[test]
fn retries_and_drains_stay_within_the_bound_weights() {
    let replica = Replica::new(vec![weightless("m")]);
    let (old, new) = (replica.member("old", model("m", 1), CONFIG), replica.member("new", model("m", 2), CONFIG));
    let bound = replica.bind("m", None).unwrap();
    let peer = bound.route(replica.now, &mut replica.request(), &[old]).unwrap().prefill;
    assert_eq!(peer.node, old, "a node that failed is better than one with other weights");
    replica.apply(&Command::SetState { node: old, state: NodeState::Draining });
    assert_eq!(replica.usable("m"), [new]);
    assert!(bound.route(replica.now, &mut replica.request(), &[]).is_err());
    assert!(!bound.to_be_emptied(replica.now, &peer, 40));
    replica.member("spare", model("m", 1), CONFIG);
    assert!(bound.to_be_emptied(replica.now, &peer, 40));
    assert_eq!(replica.usable("m"), [new]);
    assert_eq!(replica.bind("m", Some(1)).unwrap().model, model("m", 1), "a resumed stream keeps its weights");
}

#[test]
fn weights_are_adopted_only_with_the_same_name_config_and_tokenizer() {
    let replica = Replica::new(vec![weightless("m")]);
    replica.member("config", model("m", 1), CONFIG + 1);
    replica.member("tokenizer", ModelIdentity { tokenizer: [9; 32], ..model("m", 2) }, CONFIG);
    replica.member("name", model("n", 3), CONFIG);
    assert_eq!(replica.bind("m", None).err(), Some(Unbound::NoNodes("m".into())));
    assert!(replica.bind("m", Some(1)).is_err());
    let right = replica.member("right", model("m", 4), CONFIG);
    assert_eq!(replica.usable("m"), [right]);
}

#[test]
fn the_order_of_links_does_not_choose_the_weights() {
    let replica = Replica::new(vec![weightless("m")]);
    replica.apply(&Command::Join(joining("unheard", model("m", 1))));
    replica.member("new", model("m", 2), CONFIG);
    assert_eq!(replica.usable("m"), []);
    let twin = replica.member("twin", model("m", 1), CONFIG);
    assert_eq!(replica.usable("m"), [twin]);
}

#[test]
fn a_node_belongs_to_the_model_of_its_name_else_of_its_fingerprint() {
    let replica = Replica::new(vec![local("a", 1), local("b", 1)]);
    let [a, b, unnamed] = ["a", "b", "path"].map(|name| replica.member(name, model(name, 1), CONFIG));
    assert_eq!((replica.usable("a"), replica.usable("b")), (vec![a, unnamed], vec![b]));
}

#[test]
fn a_refusal_names_the_difference_and_needs_all_replicas() {
    let replica = Replica::new(vec![local("a", 1), weightless("b")]);
    assert_eq!((replica.refusal(model("a", 1), 1), replica.refusal(model("b", 7), CONFIG)), (None, None));
    let int8 = |name| ModelIdentity { layout: KvLayout { dtype: KvDtype::Int8, ..model(name, 1).layout }, ..model(name, 1) };
    for (model, config, word, again) in [
        (model("a", 2), CONFIG, "weights of", false),
        (int8("a"), CONFIG, "kv_dtype of", false),
        (int8("b"), CONFIG, "kv_dtype of", false),
        (model("b", 2), CONFIG + 1, "config of", false),
        (model("b", 2), 2, "no config digest", false),
        (model("c", 2), CONFIG, "--model-name", true),
    ] {
        let refusal = replica.refusal(model, config).unwrap();
        assert!(
            matches!(&refusal, Frame::JoinRefused { reason, retry } if reason.contains(word) && *retry == again),
            "{refusal:?}"
        );
        assert_eq!(join::defer(refusal.clone(), &[Some(false); 2]), refusal);
        for other in [Some(true), None] {
            assert!(matches!(join::defer(refusal.clone(), &[Some(false), other]), Frame::NotNow(_)));
        }
    }
}

#[test]
fn the_state_forgets_a_model_with_its_last_node() {
    let replica = Replica::new(vec![local("a", 1)]);
    let node = replica.member("a", model("a", 1), CONFIG);
    replica.member("b", model("b", 2), CONFIG);
    let epoch = replica.gateway.cluster.read().node(node).unwrap().epoch;
    replica.apply(&Command::Leave { node, epoch });
    assert_eq!(replica.gateway.cluster.read().model(), Some(&model("b", 2)));
}

#[test]
fn an_alias_finds_a_model_and_its_nodes_unless_it_is_another_models_name() {
    let aliased = |name: &str, alias: &str| weightless(name).with_alias(Some(alias.into()));
    let replica = Replica::new(vec![aliased("org/m", "c0ffee"), aliased("org/n", "b"), local("b", 2)]);
    assert!(replica.refusal(model("c0ffee", 1), CONFIG).is_none());
    let node = replica.member("old", model("c0ffee", 1), CONFIG);
    assert_eq!((replica.usable("org/m"), replica.usable("c0ffee")), (vec![node], vec![node]));
    assert_eq!(replica.bind("c0ffee", None).unwrap().model.name, "org/m");
    assert_eq!(replica.gateway.models.named("b").unwrap().name(), "b");
    assert_eq!(replica.gateway.models.names(), ["org/m", "org/n", "b"]);
}

#[test]
fn requests_with_one_prompt_cache_key_break_ties_alike() {
    let node_of = |id: u128, cache_key: u64| {
        let replica = Replica::new(vec![local("m", 1)]);
        ["a", "b", "c", "d"].into_iter().for_each(|name| _ = replica.member(name, model("m", 1), CONFIG));
        let mut spec = spec();
        spec.options.cache_key = cache_key;
        let mut request = RequestState::new(replica.now, RequestId(id), spec);
        replica.bind("m", None).unwrap().route(replica.now, &mut request, &[]).unwrap().prefill.node
    };
    let spread = |node: &dyn Fn(u64) -> NodeId| (1..=16).map(node).collect::<std::collections::BTreeSet<_>>().len();
    assert_eq!(spread(&|id| node_of(id.into(), 7)), 1);
    assert!(spread(&|id| node_of(id.into(), 0)) > 1, "requests without a key");
    assert!(spread(&|key| node_of(1, key)) > 1, "different keys");
}

#[test]
fn a_node_takes_work_once_its_pool_is_known_and_a_late_heartbeat_does_not_hide_the_pool() {
    let replica = Replica::new(vec![local("m", 1)]);
    let (gateway, now) = (&replica.gateway, replica.now);
    let served = gateway.models.iter().next().unwrap();
    let Answer::Joined { node, epoch } = replica.apply(&Command::Join(joining("a", model("m", 1)))) else { panic!("refused") };
    let link = replica.link("a", CONFIG);
    gateway.nodes.joined("a", link, (node, epoch));
    assert_eq!((gateway.can_serve(now), gateway.pool_tokens_max(now, served)), (false, None));
    gateway.nodes.reported(
        now,
        "a",
        link,
        NodeReport::new((node, epoch), Role::Decode, Load { total_blocks: 8, ..Load::default() }),
    );
    let tokens = Some(8 * usize::from(model("m", 1).layout.block_tokens));
    assert_eq!((gateway.can_serve(now), gateway.pool_tokens_max(now, served)), (true, tokens));
    let later = now + 2 * crate::nodes::FRESH;
    assert_eq!((gateway.can_serve(later), gateway.pool_tokens_max(later, served)), (false, tokens));
}

#[test]
fn history_on_shared_storage_counts_for_slo_admission() {
    let replica = Replica::new(vec![local("m", 1)]);
    let Answer::Joined { node, epoch } = replica.apply(&Command::Join(joining("a", model("m", 1)))) else { panic!("refused") };
    let (link, mut shared, mut tiers) = (replica.link("a", CONFIG), StoreLoad::default(), TierLoad::default());
    shared.up = true;
    tiers.shared = Some(shared);
    // A prompt waits for 300 ms, and takes 400 ms more if it is not cached.
    let load = Load { prefill_ns_per_token: 1_000_000, queued_tokens: 300, free_blocks: 64, total_blocks: 64, ..Load::default() };
    let mut report = NodeReport::new((node, epoch), Role::Decode, load);
    report.tiers = tiers;
    replica.gateway.nodes.reported(replica.now, "a", link, report);
    let starts = |number: u128, token: u32, ttft_ms: Option<u64>| {
        let ttft_max = ttft_ms.map(std::time::Duration::from_millis);
        let spec = RequestSpec { tokens: vec![token; 401], ttft_max, ..spec() };
        let mut request = RequestState::new(replica.now, RequestId(number), spec);
        replica.bind("m", None).unwrap().route(replica.now, &mut request, &[]).is_ok()
    };
    assert!(starts(1, 7, None) && starts(2, 7, Some(600)) && !starts(3, 8, Some(600)));
}

#[test]
fn requests_wait_for_a_first_node_and_an_idle_model_needs_none() {
    use std::time::Duration;

    use crate::standby::{Availability, ScaleToZero};
    let replica = Replica::new(vec![weightless("a"), local("b", 2)]);
    let (gateway, at) = (&replica.gateway, |seconds| replica.now + Duration::from_secs(seconds));
    let [a, b] = ["a", "b"].map(|name| gateway.models.named(name).unwrap());
    let recommended = |seconds, served| gateway.pools_of(at(seconds), served).recommended(Role::Decode);
    assert_eq!(
        (gateway.availability(at(0), a), recommended(0, a), gateway.holds_requests(at(0))),
        (Availability::Routed, 1, false)
    );

    let timeout = Duration::from_secs(60);
    gateway.scale_to_zero(ScaleToZero::new(timeout, Duration::from_secs(300)).unwrap());
    assert_eq!((gateway.availability(at(0), a), recommended(0, a)), (Availability::Held(timeout), 0));
    a.note_request(at(0));
    assert_eq!([recommended(299, a), recommended(300, a), recommended(0, b)], [1, 0, 0]);

    replica.member("decode-b", model("b", 2), CONFIG);
    assert_eq!((gateway.availability(at(0), b), recommended(0, b)), (Availability::Routed, 1));
    // The node falls silent here, but the log keeps it: this gateway is cut off, and the proxy should ask another.
    assert_eq!([2, 16, 17].map(|seconds| gateway.availability(at(seconds), b) == Availability::Routed), [false, false, true]);
}

#[test]
fn one_tenant_cannot_take_all_places_of_held_requests() {
    use crate::standby::HELD_MAX;
    let served = Arc::new(local("a", 1));
    let flood = |tenant| Vec::from_iter(std::iter::from_fn(|| served.hold(tenant)));
    let (first, second) = (flood("first"), flood("second"));
    assert_eq!([first.len(), second.len(), served.held_requests()], [HELD_MAX / 2, HELD_MAX / 4, HELD_MAX / 4 * 3]);
    drop((first, second));
    assert_eq!(served.held_requests(), 0);
}

#[test]
fn a_long_prompt_of_a_hybrid_model_moves_one_state() {
    let layout =
        KvLayout { layers: 4, parts: KvParts::KeysValues, kv_heads: 8, head_dim: 128, block_tokens: 16, dtype: KvDtype::Bf16 };
    let dense = Served::new(ModelIdentity { name: "m".into(), weights: [1; 32], tokenizer: [2; 32], layout }, Weights::Local);
    let page_bytes = layout.cell_bytes() as u64;
    assert_eq!(dense.moved_block_bytes(101_000), 4 * page_bytes);
    let hybrid = dense.with_windows(Windows::of_states(&layout, &[true, true, true, false]));
    assert_eq!(hybrid.moved_block_bytes(10), 4 * page_bytes);
    assert!((page_bytes + 1..page_bytes * 101 / 100).contains(&hybrid.moved_block_bytes(101_000)));
}

impl Replica {
    fn commit(&self, entry: Option<Entry>) {
        let Some(entry) = entry else { return };
        let mut cluster = self.gateway.cluster.write();
        let index = cluster.applied() + 1;
        cluster.apply_entry(index, &entry);
        *cluster = Cluster::restore(&cluster.snapshot()).unwrap();
    }

    /// The weights that serve the model `m` after a round of duties.
    fn weights(&self) -> u8 {
        self.gateway.watch_weights();
        self.commit(self.gateway.weights_entry());
        let cluster = self.gateway.cluster.read();
        self.gateway.serving_weights(&cluster, &self.gateway.served).unwrap().0[0]
    }
}

#[test]
fn only_the_operator_leaves_weights_whose_last_node_has_drained() {
    for served in [local("m", 1).with_digests([CONFIG; 32], None), weightless("m")] {
        let replica = Replica::new(vec![served]);
        let node = replica.member("old", model("m", 1), CONFIG);
        replica.member("trial", model("m", 2), CONFIG);
        assert_eq!(replica.weights(), 1);

        replica.apply(&Command::SetState { node, state: NodeState::Draining });
        assert_eq!((replica.weights(), replica.usable("m")), (1, vec![]));
        assert!(replica.gateway.has_only_standby(&replica.gateway.cluster.read(), &replica.gateway.served));
        assert!(!replica.gateway.holds_requests(replica.now));
        replica.gateway.set_weights_timeout(std::time::Duration::from_secs(60));
        assert!(replica.gateway.holds_requests(replica.now));

        replica.commit(Some(replica.gateway.served.switch_to([2; 32])));
        assert_eq!(replica.weights(), 2);
    }
}

#[test]
fn weights_that_come_after_the_last_node_has_left_stand_by_also_for_a_restarted_coordinator() {
    let replica = Replica::new(vec![weightless("m")]);
    let node = replica.member("old", model("m", 1), CONFIG);
    assert_eq!(replica.weights(), 1);
    replica.apply(&Command::SetState { node, state: NodeState::Draining });

    let restarted = Replica::new(vec![weightless("m")]);
    *restarted.gateway.cluster.write() = Cluster::restore(&replica.gateway.cluster.read().snapshot()).unwrap();
    restarted.member("new", model("m", 2), CONFIG);
    assert_eq!((restarted.weights(), restarted.usable("m")), (1, vec![]));
}
