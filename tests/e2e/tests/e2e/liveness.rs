//! Who is alive: a node that is gone is not chosen any more after a second; a node that is there keeps its place whatever happens to the
//! coordinators and to the clocks.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use millrace_admin::members::Member;
use millrace_e2e::cluster::{Cluster, Plan, gateway};
use millrace_e2e::stream::{End, complete};
use millrace_e2e::{WAIT_MAX, eventually, http, process, prompt, turns};
use serde_json::{Value, json};
use tokio::sync::watch;

/// A node that is not heard from for so long gets no new work.
const FRESH: Duration = Duration::from_secs(1);
/// For what was on its way.
const SLACK: Duration = Duration::from_millis(200);
const CLIENTS: usize = 4;
const LATER_REQUESTS: usize = 100;

/// Where a request ran.
#[derive(Debug)]
struct Ran {
    attempts: u64,
    nodes: [Option<String>; 2],
}

/// Sends requests, each unlike all others, until told to stop.
struct Clients {
    stop: Arc<AtomicBool>,
    ran: watch::Sender<Vec<Ran>>,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

impl Clients {
    fn start(cluster: &Cluster) -> Self {
        let (stop, ran) = (Arc::new(AtomicBool::new(false)), watch::Sender::default());
        let client = |_| tokio::spawn(ask(cluster.http, cluster.model.clone(), stop.clone(), ran.clone()));
        let tasks = (0..CLIENTS).map(client).collect();
        Self { stop, ran, tasks }
    }

    async fn until(&self, what: &str, holds: impl Fn(&[Ran]) -> bool) {
        let mut ran = self.ran.subscribe();
        tokio::time::timeout(WAIT_MAX, ran.wait_for(|ran| holds(ran))).await.expect(what).unwrap();
    }

    async fn stop(self) -> Vec<Ran> {
        self.stop.store(true, Ordering::Relaxed);
        for task in self.tasks {
            task.await.unwrap();
        }
        self.ran.send_replace(Vec::new())
    }
}

async fn ask(at: SocketAddr, model: String, stop: Arc<AtomicBool>, ran: watch::Sender<Vec<Ran>>) {
    static SENT: AtomicUsize = AtomicUsize::new(0);
    while !stop.load(Ordering::Relaxed) {
        let number = SENT.fetch_add(1, Ordering::Relaxed);
        let body = json!({
            "model": model, "prompt": prompt(number, 48), "max_tokens": 6, "ignore_eos": true, "temperature": 0,
            "millrace_timings": true, "cache_salt": number.to_string(),
        });
        let answer = http::send(at, "POST", "/v1/completions", body.to_string()).await.unwrap().ok();
        let name = |value: &Value| value.as_str().map(str::to_owned);
        let timings = &answer["millrace"];
        let nodes = [name(&timings["prefill"]["node"]), name(&timings["decode_node"])];
        ran.send_modify(|ran| ran.push(Ran { attempts: timings["attempts"].as_u64().unwrap(), nodes }));
    }
}

/// Takes a node away under requests. None that begins more than [`FRESH`] later may be sent to it.
async fn take_away(cluster: &Cluster, signal: &str, name: &str) {
    let (pid, members) = (cluster.pid(name, None).await, cluster.status().await.unwrap().members);
    let chosen = |ran: &Ran| ran.nodes.iter().flatten().any(|node| node == name);
    let clients = Clients::start(cluster);
    clients.until("the node gets requests", |ran| ran.iter().any(chosen)).await;
    assert!(process::signal(signal, pid));
    // A gateway that has answered since the signal has also read the node's last heartbeat.
    for member in &members {
        assert_eq!(http::send(gateway(member).unwrap(), "GET", "/v1/models", "").await.unwrap().status, 200);
    }
    // The timeout is what is tested here, so this is a fixed wait.
    tokio::time::sleep(FRESH + SLACK).await;
    // The first clients may still wait for answers that were on their way.
    let later = Clients::start(cluster);
    later.until("requests are served without the node", |ran| ran.len() >= LATER_REQUESTS).await;
    let wrong: Vec<Ran> = later.stop().await.into_iter().filter(|ran| chosen(ran) || ran.attempts > 1).collect();
    assert!(wrong.is_empty(), "{signal} of {name}: {wrong:?}");
    clients.stop().await;
    if signal == "STOP" {
        assert!(process::signal("CONT", pid));
        cluster.rests().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_gone_is_not_chosen_later_than_a_second() {
    let _turn = turns::alone().await;
    // Every usable node gets its turn. The default route would also pass over one that has only been slow.
    let cluster = Cluster::start(Plan { restart: false, route: "round-robin", ..Plan::checksum(100) }).await;
    for (signal, name) in [("STOP", "decode-1"), ("STOP", "prefill-1"), ("KILL", "decode-2"), ("KILL", "prefill-2")] {
        take_away(&cluster, signal, name).await;
    }
}

/// The nodes' incarnations.
async fn epochs(cluster: &Cluster) -> BTreeMap<String, u64> {
    cluster.rests().await.nodes.into_iter().map(|node| (node.name, node.epoch)).collect()
}

async fn answers(cluster: &Cluster, salt: &str) {
    let body = json!({
        "model": cluster.model, "prompt": [5, 6, 7], "max_tokens": 8, "ignore_eos": true, "stream": true, "cache_salt": salt,
    });
    let answer = complete(cluster.http, "/v1/completions", &body).await;
    assert_eq!(answer.end, End::Whole, "{salt}");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_lease_ends_because_all_coordinators_do_again_and_again() {
    let cluster = Cluster::start(Plan::checksum(100)).await;
    let before = epochs(&cluster).await;
    let mut status = cluster.rests().await;
    for round in 0..3 {
        let dead: Vec<u32> = status.members.iter().map(|member| member.pid.unwrap()).collect();
        assert!(dead.iter().all(|pid| process::signal("KILL", *pid)));
        status = eventually("other processes have a leader", WAIT_MAX, async || {
            let status = cluster.status().await?;
            // Of one that does not answer yet only a former process is known.
            let fresh = |member: &Member| member.reachable && member.pid.is_some_and(|pid| !dead.contains(&pid));
            if status.members.iter().all(fresh) && status.quorum { Ok(status) } else { Err(format!("{status:?}")) }
        })
        .await;
        println!("round {round}: all coordinators are new");
    }
    assert_eq!(epochs(&cluster).await, before, "no node had to join again");
    answers(&cluster, "after").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ci_without_a_quorum_answers_go_on_and_nobody_loses_its_place() {
    let cluster = Cluster::start(Plan::checksum(8000)).await;
    let before = epochs(&cluster).await;
    let body = json!({
        "model": cluster.model, "prompt": [5, 6, 7], "max_tokens": 480, "ignore_eos": true, "stream": true, "temperature": 0,
    });
    let (at, model) = (cluster.http, cluster.model.clone());
    let running = tokio::spawn(async move { complete(at, "/v1/completions", &body).await });
    let status = eventually("a status", WAIT_MAX, async || cluster.status().await).await;
    let stopped: Vec<u32> = status.members.iter().take(2).map(|member| member.pid.unwrap()).collect();
    assert!(stopped.iter().all(|pid| process::signal("STOP", *pid)));
    let body = json!({"model": model, "prompt": [8, 9], "max_tokens": 20, "ignore_eos": true, "stream": true});
    for n in 0..6 {
        let answer = complete(at, "/v1/completions", &body).await;
        assert_eq!(answer.end, End::Whole, "request {n} without a quorum");
    }
    assert_eq!(running.await.unwrap().end, End::Whole, "the one that ran");
    assert!(stopped.iter().all(|pid| process::signal("CONT", *pid)));
    assert_eq!(epochs(&cluster).await, before);
}

/// Makes every process's wall clock jump by two hours each second, and nothing else.
const JUMPS: &str = r"
#define _GNU_SOURCE
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t clock, struct timespec *out) {
    struct timespec steady;
    long failed = syscall(SYS_clock_gettime, clock, out);
    if (failed || clock != CLOCK_REALTIME) return failed;
    syscall(SYS_clock_gettime, CLOCK_MONOTONIC, &steady);
    out->tv_sec += steady.tv_sec % 2 ? 3600 : -3600;
    return 0;
}
";

fn jumping_clock(dir: &Path) -> String {
    let (source, library) = (dir.join("jumps.c"), dir.join("jumps.so"));
    std::fs::write(&source, JUMPS).unwrap();
    let built = Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(&library).arg(&source).status();
    assert!(built.is_ok_and(|status| status.success()), "cc, which the build needs too, makes the library");
    library.display().to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn clocks_that_jump_change_nothing() {
    let _turn = turns::alone().await;
    let dir = tempfile::tempdir().unwrap();
    let env = vec![("LD_PRELOAD".to_owned(), jumping_clock(dir.path()))];
    let cluster = Cluster::start(Plan { env, ..Plan::checksum(100) }).await;
    let before = epochs(&cluster).await;
    let leader = cluster.rests().await.leader;
    ask_while_clocks_jump(&cluster).await;
    assert_eq!(epochs(&cluster).await, before);
    assert_eq!(cluster.rests().await.leader, leader);
}

/// Asks until the answers' clock has jumped eight times. It jumps once a second, so that takes longer than a lease.
async fn ask_while_clocks_jump(cluster: &Cluster) {
    let mut created = Vec::new();
    eventually("the clock jumps", WAIT_MAX, async || {
        let body = json!({"model": cluster.model, "prompt": [5, 6, 7], "max_tokens": 20, "ignore_eos": true});
        let answer = http::send(cluster.http, "POST", "/v1/completions", body.to_string()).await.unwrap().ok();
        created.push(answer["created"].as_i64().unwrap());
        let jumps = created.windows(2).filter(|pair| (pair[1] - pair[0]).abs() > 3600).count();
        if jumps > 7 { Ok(()) } else { Err(format!("{jumps} jumps")) }
    })
    .await;
}
