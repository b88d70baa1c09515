//! More sequences at once than the pools can hold: they wait for room, or lose theirs and are computed again, and every answer is what
//! it is without pressure.
#![allow(clippy::unwrap_used)]

use futures_util::future::join_all;
use millrace_admin::status::Status;
use millrace_e2e::cluster::{Cluster, Plan};
use millrace_e2e::stream::{Answer, End, complete};
use millrace_e2e::{http, in_tries, prompt, tiny_model};
use serde_json::{Value, json};

const STREAMS: usize = 32;
const BLOCK_TOKENS: usize = 16;
/// What a pool has of the blocks that all streams need at their ends.
const POOL_PERCENT: usize = 60;
/// Those who came first may be over before the last come: then all are asked again.
const ROUNDS_MAX: usize = 16;

/// Tokens of a stream's prompt and of its answer: short and long ones of both, in all pairs. Answers are long beside prompts, so that
/// all begin and then grow into each other's room.
fn lengths(stream: usize) -> (usize, usize) {
    (10 + 25 * (stream % 6), 120 + 15 * (stream / 6))
}

fn body(model: &str, stream: usize, salt: &str) -> Value {
    let (tokens, answer) = lengths(stream);
    json!({
        "model": model, "prompt": prompt(stream, tokens), "max_tokens": answer, "ignore_eos": true, "temperature": 0,
        "return_token_ids": true, "stream": true, "cache_salt": salt, "stream_options": {"include_usage": true},
    })
}

/// Asks for the answer of a stream.
async fn ask(cluster: &Cluster, stream: usize, salt: &str) -> Answer {
    complete(cluster.http, "/v1/completions", &body(&cluster.model, stream, salt)).await
}

fn blocks(stream: usize) -> usize {
    let (prompt, answer) = lengths(stream);
    (prompt + answer).div_ceil(BLOCK_TOKENS)
}

/// The answer of each of so many streams when it has the cluster for itself.
async fn alone(cluster: &Cluster, streams: usize) -> Vec<Answer> {
    let mut alone = Vec::new();
    for stream in 0..streams {
        alone.push(ask(cluster, stream, "alone").await);
        assert_eq!(alone[stream].end, End::Whole, "stream {stream}");
    }
    alone
}

fn preemptions(status: &Status) -> u64 {
    status.nodes.iter().map(|node| node.preemptions).sum()
}

/// Asks for all at once until some have lost their room to others. Every answer must be what it is `alone`.
async fn together(cluster: &Cluster, alone: &[Answer]) -> Status {
    in_tries("streams lose their room to others", ROUNDS_MAX, async |round| {
        let salt = format!("together {round}");
        let answers = join_all((0..alone.len()).map(|stream| ask(cluster, stream, &salt))).await;
        for (stream, (answer, alone)) in answers.iter().zip(alone).enumerate() {
            let (prompt, tokens) = lengths(stream);
            assert_eq!((&answer.end, &answer.ids), (&End::Whole, &alone.ids), "stream {stream}");
            assert_eq!((&answer.usage["prompt_tokens"], &answer.usage["completion_tokens"]), (&json!(prompt), &json!(tokens)));
        }
        let status = cluster.rests().await;
        if preemptions(&status) > 0 { Ok(status) } else { Err("there was no pressure".into()) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn ci_a_pool_of_three_fifths_of_what_is_needed_changes_no_answer() {
    let needed: usize = (0..STREAMS).map(blocks).sum();
    let kv_blocks = (needed * POOL_PERCENT / 100) as u32;
    // Under `auto` the prefill node would decode too, and two pools hold all streams.
    let plan = Plan { coordinators: 1, prefill: 1, decode: 1, kv_blocks, route: "split", ..Plan::checksum(200) };
    let cluster = Cluster::start(plan).await;
    let status = together(&cluster, &alone(&cluster, STREAMS).await).await;
    println!("{STREAMS} streams over {kv_blocks} of {needed} blocks: {} preemptions", preemptions(&status));
    assert!(status.nodes.iter().all(|node| node.resident_bytes_max > 1 << 20), "{status:?}");
}

/// The model itself, with 8-bit KV that is handed over, loses its room and is computed again: in batch-invariant mode every answer has the same tokens
/// as alone, because what a cell holds depends on its tokens only.
#[tokio::test(flavor = "multi_thread")]
async fn int8_kv_gives_the_same_tokens_handed_over_and_under_pressure() {
    const SOME: usize = 24;
    let kv_blocks = ((0..SOME).map(blocks).sum::<usize>() / 8) as u32;
    let env = vec![("MILLRACE_BATCH_INVARIANT".to_owned(), "true".to_owned())];
    let of_model = Plan::of(tiny_model());
    let small = Plan { coordinators: 1, prefill: 1, decode: 1, kv_blocks, route: "split", ..of_model };
    let cluster = Cluster::start(Plan { kv_dtype: Some("int8"), env, ..small }).await;
    let status = together(&cluster, &alone(&cluster, SOME).await).await;
    let moved = http::metric(cluster.http, "millrace_kv_moved_bytes", "").await.unwrap();
    println!("{SOME} streams over {kv_blocks} blocks: {} preemptions, {moved} bytes moved", preemptions(&status));
    assert!(moved > 0.0, "nothing was handed over");
    // A cell of the tiny model: keys and values, 2 heads, 16 tokens, 16 bytes and their scale.
    assert_eq!(moved % f64::from(2 * 2 * 16 * 18), 0.0, "whole cells of int8 moved");
}
