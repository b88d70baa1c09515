//! No request waits beside free capacity, and none starves.

use super::*;

#[test]
fn no_request_waits_for_a_row_while_another_node_has_one() {
    let mut setup = setup(0, 2);
    setup.sequences_max = 4;
    let mut simulator = Simulator::new(setup).unwrap();
    // The shared prefix draws all of them to one node.
    for number in 0..8 {
        simulator.submit(number, request(1, 2_000 + number as u32, 2_000)).unwrap();
        while simulator.run_until((number + 1) * 300_000).is_some() {}
    }
    let ttfts_us: Vec<_> = finish(&mut simulator, 8).iter().map(|answer| answer.stats.usage.timings.ttft_us).collect();
    assert!(ttfts_us.iter().all(|us| *us < 500_000), "{ttfts_us:?}");
}

#[test]
fn short_requests_leave_blocks_for_a_long_prompt_within_its_slo() {
    const LONG: u64 = 1 << 20;
    let mut setup = setup(0, 1);
    (setup.device_blocks, setup.host_bytes) = (Some(256), Some(0));
    setup.settings = vec![("slo.ttft_ms".into(), "2400".into()), ("slo.tpot_ms".into(), "50".into())];
    let mut simulator = Simulator::new(setup).unwrap();
    for tick in 0..400 {
        drop(simulator.submit(tick, request(1 + tick as u32, 1_000, 150)));
        if tick == 30 {
            simulator.submit(LONG, request(LONG as u32 / 16, 12_000, 2)).unwrap();
        }
        while let Some((number, output)) = simulator.run_until((tick + 1) * 125_000) {
            match output {
                Output::Failed { kind, .. } if number == LONG => panic!("the long prompt fails with {kind:?}"),
                Output::Finished { .. } if number == LONG => return assert!(tick < 50, "it ends at tick {tick}"),
                _ => {}
            }
        }
    }
    panic!("the long prompt is not served while short ones keep coming");
}

#[test]
fn an_answer_ends_by_itself_before_its_limit() {
    let mut spec = request(1, 100, 4_000);
    spec.sampling = ending_at(spec.sampling, 100 + 7 - 1);
    assert_eq!(serve(setup(1, 1), &[spec])[0].tokens.len(), 7);
}

#[test]
fn a_history_that_its_prefill_node_evicts_after_the_placement_comes_from_its_decode_node() {
    let mut setup = setup(1, 1);
    setup.device_blocks = Some(2000);
    setup.host_bytes = Some(2000 * setup.block_bytes());
    setup.gateways = 3;
    let mut simulator = Simulator::new(setup).unwrap();
    simulator.submit(0, request(1, 100_269, 2)).unwrap();
    finish(&mut simulator, 1);
    // A request for one token stays on the prefill node.
    simulator.submit(1, request(2, 60_000, 1)).unwrap();
    simulator.submit(2, request(1, 101_000, 2)).unwrap();
    let answers = finish(&mut simulator, 2);
    assert_eq!(answers[1].stats.usage.cached_tokens, 100_224);
}
