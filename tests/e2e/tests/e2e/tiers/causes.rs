//! The cluster's own causes of a miss are stated truly. The request that misses goes through another gateway than the one before.

use millctl::ask::Asker;
use millctl::cluster_file::ClusterFile;
use millrace_e2e::turns;

use super::damage::second_run;
use super::rig::{Rig, history};
use super::*;
use crate::fixtures::files;

const FIRST: &str = "decode-1";
const SECOND: &str = "decode-2";
const GATEWAYS: usize = 3;
const RUN_TOKENS: u64 = 128 * 16;

/// Waits until each gateway of the cluster in `dir` has so many prompts in its history.
pub async fn until_all_gateways_know(dir: &Path, prompts: usize) {
    for index in 0..ClusterFile::load(dir).unwrap().coordinators.len() {
        let mut asker = asker_of(dir, index);
        eventually("a gateway has heard of every prompt", WAIT_MAX, async || {
            let request = json!({"q": "prompt_history", "cursor": u64::MAX}).to_string();
            let page = asker.ask_encoded(&request).await.map_err(|error| error.to_string())?;
            let page: serde_json::Value = serde_json::from_str(&page).unwrap();
            if page["cursor"].as_u64() >= Some(prompts as u64) { Ok(()) } else { Err(page.to_string()) }
        })
        .await;
    }
}

fn asker_of(dir: &Path, index: usize) -> Asker {
    let mut file = ClusterFile::load(dir).unwrap();
    file.coordinators = vec![file.coordinators.swap_remove(index)];
    Asker::new(dir, &file).unwrap()
}

/// A cluster with three gateways, which take turns.
struct Scene {
    rig: Rig,
    prompts: usize,
}

impl Scene {
    async fn with(nodes: &[(&str, &str)]) -> Self {
        let mut rig = Rig::mock_with_gateways(GATEWAYS).await;
        for (name, flags) in nodes {
            rig.add(name, flags).await;
        }
        Self { rig, prompts: 0 }
    }

    /// The explanation of a prompt that runs wherever the router puts it.
    async fn ask(&mut self, tokens: &[u32]) -> Value {
        self.rig.gateway = self.prompts % GATEWAYS;
        let answer = self.rig.ask(tokens).await;
        self.prompts += 1;
        until_all_gateways_know(&self.rig.path(""), self.prompts).await;
        answer.timings["cache_miss"].clone()
    }

    async fn ask_on(&mut self, node: &str, tokens: &[u32]) -> Value {
        self.rig.steer_to(node).await;
        self.ask(tokens).await
    }

    async fn report(&self) -> Value {
        self.rig.ctl("cache report").await["models"][0].take()
    }
}

/// Checks that all tokens but the prompt's last have one cause, on one node.
#[track_caller]
fn assert_cause(miss: &Value, cause: &str, node: &str, tokens: u64) {
    assert_eq!((&miss["cause"], &miss["tokens"]), (&json!(cause), &json!({cause: tokens, "new": 1})), "{miss}");
    assert_eq!(miss["reasons"][0]["node"], node, "{miss}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_disk_is_named_with_its_rate_on_its_own_node_and_from_another() {
    let flags = "--checksum-engine 50 --kv-blocks 750";
    let mut scene = Scene::with(&[(FIRST, &format!("{flags} --kv-disk disk")), (SECOND, flags)]).await;
    let histories = [1, 2].map(|number| history(number, 4800));
    for tokens in &histories {
        scene.ask_on(FIRST, tokens).await;
    }
    scene.rig.stop(FIRST).await;
    // To read a history would take 10 minutes.
    scene.rig.add(FIRST, &format!("{flags} --kv-disk disk --kv-read-rate 2KB")).await;
    for (node, tokens) in [FIRST, SECOND].into_iter().zip(&histories) {
        let miss = scene.ask_on(node, tokens).await;
        assert_cause(&miss, "slow_storage", FIRST, 4800);
        assert_eq!((&miss["reasons"][0]["tier"], &miss["reasons"][0]["read_bytes_per_s"]), (&json!("disk"), &json!(2000)));
        assert!(miss["explanation"].as_str().unwrap().contains("the disk tier of decode-1, which reads only 2.0 kB/s"), "{miss}");
    }
    let report = scene.report().await;
    assert_eq!(
        (&report["advice"][0]["action"], &report["advice"][0]["nodes"]),
        (&json!("speed_up_reads"), &json!([FIRST])),
        "{report}"
    );
    assert_eq!(report["advice"].as_array().unwrap().len(), 1, "a larger cache would not help: {report}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_file_is_no_eviction_and_neither_is_a_load() {
    let flags = "--checksum-engine 500 --kv-blocks 2000";
    let mut scene = Scene::with(&[(FIRST, &format!("{flags} --kv-write-delay 30 --kv-disk store")), (SECOND, flags)]).await;
    for (number, (asker, is_stopped)) in [(FIRST, false), (SECOND, false), (FIRST, true)].into_iter().enumerate() {
        let tokens = history(number, 3 * RUN_TOKENS as usize);
        let earlier = files(&scene.rig.path("store"));
        scene.ask_on(FIRST, &tokens).await;
        scene.rig.stop(FIRST).await;
        let run = second_run(files(&scene.rig.path("store")).into_iter().filter(|file| !earlier.contains(file)));
        if !is_stopped {
            scene.rig.start(FIRST).await;
        }
        fs::remove_file(&run.file).unwrap();
        if is_stopped {
            scene.rig.start(FIRST).await;
        }
        assert_cause(&scene.ask_on(asker, &tokens).await, "damaged", FIRST, RUN_TOKENS);
    }
    let report = scene.report().await;
    assert_eq!(
        (&report["advice"][0]["action"], &report["missed_tokens"]["evicted"]),
        (&json!("mend_storage"), &json!(0)),
        "{report}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_gateway_explains_and_predicts_as_the_others_do() {
    let mut scene = Scene::with(&[(FIRST, "--checksum-engine 0 --kv-blocks 200")]).await;
    let histories = [1, 2, 3].map(|number| history(number, 3072));
    for number in [0, 0, 1, 1, 2, 0, 2] {
        scene.ask(&histories[number]).await;
    }
    let curve = scene.report().await["curve"].take();
    for gateway in 0..GATEWAYS {
        scene.rig.gateway = gateway;
        scene.rig.restart_coordinator().await;
        until_all_gateways_know(&scene.rig.path(""), scene.prompts).await;
    }
    scene.rig.steer_to(FIRST).await;
    for gateway in 0..GATEWAYS {
        let mut asker = asker_of(&scene.rig.path(""), gateway);
        eventually("the gateway has the node's size", WAIT_MAX, async || {
            let report: serde_json::Value = asker.ask(&millrace_admin::Request::CacheReport(Default::default())).await.unwrap();
            if report["models"][0]["curve"] == curve { Ok(()) } else { Err(format!("{report} for {curve}")) }
        })
        .await;
    }
    let miss = scene.ask(&histories[1]).await;
    assert_cause(&miss, "evicted", FIRST, 3072);
    assert_eq!(miss["evicted"]["tier"], "memory");
    let changed = scene.ask(&[&[7; 5], &histories[2][..]].concat()).await;
    assert!(changed["changed"]["would_hit_tokens"].as_u64().is_some_and(|tokens| tokens.abs_diff(3072) <= 64), "{changed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_that_has_lost_its_history_says_that_it_cannot_know() {
    let mut rig = Rig::mock().await;
    rig.add(FIRST, "--checksum-engine 0 --kv-blocks 200").await;
    let tokens = history(1, 1600);
    rig.ask(&tokens).await;
    rig.stop(FIRST).await;
    rig.restart_coordinator().await;
    rig.start(FIRST).await;
    assert_eq!(rig.ask(&tokens).await.timings["cache_miss"]["tokens"], json!({"unknown": 1600, "new": 1}));
    let next = [tokens, prompt(2, 160)].concat();
    assert_eq!(rig.ask(&next).await.timings["cache_miss"]["tokens"], json!({"new": 161}));
}

/// The report of a new cluster whose one node has these flags, after 60 turns of eight histories. Its pool holds one of them.
/// A node computes what its disk would read more slowly, so the hit rate depends on timing.
async fn report_after_turns(flags: &str) -> Value {
    let mut rig = Rig::mock().await;
    rig.add(FIRST, &format!("--checksum-engine 100 --kv-blocks 70 --kv-write-delay 0 --kv-disk kv {flags}")).await;
    for turn in 0..60 {
        rig.ask(&history((millrace_types::sampling::mix(turn) % 8) as usize, 1024)).await;
    }
    rig.ctl("cache report").await["models"][0].take()
}

#[track_caller]
fn assert_gain_as_advised(before: &Value, after: &Value) {
    let gain = after["hit_rate"].as_f64().unwrap() - before["hit_rate"].as_f64().unwrap();
    let predicted = before["advice"][0]["gain"].as_f64().unwrap();
    assert!(gain > 0.2 && (gain - predicted).abs() < 0.03, "{gain} after {before}");
    assert_eq!((&after["advice"], &after["warnings"]), (&json!([]), &json!([])), "{after}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_advised_disk_size_gains_what_was_predicted() {
    let _turn = turns::alone().await;
    let before = report_after_turns("--kv-disk-size 1MiB").await;
    let action = &before["advice"][0];
    assert_eq!([&action["action"], &action["tier"]], ["grow", "disk"], "{before}");
    assert_gain_as_advised(&before, &report_after_turns(&format!("--kv-disk-size {}", action["bytes"])).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_advised_read_rate_gains_what_was_predicted() {
    let _turn = turns::alone().await;
    let before = report_after_turns("--kv-read-rate 2KB").await;
    let action = &before["advice"][0];
    assert_eq!(action["action"], "speed_up_reads", "{before}");
    assert_gain_as_advised(&before, &report_after_turns(&format!("--kv-read-rate {}", action["needed_bytes_per_s"])).await);
}
