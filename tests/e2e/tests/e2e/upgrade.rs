//! Upgrades: the stored state of release f7d2599 opens, and two protocol versions serve together.
#![allow(clippy::unwrap_used)]

use std::path::Path;

use millrace_e2e::asked::Asked;
use millrace_e2e::parts::{Parts, Plan};
use millrace_e2e::process::{self, binary};
use millrace_e2e::{WAIT_MAX, eventually, prompt, repository, tiny_model, turn};
use serde_json::{Value, json};
use tokio::process::Command;

#[tokio::test]
async fn state_files_and_flags_of_f7d2599_still_work() {
    let _turn = turn().await;
    let mut check = Command::new("python3");
    check.current_dir(repository()).args(["-B", "tests/data/released/f7d2599/test_release.py"]);
    check.env("MILLRACE_BIN", binary("millctl").parent().unwrap()).args(["--host", &process::home().to_string()]);
    let output = check.output().await.unwrap();
    assert!(output.status.success() && output.stdout.starts_with(b"ok:"), "{output:?}");
}

#[tokio::test]
async fn a_cluster_rolls_from_protocol_2_to_3() {
    roll_from(|program| {
        let mut command = current(program);
        command.env("MILLRACE_PROTOCOL_MAX", "2");
        command
    })
    .await;
}

#[tokio::test]
#[ignore = "needs the binaries of release f7d2599: make test-upgrade PREVIOUS=directory"]
async fn a_cluster_rolls_from_the_previous_release() {
    roll_from(|program| Command::new(Path::new(&std::env::var("MILLRACE_PREVIOUS_BIN").unwrap()).join(program))).await;
}

fn current(program: &str) -> Command {
    Command::new(binary(program))
}

/// Upgrades one process at a time under streaming requests, with one coordinator rolled back on the way.
async fn roll_from(previous: fn(&str) -> Command) {
    let plan = Plan { model: tiny_model(), checksum_us: Some((100, 3000)), kv_blocks: 256, step_tokens: 64 };
    let mut parts = Parts::start_with(&plan, previous).await.unwrap();
    let asked = streams(&parts, parts.http).await;
    millctl(&parts, "tenants create acme").await;
    let tenants = millctl(&parts, "tenants list --fresh").await["tenants"].take();
    assert_eq!(tenants[0]["name"], "acme");

    parts.launcher = current;
    for name in ["prefill-1", "decode-1", "coordinator-1", "coordinator-2"] {
        restart(&mut parts, name, &asked).await;
    }
    millctl(&parts, "members transfer-leader coordinator-1").await;
    millctl(&parts, "config set slo.tpot_ms=57000").await;
    parts.launcher = previous;
    restart(&mut parts, "coordinator-2", &asked).await;
    parts.launcher = current;
    restart(&mut parts, "coordinator-2", &asked).await;
    parts.kill(parts.find("coordinator-3").unwrap()).await.unwrap();
    millctl(&parts, "config set slo.ttft_ms=58000").await;
    assert_eq!(cluster_version(&parts).await, 2, "an older or absent coordinator holds the version back");

    parts.spawn(parts.find("coordinator-3").unwrap()).unwrap();
    let raised = async || (cluster_version(&parts).await == 3).then_some(()).ok_or_else(|| "still 2".to_owned());
    eventually("the cluster version rises", WAIT_MAX, raised).await;
    // The coordinator replays a log with entries of both formats.
    for name in ["prefill-2", "decode-2", "coordinator-1"] {
        restart(&mut parts, name, &asked).await;
    }
    let mut upgraded = millctl(&parts, "tenants list --fresh").await["tenants"].take();
    for tenant in upgraded.as_array_mut().unwrap() {
        // A release may add fields.
        tenant.as_object_mut().unwrap().retain(|field, _| tenants[0].get(field).is_some());
    }
    assert_eq!(upgraded, tenants);
    assert_eq!(millctl(&parts, "config diff --fresh").await["changes"].as_array().unwrap().len(), 2);
}

/// Six streaming requests to `at`, with their undisturbed answers.
pub async fn streams(parts: &Parts, at: std::net::SocketAddr) -> Asked {
    let body = |n| {
        json!({"model": parts.model, "prompt": prompt(n, 80), "max_tokens": 60, "ignore_eos": true, "temperature": 0,
               "return_token_ids": true, "stream": true})
    };
    Asked::undisturbed(at, "/v1/completions", (0..6).map(body).collect()).await
}

async fn restart(parts: &mut Parts, name: &str, asked: &Asked) {
    let (started, running): (Vec<_>, Vec<_>) = (0..asked.bodies.len()).map(|n| asked.start(n, name, 2)).unzip();
    futures_util::future::try_join_all(started).await.unwrap();
    let part = parts.find(name).unwrap();
    assert!(parts.end(part, "TERM", WAIT_MAX).await.unwrap().success(), "{name}");
    parts.spawn(part).unwrap();
    asked.same(name, running).await;
    parts.whole(WAIT_MAX).await.unwrap();
}

async fn cluster_version(parts: &Parts) -> Value {
    millctl(parts, "cluster status --fresh").await["cluster_version"].take()
}

async fn millctl(parts: &Parts, line: &str) -> Value {
    let args: Vec<&str> = line.split(' ').chain(["-o", "json", "--dir", parts.dir().to_str().unwrap()]).collect();
    let ended = process::led(async || process::run("millctl", &args, WAIT_MAX).await).await;
    assert_eq!(ended.code, Some(0), "{line}: {ended:?}");
    serde_json::from_str(&ended.stdout).unwrap()
}
