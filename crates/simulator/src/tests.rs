//! Whole clusters with a few requests, whose times follow from the timing model and the bandwidths.

mod groups;
mod io_limits;
mod limits;
mod placement;
mod places;
mod roles;
mod sessions;
mod unlike;
mod windows;
mod zones;

use std::collections::BTreeMap;

use millrace_control::route::policy::Policy;
use millrace_control::types::{DEFAULT_TENANT, RequestSpec, RequestStats};
use millrace_timing::{Device, Model, Shape, Work};
use millrace_types::layout::KvDtype;
use millrace_types::sampling::Sampling;

use super::*;

fn setup(prefill: u32, decode: u32) -> Setup {
    let mut setup = Setup::new(Model::open("llama-8b", KvDtype::Bf16, 64).unwrap(), Device::open("h100").unwrap());
    (setup.prefill.replicas, setup.decode.replicas, setup.device_blocks) = (prefill, decode, Some(200));
    setup.sequences_max = 256;
    setup.policy = if prefill > 0 { Policy::Split } else { Policy::Auto };
    setup
}

/// Requests of one `topic` have the same prompt and the same answer.
fn request(topic: u32, prompt: u32, max_new: u32) -> RequestSpec {
    let sampling = Sampling { temperature: 0.0, top_p: 1.0, top_k: 0, seed: topic.into(), max_new, eos: vec![], ignore_eos: true };
    RequestSpec::new(DEFAULT_TENANT.into(), (0..prompt).map(|at| topic + at).collect(), sampling)
}

#[derive(Debug, Default, PartialEq)]
struct Answer {
    tokens: Vec<u32>,
    stats: RequestStats,
}

/// Runs until `count` requests have finished, and then a second longer.
fn finish(simulator: &mut Simulator, count: usize) -> Vec<Answer> {
    let (mut answers, mut left, until_us) = (BTreeMap::<u64, Answer>::new(), count, simulator.now_us() + 60_000_000);
    while left > 0 {
        match simulator.run_until(until_us).expect("every request ends within a minute") {
            (number, Output::Token { token, .. }) => answers.entry(number).or_default().tokens.push(token),
            (number, Output::Finished { stats, .. }) => (answers.entry(number).or_default().stats, left) = (*stats, left - 1),
            (_, output) => assert!(matches!(output, Output::Prefilled { .. }), "{output:?}"),
        }
    }
    assert_eq!(simulator.run_until(simulator.now_us() + 1_000_000), None);
    simulator.hosts.iter().filter_map(|host| host.process.as_ref()).for_each(|process| process.machine.check());
    answers.into_values().collect()
}

fn serve(setup: Setup, requests: &[RequestSpec]) -> Vec<Answer> {
    let mut simulator = Simulator::new(setup).unwrap();
    (0..).zip(requests).for_each(|(number, spec)| simulator.submit(number, spec.clone()).unwrap());
    finish(&mut simulator, requests.len())
}

/// The last of these requests, each of which begins after the one before has ended.
fn last_in_turn(setup: Setup, requests: &[RequestSpec]) -> RequestStats {
    let mut simulator = Simulator::new(setup).unwrap();
    let mut answers = Vec::new();
    for (number, spec) in (0..).zip(requests) {
        simulator.submit(number, spec.clone()).unwrap();
        answers = finish(&mut simulator, 1);
    }
    answers.remove(0).stats
}

#[test]
fn a_lone_prompt_takes_the_models_time_and_two_latencies() {
    let setup = setup(0, 1);
    let (shape, mut work) = (Shape::new(&setup.model, 1), Work::default());
    work.prefill(&shape, 0.0, 4000.0, true);
    let expected_us = shape.step_us(&setup.device, &work) as u64 + 200;
    assert_eq!(serve(setup, &[request(1, 4000, 3)])[0].stats.usage.timings.ttft_us, expected_us);
}

#[test]
fn a_batch_decodes_almost_as_fast_as_one_sequence_and_runs_repeat() {
    let requests: Vec<_> = (0..16).map(|topic| request(topic, 20, 50)).collect();
    let total_us = |answers: &[Answer]| answers[0].stats.usage.timings.total_us;
    let batch = serve(setup(0, 1), &requests);
    assert!(total_us(&batch) < total_us(&serve(setup(0, 1), &requests[..1])) * 5 / 4);
    assert_eq!(batch, serve(setup(0, 1), &requests));
}

#[test]
fn a_transfer_takes_its_bytes_over_the_bandwidth() {
    let mut slow = setup(1, 1);
    slow.link_bytes_per_s = 1e9;
    let answers = serve(slow, &[request(1, 4096, 20)]);
    let transfer = answers[0].stats.usage.timings.handover.clone().unwrap();
    assert_eq!(transfer.bytes, 4096 * 131_072);
    assert!((transfer.bytes / 1000..transfer.bytes / 950).contains(&transfer.transfer_us), "{transfer:?}");
    assert_eq!(answers[0].tokens, serve(setup(0, 1), &[request(1, 4096, 20)])[0].tokens);
}

#[test]
fn a_prefix_comes_back_from_each_tier_at_that_tiers_cost() {
    // Two other prompts push the first out of the device's 200 blocks.
    let turns = [1, 2, 3, 1].map(|topic| request(topic, 6400, 2));
    let with = |change: fn(&mut Setup)| {
        let mut setup = setup(0, 1);
        (setup.host_bytes, setup.storage_bytes_per_s) = (Some(0), 2e10);
        change(&mut setup);
        let usage = last_in_turn(setup, &turns).usage;
        (usage.cached_tokens, usage.timings.ttft_us)
    };
    let (none, device, host) = (with(|_| ()), with(|setup| setup.device_blocks = Some(400)), with(|setup| setup.host_bytes = None));
    let (disk, shared) = (with(|setup| setup.disk_bytes = 1 << 34), with(|setup| setup.shared_bytes = 1 << 34));
    assert_eq!([none.0, device.0, host.0, disk.0, shared.0], [0, 6336, 6336, 6336, 6336]);
    assert!(
        device.1 < host.1 && host.1 < disk.1 && disk.1.max(shared.1) < none.1,
        "{device:?} {host:?} {disk:?} {shared:?} {none:?}"
    );
}

#[test]
fn shared_storage_is_written_after_the_delay_and_gives_a_prefix_that_ends_inside_a_run() {
    let mut setup = setup(0, 1);
    setup.device_blocks = Some(1000);
    setup.shared_bytes = 1 << 40;
    setup.storage_bytes_per_s = 2e10;
    let block_bytes = setup.block_bytes();
    let mut simulator = Simulator::new(setup).unwrap();
    // A node delays no write until it has measured one.
    for (number, topic) in [(2, 2), (0, 1)] {
        simulator.submit(number, request(topic, 6400, 2)).unwrap();
        finish(&mut simulator, 1);
        assert_eq!(simulator.node_stats()[0].shared_written_bytes, 100 * block_bytes);
    }
    simulator.run_until(40_000_000);
    assert_eq!(simulator.node_stats()[0].shared_written_bytes, 200 * block_bytes);
    simulator.inject("decode-1", Fault::Kill);
    simulator.inject("decode-1", Fault::Start);
    simulator.run_until(50_000_000);
    simulator.submit(1, request(1, 43 * 64 + 1, 2)).unwrap();
    assert_eq!(finish(&mut simulator, 1)[0].stats.usage.cached_tokens, 43 * 64);
    assert_eq!(simulator.node_stats()[0].read_bytes, 43 * block_bytes);
}

#[test]
fn skipped_idle_time_changes_no_hit_and_no_write() {
    let after_pause = |pause_s: u64, stride_s: usize| {
        let mut setup = setup(1, 1);
        setup.gateways = 3;
        setup.disk_bytes = 1 << 34;
        setup.write_delay_us = Some(20_000_000);
        let mut simulator = Simulator::new(setup).unwrap();
        simulator.submit(0, request(1, 2000, 2)).unwrap();
        finish(&mut simulator, 1);
        for second in (0..=pause_s).step_by(stride_s) {
            simulator.run_until(second * 1_000_000);
        }
        simulator.submit(1, request(1, 3000, 2)).unwrap();
        let usage = finish(&mut simulator, 1).remove(0).stats.usage;
        (usage.cached_tokens, usage.timings.ttft_us, simulator.node_stats())
    };
    // A caller that comes back each second leaves nothing to skip.
    let unskipped = after_pause(300, 1);
    assert!(unskipped.0 > 1900 && unskipped.2[0].disk_written_bytes > 0);
    assert_eq!(after_pause(300, 300), unskipped);
    assert_eq!(after_pause(100_000_000, 100_000_000), unskipped);
}

#[test]
fn an_answer_survives_the_loss_or_the_drain_of_its_node() {
    let undisturbed = serve(setup(0, 1), &[request(1, 2000, 300)]).remove(0).tokens;
    for fault in [Fault::Kill, Fault::Terminate, Fault::SetState(NodeState::Draining)] {
        let mut simulator = Simulator::new(setup(0, 2)).unwrap();
        simulator.submit(0, request(1, 2000, 300)).unwrap();
        while simulator.run_until(500_000).is_some() {}
        let busy = simulator.node_stats().into_iter().find(|node| node.steps > 0).unwrap();
        assert!(simulator.inject(&busy.name, fault) && !simulator.inject("decode-3", fault));
        let answer = finish(&mut simulator, 1).remove(0);
        assert!(undisturbed.ends_with(&answer.tokens) && answer.stats.usage.completion_tokens == 300);
        assert_eq!(answer.stats.usage.timings.attempts, 2, "{fault:?}");
    }
}

#[test]
fn a_drained_sequence_decodes_while_its_kv_is_copied() {
    let mut slow = setup(0, 2);
    // The copy takes over half a second.
    slow.link_bytes_per_s = 1e9;
    let mut simulator = Simulator::new(slow).unwrap();
    simulator.submit(0, request(1, 4096, 300)).unwrap();
    while simulator.run_until(500_000).is_some() {}
    let busy = simulator.node_stats().into_iter().find(|node| node.steps > 0).unwrap();
    assert!(simulator.inject(&busy.name, Fault::SetState(NodeState::Draining)));
    let mut times_us = vec![simulator.now_us()];
    while simulator.run_until(10_000_000).is_some() {
        times_us.push(simulator.now_us());
    }
    assert!(simulator.node_stats().iter().all(|node| node.decode_tokens > 0), "the sequence has not moved");
    let gap_us = times_us.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap();
    assert!(gap_us < 100_000, "it stood still for {gap_us} us");
}

#[test]
fn several_gateways_share_the_requests_and_give_the_same_answers() {
    let requests: Vec<_> = (0..6).map(|topic| request(topic, 500, 20)).collect();
    let mut three = setup(1, 2);
    three.gateways = 3;
    let mut simulator = Simulator::new(three).unwrap();
    (0..).zip(&requests).for_each(|(number, spec)| simulator.submit(number, spec.clone()).unwrap());
    assert_eq!(simulator.gateways().map(|gateway| gateway.registry.running()).collect::<Vec<_>>(), [2, 2, 2]);
    assert_eq!(simulator.gateway().cluster.read().replicas().count(), 3, "their queues know of one another");
    assert!(simulator.inject("decode-1", Fault::Kill));
    let tokens = |answers: Vec<Answer>| answers.into_iter().map(|answer| answer.tokens).collect::<Vec<_>>();
    assert_eq!(tokens(finish(&mut simulator, requests.len())), tokens(serve(setup(1, 2), &requests)));
    assert!(simulator.gateways().all(|gateway| gateway.registry.running() == 0));
}

#[test]
fn pipeline_stages_overlap_their_steps() {
    let ttft_us = |stages| {
        let mut setup = setup(0, 1);
        (setup.decode.parallel.pipeline, setup.decode.step_tokens) = (stages, 512);
        let requests: Vec<_> = (0..8).map(|topic| request(topic, 512, 1)).collect();
        serve(setup, &requests).iter().map(|answer| answer.stats.usage.timings.ttft_us).max().unwrap()
    };
    assert!(ttft_us(2) < ttft_us(1) * 7 / 10);
}

#[test]
fn impossible_clusters_are_refused_with_the_cause() {
    let error = |change: fn(&mut Setup)| {
        let mut setup = setup(0, 1);
        change(&mut setup);
        Simulator::new(setup).err().unwrap().to_string()
    };
    assert!(error(|setup| setup.decode.replicas = 0).contains("not 0"));
    assert!(error(|setup| setup.gateways = 0).contains("gateways, not 0"));
    assert!(error(|setup| (setup.device_blocks, setup.gpu_memory_utilization) = (None, 0.1)).contains("no memory for KV"));
    assert!(error(|setup| setup.settings = vec![("slo".into(), "1".into())]).contains("slo.ttft_ms"));
}

#[test]
fn prefill_nodes_decode_under_load_unless_roles_are_pinned() {
    let decoded_on_prefill_nodes = |pins_roles| {
        let mut setup = setup(3, 1);
        (setup.policy, setup.pins_roles) = (Policy::Auto, pins_roles);
        let mut simulator = Simulator::new(setup).unwrap();
        for number in 0..240 {
            simulator.submit(number.into(), request(number, 100, 200)).unwrap();
            while simulator.run_until(u64::from(number) * 25_000).is_some() {}
        }
        simulator.node_stats()[..3].iter().map(|node| node.decode_tokens).sum::<u64>()
    };
    assert!(decoded_on_prefill_nodes(false) > 1000);
    assert_eq!(decoded_on_prefill_nodes(true), 0);
}

#[test]
fn sequences_leave_with_their_kv_when_their_node_outgrows_the_tpot_slo() {
    let answers = |tpot_ms: u32| {
        let mut setup = setup(1, 1);
        (setup.policy, setup.device_blocks) = (Policy::Auto, Some(4000));
        setup.settings = vec![("slo.tpot_ms".into(), tpot_ms.to_string())];
        let (mut simulator, mut answers) = (Simulator::new(setup).unwrap(), BTreeMap::<u64, Answer>::new());
        // They all fit the one usable node at first, and their contexts then grow to thirty times the size.
        simulator.inject("prefill-1", Fault::SetState(NodeState::Cordoned));
        let requests = (0..40).map(|topic| (request(topic, 64, 2000), 30_000));
        for (number, (spec, gap_us)) in (0..).zip(requests) {
            simulator.submit(number, spec).unwrap();
            if number == 39 {
                simulator.inject("prefill-1", Fault::SetState(NodeState::Up));
            }
            let until_us = simulator.now_us() + if number == 39 { 30_000_000 } else { gap_us };
            while let Some((number, output)) = simulator.run_until(until_us) {
                match output {
                    Output::Token { token, .. } => answers.entry(number).or_default().tokens.push(token),
                    Output::Finished { stats, .. } => answers.entry(number).or_default().stats = *stats,
                    other => assert!(matches!(other, Output::Prefilled { .. }), "{other:?}"),
                }
            }
        }
        answers.into_values().collect::<Vec<_>>()
    };
    let (elastic, aggregated) = (answers(9), answers(1000));
    assert!(elastic.len() == 40 && elastic.iter().zip(&aggregated).all(|(a, b)| a.tokens == b.tokens));
    let moved: Vec<_> = elastic.iter().map(|answer| &answer.stats.usage.timings).filter(|timings| timings.attempts > 1).collect();
    assert!(!moved.is_empty());
    for timings in moved {
        assert_eq!(timings.attempts, 2);
        assert!(timings.recomputed_tokens <= 64, "more than the last block: {timings:?}");
    }
}
