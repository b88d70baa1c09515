//! Every cache miss is explained, on whichever gateway a request arrives.

#[path = "misses/changes.rs"]
mod changes;

use std::net::SocketAddr;

use millrace_e2e::cluster::{Cluster, Plan, gateway};
use millrace_e2e::launch::Launch;
use millrace_e2e::{WAIT_MAX, eventually, http};
use serde_json::{Value, json};

use crate::fixtures::tiny_chat_model;

const MODEL: &str = "m";
const CHAT: &str = "/v1/chat/completions";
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
    assert_eq!(miss["reasons"][0]["cause"], "deleted");
    let shown = cluster.millctl(&["requests", "show", again["id"].as_str().unwrap()]).await.stdout;
    assert!(shown.contains("tokens were evicted from memory on decode-1 by an operator"), "{shown}");

    let report = cluster.ctl("cache report").await;
    let all = &report["models"][0];
    let missed = all["missed_tokens"].as_object().unwrap().values().filter_map(Value::as_u64).sum::<u64>();
    assert_eq!(
        (&all["requests"], all["cached_tokens"].as_u64().map(|cached| cached + missed)),
        (&json!(4), all["prompt_tokens"].as_u64())
    );
    assert_eq!([&all["missed_tokens"]["deleted"], &all["missed_tokens"]["evicted"]], [&miss["tokens"]["evicted"], &json!(0)]);
    assert!(all["curve"][4]["factor"] == 1.0 && all["curve"][4]["tokens"] == 512 * 16, "{all}");
    let larger_gains = all["hit_rate_max"].as_f64().unwrap() - all["hit_rate"].as_f64().unwrap();
    assert!(larger_gains.abs() < 0.01, "no size helps against a deletion: {all}");
    assert_eq!((&all["advice"], &all["warnings"][0]["kind"]), (&json!([]), &json!("few_requests")));
    assert_eq!(report["tenants"][0]["cached_tokens"], all["tiers"]["memory"]["cached_tokens"]);
    let counted = http::metric(
        gateway(&cluster.status().await.unwrap().members[0]).unwrap(),
        "millrace_cache_missed_tokens_total",
        "deleted",
    )
    .await;
    assert_eq!(counted.ok(), miss["tokens"]["evicted"].as_f64());
    let table = cluster.millctl(&["cache", "report"]).await.stdout;
    assert!(["PREDICTED HIT RATE", "deleted", "1/2", "default", "No advice"].iter().all(|word| table.contains(word)), "{table}");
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

    for (method, path, name) in [("GET", "/v1/responses", "WebSocket"), ("POST", "/pooling", "/pooling")] {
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
    let launch = Launch::new("millctl").words(&words).flag("--dir", cluster.dir());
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
    let fields = ["timestamp", "input_length", "output_length", "hash_ids", "cached_tokens", "fine_blocks", "duration_ms"];
    assert_eq!(rows[0].as_object().unwrap().keys().collect::<Vec<_>>(), fields);
    assert_eq!(rows.iter().map(|row| row["hash_ids"].to_string()).collect::<std::collections::BTreeSet<_>>().len(), 2);
    let plan = Launch::new("millload").words("plan").flag("-o", cluster.scratch().join("plan.jsonl"));
    let planned = plan.words(&format!("trace {}", path.display())).run().await;
    assert_eq!(planned.code, Some(0), "{}", planned.stderr);
    assert!(cluster.millctl(&words.split(' ').collect::<Vec<_>>()).await.stderr.contains("exists already"));
}

/// A model that takes 4,096 tokens. Each byte is a token.
fn long_chat_model() -> tempfile::TempDir {
    let model = tiny_chat_model();
    let path = model.path().join("config.json");
    let mut config: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    config["max_position_embeddings"] = json!(4096);
    std::fs::write(path, config.to_string()).unwrap();
    model
}

/// A message of so many bytes, which differs from other messages at its start.
fn message(role: &str, name: usize, bytes: usize) -> Value {
    json!({"role": role, "content": format!("{name} ").repeat(bytes)[..bytes]})
}

/// Thirty chats behind one system prompt.
fn chats(system_bytes: usize) -> Vec<Vec<Value>> {
    (0..30).map(|chat| vec![message("system", system_bytes, system_bytes), message("user", chat, 40)]).collect()
}

/// Three conversations of ten turns, which take turns.
fn conversations() -> Vec<Vec<Value>> {
    let mut histories: Vec<Vec<Value>> = (0..3).map(|name| vec![message("system", name, 230)]).collect();
    let mut chats = Vec::new();
    for turn in 0..30 {
        let history = &mut histories[turn % 3];
        history.push(message("user", turn, 60));
        chats.push(history.clone());
        history.push(message("assistant", turn, 30));
    }
    chats
}

/// Records `chats` into `path`, and returns their hit rate.
async fn record(cluster: &Cluster, chats: &[Vec<Value>], path: &std::path::Path) -> f64 {
    let launch = Launch::new("millctl").words("cache record --duration 1h").args([path]).flag("--dir", cluster.dir());
    let mut recorder = launch.spawn(path.with_extension("log")).unwrap();
    recorder.logged("recording;").await;
    let mut prompt_tokens = 0.0;
    let mut cached_tokens = 0.0;
    for messages in chats {
        let reply = post(cluster.http, CHAT, &json!({"model": MODEL, "messages": messages, "max_tokens": 20})).await;
        prompt_tokens += reply["usage"]["prompt_tokens"].as_f64().unwrap();
        cached_tokens += reply["usage"]["prompt_tokens_details"]["cached_tokens"].as_f64().unwrap();
    }
    eventually("a row for each chat", WAIT_MAX, async || {
        let rows = std::fs::read_to_string(path).unwrap().lines().count();
        if rows == chats.len() { Ok(()) } else { Err(format!("{rows} rows")) }
    })
    .await;
    assert_eq!(recorder.stop("INT").await.code, Some(0));
    cached_tokens / prompt_tokens
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recording_of_short_chats_simulates_their_hit_rate() {
    let model = long_chat_model();
    let cluster = start(&model, 1).await;
    for (name, chats) in [("short", chats(370)), ("longer", chats(872)), ("conversations", conversations())] {
        let path = cluster.scratch().join(name);
        let live = record(&cluster, &chats, &path).await;
        // The mock engine is far faster than the simulated GPU. At the recorded times, a chat would not wait for the one before.
        let simulate = Launch::new("millload").words("simulate --max-concurrency 1 -o results").args([&path]);
        let ended = simulate.in_dir(cluster.scratch()).run().await;
        assert_eq!(ended.code, Some(0), "{}", ended.stderr);
        let results = std::fs::read_to_string(cluster.scratch().join("results/requests.jsonl")).unwrap();
        let records: Vec<Value> = results.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let sum = |field: &str| records.iter().map(|record| record[field].as_f64().unwrap()).sum::<f64>();
        let simulated = sum("cached_tokens") / sum("prompt_tokens");
        println!(
            "{name}: {:.0} tokens a request, hit rate {live:.3} live and {simulated:.3} simulated",
            sum("prompt_tokens") / 30.0
        );
        assert!(live > 0.8 && (live - simulated).abs() < 0.05, "{name}: {live} live, {simulated} simulated");
        // Other programs read the file as a Mooncake trace.
        for line in std::fs::read_to_string(&path).unwrap().lines() {
            let row: Value = serde_json::from_str(line).unwrap();
            assert_eq!(row["hash_ids"].as_array().unwrap().len() as u64, row["input_length"].as_u64().unwrap().div_ceil(512));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ci_a_lookup_reads_a_body_as_its_route_does() {
    let model = long_chat_model();
    let cluster = Cluster::start_with(
        Plan { model: model.path().into(), coordinators: 1, prefill: 0, decode: 1, kv_blocks: 64, ..Plan::checksum(0) },
        &["--model-name", MODEL],
    )
    .await;
    let file = cluster.scratch().join("body.json");
    let lookup = async |body: &Value, flags: &[&str]| {
        std::fs::write(&file, body.to_string()).unwrap();
        cluster.millctl(&[&["cache", "lookup", "--request", file.to_str().unwrap()], flags].concat()).await
    };
    let question = message("user", 1, 20);
    let begun = json!([question, message("assistant", 2, 5)]);
    let document = json!({"type": "document", "source": {"type": "text", "media_type": "text/plain", "data": "a page"}});
    let tool = json!({"type": "function", "function": {"name": "find", "parameters": {"type": "object"}}});
    let long_input: Vec<Value> = (0..9).map(|turn| message(["user", "assistant"][turn % 2], turn, 200)).collect();
    let cases = [
        (MESSAGES, "messages", false, json!({"messages": begun})),
        (MESSAGES, "messages", false, json!({"messages": [{"role": "user", "content": [document]}]})),
        (MESSAGES, "messages", false, json!({"system": "s", "messages": [question]})),
        (CHAT, "chat", false, json!({"messages": [question], "tools": [tool], "thinking": {"type": "enabled"}})),
        (CHAT, "chat", false, json!({"messages": begun, "seed": 1})),
        (CHAT, "chat", true, json!({"messages": [question], "thinking": true})),
        ("/v1/completions", "completions", false, json!({"prompt": "Once"})),
        ("/v1/responses", "responses", false, json!({"input": long_input, "truncation": "auto", "max_output_tokens": 16})),
    ];
    for (route, api, is_second_try, mut body) in cases {
        body["model"] = json!(MODEL);
        body["max_tokens"] = json!(1);
        let found = lookup(&body, &["-o", "json"]).await.json();
        let usage = post(cluster.http, route, &body).await["usage"].take();
        let count = |name: &str| usage[name].as_u64().unwrap_or(0);
        let tokens = ["prompt_tokens", "input_tokens", "cache_read_input_tokens", "cache_creation_input_tokens"].map(count);
        assert_eq!((&found["api"], &found["prompt_tokens"]), (&json!(api), &json!(tokens.iter().sum::<u64>())), "{body}");
        assert_eq!(found["refused"].is_object(), is_second_try, "{found}");
    }

    let ambiguous = json!({"model": MODEL, "messages": begun, "max_tokens": 1});
    assert!(lookup(&ambiguous, &[]).await.stdout.contains("assumed the messages API"));
    let as_chat = lookup(&ambiguous, &["--api", "chat", "-o", "json"]).await.json();
    assert_eq!(as_chat["prompt_tokens"], post(cluster.http, CHAT, &ambiguous).await["usage"]["prompt_tokens"]);
    let piped = Launch::new("millctl").words("cache lookup --api chat -o json --request @-").flag("--dir", cluster.dir());
    assert_eq!(piped.run_with(&ambiguous.to_string(), WAIT_MAX).await.json()["prompt_tokens"], as_chat["prompt_tokens"]);

    for (body, flags, code, cause) in [
        (json!({"messages": [question]}), &["--api", "messages"][..], 2, "the messages API refuses it: max_tokens"),
        (json!({"messages": 5}), &[], 2, "so does the messages API"),
        (json!({"system": "s".repeat(5000), "messages": [question], "max_tokens": 1}), &[], 2, "the messages API refuses it"),
        (json!({"prompt": "p".repeat(17 << 20)}), &[], 1, "at most 8388608"),
    ] {
        let ended = lookup(&body, flags).await;
        assert!(ended.code == Some(code) && ended.stderr.contains(cause), "{ended:?}");
    }
    let absent = cluster.millctl(&["cache", "lookup", "--request", "absent.json"]).await;
    assert!(absent.stderr.contains("neither JSON nor the name of a file"), "{absent:?}");
}
