//! Nodes that an orchestrator replaces under new names.

use millrace_e2e::{WAIT_MAX, eventually};

use super::harness::{Site, assert_serves};

#[tokio::test]
async fn the_cluster_is_healthy_once_a_lost_node_has_been_replaced() {
    let site = Site::new(1).await;
    let (coordinator, old) = (site.coordinator(1, ""), site.node("--checksum-engine 0"));
    coordinator.ready().await;
    assert_serves(coordinator.api).await;
    old.kill().await;
    let new = site.node_named("d-2", 11, "--checksum-engine 0");
    eventually("the old name is gone and all is well", WAIT_MAX, async || {
        let ((checked, status), (examined, report)) = (site.millctl("cluster status --check").await, site.millctl("doctor").await);
        let names: Vec<_> = status["nodes"].as_array().into_iter().flatten().map(|node| &node["name"]).collect();
        if (checked, examined) == (0, 0) && names == ["d-2"] { Ok(()) } else { Err(format!("{names:?} {report}")) }
    })
    .await;
    assert_serves(coordinator.api).await;
    assert!(!new.log().contains("only looking"), "doctor's handshake is no fault: {}", new.log());
}
