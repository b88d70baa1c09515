//! Scheduling on real clusters: the step deadline, priority between tenants, several steps in flight, an SLO on an idle cluster.
#![allow(clippy::unwrap_used)]

use std::path::Path;

use futures_util::future::join_all;
use millrace_e2e::asked::Asked;
use millrace_e2e::cluster::{Cluster, Plan};
use millrace_e2e::http::{self, bearer};
use millrace_e2e::stream::{Answer, Events};
use millrace_e2e::{WAIT_MAX, process, prompt};
use serde_json::{Value, json};
use tokio::time::{Duration, sleep, timeout};

const COMPLETIONS: &str = "/v1/completions";

fn plan(token_us: u64, (prefill, decode): (u32, u32), env: &[(&str, &str)]) -> Plan {
    let env = env.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    Plan { coordinators: 1, prefill, decode, env, ..Plan::checksum(token_us) }
}

fn body(cluster: &Cluster, n: usize, prompt_tokens: usize, max_tokens: usize) -> Value {
    json!({
        "model": cluster.model, "prompt": prompt(n, prompt_tokens), "max_tokens": max_tokens, "temperature": 0, "ignore_eos": true,
        "return_token_ids": true, "stream": true, "stream_options": {"include_usage": true},
    })
}

async fn undisturbed(cluster: &Cluster, streams: usize, max_tokens: usize) -> Asked {
    Asked::undisturbed(cluster.http, COMPLETIONS, (0..streams).map(|n| body(cluster, n, 20 + 7 * n, max_tokens)).collect()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_first_step_or_a_pause_does_not_trip_the_step_deadline() {
    let blocked = tempfile::tempdir().unwrap();
    let env = [("MILLRACE_STEP_TIMEOUT", "2"), ("MILLRACE_CHECKSUM_BLOCK_DIR", blocked.path().to_str().unwrap())];
    let cluster = Cluster::start(plan(2000, (0, 1), &env)).await;
    let pid = cluster.pid("decode-1", None).await;
    let block_file = blocked.path().join(pid.to_string());
    let past_the_timeout = || sleep(Duration::from_secs(3));

    std::fs::write(&block_file, "").unwrap();
    let mut first = Events::ask(cluster.http, COMPLETIONS, &body(&cluster, 9, 300, 1), None);
    past_the_timeout().await;
    std::fs::remove_file(&block_file).unwrap();
    assert!(first.next().await.unwrap().is_some() && process::lives(pid), "a slow first step");

    let asked = undisturbed(&cluster, 2, 200).await;
    let (begun, running): (Vec<_>, Vec<_>) = (0..2).map(|n| asked.start(n, "paused", 5)).unzip();
    drop(join_all(begun).await);
    assert!(process::signal("STOP", pid));
    past_the_timeout().await;
    assert!(process::signal("CONT", pid));
    asked.same("a pause", running).await;
    assert_eq!(cluster.pid("decode-1", None).await, pid, "a pause");
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_migrate_off_a_blocked_engine_with_their_tokens() {
    for depth in ["1", "2"] {
        let blocked = tempfile::tempdir().unwrap();
        let block_dir = ("MILLRACE_CHECKSUM_BLOCK_DIR", blocked.path().to_str().unwrap());
        let env = [("MILLRACE_STEP_TIMEOUT", "2"), ("MILLRACE_CHECKSUM_PIPELINE_DEPTH", depth), block_dir];
        let cluster = Cluster::start(Plan { route: "round-robin", ..plan(2000, (0, 2), &env) }).await;
        let (pid, asked) = (cluster.pid("decode-1", None).await, undisturbed(&cluster, 4, 150).await);
        let (begun, running): (Vec<_>, Vec<_>) = (0..4).map(|n| asked.start(n, "blocked", 5)).unzip();
        drop(join_all(begun).await);
        std::fs::write(blocked.path().join(pid.to_string()), "").unwrap();
        asked.same("a blocked engine", running).await;
        cluster.pid("decode-1", Some(pid)).await;
        let logs = cluster.log_tail();
        assert!(!process::lives(pid) && logs.contains("the engine is blocked: a step of"), "{logs}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn steps_in_flight_change_no_token_with_kv_transfer_and_preemption() {
    let mut asked = undisturbed(&Cluster::start(plan(0, (0, 1), &[])).await, 8, 120).await;
    let env = [("MILLRACE_CHECKSUM_PIPELINE_DEPTH", "3")];
    let cluster = Cluster::start(Plan { kv_blocks: 40, route: "split", ..plan(200, (1, 1), &env) }).await;
    asked.at = cluster.http;
    asked.same("depth 3", (0..8).map(|n| asked.start(n, "pipelined", 0).1).collect()).await;
    cluster.rests().await;
}

/// One tenant's request runs when another's with priority -1000 comes, and each needs more than half of the pool. Gives the node's
/// preemptions after both have ended.
async fn contend(cluster: &Cluster, block_dir: &Path, n: usize, [running, urgent]: [&str; 2]) -> Value {
    let ask = |key: &str, n: usize, priority: i32| {
        let mut body = body(cluster, n, 300, 20);
        body["priority"] = json!(priority);
        Events::ask(cluster.http, COMPLETIONS, &body, Some(bearer(key)))
    };
    let block_file = block_dir.join(cluster.pid("decode-1", None).await.to_string());
    std::fs::write(&block_file, "").unwrap();
    let first = ask(running, n, 0);
    cluster.until("cluster status", |status| status["nodes"][0]["blocks"]["in_use"].as_u64() > Some(0)).await;
    let second = ask(urgent, n + 1, -1000);
    // A request that may not preempt waits at the gateway.
    let waits_at_gateway = |status: &Value| status["tenants"].as_array().unwrap().iter().any(|tenant| tenant["waiting"] == 1);
    cluster.until("cluster status", |status| status["nodes"][0]["waiting"] == 1 || waits_at_gateway(status)).await;
    std::fs::remove_file(block_file).unwrap();
    let answers = timeout(WAIT_MAX, join_all([first, second].map(|events| events.collect(Answer::default())))).await.unwrap();
    assert!(answers.iter().all(|answer| answer.ids.len() == 20), "{answers:?}");
    cluster.rests().await;
    cluster.ctl("cluster status").await["nodes"][0]["preemptions"].take()
}

#[tokio::test(flavor = "multi_thread")]
async fn ci_priority_preempts_another_tenant_only_with_a_grant_which_outlives_a_restart() {
    let blocked = tempfile::tempdir().unwrap();
    let dir = blocked.path();
    let env = [("MILLRACE_CHECKSUM_BLOCK_DIR", dir.to_str().unwrap())];
    let mut cluster = Cluster::start(Plan { kv_blocks: 32, ..plan(0, (0, 1), &env) }).await;
    assert_eq!(contend(&cluster, dir, 0, ["no key"; 2]).await, 1, "an open cluster");
    let (a, b) = (cluster.tenant("a").await, cluster.tenant("b").await);
    assert_eq!(cluster.ctl("tenants set a --priority-grant 0").await["priority_grant"], 0);
    assert_eq!(contend(&cluster, dir, 2, [&b, &a]).await, 1, "no grant");
    assert_eq!(contend(&cluster, dir, 4, [&a, &a]).await, 2, "its own request");

    assert_eq!(cluster.millctl(&["tenants", "set", "a", "--priority-grant", "1001"]).await.code, Some(2));
    assert_eq!(cluster.ctl("tenants set a --priority-grant 5").await["priority_grant"], 5);
    cluster.restart().await;
    assert_eq!(cluster.ctl("tenants show a").await["priority_grant"], 5);
    assert_eq!(contend(&cluster, dir, 6, [&b, &a]).await, 1, "a grant, on a restarted node");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_cluster_admits_a_request_with_an_slo_whose_answer_may_exceed_the_pool() {
    let cluster = Cluster::start(Plan { kv_blocks: 16, ..plan(2000, (0, 1), &[]) }).await;
    for n in 0..3 {
        let body = json!({"model": cluster.model, "prompt": prompt(n, 200), "max_tokens": 300});
        cluster.rests().await;
        let reply = http::post_with(cluster.http, COMPLETIONS, body.to_string(), Some(("x-millrace-ttft-ms", "1000".into()))).await;
        assert_eq!(reply.unwrap().status, 200, "request {n}");
    }
}
