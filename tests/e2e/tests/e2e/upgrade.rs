//! Upgrades: what the releases stored opens, and a rolling restart keeps streams running.
#![allow(clippy::unwrap_used)]

use millrace_e2e::asked::Asked;
use millrace_e2e::parts::{Parts, Plan};
use millrace_e2e::process::{self, binary};
use millrace_e2e::{WAIT_MAX, prompt, repository, tiny_model, turns};
use serde_json::{Value, json};
use tokio::process::Command;

/// Runs the check in `tests/data/released/COMMIT`.
async fn check_release(commit: &str) {
    let _turn = turns::shared().await;
    let mut check = Command::new("python3");
    check.current_dir(repository()).arg("-B").arg(format!("tests/data/released/{commit}/test_release.py"));
    let output = check.env("MILLRACE_BIN", binary("millctl").parent().unwrap()).output().await.unwrap();
    assert!(
        output.status.success() && String::from_utf8_lossy(&output.stdout).lines().any(|line| line.starts_with("ok:")),
        "{output:?}"
    );
}

mod quick {
    use super::*;

    #[tokio::test]
    async fn state_and_files_of_f7d2599_still_work() {
        check_release("f7d2599").await;
    }
}

#[tokio::test]
async fn usage_tenants_and_documented_names_of_ec9d1f3_still_work() {
    check_release("ec9d1f3").await;
}

#[tokio::test]
async fn layered_runs_and_adapter_copies_of_691ea50_still_work() {
    check_release("691ea50").await;
}

#[tokio::test]
async fn weights_learners_adapters_and_batches_of_e070c7a_still_work() {
    check_release("e070c7a").await;
}

#[tokio::test]
async fn plans_settings_notes_and_kv_of_aff6652_still_work() {
    check_release("aff6652").await;
}

#[tokio::test]
async fn threads_weight_formats_and_port_records_of_45970d4_still_work() {
    check_release("45970d4").await;
}

#[tokio::test]
async fn state_and_kv_records_of_9a27f77_still_work() {
    check_release("9a27f77").await;
}

#[tokio::test]
async fn state_and_kv_records_of_d5ab9fd_still_work() {
    check_release("d5ab9fd").await;
}

#[tokio::test]
async fn state_kv_records_and_vectors_of_4dc7b19_still_work() {
    check_release("4dc7b19").await;
}

#[tokio::test]
async fn state_kv_runs_and_traces_of_f74ae7f_still_work() {
    check_release("f74ae7f").await;
}

/// Releases of one protocol upgrade this way: each process restarts in turn, under streaming requests.
#[tokio::test]
async fn a_rolling_restart_keeps_streams_and_state() {
    let plan = Plan { model: tiny_model(), checksum_us: Some((100, 3000)), kv_blocks: 256, step_tokens: 64 };
    let mut parts = Parts::start(&plan).await.unwrap();
    let mut bodies = bodies(&parts);
    add_options(&mut bodies);
    let asked = Asked::undisturbed(parts.http, "/v1/completions", bodies).await;
    millctl(&parts, "tenants create acme --weight 3 --allow-unauthenticated").await;
    let tenants = millctl(&parts, "tenants list --fresh").await["tenants"].take();
    assert_eq!(tenants[0]["name"], "acme");

    for name in ["prefill-1", "prefill-2", "decode-1", "decode-2", "coordinator-1", "coordinator-2", "coordinator-3"] {
        restart(&mut parts, name, &asked).await;
    }

    assert_eq!(millctl(&parts, "tenants list --fresh").await["tenants"], tenants);
    let usage = millctl(&parts, "usage --by tenant").await;
    assert!(usage["rows"][0]["requests"].as_u64() > Some(3 * asked.bodies.len() as u64), "{usage}");
}

/// Six streaming requests to `at`, with their undisturbed answers.
pub async fn streams(parts: &Parts, at: std::net::SocketAddr) -> Asked {
    Asked::undisturbed(at, "/v1/completions", bodies(parts)).await
}

fn bodies(parts: &Parts) -> Vec<Value> {
    let body = |n| {
        json!({"model": parts.model, "prompt": prompt(n, 80), "max_tokens": 60, "ignore_eos": true, "temperature": 0,
               "return_token_ids": true, "stream": true})
    };
    (0..6).map(body).collect()
}

/// Options that travel as tagged fields of an assignment.
fn add_options(bodies: &mut [Value]) {
    bodies[0]["logprobs"] = json!(2);
    bodies[1]["frequency_penalty"] = json!(0.5);
    bodies[2]["priority"] = json!(-3);
    bodies[3]["prompt_cache_retention"] = json!("24h");
}

async fn restart(parts: &mut Parts, name: &str, asked: &Asked) {
    let (started, running): (Vec<_>, Vec<_>) = (0..asked.bodies.len()).map(|n| asked.start(n, name, 2)).unzip();
    futures_util::future::try_join_all(started).await.unwrap();
    let part = parts.find(name).unwrap();
    let status = parts.end(part, "TERM", WAIT_MAX).await.unwrap();
    assert!(status.success(), "{name}: {status}");
    parts.spawn(part).unwrap();
    asked.same(name, running).await;
    parts.whole(WAIT_MAX).await.unwrap();
}

async fn millctl(parts: &Parts, line: &str) -> Value {
    let args: Vec<&str> = line.split(' ').chain(["-o", "json", "--dir", parts.dir().to_str().unwrap()]).collect();
    let ended = process::run("millctl", &args, WAIT_MAX).await;
    assert_eq!(ended.code, Some(0), "{line}: {ended:?}");
    serde_json::from_str(&ended.stdout).unwrap()
}
