//! Who is alive: a node that is gone is not chosen any more after a second; a node that is there keeps its place whatever happens to the
//! coordinators and to the clocks.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use millrace_e2e::cluster::{Cluster, Member, Plan};
use millrace_e2e::stream::{End, complete};
use millrace_e2e::{TRIES_MAX, WAIT_MAX, eventually, http, in_tries, process, prompt};
use serde_json::{Value, json};

/// A node that is not heard from for so long gets no new work.
const FRESH: Duration = Duration::from_secs(1);
/// For what was on its way.
const SLACK: Duration = Duration::from_millis(200);
const CLIENTS: usize = 4;

/// Where a request ran.
#[derive(Debug)]
struct Ran {
    begun: Instant,
    attempts: u64,
    nodes: [Option<String>; 2],
}

/// Sends requests, each unlike all others, until told to stop.
struct Clients {
    stop: Arc<AtomicBool>,
    tasks: Vec<tokio::task::JoinHandle<Vec<Ran>>>,
}

impl Clients {
    fn start(cluster: &Cluster) -> Self {
        let (stop, sent) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let client = |_| tokio::spawn(ask(cluster.http, cluster.model.clone(), stop.clone(), sent.clone()));
        let tasks = (0..CLIENTS).map(client).collect();
        Self { stop, tasks }
    }

    async fn stop(self) -> Vec<Ran> {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = Vec::new();
        for task in self.tasks {
            all.extend(task.await.unwrap());
        }
        all
    }
}

async fn ask(at: SocketAddr, model: String, stop: Arc<AtomicBool>, sent: Arc<AtomicUsize>) -> Vec<Ran> {
    let mut all = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let number = sent.fetch_add(1, Ordering::Relaxed);
        let body = json!({
            "model": model, "prompt": prompt(number, 48), "max_tokens": 6, "ignore_eos": true, "temperature": 0,
            "millrace_timings": true, "cache_salt": number.to_string(),
        });
        let begun = Instant::now();
        let answer = http::send(at, "POST", "/v1/completions", body.to_string()).await.unwrap().ok();
        let name = |value: &Value| value.as_str().map(str::to_owned);
        let timings = &answer["millrace"];
        let nodes = [name(&timings["prefill"]["node"]), name(&timings["decode_node"])];
        all.push(Ran { begun, attempts: timings["attempts"].as_u64().unwrap(), nodes });
    }
    all
}

/// Takes a node away under requests. An error when it had none before, or some that came later than a second after it was gone: its last
/// heartbeat may have waited for a gateway that stood still.
async fn take_away(cluster: &Cluster, signal: &str, name: &str) -> Result<(), String> {
    let pid = cluster.pid(name, None).await;
    let clients = Clients::start(cluster);
    tokio::time::sleep(FRESH).await;
    let gone = Instant::now();
    assert!(process::signal(signal, pid));
    tokio::time::sleep(FRESH + SLACK).await;
    // The first clients may still wait for answers that were on their way.
    let later = Clients::start(cluster);
    tokio::time::sleep(FRESH * 2).await;
    let (later, all) = (later.stop().await, clients.stop().await);
    if signal == "STOP" {
        assert!(process::signal("CONT", pid));
        cluster.rests().await;
    }
    let chosen = |ran: &&Ran| ran.nodes.iter().flatten().any(|node| node == name);
    let before = all.iter().filter(|ran| ran.begun < gone).filter(chosen).count();
    let wrong: Vec<&Ran> = later.iter().filter(|ran| chosen(ran) || ran.attempts > 1).collect();
    let found = format!("{signal} of {name}: {before} requests went there before, and of {} later ones {wrong:?}", later.len());
    println!("{found}");
    let excused = gone + SLACK + FRESH * 2; // no gateway stands still for longer
    assert!(!later.iter().any(|ran| chosen(&ran) && ran.begun > excused), "{found}");
    if before > 0 && later.len() > 5 && wrong.is_empty() { Ok(()) } else { Err(found) }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_gone_is_not_chosen_later_than_a_second() {
    // From the last to the first: a node that stood still is predicted to be slow for a while, so the others are the ones to kill.
    let mut left = vec![("KILL", "prefill-2"), ("KILL", "decode-2"), ("STOP", "prefill-1"), ("STOP", "decode-1")];
    in_tries("nobody goes to who is gone", TRIES_MAX, async |_| {
        let cluster = Cluster::start(Plan { restart: false, ..Plan::checksum(100) }).await;
        while let Some(&(signal, name)) = left.last() {
            take_away(&cluster, signal, name).await?;
            left.pop();
        }
        Ok(())
    })
    .await;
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
async fn without_a_quorum_answers_go_on_and_nobody_loses_its_place() {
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
    let dir = tempfile::tempdir().unwrap();
    let env = vec![("LD_PRELOAD".to_owned(), jumping_clock(dir.path()))];
    let cluster = Cluster::start(Plan { env, ..Plan::checksum(100) }).await;
    let before = epochs(&cluster).await;
    // A leader whose disk is slow for a moment loses its office too.
    in_tries("a leader stays while clocks jump", TRIES_MAX, async |_| {
        let leader = cluster.rests().await.leader;
        let jumps = jumps(&cluster).await;
        assert_eq!(epochs(&cluster).await, before);
        let now = cluster.rests().await.leader;
        if jumps >= 4 && now == leader { Ok(()) } else { Err(format!("{jumps} jumps, {leader:?} led and {now:?} does")) }
    })
    .await;
}

/// Asks for answers, for longer than a lease; gives how often their clock had jumped.
async fn jumps(cluster: &Cluster) -> usize {
    let (mut created, began) = (Vec::new(), Instant::now());
    while began.elapsed() < Duration::from_secs(7) {
        let body = json!({"model": cluster.model, "prompt": [5, 6, 7], "max_tokens": 20, "ignore_eos": true});
        let answer = http::send(cluster.http, "POST", "/v1/completions", body.to_string()).await.unwrap().ok();
        created.push(answer["created"].as_i64().unwrap());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    created.windows(2).filter(|pair| (pair[1] - pair[0]).abs() > 3600).count()
}
