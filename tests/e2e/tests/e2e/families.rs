//! A sample of the tiny models through a whole cluster, in f32 and with the KV handed over from one node to the other: every id must be the
//! reference's, near ties aside, cold and on a cached prefix, one request after the other and all at once. Then with the
//! decode node killed in the middle of answers, and from disk.
#![allow(clippy::unwrap_used)]

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use futures_util::future::join_all;
use millrace_checkpoint::Checkpoint;
use millrace_core::layout::KvDtype;
use millrace_e2e::asked::Asked;
use millrace_e2e::cluster::{Cluster, Plan, Status};
use millrace_e2e::golden::{Row, read};
use millrace_e2e::{WAIT_MAX, eventually, http, in_tries, process, repository, turns};
use serde_json::{Value, json};

use crate::e2e::fleet::Fleet;
use crate::tiny;

/// Blocks of a pool that keeps all prompts and answers of one model.
const POOL_BLOCKS: u32 = 256;

/// Models whose nodes run at the same time.
const MODELS_AT_ONCE: usize = 4;

pub fn name(model: &Path) -> &str {
    model.file_name().unwrap().to_str().unwrap()
}

/// Asks with token ids, and checks the answer's.
async fn ask(at: SocketAddr, model: &str, row: &Row) -> Value {
    let body = json!({"model": model, "prompt": row.prompt_ids, "temperature": 0, "max_tokens": row.output_ids.len(), "ignore_eos": true,
        "return_token_ids": true, "millrace_timings": true});
    let answer = http::send(at, "POST", "/v1/completions", body.to_string()).await.unwrap().ok();
    let ids: Vec<u32> = serde_json::from_value(answer["choices"][0]["token_ids"].clone()).unwrap();
    assert_eq!(row.check(&ids), Ok(()), "{model}");
    answer
}

fn cached(answer: &Value) -> u64 {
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
    let (at, model, rows) = (fleet.gateways[0], name(path), read(&path.join("golden.jsonl")));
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

fn fixture(name: &str) -> PathBuf {
    repository().join("tests/data").join(name)
}

fn split(model: PathBuf, decode: u32) -> (Plan, Vec<Row>) {
    let rows = read(&model.join("golden.jsonl"));
    (Plan { coordinators: 1, prefill: 1, decode, kv_blocks: POOL_BLOCKS, route: "split", ..Plan::of(model) }, rows)
}

#[tokio::test(flavor = "multi_thread")]
async fn answers_keep_their_ids_when_the_decode_node_is_killed() {
    for model in tiny::sample() {
        let (name, (plan, rows)) = (name(&model), split(model.clone(), 2));
        let cluster = Cluster::start(plan).await;
        let rows: Vec<_> = rows.iter().filter(|row| (16..=100).contains(&row.prompt_ids.len())).collect();
        let body = |row: &&Row| {
            json!({"model": cluster.model, "prompt": row.prompt_ids, "temperature": 0, "max_tokens": 150, "ignore_eos": true,
                "return_token_ids": true, "stream": true, "stream_options": {"include_usage": true}})
        };
        let asked = Asked::undisturbed(cluster.http, "/v1/completions", rows.iter().map(body).collect()).await;
        for (row, answer) in rows.iter().zip(&asked.answers) {
            row.check(&answer.ids[..row.output_ids.len()]).unwrap();
        }
        in_tries(name, 20, async |number| {
            cluster.rests().await;
            // Each node twice in a row, because the router may prefer the one that has just restarted.
            let (victim, salt) =
                (cluster.pid(["decode-1", "decode-2"][number / 2 % 2], None).await, format!("{name}, try {number}"));
            let (ready, running): (Vec<_>, Vec<_>) = (0..rows.len()).map(|n| asked.start(n, &salt, 3)).unzip();
            drop(join_all(ready).await);
            process::kill(victim).await;
            asked.same(&salt, running).await;
            match http::metric(cluster.http, "millrace_migrations", "").await? > 0.0 {
                true => Ok(()),
                false => Err("the node had no unfinished answer".into()),
            }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn answers_keep_their_ids_from_disk_after_a_restart() {
    for model in tiny::sample() {
        let (name, (plan, rows)) = (name(&model), split(model.clone(), 1));
        let mut cluster = Cluster::start_with(Plan { prefill: 0, route: "auto", ..plan }, &["--kv-disk-size", "16MiB"]).await;
        let longest = rows.iter().max_by_key(|row| row.prompt_ids.len()).unwrap();
        ask(cluster.http, &cluster.model, longest).await;
        cluster.restart().await;
        cluster.rests().await;
        let again = ask(cluster.http, &cluster.model, longest).await;
        let from_disk = again["millrace"]["cache"]["disk_tokens"].as_u64().unwrap();
        assert!(2 * from_disk >= longest.prompt_ids.len() as u64, "{name}: {again}");
    }
}

/// The recurrent state at the end of each full block is a checkpoint.
#[tokio::test(flavor = "multi_thread")]
async fn the_second_turn_of_a_hybrid_model_reuses_the_first() {
    for name in ["tiny-qwen3-5", "tiny-qwen3-5-moe-multimodal"] {
        let (plan, rows) = split(fixture(name), 1);
        let cluster = Cluster::start(plan).await;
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

mod quick {
    use super::*;

    /// One coordinator serves all models.
    #[tokio::test(flavor = "multi_thread")]
    async fn families_give_the_reference_ids_through_a_kv_transfer() {
        let _turn = turns::busy().await;
        let (mut fleet, models) = (Fleet::new(1).await, tiny::sample());
        let served: Vec<String> = models.iter().map(|path| format!("--serve={}={}", name(path), path.display())).collect();
        fleet.coordinator(1, &served.iter().map(String::as_str).collect::<Vec<_>>()).await;
        for group in models.chunks(MODELS_AT_ONCE) {
            for path in group {
                node_names(path).iter().for_each(|node| fleet.node(node, (name(path), path.to_str().unwrap()), &[]));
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
}
