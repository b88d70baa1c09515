//! How `millload timing fit` reads tables, and which it refuses.

use std::fs;

use serde_json::Value;
use tempfile::TempDir;

use crate::planner::{read_json, run};

const HEADER: &str = "prefill_chunk,prefill_cached,decodes,decode_context,ms";
const SIZES: [&str; 6] = ["128,0,0,0", "512,0,0,0", "2048,0,0,0", "0,0,1,512", "0,0,16,512", "0,0,16,4096"];
/// About those of an 8B model on an H100.
const STEPS_MS: [f64; 6] = [8.0, 14.0, 49.0, 6.0, 6.6, 9.0];
const ATTENTION_MS: [f64; 6] = [0.25, 0.4, 2.3, 0.25, 0.6, 3.2];
const FLAGS: &str = "--model llama-8b --device h100";

/// With further columns, whose cells alternate.
fn table(times_ms: [f64; 6], columns: &str, cells: [&str; 2]) -> String {
    let rows = (0..6).map(|at| format!("{},{},{}\n", SIZES[at], times_ms[at], cells[at % 2]));
    format!("{HEADER},{columns}\n{}", rows.collect::<String>())
}

fn plain(times_ms: [f64; 6]) -> String {
    table(times_ms, "note", ["", ""])
}

/// The kind that was printed for a file, and the coefficients fitted to it.
fn fitted(dir: &TempDir, name: &str, text: &str) -> (String, Value) {
    fs::write(dir.path().join(name), text).unwrap();
    let said = run(dir, 0, &format!("timing fit {} {FLAGS}", name.replace(' ', "~")));
    let kind = said.lines().next().unwrap().strip_prefix(&format!("{name}: 6 measurements of ")).unwrap();
    (kind.into(), read_json(&dir.path().join("device.json"))["coefficients"].take())
}

#[test]
fn other_names_and_further_columns_give_the_same_device() {
    let dir = tempfile::tempdir().unwrap();
    let steps = fitted(&dir, "steps.csv", &plain(STEPS_MS));
    assert_eq!(steps.0, "whole steps");
    assert_eq!(fitted(&dir, "flash_attention.csv", &plain(STEPS_MS)), steps);
    for (columns, cells) in [
        ("step_tokens", ["8192", "8192"]),
        ("sequences,batch", ["256,1", "256,1"]),
        ("gpu", ["h100", "H100"]),
        ("model,tp,weights,gpu", ["llama-8b,1,bf16,h100", ",,,"]),
    ] {
        assert_eq!(fitted(&dir, "steps.csv", &table(STEPS_MS, columns, cells)), steps, "{columns}");
    }
    let attention = fitted(&dir, "attention.csv", &plain(ATTENTION_MS));
    assert_eq!(attention.0, "attention only");
    for name in ["attention (1).csv", "Copy of ATTN.csv", "Book1.csv"] {
        assert_eq!(fitted(&dir, name, &plain(ATTENTION_MS)), attention, "{name}");
    }
}

#[test]
fn a_table_that_is_far_off_or_unclear_is_refused_by_its_name() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("good.csv"), plain(STEPS_MS)).unwrap();
    for (text, cause) in [
        (plain(STEPS_MS.map(|ms| ms / 1e3)), "times shorter"),
        (plain(STEPS_MS.map(|ms| ms * 1e3)), "times longer"),
        ("sequences,ms\n1,0.0004\n8,0.0005\n".into(), "read as the LM head and sampling, its times are"),
        (plain([49.0, 14.0, 8.0, 40.0, 6.0, 3.0]), "the best fit is off by"),
        ("step_tokens,sequences,ms\n1,1,6\n".into(), "two kinds of table"),
        ("prefill_chunk,decodes,decode_context,step_tokens,ms\n1,1,1,1,6\n".into(), "no column named prefill_cached"),
        (table(STEPS_MS, "gpu", ["h100", "a100"]), "line 3: there are rows of h100 and of a100"),
        (table(STEPS_MS, "tp", ["1", "0"]), "line 3, column 6 (tp)"),
    ] {
        fs::write(dir.path().join("bad.csv"), text).unwrap();
        let said = run(&dir, 2, &format!("timing fit good.csv bad.csv {FLAGS}"));
        let error = said.lines().last().unwrap();
        assert!(error.starts_with("millload: bad.csv: ") && error.contains(cause), "{said}");
        assert_eq!((error.matches("bad.csv").count(), dir.path().join("device.json").exists()), (1, false), "{said}");
    }
    assert!(run(&dir, 2, "timing fit good.csv --model llama-70b --device h100").contains("times shorter"));
}

#[test]
fn a_device_may_be_utf16() {
    let dir = tempfile::tempdir().unwrap();
    fitted(&dir, "steps.csv", &plain(STEPS_MS));
    let text = format!("\u{feff}{}", fs::read_to_string(dir.path().join("device.json")).unwrap());
    fs::write(dir.path().join("wide.json"), text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()).unwrap();
    let [narrow, wide] = ["device.json", "wide.json"].map(|device| {
        run(&dir, 0, &format!("timing fit steps.csv --model llama-8b --device {device} -o again.json"));
        read_json(&dir.path().join("again.json"))
    });
    assert_eq!(narrow, wide);
}

#[test]
fn a_table_of_experts_changes_no_dense_coefficient_and_needs_a_model_with_experts() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("t.csv"), "expert_tokens,ms\n1,0.2\n4,0.5\n16,1\n64,1.2\n512,1.3\n4096,4\n").unwrap();
    let fit = "timing fit t.csv --held-out t.csv --device h100 --model";
    assert!(run(&dir, 0, &format!("{fit} gpt-oss-20b")).contains("held out t.csv: 6 measurements"));
    let path = dir.path().join("device.json");
    let [before, after] = ["h100", path.to_str().unwrap()].map(|name| millrace_timing::Device::open(name).unwrap().coefficients);
    assert!(
        after.expert_bandwidth < 0.7 * before.expert_bandwidth && after.weight_bandwidth == before.weight_bandwidth,
        "{after:?}"
    );
    assert!(run(&dir, 2, &format!("{fit} llama-8b")).contains("routed experts, which this model lacks"));
}
