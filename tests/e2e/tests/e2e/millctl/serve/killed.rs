//! What `serve` and `join` find after SIGKILL.

use std::path::PathBuf;

use millrace_e2e::process::home;
use millrace_e2e::{WAIT_MAX, eventually, tiny_model, turns};

use super::{Machine, Running};

fn folder(server: &Running) -> PathBuf {
    server.said.lines().find_map(|line| line.strip_prefix("folder ")).unwrap().into()
}

#[tokio::test]
async fn the_next_serve_removes_the_folder_of_a_killed_one_and_no_other() {
    let (_turn, machine) = (turns::shared().await, Machine::new(None));
    let serve =
        format!("serve {} --http 127.0.0.1:0 --checksum-engine 100 --api-key secret --temporary-state", tiny_model().display());
    let mut killed = machine.start("millctl", &serve).await;
    let running = machine.start("millctl", &serve).await;
    assert!(folder(&killed).join(".api-keys").exists());
    killed.process.stop("KILL").await;
    let next = machine.start("millctl", &serve).await;
    assert_eq!([&killed, &running, &next].map(|server| folder(server).exists()), [false, true, true]);
    running.stop().await;
    next.stop().await;
}

#[tokio::test]
async fn join_waits_for_the_node_of_a_killed_join() {
    let (_turn, first, second) = (turns::shared().await, Machine::new(None), Machine::new(None));
    let serve = format!("serve {} --listen {}:0 --http 127.0.0.1:0", tiny_model().display(), home());
    let server = first.start("millctl", &serve).await;
    let command = server.said.lines().find_map(|line| line.trim().strip_prefix("millctl ")).unwrap();
    let flags = "--kv-disk-size 16MiB";
    let mut killed = second.start("millctl", &format!("{command} {flags}")).await;
    let show = format!("nodes show {}", killed.ready);
    let pid = first.json(&show).await["pid"].as_u64().unwrap() as u32;
    // While its standard input stays open the node holds its disk, like one that drains.
    let stdin = std::fs::File::options().write(true).open(format!("/proc/{pid}/fd/0")).unwrap();
    killed.process.stop("KILL").await;

    let again = second.spawn("millctl", &format!("join {flags}"));
    again.process.logged(&format!("waiting for process {pid}")).await;
    assert!(!again.process.log().contains("is a node"));
    drop(stdin);
    eventually("a new node serves", WAIT_MAX, async || {
        let node = first.json(&show).await;
        if node["usable"] == true && node["pid"] != pid { Ok(()) } else { Err(node.to_string()) }
    })
    .await;
    server.stop().await;
}
