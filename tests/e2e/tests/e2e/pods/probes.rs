//! `/livez`, `/readyz` and `/metrics`.

use millrace_e2e::asked::Asked;
use millrace_e2e::parts::{Parts, Plan};
use millrace_e2e::{WAIT_MAX, eventually, http, process, tiny_model};
use tokio::net::TcpStream;

use super::harness::{Client, Site, assert_serves, completion, finish, status};

#[tokio::test]
async fn ci_readiness_follows_the_node() {
    let site = Site::new(1).await;
    let (proxy, node) = (site.proxy(""), site.node("--checksum-engine 20000"));
    node.unready("not joined").await;
    proxy.unready("no gateway is ready").await;
    assert_eq!((status(proxy.api, "/livez").await, status(proxy.api, "/readyz").await), (200, 503));

    let coordinator = site.coordinator(1, "");
    for pod in [&node, &coordinator, &proxy] {
        pod.ready().await;
    }
    assert_serves(proxy.api).await;
    proxy.metric("millrace_proxy_responses_total{status=\"200\"}", |count| count == 1.0).await;
    coordinator.metric("millrace_requests_total", |count| count == 1.0).await;

    let mut client = Client::over(TcpStream::connect(proxy.api).await.unwrap()).await;
    let stream = client.stream(400).await;
    node.signal("TERM");
    node.unready("draining").await;
    drop(stream);
    node.exits(0).await;
    coordinator.unready("no usable node").await;
    proxy.unready("no gateway is ready").await;
}

#[tokio::test]
async fn autoscaling_gauges_rise_with_load_and_return_to_zero() {
    let site = Site::new(1).await;
    let (coordinator, node) = (site.coordinator(1, ""), site.node("--checksum-engine 50000 --kv-blocks 12"));
    coordinator.ready().await;
    let request = tokio::spawn(http::send(coordinator.api, "POST", "/v1/completions", completion(2).to_string()));
    node.metric("millrace_node_queued_tokens", |tokens| tokens == 40.0).await;
    node.metric("millrace_node_kv_cache_usage_ratio", |ratio| ratio == 0.25).await;
    assert_eq!(request.await.unwrap().unwrap().status, 200);
    node.metric("millrace_node_queued_tokens", |tokens| tokens == 0.0).await;
    node.metric("millrace_node_kv_cache_usage_ratio", |ratio| ratio == 0.0).await;
    assert_eq!(http::metric(node.health, "millrace_node_blocks", "evictable").await, Ok(2.0));
}

#[tokio::test]
async fn a_restarted_coordinator_waits_for_a_leader_unless_the_quorum_is_lost() {
    let site = Site::new(3).await;
    let ([a, b, c], _node) = ([1, 2, 3].map(|id| site.coordinator(id, "")), site.node("--checksum-engine 0"));
    a.ready().await;
    c.ready().await;
    c.kill().await;
    assert_serves(a.api).await;
    a.metric("millrace_index_locations", |blocks| blocks == 2.0).await;
    [&a, &b].iter().for_each(|pod| pod.signal("STOP"));
    let c = site.coordinator(3, "");
    c.logged("node linked").await;
    c.unready("not caught up").await;
    [&a, &b].iter().for_each(|pod| pod.signal("CONT"));
    c.ready().await;
    assert_eq!(http::metric(c.health, "millrace_index_locations", "").await, Ok(2.0));

    tokio::join!(a.kill(), b.kill(), c.kill());
    let alone = site.coordinator(3, "");
    alone.ready().await;
    assert_serves(alone.api).await;
}

#[tokio::test]
async fn a_stream_fails_over_to_a_gateway_without_a_quorum() {
    let site = Site::new(3).await;
    let ([a, b, c], node) = ([1, 2, 3].map(|id| site.coordinator(id, "")), site.node("--checksum-engine 10000"));
    let proxy = site.proxy("");
    proxy.metric("millrace_proxy_gateways_ready", |count| count == 3.0).await;
    let mut client = Client::over(TcpStream::connect(proxy.api).await.unwrap()).await;
    // The first request goes to the lowest address.
    let stream = client.stream(200).await;
    tokio::join!(a.kill(), b.kill());
    proxy.logged(r#""stale":true"#).await;
    finish(stream).await;
    proxy.metric("millrace_proxy_streams_resumed_total", |count| count >= 1.0).await;
    for pod in [&c, &node, &proxy] {
        pod.ready().await;
    }
    assert_serves(proxy.api).await;
}

#[tokio::test]
async fn doctor_reports_a_lost_quorum_and_a_gateway_that_serves() {
    let plan = Plan { model: tiny_model(), checksum_us: Some((0, 0)), kv_blocks: 64, step_tokens: 256 };
    let mut parts = Parts::start(&plan).await.unwrap();
    let doctor = async |parts: &Parts, words: &[&str]| {
        let report = process::run("millctl", &["doctor", "--dir", parts.dir().to_str().unwrap()], WAIT_MAX).await.stdout;
        if words.iter().all(|word| report.contains(word)) { Ok(()) } else { Err(report) }
    };
    eventually("all serve", WAIT_MAX, async || doctor(&parts, &["3 take requests"]).await).await;
    parts.kill(0).await.unwrap();
    parts.kill(1).await.unwrap();
    eventually("one serves", WAIT_MAX, async || doctor(&parts, &["there is none", "1 takes requests"]).await).await;
}

#[tokio::test]
async fn the_proxy_leaves_gateways_that_are_cut_off_from_their_nodes() {
    let plan = Plan { model: tiny_model(), checksum_us: Some((0, 10_000)), kv_blocks: 256, step_tokens: 256 };
    let parts = Parts::start(&plan).await.unwrap();
    let mut body = completion(150);
    (body["model"], body["stream"], body["return_token_ids"]) = (parts.model.as_str().into(), true.into(), true.into());
    let asked = Asked::undisturbed(parts.http, "/v1/completions", vec![body; 3]).await;
    let (begun, running): (Vec<_>, Vec<_>) = (0..3).map(|n| asked.start(n, "cut", 5)).unzip();
    futures_util::future::try_join_all(begun).await.unwrap();
    // The third gateway keeps its nodes but has no quorum.
    parts.relays.set(|weather| weather.cut = vec![0, 1]);
    asked.same("two gateways are cut off", running).await;
}
