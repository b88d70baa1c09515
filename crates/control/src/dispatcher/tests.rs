//! The dispatcher's order and its exceptions, one rule at a time. The judge has them under load.

use std::collections::BTreeMap;
use std::time::Duration;

use millrace_cluster::cluster::{Command, PolicyCommand};
use millrace_types::identity::TenantKey;
use millrace_types::ids::{AttemptId, RequestId};
use millrace_types::message::{Charge, StepTimes, TokenOut};

use super::price::Prices;
use super::{Capacity, WaitReason};
use crate::drive::{Request, RequestInput};
use crate::place::world::{World, apply, load};
use crate::types::RequestSpec;

const SECOND: Duration = Duration::from_secs(1);

fn key(tenant: &str) -> TenantKey {
    TenantKey([tenant.as_bytes()[0]; 32])
}

fn spec(tenant: &str) -> RequestSpec {
    RequestSpec::greedy(tenant.into(), vec![0; 1000], 2)
}

/// One node with two batch slots, which takes 0.1 ms for a prompt token. It acknowledges nothing, so the gateway counts its work.
struct Desk {
    world: World,
    requests: BTreeMap<u128, Request>,
    last: u128,
}

impl Desk {
    fn new() -> Self {
        let world = World::new();
        apply(&world.gateway, Command::Leave { node: world.slow.who.0, epoch: world.slow.who.1 });
        for name in ["a", "b", "c"] {
            apply(&world.gateway, Command::PutTenant { name: name.into(), key: key(name) });
        }
        let mut desk = Self { world, requests: BTreeMap::new(), last: 0 };
        desk.after(SECOND / 4, &[]);
        desk
    }

    /// Requests 1 and 2 of the tenant `a` run.
    fn full() -> Self {
        let mut desk = Self::new();
        assert!(desk.starts(spec("a")) && desk.starts(spec("a")));
        desk
    }

    /// The node reports after `time`. Returns the requests that start.
    fn after(&mut self, time: Duration, charges: &[Charge]) -> Vec<u128> {
        self.world.now += time;
        self.world.report(self.world.fast, load(100_000, 10_000), |report| {
            report.role.sequences_max = 2;
            report.work.times = StepTimes::linear(1000, 100, 100);
            report.charges = charges.into();
        });

        let mut started = Vec::new();
        for (id, request) in self.requests.iter_mut().filter(|(_, request)| request.state().is_queued()) {
            request.feed(self.world.now, RequestInput::Tick, &mut ());
            started.extend(request.state().running().map(|_| *id));
        }
        started
    }

    fn starts(&mut self, mut spec: RequestSpec) -> bool {
        self.last += 1;
        self.world.now += Duration::from_millis(1);
        spec.tokens[0] = self.last as u32;
        let request = Request::submit(self.world.now, self.world.gateway.clone(), RequestId(self.last), spec, &mut ()).unwrap();
        self.requests.entry(self.last).or_insert(request).state().running().is_some()
    }

    /// Ends a request, and returns those that this lets start.
    fn end(&mut self, id: u128) -> Vec<u128> {
        self.requests.remove(&id).unwrap().close(self.world.now);
        self.after(Duration::from_millis(100), &[])
    }

    fn charge(&mut self, tenant: &str, engine_us: i64) -> Vec<u128> {
        self.after(Duration::from_millis(1), &[Charge { owner: key(tenant).owner(), is_flex: false, engine_us }])
    }

    fn light_starts(&self) -> u64 {
        self.world.gateway.queue_stats(self.world.now)["model"].light
    }
}

#[test]
fn a_tenants_requests_go_by_priority_then_small_ones_first_after_the_one_with_the_reservation() {
    let mut desk = Desk::full();
    let sized = |tokens| RequestSpec { tokens: vec![0; tokens], ..spec("a") };
    let waiting = [RequestSpec { priority: 1, ..sized(50) }, sized(2000), sized(1900), sized(100)];
    assert!(waiting.into_iter().all(|spec| !desk.starts(spec)));
    assert_eq!([1, 4, 6, 5].map(|id| desk.end(id)), [[4], [6], [5], [3]]);
}

#[test]
fn a_request_takes_the_slot_of_its_tenants_less_urgent_ones() {
    let mut desk = Desk::full();
    assert_eq!([-1; 3].map(|priority| desk.starts(RequestSpec { priority, ..spec("a") })), [true, true, false]);
}

#[test]
fn the_oldest_request_passes_more_urgent_ones_once_it_is_overdue() {
    for (waited_s, is_next) in [(29, false), (30, true)] {
        let mut desk = Desk::full();
        assert!(!desk.starts(RequestSpec { priority: 1, ..spec("a") }));
        desk.after(waited_s * SECOND, &[]);
        assert!(!desk.starts(spec("a")) && !desk.starts(spec("a")));
        assert_eq!(desk.end(1).contains(&3), is_next);
    }
}

#[test]
fn a_tenant_that_is_far_behind_takes_slots_up_to_an_even_share() {
    let mut desk = Desk::full();
    assert!(!desk.starts(spec("b")));
    assert_eq!(desk.charge("a", 10_000_000), [3]);
    assert!(!desk.starts(spec("b")));
    assert_eq!(desk.light_starts(), 1);
}

#[test]
fn a_tenant_that_is_alone_is_not_light() {
    let mut desk = Desk::new();
    desk.charge("a", 10_000_000);
    assert!(desk.starts(spec("b")));
    assert_eq!(desk.light_starts(), 0);
}

#[test]
fn a_tenant_leaves_others_as_many_places_as_it_has_requests_waiting() {
    let desk = Desk::full();
    let set = vec![("request.running_max".into(), Some(16))];
    apply(&desk.world.gateway, Command::Policy(PolicyCommand::SetConfig { if_version: None, set }));

    let World { now, gateway, .. } = &desk.world;
    let is_queued = |number| {
        let request = Request::submit(*now, gateway.clone(), RequestId(number), spec("a"), &mut ());
        request.is_ok_and(|request| request.state().is_queued())
    };
    assert_eq!((10..30).take_while(|number| is_queued(*number)).count(), 7);
}

#[test]
fn an_output_token_costs_more_on_a_long_context() {
    let mut times = StepTimes::linear(8000, 5, 20);
    times.terms_ps[StepTimes::CONTEXT] = 40_000;
    let capacity = Capacity { largest_pool_tokens: 400_000, sequences_max: 200, times: Some(times), ..Capacity::default() };

    // Of the fixed 8 ms, the first pays for its batch slot, and the second for its quarter of the pool.
    let token_us = [1000, 100_000].map(|tokens| Prices::of(&capacity).output_us(tokens, 1));
    assert_eq!(token_us, [5 + 40 + 40, 5 + 4000 + 2000]);
}

#[test]
fn what_other_gateways_have_charged_decides_who_is_next() {
    for (charged, next) in [("b", 4), ("c", 3)] {
        let mut desk = Desk::full();
        assert!(!desk.starts(spec("b")) && !desk.starts(spec("c")));
        desk.charge(charged, 100_000);
        assert_eq!(desk.end(1), [next]);
    }
}

#[test]
fn flex_requests_go_after_those_of_every_tenant() {
    let mut desk = Desk::full();
    assert!(!desk.starts(RequestSpec { is_flex: true, priority: -5, ..spec("b") }) && !desk.starts(spec("a")));
    desk.after(60 * SECOND, &[]);
    assert_eq!([1, 2].map(|id| desk.end(id)), [[4], [3]]);
}

#[test]
fn a_waiting_request_says_what_it_waits_for() {
    let mut desk = Desk::full();
    assert!(!desk.starts(spec("a")) && !desk.starts(RequestSpec { is_flex: true, ..spec("a") }));

    let World { now, gateway, fast, .. } = &desk.world;
    assert_eq!([2, 3].map(|id| gateway.waits_for(RequestId(id))), [None, Some((WaitReason::BatchSlot, Some(fast.who.0)))]);
    let stats = &gateway.queue_stats(*now)["model"];
    assert_eq!((stats.waiting(), stats.by_reason[&WaitReason::BatchSlot].waiting), (2, 1), "flex work has asked to wait");
}

#[test]
fn the_end_of_a_running_request_is_predicted_from_its_pace_and_its_limit() {
    let mut desk = Desk::new();
    for (tenant, max_new) in [("a", 111), ("b", 100_000)] {
        assert!(desk.starts(RequestSpec::greedy(tenant.into(), vec![0; 100], max_new)));
    }

    // Both generate ten tokens a second.
    let World { now, gateway, .. } = &desk.world;
    for (index, at) in [(0, *now), (10, *now + SECOND)] {
        for request in [RequestId(1), RequestId(2)] {
            let attempt = AttemptId { request, attempt: 0 };
            gateway.hear_token(at, 0, &TokenOut { attempt, index, token: 1, logprob: 0.0, prefill: None, finish: None });
        }
    }
    let ends = [Some("a"), Some("b"), Some("c"), None].map(|tenant| gateway.first_end(*now + SECOND, tenant));
    assert_eq!(ends.map(|end| end.map(|end| end.as_secs())), [Some(10), Some(25), None, Some(10)]);
}
