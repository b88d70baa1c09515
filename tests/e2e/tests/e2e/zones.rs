//! Prefill nodes at another site than the coordinators and the decode nodes.

use std::time::Duration;

use millrace_e2e::cluster::{self, Cluster};
use millrace_e2e::matrix::client::Client;
use millrace_e2e::matrix::{Asked, Matrix};
use millrace_e2e::parts::{Parts, Plan, next};
use millrace_e2e::relay::{HANDOVER_WAYS, Way, Weather};
use millrace_e2e::{WAIT_MAX, eventually, process, tiny_model};
use millrace_types::message::Role;
use serde_json::{Value, json};
use tokio::process::Command;

const RTT: Duration = Duration::from_millis(200);

fn in_its_zone(program: &str) -> Command {
    let mut command = Command::new(process::binary(program));
    command.env("MILLRACE_ZONE", if program == "prefill-node" { "east" } else { "west" });
    command
}

async fn ask(parts: &Parts, body: &Value, salt: &str) -> Client {
    let mut body = body.clone();
    body["cache_salt"] = json!(salt);
    Client::start(parts.http, &body).await.unwrap()
}

/// Cuts the link while KV is crossing it.
async fn survives(parts: &Parts, asked: &Asked, salt: &str, cut: impl FnOnce(&mut Weather)) {
    let mut lines = parts.follow();
    let mut client = ask(parts, &asked.body, salt).await;
    next(&mut lines, &["hand-over: cells arrive"]).await;
    parts.relays.set(cut);
    client.read(usize::MAX, WAIT_MAX).await.unwrap();
    let end = client.end.unwrap();
    assert!(client.ids == asked.ids && end["millrace"]["attempts"].as_u64() > Some(1), "{salt}: {end}");
    let mut later = ask(parts, &asked.body, &format!("after {salt}")).await;
    later.read(usize::MAX, WAIT_MAX).await.unwrap();
    assert_eq!(later.ids, asked.ids, "after {salt}: {:?}", later.end);
}

#[tokio::test]
async fn a_distant_site_keeps_its_leases_and_cutting_its_link_fails_no_stream() {
    let plan = Plan { model: tiny_model(), checksum_us: Some((6000, 1000)), kv_blocks: 256, step_tokens: 64 };
    let mut matrix = Matrix::over(Parts::start_with(&plan, in_its_zone).await.unwrap());
    let lives = cluster::lives(&matrix.parts.status().await.unwrap());
    let ways = [Role::Coordinator, Role::Decode].map(|near| [(Role::Prefill, near), (near, Role::Prefill)]).concat();
    matrix.parts.relays.set(|weather| weather.delay = ways.iter().map(|&(from, to)| (Way { from, to }, RTT / 2)).collect());
    let asked = matrix.undisturbed(matrix.body(0, 450, 16)).await.unwrap();

    let status = eventually("the link is measured", WAIT_MAX, async || {
        let status = matrix.parts.status_json().await?;
        let is_measured = |link: &Value| {
            (&link["from"], &link["to"]) == (&json!("east"), &json!("west"))
                && link["sent_bytes"].as_u64() > Some(0)
                && link["rtt_us"].as_u64() >= Some(RTT.as_micros() as u64)
        };
        if status["zone_links"].as_array().unwrap().iter().any(is_measured) {
            Ok(status)
        } else {
            Err(status["zone_links"].to_string())
        }
    })
    .await;
    for node in status["nodes"].as_array().unwrap() {
        assert_eq!(node["zone"], if node["name"].as_str().unwrap().starts_with("prefill") { "east" } else { "west" });
    }

    survives(&matrix.parts, &asked, "between the nodes", |weather| weather.lost = HANDOVER_WAYS.into()).await;
    matrix.parts.relays.set(|weather| weather.lost.clear());
    // No gateway may still be avoiding the link.
    let mut in_a_row = 0;
    eventually("KV crosses again", WAIT_MAX, async || {
        let mut client = matrix.ask(&matrix.body(1, 40, 2)).await?;
        client.read(usize::MAX, WAIT_MAX).await?;
        let end = client.end.unwrap();
        in_a_row = if end["millrace"]["handover"].is_object() && end["millrace"]["attempts"] == 1 { in_a_row + 1 } else { 0 };
        if in_a_row > 6 { Ok(()) } else { Err(end.to_string()) }
    })
    .await;
    assert_eq!(cluster::lives(&matrix.parts.whole(WAIT_MAX).await.unwrap()), lives, "no lease has ended");

    let site = ["prefill-1", "prefill-2"].map(|name| matrix.parts.find(name).unwrap());
    survives(&matrix.parts, &asked, "the whole site", |weather| weather.cut = site.into()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ci_millctl_passes_on_a_zone_and_a_cap_and_refuses_bad_ones() {
    let plan = cluster::Plan { coordinators: 1, prefill: 0, decode: 1, ..cluster::Plan::checksum(0) };
    let cluster = Cluster::start_with(plan, &["--zone", "eu-1a", "--max-cross-zone-gbps", "0.5"]).await;
    cluster.until("cluster status", |status| status["nodes"][0]["zone"] == "eu-1a").await;
    let words = std::fs::read_to_string(format!("/proc/{}/cmdline", cluster.pid("coordinator-1", None).await)).unwrap();
    assert!(words.contains("--max-cross-zone-gbps=0.5\0"), "{words}");
    for (flag, said) in [("--zone=a b", "letters, digits"), ("--max-cross-zone-gbps=-1", "gigabits a second")] {
        let refused = cluster.millctl(&["local", "up", "--model", "unused", flag]).await;
        assert!(refused.stderr.contains(said), "{refused:?}");
    }
}
