//! The Helm values of `millload size`. `tests/kubernetes/sizing.py` renders those of the manual.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::json;

use crate::planner::{read_json, run, with_trace};

fn in_repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

#[test]
fn the_values_have_all_that_was_simulated() {
    let dir = with_trace();
    let flags = "--slo ttft=60s,tpot=1s --set slo.tpot_ms=7 --set slo.tpot_ms=900 --gateways 5 --block-size 128 --kv-dtype fp8";
    let more = "--link-gbps 20 --kv-shared-size 1GiB --modes disaggregated --tensor-parallel-size 2 --devices-max 4";
    run(&dir, 0, &format!("size trace.jsonl {flags} {more}"));
    let values = fs::read_to_string(dir.path().join("sizing/values.yaml")).unwrap();
    for (text, count) in [
        ("\nmodelDefaults: {blockTokens: 128, kvDtype: fp8}\n", 1),
        ("\nsettings:\n  slo.tpot_ms: \"900\"\n  slo.ttft_ms: \"60000\"\ncoordinator:\n  replicas: 5\n", 1),
        ("extraArgs: [--route=split]", 1),
        ("\nproxy:\n  replicas: 2\n  resources: {requests: {cpu: 1, memory: 1Gi}, limits: {memory: 1Gi}}\n", 1),
        // Two GPUs take 4 cores, a link of 2.5 GB/s takes 5, and storage of 5 GB/s takes 3.
        ("dataConnections: 5\n  resources: {requests: {cpu: 12}}", 2),
        ("kvShared:\n  size: 1024MiB\n  volume: ", 1),
    ] {
        assert_eq!(values.matches(text).count(), count, "{text}: {values}");
    }
}

#[test]
fn the_chart_takes_every_setting() {
    let schema = read_json(&in_repository("deploy/helm/millrace/values.schema.json"));
    let keys = millrace_cluster::cluster::Spec::keys();
    assert_eq!(schema["properties"]["settings"]["propertyNames"]["enum"], json!(keys), "update the chart's values.schema.json");
}

#[test]
fn the_manuals_commands_write_the_manuals_values() {
    let (dir, manual) = (tempfile::tempdir().unwrap(), fs::read_to_string(in_repository("docs/kubernetes.md")).unwrap());
    manual.lines().filter_map(|line| line.strip_prefix("millload ")).for_each(|words| drop(run(&dir, 0, words)));
    let values = fs::read_to_string(dir.path().join("sizing/values.yaml")).unwrap();
    assert_eq!(fs::read_to_string(in_repository("docs/examples/llama-70b-values.yaml")).unwrap(), values);
}
