//! Nothing lost: each of the seven processes is killed without warning, in the middle of streams and at rest. Every stream goes on with
//! the same tokens to its end; no error, never a wrong token, never a hang. Afterwards the cluster is whole again, serves, and no
//! block is in use.
//!
//! The engine computes checksums of the KV bytes that it reads, so one lost, stale or misplaced block would change every later
//! token. The last test does the same with a model and sampling.
#![allow(clippy::unwrap_used)]

use futures_util::future::join_all;
use millrace_admin::status::Status;
use millrace_e2e::asked::Asked;
use millrace_e2e::cluster::{Cluster, Plan};
use millrace_e2e::process::{self, kill};
use millrace_e2e::tiny_model;
use serde_json::json;

/// Streams that run when something is killed.
const STREAMS: usize = 8;
/// Prompts that are being computed at that moment.
const LATE: usize = 4;
/// Tokens that each running stream has delivered by then.
const BEFORE: usize = 12;
const TOKENS: usize = 160;
/// Engine time of a token.
const TOKEN_US: u64 = 2000;

/// What every round asks: some greedy, some sampled with a seed; prompts share beginnings.
async fn undisturbed(cluster: &Cluster) -> Asked {
    let body = |n: usize| {
        let (length, max) = if n < STREAMS { (20 + 9 * n, TOKENS) } else { (300 + n, 30) };
        let prompt: Vec<usize> = (0..length).map(|i| 3 + (i * 7 + n / 2) % 290).collect();
        let mut body = json!({
            "model": cluster.model, "prompt": prompt, "max_tokens": max, "ignore_eos": true, "return_token_ids": true, "stream": true,
            "stream_options": {"include_usage": true},
        });
        match n % 2 {
            0 => body["temperature"] = json!(0),
            _ => (body["temperature"], body["seed"]) = (json!(1.0), json!(n)),
        }
        body
    };
    Asked::undisturbed(cluster.http, "/v1/completions", (0..STREAMS + LATE).map(body).collect()).await
}

/// Runs everything and does `harm` in the middle: no client may notice.
async fn disturbed(asked: &Asked, what: &str, harm: impl AsyncFnOnce()) {
    let (ready, mut running): (Vec<_>, Vec<_>) = (0..STREAMS).map(|n| asked.start(n, what, BEFORE)).unzip();
    // One that ended early says why below.
    drop(join_all(ready).await);
    let (ready, late): (Vec<_>, Vec<_>) = (STREAMS..STREAMS + LATE).map(|n| asked.start(n, what, 0)).unzip();
    running.extend(late);
    drop(join_all(ready).await);
    harm().await;
    asked.same(what, running).await;
}

/// The next request is answered as if nothing had been.
async fn serves(asked: &Asked, what: &str) {
    asked.same(what, vec![asked.start(0, &format!("after {what}"), 0).1]).await;
}

/// Who is killed: nodes by name, replicas by what they are when it happens.
fn victim(status: &Status, who: &str) -> (String, u32) {
    let replica = |leads: bool, nth: usize| {
        let fits = |member: &&millrace_admin::members::Member| (Some(&member.name) == status.leader.as_ref()) == leads;
        let member = status.members.iter().filter(fits).nth(nth).unwrap_or_else(|| panic!("no {who}: {status:?}"));
        (member.name.clone(), member.pid.unwrap())
    };
    match who {
        "leader" => replica(true, 0),
        "first follower" => replica(false, 0),
        "second follower" => replica(false, 1),
        name => {
            let node = status.nodes.iter().find(|node| node.name == name).unwrap_or_else(|| panic!("no {name}: {status:?}"));
            (node.name.clone(), node.pid)
        }
    }
}

const VICTIMS: [&str; 7] = ["prefill-1", "prefill-2", "decode-1", "decode-2", "leader", "first follower", "second follower"];

/// Waits until another process has the name, and all rest. A node that came back is another incarnation.
async fn back(cluster: &Cluster, before: &Status, name: &str, killed: u32) {
    cluster.pid(name, Some(killed)).await;
    let after = cluster.rests().await;
    let epoch = |status: &Status| status.nodes.iter().find(|node| node.name == name).map(|node| node.epoch);
    if let (Some(old), Some(new)) = (epoch(before), epoch(&after)) {
        assert!(new > old, "{name} came back with epoch {new} after {old}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn whoever_is_killed_in_mid_stream_or_at_rest_no_client_notices_and_the_cluster_is_whole_again() {
    let cluster = Cluster::start(Plan::checksum(TOKEN_US)).await;
    let asked = undisturbed(&cluster).await;
    for who in VICTIMS {
        let before = cluster.rests().await;
        let (name, pid) = victim(&before, who);
        let what = format!("kill -9 of {who} ({name}) in mid-stream");
        disturbed(&asked, &what, async || kill(pid).await).await;
        serves(&asked, &what).await;
        back(&cluster, &before, &name, pid).await;
    }
    // Nobody's broken answer tells of the loss; one of each kind will do.
    for who in ["prefill-1", "decode-1", "leader", "first follower"] {
        let before = cluster.rests().await;
        let (name, pid) = victim(&before, who);
        kill(pid).await;
        serves(&asked, &format!("kill -9 of {who} ({name}) at rest")).await;
        back(&cluster, &before, &name, pid).await;
    }
    disturbed(&asked, "after all that", async || {}).await;
    cluster.rests().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_decode_node_that_stands_still_and_goes_on_later_does_no_harm() {
    let cluster = Cluster::start(Plan::checksum(TOKEN_US)).await;
    let asked = undisturbed(&cluster).await;
    cluster.rests().await;
    let pid = cluster.pid("decode-1", None).await;
    let what = "SIGSTOP of decode-1 in mid-stream";
    disturbed(&asked, what, async || assert!(process::signal("STOP", pid))).await;
    serves(&asked, what).await;
    assert!(process::signal("CONT", pid), "nobody may kill what only stands still");
    cluster.rests().await;
    disturbed(&asked, "after it went on", async || {}).await;
    cluster.rests().await;
}

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn sampled_answers_of_a_model_keep_their_tokens_when_their_node_is_killed() {
        let cluster = Cluster::start(Plan::of(tiny_model())).await;
        let asked = undisturbed(&cluster).await;
        for who in ["decode-1", "decode-2", "prefill-1"] {
            let before = cluster.rests().await;
            let (name, pid) = victim(&before, who);
            disturbed(&asked, &format!("kill -9 of {who} under a model"), async || kill(pid).await).await;
            back(&cluster, &before, &name, pid).await;
        }
    }
}
