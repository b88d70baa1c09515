//! `doctor` finds what the network drops before any request has, and finds nothing when it drops nothing.

use millrace_e2e::launch::Launch;
use millrace_e2e::parts::{Parts, Plan};
use millrace_e2e::relay::{Way, Weather};
use millrace_e2e::{WAIT_MAX, eventually, tiny_model};
use millrace_types::message::Role;
use serde_json::Value;

fn plan() -> Plan {
    Plan { model: tiny_model(), checksum_us: Some((500, 0)), kv_blocks: 64, step_tokens: 512 }
}

/// Waits for a report whose findings about the network have exactly these beginnings, and returns it.
async fn doctor_finds(parts: &Parts, wanted: &[&str]) -> Value {
    eventually(&format!("doctor finds {wanted:?}"), WAIT_MAX, async || {
        let ended = Launch::new("millctl").words("doctor -o json").flag("--dir", parts.dir()).run().await;
        let report: Value = serde_json::from_str(&ended.stdout).unwrap();
        let network = report["checks"].as_array().unwrap().iter().filter(|check| check["name"] == "network");
        let found: Vec<&str> = network.map(|check| check["detail"].as_str().unwrap()).collect();
        let is_named = found.len() == wanted.len() && wanted.iter().all(|words| found.iter().any(|one| one.starts_with(words)));
        let code = if wanted.is_empty() { 0 } else { 3 };
        if is_named && ended.code == Some(code) { Ok(report) } else { Err(ended.stdout) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn ci_doctor_names_the_nodes_and_the_port_before_any_traffic() {
    let parts = Parts::start(&plan()).await.unwrap();
    parts.relays.set(|weather| weather.lanes_lost_of = parts.find("decode-2"));
    let to_it = "decode-1, prefill-1, prefill-2 cannot reach decode-2 on the data port";
    let from_it = "decode-2 cannot reach decode-1, prefill-1, prefill-2 on the data port";
    assert_eq!(doctor_finds(&parts, &[to_it, from_it]).await["probes"]["paths"], 12);

    parts
        .relays
        .set(|weather| *weather = Weather { lost: vec![Way { from: Role::Decode, to: Role::Decode }], ..Weather::default() });
    doctor_finds(&parts, &["decode-1 cannot reach decode-2 on the control port", "decode-2 cannot reach decode-1 on the control"])
        .await;

    parts.relays.set(|weather| *weather = Weather::default());
    doctor_finds(&parts, &[]).await;
}
