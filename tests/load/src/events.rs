//! Block events a second through three replicas: deltas are made, encoded, proposed, written to three logs with real syncs,
//! committed, and applied to three indexes, which must be equal in the end.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use coordinator::state::{Replicated, SharedCluster};
use futures_util::future::try_join_all;
use millload::figures::median;
use millrace_cluster::cluster::{self, Answer, Command, DeltaVerdict};
use millrace_control::deltas::{BATCH_OPS_MAX, FOLD_WAIT};
use millrace_log::RaftHandle;
use millrace_types::ids::{Epoch, NodeId};
use millrace_types::message::{BlockOp, DELTA_OPS_MAX, Delta};

use crate::index::{join, name};
use crate::machine::cpu_s;
use crate::replicas;
use crate::report::{Row, add, percentile};

/// Blocks in the index while it is measured: events then store and evict by turns.
const BLOCKS: u64 = 1 << 20;
/// What is to be reached, and what there can be.
const LOADS: [(&str, Option<f64>); 2] = [("1,000,000 offered", Some(1e6)), ("as many as there can be", None)];
/// Who proposes: in a cluster each replica has one batch on its way.
const PROPOSERS: u64 = 3;
/// Nodes that each of them speaks for.
const NODES_EACH: u64 = 16;

/// Measures each load. Blocks.
///
/// # Errors
/// A replica does not start or stops, an event is not applied, or the indexes differ.
pub fn measure(runs: usize, quick: bool) -> Result<Vec<Row>> {
    let duration = Duration::from_secs(if quick { 1 } else { 5 });
    let mut rows = Vec::new();
    for (title, events_per_s) in LOADS {
        for _ in 0..runs {
            let before_s = cpu_s();
            let (elapsed_s, entries) = run(BLOCKS, events_per_s, duration)?;
            let events: f64 = entries.iter().map(|entry| entry.events as f64).sum();
            let commits_ms: Vec<f64> = entries.iter().map(|entry| entry.commit_ms).collect();
            // Filling counts too: all events that the replicas applied.
            let cpu_s_per_million = (cpu_s() - before_s) / (events + BLOCKS as f64) * 1e6;
            for (what, value) in [
                ("events/s", events / elapsed_s),
                ("commit median ms", median(&commits_ms)),
                ("commit 99th percentile ms", percentile(&commits_ms, 0.99)),
                ("events in an entry", events / entries.len() as f64),
                ("processor seconds for 1 M events, all three", cpu_s_per_million),
            ] {
                add(&mut rows, format!("block events, 3 replicas, fsync, index of 1 Mi blocks, {title}, {what}"), value);
            }
        }
    }
    Ok(rows)
}

/// One entry of the log.
struct Entry {
    events: usize,
    /// From its proposal to its answer.
    commit_ms: f64,
}

/// Fills the index with so many blocks, and goes on at a rate: the seconds that took, and its entries.
fn run(blocks: u64, events_per_s: Option<f64>, duration: Duration) -> Result<(f64, Vec<Entry>)> {
    let clusters: [SharedCluster; 3] = Default::default();
    let measured = replicas::run(async |replicas| {
        let leader = replicas.start_all(|id| Replicated::new(clusters[id as usize - 1].clone())).await?;
        let mut speakers = Vec::new();
        for first in 0..PROPOSERS {
            speakers.push(Speaker::join(&leader, first * NODES_EACH + 1, blocks / (PROPOSERS * NODES_EACH)).await?);
        }
        try_join_all(speakers.iter_mut().map(|speaker| speaker.speak(None, None))).await?;
        let begun = Instant::now();
        let entries = try_join_all(speakers.iter_mut().map(|speaker| speaker.speak(events_per_s, Some(duration)))).await?;
        let applied = leader.read_index().await?;
        for replica in replicas.running() {
            let mut status = replica.watch_status();
            status.wait_for(|status| status.applied >= applied).await?;
        }
        let elapsed_s = begun.elapsed().as_secs_f64();
        Ok((elapsed_s, entries.into_iter().flatten().collect::<Vec<_>>()))
    })?;
    let sums = clusters.each_ref().map(|cluster| cluster.read().checksum().sum);
    ensure!(sums.iter().all(|sum| *sum == sums[0]), "the indexes of the replicas differ");
    Ok(measured)
}

/// Some nodes, whose deltas go in one entry.
struct Speaker {
    leader: RaftHandle,
    nodes: Vec<Pool>,
    next: usize,
}

/// A node that caches a queue of blocks: what is stored first is evicted first.
struct Pool {
    node: NodeId,
    epoch: Epoch,
    seq: u64,
    stored: u64,
    evicted: u64,
    blocks: u64,
}

impl Speaker {
    async fn join(leader: &RaftHandle, first: u64, blocks: u64) -> Result<Self> {
        let mut nodes = Vec::new();
        for number in first..first + NODES_EACH {
            match propose(leader, &Command::Join(join(number))).await? {
                Answer::Joined { node, epoch } => nodes.push(Pool { node, epoch, seq: 0, stored: 0, evicted: 0, blocks }),
                other => bail!("a node does not join: {other:?}"),
            }
        }
        Ok(Self { leader: leader.clone(), nodes, next: 0 })
    }

    /// Reports its share of so many events a second, or as many as there can be; for so long, or until all pools are full.
    async fn speak(&mut self, events_per_s: Option<f64>, duration: Option<Duration>) -> Result<Vec<Entry>> {
        let (begun, mut sent, mut entries) = (Instant::now(), 0_u64, Vec::new());
        let share = events_per_s.map(|rate| rate / PROPOSERS as f64);
        while duration.map_or_else(|| self.nodes.iter().any(|pool| pool.stored < pool.blocks), |length| begun.elapsed() < length) {
            let due = share.map_or(u64::MAX, |rate| (begun.elapsed().as_secs_f64() * rate) as u64 - sent);
            let fold_full = share.map_or(1, |rate| (rate * FOLD_WAIT.as_secs_f64()) as u64);
            if due < fold_full {
                tokio::time::sleep(Duration::from_millis(1)).await;
                continue;
            }
            let events = due.min(BATCH_OPS_MAX as u64) as usize;
            let command = Command::Deltas(self.deltas(events));
            sent += events as u64;
            let proposed = Instant::now();
            let answer = propose(&self.leader, &command).await?;
            entries.push(Entry { events, commit_ms: proposed.elapsed().as_secs_f64() * 1e3 });
            let applied = |verdict: &(NodeId, DeltaVerdict)| matches!(verdict.1, DeltaVerdict::Applied { .. });
            ensure!(matches!(&answer, Answer::Deltas(verdicts) if verdicts.iter().all(applied)), "an event was not applied");
        }
        Ok(entries)
    }

    /// So many events, in deltas of one node after another.
    fn deltas(&mut self, mut ops: usize) -> Vec<Delta> {
        let each = ops.div_ceil(NODES_EACH as usize).clamp(1, DELTA_OPS_MAX);
        let mut deltas = Vec::new();
        while ops > 0 {
            let now = ops.min(each);
            let pool = &mut self.nodes[self.next];
            deltas.push(pool.delta(now));
            self.next = (self.next + 1) % self.nodes.len();
            ops -= now;
        }
        deltas
    }
}

impl Pool {
    fn delta(&mut self, ops: usize) -> Delta {
        let ops = (0..ops).map(|_| self.op()).collect();
        self.seq += 1;
        Delta { node: self.node, epoch: self.epoch, base_seq: self.seq - 1, seq: self.seq, ops }
    }

    fn op(&mut self) -> BlockOp {
        let own = u64::from(self.node.0) << 48;
        if self.stored - self.evicted > self.blocks {
            self.evicted += 1;
            return BlockOp::Evicted(name(own ^ (self.evicted - 1)));
        }
        self.stored += 1;
        BlockOp::Stored(name(own ^ (self.stored - 1)))
    }
}

async fn propose(leader: &RaftHandle, command: &Command) -> Result<Answer> {
    let answer = leader.propose(command.encode()).await?;
    Ok(cluster::decode_answer(&answer)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_reach_three_indexes() {
        let (elapsed_s, entries) = run(20_000, None, Duration::from_millis(300)).unwrap();
        assert!(elapsed_s >= 0.3 && !entries.is_empty());
        assert!(entries.iter().all(|entry| entry.events > 1 && entry.commit_ms > 0.0));
    }
}
