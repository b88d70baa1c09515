//! Each case asks for an explanation and then places the same request.

use std::time::Duration;

use crate::route::NoPlace;
use millrace_cluster::cluster::NodeState;
use millrace_types::ids::RequestId;
use millrace_types::message::{AdapterFailure, Capabilities, NodeDetails, Pooling, PromptImage};

use super::*;
use crate::hash_cache::HashCache;
use crate::place::NotPlaced;
use crate::place::world::{PROMPT_TOKENS, World, adapter, join, load};
use crate::request::RequestState;
use crate::types::RequestSpec;

impl World {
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
    let cases: [(&str, Change); 14] = [
        ("cordoned", |world| world.set_state(world.fast, NodeState::Cordoned)),
        ("draining", |world| world.set_state(world.fast, NodeState::Draining)),
        ("no_link", |world| world.gateway.nodes.detach("fast", world.fast.link)),
        ("silent", |world| {
            world.now += Duration::from_secs(2);
            world.heartbeat(world.slow, load(1_000_000, 1000));
        }),
        ("indexing", |world| world.gateway.nodes.set_indexing("fast", world.fast.link, true)),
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
        let own = PromptImage { digest: [image; 32], spans: vec![500], ..PromptImage::default() };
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
