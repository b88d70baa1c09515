//! The queue's order and its exceptions, one rule at a time. `tests/sim` has them under load.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use millrace_core::identity::{Owner, TenantKey};
use millrace_core::ids::{AttemptId, RequestId};
use millrace_core::message::TokenOut;

use super::fair::{Arrival, FairQueue, Limit, Verdict};
use super::window::Capacity;

const SECOND: Duration = Duration::from_secs(1);

/// One node that computes 500 tokens a second, so two prompts of 1,000 fill it.
struct Desk {
    queue: FairQueue,
    now: Instant,
    last: u128,
}

impl Desk {
    fn new() -> Self {
        let mut desk = Self { queue: FairQueue::default(), now: Instant::now(), last: 0 };
        desk.after(Duration::ZERO);
        desk
    }

    /// Requests 1 and 2 of the tenant `a` run.
    fn full() -> Self {
        let mut desk = Self::new();
        assert!(desk.goes(arrival("a")) && desk.goes(arrival("a")));
        desk
    }

    fn after(&mut self, time: Duration) {
        self.now += time;
        let capacity =
            Capacity { gateways: 1, nodes: 1, largest_pool_tokens: 4000, measured: (1, 2_000_000), ..Capacity::default() };
        self.queue.update(self.now, capacity, &BTreeMap::new(), |_| 0);
    }

    fn arrive(&mut self, arrival: Arrival) -> Verdict {
        self.last += 1;
        self.queue.arrive(self.now, Arrival { id: RequestId(self.last), ..arrival })
    }

    fn goes(&mut self, arrival: Arrival) -> bool {
        matches!(self.arrive(arrival), Verdict::Go(_))
    }

    /// Ends a request, and gives those that this releases.
    fn end(&mut self, id: u128) -> Vec<u128> {
        self.queue.close(self.now, RequestId(id));
        self.queue.take_released().into_iter().map(|id| id.0).collect()
    }
}

pub(super) fn arrival(tenant: &str) -> Arrival<'_> {
    Arrival {
        id: RequestId(0),
        tenant,
        owner: Owner(tenant.bytes().map(u64::from).sum()),
        weight: 1,
        names: &[],
        tokens: 1000,
        block_tokens: 10,
        cached_blocks: 0,
        delivered: 0,
        max_new: 1,
        priority: 0,
        is_granted: false,
        is_flex: false,
        limit: None,
        has_rivals: false,
        waiting_max: usize::MAX,
        session: None,
        parent_session: 0,
        held_max: usize::MAX,
    }
}

#[test]
fn a_tenants_requests_go_by_resumption_then_priority_then_cached_prefix_then_arrival() {
    let mut desk = Desk::full();
    let waiting = [
        Arrival { priority: 1, cached_blocks: 40, ..arrival("a") },
        arrival("a"),
        arrival("a"),
        Arrival { cached_blocks: 30, ..arrival("a") },
        Arrival { delivered: 1, max_new: 2, ..arrival("a") },
    ];
    assert!(waiting.into_iter().all(|arrival| !desk.goes(arrival)));
    assert_eq!([1, 2, 7, 6, 4].map(|id| desk.end(id)), [[7], [6], [4], [5], [3]]);
}

#[test]
fn a_new_tenant_of_the_same_name_owes_nothing() {
    for (key, next) in [(1, 5), (2, 4)] {
        let mut desk = Desk::new();
        desk.queue.identify("b", TenantKey([1; 32]));
        assert!(desk.goes(Arrival { tokens: 4000, ..arrival("b") }));
        desk.end(1);
        assert!(desk.goes(arrival("a")) && desk.goes(arrival("a")));
        desk.queue.identify("b", TenantKey([key; 32]));
        assert!(!desk.goes(arrival("b")) && !desk.goes(arrival("a")));
        assert_eq!(desk.end(2), [next]);
    }
}

#[test]
fn a_short_prompt_does_not_wait_for_long_ones() {
    let mut desk = Desk::full();
    assert!(!desk.goes(arrival("a")) && desk.goes(Arrival { tokens: 20, ..arrival("a") }));
}

#[test]
fn priority_passes_the_queue_once_for_each_own_request_that_it_can_displace() {
    let mut desk = Desk::full();
    assert_eq!([-1, -2, -3].map(|priority| desk.goes(Arrival { priority, ..arrival("a") })), [true, true, false]);
    assert!(!desk.goes(Arrival { priority: -1000, ..arrival("b") }), "it has nothing to displace");
    assert!(desk.goes(Arrival { priority: -1, is_granted: true, ..arrival("b") }));
}

#[test]
fn an_slo_passes_the_queue_only_while_no_other_tenant_is_there() {
    let mut desk = Desk::full();
    assert!(
        desk.goes(Arrival { limit: Some(Limit { ttft: Some(SECOND), serves_late: false, is_clients: false }), ..arrival("a") })
    );
    assert!(
        !desk.goes(arrival("b"))
            && !desk
                .goes(Arrival { limit: Some(Limit { ttft: Some(SECOND), serves_late: false, is_clients: false }), ..arrival("a") })
    );
    assert!(desk.goes(Arrival { tokens: 4001, ..arrival("a") }), "the router refuses what fits no pool");
}

#[test]
fn a_tenant_is_light_up_to_half_of_anothers_requests_and_refused_at_its_bound() {
    let mut desk = Desk::full();
    let rival = |tenant| Arrival { has_rivals: true, waiting_max: 1, ..arrival(tenant) };
    assert!(matches!(desk.arrive(rival("b")), Verdict::Go(grant) if grant.is_light));
    assert!(matches!([desk.arrive(rival("b")), desk.arrive(rival("b"))], [Verdict::Wait, Verdict::Refuse]));
    assert!(matches!(desk.arrive(rival("a")), Verdict::Wait), "each tenant has its own bound");
    assert_eq!(desk.queue.stats(desk.now).waiting(), 2);
}

#[test]
fn flex_requests_close_no_window_to_others_and_go_after_those_of_every_tenant() {
    let flex = || Arrival { is_flex: true, priority: -5, ..arrival("a") };
    let mut desk = Desk::new();
    assert_eq!([flex(), flex(), flex()].map(|arrival| desk.goes(arrival)), [true, true, false]);
    assert_eq!(["b", "b", "b", "a"].map(|tenant| desk.goes(arrival(tenant))), [true, true, false, false]);

    desk.after(60 * SECOND);
    assert_eq!([1, 2, 4, 5, 7].map(|id| desk.end(id)), [vec![], vec![], vec![7], vec![6], vec![3]]);
}

#[test]
fn everything_is_released_when_the_last_node_is_gone() {
    let mut desk = Desk::full();
    assert!(!desk.goes(arrival("a")));
    desk.queue.update(desk.now + SECOND, Capacity::default(), &BTreeMap::new(), |_| 0);
    assert_eq!(desk.queue.take_released(), [RequestId(3)]);
}

#[test]
fn one_node_with_a_queue_does_not_make_a_role_full() {
    let waiting_each = |roles: [&[u32]; 2]| {
        let mut capacity = Capacity::default();
        roles.iter().for_each(|waiting| capacity.add_role(waiting.to_vec()));
        capacity.waiting_each
    };
    assert_eq!([waiting_each([&[], &[50, 0]]), waiting_each([&[0, 0], &[4, 3]]), waiting_each([&[], &[5, 0, 5, 5, 5]])], [0, 3, 5]);
}

#[test]
fn the_end_of_a_running_request_is_predicted_from_its_pace_and_its_limit() {
    let mut desk = Desk::new();
    assert!(desk.goes(Arrival { max_new: 111, ..arrival("short") }) && desk.goes(Arrival { max_new: 100_000, ..arrival("long") }));
    // Both generate ten tokens a second.
    for (index, pause) in [(0, SECOND), (10, Duration::ZERO)] {
        for request in [RequestId(1), RequestId(2)] {
            let attempt = AttemptId { request, attempt: 0 };
            desk.queue.token(desk.now, &TokenOut { attempt, index, token: 1, logprob: 0.0, prefill: None, finish: None });
        }
        desk.after(pause);
    }
    let ends = [Some("short"), Some("long"), Some("idle"), None].map(|tenant| desk.queue.first_end(desk.now, tenant));
    assert_eq!(ends.map(|end| end.map(|end| end.as_secs())), [Some(10), Some(25), None, Some(10)]);
}
