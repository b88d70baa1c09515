//! Each case asks for an explanation and then places the same request.

use std::sync::Arc;
use std::time::Duration;

use millrace_core::cluster::{Answer, Command, Entry, NodeState};
use millrace_core::identity::TenantKey;
use millrace_core::ids::{Epoch, ReplicaId, RequestId};
use millrace_core::layout::{KvDtype, KvLayout, KvParts};
use millrace_core::message::{
    Adapter, AdapterDigest, AdapterFailure, Capabilities, Join, Load, ModelIdentity, NodeDetails, Pooling, PromptImage,
};
use millrace_core::route::NoPlace;

use super::*;
use crate::decisions::Decisions;
use crate::hash_cache::HashCache;
use crate::models::Models;
use crate::nodes::LinkId;
use crate::place::NotPlaced;
use crate::routing::Routing;
use crate::types::{DEFAULT_TENANT, RequestSpec};

const PROMPT_TOKENS: u32 = 1100;

/// A gateway with two decode nodes. The router prefers `fast`, unless a filter rules it out.
struct World {
    now: Instant,
    gateway: Gateway,
    fast: Member,
    slow: Member,
    spec: RequestSpec,
}

#[derive(Clone, Copy)]
struct Member {
    name: &'static str,
    who: (NodeId, Epoch),
    link: LinkId,
}

fn apply(gateway: &Gateway, command: Command) -> Answer {
    let mut cluster = gateway.cluster.write();
    let index = cluster.applied() + 1;
    cluster.apply_entry(index, &Entry::Command(command))
}

fn load(prefill_ns_per_token: u64, blocks: u32) -> Load {
    Load { free_blocks: blocks, total_blocks: blocks, prefill_ns_per_token, ..Load::default() }
}

fn join(gateway: &Gateway, now: Instant, name: &'static str, role: Role) -> Member {
    let model = gateway.model.clone();
    let join = Join { name: name.into(), role, address: "127.0.0.1:9".into(), instance: 1, pid: 1, model, slots: 1000 };
    let Answer::Joined { node, epoch } = apply(gateway, Command::Join(join)) else { panic!("{name} is refused") };
    let link = gateway.nodes.connect(now, name, 1, Version::MAX, Arc::new(|_| true));
    gateway.nodes.joined(name, link, (node, epoch));
    Member { name, who: (node, epoch), link }
}

fn adapter() -> Adapter {
    Adapter::new("sql".into(), "/adapters/sql".into(), AdapterDigest([3; 32]))
}

impl World {
    fn new() -> Self {
        let now = Instant::now();
        let layout =
            KvLayout { layers: 2, parts: KvParts::KeysValues, kv_heads: 1, head_dim: 8, block_tokens: 16, dtype: KvDtype::F32 };
        let model = ModelIdentity { name: "model".into(), weights: [1; 32], tokenizer: [2; 32], layout };
        let routing = Routing::new(now, Decisions::default());
        let gateway = Gateway::serving(ReplicaId(1), Models::single(model), Arc::default(), Arc::default(), routing);
        apply(&gateway, Command::PutTenant { name: DEFAULT_TENANT.into(), key: TenantKey([5; 32]) });
        let fast = join(&gateway, now, "fast", Role::Decode);
        let slow = join(&gateway, now, "slow", Role::Decode);
        let spec = RequestSpec::greedy(DEFAULT_TENANT.into(), (0..PROMPT_TOKENS).collect(), 4);
        let world = Self { now, gateway, fast, slow, spec };
        world.heartbeat(fast, load(10_000, 1000));
        world.heartbeat(slow, load(1_000_000, 1000));
        world
    }

    fn heartbeat(&self, node: Member, load: Load) {
        self.gateway.nodes.heartbeat(self.now, node.name, node.link, node.who, load);
        self.gateway.nodes.answered(self.now, node.name, node.link);
    }

    fn set_state(&self, node: Member, state: NodeState) {
        apply(&self.gateway, Command::SetState { node: node.who.0, state });
    }

    /// The node reports that it can serve everything, but for `change`.
    fn describe(&self, node: Member, change: impl FnOnce(&mut NodeDetails, &mut Capabilities)) {
        let mut details = NodeDetails::default();
        let mut capabilities = Capabilities::default();
        capabilities.images = true;
        capabilities.max_lora_rank = 16;
        capabilities.context_tokens = 4096;
        change(&mut details, &mut capabilities);
        details.capabilities = Some(capabilities);
        self.gateway.nodes.reported_details(node.name, node.link, details);
    }

    /// Gives the request an adapter, and lets `fast` report `change`.
    fn with_adapter(&mut self, change: impl FnOnce(&mut NodeDetails, &mut Capabilities)) {
        self.spec.options.adapter = Some(adapter());
        self.describe(self.fast, change);
    }

    /// The filter of `fast` and the node that is chosen, after checking that a real placement agrees.
    fn explain_and_place(&self) -> (Option<&'static str>, String) {
        let explained = self.gateway.explain_request(self.now, self.spec.clone()).unwrap();
        let mut request = RequestState::new(self.now, RequestId(0), self.spec.clone());
        let placement = self.gateway.route(self.now, &mut request, &[]).unwrap();
        assert_eq!(explained.preview.route.unwrap().decision, placement.route.decision);
        let filter_of = |name: &str| explained.verdicts.iter().find(|verdict| verdict.name == name).unwrap().filter;
        assert_eq!(filter_of(&placement.prefill.name), None);
        (filter_of("fast").map(Filter::name), placement.prefill.name)
    }
}

#[test]
fn an_explanation_names_the_filter_and_the_node_that_a_placement_takes() {
    type Change = fn(&mut World);
    let cases: [(&str, Change); 15] = [
        ("cordoned", |world| world.set_state(world.fast, NodeState::Cordoned)),
        ("draining", |world| world.set_state(world.fast, NodeState::Draining)),
        ("no_link", |world| world.gateway.nodes.detach("fast", world.fast.link)),
        ("silent", |world| {
            world.now += Duration::from_secs(2);
            world.heartbeat(world.slow, load(1_000_000, 1000));
        }),
        ("indexing", |world| world.gateway.nodes.set_indexing("fast", world.fast.link, true)),
        ("older_release", |world| {
            world.spec.options.logits.min_tokens = 2;
            world.gateway.nodes.connect(world.now, "fast", 1, Version::MIN, Arc::new(|_| true));
        }),
        ("images", |world| {
            world.spec.options.images.images.push(PromptImage::default());
            world.describe(world.fast, |_, capabilities| capabilities.images = false);
        }),
        ("context", |world| world.describe(world.fast, |_, capabilities| capabilities.context_tokens = PROMPT_TOKENS - 1)),
        ("adapters", |world| world.with_adapter(|_, capabilities| capabilities.max_lora_rank = 0)),
        ("adapter_rank", |world| {
            world.with_adapter(|details, _| details.adapter_failures.push(AdapterFailure::new(adapter(), Some(32), String::new())));
        }),
        ("adapter_failed", |world| {
            world.with_adapter(|details, _| details.adapter_failures.push(AdapterFailure::new(adapter(), None, String::new())));
        }),
        ("adapter_undeclared", |world| {
            world.with_adapter(|_, _| {});
            world.describe(world.slow, |details, _| details.adapters.push(adapter()));
        }),
        ("adapter_not_loaded", |world| {
            world.with_adapter(|_, _| {});
            world.describe(world.slow, |details, _| details.cached_adapters.push(adapter().digest));
        }),
        ("other_choice", |world| world.spec.beside = vec![world.slow.who.0]),
        ("kv_pool", |world| world.heartbeat(world.fast, load(10_000, PROMPT_TOKENS / 16))),
    ];
    assert_eq!(World::new().explain_and_place(), (None, "fast".into()));
    for (name, change) in cases {
        let mut world = World::new();
        change(&mut world);
        assert_eq!(world.explain_and_place(), (Some(name), "slow".into()));
    }
}

#[test]
fn an_embedding_waits_for_the_first_heartbeat_of_a_prefill_node() {
    let mut world = World::new();
    world.spec.options.pooling = Some(Pooling::Last);
    world.spec.sampling.max_new = 1;
    let prefill = join(&world.gateway, world.now, "prefill", Role::Prefill);
    let verdicts = world.gateway.explain_request(world.now, world.spec.clone()).unwrap().verdicts;
    assert_eq!(Vec::from_iter(verdicts.iter().map(|verdict| verdict.filter)), [None, Some(Filter::Starting), None]);
    world.heartbeat(prefill, load(1_000_000, 1000));
    assert_eq!(world.explain_and_place(), (Some("embedding_role"), "prefill".into()));
}

#[test]
fn without_a_place_every_node_has_a_reason_and_still_shows_what_it_holds() {
    let world = World::new();
    world.set_state(world.fast, NodeState::Cordoned);
    world.describe(world.slow, |_, capabilities| capabilities.context_tokens = 64);
    let explained = world.gateway.explain_request(world.now, world.spec.clone()).unwrap();
    let reasons = Vec::from_iter(explained.verdicts.iter().map(|verdict| verdict.filter.unwrap().to_string()));
    assert_eq!(reasons, ["it is cordoned", "the prompt is longer than its context of 64 tokens"]);
    assert_eq!(explained.preview.nodes.len(), 2);
    assert_eq!(explained.preview.route.unwrap_err(), NoPlace::NoNodes);
    let placed = world.gateway.route(world.now, &mut RequestState::new(world.now, RequestId(0), world.spec.clone()), &[]);
    assert!(matches!(placed, Err(NotPlaced::NoPlace(NoPlace::NoNodes))));
}

#[test]
fn an_explanation_does_not_take_a_turn_of_round_robin() {
    let world = World::new();
    world.gateway.routing.place_by(Policy::RoundRobin);
    assert_ne!(world.explain_and_place(), world.explain_and_place());
}

#[test]
fn a_request_has_the_same_block_hashes_with_the_hash_cache() {
    let mut world = World::new();
    let cache = HashCache::new(1 << 20);
    let mut seen = Vec::new();
    for (salt, image) in [(0, 0), (1, 0), (0, 1)] {
        let mut own = PromptImage::default();
        own.digest = [image; 32];
        own.spans = vec![500];
        world.spec.options.images.images = vec![own];
        world.spec.cache_salt = vec![salt];
        let plain = world.gateway.survey(world.now, &world.spec).unwrap().names;
        let cached = RequestSpec { hash_cache: Some(cache.clone()), ..world.spec.clone() };
        assert_eq!(world.gateway.survey(world.now, &cached).unwrap().names, plain);
        assert!(!seen.contains(&plain));
        seen.push(plain);
    }
}

#[test]
fn the_manual_lists_every_filter() {
    let manual = include_str!("../../../../../docs/design/routing.md");
    let arms = include_str!("reasons.rs").lines().filter_map(|line| line.split_once("=> \""));
    let names: Vec<&str> = arms.map(|(_, name)| name.trim_end_matches("\",")).collect();
    assert!(names.contains(&"cordoned"));
    for name in names {
        assert!(manual.contains(&format!("`{name}`")), "{name}");
    }
}
