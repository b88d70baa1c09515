//! Live migration with real processes: every kind of KV and state, and each party killed at each stage.

use std::time::Duration;

use millrace_e2e::asked::Asked;
use millrace_e2e::cluster::{Cluster, Plan};
use millrace_e2e::parts::{self, Parts, next, next_of, word};
use millrace_e2e::process;
use millrace_e2e::relay::Way;
use millrace_e2e::stream::Answer;
use millrace_e2e::{TRIES_MAX, WAIT_MAX, in_slice, in_tries, prompt, tiny_model};
use millrace_types::message::Role;
use serde_json::{Value, json};

use crate::fixtures::data;

const COMPLETIONS: &str = "/v1/completions";
/// Tiny models are fast. So many streams keep a node decoding while it drains, in the first tries and in all later ones.
const STREAMS: [usize; 3] = [12, 24, 48];
/// A tiny model may finish its answers before a signal arrives, and the router may have put none on the node.
pub const SIGNALS_MAX: usize = 20;
/// The smallest vocabulary among the models here.
const VOCAB_MIN: u32 = 128;
const TOKENS: (usize, usize) = (100, 150);
const PLAIN: [&str; 2] = ["--speculative-tokens=0", "--batch-invariant"];
/// What a node logs at each stage. The last three are those of the next attempt's KV transfer.
const STAGES: [&str; 7] = [
    "migration: Next",
    "migration: round begins",
    "migration: round ends",
    "migration: Paused",
    "hand-over: slots reserved",
    "hand-over: manifest leaves",
    "hand-over: all there",
];

fn body(model: &str, number: usize, (prompt_tokens, answer_tokens): (usize, usize)) -> Value {
    let prompt: Vec<u32> = prompt(number, prompt_tokens).iter().map(|id| id % VOCAB_MIN).collect();
    json!({"model": model, "prompt": prompt, "max_tokens": answer_tokens, "ignore_eos": true, "seed": 1,
        "temperature": 0, "return_token_ids": true, "stream": true, "millrace_timings": true})
}

/// Whether an answer moved once, computed only its newest token for that, and stopped for no more than its last blocks.
fn moved_live(answer: &Answer) -> bool {
    let number = |pointer: &str| answer.timings.pointer(pointer).and_then(Value::as_u64);
    (number("/attempts"), number("/recomputed_tokens")) == (Some(2), Some(1)) && number("/handover/blocks_had") > Some(0)
}

/// Which of `nodes` try `number` signals. The one that decoded the undisturbed answers is first. Each is taken twice in a row, because
/// the router may prefer the one that has just started.
pub fn victim(asked: &Asked, nodes: &[String], number: usize) -> usize {
    let first = nodes.iter().position(|node| asked.answers[0].timings["decode_node"] == *node).unwrap_or(0);
    (first + number / 2) % nodes.len()
}

/// Sends a decode node the signal under so many `streams` of each try, until an answer moves. All must keep their tokens.
async fn until_moved(cluster: &Cluster, asked: &Asked, signal: &str, streams: impl Fn(usize) -> (usize, usize)) -> Vec<Answer> {
    let what = format!("SIG{signal} under {}", asked.bodies[0]["model"]);
    in_tries(&what, SIGNALS_MAX, async |number| {
        let mut nodes = cluster.rests().await.nodes;
        nodes.retain(|node| node.name.starts_with("decode"));
        let victim = &nodes[victim(asked, &Vec::from_iter(nodes.iter().map(|node| node.name.clone())), number)];
        let answers = asked.interrupt(&format!("{what}, try {number}"), streams(number), (signal, victim.pid)).await;
        if answers.is_err() {
            cluster.pid(&victim.name, Some(victim.pid)).await;
        }
        answers
    })
    .await
}

/// Kills a decode node once every answer has `before` tokens. Returns the answers, of which at least one has moved.
pub async fn kill_a_decode_node(cluster: &Cluster, asked: &Asked, before: usize) -> Vec<Answer> {
    until_moved(cluster, asked, "KILL", |_| (asked.bodies.len(), before)).await
}

/// Drains one of two decode nodes under the cluster's streams. Most of those that move must move live; a copy may fail.
pub async fn assert_moves_live(cluster: &Cluster, path: &'static str, bodies: Vec<Value>) {
    let asked = Asked::undisturbed(cluster.http, path, bodies).await;
    let answers = until_moved(cluster, &asked, "TERM", |number| (STREAMS[number.min(STREAMS.len() - 1)], 3)).await;
    let (live, stopped): (Vec<_>, Vec<_>) = answers.iter().filter(|answer| answer.moved()).partition(|answer| moved_live(answer));
    let (live, stopped) = (live.len(), Vec::from_iter(stopped.iter().map(|answer| answer.timings.to_string())));
    println!("{}: of {} streams {live} moved live, and {} stopped first", cluster.model, answers.len(), stopped.len());
    assert!(live > stopped.len(), "{}: {live} moved live, and these did not: {stopped:#?}", cluster.model);
}

/// Two decode nodes that compute their own prompts.
pub async fn start(plan: Plan, flags: &[&str]) -> Cluster {
    let plan = Plan { coordinators: 1, prefill: 0, decode: 2, route: "round-robin", kv_blocks: 1024, ..plan };
    Cluster::start_with(plan, &[&["--max-num-seqs=64"], flags].concat()).await
}

/// `tokens` are those of the prompt and of the answer.
async fn check(plan: Plan, flags: &[&str], tokens: (usize, usize), fields: Value) {
    let cluster = start(plan, flags).await;
    let one = |number| {
        let mut body = body(&cluster.model, number, tokens);
        body.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        body
    };
    assert_moves_live(&cluster, COMPLETIONS, (0..2).map(one).collect()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn latent_and_windowed_kv_and_recurrent_states_move_live() {
    for model in ["tiny-deepseek-v3", "tiny-gemma4-edge", "tiny-lfm2", "tiny-nemotron-h", "tiny-qwen3-5"] {
        check(Plan::of(data(model)), &PLAIN, TOKENS, json!({})).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sparse_hybrids_move_live() {
    for model in ["tiny-glm5-next", "tiny-qwen4-moe-multimodal"] {
        check(Plan::of(data(model)), &PLAIN[..1], TOKENS, json!({})).await;
    }
}

/// These have no batch-invariant kernels.
#[tokio::test(flavor = "multi_thread")]
async fn sparse_and_compressed_kv_moves_live() {
    check(Plan::of(data("tiny-glm-moe-dsa")), &PLAIN[..1], TOKENS, json!({})).await;
    // This prompt fills one of the model's large blocks.
    check(Plan::of(data("tiny-deepseek-v4")), &PLAIN[..1], (270, 100), json!({})).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ci_sequences_move_live_with_int8_an_adapter_and_penalties() {
    let adapter = format!("--lora-modules=plain={}", data("lora/plain").display());
    let sampled = json!({"model": "plain", "temperature": 0.8, "frequency_penalty": 0.5});
    check(Plan { kv_dtype: Some("int8"), ..Plan::of(data("tiny-llama-heads-128")) }, &PLAIN, TOKENS, json!({})).await;
    check(Plan::of(tiny_model()), &[&PLAIN[..], &["--enable-lora", &adapter]].concat(), TOKENS, sampled).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sequences_move_live_with_a_draft_head_and_with_ranks() {
    let mtp = r#"--speculative-config={"method":"mtp","num_speculative_tokens":1}"#;
    check(Plan::of(data("drafts/tiny-qwen3-5-mtp")), &[mtp], (20, 105), json!({})).await;
    // The CUDA backend on the CPU, which keeps recurrent states on its device and schedules ahead.
    let ranks = ["--speculative-tokens=0", "--libtorch-decoder", "--tensor-parallel-size=2"];
    check(Plan::of(data("tiny-qwen3-5")), &ranks, TOKENS, json!({})).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_tokens_are_the_same_with_each_party_killed_at_each_stage() {
    let plan = parts::Plan { model: tiny_model(), checksum_us: Some((100, 15_000)), kv_blocks: 256, step_tokens: 64 };
    let mut parts = Parts::start(&plan).await.unwrap();
    let asked = Asked::undisturbed(parts.http, COMPLETIONS, vec![body(&parts.model, 0, TOKENS)]).await;
    // Each stage ends with a message, which the relays hold long enough for a signal to come first.
    let ways = [(Role::Decode, Role::Decode), (Role::Coordinator, Role::Decode)];
    parts.relays.set(|weather| weather.delay = ways.map(|(from, to)| (Way { from, to }, Duration::from_millis(20))).into());
    let answer = in_tries("no party dies", TRIES_MAX, async |number| kill(&mut parts, &asked, None, number).await).await;
    assert!(moved_live(&answer), "{}", answer.timings);
    // A slice kills one party at each stage.
    for (index, stage) in STAGES.into_iter().enumerate() {
        for party in (0..3).filter(|party| in_slice(index + party, 3)) {
            let what = format!("the {} dies after {stage:?}", ["source", "target", "gateway"][party]);
            in_tries(&what, TRIES_MAX, async |number| kill(&mut parts, &asked, Some((stage, party)), number).await).await;
        }
    }
}

/// Sends the node that decodes SIGTERM, and at a stage kills the source (0), the target (1) or the gateway (2).
async fn kill(parts: &mut Parts, asked: &Asked, fault: Option<(&str, usize)>, number: usize) -> Result<Answer, String> {
    parts.whole(WAIT_MAX).await.unwrap();
    let (mut lines, what) = (parts.follow(), format!("{fault:?}, try {number}"));
    let (ready, mut running) = asked.start(0, &what, 3);
    let placed = next(&mut lines, &[": placed attempt="]).await;
    let source = parts.find(word(&placed.text, "decode=").unwrap()).unwrap();
    let target = ["decode-1", "decode-2"].map(|name| parts.find(name).unwrap()).into_iter().find(|part| *part != source).unwrap();
    ready.await.unwrap();
    assert!(process::signal("TERM", parts.pid(source).unwrap()));
    let (stage, party) = fault.unzip();
    let reached = async {
        for line in [STAGES[0]].into_iter().chain(stage.filter(|stage| *stage != STAGES[0])) {
            next_of(&mut lines, &[&[line]], WAIT_MAX).await.unwrap();
        }
    };
    let early = tokio::select! {
        () = reached => None,
        answer = &mut running => Some(answer),
    };
    let (is_missed, victim) =
        (early.is_some(), party.filter(|_| early.is_none()).map(|party| [source, target, placed.part][party]));
    if let Some(victim) = victim {
        // The source may have left by itself.
        parts.end(victim, "KILL", WAIT_MAX).await.unwrap();
    }
    let answer = if let Some(answer) = early { answer } else { running.await }.unwrap();
    answer.same(&asked.answers[0]).unwrap_or_else(|why| panic!("{what}: {why}"));
    if victim != Some(source) {
        // Signal 0 only waits, where a second SIGTERM would cut the drain short.
        assert_eq!(parts.end(source, "0", WAIT_MAX).await.unwrap().code(), Some(0), "{what}");
        parts.spawn(source).unwrap();
    }
    victim.into_iter().for_each(|victim| parts.spawn(victim).unwrap());
    if is_missed { Err("the answer ended first".into()) } else { Ok(answer) }
}
