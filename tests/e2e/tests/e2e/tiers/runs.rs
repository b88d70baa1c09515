//! The runs of a disk and of shared storage, when they are written, and a cache that is larger than its share of the KV index.

use std::collections::BTreeSet;

use super::*;

const LONG: [&str; 2] = ["--hf-overrides", r#"{"max_position_embeddings":8192}"#];
/// 150 blocks, which is more than a run and more than the event loop copies.
const LONG_TOKENS: usize = 2400;

fn is_first(path: &Path) -> bool {
    path.to_string_lossy().ends_with(&format!("-{:032}.kv", 0))
}

fn alone(kv_blocks: u32) -> Plan {
    Plan { prefill: 0, route: "auto", kv_blocks, coordinators: 1, decode: 1, ..Plan::checksum(0) }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_session_is_written_and_counts_as_drive_writes() {
    let cluster = Cluster::start_with(alone(2000), &[DISK, LONG, ["--kv-write-delay", "1"]].concat()).await;
    cluster.rests().await;
    ask(&cluster, &prompt(1, LONG_TOKENS)).await;
    stored(&cluster.dir().join("kv"), 150).await;
    let stat = cluster.until("cache stat", |stat| stat["nodes"][0]["disk"]["written_bytes"] == 150 * 16384).await;
    assert!(stat["nodes"][0]["disk"]["drive_writes_per_day"].as_f64() > Some(1.0), "{stat}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_block_of_a_system_prompt_costs_no_session_its_history() {
    let mut cluster = Cluster::start_with(alone(48), &DISK).await;
    let sessions = [1, 2, 3].map(|number| [prompt(0, 80), prompt(number, 321)].concat());
    let mut right = Vec::new();
    for tokens in &sessions {
        right.push(ask(&cluster, tokens).await.ids);
    }
    cluster.restart().await;
    let before = records(&cluster.dir());

    let (path, record) = before.iter().filter(|(path, _)| is_first(path)).nth(2).unwrap();
    let mut bytes = fs::read(path).unwrap();
    bytes[record.start + 1000] ^= 1;
    fs::write(path, bytes).unwrap();
    let first = ask(&cluster, &sessions[0]).await;
    assert_eq!((cached(&first), &first.ids), (400 - 16, &right[0]));
    cluster.restart().await;
    for (tokens, right) in sessions.iter().zip(&right) {
        let again = ask(&cluster, tokens).await;
        assert_eq!((cached(&again), &again.ids), (400, right));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_storage_keeps_runs_and_finds_a_prefix_inside_them() {
    let shared = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start_with(alone(600), &[["--kv-shared", shared.path().to_str().unwrap()], LONG].concat()).await;
    let files = || BTreeSet::from_iter(records(shared.path()).into_iter().map(|(file, _)| file)).len();
    // Two runs of 128 blocks. The other prompt leaves the first of them, and has one run and 22 blocks more.
    let (long, other) = (prompt(1, 4096), [prompt(1, 1000), prompt(2, 1400)].concat());
    let right = [ask(&cluster, &long).await.ids, ask(&cluster, &other).await.ids];
    cluster.restart().await;
    assert_eq!((records(shared.path()).len(), files()), (256 + 150, 3 + 22));
    cluster.until("cache stat", |stat| stat["nodes"][0]["shared"]["blocks"] == 256 + 150).await;
    let inside = ask(&cluster, &other[..1700]).await;
    assert_eq!(hits(&inside, "shared"), 1696);
    assert_eq!(inside.ids, ask_with(&cluster, &other[..1700], json!({"cache_salt": "fresh"})).await.ids);
    let again = ask(&cluster, &long).await;
    assert_eq!((cached(&again), &again.ids), (4080, &right[0]));

    // A damaged record in a run costs its own block, once.
    cluster.restart().await;
    let in_runs = records(shared.path()).into_iter().filter(|(path, record)| is_first(path) && record.start == 100 * record.len());
    for (path, record) in in_runs {
        let mut bytes = fs::read(&path).unwrap();
        bytes[record.start + 1000] ^= 1;
        fs::write(path, bytes).unwrap();
    }
    for blocks in [148, 149] {
        let again = ask(&cluster, &other).await;
        assert_eq!((cached(&again), &again.ids), (blocks * 16, &right[1]));
        cluster.restart().await;
    }

    // A prompt that ends inside a run takes that run and what continues it.
    let before = records(shared.path()).len();
    cluster.rests().await;
    cluster.ctl(&format!("cache evict --tokens {}", listed(&other[..1700]))).await;
    eventually("the prompt is deleted", WAIT_MAX, async || {
        Some(records(shared.path()).len()).filter(|left| left + 150 > before).map_or(Ok(()), |left| Err(left.to_string()))
    })
    .await;
    assert_eq!(cached(&ask(&cluster, &long).await), 4080 - 16, "its damaged record costs one block");
}

/// The disk holds 400 blocks and the pool 320, so both evict while the writers copy.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_killed_amid_writes_and_evictions_stores_no_wrong_block() {
    let cluster = Cluster::start_with(alone(320), &[["--kv-disk-size", "6400KiB"], LONG].concat()).await;
    let prompts = [1, 2, 3, 4].map(|number| prompt(number, LONG_TOKENS + 1));
    let ask_all = async || futures_util::future::join_all(prompts.iter().map(|tokens| ask(&cluster, tokens))).await;
    let right = ask_all().await;
    for answered in [1, 2, 3, 1, 2, 3] {
        let pid = cluster.rests().await.nodes[0].pid;
        let bodies = prompts.each_ref().map(|tokens| body(&cluster, tokens));
        let asked = futures_util::stream::FuturesUnordered::from_iter(
            bodies.iter().map(|body| complete(cluster.http, "/v1/completions", body)),
        );
        let mut asked = futures_util::StreamExt::skip(asked, answered - 1);
        futures_util::StreamExt::next(&mut asked).await;
        assert!(process::signal("KILL", pid));
        drop(asked);
        cluster.pid("decode-1", Some(pid)).await;
        cluster.rests().await;
        assert!(ask_all().await.iter().zip(&right).all(|(again, right)| again.ids == right.ids));
    }
    let is_settled = |stat: &Value| stat["nodes"][0]["disk"]["blocks"] == records(&cluster.dir().join("kv")).len();
    let disk = cluster.until("cache stat", is_settled).await["nodes"][0]["disk"].take();
    assert!(disk["errors"] == 0 && (1..=400).contains(&disk["blocks"].as_u64().unwrap()), "{disk}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_lists_its_share_and_finds_the_exact_hit() {
    let mut cluster = Cluster::start_with(alone(48), &["--kv-disk-size", "4MiB", "--kv-index-share", "80"]).await;
    flood(&cluster).await;
    cluster.restart().await;
    index_is_current(&cluster).await;
    let stat = cluster.ctl("cache stat").await;
    // Of each chain of 25 blocks: blocks 1, 2, 3, 4, 6, 8, 12, 16 and 24 of the grid, and the end.
    assert_eq!([&stat["nodes"][0]["disk"]["blocks"], &stat["holders"]], [8 * 25, 8 * 10]);
    let tokens = prompt(100, FIRST_TOKENS + 1);
    let lookup = format!("cache lookup --tokens {}", listed(&tokens));
    assert_eq!(cluster.ctl(&lookup).await["nodes"][0]["cached_blocks"], 25);
    assert_eq!(hits(&ask(&cluster, &tokens).await, "disk"), 400);
    indexed(&cluster, &tokens, "decode-1", 25).await;

    // New sessions take the place of old ones, and are found.
    for number in 200..240 {
        ask(&cluster, &prompt(number, FIRST_TOKENS)).await;
    }
    indexed(&cluster, &prompt(239, FIRST_TOKENS), "decode-1", 25).await;
    index_is_current(&cluster).await;
    let stat = cluster.ctl("cache stat").await;
    assert!(stat["holders"].as_u64() <= Some(80) && stat["drift"]["found"] == 0, "{stat}");
}
