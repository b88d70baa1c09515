//! A stream that loses its gateway keeps its adapter's weights, or ends with an error that says what became of them.

use futures_util::future::join_all;
use millrace_e2e::cluster::{Cluster, Plan, gateway};
use millrace_e2e::http::{self, Header, Response};
use millrace_e2e::{process, repository};
use serde_json::{Value, json};

use crate::fixtures::tiny_chat_model;

const APIS: [&str; 4] = ["/v1/completions", "/v1/chat/completions", "/v1/responses", "/v1/messages"];
const ADAPTER_HEADER: &str = "x-millrace-adapter";
/// Each adapter's name, and the end of its streams' error. `uncovered` is a tenant's own, beside a shared one of its name. `hidden`
/// is a shared one, whose name the tenant then uses.
const CASES: [(&str, Option<&str>); 5] = [
    ("replaced", Some("replaced")),
    ("removed", Some("removed")),
    ("uncovered", Some("replaced")),
    ("hidden", None),
    ("kept", None),
];

/// The tiny model with a tokenizer and a long context.
fn model() -> tempfile::TempDir {
    let dir = tiny_chat_model();
    let path = dir.path().join("config.json");
    let mut config: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    config["max_position_embeddings"] = json!(1 << 16);
    std::fs::write(path, config.to_string()).unwrap();
    dir
}

/// A stream that outlasts the test.
async fn open(cluster: &Cluster, path: &str, model: &str) -> Response {
    let mut body = json!({"model": model, "stream": true, "ignore_eos": true});
    let (input, length) = match path {
        "/v1/completions" => ("prompt", "max_tokens"),
        "/v1/responses" => ("input", "max_output_tokens"),
        _ => ("messages", "max_tokens"),
    };
    body[input] = if input == "messages" { json!([{"role": "user", "content": "a"}]) } else { json!("a") };
    body[length] = json!(60_000);
    let mut response = http::open(cluster.http, "POST", path, body.to_string(), None).await.unwrap();
    let first = response.piece().await;
    assert_eq!(response.status, 200, "{path}: {first:?}");
    response
}

async fn last_event(mut response: Response) -> String {
    let mut text = Vec::new();
    while let Some(piece) = response.piece().await.unwrap() {
        text.extend_from_slice(&piece);
    }
    String::from_utf8(text).unwrap().trim_end().rsplit("\n\n").next().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn ci_a_resumed_stream_keeps_its_adapter_or_fails_by_name_in_every_api() {
    let model = model();
    let plan = Plan { coordinators: 1, prefill: 0, decode: 1, kv_blocks: 8192, ..Plan::of(model.path().into()) };
    let cluster = Cluster::start(plan).await;
    let [old, new] = ["plain", "patterns"].map(|name| repository().join("tests/data/lora").join(name).display().to_string());
    for (name, path, own) in [
        ("replaced", &old, false),
        ("removed", &old, false),
        ("uncovered", &old, true),
        ("uncovered", &new, false),
        ("hidden", &old, false),
    ] {
        cluster.ctl(&format!("lora add {name} {path} {}", if own { "--tenant default" } else { "" })).await;
    }
    cluster.ctl(&format!("lora add kept {old}")).await;
    let streams = join_all(CASES.map(|(name, _)| join_all(APIS.map(|path| open(&cluster, path, name))))).await;
    let digest = streams[0][0].headers[ADAPTER_HEADER].to_str().unwrap().to_owned();
    let read = |streams: Vec<Response>| streams.into_iter().map(|stream| tokio::spawn(last_event(stream))).collect::<Vec<_>>();
    let streams: Vec<_> = streams.into_iter().map(read).collect();
    cluster.ctl(&format!("lora add replaced {new} --replace")).await;
    cluster.ctl("lora remove removed").await;
    cluster.ctl("lora remove uncovered --tenant default").await;
    cluster.ctl(&format!("lora add hidden {new} --tenant default")).await;
    process::kill(cluster.pid("coordinator-1", None).await).await;

    let mut running = Vec::new();
    for (streams, (name, change)) in streams.into_iter().zip(CASES) {
        let Some(change) = change else {
            running.extend(streams);
            continue;
        };
        for (event, path) in join_all(streams).await.into_iter().map(Result::unwrap).zip(APIS) {
            assert!(event.contains("error") && event.contains(&format!("`{name}` was {change}")), "{path}: {event}");
        }
    }
    let has_resumed = |request: &&Value| request["resumed"] == true && request["outcome"] == "running";
    let resumed = |listed: &Value| listed["requests"].as_array().unwrap().iter().filter(has_resumed).count();
    cluster.until("requests list --limit 2048", |listed| resumed(listed) == running.len()).await;
    running.iter().for_each(|stream| stream.abort());

    let at = gateway(&cluster.rests().await.members[0]).unwrap();
    let ask = async |name: &str, pin: Option<Header>| {
        http::post_with(at, APIS[0], json!({"model": name, "prompt": "a", "max_tokens": 1}).to_string(), pin).await.unwrap()
    };
    let pin = Some((ADAPTER_HEADER, digest.clone()));
    assert_eq!(ask("hidden", pin.clone()).await.headers[ADAPTER_HEADER], digest);
    assert_ne!(ask("hidden", None).await.headers[ADAPTER_HEADER], digest);
    let refused = ask("replaced", pin).await;
    assert_eq!((refused.status, &refused.json()["error"]["code"]), (503, &json!("adapter_changed")));
    assert_eq!(ask("kept", Some((ADAPTER_HEADER, "xy".into()))).await.status, 400);
}
