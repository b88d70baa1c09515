//! With `--batch-invariant`, a real model's answer has the same bits wherever its KV came from.

use millrace_e2e::asked::Asked;
use millrace_e2e::cluster::{Cluster, Plan};
use millrace_e2e::stream::{Answer, End, complete};
use millrace_e2e::{in_tries, prompt, real_model};
use serde_json::{Value, json};

use super::{cached, hits, index_is_current};
use crate::e2e::migration::SIGNALS_MAX;

const COMPLETIONS: &str = "/v1/completions";
const PROMPT_TOKENS: usize = 200;
const CACHED_TOKENS: u64 = 192;
const ANSWER_TOKENS: usize = 48;

/// The sampled tokens vary, where greedy ones would soon repeat.
fn body() -> Value {
    json!({
        "model": "model", "prompt": prompt(1, PROMPT_TOKENS), "max_tokens": ANSWER_TOKENS, "ignore_eos": true, "temperature": 1,
        "seed": 1, "logprobs": 5, "return_token_ids": true, "stream": true, "millrace_timings": true,
        "stream_options": {"include_usage": true},
    })
}

async fn start(plan: Plan, flags: &[&str]) -> Cluster {
    Cluster::start_with(plan, &[&["--batch-invariant", "--served-model-name=model"], flags].concat()).await
}

fn plan(prefill: u32, decode: u32, route: &'static str) -> Plan {
    Plan { coordinators: 1, prefill, decode, route, kv_blocks: 128, ..Plan::of(real_model()) }
}

async fn ask(cluster: &Cluster) -> Answer {
    complete(cluster.http, COMPLETIONS, &body()).await
}

/// The log probabilities of each position's token and of its five likeliest. JSON keeps every bit of them.
fn logprobs(answer: &Answer) -> Vec<Value> {
    assert_eq!(answer.end, End::Whole);
    let of = |field: &str| {
        let lists = answer.chunks.iter().filter_map(|chunk| chunk["choices"][0]["logprobs"][field].as_array());
        Vec::from_iter(lists.flatten().cloned())
    };
    let all = [of("token_logprobs"), of("top_logprobs")].concat();
    assert_eq!(all.len(), 2 * ANSWER_TOKENS);
    all
}

async fn hits_in_memory_and_on_disk() -> Answer {
    let mut cluster = start(plan(0, 1, "auto"), &["--kv-disk-size=256MiB"]).await;
    let miss = ask(&cluster).await;
    assert_eq!(cached(&miss), 0);

    let memory = ask(&cluster).await;
    assert_eq!((hits(&memory, "memory"), logprobs(&memory)), (CACHED_TOKENS, logprobs(&miss)));
    cluster.restart().await;
    let disk = ask(&cluster).await;
    assert_eq!((hits(&disk, "disk"), logprobs(&disk)), (CACHED_TOKENS, logprobs(&miss)));
    miss
}

async fn hit_in_shared_storage(miss: &Answer) {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = start(plan(0, 1, "auto"), &["--kv-shared", directory.path().to_str().unwrap()]).await;
    ask(&cluster).await;
    cluster.restart().await;
    let shared = ask(&cluster).await;
    assert_eq!((hits(&shared, "shared"), logprobs(&shared)), (CACHED_TOKENS, logprobs(miss)));
}

async fn transfer_and_fetch(miss: &Answer, (setting, transport): (&str, &str)) {
    let env = vec![("MILLRACE_KV_TRANSPORT".into(), setting.into())];
    let cluster = start(Plan { env, ..plan(1, 1, "split") }, &[]).await;
    let transferred = ask(&cluster).await;
    assert_eq!(logprobs(&transferred), logprobs(miss), "{transport}");
    let record = format!("requests show {}", transferred.chunks[0]["id"].as_str().unwrap());
    cluster.until(&record, |shown| shown["requests"][0]["attempts"][0]["transfer"]["transport"] == transport).await;

    cluster.ctl("cache evict --all --node prefill-1").await;
    index_is_current(&cluster).await;
    let fetched = ask(&cluster).await;
    assert_eq!((hits(&fetched, "peer"), logprobs(&fetched)), (CACHED_TOKENS, logprobs(miss)), "{transport}");
}

/// SIGTERM moves the KV with the sequence. After SIGKILL another node computes the answer's tokens as a prompt.
async fn migration(miss: &Answer) {
    let cluster = start(plan(0, 2, "round-robin"), &[]).await;
    let asked = Asked::undisturbed(cluster.http, COMPLETIONS, vec![body()]).await;
    for signal in ["TERM", "KILL"] {
        let answers = in_tries(signal, SIGNALS_MAX, async |number| {
            let victim = cluster.rests().await.nodes.remove(0);
            let answers = asked.interrupt(&format!("{signal}, try {number}"), (4, 3), (signal, victim.pid)).await;
            cluster.pid(&victim.name, Some(victim.pid)).await;
            answers
        });
        for answer in answers.await {
            assert_eq!(logprobs(&answer), logprobs(miss), "SIG{signal}: {}", answer.timings);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ci_an_answer_has_the_same_bits_after_a_miss_a_hit_a_transfer_and_a_migration() {
    let miss = hits_in_memory_and_on_disk().await;
    hit_in_shared_storage(&miss).await;
    for transport in [("quic", "quic"), ("auto", "shared_memory")] {
        transfer_and_fetch(&miss, transport).await;
    }
    migration(&miss).await;
}
