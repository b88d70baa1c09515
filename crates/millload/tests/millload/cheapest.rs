//! `millload size` names the cheapest GPUs.

use std::fs;

use millload::report::Results;
use serde_json::Value;
use tempfile::{TempDir, tempdir};

use crate::planner::{read_json, run};

const PRICES: [(&str, f64); 2] = [("h100", 6.0), ("a100", 1.3)];
const TWO_KINDS: &str = "--device h100,a100 --prices gpu.h100=6/hour,gpu.a100=1.3/hour,host=0";
/// Small pools simulate faster.
const NODES: &str = "--kv-blocks 400 --gateways 1";

fn size(dir: &TempDir, words: &str) -> (String, Value) {
    let text = run(dir, 0, &format!("size plan {words} {NODES} --quiet"));
    (text, read_json(&dir.path().join("sizing/size.json")))
}

/// Every pool of up to `gpus_max` GPUs: its GPU, parallel size, nodes, GPUs and price.
fn pools(gpus_max: u32) -> Vec<(&'static str, u32, u32, u32, f64)> {
    let sizes = [1, 2, 4].into_iter().flat_map(|tensor| (1..=gpus_max / tensor).map(move |nodes| (tensor, nodes)));
    let on_each =
        |(tensor, nodes)| PRICES.map(|(gpu, price)| (gpu, tensor, nodes, tensor * nodes, price * f64::from(tensor * nodes)));
    sizes.flat_map(on_each).collect()
}

/// The price of the cheapest of `layouts` that `simulate` finds to meet the SLO.
fn cheapest(dir: &TempDir, common: &str, mut layouts: Vec<(f64, String)>) -> Option<f64> {
    layouts.sort_by(|a, b| a.0.total_cmp(&b.0));
    let passes = |flags: &str| {
        run(dir, 0, &format!("simulate plan {common} {NODES} --pin-roles {flags}"));
        let (good, all) = Results::load(&dir.path().join("results")).unwrap().summary.attained();
        10 * good >= 9 * all
    };
    layouts.iter().find(|(_, flags)| passes(flags)).map(|(price, _)| *price)
}

#[test]
fn each_mode_gets_the_price_that_an_exhaustive_search_finds() {
    const GPUS_MAX: u32 = 5;
    let (mut aggregated, mut disaggregated) = (Vec::new(), Vec::new());
    for (gpu, tensor, nodes, gpus, price) in pools(GPUS_MAX) {
        let decode = format!("--device {gpu} --tensor-parallel-size {tensor} --decode {nodes}");
        for (gpu, tensor, nodes, _, prefill_price) in pools(GPUS_MAX - gpus) {
            let prefill = format!("--prefill-device {gpu} --prefill-tensor-parallel-size {tensor} --prefill {nodes}");
            disaggregated.push((price + prefill_price, format!("{decode} {prefill} --route split")));
        }
        aggregated.push((price, decode));
    }

    // In turn, the price is decided by a decode step, by the rate of prompts, and by a single prompt.
    for (workload, slo) in [
        ("--rate 2 --prompt 200", "ttft=1s,tpot=8ms"),
        ("--rate 20 --prompt 1500", "ttft=300ms,tpot=60ms"),
        ("--rate 0.5 --prompt 3000", "ttft=150ms,tpot=50ms"),
    ] {
        let dir = tempdir().unwrap();
        run(&dir, 0, &format!("plan -o plan random --requests 20 --output 8 {workload}"));
        let limits = format!("--modes aggregated,disaggregated --requests-max 20 --devices-max {GPUS_MAX}");
        let (text, found) = size(&dir, &format!("--slo {slo} {TWO_KINDS} {limits}"));
        for (mode, layouts) in [("aggregated", &aggregated), ("disaggregated", &disaggregated)] {
            let best = found["layouts"].as_array().unwrap().iter().find(|layout| layout["mode"] == mode).expect(&text);
            let expected = cheapest(&dir, &format!("--slo {slo}"), layouts.clone()).unwrap();
            assert!((best["cost"]["per_hour"].as_f64().unwrap() - expected).abs() < 1e-9, "{mode}: {expected}\n{text}");
        }
    }
}

#[test]
fn the_answer_comes_first_and_says_why_small_sizes_were_skipped() {
    let dir = tempdir().unwrap();
    run(&dir, 0, "plan -o plan random --requests 30 --rate 1 --prompt 500 --output 20");
    let words = format!("--model qwen3-32b --slo ttft=2s,tpot=22ms {TWO_KINDS} --requests-max 30 --devices-max 8");
    let (text, found) = size(&dir, &format!("{words} -j 1"));

    let lines = Vec::from_iter(text.lines());
    assert!(lines[0].starts_with("Recommended: 4 x a100") && lines[1].starts_with("An hour costs 5.20"), "{text}");
    assert!(lines[2].starts_with("Best on h100: 12.00 an hour") && lines[3].starts_with("Best on a100: 5.20"), "{text}");
    assert!(text.contains("Skipped a100 TP2: a token takes") && !text.contains("different sources"), "{text}");
    assert!(lines.iter().all(|line| line.chars().count() <= 100), "{text}");
    assert!(fs::read_to_string(dir.path().join("sizing/size.html")).unwrap().contains("<b>5.20 an hour</b>"));
    assert_eq!(size(&dir, &format!("{words} -j 4")).1, found, "threads change nothing");
}

#[test]
fn timings_from_different_sources_get_a_warning() {
    let dir = tempdir().unwrap();
    run(&dir, 0, "plan -o plan random --requests 5 --rate 1 --output 2");
    let (_, found) = size(&dir, "--slo ttft=9s --device h100,rtx-4090 --prices gpu=1,host=0 --modes aggregated --requests-max 5");
    assert!(found["warnings"].to_string().contains("different sources"), "{}", found["warnings"]);
}

#[test]
fn each_tenant_of_a_mix_must_meet_its_own_slo() {
    let dir = tempdir().unwrap();
    let chat = "chat:~random~--rate~4~--requests~4~--prompt~100~--output~8";
    let batch = "batch:~random~--arrivals~closed~--users~2~--requests~60~--prompt~100~--output~8";
    run(&dir, 0, &format!("plan -o plan mix --ramp-up 0 {chat} {batch}"));
    let words = "--slo ttft=10s --modes aggregated --requests-max 128";
    assert_eq!(size(&dir, words).1["layouts"][0]["devices"], 1);

    // The chats are under a tenth of all requests, so one SLO attainment for all would let them fail.
    let (text, found) = size(&dir, &format!("{words} --tenant-slo chat:tpot=6ms"));
    let best = &found["layouts"][0];
    assert!(best["decode"]["tensor_parallel_size"].as_u64() > Some(1) && found["doubled"]["served"]["requests"] == 128, "{text}");
    assert_eq!(best["tenants"][0], serde_json::json!({"name": "chat", "attainment": 1.0}));
    assert!(text.contains("millctl tenants set chat --slo tpot=6ms"), "{text}");

    assert_eq!(size(&dir, &format!("{words} --tenant-slo chat:tpot=6ms --flex chat")).1["layouts"][0]["devices"], 1);
    assert!(run(&dir, 2, &format!("size plan {words} --flex chat --flex batch")).contains("names every class"));
}
