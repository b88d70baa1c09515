//! A node with the CUDA decoder, on the CPU, whose device pool holds only the longest request.

use futures_util::future::join_all;
use millrace_e2e::golden::{Row, read};
use millrace_e2e::http;
use serde_json::json;

use super::harness::{Pod, Site};

/// Checks the answer, and returns the cached tokens.
async fn ask(gateway: &Pod, row: &Row) -> u64 {
    let body = json!({"model": "m", "prompt": row.prompt_ids, "temperature": 0, "max_tokens": row.output_ids.len(),
        "ignore_eos": true, "return_token_ids": true});
    let answer = http::send(gateway.api, "POST", "/v1/completions", body.to_string()).await.unwrap().ok();
    row.check(&serde_json::from_value::<Vec<u32>>(answer["choices"][0]["token_ids"].clone()).unwrap()).unwrap();
    answer["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn host_memory_caches_what_the_device_has_no_room_for() {
    let site = Site::new(1).await;
    let rows = read(&site.model.join("golden.jsonl"));
    let blocks = rows.iter().map(|row| (row.prompt_ids.len() + row.output_ids.len()).div_ceil(16)).max().unwrap();
    let gateway = site.coordinator(1, "--dtype f32");
    let node = site.node(&format!("--dtype f32 --libtorch-decoder --kv-blocks {blocks} --kv-host-size 4MiB"));
    node.ready().await;
    gateway.ready().await;
    node.logged("warmed up").await;
    node.metric("millrace_node_device_blocks", |value| value == blocks as f64).await;
    node.metric("millrace_node_blocks", |value| value == blocks as f64).await;
    node.metric("millrace_node_host_blocks", |value| value > 4.0 * blocks as f64).await;
    join_all(rows.iter().map(|row| ask(&gateway, row))).await;
    let cached = join_all(rows.iter().map(|row| ask(&gateway, row))).await;
    let whole_blocks: Vec<u64> = rows.iter().map(|row| (row.prompt_ids.len() as u64 - 1) / 16 * 16).collect();
    assert_eq!(cached, whole_blocks);
    assert!(cached.iter().sum::<u64>() > 16 * blocks as u64, "more is cached than the device holds");
    node.metric("millrace_node_host_hit_tokens_total", |tokens| tokens > 0.0).await;
    node.metric("millrace_node_device_active_blocks", |active| active == 0.0).await;
    node.metric("millrace_node_preemptions_total", |preemptions| preemptions == 0.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sizes_that_cannot_hold_are_refused() {
    let site = Site::new(1).await;
    site.node("--kv-host-size 1GiB").fails(1, &["--kv-host-size needs --device cuda:N"]).await;
    site.node("--libtorch-decoder --kv-blocks 1000 --kv-host-size 64KiB").fails(1, &["--kv-host-size", "at least"]).await;
}
