//! Storage that is full or slow.

use super::*;

const ENOSPC: &str = "28";
const EDQUOT: &str = "122";

/// Sends twelve prompts of 25 records to a tier that has room for 96.
async fn a_full_tier_keeps_the_newest(tier: &str, errno: &str) {
    let scratch = tempfile::tempdir().unwrap();
    let shim = rig::build_shim("small_disk", scratch.path());
    let shared = scratch.path().join("shared");
    let env = [("LD_PRELOAD", shim.to_str().unwrap()), ("TEST_BYTES", "1580000"), ("TEST_ERRNO", errno)];
    let env = env.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec();
    let size = format!("--kv-{tier}-size");
    let args = [size.as_str(), "900TB", "--kv-shared", shared.to_str().unwrap()];
    let cluster =
        Cluster::start_with(Plan { prefill: 0, env, ..plan(32, "auto") }, &args[..if tier == "disk" { 2 } else { 4 }]).await;
    let mut answers = Vec::new();
    for number in 0..12 {
        answers.push(ask(&cluster, &prompt(number, FIRST_TOKENS + 1)).await.ids);
        let bytes = (number as u64 + 1) * 26 * 16384;
        cluster.until("cache stat", |stat| stat["nodes"][0][tier]["written_bytes"].as_u64() >= Some(bytes)).await;
    }
    let again = ask(&cluster, &prompt(10, FIRST_TOKENS + 1)).await;
    assert_eq!((cached(&again), &again.ids), (400, &answers[10]));
    assert!(hits(&again, tier) >= 256, "{}", again.timings);
    // Before the next prompt: it evicts this one's blocks from the pool, and one that still waits for a sweep then counts as dropped.
    let store = cluster.ctl("cache stat").await["nodes"][0][tier].take();
    assert_eq!((&store["up"], &store["errors"], &store["dropped_blocks"]), (&json!(true), &json!(0), &json!(0)), "{store}");
    assert_eq!(cached(&ask(&cluster, &prompt(0, FIRST_TOKENS + 1)).await), 0);
    let log = cluster.log_tail();
    assert!(log.contains(&format!("{size} is 818.5 TiB, but its file system has room for only")), "{log}");
    assert!(log.contains("the file system is full") && log.contains("cannot lock --kv-disk") == (tier == "disk"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_evicts_its_oldest_records() {
    a_full_tier_keeps_the_newest("disk", ENOSPC).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_storage_beyond_a_user_quota_evicts_its_oldest_records() {
    a_full_tier_keeps_the_newest("shared", EDQUOT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn storage_that_is_limited_to_a_low_rate_is_not_even_tried() {
    let shared = tempfile::tempdir().unwrap();
    let args = ["--kv-disk-size", "64MiB", "--kv-shared", shared.path().to_str().unwrap(), "--kv-read-rate", "40KiB"];
    let mut cluster = Cluster::start_with(plan(48, "split"), &args).await;
    let tokens = prompt(1, FIRST_TOKENS);
    let first = ask(&cluster, &tokens).await;
    stored(shared.path(), 25).await;
    cluster.restart().await;
    let again = ask(&cluster, &tokens).await;
    assert_eq!((cached(&again), again.ids), (0, first.ids));
    for node in cluster.ctl("cache stat").await["nodes"].as_array().unwrap() {
        assert_eq!([&node["disk"]["read_bytes"], &node["shared"]["read_bytes"]], [0, 0], "{node}");
    }
}
