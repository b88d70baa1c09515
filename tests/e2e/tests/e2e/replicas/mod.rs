//! Three real replicas on loopback, with nodes and an operator played by the test: joining, identity, cache changes through any
//! replica, incarnations, the loss of the leader, and members that come, vote, go and take one another's place.
#![allow(clippy::unwrap_used)]

mod peers;

use std::io::Write;
use std::net::TcpStream;

use millrace_e2e::launch::Launch;
use millrace_e2e::testbed::CLUSTER;
use millrace_e2e::{WAIT_MAX, eventually, tiny_model};
use millrace_types::ids::ReplicaId;
use millrace_types::message::{CacheDigest, Frame, Hello, ModelIdentity, ReplicaAddress, Role};
use peers::{Cluster, Peer, beat, delta, hello, join, model, operator};
use serde_json::{Value, json};

fn leader_of(status: &Value) -> Option<usize> {
    status["members"].as_array()?.iter().position(|m| m["name"] == status["leader"])
}

#[tokio::test(flavor = "multi_thread")]
async fn the_default_tenant_exists_before_the_first_node_joins() {
    let cluster = Cluster::start().await;
    let mut operator = operator(&cluster, 0).await;
    let endpoint = cluster.endpoint(Role::Decode, "decode-0");
    let mut node = Peer::dial(&endpoint, cluster.addresses[0], 1, Some(model())).await;
    node.join(&join("decode-0", Role::Decode, 1, model())).await.unwrap();
    assert_eq!(operator.query(json!({"q": "tenants", "op": "list"})).await["tenants"][0]["name"], "default");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_former_incarnation_at_the_same_address_is_not_listened_to() {
    let cluster = Cluster::start().await;
    let (endpoint, address) = (cluster.endpoint(Role::Decode, "decode-0"), cluster.addresses[0]);
    let mut uplink = Peer::dial(&endpoint, address, 1, Some(model())).await;
    let (node, former) = uplink.join(&join("decode-0", Role::Decode, 1, model())).await.unwrap();
    uplink.link.send_frame(&delta(node, former, 0, 1)).unwrap();
    assert_eq!(uplink.recv().await, Frame::DeltaApplied { epoch: former, seq: 1 });
    uplink.link.close("the process dies");

    let mut uplink = Peer::dial(&endpoint, address, 2, Some(model())).await;
    let next = join("decode-0", Role::Decode, 2, model());
    let (same, epoch) =
        eventually("its name is free", WAIT_MAX, async || uplink.join(&next).await.map_err(|(reason, _)| reason)).await;
    assert!(same == node && epoch > former, "one name, one number, and a new epoch");
    uplink.link.send_frame(&delta(node, epoch, 0, 1)).unwrap();
    assert_eq!(uplink.recv().await, Frame::DeltaApplied { epoch, seq: 1 });

    // The former one goes on speaking, also when the new one has fallen silent.
    let mut old = Peer::greet(&endpoint, address, &Hello { node, epoch: former, ..hello(&endpoint, 1, Some(model())) }).await;
    old.link.send_frame(&delta(node, former, 1, 2)).unwrap();
    let refused = old.recv().await;
    assert!(matches!(&refused, Frame::JoinRefused { reason, retry: true } if reason.contains("not current")), "{refused:?}");
    let mut operator = operator(&cluster, 0).await;
    let beating = beat(vec![uplink.link.clone()], node, epoch);
    operator.until(json!({"q": "status"}), |s| s["nodes"][0]["usable"] == true).await;
    beating.abort();
    let beating = beat(vec![old.link.clone()], node, former);
    let gone = operator.until(json!({"q": "status"}), |s| s["nodes"][0]["usable"] == false).await;
    assert_eq!(gone["nodes"][0]["epoch"], epoch.0, "the old one's heartbeats bring nothing back");
    beating.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_cannot_start_says_why() {
    let cluster = Cluster::start().await;
    let fails = async |launch: Launch, code: i32, word: &str| {
        let ended = launch.run().await;
        assert!(ended.code == Some(code) && ended.stderr.contains(word) && ended.stdout.is_empty(), "{word}: {ended:?}");
    };
    fails(cluster.command(0).words("--nonsense"), 2, "--nonsense").await;
    // At an address of its own, so that what follows is all that can be wrong.
    let elsewhere = |name: &str, dir: &str, certs: &str| {
        let launch = Launch::new("coordinator").in_dir(cluster.bed.dir()).flag("--model", tiny_model());
        let launch = launch.words("--id 1 --peers 1=127.0.0.1:0 --listen 127.0.0.1:0 --dtype f32");
        launch.words(&format!("--cluster {CLUSTER} --name {name} --dir {dir} --certs certs/{certs}"))
    };
    fails(elsewhere("coordinator-2", "x", "coordinator-1"), 2, "must end in").await;
    fails(elsewhere("other-1", "x", "coordinator-1"), 1, "the certificate is \"coordinator-1\"'s").await;
    fails(elsewhere("coordinator-1", "x", "nowhere"), 1, "nowhere").await;
    fails(elsewhere("coordinator-1", "coordinator-2", "coordinator-1"), 1, "coordinator-2").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_saved_state_begins_another_life_of_the_cluster() {
    let mut cluster = Cluster::start().await;
    let mut first = operator(&cluster, 0).await;
    first.until(json!({"q": "status"}), |s| s["quorum"] == true).await;
    let endpoint = cluster.endpoint(Role::Decode, "decode-0");
    let mut peer = Peer::dial(&endpoint, cluster.addresses[0], 7, Some(model())).await;
    let (node, epoch) = peer.join(&join("decode-0", Role::Decode, 7, model())).await.unwrap();
    eventually("a tenant is made", WAIT_MAX, async || {
        match cluster.millctl(&["tenants", "create", "acme", "--allow-unauthenticated"]).await {
            // A conflict: the answer to the first try was lost with a leader.
            Ok(_) | Err((6, _)) => Ok(()),
            Err((_, reason)) => Err(reason),
        }
    })
    .await;

    // Saved and looked into; a file is not overwritten.
    let file = cluster.bed.path("state.mr");
    let name = file.to_str().unwrap();
    let saved = cluster.millctl(&["snapshot", "save", name]).await.unwrap();
    assert_eq!((&saved["cluster"], &saved["fresh"]), (&json!(CLUSTER), &json!(true)));
    let again = cluster.millctl(&["snapshot", "save", name]).await.unwrap_err();
    assert_eq!(again.0, 6, "{}", again.1);
    cluster.stop_all();
    let seen = cluster.millctl(&["snapshot", "inspect", name]).await.unwrap();
    assert_eq!((&seen["applied"], &seen["nodes"][0]["name"]), (&saved["applied"], &json!("decode-0")));
    assert!(seen["tenants"].as_array().unwrap().contains(&json!("acme")), "{seen}");

    // Restored into empty folders only, for each member.
    let restore = async |cluster: &Cluster, id: usize| {
        let dir = cluster.bed.path(&format!("coordinator-{id}"));
        let (dir, id) = (dir.to_str().unwrap().to_owned(), id.to_string());
        cluster.millctl(&["snapshot", "restore", name, "--dir", &dir, "--id", &id, "--members", "1,2,3"]).await
    };
    let refused = restore(&cluster, 1).await.unwrap_err();
    assert_eq!(refused.0, 6, "{}", refused.1);
    for id in 1..=3 {
        std::fs::remove_dir_all(cluster.bed.path(&format!("coordinator-{id}"))).unwrap();
        let restored = restore(&cluster, id).await.unwrap();
        assert!(restored["applied"].as_u64() > saved["applied"].as_u64(), "{restored}");
    }

    // The new life has the tenants and names of the old, and knows its nodes to be gone.
    for i in 0..3 {
        cluster.launch(i).await;
    }
    let mut first = operator(&cluster, 1).await;
    let status = first.until(json!({"q": "status"}), |s| s["quorum"] == true && s["stale"] == false).await;
    assert_eq!((&status["nodes"][0]["name"], &status["nodes"][0]["state"]), (&json!("decode-0"), &json!("dead")));
    let tenants = cluster.millctl(&["tenants", "list"]).await.unwrap();
    assert!(tenants["tenants"].as_array().unwrap().iter().any(|tenant| tenant["name"] == "acme"), "{tenants}");
    let mut peer = Peer::dial(&endpoint, cluster.addresses[1], 7, Some(model())).await;
    let (same, later) = peer.join(&join("decode-0", Role::Decode, 7, model())).await.unwrap();
    assert_eq!(same, node, "its number stays");
    assert!(later.0 > epoch.0 + (1 << 39), "an epoch that the old life cannot have granted: {later}");
}

fn names(list: &[usize]) -> Vec<String> {
    let mut list = list.to_vec();
    list.sort_unstable();
    list.iter().map(|i| format!("coordinator-{}", i + 1)).collect()
}

fn name(i: usize) -> Value {
    json!(format!("coordinator-{}", i + 1))
}

/// Sends a request to a gateway and does not wait for the answer.
fn ask_gateway(http: &str) -> TcpStream {
    let body = json!({"model": "tiny", "prompt": [1, 2, 3], "max_tokens": 1}).to_string();
    let mut stream = TcpStream::connect(http).unwrap();
    let head = format!(
        "POST /v1/completions HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n",
        body.len()
    );
    stream.write_all((head + &body).as_bytes()).unwrap();
    stream
}

/// Empties a replica's disk, sees it refused, and puts a new one in its place, beside the two `others`; gives that.
async fn lose_the_disk_of(cluster: &mut Cluster, admin: &mut Peer, wiped: usize, others: [usize; 2]) -> usize {
    cluster.replicas[wiped] = None;
    std::fs::remove_dir_all(cluster.bed.path(&format!("coordinator-{}", wiped + 1))).unwrap();
    assert!(cluster.run_in_vain(wiped).await.contains("millctl members replace"));
    let new = cluster.plan_replica();
    let address = cluster.addresses[new].to_string();
    admin.members("add", json!({"name": name(new), "address": address}), json!({})).await;
    cluster.launch(new).await;
    let voters = names(&[others[0], others[1], new]);
    for _ in 0..2 {
        admin.members("replace", json!({"old": name(wiped), "new": name(new)}), json!({"voters": voters})).await;
    }
    new
}

#[tokio::test(flavor = "multi_thread")]
async fn members_come_vote_go_and_are_replaced() {
    let mut cluster = Cluster::start().await;
    let mut operator_0 = operator(&cluster, 0).await;
    let led = |s: &Value| s["quorum"] == true && s["members"].as_array().unwrap().iter().all(|m| m["reachable"] == true);
    let status = operator_0.until(json!({"q": "status"}), led).await;
    let leader = leader_of(&status).unwrap();
    let (goes, wiped) = ((leader + 1) % 3, (leader + 2) % 3);
    let mut admin = operator(&cluster, goes).await;

    // A node that caches a block.
    let endpoint = cluster.endpoint(Role::Decode, "decode-0");
    let mut uplink = Peer::dial(&endpoint, cluster.addresses[leader], 7, Some(model())).await;
    let (node, epoch) = uplink.join(&join("decode-0", Role::Decode, 7, model())).await.unwrap();
    let beating = beat(vec![uplink.link.clone()], node, epoch);
    uplink.link.send_frame(&delta(node, epoch, 0, 1)).unwrap();

    // A learner is added through a follower, cannot vote before it is there, and then is a warm gateway.
    let learner = cluster.plan_replica();
    let address = cluster.addresses[learner].to_string();
    let is_learner = json!({"role": "learner", "learners": names(&[learner])});
    // Whoever asks again, as after a time-out, hears the same.
    for _ in 0..2 {
        admin.members("add", json!({"name": name(learner), "address": address}), is_learner.clone()).await;
    }
    let refused =
        |answer: Result<Value, String>, word: &str| assert!(answer.as_ref().is_err_and(|why| why.starts_with(word)), "{answer:?}");
    refused(admin.ask(json!({"q": "members", "op": "add", "name": name(learner), "address": "10.0.0.4:7000"})).await, "conflict: ");
    refused(admin.ask(json!({"q": "members", "op": "promote", "member": name(learner)})).await, "conflict: ");
    refused(admin.ask(json!({"q": "members", "op": "remove", "member": "coordinator-9"})).await, "not found: ");
    refused(admin.ask(json!({"q": "members", "op": "add", "name": "other-9", "address": address})).await, "usage: ");
    cluster.launch(learner).await;
    let is_there = |one: &ReplicaAddress| one.replica == ReplicaId(4) && one.address == address;
    uplink.find(|message| matches!(message, Frame::Replicas(told) if told.iter().any(is_there)).then_some(())).await;
    let mut gateway = Peer::dial(&endpoint, cluster.addresses[learner], 7, Some(model())).await;
    let beating_there = beat(vec![gateway.link.clone()], node, epoch);
    let mut newcomer = operator(&cluster, learner).await;
    newcomer.until(json!({"q": "cache_stat"}), |stat| stat["blocks"] == 1).await;
    let warm = |s: &Value| s["members"][learner]["role"] == "learner" && s["nodes"][0]["usable"] == true && s["quorum"] == true;
    newcomer.until(json!({"q": "status"}), warm).await;
    let request = ask_gateway(&address);
    let ticket =
        gateway.find(|message| if let Frame::Assignment(assignment) = message { Some(assignment.ticket) } else { None }).await;
    assert_eq!(ticket.gateway, ReplicaId(4), "the learner routes");
    drop(request);

    // It is promoted. One that is dead is removed, and stops when it comes back.
    let voters = names(&[0, 1, 2, learner]);
    admin.members("promote", json!({"member": name(learner)}), json!({"voters": voters})).await;
    cluster.replicas[goes] = None;
    let is_gone = json!({"role": "removed", "voters": names(&[leader, wiped, learner])});
    newcomer.members("remove", json!({"member": name(goes)}), is_gone).await;
    assert!(cluster.run_in_vain(goes).await.contains("was removed from the cluster"));
    let listed = newcomer.query(json!({"q": "members_list", "fresh": true})).await;
    assert_eq!((&listed["fresh"], &listed["stale"], listed["members"].as_array().unwrap().len()), (&json!(true), &json!(false), 3));

    // One whose disk is lost is refused under its old number, and replaced.
    let fifth = lose_the_disk_of(&mut cluster, &mut newcomer, wiped, [leader, learner]).await;

    // Leadership moves on demand; a leader that is removed hands it over, and what was cached is known to all.
    newcomer.members("transfer_leader", json!({"to": name(fifth)}), json!({"leader": name(fifth)})).await;
    newcomer.members("remove", json!({"member": name(fifth)}), json!({})).await;
    let mut gone = cluster.replicas[fifth].take().unwrap();
    assert_eq!(gone.exit().await.code, Some(1), "it stops by itself");
    gateway.link.send_frame(&delta(node, epoch, 1, 2)).unwrap();
    gateway.find(|message| (message == Frame::DeltaApplied { epoch, seq: 2 }).then_some(())).await;
    let whole = |s: &Value| s["quorum"] == true && s["members"].as_array().unwrap().len() == 2 && led(s);
    newcomer.until(json!({"q": "status"}), whole).await;
    beating.abort();
    beating_there.abort();
}

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn three_replicas_take_nodes_in_and_survive_the_leader() {
        let mut cluster = Cluster::start().await;
        let whole = |s: &Value| {
            s["quorum"] == true && s["stale"] == false && s["members"].as_array().unwrap().iter().all(|m| m["reachable"] == true)
        };
        let mut operators = [operator(&cluster, 0).await, operator(&cluster, 1).await, operator(&cluster, 2).await];
        let status = operators[0].until(json!({"q": "status"}), whole).await;
        let leader = leader_of(&status).unwrap();
        let (follower, third) = ((leader + 1) % 3, (leader + 2) % 3);
        assert_eq!(status["leader"], format!("coordinator-{}", leader + 1));
        assert_eq!(status["members"][follower]["http"], cluster.addresses[follower].to_string());

        // A node joins through a follower.
        let endpoint = cluster.endpoint(Role::Decode, "decode-0");
        let mut links = Vec::new();
        for addr in &cluster.addresses {
            links.push(Peer::dial(&endpoint, *addr, 7, Some(model())).await);
        }
        let asked = join("decode-0", Role::Decode, 7, model());
        let (node, epoch) = links[follower].join(&asked).await.unwrap();
        assert_eq!(links[third].join(&asked).await, Ok((node, epoch)), "the same process may ask again");
        let beating = beat(links.iter().map(|peer| peer.link.clone()).collect(), node, epoch);

        // Its name is taken while it lives, and other models do not fit.
        let mut usurper = Peer::dial(&endpoint, cluster.addresses[third], 8, Some(model())).await;
        let (reason, retry) = usurper.join(&join("decode-0", Role::Decode, 8, model())).await.unwrap_err();
        assert!(retry && reason.contains("held by a live process (pid 4242"), "{reason}");
        let other = ModelIdentity { weights: [9; 32], ..model() };
        let stranger_endpoint = cluster.endpoint(Role::Prefill, "prefill-0");
        let mut stranger = Peer::dial(&stranger_endpoint, cluster.addresses[leader], 9, Some(other.clone())).await;
        let (reason, retry) = stranger.join(&join("prefill-0", Role::Prefill, 9, other)).await.unwrap_err();
        assert!(!retry && reason.contains("weights"), "{reason}");

        // What it caches reaches every replica, whichever it tells.
        links[follower].link.send_frame(&delta(node, epoch, 0, 1)).unwrap();
        assert_eq!(links[follower].recv().await, Frame::DeltaApplied { epoch, seq: 1 });
        links[third].link.send_frame(&delta(node, epoch, 5, 2)).unwrap();
        assert_eq!(links[third].recv().await, Frame::WantSnapshot { epoch });
        for operator in &mut operators {
            operator.until(json!({"q": "cache_stat"}), |stat| stat["blocks"] == 1 && stat["nodes"][0]["seq"] == 1).await;
        }

        // A cache that differs after the same deltas is found, on every replica; and the replicas find each other equal.
        let said = CacheDigest { node, epoch, seq: 1, blocks: 2, digest: 5 };
        links[follower].link.send_frame(&Frame::CacheDigest(said)).unwrap();
        assert_eq!(links[follower].recv().await, Frame::WantSnapshot { epoch });
        let agree = |s: &Value| s["replicas"]["agreed"].as_u64() > Some(0) && s["replicas"]["differing"] == json!([]);
        for operator in &mut operators {
            operator.until(json!({"q": "cache_stat"}), |stat| stat["drift"]["found"] == 1 && agree(stat)).await;
        }

        // The leader is lost; the others go on, with the same node and the same blocks.
        cluster.replicas[leader] = None;
        let went_on =
            |s: &Value| s["quorum"] == true && s["members"][leader]["reachable"] == false && s["nodes"][0]["usable"] == true;
        let status = operators[follower].until(json!({"q": "status"}), went_on).await;
        assert_eq!((&status["nodes"][0]["state"], &status["nodes"][0]["blocks"]["in_use"]), (&json!("up"), &json!(3)));
        links[follower].link.send_frame(&delta(node, epoch, 1, 2)).unwrap();
        assert_eq!(links[follower].recv().await, Frame::DeltaApplied { epoch, seq: 2 });

        // It comes back with its log.
        cluster.launch(leader).await;
        let mut back = operator(&cluster, leader).await;
        back.until(json!({"q": "cache_stat"}), |stat| stat["blocks"] == 2).await;
        back.until(json!({"q": "status"}), whole).await;

        // Silence ends a lease.
        beating.abort();
        operators[third].until(json!({"q": "status"}), |s| s["nodes"][0]["state"] == "dead").await;
    }
}
