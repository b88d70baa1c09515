//! Right tokens: the reference's prompts through the HTTP door of a running cluster in f32, greedily. Every id must be the
//! reference's, near ties aside, cold and warm, through one node of each kind and through two, a few at a time and all at once beside
//! other requests, as ids, as text and as chats.
//!
//! Of the prompts of over 1,000 tokens, each test takes the one that the slice chooses.
#![allow(clippy::unwrap_used)]

use futures_util::StreamExt;
use futures_util::future::{join, join_all};
use millrace_e2e::cluster::{Cluster, Plan};
use millrace_e2e::golden::{Row, rows};
use millrace_e2e::stream::{End, complete};
use millrace_e2e::{http, in_slice, real_model};
use serde_json::{Value, json};

const BLOCK_TOKENS: usize = 16;
/// Prompts with more tokens than this take seconds each.
const LONG: usize = 1000;
/// Requests at a time, where not all come at once.
const AT_ONCE: usize = 8;
/// Sampled requests beside the reference's.
const OTHERS: usize = 20;
/// With so many cached tokens at stake no queue of this test is long enough to send a prompt elsewhere. A short one may rightly be computed
/// anew at an idle node, rather than wait for the busy one that has a block of it.
const WORTH_TOKENS: u64 = 100;
/// Blocks of a pool that keeps every prompt and answer of the reference: nothing is evicted between the cold pass and the warm.
const POOL_BLOCKS: u32 = 1024;

/// The short prompts and a slice of the long ones, which differs for each `test`.
fn sliced(test: usize) -> Vec<Row> {
    let (long, short): (Vec<Row>, Vec<Row>) = rows().into_iter().partition(|row| row.prompt_ids.len() >= LONG);
    let slices = long.len();
    short.into_iter().chain((test..).zip(long).filter(|(case, _)| in_slice(*case, slices)).map(|(_, row)| row)).collect()
}

fn body(cluster: &Cluster, row: &Row, key: &str, prompt: Value) -> Value {
    json!({"model": cluster.model, key: prompt, "temperature": 0, "max_tokens": row.output_ids.len(), "return_token_ids": true})
}

fn ids(choice: &Value) -> Vec<u32> {
    choice["token_ids"].as_array().unwrap().iter().map(|id| id.as_u64().unwrap() as u32).collect()
}

/// Asks with token ids; gives how much of the prompt was found cached.
async fn by_ids(cluster: &Cluster, row: &Row) -> Result<u64, String> {
    let body = body(cluster, row, "prompt", json!(row.prompt_ids));
    let answer = http::send(cluster.http, "POST", "/v1/completions", body.to_string()).await?.ok();
    row.check(&ids(&answer["choices"][0]))?;
    assert_eq!(answer["usage"]["prompt_tokens"], row.prompt_ids.len(), "{}", row.name);
    let details = &answer["usage"]["prompt_tokens_details"]["cached_tokens"];
    details.as_u64().ok_or_else(|| format!("{}: no cached_tokens: {answer}", row.name))
}

/// The same tokens as text: they are the tokens that the reference's tokenizer gave.
async fn by_text(cluster: &Cluster, row: &Row) -> Result<(), String> {
    let Some(prompt) = &row.prompt else { return Ok(()) };
    let body = body(cluster, row, "prompt", json!(prompt));
    let answer = http::send(cluster.http, "POST", "/v1/completions", body.to_string()).await?.ok();
    assert_eq!(answer["usage"]["prompt_tokens"], row.prompt_ids.len(), "{}: {prompt:?}", row.name);
    same(row, &ids(&answer["choices"][0]), answer["choices"][0]["text"].as_str().unwrap())
}

/// A chat, whole and streamed.
async fn by_chat(cluster: &Cluster, row: &Row) -> Result<(), String> {
    let Some(messages) = &row.messages else { return Ok(()) };
    let mut body = body(cluster, row, "messages", messages.clone());
    let answer = http::send(cluster.http, "POST", "/v1/chat/completions", body.to_string()).await?.ok();
    assert_eq!(answer["usage"]["prompt_tokens"], row.prompt_ids.len(), "{}: {messages}", row.name);
    let choice = &answer["choices"][0];
    same(row, &ids(choice), choice["message"]["content"].as_str().unwrap())?;
    body["stream"] = json!(true);
    let answer = complete(cluster.http, "/v1/chat/completions", &body).await;
    assert_eq!(answer.end, End::Whole, "{}", row.name);
    same(row, &answer.ids, &answer.text)
}

fn same(row: &Row, ids: &[u32], text: &str) -> Result<(), String> {
    row.check(ids)?;
    if ids == row.output_ids && text != row.plain_text() {
        return Err(format!("{}: the ids are right, the text is {text:?} instead of {:?}", row.name, row.plain_text()));
    }
    Ok(())
}

/// Asks for all rows, a few at a time; gives each row's answer.
async fn all<T>(rows: &[Row], ask: impl AsyncFn(&Row) -> Result<T, String>) -> Vec<T> {
    let ask = &ask;
    let answers: Vec<_> = futures_util::stream::iter(rows).map(|row| ask(row)).buffered(AT_ONCE).collect().await;
    let wrong: Vec<&String> = answers.iter().filter_map(|answer| answer.as_ref().err()).collect();
    assert!(wrong.is_empty(), "{} of {} are wrong: {wrong:#?}", wrong.len(), rows.len());
    answers.into_iter().filter_map(Result::ok).collect()
}

/// Every prompt again; gives each row's cacheable tokens, and those found cached.
async fn warm(cluster: &Cluster, rows: &[Row]) -> Vec<(u64, u64)> {
    cluster.rests().await;
    let cached = all(rows, async |row| by_ids(cluster, row).await).await;
    let pairs: Vec<_> = rows.iter().map(|row| row.cacheable(BLOCK_TOKENS) as u64).zip(cached).collect();
    for (row, (most, cached)) in rows.iter().zip(&pairs) {
        assert!(cached <= most, "{}: {cached} tokens cached of a prompt of {}", row.name, row.prompt_ids.len());
    }
    pairs
}

#[tokio::test(flavor = "multi_thread")]
async fn ci_one_prefill_and_one_decode_node_give_the_reference_ids() {
    let rows = sliced(0);
    let cluster =
        Cluster::start(Plan { coordinators: 1, prefill: 1, decode: 1, kv_blocks: POOL_BLOCKS, ..Plan::of(real_model()) }).await;
    all(&rows, async |row| by_ids(&cluster, row).await).await;
    for (row, (most, cached)) in rows.iter().zip(warm(&cluster, &rows).await) {
        assert!(most < WORTH_TOKENS || cached > 0, "{}: nothing was cached of {} tokens", row.name, row.prompt_ids.len());
    }
    cluster.rests().await;
}

async fn streamed(cluster: &Cluster, row: &Row) -> Result<(), String> {
    let mut body = body(cluster, row, "prompt", json!(row.prompt_ids));
    body["stream"] = json!(true);
    let answer = complete(cluster.http, "/v1/completions", &body).await;
    match answer.end {
        End::Whole => row.check(&answer.ids),
        end => Err(format!("{}: {end:?} after {} tokens", row.name, answer.ids.len())),
    }
}

/// A request of another kind: sampled, some streamed, over prompts that share beginnings with the reference's and with each other.
async fn sampled(cluster: &Cluster, rows: &[Row], n: usize) -> Result<(), String> {
    let row = &rows[n % rows.len()];
    let prompt: Vec<u32> = row.prompt_ids.iter().copied().take(40 + n).chain([100 + n as u32]).collect();
    let (length, want) = (prompt.len(), 8 + n);
    let mut body = json!({
        "model": cluster.model, "prompt": prompt, "temperature": 0.8, "top_p": 0.95, "top_k": 50, "seed": n, "max_tokens": want,
        "ignore_eos": true, "return_token_ids": true,
    });
    let (got, usage) = if n.is_multiple_of(2) {
        body["stream"] = json!(true);
        body["stream_options"] = json!({"include_usage": true});
        let answer = complete(cluster.http, "/v1/completions", &body).await;
        (answer.ids.len(), answer.usage)
    } else {
        let answer = http::send(cluster.http, "POST", "/v1/completions", body.to_string()).await?.ok();
        (ids(&answer["choices"][0]).len(), answer["usage"].clone())
    };
    let right = got == want && usage["completion_tokens"] == want && usage["prompt_tokens"] == length;
    if right { Ok(()) } else { Err(format!("sampled {n}: {got} of {want} tokens, usage {usage}")) }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_of_each_give_the_reference_ids_all_at_once_and_for_ids_texts_and_chats() {
    let rows = sliced(1);
    let cluster = Cluster::start(Plan { kv_blocks: POOL_BLOCKS, ..Plan::of(real_model()) }).await;
    let reference = join_all(rows.iter().map(|row| streamed(&cluster, row)));
    let others = join_all((0..OTHERS).map(|n| sampled(&cluster, &rows, n)));
    let (reference, others) = join(reference, others).await;
    let wrong: Vec<String> = reference.into_iter().chain(others).filter_map(Result::err).collect();
    assert!(wrong.is_empty(), "{} of {} are wrong: {wrong:#?}", wrong.len(), rows.len() + OTHERS);
    // A busy holder may rightly be passed over for an idle node that has nothing: the rule holds on the whole only.
    let worth = warm(&cluster, &rows).await.into_iter().filter(|(most, _)| *most >= WORTH_TOKENS);
    let (most, cached) = worth.fold((0, 0), |sum, pair| (sum.0 + pair.0, sum.1 + pair.1));
    assert!(cached * 2 >= most, "{cached} tokens were cached of {most}");
    all(&rows, async |row| by_text(&cluster, row).await).await;
    all(&rows, async |row| by_chat(&cluster, row).await).await;
    cluster.rests().await;
}
