//! A sample of the tiny models through a whole cluster, in f32 and with the KV handed over from one node to the other: every id must be the
//! reference's, near ties aside, cold and on a cached prefix, one request after the other and all at once. Then with the
//! decode node killed in the middle of answers, and from disk.
#![allow(clippy::unwrap_used)]

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use futures_util::future::join_all;
use millrace_admin::status::Status;
use millrace_checkpoint::Checkpoint;
use millrace_e2e::asked::Asked;
use millrace_e2e::cluster::{Cluster, Plan};
use millrace_e2e::golden::{Row, read};
use millrace_e2e::{WAIT_MAX, eventually, http, in_tries, process, turns};
use millrace_types::layout::KvDtype;
use serde_json::{Value, json};

use crate::e2e::fleet::Fleet;
use crate::e2e::migration::{SIGNALS_MAX, victim};
use crate::fixtures::data;
use crate::tiny;

/// Models whose nodes run at the same time.
const MODELS_AT_ONCE: usize = 4;
const LOGPROB_TOLERANCE: f64 = 2e-3;

pub fn name(model: &Path) -> &str {
    model.file_name().unwrap().to_str().unwrap()
}

/// Asks with token ids, and checks the answer's. If they are all the same, it also checks their log probabilities.
async fn ask(at: SocketAddr, model: &str, row: &Row) -> Value {
    let body = json!({"model": model, "prompt": row.prompt_ids, "temperature": 0, "max_tokens": row.output_ids.len(), "ignore_eos": true,
        "return_token_ids": true, "millrace_timings": true, "logprobs": row.repeats_one_token().then_some(0)});
    let answer = http::send(at, "POST", "/v1/completions", body.to_string()).await.unwrap().ok();
    let ids: Vec<u32> = serde_json::from_value(answer["choices"][0]["token_ids"].clone()).unwrap();
    assert_eq!(row.check(&ids), Ok(()), "{model}");
    if row.repeats_one_token() && ids == row.output_ids {
        for (position, best) in row.top5.iter().enumerate() {
            let logprob = answer["choices"][0]["logprobs"]["token_logprobs"][position].as_f64().unwrap();
            assert!((logprob - best[0].1).abs() < LOGPROB_TOLERANCE, "{model}, token {position}: {logprob} for {best:?}");
        }
    }
    answer
}

pub fn cached(answer: &Value) -> u64 {
    answer["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap()
}

fn node_names(model: &Path) -> [String; 2] {
    ["prefill", "decode"].map(|role| format!("{role}-{}", name(model)))
}

async fn holds_no_block(fleet: &Fleet, model: &Path) {
    eventually(&format!("{} holds no block", name(model)), WAIT_MAX, async || {
        let status: Status = serde_json::from_value(fleet.json("cluster status").await).unwrap();
        let idle = status.nodes.iter().filter(|node| node_names(model).contains(&node.name) && node.blocks.in_use == Some(0));
        if idle.count() == 2 { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
}

async fn check(fleet: &Fleet, path: &Path) {
    let (at, model, rows) = (fleet.gateways[0], name(path), read(&tiny::golden_file(path)));
    for row in &rows {
        let answer = ask(at, model, row).await;
        assert!(answer["millrace"]["handover"]["bytes"].as_u64() > Some(0), "{model}: no KV transfer: {answer}");
    }
    holds_no_block(fleet, path).await;
    let warm = join_all(rows.iter().map(|row| ask(at, model, row))).await;
    // Some models raise the block size, and hits come in whole blocks.
    let block_tokens = Checkpoint::open(path).unwrap().kv_layout(KvDtype::F32, 16).block_tokens;
    let long = rows.iter().zip(&warm).filter(|(row, _)| row.prompt_ids.len() > block_tokens.max(64).into());
    let hits: Vec<(usize, u64)> = long.map(|(row, answer)| (row.prompt_ids.len(), cached(answer))).collect();
    let is_mostly_cached = |&(tokens, cached): &(usize, u64)| 2 * cached >= tokens as u64;
    assert!(!hits.is_empty() && hits.iter().all(is_mostly_cached), "{model}: prompt and cached tokens: {hits:?}");
    holds_no_block(fleet, path).await;
}

/// One coordinator for all `models`, and no nodes yet.
async fn serving(models: &[PathBuf]) -> Fleet {
    Fleet::serving(models.iter().map(|path| (name(path), path.clone())), &[]).await
}

fn start(fleet: &mut Fleet, node: &str, model: &Path, flags: &[&str]) {
    fleet.node(node, (name(model), model.to_str().unwrap()), flags);
}

/// The models that only some slices have, and those that all have.
fn sliced_and_representative() -> (Vec<PathBuf>, Vec<PathBuf>) {
    tiny::sample().into_iter().partition(|path| include_str!("../../../data/tiny.txt").lines().any(|line| line == name(path)))
}

async fn check_all(models: &[PathBuf]) {
    let _turn = turns::busy().await;
    let mut fleet = serving(models).await;
    for group in models.chunks(MODELS_AT_ONCE) {
        for path in group {
            node_names(path).iter().for_each(|node| start(&mut fleet, node, path, &[]));
        }
        for path in group {
            fleet.usable(1, name(path), 2).await;
        }
        join_all(group.iter().map(|path| check(&fleet, path))).await;
        for node in group.iter().flat_map(|path| node_names(path)) {
            fleet.stop(&node, "KILL").await;
        }
    }
}

/// Long answers to the prompts of middle length, which begin as the reference's do.
async fn long_answers(at: SocketAddr, model: &Path) -> Asked {
    let mut rows = read(&model.join("golden.jsonl"));
    rows.retain(|row| (16..=100).contains(&row.prompt_ids.len()));
    let body = |row: &Row| {
        json!({"model": name(model), "prompt": row.prompt_ids, "temperature": 0, "max_tokens": 150, "ignore_eos": true,
            "return_token_ids": true, "stream": true, "millrace_timings": true, "stream_options": {"include_usage": true}})
    };
    let asked = Asked::undisturbed(at, "/v1/completions", rows.iter().map(body).collect()).await;
    rows.iter().zip(&asked.answers).for_each(|(row, answer)| row.check(&answer.ids[..row.output_ids.len()]).unwrap());
    asked
}

fn three_nodes(model: &Path) -> [String; 3] {
    ["decode-a", "decode-b", "prefill"].map(|node| format!("{node}-{}", name(model)))
}

/// Stops the model's [`three_nodes`] afterwards.
async fn survives_a_kill(fleet: &mut Fleet, model: &Path) {
    let (decoding, mut nodes) = (&three_nodes(model)[..2], three_nodes(model));
    fleet.usable(1, name(model), 3).await;
    let asked = long_answers(fleet.gateways[0], model).await;
    in_tries(name(model), SIGNALS_MAX, async |number| {
        let victim = &mut nodes[victim(&asked, decoding, number)];
        let answers = asked.interrupt(victim, (asked.bodies.len(), 3), ("KILL", fleet.pid(victim))).await;
        if answers.is_err() {
            fleet.exit(victim).await;
            fleet.usable(1, name(model), 2).await;
            *victim = format!("decode-{number}-{}", name(model));
            start(fleet, victim, model, &[]);
            fleet.usable(1, name(model), 3).await;
        }
        answers
    })
    .await;
    for node in nodes {
        fleet.stop(&node, "KILL").await;
    }
}

/// Runs a node for each model on that model's disk, asks for the longest prompt, and stops the nodes.
async fn ask_with_disks(fleet: &mut Fleet, models: &[PathBuf], is_stored: bool) {
    let nodes: Vec<String> = models.iter().map(|model| format!("decode-{}", name(model))).collect();
    for (model, node) in models.iter().zip(&nodes) {
        let disk = format!("--kv-disk={}", fleet.bed.path(node).display());
        start(fleet, node, model, &[&disk, "--kv-disk-size=16MiB"]);
    }
    for (model, node) in models.iter().zip(&nodes) {
        fleet.usable(1, name(model), 1).await;
        let longest = read(&model.join("golden.jsonl")).into_iter().max_by_key(|row| row.prompt_ids.len()).unwrap();
        let answer = ask(fleet.gateways[0], name(model), &longest).await;
        let from_disk = answer["millrace"]["cache"]["disk_tokens"].as_u64().unwrap_or(0);
        assert_eq!(2 * from_disk >= longest.prompt_ids.len() as u64, is_stored, "{node}: {answer}");
    }
    nodes.iter().for_each(|node| assert!(process::signal("TERM", fleet.pid(node))));
    for node in &nodes {
        fleet.exit(node).await;
    }
    for model in models {
        fleet.usable(1, name(model), 0).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_families_of_a_slice_give_the_reference_ids_through_a_kv_transfer() {
    let (sliced, representative) = sliced_and_representative();
    // Another folder of models, named by `MILLRACE_TINY_MODELS`, has no slices.
    check_all(if sliced.is_empty() { &representative } else { &sliced }).await;
}

/// Every architecture and tensor type, as llama.cpp's own tools write them.
#[tokio::test(flavor = "multi_thread")]
async fn ci_gguf_files_give_the_reference_ids_through_a_kv_transfer() {
    for files in tiny::gguf_files().chunks(3 * MODELS_AT_ONCE) {
        check_all(files).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn answers_keep_their_ids_when_the_decode_node_is_killed() {
    let models = tiny::sample();
    let mut fleet = serving(&models).await;
    for group in models.chunks(MODELS_AT_ONCE) {
        group.iter().for_each(|model| three_nodes(model).iter().for_each(|node| start(&mut fleet, node, model, &[])));
        for model in group {
            survives_a_kill(&mut fleet, model).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn answers_keep_their_ids_from_disk_after_a_restart() {
    let models = tiny::sample();
    let mut fleet = serving(&models).await;
    for group in models.chunks(MODELS_AT_ONCE) {
        ask_with_disks(&mut fleet, group, false).await;
        ask_with_disks(&mut fleet, group, true).await;
    }
}

/// The recurrent state at the end of each full block is a checkpoint.
#[tokio::test(flavor = "multi_thread")]
async fn the_second_turn_of_a_hybrid_model_reuses_the_first() {
    for name in ["tiny-qwen3-5", "tiny-qwen3-5-moe-multimodal"] {
        let rows = read(&data(name).join("golden.jsonl"));
        let cluster = Cluster::start(Plan { coordinators: 1, prefill: 1, decode: 1, route: "split", ..Plan::of(data(name)) }).await;
        let first = rows.into_iter().find(|row| row.prompt_ids.len() == 100).unwrap();
        assert_eq!(cached(&ask(cluster.http, &cluster.model, &first).await), 0);
        cluster.rests().await;
        // The second turn is the first with half of its answer, so the reference says how it goes on.
        let (said, rest) = first.output_ids.split_at(12);
        let prompt = [&first.prompt_ids[..], said].concat();
        let body = json!({"model": cluster.model, "prompt": prompt, "temperature": 0, "max_tokens": 12, "ignore_eos": true, "return_token_ids": true});
        let answer = http::send(cluster.http, "POST", "/v1/completions", body.to_string()).await.unwrap().ok();
        assert_eq!(answer["choices"][0]["token_ids"], json!(rest), "{name}");
        assert_eq!(cached(&answer), 96, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ci_families_give_the_reference_ids_through_a_kv_transfer() {
    check_all(&sliced_and_representative().1).await;
}
