//! Nodes of one model that differ in vision, adapter rank or context length, and adapters that cannot be computed with.

use std::path::Path;

use data_encoding::BASE64;
use futures_util::future::join_all;
use millrace_e2e::golden::{Row, read};
use millrace_e2e::http::{self, Reply};
use millrace_e2e::tiny_model;
use serde_json::{Value, from_value, json};

use crate::e2e::fleet::Fleet;
use crate::fixtures::data;

async fn fleet(model: &Path) -> Fleet {
    Fleet::serving([("m", model.into())], &["--route=round-robin"]).await
}

/// Starts `decode-NUMBER`, the nodes being numbered from 1.
async fn add_node(fleet: &mut Fleet, number: u8, model: &Path, flags: &[&str]) {
    fleet.node(&format!("decode-{number}"), ("m", model.to_str().unwrap()), flags);
    fleet.usable(1, "m", number).await;
}

async fn complete(fleet: &Fleet, model: &str, row: &Row, more: Value) -> Reply {
    let mut body = json!({"model": model, "prompt": row.prompt_ids, "temperature": 0, "max_tokens": row.output_ids.len(),
        "ignore_eos": true, "return_token_ids": true, "millrace_timings": true});
    body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    http::send(fleet.proxy, "POST", "/v1/completions", body.to_string()).await.unwrap()
}

/// Checks the tokens, and returns the timings.
async fn answer(fleet: &Fleet, model: &str, row: &Row) -> Value {
    let mut answer = complete(fleet, model, row, json!({})).await.ok();
    assert_eq!(row.check(&from_value::<Vec<u32>>(answer["choices"][0]["token_ids"].take()).unwrap()), Ok(()));
    answer["millrace"].take()
}

async fn assert_doctor_says(fleet: &Fleet, words: &str) {
    let said = fleet.millctl("doctor").await.stdout;
    assert!(said.contains(words), "{said}");
}

/// Checks that `route explain` with these flags rules out `decode-1` by `filter`, and chooses `decode-2`.
async fn assert_explained(fleet: &Fleet, flags: &str, filter: &str) -> Value {
    let explained = fleet.json(&format!("route explain {flags}")).await;
    let filters = [&explained["nodes"][0]["filter"], &explained["nodes"][1]["filter"]];
    assert_eq!(filters, [&json!(filter), &Value::Null], "{explained}");
    assert_eq!(explained["prefill"], "decode-2");
    let table = fleet.millctl(&format!("route explain {flags}")).await.stdout;
    let reason = explained["nodes"][0]["reason"].as_str().unwrap();
    assert!(table.lines().any(|line| line.starts_with("decode-1") && line.contains(filter) && line.contains(reason)), "{table}");
    explained
}

fn tokens_flag(row: &Row) -> String {
    format!("--tokens {}", Vec::from_iter(row.prompt_ids.iter().map(ToString::to_string)).join(","))
}

/// A copy of an adapter, with its weights multiplied by `factor`.
fn copy_adapter(name: &str, to: &Path, factor: f32) -> String {
    std::fs::create_dir_all(to).unwrap();
    std::fs::copy(data("lora").join(name).join("adapter_config.json"), to.join("adapter_config.json")).unwrap();
    let mut file = std::fs::read(data("lora").join(name).join("adapter_model.safetensors")).unwrap();
    let start = 8 + u64::from_le_bytes(file[..8].try_into().unwrap()) as usize;
    assert!(!String::from_utf8_lossy(&file[..start]).contains("F16"), "the weights are in f32");
    file[start..].as_chunks_mut().0.iter_mut().for_each(|value| *value = (f32::from_le_bytes(*value) * factor).to_le_bytes());
    std::fs::write(to.join("adapter_model.safetensors"), file).unwrap();
    to.display().to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn images_go_only_to_nodes_with_the_encoder() {
    let model = data("vision/gemma3");
    let picture = std::fs::read_dir(data("vision/pictures")).unwrap().map(|file| file.unwrap().path()).min().unwrap();
    let url = format!("data:image/png;base64,{}", BASE64.encode(&std::fs::read(picture).unwrap()));
    let messages = json!([{"role": "user", "content": [{"type": "image_url", "image_url": {"url": url}}]}]);
    let ask = async |fleet: &Fleet, salt: usize| {
        let body =
            json!({"model": "m", "messages": messages, "max_tokens": 2, "cache_salt": salt.to_string(), "millrace_timings": true});
        http::send(fleet.proxy, "POST", "/v1/chat/completions", body.to_string()).await.unwrap()
    };
    let mut fleet = fleet(&model).await;
    add_node(&mut fleet, 1, &model, &["--language-model-only"]).await;
    let refused = ask(&fleet, 0).await;
    assert!(refused.status == 400 && refused.text.contains("no node has its vision encoder"), "{refused:?}");
    add_node(&mut fleet, 2, &model, &[]).await;
    for reply in join_all((0..12).map(|salt| ask(&fleet, salt))).await {
        let timings = reply.ok()["millrace"].take();
        assert_eq!((&timings["decode_node"], &timings["attempts"]), (&json!("decode-2"), &json!(1)));
    }
    let body = fleet.bed.path("body.json");
    std::fs::write(&body, json!({"model": "m", "messages": messages, "max_tokens": 2}).to_string()).unwrap();
    let explained = assert_explained(&fleet, &format!("--request @{}", body.display()), "images").await;
    assert_eq!(explained["prompt_tokens"], ask(&fleet, 0).await.ok()["usage"]["prompt_tokens"]);
    assert_doctor_says(&fleet, "no vision encoder on decode-1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ci_long_sequences_go_or_move_to_nodes_with_a_longer_context() {
    let (model, rows) = (tiny_model(), read(&tiny_model().join("golden.jsonl")));
    let short = &rows[0];
    let long = rows.iter().max_by_key(|row| row.prompt_ids.len()).unwrap();
    let context = short.prompt_ids.len() + 8;
    let mut fleet = fleet(&model).await;
    add_node(&mut fleet, 1, &model, &[&format!("--max-model-len={context}")]).await;
    let refused = complete(&fleet, "m", long, json!({})).await;
    assert!(refused.status == 400 && refused.text.contains(&format!("maximum context length is {context} tokens")), "{refused:?}");
    assert_eq!(http::send(fleet.proxy, "GET", "/v1/models", "").await.unwrap().ok()["data"][0]["max_model_len"], context);
    let refused = fleet.millctl(&format!("route explain {}", tokens_flag(long))).await;
    assert!(refused.code == Some(1) && refused.stderr.contains("no usable node; decode-1 (context): the prompt"), "{refused:?}");
    add_node(&mut fleet, 2, &model, &[]).await;
    let attempts =
        async |row| Vec::from_iter(join_all((0..16).map(|_| answer(&fleet, "m", row))).await.iter().map(|t| t["attempts"].clone()));
    assert_eq!(attempts(long).await, vec![json!(1); 16]);
    assert!(attempts(short).await.contains(&json!(2)), "none began on the node with the short context");
    assert_explained(&fleet, &tokens_flag(long), "context").await;
    assert_doctor_says(&fleet, "a context shorter than").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn adapters_go_to_nodes_that_can_load_them_and_a_bad_one_fails_only_its_requests() {
    let (model, rows) = (tiny_model(), read(&data("lora/patterns/golden.jsonl")));
    let mut fleet = fleet(&model).await;
    let add = |name: &str, path: &str| format!("lora add {name} {path}");
    let wide = add("wide", data("lora/patterns").to_str().unwrap());
    // This node has no copies and no room for any, so it reads an adapter from its directory, which is deleted below.
    let no_copies = format!("--lora-cache-dir={}", fleet.bed.path("copies").display());
    add_node(&mut fleet, 1, &model, &["--max-lora-rank=4", &no_copies, "--lora-cache-size=1KB"]).await;
    let refused = fleet.millctl(&wide).await;
    assert!(
        refused.code != Some(0) && refused.stderr.contains("has rank 8, and no node has a --max-lora-rank above 4"),
        "{refused:?}"
    );

    let huge = copy_adapter("plain", &fleet.bed.path("huge"), 1e21);
    fleet.json(&add("huge", &huge)).await;
    for more in [json!({}), json!({"echo": true, "logprobs": 1}), json!({"temperature": 1})].iter().cycle().take(45) {
        let reply = complete(&fleet, "huge", &rows[3], more.clone()).await;
        assert!(reply.status == 400 && reply.text.contains("not finite"), "{more}: {reply:?}");
    }
    assert_eq!(http::metric(fleet.gateways[0], "millrace_migrations", "").await.unwrap_or(0.0), 0.0);
    let base = read(&model.join("golden.jsonl"));
    drop(join_all(base.iter().map(|row| answer(&fleet, "m", row))).await);

    let gone = copy_adapter("plain", &fleet.bed.path("gone"), 1.0);
    fleet.json(&add("gone", &gone)).await;
    std::fs::remove_dir_all(&gone).unwrap();
    let reply = complete(&fleet, "gone", &rows[0], json!({})).await;
    assert!(reply.status == 503 && reply.text.contains("cannot be loaded") && !reply.text.contains(&gone), "{reply:?}");
    assert_doctor_says(&fleet, "gone cannot be loaded on decode-1").await;

    add_node(&mut fleet, 2, &model, &[]).await;
    fleet.json(&wide).await;
    for is_known in [false, true] {
        for timings in join_all(rows.iter().cycle().take(16).map(|row| answer(&fleet, "wide", row))).await {
            assert!(timings["decode_node"] == "decode-2" && (!is_known || timings["attempts"] == 1), "{timings}");
        }
    }
    assert_explained(&fleet, &format!("--model wide {}", tokens_flag(&rows[0])), "adapter_rank").await;
    assert_doctor_says(&fleet, "a --max-lora-rank below 256 on decode-1").await;
}
