//! KV beyond the pool, with real processes: disks, shared storage, fetches from other nodes, and retention.
//!
//! The mock engine's tokens depend on every byte of KV, so an answer equal to an uncached one shows that the right bytes were loaded.
#![allow(clippy::unwrap_used)]

#[path = "tiers/causes.rs"]
pub mod causes;
#[path = "tiers/damage.rs"]
mod damage;
#[path = "tiers/histories.rs"]
mod histories;
#[path = "tiers/rig.rs"]
pub mod rig;
#[path = "tiers/runs.rs"]
mod runs;
#[path = "tiers/same_bits.rs"]
mod same_bits;
#[path = "tiers/stops.rs"]
mod stops;
#[path = "tiers/trouble.rs"]
mod trouble;
#[path = "tiers/weights.rs"]
mod weights;

use std::fs;
use std::path::Path;

use millrace_e2e::cluster::{Cluster, Plan};
use millrace_e2e::stream::{Answer, End, Events, complete};
use millrace_e2e::{WAIT_MAX, eventually, http, process, prompt};
use serde_json::{Value, json};

use crate::fixtures::records;

const SESSIONS: usize = 12;
const FIRST_TOKENS: usize = 400;
const ANSWER_TOKENS: usize = 16;
const DISK: [&str; 2] = ["--kv-disk-size", "64MiB"];

fn plan(kv_blocks: u32, route: &'static str) -> Plan {
    Plan { coordinators: 1, prefill: 1, decode: 1, kv_blocks, route, ..Plan::checksum(200) }
}

fn body(cluster: &Cluster, tokens: &[u32]) -> Value {
    json!({
        "model": cluster.model, "prompt": tokens, "max_tokens": ANSWER_TOKENS, "ignore_eos": true, "temperature": 0,
        "return_token_ids": true, "stream": true, "millrace_timings": true, "stream_options": {"include_usage": true},
    })
}

async fn ask_with(cluster: &Cluster, tokens: &[u32], more: Value) -> Answer {
    let mut body = body(cluster, tokens);
    body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    let answer = complete(cluster.http, "/v1/completions", &body).await;
    assert_eq!(answer.end, End::Whole);
    answer
}

async fn ask(cluster: &Cluster, tokens: &[u32]) -> Answer {
    ask_with(cluster, tokens, json!({})).await
}

pub fn cached(answer: &Answer) -> u64 {
    answer.usage["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap()
}

pub fn hits(answer: &Answer, tier: &str) -> u64 {
    answer.timings["cache"][format!("{tier}_tokens")].as_u64().unwrap()
}

/// Fills the pools with other prompts.
async fn flood(cluster: &Cluster) {
    for number in 100..108 {
        ask(cluster, &prompt(number, FIRST_TOKENS)).await;
    }
}

/// Waits until there are this many records.
async fn stored(path: &Path, blocks: usize) {
    let count = async || Some(records(path).len()).filter(|count| *count != blocks).map_or(Ok(()), |count| Err(count.to_string()));
    eventually("storage holds the blocks", WAIT_MAX, count).await;
}

fn listed(tokens: &[u32]) -> String {
    tokens.iter().map(u32::to_string).collect::<Vec<_>>().join(",")
}

async fn ask_as(cluster: &Cluster, key: &Value, tokens: &[u32]) -> Answer {
    let header = ("authorization", format!("Bearer {}", key.as_str().unwrap()));
    Events::ask(cluster.http, "/v1/completions", &body(cluster, tokens), Some(header)).collect(Answer::default()).await
}

/// Waits until the index shows this many blocks of a prompt on a node.
async fn indexed(cluster: &Cluster, tokens: &[u32], node: &str, blocks: usize) {
    let holds = |n: &Value| n["name"] == node && n["cached_blocks"].as_u64() >= Some(blocks as u64);
    let lookup = format!("cache lookup --tokens {}", listed(tokens));
    cluster.until(&lookup, |found| found["nodes"].as_array().unwrap().iter().any(holds)).await;
}

/// Waits until the index has every block that the nodes hold, so that the next request is routed by it.
async fn index_is_current(cluster: &Cluster) {
    cluster.rests().await;
    cluster.until("cache verify", |found| found["nodes"].as_array().unwrap().iter().all(|node| node["names"] == "equal")).await;
}

/// Conversations that take turns.
#[derive(Default)]
struct Sessions {
    histories: Vec<Vec<u32>>,
    /// Every prompt and its answer.
    turns: Vec<(Vec<u32>, Vec<u32>)>,
    /// The cached tokens of each.
    cached: Vec<usize>,
}

impl Sessions {
    async fn begin(cluster: &Cluster) -> Self {
        let mut sessions = Self { histories: (0..SESSIONS).map(|n| prompt(n, FIRST_TOKENS)).collect(), ..Self::default() };
        sessions.round(cluster).await;
        sessions
    }

    /// One turn of each. Returns the share of the histories that was reused.
    async fn round(&mut self, cluster: &Cluster) -> f64 {
        let (mut reused, mut all) = (0, 0);
        for (number, history) in self.histories.iter_mut().enumerate() {
            all += history.len();
            history.extend(prompt(number + 50, 20));
            let answer = ask(cluster, history).await;
            assert_eq!(["memory", "disk", "shared", "peer"].map(|tier| hits(&answer, tier)).iter().sum::<u64>(), cached(&answer));
            reused += cached(&answer);
            self.cached.push(cached(&answer) as usize);
            self.turns.push((history.clone(), answer.ids.clone()));
            history.extend(answer.ids);
        }
        reused as f64 / all as f64
    }

    /// Asks the latest turns again, each under a salt of its own.
    async fn equal_uncached_answers(&self, cluster: &Cluster) {
        for (number, (tokens, ids)) in self.turns.iter().rev().take(2 * SESSIONS).enumerate() {
            let uncached = ask_with(cluster, tokens, json!({"cache_salt": number.to_string()})).await;
            assert_eq!((cached(&uncached), &uncached.ids), (0, ids));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_records_and_killed_nodes_change_no_answer() {
    let cluster = Cluster::start_with(plan(48, "split"), &DISK).await;
    let mut sessions = Sessions::begin(&cluster).await;
    for node in cluster.rests().await.nodes {
        assert!(process::signal("KILL", node.pid));
        cluster.pid(&node.name, Some(node.pid)).await;
    }
    cluster.rests().await;
    let files = records(&cluster.dir());
    // From the end of each file, so that no cut hides a later record.
    for (number, pair) in files.as_chunks::<16>().0.iter().enumerate().rev() {
        let ((path, record), (other_path, other)) = (&pair[0], &pair[1]);
        let mut bytes = fs::read(path).unwrap();
        match number % 3 {
            0 => bytes[record.start + 1000] ^= 1,
            1 => bytes.truncate(record.start + 5000),
            _ => bytes[record.clone()].copy_from_slice(&fs::read(other_path).unwrap()[other.clone()]),
        }
        fs::write(path, bytes).unwrap();
    }
    let damaged = sessions.round(&cluster).await;
    let repaired = sessions.round(&cluster).await;
    assert!(damaged > 0.0 && damaged < repaired, "{damaged}, then {repaired}");
    // A block that an answer completed is only on the decode node, perhaps behind a damaged record that it has never read.
    for ((prompt, _), cached) in sessions.turns[SESSIONS..].iter().zip(&sessions.cached[2 * SESSIONS..]) {
        assert!(*cached >= prompt.len() / 16 * 16, "{cached} of {}: every recomputed block is stored again", prompt.len());
    }
    sessions.equal_uncached_answers(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failing_disk_takes_only_its_tier_down() {
    let cluster = Cluster::start_with(Plan { prefill: 0, ..plan(48, "auto") }, &DISK).await;
    let (tokens, disk, node) = (prompt(1, FIRST_TOKENS), cluster.dir().join("kv/decode-1"), cluster.rests().await.nodes.remove(0));
    let first = ask(&cluster, &tokens).await;
    let is_up = async |up: bool| cluster.until("cache stat", |stat| stat["nodes"][0]["disk"]["up"] == up).await;
    fs::rename(&disk, cluster.scratch().join("disk")).unwrap();
    fs::write(&disk, "not a directory").unwrap();
    flood(&cluster).await;
    assert!(is_up(false).await["nodes"][0]["disk"]["error"].as_str().unwrap().contains("kv/decode-1"));
    let doctor = cluster.millctl(&["doctor"]).await;
    assert!(doctor.code == Some(3) && doctor.stdout.contains("the disk tier of decode-1 is down: "), "{doctor:?}");
    let again = ask(&cluster, &tokens).await;
    assert_eq!((cached(&again), again.ids), (0, first.ids));
    fs::remove_file(&disk).unwrap();
    is_up(true).await;
    assert!(cluster.millctl(&["doctor"]).await.stdout.contains("1 of 1 tiers are up"));
    assert_eq!(cluster.rests().await.nodes[0].pid, node.pid);
}

#[tokio::test(flavor = "multi_thread")]
async fn tenants_share_no_tier_and_deletion_reaches_all() {
    let shared = tempfile::tempdir().unwrap();
    let cluster = Cluster::start_with(plan(48, "split"), &[DISK, ["--kv-shared", shared.path().to_str().unwrap()]].concat()).await;
    let (tokens, key) = (prompt(1, FIRST_TOKENS), cluster.ctl("tenants create acme --allow-unauthenticated").await["key"].clone());
    let as_acme = async || ask_as(&cluster, &key, &tokens).await;
    let stored = async |blocks: usize| {
        eventually("both disks and shared storage hold the blocks", WAIT_MAX, async || {
            let counts = [cluster.dir().join("kv/prefill-1"), cluster.dir().join("kv/decode-1"), shared.path().into()];
            let counts = counts.map(|path| records(&path).len());
            if counts == [blocks; 3] { Ok(()) } else { Err(format!("{counts:?}")) }
        })
        .await;
    };
    assert_eq!(cached(&as_acme().await), 0);
    stored(25).await;
    assert_eq!(cached(&ask(&cluster, &tokens).await), 0, "another tenant");
    stored(50).await;
    assert_eq!(cached(&as_acme().await), 384);
    cluster.rests().await;
    cluster.ctl("tenants delete acme --yes").await;
    stored(25).await;
    cluster.ctl(&format!("cache evict --tokens {}", listed(&tokens))).await;
    assert_eq!(cached(&ask(&cluster, &tokens[..96]).await), 0);
    stored(6).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_prefill_node_fetches_what_the_decode_node_wrote() {
    let cluster = Cluster::start(plan(128, "split")).await;
    let mut history = prompt(1, 64);
    history.extend(ask_with(&cluster, &history, json!({"max_tokens": 200})).await.ids);
    indexed(&cluster, &history, "decode-1", 16).await;
    let next = ask(&cluster, &history).await;
    assert_eq!((hits(&next, "memory"), hits(&next, "peer")), (64, 192));
    assert_eq!(next.ids, ask_with(&cluster, &history, json!({"cache_salt": "uncached"})).await.ids);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_holder_reads_from_its_disk_only_the_blocks_that_are_fetched() {
    let mut cluster = Cluster::start_with(plan(48, "split"), &DISK).await;
    let mut history = prompt(1, FIRST_TOKENS);
    history.extend(ask_with(&cluster, &history, json!({"max_tokens": 56})).await.ids);
    indexed(&cluster, &history, "decode-1", 28).await;
    cluster.restart().await;
    cluster.rests().await;
    let next = ask(&cluster, &history).await;
    assert_eq!((hits(&next, "disk"), hits(&next, "peer")), (400, 48));
    // Three for the fetch, which are not cached, and then all 28 in place of their KV transfer.
    let has_read_them = |node: &Value| {
        let [read_bytes, bytes, blocks] = ["read_bytes", "bytes", "blocks"].map(|name| node["disk"][name].as_u64().unwrap());
        node["name"] == "decode-1" && read_bytes * blocks == (3 + 28) * bytes
    };
    cluster.until("cache stat", |stat| stat["nodes"].as_array().unwrap().iter().any(has_read_them)).await;
    assert_eq!(next.ids, ask_with(&cluster, &history, json!({"cache_salt": "uncached"})).await.ids);
    // The blocks that it did not read were not cached.
    assert_eq!(next.ids, ask(&cluster, &history).await.ids);
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_storage_is_read_by_both_paths_and_stays_within_its_size() {
    let shared = tempfile::tempdir().unwrap();
    let args = ["--kv-shared", shared.path().to_str().unwrap(), "--kv-shared-size", "8MiB", "--kv-read-rate", "4MB"];
    let mut cluster = Cluster::start_with(plan(48, "split"), &args).await;
    let mut sessions = Sessions::begin(&cluster).await;
    cluster.restart().await;
    cluster.rests().await;
    let tokens = listed(&sessions.histories[0]);
    cluster.until(&format!("route explain --tokens {tokens}"), |explained| explained["reads"]["shared_path"] == "both").await;
    assert!(sessions.round(&cluster).await >= 0.95);
    let have_read =
        |stat: &Value| stat["nodes"].as_array().unwrap().iter().all(|node| node["shared"]["read_bytes"].as_u64() > Some(1 << 20));
    cluster.until("cache stat", |stat| have_read(stat) && stat["hits"]["forwarded"].as_u64() > Some(0)).await;
    sessions.equal_uncached_answers(&cluster).await;
    cluster.restart().await;
    let bytes: u64 = records(shared.path()).iter().map(|(_, bytes)| bytes.len() as u64).sum();
    assert!((4 << 20..=8 << 20).contains(&bytes), "{bytes}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drained_node_passes_its_hot_prefix_on() {
    let cluster = Cluster::start(Plan { prefill: 0, decode: 2, ..plan(128, "cache") }).await;
    let tokens = prompt(1, FIRST_TOKENS + 1);
    let holder = ask(&cluster, &tokens).await.timings["prefill"]["node"].as_str().unwrap().to_owned();
    indexed(&cluster, &tokens, &holder, 25).await;
    for _ in 0..2 {
        assert_eq!(hits(&ask(&cluster, &tokens).await, "memory"), 400);
    }
    cluster.ctl(&format!("nodes drain {holder}")).await;
    indexed(&cluster, &tokens, if holder == "decode-1" { "decode-2" } else { "decode-1" }, 25).await;
    assert_eq!(hits(&ask(&cluster, &tokens).await, "memory"), 400);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retained_prefix_outlives_a_flood_and_the_leader() {
    let cluster = Cluster::start(Plan { coordinators: 3, ..plan(64, "split") }).await;
    let [retained, plain] = [1, 2].map(|number| prompt(number, FIRST_TOKENS + 1));
    ask_with(&cluster, &retained, json!({"prompt_cache_retention": "24h"})).await;
    ask(&cluster, &plain).await;
    let leader = cluster.rests().await.leader.unwrap();
    let pid = cluster.pid(&leader, None).await;
    assert!(process::signal("KILL", pid));
    cluster.pid(&leader, Some(pid)).await;
    cluster.rests().await;
    flood(&cluster).await;
    assert_eq!((cached(&ask(&cluster, &plain).await), hits(&ask(&cluster, &retained).await, "memory")), (0, 400));
}

#[tokio::test(flavor = "multi_thread")]
async fn retention_on_disk_outlives_a_restart() {
    // The disk holds 64 records of 16 KiB.
    let mut cluster = Cluster::start_with(Plan { prefill: 0, ..plan(32, "auto") }, &["--kv-disk-size", "1MiB"]).await;
    let [retained, plain] = [1, 2].map(|number| prompt(number, FIRST_TOKENS + 1));
    ask_with(&cluster, &retained, json!({"cache_control": {"type": "ephemeral", "ttl": "1h"}})).await;
    ask(&cluster, &plain).await;
    cluster.restart().await;
    flood(&cluster).await;
    assert_eq!((cached(&ask(&cluster, &plain).await), hits(&ask(&cluster, &retained).await, "disk")), (0, 400));
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_deleted_while_a_node_was_down_leaves_its_storage_once() {
    let shared = tempfile::tempdir().unwrap();
    let plan = Plan { prefill: 0, restart: false, ..plan(64, "auto") };
    let mut cluster = Cluster::start_with(plan, &[DISK, ["--kv-shared", shared.path().to_str().unwrap()]].concat()).await;
    let ([evicted, kept], key) =
        ([1, 2].map(|number| prompt(number, 97)), cluster.ctl("tenants create acme --allow-unauthenticated").await["key"].clone());
    let disk = cluster.dir().join("kv");
    let both_hold = async |blocks: usize| _ = tokio::join!(stored(&disk, blocks), stored(shared.path(), blocks));
    ask_as(&cluster, &key, &kept).await;
    ask(&cluster, &evicted).await;
    ask(&cluster, &kept).await;
    both_hold(21).await;
    assert!(process::signal("KILL", cluster.rests().await.nodes[0].pid));
    cluster.ctl("tenants delete acme --yes").await;
    // Exit code 3 while the node's lease lasts.
    let ended = cluster.millctl(&["cache", "evict", "--tokens", &listed(&evicted)]).await;
    assert!(matches!(ended.code, Some(0 | 3)), "{ended:?}");
    both_hold(21).await;
    cluster.restart().await;
    assert_eq!((cached(&ask(&cluster, &evicted).await), cached(&ask(&cluster, &kept).await)), (0, 96));
    both_hold(14).await;
    cluster.restart().await;
    assert_eq!(hits(&ask(&cluster, &evicted).await, "disk"), 96, "an eviction is not repeated");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenants_quota_replaces_the_default_and_outlives_a_restart() {
    // Records take 16 KiB.
    let plan = Plan { prefill: 0, coordinators: 3, ..plan(64, "auto") };
    let mut cluster = Cluster::start_with(plan, &[DISK, ["--kv-tenant-quota", "64KiB"]].concat()).await;
    let (tokens, disk) = (prompt(1, FIRST_TOKENS), cluster.dir().join("kv"));
    let key = cluster.ctl("tenants create acme --kv-quota 320KiB --allow-unauthenticated").await["key"].clone();
    ask(&cluster, &tokens).await;
    eventually("the node has the quota", WAIT_MAX, async || {
        ask_as(&cluster, &key, &tokens).await;
        Some(records(&disk).len()).filter(|count| *count != 4 + 20).map_or(Ok(()), |count| Err(count.to_string()))
    })
    .await;
    cluster.restart().await;
    assert_eq!(cluster.ctl("tenants show acme").await["kv_quota_bytes"], 320 << 10);
    assert_eq!((cached(&ask_as(&cluster, &key, &tokens).await), cached(&ask(&cluster, &tokens).await)), (320, 64));
    cluster.ctl("tenants set acme --kv-quota 0").await;
    stored(&disk, 4 + 4).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drained_node_passes_on_pinned_and_retained_prefixes_from_its_disk() {
    let cluster = Cluster::start_with(Plan { prefill: 0, decode: 2, ..plan(128, "auto") }, &DISK).await;
    let [pinned, retained, plain] = [1, 2, 3].map(|number| prompt(number, 161));
    cluster.ctl("nodes cordon decode-2").await;
    ask(&cluster, &plain).await;
    ask(&cluster, &pinned).await;
    ask_with(&cluster, &retained, json!({"prompt_cache_retention": "24h"})).await;
    cluster.ctl(&format!("cache pin --tokens {}", listed(&pinned))).await;
    stored(&cluster.dir().join("kv/decode-1"), 33).await;
    let pid = cluster.pid("decode-1", None).await;
    assert!(process::signal("KILL", pid));
    cluster.pid("decode-1", Some(pid)).await;
    cluster.ctl("nodes uncordon decode-2").await;
    cluster.rests().await;
    // The leader sends pins in the background, and again after a join.
    eventually("the successor has the pinned prefix", WAIT_MAX, async || {
        cluster.ctl("nodes uncordon decode-1").await;
        cluster.rests().await;
        cluster.ctl("nodes drain decode-1").await;
        indexed(&cluster, &retained, "decode-2", 10).await;
        Some(records(&cluster.dir().join("kv/decode-2")).len())
            .filter(|count| *count != 20)
            .map_or(Ok(()), |count| Err(count.to_string()))
    })
    .await;
    for tokens in [&pinned, &retained] {
        assert_eq!(hits(&ask(&cluster, tokens).await, "memory"), 160);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ci_twelve_sessions_reuse_their_history_from_disk_across_a_restart() {
    // Four pools of 36 blocks hold about a third of the 12 x 33 blocks.
    let mut cluster = Cluster::start_with(Plan { prefill: 2, decode: 2, ..plan(36, "auto") }, &DISK).await;
    let mut sessions = Sessions::begin(&cluster).await;
    index_is_current(&cluster).await;
    let before = sessions.round(&cluster).await;
    cluster.restart().await;
    index_is_current(&cluster).await;
    let after = sessions.round(&cluster).await;
    assert!(before.min(after) >= 0.95, "reused {before:.3}, and {after:.3} after the restart");
    assert!(http::metric(cluster.http, "millrace_cache_hit_tokens_total", "tier=\"disk\"").await.unwrap() > 0.0);
    assert_eq!(cluster.ctl("cache verify").await["clean"], true);
    let stat = cluster.ctl("cache stat").await;
    assert!(stat["hits"]["disk"].as_u64() > Some(0) && stat["drift"]["found"] == 0, "{stat}");
    sessions.equal_uncached_answers(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_history_on_the_decode_nodes_disk_is_not_transferred() {
    let cluster = Cluster::start_with(plan(48, "split"), &DISK).await;
    let history = prompt(1, FIRST_TOKENS);
    let first = ask(&cluster, &history).await;
    stored(&cluster.dir().join("kv/decode-1"), FIRST_TOKENS / 16).await;
    flood(&cluster).await;
    assert_eq!(ask(&cluster, &history).await.ids, first.ids);
    let list = cluster.until("requests list", |list| list["requests"].as_array().unwrap().len() == 10).await;
    let mut sent = Vec::from_iter(list["requests"].as_array().unwrap().iter().map(|request| request["kv_bytes"].as_u64().unwrap()));
    sent.sort_unstable();
    assert!(sent[0] == 0 && sent[1] > 0, "{sent:?}");
}
