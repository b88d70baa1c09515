//! The task that commits nodes' cache reports, one batch at a time. Batching and replies are in `millrace_control::deltas`.

use std::collections::VecDeque;

pub use millrace_control::deltas::{BATCH_DELTAS_MAX, BATCH_OPS_MAX, FOLD_WAIT, REPORTS_MAX, Report, Reported, must_join_again};
use millrace_control::deltas::{Batch, RETRY_PAUSE, drop_confirmed, next_batch, tell};
use tokio::sync::mpsc;
use tokio::time::sleep;
use tracing::debug;

use crate::propose::Proposer;

/// Takes reports off `inbox` until it closes, and puts them into the log.
pub async fn run(proposer: Proposer, mut inbox: mpsc::Receiver<Reported>) {
    let mut queue = VecDeque::new();
    loop {
        if queue.is_empty() {
            let Some(first) = inbox.recv().await else { return };
            queue.push_back(first);
            sleep(FOLD_WAIT).await;
        }
        while queue.len() < REPORTS_MAX
            && let Ok(reported) = inbox.try_recv()
        {
            queue.push_back(reported);
        }
        drop_confirmed(&mut queue, &proposer.cluster.read());
        if let Some(batch) = next_batch(&mut queue) {
            commit(&proposer, batch).await;
        }
    }
}

/// Proposes until there is an answer. A repeat is harmless: the index knows what it has.
async fn commit(proposer: &Proposer, batch: Batch) {
    loop {
        match proposer.propose(&batch.command).await {
            Ok(answer) => return tell(&answer, &batch.waiting),
            Err(error) => {
                debug!(%error, "cache changes wait");
                sleep(RETRY_PAUSE).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use millrace_core::ids::{BlockHash, Epoch, NodeId};
    use millrace_core::message::{BlockOp, DELTA_OPS_MAX, Delta};

    use super::*;

    #[test]
    fn a_batch_fits_an_entry() {
        let ops = vec![BlockOp::Stored(BlockHash([1; 16])); DELTA_OPS_MAX];
        let delta = |seq| Report::Delta(Delta { node: NodeId(1), epoch: Epoch(4), base_seq: seq - 1, seq, ops: ops.clone() });
        let mut queue = (1..=40).map(|seq| Reported { report: delta(seq), reply: Arc::new(|_| true) }).collect();
        let batch = next_batch(&mut queue).unwrap();
        assert_eq!(batch.waiting.len(), BATCH_OPS_MAX / DELTA_OPS_MAX);
        assert!(millrace_core::cluster::encode(&batch.command).len() <= millrace_log::COMMAND_BYTES_MAX);
        assert_eq!(queue.len(), 40 - BATCH_OPS_MAX / DELTA_OPS_MAX);
    }
}
