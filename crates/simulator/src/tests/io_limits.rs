//! What gateways know of shared storage, and when they name links or storage as the limit.

use std::time::Duration;

use millrace_admin::health::Trouble;
use millrace_control::request::RequestState;
use millrace_types::ids::RequestId;

use super::*;

/// Each pool holds one prompt of 9,000 tokens.
fn with_storage() -> Setup {
    let mut setup = setup(1, 1);
    setup.host_bytes = Some(0);
    setup.shared_bytes = 1 << 40;
    setup
}

/// Serves a prompt of each topic, one after the other.
fn after(setup: Setup, topics: &[u32]) -> (Simulator, Instant) {
    let mut simulator = Simulator::new(setup).unwrap();
    for (number, topic) in (0..).zip(topics) {
        simulator.submit(number, request(*topic, 9_000, 4)).unwrap();
        finish(&mut simulator, 1);
    }
    let now = simulator.base + Duration::from_micros(simulator.now_us());
    (simulator, now)
}

#[test]
fn every_gateway_expects_a_history_that_only_shared_storage_has() {
    let mut setup = with_storage();
    setup.gateways = 3;
    let (simulator, now) = after(setup, &[1, 2, 3, 4]);
    for gateway in simulator.gateways() {
        let mut turn = RequestState::new(now, RequestId(99), request(1, 9_500, 4));
        let route = gateway.route(now, &mut turn, &[]).unwrap().route;
        assert!(route.reads.reach.unwrap().blocks() < 70, "the pools have evicted it");
        assert_eq!(route.decision.prefill_cached_blocks, 9_000 / 64);
    }
}

#[test]
fn the_slow_path_is_named_as_the_limit() {
    let troubles = |link_bytes_per_s, storage_bytes_per_s| {
        let mut setup = with_storage();
        setup.link_bytes_per_s = link_bytes_per_s;
        setup.storage_bytes_per_s = storage_bytes_per_s;
        let (simulator, now) = after(setup, &[1, 2, 3].repeat(5));
        simulator.gateway().troubles(now)
    };
    assert_eq!(troubles(50e9, 50e9), []);
    let slow_link = troubles(1e9, 50e9);
    assert!(matches!(slow_link[..], [Trouble::LinkBound { .. }]), "{slow_link:?}");
    let slow_storage = troubles(50e9, 1e9);
    assert!(matches!(slow_storage[..], [Trouble::StorageBound { .. }]), "{slow_storage:?}");
}

#[test]
fn storage_is_named_although_most_turns_only_queue_behind_the_loads() {
    let mut setup = with_storage();
    setup.storage_bytes_per_s = 1e9;
    let topics = Vec::from_iter(1..=24);
    let (mut simulator, _) = after(setup, &topics);
    for topic in &topics {
        simulator.submit(100 + u64::from(*topic), request(*topic, 9_000, 4)).unwrap();
    }
    finish(&mut simulator, topics.len());
    let troubles = simulator.gateway().troubles(simulator.base + Duration::from_micros(simulator.now_us()));
    assert!(matches!(troubles[..], [Trouble::StorageBound { percent: 50.., .. }]), "{troubles:?}");
}
