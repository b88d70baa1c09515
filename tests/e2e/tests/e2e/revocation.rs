//! A revoked node stays out of a cluster of three coordinators, whoever leads it.

use millrace_e2e::cluster::{Cluster, Plan};
use millrace_e2e::{WAIT_MAX, eventually, http, process, prompt};
use serde_json::json;

const REFUSAL: &str = "the certificate of decode-2 is revoked";

/// Waits until every coordinator has refused the node, and checks that the others serve.
async fn stays_out(cluster: &Cluster) {
    eventually("every coordinator refuses it", WAIT_MAX, async || {
        let status = cluster.status().await?;
        let refuses = status.members.iter().all(|member| member.health.refusals.iter().any(|refusal| refusal.reason == REFUSAL));
        if refuses && status.quorum { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
    cluster.until("nodes show decode-2", |node| node["revoked"] == true && node["state"] == "left").await;
    let body = json!({"model": cluster.model, "prompt": prompt(1, 40), "max_tokens": 4, "millrace_timings": true});
    let answer = http::send(cluster.http, "POST", "/v1/completions", body.to_string()).await.unwrap().ok();
    assert_eq!(answer["millrace"]["decode_node"], "decode-1");
}

#[tokio::test(flavor = "multi_thread")]
async fn ci_a_revocation_outlasts_the_leader_and_a_restart_until_it_is_taken_back() {
    let mut cluster = Cluster::start(Plan { prefill: 0, ..Plan::checksum(100) }).await;
    let code = async |cluster: &Cluster, line: &str| cluster.millctl(&line.split(' ').collect::<Vec<_>>()).await.code;
    for line in ["nodes revoke gone", "nodes unrevoke decode-2"] {
        assert_eq!(code(&cluster, line).await, Some(5), "{line}");
    }
    assert_eq!(cluster.ctl("nodes revoke gone --role prefill").await["state"], "revoked");
    for _repeated in 0..2 {
        assert_eq!(cluster.ctl("nodes revoke decode-2").await["state"], "revoked");
    }
    stays_out(&cluster).await;
    assert_eq!(code(&cluster, "nodes forget decode-2").await, Some(6));

    let leader = eventually("there is a leader", WAIT_MAX, async || cluster.status().await?.leader.ok_or("none".into())).await;
    let pid = cluster.pid(&leader, None).await;
    process::kill(pid).await;
    cluster.pid(&leader, Some(pid)).await;
    stays_out(&cluster).await;
    cluster.restart().await;
    stays_out(&cluster).await;

    cluster.ctl("nodes unrevoke decode-2").await;
    eventually("it is back", WAIT_MAX, async || {
        let nodes = cluster.status().await?.nodes;
        if nodes.iter().any(|node| node.name == "decode-2" && node.usable) { Ok(()) } else { Err(format!("{nodes:?}")) }
    })
    .await;
}
