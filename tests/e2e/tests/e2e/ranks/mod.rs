//! Nodes with several ranks, in f32 through real clusters.

mod answers;
mod data;
mod failures;
mod hosts;

use std::path::PathBuf;

use futures_util::future::join_all;
use millrace_e2e::golden::{Row, read};
use millrace_e2e::{WAIT_MAX, eventually, http, process};
use serde_json::{Value, json};

use crate::e2e::families::cached;
use crate::e2e::fleet::Fleet;
use crate::fixtures::data as path;

const TP2: &str = "--tensor-parallel-size=2";
const TP3: &str = "--tensor-parallel-size=3";
const TP4: &str = "--tensor-parallel-size=4";
const PP2: &str = "--pipeline-parallel-size=2";
const EP: &str = "--enable-expert-parallel";
/// The CUDA backend, on the CPU.
const DEVICE_POOL: &str = "--libtorch-decoder";
/// It divides by 2 and by 4.
const MODEL: &str = "tiny-llama-mha";

fn golden(model: &str) -> Vec<Row> {
    read(&path(model).join("golden.jsonl"))
}

/// One coordinator that serves `models`, and no nodes yet.
async fn fleet(models: &[&str], flags: &[&str]) -> Fleet {
    Fleet::serving(models.iter().map(|model| (*model, path(model))), flags).await
}

fn start(fleet: &mut Fleet, node: &str, model: &str, flags: &[&str]) {
    fleet.node(node, (model, path(model).to_str().unwrap()), flags);
}

fn body(model: &str, row: &Row) -> Value {
    json!({"model": model, "prompt": row.prompt_ids, "temperature": 0, "max_tokens": row.output_ids.len(), "ignore_eos": true,
        "return_token_ids": true, "millrace_timings": true})
}

async fn complete(fleet: &Fleet, body: &Value) -> Value {
    http::send(fleet.gateways[0], "POST", "/v1/completions", body.to_string()).await.unwrap().ok()
}

/// Checks the answer's ids against the reference.
async fn ask(fleet: &Fleet, model: &str, row: &Row) -> Value {
    let answer = complete(fleet, &body(model, row)).await;
    let ids: Vec<u32> = serde_json::from_value(answer["choices"][0]["token_ids"].clone()).unwrap();
    assert_eq!(row.check(&ids), Ok(()), "{model}");
    answer
}

/// All golden rows at once through a KV transfer, and then the longest on its cached prefix.
async fn check(fleet: &Fleet, model: &str) {
    let rows = golden(model);
    for answer in join_all(rows.iter().map(|row| ask(fleet, model, row))).await {
        assert!(answer["millrace"]["handover"]["bytes"].as_u64() > Some(0), "{model}: no KV transfer: {answer}");
    }
    let longest = rows.iter().max_by_key(|row| row.prompt_ids.len()).unwrap();
    assert!(cached(&ask(fleet, model, longest).await) > 0, "{model}: nothing was cached");
}

/// The processes that a node has started.
fn children(pid: u32) -> Vec<u32> {
    let parent = |other: &u32| {
        let stat = std::fs::read_to_string(format!("/proc/{other}/stat")).ok()?;
        stat.rsplit_once(") ")?.1.split(' ').nth(1)?.parse::<u32>().ok()
    };
    let all = std::fs::read_dir("/proc").unwrap().filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    all.filter(|other| parent(other) == Some(pid)).collect()
}

async fn all_end(pids: &[u32]) {
    let living = async || pids.iter().find(|pid| process::lives(**pid)).map_or(Ok(()), |pid| Err(format!("{pid} lives")));
    eventually("all ranks end", WAIT_MAX, living).await;
}
