//! What `simulate` and `size` say beside attainment, the length of their runs, and simulated drafts.

use std::fs;

use millload::report::Results;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::planner::{read_json, run, with_trace};

const ONE_KIND: &str = "--modes aggregated --tensor-parallel-size 1 --gateways 1 --kv-blocks 400";

/// A folder with `t.csv`, whose rows are a second of arrival, a prompt's length and an output's.
fn with_table(rows: impl IntoIterator<Item = (f64, u32, u32)>) -> TempDir {
    let rows: String = rows.into_iter().map(|(at_s, prompt, output)| format!("{at_s},{prompt},{output}\n")).collect();
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("t.csv"), format!("arrived_at,num_prefill_tokens,num_decode_tokens\n{rows}")).unwrap();
    dir
}

fn size(dir: &TempDir, words: &str) -> (String, Value) {
    (run(dir, 0, &format!("size {words} {ONE_KIND}")), read_json(&dir.path().join("sizing/size.json")))
}

#[test]
fn every_report_shows_which_prompts_were_served() {
    // The only node is dead when the long prompt comes.
    let dir = with_table([(0.0, 100, 2), (0.1, 120, 2), (5.0, 780, 2)]);
    let text = run(&dir, 0, "simulate t.csv --kv-blocks 400 --faults at~1s~kill~decode-1");
    let headline = "1 of 3 requests refused; 22.0 % of prompt tokens served";
    assert!(text.contains(headline) && text.contains("100 to 120"), "{text}");
    assert!(fs::read_to_string(dir.path().join("results/report.html")).unwrap().contains(headline));
    let served = &read_json(&dir.path().join("results/result.json"))["served"];
    assert_eq!((&served["refused"], &served["prompt_tokens_served"]), (&json!(1), &json!(0.22)));
    assert_eq!([0, 1].map(|group| served["by_prompt_length"][group]["attainment"].as_f64()), [Some(1.0), Some(0.0)]);
    assert_eq!(Results::load(&dir.path().join("results")).unwrap().summary.attained(), (2, 3));
}

#[test]
fn a_burst_that_one_node_absorbs_is_repeated_until_it_needs_two() {
    // A prompt takes about 45 ms, so ten of them leave a backlog of 200 ms.
    let dir = with_table((0..10).map(|at| (0.025 * f64::from(at), 2000, 2)));
    let (text, short) = size(&dir, "t.csv --slo ttft=330ms --requests-max 10 --quiet");
    assert!(
        short["layouts"][0]["devices"] == 1 && text.contains("raise --requests-max") && !text.contains("passes after"),
        "{text}"
    );
    let (text, long) = size(&dir, "t.csv --slo ttft=330ms");
    assert!(long["layouts"][0]["devices"] == 2 && long["requests"] == 20, "{text}");
    assert!(long["doubled"]["served"]["requests"] == 40 && text.contains("passes after 40 of 40 requests"), "{text}");
    assert!(size(&dir, "t.csv --slo ttft=60s").0.contains("warning: the queue still grows"));
}

#[test]
fn a_winner_without_headroom_has_a_warning_and_its_host_memory_is_explained() {
    let table = |long| with_table((0..10).map(|at| (f64::from(at), if at == 5 { long } else { 100 }, 2)));
    let (text, found) = size(&table(100), "t.csv --slo ttft=50ms --kv-host-size 10GiB");
    assert!(found["warnings"] == json!([]) && found["layouts"][0]["kv_host_bytes"]["decode"] == 10u64 << 30, "{text}");
    // 400 blocks of 8 MiB.
    assert!(text.contains("Each decode node has 10 GiB: 3 GiB for a copy of its GPUs' KV pool, and 7 GiB of further"), "{text}");
    let dir = table(4100);
    let (text, found) = size(&dir, "t.csv --slo ttft=50ms");
    assert_eq!(found["layouts"][0]["served"]["prompt_tokens_within_slo"], 0.18);
    for shown in [text, fs::read_to_string(dir.path().join("sizing/size.html")).unwrap()] {
        assert!(
            ["barely passes: 90.0 %", "18.0 % within the SLO", "Host memory"].iter().all(|part| shown.contains(part)),
            "{shown}"
        );
    }
}

#[test]
fn the_answer_has_a_range_and_only_the_host_memory_that_gives_hits() {
    let dir = with_table((0..10).map(|at| (0.047 * f64::from(at), 2000, 2)));
    let (text, found) = size(&dir, "t.csv --slo ttft=100ms --requests-min 100");
    assert_eq!(found["range"], json!({"unit": "GPUs", "faster": 1.0, "slower": 2.0}), "{text}");
    assert!(text.contains("Range: 1 to 2 GPUs") && text.contains("and 0 GiB of further"), "{text}");

    // Each prompt returns after 32,768 other tokens, and the GPU's pool holds 25,600.
    let row = |at: u32| json!({"timestamp": 500 * at, "input_length": 4096, "output_length": 2, "hash_ids": Vec::from_iter((0..8).map(|block| at % 9 * 8 + block))});
    fs::write(dir.path().join("hits.jsonl"), (0..27).map(|at| format!("{}\n", row(at))).collect::<String>()).unwrap();
    let (text, with_hits) = size(&dir, "hits.jsonl --slo ttft=1s --modes aggregated");
    let host_bytes = |found: &Value| found["layouts"][0]["kv_host_bytes"]["decode"].as_u64().unwrap();
    assert!(host_bytes(&with_hits) as f64 > 1.4 * host_bytes(&found) as f64, "{text}");
}

#[test]
fn drafts_are_accepted_at_the_given_rate_and_change_no_token() {
    let dir = with_table([(0.0, 100, 600)]);
    let simulate = |flags: &str| {
        let text = run(&dir, 0, format!("simulate t.csv --kv-blocks 400 --prefill 1 --route split {flags}").trim());
        let length = text.split_once("acceptance length ").map(|(_, rest)| rest[..4].parse::<f64>().unwrap());
        (Results::load(&dir.path().join("results")).unwrap().records.remove(0), length.unwrap_or(1.0))
    };
    let (plain, head) = (simulate("").0, r#"--speculative-config {"method":"mtp","num_speculative_tokens":3"#);
    for (more, expected) in [
        ("} --draft-acceptance-rate 0.8", 1.0 + 0.8 + 0.64 + 0.512),
        ("} --draft-acceptance-rate 0", 1.0),
        (r#","rejection_sample_method":"synthetic","synthetic_acceptance_length":2.5}"#, 2.5),
        (r#","synthetic_acceptance_rates":[1,1,1]}"#, 4.0),
    ] {
        let (record, length) = simulate(&format!("{head}{more}"));
        // A step with three draft tokens takes 1.3 plain ones.
        let step = record.tpot_ms().unwrap() * length / plain.tpot_ms().unwrap();
        assert!(record.answer == plain.answer && (length - expected).abs() < 0.2, "{more}: {length}");
        assert!((1.22..1.38).contains(&step), "{more}: {step}");
    }
    let useless = simulate(r#"--speculative-config {"method":"mtp"} --draft-acceptance-rate 0"#).0;
    assert!(useless.tpot_ms().unwrap() < 1.1 * plain.tpot_ms().unwrap(), "without a fixed length, the scheduler backs off");
}

#[test]
fn a_head_lets_size_meet_a_tpot_below_the_time_of_a_step() {
    let (dir, words) = (with_table([(0.0, 100, 60), (1.0, 100, 60)]), "t.csv --slo tpot=4ms --devices-max 1");
    run(&dir, 1, &format!("size {words} {ONE_KIND}"));
    let config = r#"{"method":"eagle3","model":"org/head","num_speculative_tokens":3}"#;
    size(&dir, &format!("{words} --speculative-config {config} --draft-acceptance-rate 0.9 --draft-vocab-size 32000"));
    assert!(fs::read_to_string(dir.path().join("sizing/values.yaml")).unwrap().contains(&format!("speculativeConfig: {config}")));
}

#[test]
fn drafts_that_cannot_be_simulated_are_refused_by_name() {
    let dir = with_trace();
    for (config, cause) in [
        (r#"{"method":"mtp"}"#, "give one of"),
        (r#"{"method":"mtp","synthetic_acceptance_length":2} --draft-acceptance-rate 1"#, "give one of"),
        (r#"{"method":"ngram"} --draft-acceptance-rate 0.5"#, "only the methods mtp and eagle3"),
        (r#"{"method":"mtp"} --draft-acceptance-rate 80"#, "from 0 to 1"),
        (r#"{"method":"mtp","num_speculative_tokens":1,"synthetic_acceptance_length":3}"#, "from 1 to 2"),
        (r#"{"method":"mtp","num_speculative_tokens":2,"synthetic_acceptance_rates":[0.5,0.6]}"#, "do not rise"),
        (r#"{"method":"mtp","parallel_drafting":true}"#, "parallel_drafting"),
    ] {
        let text = run(&dir, 2, &format!("simulate trace.jsonl --speculative-config {config}"));
        assert!(text.contains(cause), "{config}: {text}");
    }
}

#[test]
fn slow_links_are_named_as_the_limit_and_slow_gpus_are_not() {
    let dir = tempfile::tempdir().unwrap();
    run(&dir, 0, "plan -o plan random --requests 10 --prompt 2000 --output 4 --rate 2");
    let size = "size plan --modes disaggregated --tensor-parallel-size 1 --devices-max 2 --link-gbps 1";
    let text = run(&dir, 1, &format!("{size} --slo ttft=1s,tpot=100ms"));
    assert!(text.contains("links are the limit"), "{text}");
    assert!(!run(&dir, 1, &format!("{size} --slo ttft=10ms")).contains("the limit"));
}

#[test]
fn the_default_link_grows_with_a_nodes_gpus_and_the_traffic_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    run(&dir, 0, "plan -o plan random --requests 1 --prompt 7680 --output 2");
    let traffic = |flags: &str| {
        let text = run(&dir, 0, &format!("simulate plan --prefill 1 --route split --tensor-parallel-size 2{flags}"));
        text.lines().filter(|line| line.contains("KV sent:") || line.contains("cores for")).collect::<String>()
    };
    let default = traffic("");
    assert!(default.contains("KV sent: 1.0 GB") && default.contains("cores for"), "{default}");
    assert_eq!(default, traffic(" --link-gbps 80"));
    assert_ne!(default, traffic(" --link-gbps 40"));
}

#[test]
fn default_steps_shrink_to_leave_memory_for_kv_and_stated_ones_get_advice_that_works() {
    let dir = tempfile::tempdir().unwrap();
    run(&dir, 0, "plan -o plan random --requests 1 --output 2");
    let simulate = "simulate plan --gpu-memory-utilization 0.22";
    let text = run(&dir, 0, simulate);
    assert!(text.contains("decode nodes lower their steps to 512 tokens"), "{text}");
    let text = run(&dir, 2, &format!("{simulate} --step-tokens 8192"));
    let flags = text.split_once("give ").and_then(|(_, rest)| rest.split_once(',')).expect(&text).0;
    run(&dir, 0, &format!("simulate plan --step-tokens 8192 {flags}"));
}

#[test]
fn each_role_may_have_its_own_gpu_pool_and_price() {
    let dir = with_table([(0.0, 4000, 20)]);
    let times = |flags: &str| {
        let text = run(&dir, 0, &format!("simulate t.csv --prefill 1 --route split {flags} --kv-blocks 400"));
        let times = &read_json(&dir.path().join("results/result.json"))["times"];
        (text, times["ttft"]["mean"].as_f64().unwrap(), times["itl"]["min"].as_f64().unwrap())
    };

    let (_, ttft, step) = times("--device h100");
    let (text, mixed_ttft, mixed_step) = times("--prefill-device a100 --prices gpu=3,gpu.a100=1,host=0");
    assert!(mixed_ttft > 2.0 * ttft && mixed_step == step, "{ttft} and {step} against {mixed_ttft} and {mixed_step}");
    assert!(text.contains("1 x a100 and 1 x h100") && text.contains("An hour costs 4.00"), "{text}");

    // The prompt has 63 blocks, so the decode node must compute it.
    assert!(times("--prefill-kv-blocks 32").0.contains("0 of 1 requests disaggregated"));
}

#[test]
fn the_cheapest_of_several_kinds_of_gpu_wins_and_the_values_select_it() {
    // Only an H100 computes such a prompt in time, and either GPU decodes fast enough.
    let dir = with_table((0..10).map(|at| (f64::from(at), 4000, 20)));
    let best = |slo: &str, modes: &str| {
        let flags =
            "--device h100,a100 --prices gpu.h100=3,gpu.a100=1,host=0 --tensor-parallel-size 1 --gateways 1 --kv-blocks 400";
        run(&dir, 0, &format!("size t.csv --slo {slo} --modes {modes} {flags} --devices-max 2 --requests-max 10 --quiet"));
        read_json(&dir.path().join("sizing/size.json"))["layouts"][0].clone()
    };

    assert_eq!(best("ttft=10s", "aggregated,disaggregated")["decode"]["device"], "a100");
    assert_eq!(best("ttft=150ms", "aggregated,disaggregated")["cost"]["per_hour"], 3.0);
    let mixed = best("ttft=150ms", "disaggregated");
    assert_eq!([&mixed["prefill"]["device"], &mixed["decode"]["device"]], ["h100", "a100"]);
    let values = fs::read_to_string(dir.path().join("sizing/values.yaml")).unwrap();
    let (prefill, decode) = values.split_once("\ndecode:").unwrap();
    assert!(prefill.contains("gpu.product: \"NVIDIA-H100") && decode.contains("gpu.product: \"NVIDIA-A100"), "{values}");
}

#[test]
fn a_flag_for_a_kind_of_gpu_is_applied_or_refused() {
    let dir = with_table([(0.0, 100, 2), (1.0, 100, 2)]);
    for (words, error) in [
        ("simulate t.csv --device h100,a100", "each take one GPU"),
        ("simulate t.csv --prefill-device a100", "need --prefill"),
        ("simulate t.csv --prefill-kv-blocks 40", "need --prefill"),
        ("simulate t.csv --prices gpu=1,gpu.h200=2,host=0", "names gpu.h200"),
        ("size t.csv --slo ttft=1s --device h100,a100", "need prices"),
        ("size t.csv --slo ttft=1s --device h100,a100 --prices gpu.h100=1,host=0", "no price for a100"),
    ] {
        let text = run(&dir, 2, words);
        assert!(text.contains(error), "{words}: {text}");
    }
}
