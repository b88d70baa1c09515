//! Two prefill nodes at another site than the decode node.

use super::*;

const PROMPT_BYTES: u64 = 4096 * 131_072;

fn sites(gbps: f64, policy: Policy) -> Setup {
    let mut setup = setup(2, 1);
    (setup.policy, setup.pins_roles, setup.device_blocks) = (policy, true, Some(4000));
    (setup.zones.members, setup.zones.bytes_per_s) = (vec![("east".into(), vec!["prefill".into()])], gbps * 1e9 / 8.0);
    setup
}

/// How many prompts' KV crosses in each of the bursts of `size` requests, and the last burst's answers.
fn bursts(simulator: &mut Simulator, count: u32, size: u32) -> (Vec<u64>, Vec<Answer>) {
    let crossed = |simulator: &Simulator| simulator.node_stats().iter().map(|node| node.cross_zone_bytes).sum::<u64>();
    let mut answers = Vec::new();
    let mut burst = |burst: u32| {
        let before = crossed(simulator);
        (burst * size..(burst + 1) * size).for_each(|topic| simulator.submit(topic.into(), request(topic, 4096, 20)).unwrap());
        answers = finish(simulator, size as usize);
        (crossed(simulator) - before) / PROMPT_BYTES
    };
    ((0..count).map(&mut burst).collect(), answers)
}

#[test]
fn kv_crosses_only_a_link_that_is_measured_to_be_sooner() {
    let run = |gbps| bursts(&mut Simulator::new(sites(gbps, Policy::Auto)).unwrap(), 4, 12);
    let ((fast, fast_answers), (slow, slow_answers)) = (run(100.0), run(1.0));
    assert!(fast[1..].iter().all(|prompts| *prompts >= 4) && slow[1..] == [0; 3], "{fast:?} {slow:?}");
    let last_us = |answers: &[Answer]| answers.iter().map(|answer| answer.stats.usage.timings.total_us).max().unwrap();
    assert!(last_us(&fast_answers) < last_us(&slow_answers));
    assert!(fast_answers.iter().zip(&slow_answers).all(|(fast, slow)| fast.tokens == slow.tokens));
}

#[test]
fn a_links_rate_and_round_trip_are_measured() {
    let mut simulator = Simulator::new(sites(10.0, Policy::Split)).unwrap();
    assert_eq!(bursts(&mut simulator, 8, 1).0, [1; 8]);
    let links = simulator.gateway().routing.zones.links(simulator.base + std::time::Duration::from_micros(simulator.now_us()));
    let link = links.iter().find(|link| link.from == "east").unwrap();
    // Gateways count the simulator's nominal bytes.
    let share = link.bytes_per_s.unwrap() as f64 / link.sent_bytes as f64 * (8 * PROMPT_BYTES) as f64 / 1.25e9;
    assert!((0.8..1.2).contains(&share) && link.rtt_us == Some(30_000), "{share} of the rate: {link:?}");
}

#[test]
fn the_cap_holds_under_every_policy_and_fails_no_request() {
    for (policy, cap) in [Policy::Auto, Policy::Split].into_iter().flat_map(|policy| [(policy, 0.0), (policy, 3e8)]) {
        let mut setup = sites(100.0, policy);
        setup.zones.cap_bytes_per_s = Some(cap);
        let mut simulator = Simulator::new(setup).unwrap();
        let prompts: u64 = bursts(&mut simulator, 4, 12).0.iter().sum();
        // A second's burst and one request beyond the mean.
        let allowed = (cap * (simulator.now_us() as f64 / 1e6 + 1.0) / PROMPT_BYTES as f64).ceil() as u64;
        assert!((allowed / 3..=allowed).contains(&prompts), "{policy:?}, cap {cap}: {prompts} of {allowed}");
    }
}

#[test]
fn a_drain_recomputes_what_may_not_leave_its_zone() {
    let mut setup = setup(0, 2);
    (setup.zones.members, setup.zones.cap_bytes_per_s) = (vec![("east".into(), vec!["decode-2".into()])], Some(0.0));
    let mut simulator = Simulator::new(setup).unwrap();
    simulator.submit(0, request(1, 2000, 300)).unwrap();
    while simulator.run_until(500_000).is_some() {}
    let busy = simulator.node_stats().into_iter().find(|node| node.steps > 0).unwrap();
    assert!(simulator.inject(&busy.name, Fault::Terminate));
    assert_eq!(finish(&mut simulator, 1)[0].stats.usage.completion_tokens, 300);
    assert!(simulator.node_stats().iter().all(|node| node.cross_zone_bytes == 0 && node.steps > 0));
}

#[test]
fn a_zone_of_unknown_or_shared_nodes_is_refused() {
    for (node, said) in [("decode-2", "no node \"decode-2\""), ("prefill-1", "in two zones")] {
        let mut setup = sites(1.0, Policy::Auto);
        setup.zones.members.push(("west".into(), vec![node.into()]));
        assert!(Simulator::new(setup).err().unwrap().to_string().contains(said));
    }
}
