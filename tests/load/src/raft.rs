//! Commits a second of three replicas with real syncs to the disk that holds the build, and the time that one commit takes.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Instant;

use anyhow::Result;
use millload::figures::median;
use millrace_log::{EntryError, ProposeError, RaftHandle, RestoreError, StateMachine};
use tokio::task::JoinSet;

use crate::report::{Row, add, percentile};
use crate::{rebuild, replicas};

/// Commands that wait for their commit at a time, and commands of one run.
const LOADS: [(usize, usize); 3] = [(1, 400), (64, 8_000), (1024, 60_000)];
/// Bytes of a command.
const COMMAND_BYTES: usize = 256;

/// Measures commits at each load. Blocks.
///
/// # Errors
/// A replica does not start or stops.
pub fn measure(runs: usize, quick: bool) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for (outstanding, count) in LOADS {
        let count = if quick { count / 8 } else { count };
        let name = format!("raft, 3 replicas, fsync, {COMMAND_BYTES} B, {outstanding} outstanding");
        for _ in 0..runs {
            let (elapsed_s, latencies_us) = commit(outstanding, count)?;
            add(&mut rows, format!("{name}, commits/s"), count as f64 / elapsed_s);
            add(&mut rows, format!("{name}, median us"), median(&latencies_us));
            add(&mut rows, format!("{name}, 99th percentile us"), percentile(&latencies_us, 0.99));
        }
    }
    rows.extend(rebuild::measure(if quick { 1_000_000 } else { 10_000_000 }, runs)?);
    Ok(rows)
}

/// A state machine with nothing to do.
struct Nothing;

impl StateMachine for Nothing {
    type State = ();

    fn apply(&mut self, _: u64, _: &[u8]) -> Result<Vec<u8>, EntryError> {
        Ok(Vec::new())
    }

    fn view(&self) {}

    fn encode((): &()) -> Vec<u8> {
        Vec::new()
    }

    fn decode(_: &[u8]) -> Result<(), RestoreError> {
        Ok(())
    }

    fn install(&mut self, (): ()) {}
}

/// Commits `count` commands, `outstanding` at a time: the seconds of all, and the microseconds of each from proposal to answer.
fn commit(outstanding: usize, count: usize) -> Result<(f64, Vec<f64>)> {
    replicas::run(async |replicas| {
        let leader = replicas.start_all(|_| Nothing).await?;
        let (begun, left) = (Instant::now(), Arc::new(AtomicUsize::new(count)));
        let mut proposers: JoinSet<_> = (0..outstanding).map(|_| propose_while(leader.clone(), left.clone())).collect();
        let mut latencies_us = Vec::with_capacity(count);
        while let Some(done) = proposers.join_next().await {
            latencies_us.extend(done??);
        }
        Ok((begun.elapsed().as_secs_f64(), latencies_us))
    })
}

async fn propose_while(leader: RaftHandle, left: Arc<AtomicUsize>) -> Result<Vec<f64>, ProposeError> {
    let mut latencies_us = Vec::new();
    while left.try_update(Relaxed, Relaxed, |n| n.checked_sub(1)).is_ok() {
        let begun = Instant::now();
        leader.propose(vec![7; COMMAND_BYTES]).await?;
        latencies_us.push(begun.elapsed().as_secs_f64() * 1e6);
    }
    Ok(latencies_us)
}

#[cfg(test)]
mod tests {
    #[test]
    fn what_is_proposed_is_committed() {
        let (elapsed_s, latencies_us) = super::commit(16, 400).unwrap();
        assert!(latencies_us.len() == 400 && latencies_us.iter().all(|us| 0.0 < *us && *us <= elapsed_s * 1e6));
    }
}
