//! Requests that end their nodes. The simulator's `poison` worlds also lose nodes for other reasons, and the quorum.

use futures_util::future::join_all;
use millrace_e2e::asked::Asked;
use millrace_e2e::cluster::{Cluster, Plan, gateway};
use millrace_e2e::http::{self, Reply};
use millrace_e2e::{process, prompt};
use serde_json::{Value, json};

const COMPLETIONS: &str = "/v1/completions";
/// The mock engine never samples these.
const ABORTS: u32 = 1;
const BLOCKS: u32 = 2;

async fn start(plan: Plan) -> (Cluster, Vec<u32>) {
    let env = [("MILLRACE_CHECKSUM_ABORT_TOKEN", ABORTS), ("MILLRACE_CHECKSUM_BLOCK_TOKEN", BLOCKS), ("MILLRACE_STEP_TIMEOUT", 2)];
    let env = env.map(|(name, value)| (name.to_owned(), value.to_string())).into();
    let cluster = Cluster::start(Plan { restart: false, env, ..plan }).await;
    let pids = cluster.rests().await.nodes.iter().map(|node| node.pid).collect();
    (cluster, pids)
}

fn body(cluster: &Cluster, prompt: &[u32], max_tokens: usize) -> Value {
    json!({"model": cluster.model, "prompt": prompt, "max_tokens": max_tokens, "temperature": 0, "ignore_eos": true,
        "return_token_ids": true, "stream": true, "stream_options": {"include_usage": true}})
}

fn assert_quarantined(reply: &Reply) {
    assert!(reply.status == 400 && reply.text.contains("quarantined: 2 nodes failed"), "{reply:?}");
    assert_eq!(reply.headers["x-should-retry"], "false");
}

/// A node that aborts reports no failure, and looks like a lost machine.
fn assert_suspended(reply: &Reply) {
    assert!(reply.status == 503 && reply.text.contains("nodes_lost") && reply.text.contains("2 nodes were lost"), "{reply:?}");
    assert!((1..=30).contains(&reply.headers["retry-after"].to_str().unwrap().parse::<u32>().unwrap()), "{reply:?}");
}

/// Sends a fatal request with four choices while streams run on every node.
async fn a_fatal_request_ends_two_nodes(plan: Plan, token: u32) {
    let assert_refused = if token == ABORTS { assert_suspended } else { assert_quarantined };
    let (cluster, pids) = start(plan).await;
    let bodies = (0..10).map(|n| body(&cluster, &prompt(n, 20 + n), 200)).collect();
    let asked = Asked::undisturbed(cluster.http, COMPLETIONS, bodies).await;
    let (begun, running): (Vec<_>, Vec<_>) = (0..10).map(|n| asked.start(n, "beside", 5)).unzip();
    drop(join_all(begun).await);
    let fatal = json!({"model": cluster.model, "prompt": ([prompt(20, 40), vec![token]].concat()), "n": 4}).to_string();
    assert_refused(&http::send(cluster.http, "POST", COMPLETIONS, fatal.clone()).await.unwrap());
    let (gateways, mut added) = (Vec::from_iter(cluster.status().await.unwrap().members.iter().filter_map(gateway)), 0.0);
    assert_eq!(gateways.len(), 3);
    for at in gateways {
        assert_refused(&http::send(at, "POST", COMPLETIONS, fatal.clone()).await.unwrap());
        assert_eq!(http::metric(at, "millrace_quarantine_requests", "").await, Ok(1.0));
        assert_eq!(http::metric(at, "millrace_quarantine_refused_total", "").await, Ok(1.0));
        added += http::metric(at, "millrace_quarantine_added_total", "").await.unwrap();
    }
    let doctor = cluster.millctl(&["doctor"]).await.stdout;
    asked.same("beside a fatal request", running).await;
    assert!(doctor.contains("died under request") && doctor.contains("of tenant default"), "{doctor}");
    assert_eq!((added, pids.iter().filter(|pid| !process::lives(**pid)).count()), (1.0, 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn ci_a_request_that_crashes_its_node_is_quarantined_after_two() {
    a_fatal_request_ends_two_nodes(Plan { prefill: 0, decode: 5, ..Plan::checksum(2000) }, ABORTS).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_blocks_its_prefill_node_is_quarantined_after_two() {
    a_fatal_request_ends_two_nodes(Plan { prefill: 3, decode: 2, route: "round-robin", ..Plan::checksum(2000) }, BLOCKS).await;
}

/// The request is harmless: it meets two engines that were blocked before it came.
#[tokio::test(flavor = "multi_thread")]
async fn an_operator_lifts_a_quarantine_on_every_gateway() {
    let blocked = tempfile::tempdir().unwrap();
    let env = vec![
        ("MILLRACE_CHECKSUM_BLOCK_DIR".into(), blocked.path().display().to_string()),
        ("MILLRACE_STEP_TIMEOUT".into(), "2".into()),
    ];
    let cluster =
        Cluster::start(Plan { prefill: 0, decode: 3, restart: false, env, route: "round-robin", ..Plan::checksum(0) }).await;
    // A node's first step may take much longer than the timeout.
    Asked::undisturbed(cluster.http, COMPLETIONS, (1..13).map(|n| body(&cluster, &prompt(n, 20), 40)).collect()).await;
    let status = cluster.rests().await;
    let files: Vec<_> = status.nodes.iter().map(|node| blocked.path().join(node.pid.to_string())).collect();
    files.iter().for_each(|file| std::fs::write(file, "").unwrap());
    let ask = async |at| {
        http::send(at, "POST", COMPLETIONS, json!({"model": cluster.model, "prompt": prompt(0, 20)}).to_string()).await.unwrap()
    };
    assert_quarantined(&ask(cluster.http).await);
    files.iter().for_each(|file| std::fs::remove_file(file).unwrap());
    let doctor = cluster.millctl(&["doctor"]).await.stdout;
    let command = doctor.split('`').find_map(|words| words.strip_prefix("millctl requests unquarantine ")).expect(&doctor);
    cluster.ctl(&format!("requests unquarantine {command}")).await;
    for at in status.members.iter().filter_map(gateway) {
        assert_eq!(ask(at).await.status, 200);
    }
}
