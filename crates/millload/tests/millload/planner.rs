//! `millload simulate`, `size` and `timing`, as a user runs them.

use std::fs;
use std::path::Path;

use millload::report::Results;
use serde_json::{Value, json};
use tempfile::TempDir;

/// Runs millload in `dir`, and expects this exit code.
pub fn run(dir: &TempDir, code: i32, words: &str) -> String {
    let words: Vec<_> = words.split(' ').map(|word| word.replace('~', " ")).collect();
    let output = std::process::Command::new(env!("CARGO_BIN_EXE_millload")).args(words).current_dir(dir).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(code), "{text}");
    text
}

pub fn read_json(path: &Path) -> Value {
    serde_json::from_str(&fs::read_to_string(path).unwrap()).unwrap()
}

/// A folder with `trace.jsonl`: 40 prompts of 2,000 tokens, 20 ms apart, that share their first 512.
pub fn with_trace() -> TempDir {
    let row = |i: u32| json!({"timestamp": 20 * i, "input_length": 2000, "output_length": 8, "hash_ids": [0, 3 * i + 1, 3 * i + 2, 3 * i + 3]});
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("trace.jsonl"), (0..40).map(|i| format!("{}\n", row(i))).collect::<String>()).unwrap();
    dir
}

#[test]
fn a_trace_is_simulated_at_full_length_and_labelled_everywhere() {
    let dir = with_trace();
    let text = run(&dir, 0, "simulate trace.jsonl --prefill 2 --decode 1 --route split -o a");
    let results = Results::load(&dir.path().join("a")).unwrap();
    assert!(results.records.iter().all(|record| record.ok() && (record.prompt_tokens, record.output_tokens) == (2000, 8)));
    assert!(results.records.iter().all(|record| record.server.as_ref().unwrap().decode == "decode-1"));
    assert_eq!((results.records.len(), results.records[39].cached_tokens), (40, Some(512)));
    assert!(text.contains("SIMULATED") && fs::read_to_string(dir.path().join("a/report.html")).unwrap().contains("SIMULATED"));
    assert_eq!(results.summary.about.url, "simulated");
    run(&dir, 0, "simulate trace.jsonl --prefill 2 --decode 1 --route split -o b");
    assert!(Results::load(&dir.path().join("b")).unwrap().records == results.records, "a run repeats exactly");
}

#[test]
fn vidurs_arrival_times_are_seconds() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("vidur.csv"), "arrived_at,num_prefill_tokens,num_decode_tokens\n0,100,2\n2,300,1\n1.5,200,3\n")
        .unwrap();
    run(&dir, 0, "simulate vidur.csv");
    let records = Results::load(&dir.path().join("results")).unwrap().records;
    let sent: Vec<_> = records.iter().map(|record| (record.due_ns / 1_000_000, record.prompt_tokens)).collect();
    assert_eq!(sent, [(0, 100), (1500, 200), (2000, 300)]);
}

#[test]
fn a_closed_pipe_changes_neither_the_results_nor_the_exit_code() {
    let dir = with_trace();
    for (words, code) in [("simulate trace.jsonl", 0), ("plan random", 0), ("--completion bash", 0), ("simulate absent.jsonl", 2)] {
        let (_, closed) = std::io::pipe().unwrap();
        let mut millload = std::process::Command::new(env!("CARGO_BIN_EXE_millload"));
        millload.args(words.split(' ')).current_dir(&dir).stdout(closed.try_clone().unwrap()).stderr(closed);
        assert_eq!(millload.status().unwrap().code(), Some(code), "{words}");
    }
    assert_eq!(Results::load(&dir.path().join("results")).unwrap().records.len(), 40);
}

#[test]
fn sessions_reuse_their_answers_and_survive_a_killed_node() {
    let dir = tempfile::tempdir().unwrap();
    run(&dir, 0, "plan -o p.jsonl agents --requests 24 --turns 4 --output 64 --rate 20 --think-ms 50");
    run(&dir, 0, "simulate p.jsonl --decode 2 -o calm");
    run(&dir, 0, "simulate p.jsonl --decode 2 -o hurt --faults at~0.5s~kill~decode-1;at~0.7s~start~decode-1;at~1.2s~kill~decode-2");
    let [calm, hurt] = ["calm", "hurt"].map(|name| Results::load(&dir.path().join(name)).unwrap());
    assert!(calm.records.iter().zip(&hurt.records).all(|(calm, hurt)| hurt.ok() && calm.answer == hurt.answer));
    assert!(hurt.records.iter().any(|record| record.server.as_ref().unwrap().attempts > 1));
    let reuse = calm.summary.reuse.unwrap();
    assert!(reuse.measured > 0.8 * reuse.infinite, "{reuse:?}");
}

#[test]
fn the_recommended_size_meets_the_slo_and_one_node_less_does_not() {
    let (dir, slo) = (with_trace(), "--slo ttft=100ms,tpot=100ms");
    let text = run(&dir, 0, &format!("size trace.jsonl {slo} --tensor-parallel-size 1 --devices-max 6"));
    let found = read_json(&dir.path().join("sizing/size.json"));
    let aggregated = found["layouts"].as_array().unwrap().iter().find(|layout| layout["mode"] == "aggregated").unwrap();
    let attained = |nodes: u64| {
        run(&dir, 0, &format!("simulate trace.jsonl {slo} --decode {nodes} --pin-roles --gateways 3"));
        Results::load(&dir.path().join("results")).unwrap().summary.attained().0
    };
    let nodes = aggregated["devices"].as_u64().unwrap();
    assert!(attained(nodes) >= 36 && attained(nodes - 1) < 36);
    let values = fs::read_to_string(dir.path().join("sizing/values.yaml")).unwrap();
    assert!(
        values.contains(&format!("decode:\n  replicas: {}\n  gpu: true", found["layouts"][0]["decode"]["replicas"])),
        "{values}"
    );
    assert!([&text, &values].iter().all(|text| text.contains("Simulated")) && found["simulated"] == true);
    assert!(fs::read_to_string(dir.path().join("sizing/size.html")).unwrap().contains("class=\"bar\""));

    assert!(run(&dir, 1, "size trace.jsonl --slo ttft=1ms --devices-max 2").contains("No layout meets the SLO"));
    assert!(!dir.path().join("sizing/values.yaml").exists());
}

#[test]
fn the_recommended_values_have_the_step_that_was_simulated() {
    let dir = with_trace();
    for (flags, step) in [
        ("--device h100", "extraArgs: [--step-tokens=8192, --max-num-seqs=1024]"),
        ("--device a100", "extraArgs: [--step-tokens=2048, --max-num-seqs=256]"),
        ("--step-tokens 512", "extraArgs: [--step-tokens=512, --max-num-seqs=512]"),
        ("--max-num-batched-tokens 4K --max-num-seqs 8", "maxNumBatchedTokens: 4096\n  extraArgs: [--max-num-seqs=8]"),
    ] {
        run(&dir, 0, &format!("size --slo ttft=60s --modes aggregated {flags} --tensor-parallel-size 1 trace.jsonl"));
        let values = fs::read_to_string(dir.path().join("sizing/values.yaml")).unwrap();
        assert!(values.split_once("\ndecode:").unwrap().1.contains(step), "{flags}: {values}");
    }
}

#[test]
fn simulated_steps_follow_the_device_and_the_flags_as_on_a_node() {
    let dir = with_trace();
    let records = |flags: &str| {
        run(&dir, 0, &format!("simulate trace.jsonl --device a100 {flags}"));
        Results::load(&dir.path().join("results")).unwrap().records
    };
    let default = records("--decode 1");
    assert!(default == records("--step-tokens 2048 --max-num-seqs 256") && default != records("--step-tokens 8192"));
    assert!(records("--step-tokens 256") != records("--max-num-batched-tokens 256"), "only the first lets a prompt exceed it");
}

#[test]
fn the_rate_found_for_given_gpus_is_their_limit() {
    let (dir, slo) = (with_trace(), "--slo ttft=100ms");
    run(&dir, 0, &format!("size trace.jsonl {slo} --devices 1 --requests-max 40"));
    let speed = read_json(&dir.path().join("sizing/size.json"))["layouts"][0]["speed"].as_f64().unwrap();
    let attained = |speed: f64| {
        run(&dir, 0, &format!("simulate trace.jsonl {slo} --pin-roles --gateways 3 --speed {speed}"));
        Results::load(&dir.path().join("results")).unwrap().summary.attained().0
    };
    assert!(attained(speed) >= 36 && attained(speed * 1.2) < 36);
}

#[test]
fn a_fitted_device_reproduces_its_measurements() {
    let dir = tempfile::tempdir().unwrap();
    let steps = [1, 2, 4, 8, 16, 32].map(|decodes| {
        let ms = 20.0 + 0.03 * f64::from(decodes);
        json!({"prefill_chunk": 0, "prefill_cached": 0, "decodes": decodes, "decode_context": 128, "ms": ms, "model": "llama-8b"})
    });
    fs::write(dir.path().join("report.json"), json!({"steps": steps}).to_string()).unwrap();
    run(&dir, 0, "timing fit report.json --device h100 -o slow.json");
    fs::write(dir.path().join("one.csv"), "ContextTokens,GeneratedTokens\n100,20\n").unwrap();
    run(&dir, 0, "simulate one.csv --rate 1 --device slow.json");
    let tpot_ms = Results::load(&dir.path().join("results")).unwrap().records[0].tpot_ms().unwrap();
    assert!((19.5..20.5).contains(&tpot_ms), "{tpot_ms}");
    fs::write(dir.path().join("runs.csv"), "input_tokens,output_tokens,concurrency,ttft_ms,tpot_ms\n100,20,1,20,40\n").unwrap();
    let text = run(&dir, 0, "timing check runs.csv --device slow.json");
    assert!(text.contains("-50.") || text.contains("-49."), "{text}");
}

#[test]
fn bad_input_is_refused_with_its_cause() {
    let dir = with_trace();
    fs::write(dir.path().join("lengths.csv"), "num_prefill_tokens,num_decode_tokens\n100,20\n").unwrap();
    fs::write(dir.path().join("steps.csv"), "prefill_chunk,prefill_cached,decodes,decode_context,ms\n16,0,0,0,-1\n").unwrap();
    for (words, cause) in [
        ("simulate lengths.csv", "give --rate"),
        ("simulate absent.jsonl", "absent.jsonl"),
        ("simulate trace.jsonl --model llama-70b", "raise --tensor-parallel-size"),
        ("simulate trace.jsonl --device tpu", "none of h100"),
        ("simulate trace.jsonl --kv-dtype int8", "does not keep int8"),
        ("simulate trace.jsonl --decode 0", "not 0"),
        ("simulate trace.jsonl --speed 0", "--speed"),
        ("simulate trace.jsonl --warm-up 60", "leaves no request"),
        ("simulate trace.jsonl --faults at~1s~kill~decode-7", "no node \"decode-7\""),
        ("simulate trace.jsonl --faults at~1s~mute~decode-1", "not simulated"),
        ("size trace.jsonl", "give an SLO"),
        ("size trace.jsonl --slo ttft=1s --model llama-70b --devices 3", "exactly 3 GPUs"),
        ("timing fit steps.csv --device h100", "Give --model"),
        ("timing fit steps.csv --device h100 --model llama-8b", "line 2"),
    ] {
        let text = run(&dir, 2, words);
        assert!(text.contains(cause), "{words}: {text}");
    }
}

#[test]
fn serving_late_refuses_nothing_and_reaches_the_chart() {
    let dir = with_trace();
    let served = |flags: &str| {
        run(&dir, 0, &format!("simulate trace.jsonl --slo ttft=150ms --prefill 0 --decode 1 -o out{flags}"));
        read_json(&dir.path().join("out/result.json"))["ok"].as_u64().unwrap()
    };
    assert!(served("") < 35);
    assert_eq!(served(" --serve-late"), 40);
    run(&dir, 0, "size --slo ttft=60s --modes aggregated --tensor-parallel-size 1 --serve-late trace.jsonl");
    assert!(fs::read_to_string(dir.path().join("sizing/values.yaml")).unwrap().contains("\n  serveLate: true\n"));
}

#[test]
fn data_parallel_groups_are_searched_and_reach_the_chart_with_their_caveat() {
    let dir = with_trace();
    let mixtral = json!({"model_type": "mixtral", "hidden_size": 4096, "intermediate_size": 14336, "num_hidden_layers": 32,
        "num_attention_heads": 32, "num_key_value_heads": 8, "vocab_size": 32000, "max_position_embeddings": 32768,
        "num_local_experts": 8, "num_experts_per_tok": 2, "eos_token_id": 2});
    fs::create_dir(dir.path().join("moe")).unwrap();
    fs::write(dir.path().join("moe/config.json"), mixtral.to_string()).unwrap();
    let size = "size trace.jsonl --model moe --slo ttft=60s --modes aggregated";
    let text = run(&dir, 0, size);
    assert!(["TP2", "DP2", "DP4", "DP8"].iter().all(|layout| text.contains(layout)), "{text}");
    assert!(!run(&dir, 0, &format!("{size} --data-parallel-size 4")).contains("unmeasured"));
    let values = fs::read_to_string(dir.path().join("sizing/values.yaml")).unwrap();
    assert!(values.contains("  nnodes: 1\n  dataParallelSize: 4\n  enableExpertParallel: true\n"), "{values}");
    run(&dir, 0, "simulate trace.jsonl --model moe --prefill 0 --decode 1 --data-parallel-size 2 -o out");
    let records = Results::load(&dir.path().join("out")).unwrap().records;
    assert!(records.iter().any(|record| record.server.as_ref().unwrap().decode == "decode-1:dp1"));
    assert!(run(&dir, 2, "simulate trace.jsonl --data-parallel-size 2").contains("dense"));
}
