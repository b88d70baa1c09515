//! Reports a node's [`Work`] to the gateways that ask for it. Each change is reported soon, so that gateways see one another's prompts.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use millrace_types::ids::LinkNo;
use millrace_types::ids::{AttemptId, ReplicaId, Time};
use millrace_types::message::{Frame, StepTimes, Work};

use super::{Node, NodeOutput};

/// The time between two reports: after a change, and without one.
const CHANGED_US: u64 = 10_000;
const UNCHANGED_US: u64 = 200_000;

#[derive(Debug, Default)]
pub(super) struct WorkReports {
    links: BTreeMap<ReplicaId, LinkNo>,
    sent: Time,
    has_changed: bool,
    /// The scheduler's sequences after the last turn.
    sequences: usize,
}

impl WorkReports {
    pub(super) const fn note_change(&mut self) {
        self.has_changed = true;
    }

    pub(super) fn forget(&mut self, replica: ReplicaId) {
        self.links.remove(&replica);
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        (!self.links.is_empty()).then(|| self.sent.after(if self.has_changed { CHANGED_US } else { UNCHANGED_US }))
    }
}

impl Node {
    pub(super) fn on_work_asked(&mut self, replica: ReplicaId, link: LinkNo) {
        if self.roles.is_some() {
            self.reports.links.insert(replica, link);
            self.reports.note_change();
        }
    }

    /// A token is sent; `ends_prompt` says that it is an attempt's first.
    pub(super) fn note_token(&mut self, ends_prompt: bool) {
        self.reports.has_changed |= ends_prompt;
        self.roles.iter_mut().for_each(|roles| roles.note_token(self.now, ends_prompt));
    }

    /// O(sequences and their blocks), if a report is due.
    pub(super) fn report_work(&mut self) {
        // Requests wait at the gateways for the space that a sequence leaves.
        let sequences = self.batch.sequence_count();
        self.reports.has_changed |= sequences < self.reports.sequences;
        self.reports.sequences = sequences;

        if self.reports.deadline().is_none_or(|due| self.now < due) {
            return;
        }
        (self.reports.sent, self.reports.has_changed) = (self.now, false);
        self.report_work_details();
        let work = self.work();
        for (replica, link) in &self.reports.links {
            let is_its = |attempt: &&AttemptId| self.gateways.get(attempt) == Some(replica);
            let expected: Vec<_> = self.asking.keys().chain(self.arriving.keys()).filter(is_its).copied().collect();
            self.effects.push_back(NodeOutput::Send(*link, Frame::Work(work, expected)));
        }
    }

    fn work(&self) -> Work {
        let (meter, stages) = (&self.rates.meter, self.batch.stages());
        let times = if self.rates.are_old(self.now) { StepTimes::default() } else { meter.times(stages) };
        let pages = self.arriving.values().map(|arriving| arriving.machine.missing_cells()).sum::<u64>();
        let pages = pages + self.loads.pages_from_peers(self.geometry.layout.layers);
        let mut work = self.batch.work(self.now, &(&times).into());
        work.times = times;
        work.accepted_permille = ((meter.tokens_per_step() - 1.0) * 1e3) as u32;
        work.inbound_bytes = pages * self.geometry.layout.cell_bytes() as u64;
        work
    }
}
