//! Every cache miss is explained, on whichever gateway a request arrives.

use std::net::SocketAddr;

use millrace_e2e::cluster::{Cluster, Plan, gateway};
use millrace_e2e::{WAIT_MAX, eventually, http};
use serde_json::{Value, json};

use crate::fixtures::tiny_chat_model;

const MODEL: &str = "m";
const MESSAGES: &str = "/v1/messages";

async fn start(model: &tempfile::TempDir, coordinators: u32) -> Cluster {
    Cluster::start_with(
        Plan { model: model.path().into(), coordinators, prefill: 0, decode: 1, ..Plan::checksum(0) },
        &["--model-name", MODEL],
    )
    .await
}

async fn post(at: SocketAddr, path: &str, body: &Value) -> Value {
    http::send(at, "POST", path, body.to_string()).await.unwrap().ok()
}

fn conversation(system: &str, turns: usize) -> Value {
    let message =
        |at: usize| json!({"role": if at.is_multiple_of(2) { "user" } else { "assistant" }, "content": format!("{at}").repeat(60)});
    json!({"model": MODEL, "system": system.repeat(60), "messages": (0..2 * turns - 1).map(message).collect::<Vec<_>>(), "max_tokens": 0})
}

/// The KV index lags behind the node.
async fn looked_up(cluster: &Cluster, body: &Value, holds: impl Fn(&Value) -> bool) -> Value {
    cluster.until(&format!("cache lookup --request {body}"), holds).await
}

async fn miss_of(cluster: &Cluster, response: &Value) -> Value {
    cluster.ctl(&format!("requests show {}", response["id"].as_str().unwrap())).await["requests"][0]["cache_miss"].take()
}

#[tokio::test(flavor = "multi_thread")]
async fn each_miss_has_its_cause_and_the_report_adds_them_up() {
    let model = tiny_chat_model();
    let cluster = start(&model, 1).await;
    let warmed = post(cluster.http, MESSAGES, &conversation("a", 1)).await;
    assert_eq!((&warmed["content"], &warmed["usage"]["output_tokens"]), (&json!([]), &json!(0)));
    assert_eq!(miss_of(&cluster, &warmed).await["cause"], "new");

    let second = post(cluster.http, MESSAGES, &conversation("a", 2)).await;
    assert!(second["usage"]["cache_read_input_tokens"].as_u64() >= Some(128), "{second}");
    assert_eq!(miss_of(&cluster, &second).await["cause"], "new");

    let mut edited = conversation("a", 3);
    edited["messages"][1]["content"] = json!("e".repeat(60));
    let foreseen = looked_up(&cluster, &edited, |found| found["nodes"][0]["cached_tokens"].as_u64() >= Some(128)).await;
    let miss = miss_of(&cluster, &post(cluster.http, MESSAGES, &edited).await).await;
    assert_eq!(
        (&miss["cause"], &miss["changed"]["part"], &miss["changed"]["message"]),
        (&json!("changed"), &json!("messages"), &json!(1)),
        "{miss}"
    );
    assert_eq!(foreseen["cache_miss"], miss);

    looked_up(&cluster, &edited, |found| {
        found["cache_miss"]["tokens"]["new"].as_u64() <= Some(16) && found["cache_miss"]["cause"] == "new"
    })
    .await;
    cluster.ctl("cache evict --all").await;
    looked_up(&cluster, &edited, |found| found["nodes"][0]["cached_tokens"] == 0).await;
    let again = post(cluster.http, MESSAGES, &edited).await;
    let miss = miss_of(&cluster, &again).await;
    assert_eq!([&miss["cause"], &miss["evicted"]["node"], &miss["evicted"]["tier"]], ["evicted", "decode-1", "memory"], "{miss}");
    let shown = cluster.millctl(&["requests", "show", again["id"].as_str().unwrap()]).await.stdout;
    assert!(shown.contains("tokens were evicted from memory on decode-1"), "{shown}");

    let report = cluster.ctl("cache report").await;
    let all = &report["models"][0];
    let missed = all["missed_tokens"].as_object().unwrap().values().filter_map(Value::as_u64).sum::<u64>();
    assert_eq!(
        (&all["requests"], all["cached_tokens"].as_u64().map(|cached| cached + missed)),
        (&json!(4), all["prompt_tokens"].as_u64())
    );
    assert_eq!(all["missed_tokens"]["evicted"], miss["tokens"]["evicted"]);
    assert!(
        all["curve"][4]["factor"] == 1.0
            && all["curve"][4]["tokens"] == 512 * 16
            && all["hit_rate_max"].as_f64() > all["hit_rate"].as_f64(),
        "{all}"
    );
    assert_eq!(report["tenants"][0]["cached_tokens"], all["tiers"]["memory"]["cached_tokens"]);
    let counted = http::metric(
        gateway(&cluster.status().await.unwrap().members[0]).unwrap(),
        "millrace_cache_missed_tokens_total",
        "evicted",
    )
    .await;
    assert_eq!(counted.ok(), miss["tokens"]["evicted"].as_f64());
    let table = cluster.millctl(&["cache", "report"]).await.stdout;
    assert!(["PREDICTED HIT RATE", "evicted", "1/2", "default"].iter().all(|word| table.contains(word)), "{table}");
}

#[tokio::test(flavor = "multi_thread")]
async fn diagnostics_work_through_any_gateway_and_tell_no_tenant_of_another() {
    let model = tiny_chat_model();
    let cluster = start(&model, 3).await;
    let gateways: Vec<_> = cluster.status().await.unwrap().members.iter().filter_map(gateway).collect();
    let first = post(gateways[0], MESSAGES, &conversation("a", 1)).await;
    let compared = |mut body: Value| {
        body["diagnostics"] = json!({"previous_message_id": first["id"]});
        body
    };
    assert_eq!(post(gateways[1], MESSAGES, &compared(conversation("a", 2))).await.get("diagnostics"), Some(&Value::Null));
    let mut changed = compared(conversation("b", 2));
    (changed["stream"], changed["max_tokens"]) = (json!(true), json!(2));
    let stream = http::send(gateways[2], "POST", MESSAGES, changed.to_string()).await.unwrap();
    assert!(stream.text.contains(r#""cache_miss_reason":{"type":"system_changed","cache_missed_input_tokens":"#));

    let input = json!({"model": MODEL, "instructions": "i".repeat(60), "input": "q".repeat(60), "max_output_tokens": 16});
    let earlier = post(gateways[0], "/v1/responses", &input).await;
    assert_eq!(post(gateways[1], "/v1/responses/input_tokens", &input).await["input_tokens"], earlier["usage"]["input_tokens"]);
    for (text, expected) in [("q", "cache_hit"), ("z", "cache_miss")] {
        let mut body = input.clone();
        (body["input"], body["prompt_cache_options"]) = (json!(text.repeat(60)), json!({"comparison_response_id": earlier["id"]}));
        assert_eq!(post(gateways[2], "/v1/responses", &body).await["prompt_cache_diagnostics"]["type"], expected);
    }

    let key = cluster.tenant("acme").await;
    let other = eventually("the gateway knows the key", WAIT_MAX, async || {
        let reply =
            http::post_with(gateways[0], MESSAGES, compared(conversation("a", 2)).to_string(), Some(http::bearer(&key))).await?;
        Some(reply.json()).filter(|reply| reply["id"].is_string()).ok_or_else(|| "refused".to_owned())
    })
    .await;
    assert_eq!(other["diagnostics"]["cache_miss_reason"]["type"], "previous_message_not_found");
    assert_eq!(miss_of(&cluster, &other).await["tokens"].as_object().unwrap().keys().collect::<Vec<_>>(), ["new"]);
    let own = http::get_with(gateways[0], "/ui/cache", Some(http::bearer(&key))).await.unwrap().ok();
    assert!(
        own["models"][0]["requests"] == 1 && own["models"][0]["curve"].is_null() && own["tenants"].as_array().unwrap().len() == 1,
        "{own}"
    );
    assert_eq!(cluster.ctl("cache report").await["models"][0]["requests"], 7);

    for (method, path, name) in
        [("POST", "/v1/responses/compact", "Compaction"), ("GET", "/v1/responses", "WebSocket"), ("POST", "/pooling", "/pooling")]
    {
        let error = http::send(gateways[0], method, path, "").await.unwrap().json();
        assert!(error["error"]["message"].as_str().unwrap().starts_with(name), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recording_has_no_text_and_millload_reads_it() {
    let model = tiny_chat_model();
    let cluster = start(&model, 3).await;
    let gateways: Vec<_> = cluster.status().await.unwrap().members.iter().filter_map(gateway).collect();
    post(gateways[0], MESSAGES, &conversation("u", 1)).await;
    let path = cluster.scratch().join("trace.jsonl");
    let words = format!("cache record {}", path.display());
    let launch = millrace_e2e::launch::Launch::new("millctl").words(&words).flag("--dir", cluster.dir());
    let mut recorder = launch.spawn(cluster.scratch().join("recorder.log")).unwrap();
    eventually("the file exists", WAIT_MAX, async || std::fs::metadata(&path).map_err(|error| error.to_string())).await;
    for (at, system) in gateways.iter().zip(["a", "a", "b"]) {
        post(*at, MESSAGES, &conversation(system, 1)).await;
    }
    let rows = eventually("three rows", WAIT_MAX, async || {
        let text = std::fs::read_to_string(&path).unwrap();
        let rows: Vec<Value> = text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
        if rows.len() == 3 { Ok(rows) } else { Err(text) }
    })
    .await;
    assert_eq!(recorder.stop("INT").await.code, Some(0));
    assert_eq!(rows[0].as_object().unwrap().keys().collect::<Vec<_>>(), ["timestamp", "input_length", "output_length", "hash_ids"]);
    assert_eq!(rows.iter().map(|row| row["hash_ids"].to_string()).collect::<std::collections::BTreeSet<_>>().len(), 2);
    let plan = millrace_e2e::launch::Launch::new("millload").words("plan").flag("-o", cluster.scratch().join("plan.jsonl"));
    let planned = plan.words(&format!("trace {}", path.display())).run().await;
    assert_eq!(planned.code, Some(0), "{}", planned.stderr);
    assert!(cluster.millctl(&words.split(' ').collect::<Vec<_>>()).await.stderr.contains("exists already"));
}
