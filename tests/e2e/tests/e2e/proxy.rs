//! `millproxy` as its own process in front of a cluster.
#![allow(clippy::unwrap_used)]

use millrace_e2e::launch::Launch;
use millrace_e2e::parts::{Parts, Plan};
use millrace_e2e::{WAIT_MAX, process, tiny_model};
use serde_json::Value;

mod quick {
    use super::*;

    #[tokio::test]
    async fn streams_survive_a_killed_gateway_and_finish_after_sigterm() {
        let plan = Plan { model: tiny_model(), checksum_us: Some((100, 8000)), kv_blocks: 256, step_tokens: 64 };
        let mut parts = Parts::start(&plan).await.unwrap();
        let gateways: Vec<String> =
            parts.whole(WAIT_MAX).await.unwrap().members.into_iter().filter_map(|member| member.http).collect();
        let launch = Launch::new("millproxy").words("--listen 127.0.0.1:0").flag("--gateways", gateways.join(","));
        let mut proxy = launch.spawn(parts.dir().join("proxy.log")).unwrap();
        let ready: Value = serde_json::from_str(&proxy.ready().await).unwrap();
        let asked = crate::e2e::upgrade::streams(&parts, ready["http"].as_str().unwrap().parse().unwrap()).await;

        // Round robin puts two of the six streams on each gateway.
        let (started, running): (Vec<_>, Vec<_>) = (0..asked.bodies.len()).map(|n| asked.start(n, "killed", 2)).unzip();
        futures_util::future::try_join_all(started).await.unwrap();
        parts.kill(parts.find("coordinator-1").unwrap()).await.unwrap();
        proxy.signal("TERM");
        asked.same("a killed gateway", running).await;
        proxy.exit().await.ok();
    }

    #[tokio::test]
    async fn a_bad_gateway_address_is_a_usage_error() {
        for address in ["localhost", ":80", "localhost:99999", "https://localhost:80", "localhost:80/v1"] {
            let ended = process::run("millproxy", &["--gateways", address], WAIT_MAX).await;
            assert!(ended.code == Some(2) && ended.stderr.contains("expected HOST:PORT"), "{address}: {ended:?}");
        }
    }
}
