//! `millload size --sessions`, on a few short sessions and nodes with a small KV pool.

use std::fs;

use millload::report::Results;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::planner::{read_json, run, with_trace};

const MIB: u64 = 1 << 20;
/// A GPU's pool has 16,384 tokens in 2 GiB.
const NODES: &str = "--tensor-parallel-size 1 --block-tokens 256 --kv-blocks 64 --quiet";
/// A first turn meets this SLO, and a later one only if its history is cached.
const SLO: &str = "--slo ttft=90ms";

/// A folder with `s.jsonl`: 12 sessions of six turns, a pause of about 2 s apart. Prompts grow from 1,024 tokens by 1,024.
fn with_sessions() -> TempDir {
    let mut rows = String::new();
    for session in 0..12 {
        for turn in 1..=6 {
            let ids: Vec<u32> = (0..2 * turn).map(|block| 100 * session + block).collect();
            let delay_ms = 1500 + 97 * ((5 * session + 3 * turn) % 11);
            let row = json!({"timestamp": 1000 * turn, "input_length": 1024 * turn, "output_length": 4, "hash_ids": ids,
                "session": session, "delay_ms": delay_ms});
            rows += &format!("{row}\n");
        }
    }
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("s.jsonl"), rows).unwrap();
    dir
}

fn size(dir: &TempDir, words: &str) -> (String, Value) {
    (run(dir, 0, &format!("size {words} {NODES}")), read_json(&dir.path().join("sizing/size.json")))
}

fn read(dir: &TempDir, name: &str) -> String {
    fs::read_to_string(dir.path().join("sizing").join(name)).unwrap()
}

fn list(value: &Value) -> &[Value] {
    value.as_array().unwrap()
}

fn number(value: &Value) -> f64 {
    value.as_f64().unwrap()
}

#[test]
fn a_cluster_holds_the_agents_whose_histories_fit_and_each_layout_has_a_curve() {
    let dir = with_sessions();
    let most = |flags: &str| size(&dir, &format!("s.jsonl {SLO} --sessions max {flags}"));
    let (text, found) = most("--decode 1 --modes aggregated");
    let small = &found["layouts"][0];
    // A history has 3,076 tokens during the mean pause, and the default host pool has 32,768.
    assert!((3072..3400).contains(&(small["session_kv_bytes"].as_u64().unwrap() / 131_072)), "{small}");
    let agents = small["sessions"].as_u64().unwrap();
    assert!((5..=12).contains(&agents) && small["half_length"].is_object(), "{text}");
    assert!(list(&found["runs"]).iter().any(|run| run["sessions"] == agents + 1 && run["holds"] == false), "{text}");
    for point in list(&small["curve"]) {
        let unrated_s = number(&point["counts"]["seconds"]) - number(&point["figures"]["steady"]["seconds"]);
        assert!(unrated_s.abs() < 1e-3, "rates are of the whole measured time: {point}");
    }
    let rate = |run: &Value| number(&run["figures"]["steady"]["turns_per_s"]) / number(&run["sessions"]);
    assert!((rate(&small["half_length"]) / rate(small) - 1.0).abs() < 0.03, "{text}");
    assert!(list(&found["runs"]).len() <= 12, "the search starts near its answer: {text}");

    let (text, found) = most("--devices 1 --kv-host-size 16GiB");
    let layouts = list(&found["layouts"]);
    assert!(layouts.len() == 2 && number(&layouts[0]["sessions"]) > 1.5 * agents as f64, "{text}");
    for layout in layouts {
        let curve = list(&layout["curve"]);
        assert!(curve.len() >= 4 && curve.is_sorted_by(|a, b| number(&a["sessions"]) < number(&b["sessions"])), "{layout}");
        // An agent gets four tokens for each turn, and pauses 2 s before five of six.
        let expected = number(&curve[0]["sessions"]) * 4.0 / (2.0 * 5.0 / 6.0 + 0.06);
        assert!((number(&curve[0]["output_tokens_per_s_per_device"]) / expected - 1.0).abs() < 0.15, "{layout}");
        assert!(number(&curve[0]["user_tokens_per_s_p90"]) > number(&curve[curve.len() - 1]["user_tokens_per_s_p90"]), "{layout}");
    }
    let page = read(&dir, "size.html");
    let points: usize = layouts.iter().map(|layout| list(&layout["curve"]).len()).sum();
    assert_eq!((page.matches("<polyline").count(), page.matches("<circle").count()), (2, points));
}

#[test]
fn prices_also_apply_to_a_request_rate() {
    let dir = with_trace();
    let words = "trace.jsonl --slo ttft=60s --modes aggregated,disaggregated --requests-max 40";
    assert!(size(&dir, words).1["layouts"][0].get("cost").is_none());
    let (text, found) = size(&dir, &format!("{words} --prices gpu=2,host=0.25/GiB/hour"));
    assert_eq!([0, 1].map(|at| number(&found["layouts"][at]["cost"]["per_hour"])), [2.5, 5.0], "{text}");
}

#[test]
fn a_cluster_that_ends_sessions_or_keeps_new_ones_waiting_does_not_hold_them() {
    let dir = with_sessions();
    // The gateway refuses what it cannot begin in 150 ms, and what it serves meets the SLO.
    let words = "size s.jsonl --sessions 60 --devices 1 --modes aggregated --kv-host-size 64GiB --kv-disk-size 0 --attainment 0.05";
    run(&dir, 1, &format!("{words} --slo ttft=150ms --max-retries 0 {NODES}"));
    assert_eq!(read_json(&dir.path().join("sizing/size.json"))["runs"][0]["shortfall"], "sessions_fail");

    // Only first turns have the class with a TTFT limit, and they are a sixth of all turns.
    let plan = "plan -o p.jsonl trace s.jsonl --block-tokens 512 --by-session --class first:1:ttft=50ms --class later:1:ttft=60s";
    let trace = fs::read_to_string(dir.path().join("s.jsonl")).unwrap();
    let classed = trace.lines().map(|line| {
        let mut row: Value = serde_json::from_str(line).unwrap();
        row["cls"] = json!(if row["input_length"] == 1024 { "first" } else { "later" });
        format!("{row}\n")
    });
    fs::write(dir.path().join("s.jsonl"), classed.collect::<String>()).unwrap();
    run(&dir, 0, plan);
    let words = "size p.jsonl --sessions 100 --devices 1 --modes aggregated --kv-host-size 96GiB --kv-disk-size 0 --attainment 0.8";
    assert!(run(&dir, 1, &format!("{words} {NODES}")).contains("with 100 agents, new sessions wait"));
    let found = read_json(&dir.path().join("sizing/size.json"));
    assert!(number(&found["runs"][0]["attainment"]) >= 0.8, "{found}");
}

#[test]
fn what_no_cluster_could_serve_is_left_out_with_a_warning() {
    let dir = with_sessions();
    let too_long = json!({"timestamp": 9000, "input_length": 140_000, "output_length": 4, "hash_ids": Vec::from_iter(5000..5274),
        "session": 3});
    let lone = json!({"timestamp": 0, "input_length": 10, "output_length": 4, "hash_ids": [9000]});
    let trace = fs::read_to_string(dir.path().join("s.jsonl")).unwrap();
    fs::write(dir.path().join("s.jsonl"), format!("{trace}{too_long}\n{lone}\n")).unwrap();
    let (text, found) = size(&dir, &format!("s.jsonl {SLO} --sessions 2 --modes aggregated --requests-max 10"));
    assert_eq!(found["layouts"][0]["attainment"], 1.0);
    for warning in ["outside any session are left out: 1", "context of 131072 tokens: 1", "raise --requests-max"] {
        assert!(text.contains(warning), "{text}");
    }
}

#[test]
fn flags_that_make_no_sense_together_are_refused_by_name() {
    let dir = with_sessions();
    fs::copy(with_trace().path().join("trace.jsonl"), dir.path().join("trace.jsonl")).unwrap();
    for (words, cause) in [
        ("trace.jsonl --sessions 4", "trace.jsonl: sizing by sessions needs sessions of several turns"),
        ("s.jsonl --sessions 0", "expected max, or a number from 1"),
        ("s.jsonl --sessions max", "give --devices, or --decode"),
        ("s.jsonl --sessions 4 --rate 2", "--rate"),
        ("s.jsonl --sessions 4 --spread", "--spread"),
        ("s.jsonl --sessions 4 --max-concurrency 4", "--max-concurrency"),
        ("s.jsonl --max-concurrency 4 --speed 2", "--speed changes arrival times"),
        ("s.jsonl --max-concurrency 4 --warm-up 2", "--warm-up does not apply"),
        ("s.jsonl --decode 2", "--decode needs --sessions"),
        ("s.jsonl --sessions max --prefill 2", "--decode"),
        ("s.jsonl --sessions max --decode 2 --devices 2", "--devices"),
        ("s.jsonl --sessions max --decode 2 --modes pinned", "need --prefill"),
        ("s.jsonl --sessions max --devices 3 --tensor-parallel-size 2", "exactly 3 GPUs"),
        ("s.jsonl --sessions max --devices 1 --kv-host-max 1TiB", "--kv-host-max needs --sessions N"),
        ("s.jsonl --sessions 4 --kv-host-max 1TiB --kv-host-size 1TiB", "--kv-host-size"),
        ("s.jsonl --sessions 4 --prices gpu=2", "no price for host"),
        ("s.jsonl --sessions 4 --prices host=0", "no price for gpu"),
        ("s.jsonl --sessions 4 --prices gpu=2,host=0", "no price for disk"),
        ("s.jsonl --kv-shared-size 1TB --prices gpu=2,host=0", "no price for shared"),
        ("s.jsonl --prices gpu=0,host=0", "above 0"),
        ("s.jsonl --prices gpu=-1,host=0", "\"-1\" is no price"),
        ("s.jsonl --prices gpu=nan,host=0", "\"nan\" is no price"),
        ("s.jsonl --prices gpu=2,gpu=3,host=0", "gpu has two prices"),
        ("s.jsonl --prices gpu=2,host=3", "expected PRICE/SIZE/TIME"),
        ("s.jsonl --prices gpu=2,host=3/month/GB", "\"month\" is no unit of size"),
        ("s.jsonl --prices gpu=2/week,host=0", "\"week\" is no unit of time"),
        ("s.jsonl --prices cpu=2", "expected gpu, host, disk or shared"),
    ] {
        let text = run(&dir, 2, &format!("size {words} {SLO}"));
        assert!(text.contains(cause), "{words}: {text}");
    }
}

#[test]
fn slow_storage_is_named_as_the_limit() {
    let cluster = "--decode 1 --modes aggregated --kv-host-size 4GiB --kv-disk-size 1TB --storage-gbps 4 --gateways 1";
    let text = run(&with_sessions(), 1, &format!("size s.jsonl {SLO} --sessions 16 {cluster} {NODES}"));
    assert!(text.contains("storage is the limit") && !text.contains("links are"), "{text}");
}

mod slow {
    use super::*;

    #[test]
    fn agents_get_the_host_memory_or_the_disk_that_their_histories_need() {
        let dir = with_sessions();
        let words = format!("s.jsonl {SLO} --sessions 16 --modes aggregated --storage-gbps 400");
        let (text, found) = size(&dir, &words);
        let best = &found["layouts"][0];
        let host_mib = best["node_kv_host_bytes"].as_u64().unwrap() / MIB;
        // The histories take 6 GiB.
        assert!(best["devices"] == 1 && best["node_kv_disk_bytes"] == 0 && (6_000..16_000).contains(&host_mib), "{text}");
        assert!(read(&dir, "values.yaml").contains(&format!("kvHostSize: {host_mib}MiB")));
        let less = format!("{words} --devices 1 --kv-disk-size 0 --kv-host-size {}MiB {NODES}", host_mib / 2);
        assert!(run(&dir, 1, &format!("size {less}")).contains("No layout holds 16 agents"));
        assert!(!dir.path().join("sizing/values.yaml").exists());

        let (text, found) = size(&dir, &format!("{words} --kv-host-max 4GiB"));
        let best = &found["layouts"][0];
        let disk_mib = best["node_kv_disk_bytes"].as_u64().unwrap() / MIB;
        assert!(best["devices"] == 1 && best["node_kv_host_bytes"] == 4096 * MIB && disk_mib > 6_000, "{text}");
        assert!(read(&dir, "values.yaml").contains(&format!("kvDisk: {{size: {disk_mib}MiB}}")));
        let command = best["simulate"].as_str().unwrap();
        for shown in [command, best["node_flags"].as_str().unwrap()] {
            assert!(text.contains(shown) && shown.contains("--kv-host-size 4GiB --kv-disk-size "), "{text}");
        }
        let replayed = run(&dir, 0, &shlex::split(command).unwrap()[1..].join(" "));
        let about = Results::load(&dir.path().join("results")).unwrap().summary.about;
        assert!(about.users == Some(16) && about.slo.ttft_ms == Some(90.0) && replayed.contains("writes to disks"), "{replayed}");

        let (text, found) = size(&dir, &format!("{words} --kv-host-max 4GiB --kv-disk-size 0"));
        assert!(number(&found["layouts"][0]["devices"]) >= 2.0, "{text}");
    }

    #[test]
    fn several_kinds_of_gpu_give_each_layout_once_and_skip_what_is_too_slow() {
        let dir = with_sessions();
        let flags =
            "--device h100,a100 --prices gpu.h100=3,gpu.a100=1,host=0 --kv-host-size 8GiB --kv-disk-size 0 --block-tokens 256";
        let text =
            run(&dir, 0, &format!("size s.jsonl --slo tpot=9ms --sessions 2 --kv-blocks 64 --devices-max 4 --quiet {flags}"));
        assert!(text.starts_with("Recommended: 2 x a100 for 2 agents") && text.contains("Skipped a100 TP1"), "{text}");
        assert_eq!(text.lines().filter(|line| line.starts_with("elastic, 1 x h100 TP1 ")).count(), 1, "{text}");
    }

    #[test]
    fn prices_rank_the_layouts_by_the_cost_of_an_agent() {
        let dir = with_sessions();
        let ranked = |disk: &str| {
            let prices = format!("--prices gpu=48/day,host=73/GiB/month,disk={disk}");
            size(&dir, &format!("s.jsonl {SLO} --max-concurrency 16 --modes aggregated --storage-gbps 400 {prices}"))
        };
        let (text, found) = ranked("1.024/TiB-hour");
        let best = &found["layouts"][0];
        let gib = |field: &str| number(&best[field]) / f64::from(1 << 30);
        let per_hour = 2.0 + 0.1 * gib("node_kv_host_bytes") + 0.001 * gib("node_kv_disk_bytes");
        let tokens_per_hour = 3600.0 * number(&best["output_tokens_per_s_per_device"]);
        for (field, expected) in [
            ("per_hour", per_hour),
            ("per_agent_hour", per_hour / 16.0),
            ("per_million_output_tokens", 1e6 * per_hour / tokens_per_hour),
        ] {
            assert!((number(&best["cost"][field]) / expected - 1.0).abs() < 1e-9, "{field}: {best}");
        }
        assert!(gib("node_kv_disk_bytes") > 0.0 && number(&found["layouts"][1]["cost"]["per_hour"]) > per_hour, "{text}");
        assert!(text.contains("/agent-hour") && read(&dir, "size.html").contains("/agent-hour"), "{text}");
        assert_eq!(ranked("1/GiB/h").1["layouts"][0]["node_kv_disk_bytes"], 0);
    }
}
