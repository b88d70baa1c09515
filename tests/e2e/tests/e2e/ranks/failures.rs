//! A node fails as a unit. Its KV memory is an anonymous file, so when its processes are gone nothing else is left.

use std::time::Duration;

use millrace_e2e::asked::Asked;
use millrace_e2e::{in_tries, prompt};

use super::*;

const QUICK: &str = "--rank-timeout=2";

/// Starts `decode-ranks` and returns its processes, rank 0 first.
async fn ranks(fleet: &mut Fleet, flags: &[&str], nodes: u8) -> Vec<u32> {
    fleet.usable(1, MODEL, nodes - 1).await;
    start(fleet, "decode-ranks", MODEL, flags);
    fleet.usable(1, MODEL, nodes).await;
    let leader = fleet.pid("decode-ranks");
    [vec![leader], children(leader)].concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_keep_their_tokens_when_a_follower_is_killed_or_stopped() {
    let mut fleet = fleet(&[MODEL], &[]).await;
    start(&mut fleet, "decode-spare", MODEL, &[]);
    fleet.usable(1, MODEL, 1).await;
    let body = |number| {
        json!({"model": MODEL, "prompt": prompt(number, 40), "temperature": 0, "max_tokens": 200, "ignore_eos": true,
            "return_token_ids": true, "stream": true, "millrace_timings": true, "stream_options": {"include_usage": true}})
    };
    let asked = Asked::undisturbed(fleet.gateways[0], "/v1/completions", (0..4).map(body).collect()).await;
    for (signal, split, words) in [("KILL", TP2, "SIGKILL"), ("STOP", TP2, "silent"), ("KILL", PP2, "SIGKILL")] {
        in_tries(signal, 10, async |number| {
            let (pids, salt) = (ranks(&mut fleet, &[split, QUICK], 2).await, format!("{signal} {split} {number}"));
            let answers = asked.interrupt(&salt, (4, 3), (signal, pids[1])).await;
            fleet.exit("decode-ranks").await.assert_refused(&["rank 1", words]);
            all_end(&pids).await;
            answers
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_node_leaves_no_process_however_it_ends() {
    let mut fleet = fleet(&[MODEL], &[]).await;
    // Signals by rank, and the exit code of rank 0.
    let cases: [(&[(&str, usize)], _); 5] = [
        (&[("KILL", 1)], Some(1)),
        (&[("STOP", 1), ("KILL", 0)], None),
        (&[("STOP", 0)], None),
        (&[("TERM", 1)], Some(0)),
        (&[("INT", 1), ("INT", 0)], Some(0)),
    ];
    for (signals, code) in cases {
        let pids = ranks(&mut fleet, &[TP2, QUICK], 1).await;
        assert_eq!(pids.len(), 2);
        signals.iter().for_each(|(signal, rank)| _ = process::signal(signal, pids[*rank]));
        let ended = fleet.exit("decode-ranks").await;
        assert_eq!(ended.code, code, "{signals:?}: {}", ended.stderr);
        all_end(&pids).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ranks_share_one_pool_listen_on_loopback_and_survive_a_pause_of_all() {
    let mut fleet = fleet(&[MODEL], &[]).await;
    let pids = ranks(&mut fleet, &[TP2, QUICK], 1).await;
    for name in ["memfd:millrace-kv", "memfd:millrace-all-reduce"] {
        let files: Vec<Vec<String>> = pids.iter().map(|pid| mapped(*pid, name)).collect();
        assert!(files[0].len() == 1 && files[0] == files[1], "{name}: {files:?}");
    }
    let sockets: Vec<String> = pids.iter().flat_map(|pid| tcp_addresses(*pid)).collect();
    assert!(!sockets.is_empty() && sockets.iter().all(|address| address.contains("0100007F:")), "{sockets:?}");
    pids.iter().for_each(|pid| assert!(process::signal("STOP", *pid)));
    // The pause is the fault: it outlasts the timeout.
    tokio::time::sleep(Duration::from_secs(3)).await;
    pids.iter().for_each(|pid| assert!(process::signal("CONT", *pid)));
    fleet.usable(1, MODEL, 1).await;
    ask(&fleet, MODEL, &golden(MODEL)[0]).await;
    assert!(pids.iter().all(|pid| process::lives(*pid)));
}

/// The inodes of the files with this name that a process maps.
fn mapped(pid: u32, name: &str) -> Vec<String> {
    let maps = std::fs::read_to_string(format!("/proc/{pid}/maps")).unwrap();
    let inodes = maps.lines().filter(|line| line.contains(name)).filter_map(|line| line.split_whitespace().nth(4));
    inodes.map(str::to_owned).collect::<std::collections::BTreeSet<_>>().into_iter().collect()
}

/// The local addresses of a process's TCP sockets, as /proc writes them.
fn tcp_addresses(pid: u32) -> Vec<String> {
    let files = std::fs::read_dir(format!("/proc/{pid}/fd")).unwrap().filter_map(|fd| std::fs::read_link(fd.ok()?.path()).ok());
    let files: Vec<String> = files.map(|target| target.display().to_string()).collect();
    let tables = ["tcp", "tcp6"].map(|table| std::fs::read_to_string(format!("/proc/{pid}/net/{table}")).unwrap_or_default());
    let rows = tables.iter().flat_map(|table| table.lines()).map(|line| line.split_whitespace().collect::<Vec<_>>());
    rows.filter(|row| files.contains(&format!("socket:[{}]", row[9]))).map(|row| row[1].to_owned()).collect()
}
