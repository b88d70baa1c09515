//! Nodes that an orchestrator replaces under new names.

use millrace_e2e::{WAIT_MAX, eventually, http};

use super::harness::{Site, assert_serves, completion};

#[tokio::test]
async fn the_cluster_is_healthy_once_a_lost_node_has_been_replaced() {
    let site = Site::new(1).await;
    let (coordinator, old) = (site.coordinator(1, ""), site.node("--checksum-engine 0"));
    coordinator.ready().await;
    assert_serves(coordinator.api).await;
    eventually("the index has the prompt", WAIT_MAX, async || {
        let counts = indexed(&site).await;
        if counts == [2, 2] { Ok(()) } else { Err(format!("{counts:?}")) }
    })
    .await;
    old.kill().await;
    let new = site.node_named("d-2", 11, "--checksum-engine 0");
    eventually("the old name is gone and all is well", WAIT_MAX, async || {
        let ((checked, status), (examined, report)) = (site.millctl("cluster status --check").await, site.millctl("doctor").await);
        let names: Vec<_> = status["nodes"].as_array().into_iter().flatten().map(|node| &node["name"]).collect();
        if (checked, examined) == (0, 0) && names == ["d-2"] { Ok(()) } else { Err(format!("{names:?} {report}")) }
    })
    .await;
    assert_eq!(indexed(&site).await, [0, 0], "the lost node's blocks are not counted");
    assert_serves(coordinator.api).await;
    assert!(!new.log().contains("only looking"), "doctor's handshake is no fault: {}", new.log());
}

/// The different blocks in the KV index, and their copies.
async fn indexed(site: &Site) -> [u64; 2] {
    let stat = site.millctl("cache stat").await.1;
    ["blocks", "holders"].map(|field| stat[field].as_u64().unwrap())
}

async fn has_prompt_on_disk(site: &Site, name: &str) {
    eventually("two blocks are on its disk and in the index", WAIT_MAX, async || {
        let stat = site.millctl("cache stat").await.1;
        let mut nodes = stat["nodes"].as_array().into_iter().flatten();
        let has = nodes.any(|node| node["name"] == name && node["disk"]["blocks"] == 2 && node["blocks"] == 2);
        if has { Ok(()) } else { Err(stat.to_string()) }
    })
    .await;
}

#[tokio::test]
async fn runs_spread_over_drives_and_are_found_when_those_change() {
    let site = Site::new(1).await;
    let (coordinator, old) = (site.coordinator(1, ""), site.node("--checksum-engine 0 --kv-disk one --kv-extra-disk two"));
    coordinator.ready().await;
    let cached = async |number: usize| {
        let mut body = completion(1);
        body["prompt"] = millrace_e2e::prompt(number, 33).into();
        let answer = http::send(coordinator.api, "POST", "/v1/completions", body.to_string()).await.unwrap().ok();
        answer["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap()
    };
    let counts = || ["one", "two", "three"].map(|drive| crate::fixtures::records(&site.path(drive)).len());
    let hold = async |blocks: usize| {
        let is_so = async || if counts().iter().sum::<usize>() == blocks { Ok(()) } else { Err(format!("{:?}", counts())) };
        eventually("the drives hold the blocks", WAIT_MAX, is_so).await;
    };
    for number in 0..40 {
        assert_eq!(cached(number).await, 0);
    }
    hold(80).await;
    assert!(counts()[..2].iter().all(|count| *count > 0), "{:?}", counts());
    old.kill().await;

    let new = site.node_named("d-2", 11, "--checksum-engine 0 --kv-disk three --kv-extra-disk two --kv-extra-disk one");
    new.ready().await;
    for number in 0..40 {
        assert_eq!(cached(number).await, 32);
    }
    assert_eq!(site.millctl("cache evict --all").await.1["dry_run"], false);
    hold(0).await;
}

#[tokio::test]
async fn a_new_node_takes_over_the_disk_of_the_one_that_it_replaces() {
    const FLAGS: &str = "--checksum-engine 0 --kv-disk disk";
    let site = Site::new(1).await;
    let (coordinator, old) = (site.coordinator(1, ""), site.node(FLAGS));
    coordinator.ready().await;
    assert_serves(coordinator.api).await;
    has_prompt_on_disk(&site, "d").await;

    let beside = site.node_named("d-2", 11, &format!("{FLAGS} --kv-disk-slots 2"));
    beside.metric("millrace_node_tier_up", |up| up == 1.0).await;
    assert!(site.path("disk/slot-1/disk-v1/lock").exists());
    beside.kill().await;

    let new = site.node_named("d-2", 11, &format!("{FLAGS} --kv-disk-slots 1"));
    new.logged("waiting for one to exit").await;
    new.ready().await;
    old.kill().await;
    has_prompt_on_disk(&site, "d-2").await;
    let answer = http::send(coordinator.api, "POST", "/v1/completions", completion(1).to_string()).await.unwrap().ok();
    assert_eq!(answer["usage"]["prompt_tokens_details"]["cached_tokens"], 32);
}
