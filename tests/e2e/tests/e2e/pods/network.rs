//! `--no-kv-fragments`, and the metrics of data connections.

use millrace_e2e::{http, prompt};
use serde_json::json;

use super::harness::Site;

#[tokio::test]
async fn a_node_without_fragments_fetches_from_one_with_them_and_both_count_packets() {
    let site = Site::new(1).await;
    let (coordinator, first) = (site.coordinator(1, ""), site.node("--checksum-engine 200"));
    coordinator.ready().await;
    let body = json!({"model": "m", "prompt": prompt(1, 161), "max_tokens": 1, "prompt_cache_retention": "24h"});
    let answer = http::send(coordinator.api, "POST", "/v1/completions", body.to_string()).await.unwrap().ok();
    assert_eq!(answer["usage"]["prompt_tokens"], 161);
    let second = site.node_named("d-2", 11, "--checksum-engine 200 --no-kv-fragments");
    second.ready().await;
    assert_eq!(site.millctl("nodes drain d").await.0, 0);
    first.metric("millrace_node_fetch_served_blocks_total", |blocks| blocks == 10.0).await;
    for node in [&first, &second] {
        node.metric("millrace_node_kv_sent_packets_total", |packets| packets > 0.0).await;
        // Loopback carries any size, and the second node takes packets just too small to be fragmented.
        node.metric("millrace_node_kv_path_mtu_bytes", |bytes| bytes == 8723.0).await;
    }
    let text = http::send(first.health, "GET", "/metrics", "").await.unwrap().text;
    assert!(text.contains("\nmillrace_node_kv_lost_packets_total{") && text.contains("peer=\"d-2\""), "{text}");
}
