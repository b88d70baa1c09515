//! The task that drives [`CacheReports`].

use std::time::Instant;

use millrace_cluster::cluster::Entry;
use millrace_control::deltas::Reported;
use millrace_control::drive::{CacheReports, ReportsInput};
use tokio::sync::mpsc;
use tokio::time::sleep_until;

use crate::propose::Proposer;

/// Takes reports off `inbox` until it closes, and puts them into the log.
pub async fn run(proposer: Proposer, mut inbox: mpsc::Receiver<Reported>) {
    let mut reports = CacheReports::new(proposer.cluster.clone());
    loop {
        let input = if let Some(command) = reports.poll_output() {
            ReportsInput::Proposed(proposer.propose_entry(Entry::Command(command)).await)
        } else if let Some(deadline) = reports.deadline() {
            sleep_until(deadline.into()).await;
            ReportsInput::Tick
        } else {
            let Some(reported) = inbox.recv().await else { return };
            reports.feed(Instant::now(), ReportsInput::Report(reported));
            continue;
        };
        // What has arrived meanwhile belongs in the next batch.
        while !reports.is_full()
            && let Ok(reported) = inbox.try_recv()
        {
            reports.feed(Instant::now(), ReportsInput::Report(reported));
        }
        reports.feed(Instant::now(), input);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use millrace_control::deltas::next_batch;
    use millrace_types::ids::{BlockHash, Epoch, NodeId};
    use millrace_types::message::{BlockOp, DELTA_OPS_MAX, Delta};

    use millrace_control::deltas::{BATCH_OPS_MAX, Report};

    use super::*;

    #[test]
    fn a_batch_fits_an_entry() {
        let ops = vec![BlockOp::Stored(BlockHash([1; 16])); DELTA_OPS_MAX];
        let delta = |seq| Report::Delta(Delta { node: NodeId(1), epoch: Epoch(4), base_seq: seq - 1, seq, ops: ops.clone() });
        let mut queue = (1..=40).map(|seq| Reported { report: delta(seq), reply: Arc::new(|_| true) }).collect();
        let batch = next_batch(&mut queue).unwrap();
        assert_eq!(batch.waiting.len(), BATCH_OPS_MAX / DELTA_OPS_MAX);
        assert!(batch.command.encode().len() <= millrace_log::COMMAND_BYTES_MAX);
        assert_eq!(queue.len(), 40 - BATCH_OPS_MAX / DELTA_OPS_MAX);
    }
}
