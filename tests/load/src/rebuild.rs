//! How long a replica takes to come back: from its own snapshot after a restart, and from its leader's when it has nothing.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use coordinator::state::{Replicated, SharedCluster};
use millrace_cluster::cluster::Command;
use millrace_log::{RaftConfig, found};

use crate::index::filled;
use crate::replicas;
use crate::report::{Row, add};

/// How long an empty replica may take.
const CATCH_UP_WAIT_MAX: Duration = Duration::from_secs(300);

/// Measures with an index of `blocks` blocks. Blocks the thread.
///
/// # Errors
/// A replica does not start, or does not come back.
pub fn measure(blocks: u64, runs: usize) -> Result<Vec<Row>> {
    let state = filled(blocks, 1);
    ensure!(state.holders().blocks() as u64 == blocks, "{} blocks are in the index", state.holders().blocks());
    let (applied, bytes) = (state.applied(), state.snapshot());
    drop(state);
    let name = format!("{blocks} blocks, snapshot of {:.0} MB", bytes.len() as f64 / 1e6);
    let mut rows = Vec::new();
    for _ in 0..runs {
        add(&mut rows, format!("replica restart to ready, {name}, s"), restart(applied, &bytes)?);
        let caught = catch_up(applied, &bytes)?;
        add(&mut rows, format!("empty replica catches up, {name}, s"), caught.elapsed_s);
        add(&mut rows, format!("commits meanwhile, one at a time, {name}, commits/s"), caught.commits_per_s);
        add(&mut rows, format!("slowest commit meanwhile, {name}, ms"), caught.slowest_ms);
    }
    Ok(rows)
}

fn machine() -> Replicated {
    Replicated::new(SharedCluster::default())
}

/// Seconds until a replica that finds its snapshot leads, which it does after an election.
fn restart(applied: u64, state: &[u8]) -> Result<f64> {
    replicas::run(async |replicas| {
        let config = RaftConfig::new(1, vec![1], replicas.config(1).dir, "bench");
        found(config.clone(), applied, state)?;
        let begun = Instant::now();
        replicas.start(config, machine())?;
        replicas.leader().await?;
        Ok(begun.elapsed().as_secs_f64())
    })
}

struct CaughtUp {
    elapsed_s: f64,
    commits_per_s: f64,
    slowest_ms: f64,
}

/// A replica with nothing joins two that have the state, while a client commits one small command after the other.
fn catch_up(applied: u64, state: &[u8]) -> Result<CaughtUp> {
    replicas::run(async |replicas| {
        for id in 1..=2 {
            found(replicas.config(id), applied, state)?;
        }
        for id in 1..=2 {
            replicas.start(replicas.config(id), machine())?;
        }
        let leader = replicas.leader().await?;
        let term = leader.status().term;
        let command = Command::Renew { elapsed_us: 0, nodes: Vec::new() }.encode();
        let (begun, mut commits, mut slowest_ms) = (Instant::now(), 0_u32, 0.0_f64);
        let third = replicas.start(replicas.config(3), machine())?;
        while third.status().applied < leader.status().snapshot_index.max(applied) {
            ensure!(begun.elapsed() < CATCH_UP_WAIT_MAX, "the third replica does not catch up");
            let proposed = Instant::now();
            leader.propose(command.clone()).await?;
            slowest_ms = slowest_ms.max(proposed.elapsed().as_secs_f64() * 1e3);
            commits += 1;
        }
        let elapsed_s = begun.elapsed().as_secs_f64();
        ensure!(leader.status().term == term, "leadership was lost meanwhile");
        Ok(CaughtUp { elapsed_s, commits_per_s: f64::from(commits) / elapsed_s, slowest_ms })
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn replicas_come_back_with_a_small_index() {
        let rows = super::measure(30_000, 1).expect("both ways of coming back");
        assert_eq!(rows.len(), 4);
    }
}
