//! When nodes' cache reports enter the log: one batch at a time, proposed until the log has it. [`crate::deltas`] makes the batches.

use std::collections::VecDeque;
use std::time::Instant;

use millrace_cluster::cluster::Command;
use tracing::debug;

use super::Proposed;
use crate::SharedCluster;
use crate::deltas::{Batch, FOLD_WAIT, LOG, REPORTS_MAX, RETRY_PAUSE, Reported, drop_confirmed, next_batch, tell};

/// What happens to the reports.
pub enum ReportsInput {
    /// From [`LinkOutput::Report`](super::LinkOutput::Report).
    Report(Reported),
    /// The deadline has passed.
    Tick,
    /// The answer to the last output.
    Proposed(Proposed),
}

/// The reports that wait at one replica.
pub struct CacheReports {
    cluster: SharedCluster,
    queue: VecDeque<Reported>,
    state: State,
    output: Option<Command>,
}

enum State {
    Idle,
    /// The first report waits for others until then.
    Collecting(Instant),
    Proposed(Batch),
    /// The batch is proposed again then. A repeat is harmless: the index knows what it has.
    Retrying(Batch, Instant),
}

impl CacheReports {
    /// No reports yet.
    pub fn new(cluster: SharedCluster) -> Self {
        Self { cluster, queue: VecDeque::new(), state: State::Idle, output: None }
    }

    /// Takes an input.
    pub fn feed(&mut self, now: Instant, input: ReportsInput) {
        self.state = match (std::mem::replace(&mut self.state, State::Idle), input) {
            (state, ReportsInput::Report(reported)) => {
                self.enqueue(reported);
                if matches!(state, State::Idle) { State::Collecting(now + FOLD_WAIT) } else { state }
            }
            (State::Collecting(until), ReportsInput::Tick) if now >= until => self.propose_next(),
            (State::Retrying(batch, at), ReportsInput::Tick) if now >= at => self.propose(batch),
            (state, ReportsInput::Tick) => state,
            (State::Proposed(batch), ReportsInput::Proposed(Ok(answer))) => {
                tell(&answer, &batch.waiting);
                self.propose_next()
            }
            (State::Proposed(batch), ReportsInput::Proposed(Err(error))) => {
                debug!(target: LOG, %error, "cache changes wait");
                State::Retrying(batch, now + RETRY_PAUSE)
            }
            (_, ReportsInput::Proposed(_)) => panic!("no batch was proposed"),
        };
    }

    /// The command to propose. No other follows before its answer.
    pub fn poll_output(&mut self) -> Option<Command> {
        self.output.take()
    }

    /// When to feed [`ReportsInput::Tick`].
    pub fn deadline(&self) -> Option<Instant> {
        match self.state {
            State::Collecting(at) | State::Retrying(_, at) => Some(at),
            State::Idle | State::Proposed(_) => None,
        }
    }

    /// Whether a further report would be dropped. The index then notices the gap and asks the node for a snapshot.
    pub fn is_full(&self) -> bool {
        self.queue.len() >= REPORTS_MAX
    }

    /// Whether nothing waits that would enter the log. Digests that the index confirms never stop coming.
    pub fn is_settled(&self) -> bool {
        let cluster = self.cluster.read();
        matches!(self.state, State::Idle | State::Collecting(_)) && self.queue.iter().all(|next| next.report.is_confirmed(&cluster))
    }

    fn enqueue(&mut self, reported: Reported) {
        if self.is_full() {
            return debug!(target: LOG, "cache changes are dropped: too many wait");
        }
        self.queue.push_back(reported);
    }

    fn propose_next(&mut self) -> State {
        drop_confirmed(&mut self.queue, &self.cluster.read());
        next_batch(&mut self.queue).map_or(State::Idle, |batch| self.propose(batch))
    }

    fn propose(&mut self, batch: Batch) -> State {
        self.output = Some(batch.command.clone());
        State::Proposed(batch)
    }
}
