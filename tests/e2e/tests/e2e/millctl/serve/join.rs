//! A second machine joins with the command that the first printed.

use std::process::Stdio;

use millctl::cluster_file::ClusterFile;
use millrace_e2e::process::home;
use millrace_e2e::{WAIT_MAX, eventually, tiny_model, turns};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use super::{Machine, files_with, give_model};

#[tokio::test]
async fn a_machine_joins_over_loopback() {
    join(&Machine::new(None), &Machine::new(None), &home().to_string()).await;
}

#[tokio::test]
#[ignore = "needs root, to make network namespaces: make test-namespaces"]
async fn a_machine_joins_from_another_network_namespace() {
    let holders = [namespace().await, namespace().await];
    let [first, second] = [&holders[0], &holders[1]].map(|holder| Machine::new(holder.id()));
    ip(&first, &format!("link add veth type veth peer name veth netns {}", second.namespace.unwrap())).await;
    for (machine, address) in [(&first, "10.77.0.1"), (&second, "10.77.0.2")] {
        for line in ["link set lo up", "link set veth up", &format!("address add {address}/24 dev veth")] {
            ip(machine, line).await;
        }
    }
    assert!(join(&first, &second, "10.77.0.1").await.starts_with("10.77.0.2:"));
}

/// A process that holds new network and UTS namespaces until it is dropped.
pub(super) async fn namespace() -> Child {
    let mut command = Command::new("unshare");
    command
        .args(["--net", "--uts", "sh", "-c", "echo ready; read _"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true);
    let mut holder = command.spawn().expect("unshare is installed");
    let line = BufReader::new(holder.stdout.take().unwrap()).lines().next_line().await.unwrap();
    assert_eq!(line.as_deref(), Some("ready"), "no network namespace can be made here");
    holder
}

pub(super) async fn ip(machine: &Machine, line: &str) {
    assert!(machine.command("ip".as_ref(), line).status().await.unwrap().success(), "ip {line}");
}

/// The arguments of the `millctl join` command in `text`.
fn printed(text: &str) -> String {
    text.lines().find_map(|line| line.trim().strip_prefix("millctl ")).unwrap_or_else(|| panic!("no command: {text}")).into()
}

/// Waits until the node `name` prefills a request whose KV goes to the first machine. Returns the node's address.
async fn prefills(first: &Machine, name: &str) -> String {
    eventually("the joined node prefills", WAIT_MAX, async || {
        first.ok("chat --dir .local/state/millrace/cluster-7400 -q Hello --max-tokens 4 --temperature 0").await;
        let newest = first.json("requests list").await["requests"][0]["id"].as_str().unwrap().to_owned();
        let shown = first.ok(&format!("requests show {newest}")).await;
        if shown.contains(&format!("prefill on {name}, decode on decode-1")) { Ok(()) } else { Err(shown) }
    })
    .await;
    let nodes = first.json("nodes list").await;
    nodes["nodes"].as_array().unwrap().iter().find(|node| node["name"] == name).unwrap()["address"].as_str().unwrap().into()
}

/// Returns the address of the node that joined.
async fn join(first: &Machine, second: &Machine, ip: &str) -> String {
    let _turn = turns::shared().await;
    [first, second].into_iter().for_each(give_model);
    let serve = |block_size| {
        format!(
            "serve org/tiny@v2 --listen {ip} --http 127.0.0.1:0 --route disaggregated --dtype float32 --chat-template chat.jinja \
             --served-model-name tiny --block-size {block_size}"
        )
    };
    let server = first.start("millctl", &serve(32)).await;
    let command = printed(&server.said);
    refusals(first, second, &command).await;

    let node = second.start("millctl", &format!("{command} --role prefill")).await;
    let (name, address) = (node.ready.clone(), prefills(first, &node.ready).await);
    second.fails("join", 6, "already").await;
    second.fails(&format!("{command} --dir other --name {name}"), 6, "taken").await;
    let key =
        |machine: &Machine, path: &str| std::fs::read_to_string(machine.path(path)).unwrap().lines().nth(2).unwrap().to_owned();
    assert!(files_with(second.home.path(), &key(first, ".local/state/millrace/cluster-7400/certs/ca.key")).is_empty());
    assert!(files_with(first.home.path(), &key(second, ".local/state/millrace/node/certs/cert.key")).is_empty());
    let secret = command.rsplit('.').nth(1).unwrap();
    assert!([first, second].iter().all(|machine| files_with(machine.home.path(), secret).is_empty()));

    // Without a token the node comes back under its name, and follows the settings of a restarted cluster.
    first.ok(&format!("token delete {}", command.rsplit(' ').next().unwrap())).await;
    second.fails(&format!("{command} --dir other"), 8, "does not know this token").await;
    node.stop().await;
    server.stop().await;
    let server = first.start("millctl", &serve(16)).await;
    let node = second.start("millctl", "join").await;
    assert_eq!(node.ready, name);
    prefills(first, &name).await;

    first.ok(&format!("nodes revoke {name}")).await;
    node.stop().await;
    eventually("its renewal is refused", WAIT_MAX, async || {
        // A model that is missing ends a join whose renewal has passed.
        let ended = second.millctl_with("join --model /nonexistent", "").await;
        if ended.code == Some(8) && ended.stderr.contains("is revoked") { Ok(()) } else { Err(format!("{ended:?}")) }
    })
    .await;
    server.stop().await;
    address
}

async fn refusals(first: &Machine, second: &Machine, command: &str) {
    let parts: Vec<&str> = command.rsplitn(3, '.').collect();
    let (start, secret, pin) = (parts[2], parts[1], parts[0]);
    second.fails("join", 2, "--token").await;
    second.fails(&format!("{start}.{secret}"), 2, "not a join token").await;
    second.fails(&format!("{start}.{}.{pin}", "0".repeat(32)), 8, "does not know this token").await;
    second.fails(&format!("{start}.{secret}.{}", "0".repeat(64)), 8, "the token was not sent").await;
    second.fails(&format!("{command} --name decode-1"), 6, "taken or reserved").await;
    let short_lived = printed(&first.ok("token create --ttl 0.01s").await);
    eventually("the token expires", WAIT_MAX, async || {
        let listed = first.json("token list").await;
        if listed["tokens"][0]["state"] == "expired" { Ok(()) } else { Err(listed.to_string()) }
    })
    .await;
    second.fails(&short_lived, 8, "the token expired").await;
    assert!(files_with(second.home.path(), "BEGIN CERTIFICATE").is_empty());
}

#[tokio::test]
async fn nodes_and_contexts_take_either_form_of_the_coordinators() {
    let (_turn, machine, model) = (turns::shared().await, Machine::new(None), tiny_model().display().to_string());
    let up = format!("local up --model {model} --http 127.0.0.1:0 --prefill 0 --decode 1 --dir c");
    let server = machine.start("millctl", &up).await;
    let replicas = ClusterFile::load(&machine.path("c")).unwrap().coordinators;
    let with_ids: Vec<_> = replicas.iter().map(|replica| format!("{}={}", replica.id, replica.quic)).collect();
    machine.ok(&format!("context add it --certs c/certs/admin --coordinators {} --use", with_ids.join(","))).await;
    machine.ok("certs issue --dir c/certs --role decode --name extra").await;
    let line = format!("--name extra --cluster local --certs c/certs/extra --model {model} --max-num-seqs 2 --block-size 16");
    let node = machine.start("decode-node", &format!("{line} --coordinators {},{}", replicas[2].quic, replicas[0].quic)).await;
    eventually("every gateway can use the node", WAIT_MAX, async || {
        let status = machine.json("cluster status").await;
        let is_usable =
            |node: &serde_json::Value| node["usable"] == true && node["unusable_at"].as_array().is_none_or(Vec::is_empty);
        let usable = status["nodes"].as_array().unwrap().iter().filter(|node| is_usable(node)).count();
        if usable == 2 { Ok(()) } else { Err(status.to_string()) }
    })
    .await;
    node.stop().await;
    server.stop().await;
}
