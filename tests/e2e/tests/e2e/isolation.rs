//! What one tenant's requests may cost the others, and grammars and thinking budgets under speculation and migration.
//! `make bench-isolation` measures the delays.

use std::time::Duration;

use futures_util::future::join_all;
use millrace_e2e::asked::Asked;
use millrace_e2e::cluster::{Cluster, Plan, gateway};
use millrace_e2e::http::{self, Reply, bearer};
use millrace_e2e::{WAIT_MAX, eventually, process};
use serde_json::{Map, Value, json};

use crate::fixtures::tiny_chat_model;

const COMPLETIONS: &str = "/v1/completions";
const CHAT: &str = "/v1/chat/completions";
/// `</think>` in the byte tokenizer.
const THINK_END: u32 = 4;

async fn complete(cluster: &Cluster, key: &str, more: Value) -> Reply {
    let mut body = json!({"model": cluster.model, "prompt": "hello", "max_tokens": 5, "seed": 1});
    body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    http::post_with(cluster.http, COMPLETIONS, body.to_string(), Some(bearer(key))).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn limits_come_before_work_and_an_expensive_grammar_fails_alone() {
    let model = tiny_chat_model();
    let cluster = Cluster::start(Plan { coordinators: 1, prefill: 0, decode: 1, ..Plan::of(model.path().into()) }).await;
    let (a, b) = (cluster.tenant("a").await, cluster.tenant("b").await);

    assert_eq!(complete(&cluster, &b, json!({"ignore_eos": true})).await.status, 200);
    let labels = r#"gen_ai_operation_name="text_completion",gen_ai_provider_name="millrace",gen_ai_request_model=""#;
    for name in ["time_to_first_token", "time_per_output_token", "request_duration"] {
        assert_eq!(http::metric(cluster.http, &format!("gen_ai_server_{name}_seconds_count"), labels).await, Ok(1.0), "{name}");
    }

    // What would get 400 gets 429, so it was never compiled, or never parsed.
    let (broken, slow) = (json!({"guided_regex": "("}), cluster.tenant("slow --prompt-tokens-per-minute 4").await);
    assert_eq!([complete(&cluster, &a, broken.clone()).await.status, complete(&cluster, &slow, broken).await.status], [400, 429]);
    let spent = cluster.tenant("spent --prompt-tokens-per-minute 1").await;
    assert_eq!(complete(&cluster, &spent, json!({"prompt": [7]})).await.status, 200);
    assert_eq!(http::post_with(cluster.http, COMPLETIONS, "{", Some(bearer(&spent))).await.unwrap().status, 429);

    let properties: Map<_, _> = (0..1500).map(|key| (format!("key{key}"), json!({"type": "boolean"}))).collect();
    let wide = json!({"guided_json": {"type": "object", "properties": properties}, "n": 4, "max_tokens": 40});
    assert_eq!(complete(&cluster, &a, wide).await.ok()["choices"].as_array().unwrap().len(), 4);

    let ambiguous = json!({"guided_grammar": "start: e\ne: e e | e e e | /[a-z ]/", "min_tokens": 500, "max_tokens": 500});
    let (mut abuse, mut answered) = (Box::pin(complete(&cluster, &a, ambiguous)), 0);
    let refused = loop {
        tokio::select! {
            refused = &mut abuse => break refused,
            reply = complete(&cluster, &b, json!({"guided_regex": "[0-9]{4}"})) => {
                reply.ok()["choices"][0]["text"].as_str().unwrap().parse::<u32>().unwrap();
                answered += 1;
            }
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    assert!(refused.status == 400 && refused.text.contains("the grammar is too expensive") && answered > 0, "{}", refused.text);
    let failed = http::metric(cluster.http, "gen_ai_server_request_duration_seconds_count", r#"error_type="rejected""#).await;
    assert_eq!(failed, Ok(1.0));
}

#[tokio::test(flavor = "multi_thread")]
async fn grammars_and_thinking_budgets_give_the_same_tokens_with_transfer_drafts_and_migration() {
    let model = tiny_chat_model();
    let plan = |prefill, route| Plan { coordinators: 1, prefill, decode: 1 + prefill, route, ..Plan::of(model.path().into()) };
    let plain = Cluster::start_with(plan(0, "auto"), &["--speculative-tokens", "0"]).await;
    let body = |(budget, regex): (usize, Option<&str>)| {
        json!({"model": plain.model, "messages": [{"role": "user", "content": "Hi"}], "temperature": 0.5, "top_k": 3, "seed": 4,
            "max_tokens": 300, "min_tokens": 300, "thinking_token_budget": budget, "guided_regex": regex, "logit_bias": {"4": -100},
            "return_token_ids": true, "stream": true, "millrace_timings": true, "stream_options": {"include_usage": true}})
    };
    let cases = [(0, Some("(ab|cd){200}")), (5, Some("[a-f]{400}")), (150, Some("[0-9]{400}")), (150, None)];
    let mut asked = Asked::undisturbed(plain.http, CHAT, cases.map(body).into()).await;
    for ((budget, _), answer) in cases.iter().zip(&asked.answers) {
        // A grammar lets the reasoning finish its last character.
        let closed = answer.ids.iter().position(|id| *id == THINK_END).unwrap();
        assert!((*budget..=budget + 3).contains(&closed) && answer.ids.len() == 300, "{budget}: {:?}", answer.ids);
    }
    assert_eq!(asked.answers[3].ids[150], THINK_END);
    assert!(asked.answers[2].text.trim().len() > 100 && asked.answers[2].text.trim().bytes().all(|byte| byte.is_ascii_digit()));
    drop(plain);

    let cluster = Cluster::start_with(plan(1, "split"), &["--draft-model", model.path().to_str().unwrap()]).await;
    asked.at = cluster.http;
    crate::e2e::migration::kill_a_decode_node(&cluster, &asked, 10).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ci_a_coordinator_that_has_missed_a_deletion_never_accepts_the_key() {
    let cluster = Cluster::start(Plan { prefill: 0, decode: 1, ..Plan::checksum(0) }).await;
    let key = cluster.tenant("gone").await;
    let member = cluster.rests().await.members.pop().unwrap();
    let (at, pid) = (gateway(&member).unwrap(), member.pid.unwrap());
    let body = json!({"model": cluster.model, "prompt": [7], "max_tokens": 1}).to_string();
    let ask = async |path| http::post_with(at, path, body.clone(), Some(bearer(&key))).await.unwrap().status;
    let until = async |want| {
        let look = async || Some(ask(COMPLETIONS).await).filter(|status| *status == want).ok_or("another status".into());
        eventually("the gateway knows", WAIT_MAX, look).await
    };
    until(200).await;
    assert!(process::signal("STOP", pid));
    eventually("the others delete the tenant", WAIT_MAX, async || {
        let ended = cluster.millctl(&["tenants", "delete", "gone", "--yes"]).await;
        if matches!(ended.code, Some(0 | 5)) { Ok(()) } else { Err(ended.stderr) }
    })
    .await;
    // The requests wait in its sockets for longer than it may be stale.
    let resume = async {
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert!(process::signal("CONT", pid));
    };
    let (statuses, ()) = tokio::join!(join_all([COMPLETIONS, "/tokenize", "/v1/messages"].map(&ask)), resume);
    assert!(statuses.iter().all(|status| [401, 503].contains(status)), "{statuses:?}");
    until(401).await;
}
