//! What nodes say about their caches, on its way into the log: folded, in order, one batch at a time, again until the log has it.

use std::collections::VecDeque;

use millrace_control::deltas::{Batch, FOLD_WAIT, REPORTS_MAX, RETRY_PAUSE, Reported, drop_confirmed, next_batch, tell};
use millrace_core::cluster::{Answer, Cluster};
use millrace_core::ids::Time;

use super::Replica;
use super::calls::Asker;

/// Reports that wait, and the batch that is on its way.
#[derive(Default)]
pub(super) struct Reports {
    queue: VecDeque<Reported>,
    /// When the next batch may be made.
    due: Option<Time>,
    flying: bool,
    again: Option<(Time, Batch)>,
}

impl Reports {
    pub fn push(&mut self, now: Time, reported: Reported) {
        if self.queue.len() < REPORTS_MAX {
            self.queue.push_back(reported);
            self.due.get_or_insert(now.after(FOLD_WAIT.as_micros() as u64));
        }
    }

    /// Digests never stop coming, and in a large cluster some always wait.
    pub fn is_idle(&self, cluster: &Cluster) -> bool {
        self.queue.iter().all(|reported| reported.report.is_confirmed(cluster)) && !self.flying && self.again.is_none()
    }

    pub fn deadline(&self) -> Option<Time> {
        match &self.again {
            Some((time, _)) => Some(*time),
            None => self.due.filter(|_| !self.flying),
        }
    }

    fn next(&mut self, now: Time, cluster: &Cluster) -> Option<Batch> {
        if let Some((_, batch)) = self.again.take_if(|(time, _)| *time <= now) {
            return Some(batch);
        }
        if self.flying || self.again.is_some() || self.due.is_none_or(|due| now < due) {
            return None;
        }
        drop_confirmed(&mut self.queue, cluster);
        let batch = next_batch(&mut self.queue);
        self.due = (!self.queue.is_empty()).then_some(now);
        batch
    }
}

impl Replica {
    /// Puts the next batch on its way, if its time has come.
    pub(super) fn send_reports(&mut self) {
        let batch = self.reports.next(self.now, &self.gateway.cluster.read());
        if let Some(batch) = batch {
            self.reports.flying = true;
            self.propose(batch.command.clone(), Asker::Reports(batch));
        }
    }

    /// The log has a batch, or nobody knows. A repeat is harmless: the index knows what it has.
    pub(super) fn reports_answered(&mut self, batch: Batch, answer: Option<Answer>) {
        self.reports.flying = false;
        let Some(answer) = answer else {
            self.reports.again = Some((self.now.after(RETRY_PAUSE.as_micros() as u64), batch));
            return;
        };
        assert!(matches!(answer, Answer::Deltas(_) | Answer::Digests(_) | Answer::Snapshot(_)), "reports are answered {answer:?}");
        tell(&answer, &batch.waiting);
    }
}
