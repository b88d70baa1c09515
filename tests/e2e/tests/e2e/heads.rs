//! Trained draft heads in clusters. The fixtures' heads draft right only with their own KV, so acceptance shows whether it arrived.

use std::path::PathBuf;

use millrace_e2e::asked::Asked;
use millrace_e2e::cluster::{Cluster, Plan};
use millrace_e2e::golden::{Row, read};
use millrace_e2e::stream::{Answer, complete};
use millrace_e2e::{WAIT_MAX, eventually};
use serde_json::{Value, json};

use crate::e2e::fleet::Fleet;
use crate::fixtures::{data, records};

const DEEPSEEK: &str = "tiny-deepseek-v3-mtp";
const MTP: &str = r#"--speculative-config={"method":"mtp","num_speculative_tokens":1}"#;
const NO_HEAD: &str = "--speculative-tokens=0";

fn path(name: &str) -> PathBuf {
    data("drafts").join(name)
}

fn golden(name: &str) -> Vec<Row> {
    read(&path(name).join("golden.jsonl"))
}

/// The answers are short, so that their first drafts count: those depend on the prompt's KV.
fn body(model: &str, row: &Row, tokens: usize) -> Value {
    json!({"model": model, "prompt": row.prompt_ids, "temperature": 0, "max_tokens": tokens, "ignore_eos": true, "stream": true,
        "return_token_ids": true, "millrace_timings": true, "stream_options": {"include_usage": true}})
}

/// What the answers to some requests add up to.
#[derive(Debug)]
struct Totals(Vec<Value>);

impl Totals {
    fn of(answers: impl IntoIterator<Item = Answer>) -> Self {
        Self(answers.into_iter().map(|answer| answer.timings).collect())
    }

    fn sum(&self, pointer: &str) -> u64 {
        self.0.iter().map(|timings| timings.pointer(pointer).and_then(Value::as_u64).unwrap()).sum()
    }

    fn accepts(&self) -> bool {
        self.sum("/draft_tokens") >= self.0.len() as u64
            && 100 * self.sum("/accepted_draft_tokens") >= 97 * self.sum("/draft_tokens")
    }
}

/// A coordinator, a prefill node and a decode node.
struct Pair {
    fleet: Fleet,
    model: &'static str,
    running: Vec<&'static str>,
}

impl Pair {
    async fn new(model: &'static str) -> Self {
        Self { fleet: Fleet::serving([(model, path(model))], &[]).await, model, running: Vec::new() }
    }

    /// Starts these nodes anew, with empty pools.
    async fn start(&mut self, nodes: &[(&'static str, &[&str])]) {
        for (name, _) in nodes.iter().filter(|(name, _)| self.running.contains(name)) {
            self.fleet.stop(name, "TERM").await;
        }
        self.running.retain(|running| nodes.iter().all(|(name, _)| name != running));
        self.fleet.usable(1, self.model, self.running.len() as u8).await;
        for (name, flags) in nodes {
            self.fleet.node(
                name,
                (self.model, path(self.model).to_str().unwrap()),
                &[flags, &["--libtorch-above=never"][..]].concat(),
            );
            self.running.push(name);
        }
        self.fleet.usable(1, self.model, 2).await;
    }

    async fn ask(&self, rows: &[Row], tokens: usize) -> Totals {
        let mut answers = Vec::new();
        for row in rows {
            answers.push(complete(self.fleet.gateways[0], "/v1/completions", &body(self.model, row, tokens)).await);
            assert_eq!(answers.last().unwrap().ids, row.output_ids[..tokens]);
        }
        Totals::of(answers)
    }

    async fn assert_accepts(&self, rows: &[Row], what: &str) -> Totals {
        let totals = self.ask(rows, 12).await;
        assert!(totals.accepts(), "{}, {what}: {totals:?}", self.model);
        totals
    }
}

async fn stored(folder: &std::path::Path, count: u64) {
    let enough =
        async || Some(records(folder).len()).filter(|found| (*found as u64) < count).map_or(Ok(()), |found| Err(found.to_string()));
    eventually("the blocks are stored", WAIT_MAX, enough).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_heads_kv_is_transferred_cached_and_stored() {
    assert_kv_survives(DEEPSEEK).await;
    assert_kv_survives("tiny-qwen3-5-mtp").await;
}

async fn assert_kv_survives(model: &'static str) {
    let block_tokens = 16;
    let (mut pair, rows) = (Pair::new(model).await, golden(model));
    let folder = pair.fleet.bed.path("disk");
    let disk = [MTP, "--kv-disk-size=64MiB", &format!("--kv-disk={}", folder.display())];
    let cacheable = rows.iter().map(|row| row.cacheable(block_tokens) as u64).sum::<u64>();
    pair.start(&[("prefill-1", &disk), ("decode-1", &[MTP])]).await;
    pair.assert_accepts(&rows, "across a transfer").await;
    assert_eq!(pair.assert_accepts(&rows, "after a hit").await.sum("/cache/memory_tokens"), cacheable);
    stored(&folder, 2 * rows.iter().map(|row| (row.prompt_ids.len() / block_tokens) as u64).sum::<u64>()).await;
    pair.start(&[("prefill-1", &disk), ("decode-1", &[MTP])]).await;
    assert_eq!(pair.assert_accepts(&rows, "from disk").await.sum("/cache/disk_tokens"), cacheable);

    // From the decode node's pool to the prefill node's, and back to an empty one.
    pair.start(&[("prefill-1", &[MTP])]).await;
    assert!(pair.ask(&rows, 2).await.sum("/cache/peer_tokens") > 0);
    pair.start(&[("decode-1", &[MTP])]).await;
    pair.assert_accepts(&rows, "after a fetch").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_with_and_without_a_head_share_transfers_and_records() {
    let (mut pair, rows) = (Pair::new(DEEPSEEK).await, golden(DEEPSEEK));
    let folder = pair.fleet.bed.path("shared");
    let shared = format!("--kv-shared={}", folder.display());
    let [with, without] = [MTP, NO_HEAD].map(|head| [head, "--kv-shared-size=64MiB", &shared]);
    let (first, second) = (&rows[3..4], &rows[5..]);
    pair.start(&[("prefill-1", &without), ("decode-1", &[MTP])]).await;
    assert!(!pair.ask(first, 12).await.accepts(), "the head lacks the prompt's KV");
    stored(&folder, 2).await;
    pair.start(&[("prefill-1", &with), ("decode-1", &[NO_HEAD])]).await;
    assert_eq!(pair.ask(first, 12).await.sum("/cache/shared_tokens"), 32);
    pair.ask(second, 12).await;
    stored(&folder, 2 + 2 * 4).await;
    pair.start(&[("prefill-1", &without), ("decode-1", &[MTP])]).await;
    assert_eq!(pair.ask(second, 12).await.sum("/cache/shared_tokens"), 64);
}

#[tokio::test(flavor = "multi_thread")]
async fn heads_draft_over_ranks() {
    let eagle3 = json!({"method": "eagle3", "model": path("tiny-eagle3"), "num_speculative_tokens": 1});
    let (eagle3, tensor, pipeline) =
        (format!("--speculative-config={eagle3}"), "--tensor-parallel-size=2", "--pipeline-parallel-size=2");
    let (mut pair, device) = (Pair::new(DEEPSEEK).await, "--libtorch-decoder");
    pair.start(&[("prefill-1", &[MTP, pipeline]), ("decode-1", &[MTP, tensor])]).await;
    pair.assert_accepts(&golden(DEEPSEEK), "MTP").await;
    pair.start(&[("prefill-1", &[&eagle3, tensor, device]), ("decode-1", &[&eagle3, pipeline, device])]).await;
    pair.assert_accepts(&golden("tiny-eagle3"), "EAGLE-3").await;
}

/// Async scheduling is on with `--libtorch-decoder`.
#[tokio::test(flavor = "multi_thread")]
async fn recurrent_models_draft_over_ranks() {
    let (tensor, device) = ("--tensor-parallel-size=2", "--libtorch-decoder");
    for (model, prefill, decode) in [
        ("tiny-qwen3-5-mtp", [MTP, tensor], [MTP, tensor, device]),
        ("tiny-nemotron-h-mtp", [MTP, device], [MTP, tensor, "--enable-expert-parallel"]),
    ] {
        let mut pair = Pair::new(model).await;
        pair.start(&[("prefill-1", &prefill), ("decode-1", &decode)]).await;
        for what in ["across a transfer", "after a hit"] {
            pair.assert_accepts(&golden(model), what).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ci_a_head_drafts_after_a_migration() {
    let plan = Plan { coordinators: 1, prefill: 1, decode: 2, route: "split", ..Plan::of(path(DEEPSEEK)) };
    let cluster = Cluster::start_with(plan, &[MTP]).await;
    let bodies = golden(DEEPSEEK).iter().take(4).map(|row| body(&cluster.model, row, 90)).collect();
    let asked = Asked::undisturbed(cluster.http, "/v1/completions", bodies).await;
    let totals = Totals::of(crate::e2e::migration::kill_a_decode_node(&cluster, &asked, 4).await);
    assert!(totals.accepts(), "{totals:?}");
}
