//! A node whose ranks are on several hosts, each with its own KV memory.

use std::net::SocketAddr;
use std::process::Command;

use super::*;

/// The flags of one host.
pub(super) fn host(leader: SocketAddr, index: usize, more: &[&str]) -> Vec<String> {
    let own =
        [format!("--node-rank={index}"), format!("--master-addr={}", leader.ip()), format!("--master-port={}", leader.port())];
    own.into_iter().chain(["--nnodes=2"].iter().chain(more).map(ToString::to_string)).collect()
}

pub(super) fn free_address() -> SocketAddr {
    process::address(process::home())
}

pub(super) fn words(flags: &[String]) -> Vec<&str> {
    flags.iter().map(String::as_str).collect()
}

/// Starts a follower under the name `NODE-follower`, with the certificate of `node`.
pub(super) fn follow(fleet: &mut Fleet, node: &str, model: &str, flags: &[String]) -> String {
    let name = format!("{node}-follower");
    fleet.share_certificate(node, &name);
    start(fleet, &name, model, &words(flags));
    name
}

#[tokio::test(flavor = "multi_thread")]
async fn kv_travels_to_and_from_other_hosts_and_a_signal_to_one_drains_all() {
    // Across hosts: stages and heads, then recurrent states and stages of two ranks with device pools, then page tables.
    let cases: [(&str, [&[&str]; 2]); 3] = [
        (MODEL, [&[PP2], &[TP4]]),
        ("tiny-qwen3-5", [&[TP2], &[TP2, PP2, DEVICE_POOL]]),
        ("tiny-gemma3", [&[PP2], &[TP2, DEVICE_POOL]]),
    ];
    let mut fleet = fleet(&cases.map(|(model, _)| model), &[]).await;
    for (model, splits) in cases {
        let nodes = ["prefill", "decode"].map(|role| format!("{role}-{model}"));
        for (node, split) in nodes.iter().zip(splits) {
            let leader = free_address();
            start(&mut fleet, node, model, &words(&host(leader, 0, split)));
            follow(&mut fleet, node, model, &host(leader, 1, split));
        }
        fleet.usable(1, model, 2).await;
        check(&fleet, model).await;
        let [prefill, decode] = nodes.map(|node| [format!("{node}-follower"), node]);
        assert!(process::signal("TERM", fleet.pid(&prefill[0])) && process::signal("TERM", fleet.pid(&decode[1])));
        for name in [prefill, decode].concat() {
            let ended = fleet.exit(&name).await;
            assert_eq!(ended.code, Some(0), "{name}: {}", ended.stderr);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_rank_of_every_host_loads_and_evicts_adapters() {
    let (model, names, leader) = ("tiny-llama-gqa-tied", ["plain", "patterns"], free_address());
    let mut fleet = fleet(&[model], &[]).await;
    let modules = names.map(|name| format!("--lora-modules={name}={}", path("lora").join(name).display()));
    let flags = [TP2, PP2, "--max-loras=1", &modules[0], &modules[1]];
    start(&mut fleet, "decode-1", model, &words(&host(leader, 0, &flags)));
    follow(&mut fleet, "decode-1", model, &host(leader, 1, &flags));
    fleet.usable(1, model, 1).await;
    for (row, name) in names.repeat(2).into_iter().enumerate() {
        ask(&fleet, name, &golden(&format!("lora/{name}"))[row]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_does_not_belong_is_refused_by_name_and_a_lost_one_ends_the_node() {
    let (mut fleet, leader) = (fleet(&[MODEL], &[]).await, free_address());
    start(&mut fleet, "decode-1", MODEL, &words(&host(leader, 0, &[PP2])));
    start(&mut fleet, "decode-other", MODEL, &words(&host(leader, 1, &[PP2])));
    fleet.exit("decode-other").await.assert_refused(&["certificate", "decode-1", "decode-other"]);
    for (model, flags, named) in [
        (MODEL, &[TP2][..], "--tensor-parallel-size is 2"),
        (MODEL, &[PP2, "--block-tokens=32"][..], "--block-tokens is 32"),
        ("tiny-qwen2", &[PP2][..], "--model"),
    ] {
        let name = follow(&mut fleet, "decode-1", model, &host(leader, 1, flags));
        fleet.exit(&name).await.assert_refused(&["the leader refuses", named]);
    }
    let name = follow(&mut fleet, "decode-1", MODEL, &host(leader, 1, &[PP2]));
    fleet.usable(1, MODEL, 1).await;
    assert_eq!(fleet.json("nodes show decode-1").await["ranks"]["hosts"], 2);
    fleet.stop(&name, "KILL").await;
    fleet.exit("decode-1").await.assert_refused(&["--node-rank 1"]);
}

/// Names the namespace of the follower, for the copy of this test that runs in the leader's.
const FOLLOWER_NAMESPACE: &str = "MILLRACE_TEST_FOLLOWER_NAMESPACE";

/// Two network namespaces, joined by a veth pair and to nothing else.
struct Namespaces([String; 2]);

pub(super) fn ip(line: &str) {
    assert!(Command::new("ip").args(line.split(' ')).status().expect("iproute2 is installed").success(), "ip {line}");
}

impl Namespaces {
    fn new(test: &str) -> Self {
        let namespaces = Self([1, 2].map(|host| format!("millrace-{}-{test}-{host}", std::process::id())));
        let [first, second] = &namespaces.0;
        namespaces.0.iter().for_each(|name| ip(&format!("netns add {name}")));
        ip(&format!("-n {first} link add ranks type veth peer name ranks netns {second}"));
        for (host, name) in (1..).zip(&namespaces.0) {
            [format!("address add 192.0.2.{host}/24 dev ranks").as_str(), "link set ranks up", "link set lo up"]
                .iter()
                .for_each(|line| ip(&format!("-n {name} {line}")));
        }
        namespaces
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        self.0.iter().for_each(|name| drop(Command::new("ip").args(["netns", "delete", name]).status()));
    }
}

/// Runs the `test` again in the first of two namespaces, and checks that it passes. Only that copy gets the name of the second.
pub(super) fn in_namespaces(test: &str) -> Option<String> {
    if let Ok(other) = std::env::var(FOLLOWER_NAMESPACE) {
        return Some(other);
    }
    let (namespaces, mut again) = (Namespaces::new(test), Command::new("ip"));
    again.args(["netns", "exec", &namespaces.0[0]]).arg(std::env::current_exe().unwrap());
    let output = again.args(["--ignored", test]).env(FOLLOWER_NAMESPACE, &namespaces.0[1]).output().unwrap();
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && said.contains("1 passed"), "{said}{}", String::from_utf8_lossy(&output.stderr));
    None
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and iproute2: make test-namespaces"]
async fn a_second_stage_runs_in_another_network_namespace_until_the_network_fails() {
    let Some(other) = in_namespaces("a_second_stage_runs_in") else { return };
    let (mut fleet, leader) = (fleet(&[MODEL], &[]).await, "192.0.2.1:29501".parse().unwrap());
    start(&mut fleet, "prefill-1", MODEL, &[]);
    start(&mut fleet, "decode-1", MODEL, &words(&host(leader, 0, &[PP2, "--rank-timeout=2"])));
    fleet.launcher = ["ip", "netns", "exec", &other].map(String::from).into();
    let follower = follow(&mut fleet, "decode-1", MODEL, &host(leader, 1, &[PP2, "--rank-timeout=2"]));
    fleet.usable(1, MODEL, 2).await;
    check(&fleet, MODEL).await;
    ip("link set ranks down");
    fleet.exit("decode-1").await.assert_refused(&["--node-rank 1", "silent"]);
    fleet.exit(&follower).await.assert_refused(&["the leader", "silent"]);
}
