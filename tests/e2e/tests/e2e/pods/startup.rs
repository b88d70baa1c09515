//! Loading, the size of the KV pool, and fatal errors as JSON.

use millrace_e2e::real_model;

use super::harness::{Site, assert_serves};

#[tokio::test]
async fn a_node_is_live_while_it_loads_and_stops_on_sigterm() {
    let mut site = Site::new(1).await;
    site.model = real_model();
    let node = site.node("");
    node.unready("loading the model").await;
    node.signal("TERM");
    node.exits(143).await;
}

#[tokio::test]
async fn the_pool_has_the_requested_size() {
    // A block of the tiny model has 6 KiB in bf16.
    for (flags, blocks) in
        [("", 2048.0), ("--kv-blocks 50", 50.0), ("--kv-cache-size 1MiB", 170.0), ("--kv-cache-size 18Mi", 3072.0)]
    {
        let site = Site::new(1).await;
        let (coordinator, node) = (site.coordinator(1, ""), site.node(&format!("--libtorch-above never {flags}")));
        coordinator.ready().await;
        for pod in [&node, &coordinator] {
            pod.metric("millrace_node_blocks", |total| total == blocks).await;
        }
        assert_serves(coordinator.api).await;
    }
}

#[tokio::test]
async fn a_pool_that_cannot_fit_is_refused_with_the_figures() {
    let site = Site::new(1).await;
    let figures = ["not enough memory", "weights (290.4 KiB)", "KV pool (1.1 PiB", "blocks fit"];
    site.node("--kv-cache-size 1PiB").fails(1, &figures).await;
    site.node("--kv-cache-size 512").fails(1, &["--kv-cache-size 512 B", "6.0 KiB each"]).await;
}

#[tokio::test]
async fn fatal_errors_are_json_and_name_the_cause() {
    let mut site = Site::new(1).await;
    site.coordinator(2, "").fails(2, &["--id 2"]).await;
    site.coordinator(1, "--api-key-file absent").fails(1, &["--api-key-file absent", "No such file"]).await;
    site.write("empty", "");
    site.proxy("--tls-cert empty --tls-key empty").fails(1, &["--tls-cert empty", "no PEM certificate"]).await;
    site.model = "absent-model".into();
    site.coordinator(1, "").fails(1, &["absent-model"]).await;
    site.node("").fails(1, &["absent-model"]).await;
}
