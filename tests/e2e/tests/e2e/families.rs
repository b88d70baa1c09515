//! One model of every family through a whole cluster, in f32 and with the KV handed over from one node to the other: every id must be the
//! reference's, near ties aside, cold and on a cached prefix, one request after the other and all at once. Then with the
//! decode node killed in the middle of answers.
#![allow(clippy::unwrap_used)]

use std::path::{Path, PathBuf};

use futures_util::future::join_all;
use millrace_e2e::asked::Asked;
use millrace_e2e::cluster::{Cluster, Plan};
use millrace_e2e::golden::{Row, read};
use millrace_e2e::{http, in_tries, process, repository};
use serde_json::{Value, json};

/// Blocks of a pool that keeps all prompts and answers of one model.
const POOL_BLOCKS: u32 = 256;

/// One model for each kind of layer and of cached state.
const KILLED: [&str; 9] = [
    "tiny-qwen3-moe",
    "tiny-mixtral",
    "tiny-glm4-moe",
    "tiny-phi3",
    "tiny-phi3-longrope",
    "tiny-gemma3",
    "tiny-gpt-oss",
    "tiny-qwen3-5",
    "tiny-qwen3-5-moe-multimodal",
];

fn models() -> Vec<PathBuf> {
    let entries = std::fs::read_dir(repository().join("tests/data")).unwrap().map(|entry| entry.unwrap());
    let tiny = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("tiny-"));
    let mut models: Vec<PathBuf> = tiny.map(|entry| entry.path()).collect();
    models.sort();
    assert!(models.len() >= 27, "golden models are missing from tests/data: found only {models:?}");
    models
}

/// Asks with token ids; gives how much of the prompt was found cached.
async fn ask(cluster: &Cluster, row: &Row) -> Result<u64, String> {
    let tokens = row.output_ids.len();
    let body = json!({"model": cluster.model, "prompt": row.prompt_ids, "temperature": 0, "max_tokens": tokens, "ignore_eos": true, "return_token_ids": true});
    let answer = http::send(cluster.http, "POST", "/v1/completions", body.to_string()).await?.ok();
    let ids: Vec<u32> = serde_json::from_value(answer["choices"][0]["token_ids"].clone()).map_err(|e| format!("{e}: {answer}"))?;
    row.check(&ids)?;
    let cached: &Value = &answer["usage"]["prompt_tokens_details"]["cached_tokens"];
    cached.as_u64().ok_or_else(|| format!("no cached_tokens: {answer}"))
}

async fn check(model: &Path) -> Result<(), String> {
    let rows = read(&model.join("golden.jsonl"));
    let plan = Plan { coordinators: 1, prefill: 1, decode: 1, kv_blocks: POOL_BLOCKS, route: "split", ..Plan::of(model.into()) };
    let cluster = Cluster::start(plan).await;
    for row in &rows {
        ask(&cluster, row).await?;
    }
    if http::metric(cluster.http, "millrace_kv_moved_bytes", "").await? == 0.0 {
        return Err("no KV was handed over".into());
    }
    cluster.rests().await;
    let warm = join_all(rows.iter().map(|row| ask(&cluster, row))).await;
    let cached = warm.into_iter().collect::<Result<Vec<u64>, String>>()?;
    let long = rows.iter().zip(&cached).filter(|(row, _)| row.prompt_ids.len() > 64);
    if long.clone().all(|(_, cached)| *cached == 0) {
        return Err(format!("nothing was cached: {cached:?}"));
    }
    cluster.rests().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_family_gives_the_reference_ids_through_a_hand_over() {
    let mut wrong = Vec::new();
    for model in models() {
        if let Err(reason) = check(&model).await {
            wrong.push(format!("{}: {reason}", model.display()));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

fn split(name: &str, decode: u32) -> (Plan, Vec<Row>) {
    let model = repository().join("tests/data").join(name);
    let rows = read(&model.join("golden.jsonl"));
    (Plan { coordinators: 1, prefill: 1, decode, kv_blocks: POOL_BLOCKS, route: "split", ..Plan::of(model) }, rows)
}

#[tokio::test(flavor = "multi_thread")]
async fn answers_keep_their_ids_when_the_decode_node_is_killed() {
    for name in KILLED {
        let (plan, rows) = split(name, 2);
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
            let (victim, salt) = (cluster.pid(["decode-1", "decode-2"][number % 2], None).await, format!("{name}, try {number}"));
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

/// The recurrent state at the end of each full block is a checkpoint.
#[tokio::test(flavor = "multi_thread")]
async fn the_second_turn_of_a_hybrid_model_reuses_the_first() {
    for name in ["tiny-qwen3-5", "tiny-qwen3-5-moe-multimodal"] {
        let (plan, rows) = split(name, 1);
        let cluster = Cluster::start(plan).await;
        let first = rows.into_iter().find(|row| row.prompt_ids.len() == 100).unwrap();
        assert_eq!(ask(&cluster, &first).await, Ok(0));
        cluster.rests().await;
        // The second turn is the first with half of its answer, so the reference says how it goes on.
        let (said, rest) = first.output_ids.split_at(12);
        let prompt = [&first.prompt_ids[..], said].concat();
        let body = json!({"model": cluster.model, "prompt": prompt, "temperature": 0, "max_tokens": 12, "ignore_eos": true, "return_token_ids": true});
        let answer = http::send(cluster.http, "POST", "/v1/completions", body.to_string()).await.unwrap().ok();
        assert_eq!(answer["choices"][0]["token_ids"], json!(rest), "{name}");
        assert_eq!(answer["usage"]["prompt_tokens_details"]["cached_tokens"], 96, "{name}");
    }
}
