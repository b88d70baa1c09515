//! Scale from zero, behind the failover proxy.

use millrace_e2e::http::{self, Reply};
use millrace_e2e::stream::{End, complete};
use millrace_e2e::{WAIT_MAX, eventually, prompt, tiny_model};
use serde_json::json;

use crate::e2e::fleet::Fleet;

const RECOMMENDED: (&str, &str) = ("millrace_pool_recommended_nodes", "pool=\"decode-m\"");
const HELD: (&str, &str) = ("millrace_model_held_requests", "model=\"m\"");

#[tokio::test(flavor = "multi_thread")]
async fn ci_a_model_without_nodes_is_listed_reports_its_demand_and_holds_requests() {
    let (mut fleet, path) = (Fleet::new(1).await, tiny_model().display().to_string());
    // Without the weights, the coordinator cannot even bind a request to a fingerprint.
    let bare = fleet.bed.path("bare");
    std::fs::create_dir(&bare).unwrap();
    std::fs::copy(tiny_model().join("config.json"), bare.join("config.json")).unwrap();
    let flags = ["--route=auto", "--scale-from-zero-timeout=600", "--scale-to-zero-after=1"];
    fleet.coordinator(1, &[&flags[..], &[&format!("--serve=m={}", bare.display())]].concat()).await;
    let proxy = fleet.proxy;
    for at in [fleet.gateways[0], proxy] {
        let is_ready = async || http::send(at, "GET", "/readyz", "").await.and_then(|reply| status(&reply, 200));
        eventually("it is ready without nodes", WAIT_MAX, is_ready).await;
    }
    assert_eq!(http::send(proxy, "GET", "/v1/models", "").await.unwrap().ok()["data"][0]["id"], "m");
    fleet.metric(1, RECOMMENDED, 0).await;

    let body = json!({"model": "m", "prompt": prompt(0, 20), "max_tokens": 5, "ignore_eos": true, "return_token_ids": true, "stream": true});
    let limit = Some(("x-millrace-ttft-ms", "200".into()));
    let late = http::post_with(proxy, "/v1/completions", body.to_string(), limit).await.unwrap();
    assert_eq!((status(&late, 504), &late.error().unwrap()["code"]), (Ok(()), &json!("no_nodes")));

    let ask = || {
        let body = body.clone();
        tokio::spawn(async move { complete(proxy, "/v1/completions", &body).await })
    };
    for node in ["decode-1", "decode-2"] {
        let (held, leaves) = (ask(), ask());
        fleet.metric(1, HELD, 2).await;
        leaves.abort();
        fleet.metric(1, HELD, 1).await;
        fleet.metric(1, RECOMMENDED, 1).await;
        fleet.node(node, ("m", &path), &["--checksum-engine=0"]);
        let answer = held.await.unwrap();
        assert_eq!((answer.end, answer.ids.len()), (End::Whole, 5));
        fleet.metric(1, HELD, 0).await;
        fleet.metric(1, RECOMMENDED, 0).await;
        fleet.stop(node, "TERM").await;
        fleet.usable(1, "m", 0).await;
    }
}

fn status(reply: &Reply, expected: u16) -> Result<(), String> {
    if reply.status == expected { Ok(()) } else { Err(format!("{reply:?}")) }
}
