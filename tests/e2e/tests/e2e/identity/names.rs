//! Host names in flags, in the log and in millctl.

use millrace_e2e::{WAIT_MAX, eventually};

use super::pods::{Pods, address};

#[tokio::test]
async fn all_coordinators_move_at_once_and_no_node_restarts() {
    let mut pods = Pods::cluster().await;
    pods.assert_serves().await;
    pods.kill(&["c-1", "c-2", "c-3"]).await;
    pods.shell("rm zone/c-*");
    pods.logs("decode-a", "cannot resolve c-1.localhost").await;
    // A stale record leads to an address that another pod has taken.
    pods.start(&["c-2"]);
    pods.point("c-1", "c-2");
    pods.logs("c-2", "node linked").await;
    pods.start(&["c-3"]);
    pods.assert_serves().await;
    pods.start(&["c-1"]);
    pods.voters(&[1, 2, 3]).await;
    pods.assert_serves().await;
    pods.ctl("tenants show acme").await;
    eventually("doctor reaches every process", WAIT_MAX, async || {
        let doctor = pods.try_ctl("doctor").await;
        if doctor.code == Some(0) { Ok(()) } else { Err(doctor.stdout) }
    })
    .await;
}

#[tokio::test]
async fn a_dry_run_refuses_what_the_real_run_refuses_and_changes_nothing() {
    let mut pods = Pods::new(1).await;
    pods.start(&["c-1"]);
    pods.voters(&[1]).await;
    for (line, cause) in [
        ("add c-2 --address localhost", "port is missing"),
        ("replace c-1 c-2 --address 127.0.0.256:1", "not a host name"),
        ("add other --address localhost:1", "names end in"),
        ("add c-1 --address localhost:1", "a member already"),
        ("remove c-1", "last voter"),
        ("promote c-7", "c-7"),
        ("transfer-leader c-7", "c-7"),
    ] {
        let dry = pods.try_ctl(&format!("members {line} --dry-run")).await;
        let real = pods.try_ctl(&format!("members {line}")).await;
        assert!(dry.code != Some(0) && dry.stderr.contains(cause), "{line}: {dry:?}");
        assert_eq!((dry.code, dry.stderr), (real.code, real.stderr), "{line}");
    }
    for line in ["add c-2", "replace c-1 c-2"] {
        assert!(pods.ctl(&format!("members {line} --address {} --dry-run", address("c-2"))).await.starts_with("would "));
    }
    pods.voters(&[1]).await;
    pods.ctl(&format!("members add c-2 --learner --address {}", address("c-2"))).await;
    assert!(pods.ctl("members list").await.contains(&address("c-2")));
}
