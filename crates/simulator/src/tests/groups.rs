//! Data-parallel groups under the product's scheduler and router.

use millrace_checkpoint::spec::Parallel;
use millrace_cluster::cluster::NodeState;

use super::*;

/// So many groups of two ranks, each rank with two GPUs, for Mixtral 8x7B.
fn groups(count: u32) -> Setup {
    let config = r#"{"model_type": "mixtral", "hidden_size": 4096, "intermediate_size": 14336, "num_hidden_layers": 32,
        "num_attention_heads": 32, "num_key_value_heads": 8, "vocab_size": 32000, "max_position_embeddings": 32768,
        "num_local_experts": 8, "num_experts_per_tok": 2, "eos_token_id": 2}"#;
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("config.json"), config).unwrap();
    let mut setup = setup(0, count);
    setup.model = Model::open(folder.path().to_str().unwrap(), KvDtype::Bf16, 64).unwrap();
    (setup.decode.parallel, setup.device_blocks) = (Parallel::new(2, 1, true).with_data(2), Some(1000));
    setup
}

fn run_for(simulator: &mut Simulator, us: u64) -> Vec<(u64, u64)> {
    let until_us = simulator.now_us() + us;
    std::iter::from_fn(|| simulator.run_until(until_us).map(|(number, _)| (number, simulator.now_us()))).collect()
}

fn prefilled(simulator: &Simulator) -> Vec<u64> {
    simulator.node_stats().iter().map(|node| node.prefill_tokens).collect()
}

#[test]
fn ranks_with_sequences_step_together_and_a_group_ends_as_one() {
    let mut simulator = Simulator::new(groups(1)).unwrap();
    (0..8).for_each(|number| simulator.submit(number, request(number as u32, 100, 50)).unwrap());
    finish(&mut simulator, 8);
    let stats = simulator.node_stats();
    assert_eq!([&stats[0].name, &stats[1].name], ["decode-1", "decode-1:dp1"]);
    assert!(stats.iter().all(|rank| rank.decode_tokens > 0 && rank.steps <= 52), "{stats:?}");
    simulator.submit(8, request(8, 100, 20)).unwrap();
    run_for(&mut simulator, 50_000);
    simulator.inject("decode-1:dp1", Fault::Terminate);
    assert!(simulator.hosts.iter().all(|host| host.process.is_some()));
    finish(&mut simulator, 1);
    assert!(simulator.hosts.iter().all(|host| host.process.is_none()));
}

#[test]
fn a_prompt_keeps_to_the_slo_of_another_ranks_sequence() {
    let mut setup = groups(1);
    (setup.policy, setup.pins_roles) = (Policy::Auto, true);
    setup.settings = vec![("slo.tpot_ms".into(), "25".into())];
    let mut simulator = Simulator::new(setup).unwrap();
    // Both ranks time their steps.
    (0..6).for_each(|number| simulator.submit(number, request(number as u32, 700 + 900 * number as u32, 30)).unwrap());
    finish(&mut simulator, 6);
    simulator.submit(6, request(6, 100, 2000)).unwrap();
    let before = prefilled(&simulator);
    run_for(&mut simulator, 1_000_000);
    let (decoding, before) = (usize::from(prefilled(&simulator)[0] == before[0]), prefilled(&simulator));
    simulator.submit(7, request(7, 30_000, 1)).unwrap();
    let times: Vec<u64> = run_for(&mut simulator, 5_000_000).iter().filter(|(number, _)| *number == 6).map(|(_, at)| *at).collect();
    assert_eq!(prefilled(&simulator)[1 - decoding] - before[1 - decoding], 30_000, "the prompt is on the other rank");
    let longest_us = times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap();
    assert!(longest_us < 40_000, "{longest_us}");
}

#[test]
fn a_long_prompt_goes_to_a_group_in_which_nothing_decodes() {
    for seed in 0..6 {
        let mut simulator = Simulator::new(groups(2)).unwrap();
        simulator.submit(seed, request(1, 100, 2000)).unwrap();
        run_for(&mut simulator, 1_000_000);
        let decoding = prefilled(&simulator).iter().position(|tokens| *tokens > 0).unwrap();
        simulator.submit(seed + 10, request(2, 20_000, 1)).unwrap();
        run_for(&mut simulator, 2_000_000);
        assert_ne!(prefilled(&simulator).iter().position(|tokens| *tokens >= 20_000).unwrap() / 2, decoding / 2);
    }
}

/// The ranks of the second group try both suspects at once, so its death convicts neither.
#[test]
fn a_trial_that_can_convict_runs_on_a_groups_first_rank() {
    let mut simulator = Simulator::new(groups(3)).unwrap();
    ["decode-2", "decode-3"].into_iter().for_each(|name| assert!(simulator.inject(name, Fault::SetState(NodeState::Cordoned))));
    (0..2).for_each(|number| simulator.submit(number, request(number as u32, 20_000, 3)).unwrap());
    for (group, [dies, next]) in [["decode-1", "decode-2"], ["decode-2", "decode-3"]].into_iter().enumerate() {
        while prefilled(&simulator)[2 * group..][..2].contains(&0) {
            assert!(run_for(&mut simulator, 10_000).is_empty() && simulator.now_us() < 30_000_000, "{:?}", prefilled(&simulator));
        }
        simulator.inject(next, Fault::SetState(NodeState::Up));
        simulator.inject(dies, Fault::Kill);
    }
    assert!(finish(&mut simulator, 2).iter().all(|answer| answer.tokens.len() == 3));
    assert_eq!(prefilled(&simulator)[4..], [40_000, 0]);
}

#[test]
fn a_long_prompt_takes_shorter_steps_while_another_rank_computes_short_ones() {
    let mut setup = groups(1);
    setup.decode.step_tokens = 8192;
    let mut simulator = Simulator::new(setup).unwrap();
    let steps = |simulator: &Simulator| Vec::from_iter(simulator.node_stats().iter().map(|rank| rank.steps));
    let mut long_steps = |topic: u32, short_prompts: u32| {
        let (steps_before, tokens_before) = (steps(&simulator), prefilled(&simulator));
        for number in topic..=topic + short_prompts {
            simulator.submit(number.into(), request(number, if number == topic { 30_000 } else { 100 }, 1)).unwrap();
            run_for(&mut simulator, 30_000);
        }
        run_for(&mut simulator, 3_000_000);
        let rank = usize::from(prefilled(&simulator)[0] - tokens_before[0] < 30_000);
        steps(&simulator)[rank] - steps_before[rank]
    };
    assert_eq!(long_steps(1, 0), 4);
    let beside = long_steps(100, 15);
    assert!(beside >= 6, "{beside}");
}
