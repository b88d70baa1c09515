//! Sends the node's [`NodeReport`] to every coordinator. Each change is reported soon, so that gateways see one another's requests.

use alloc::boxed::Box;
use alloc::vec::Vec;

use millrace_types::ids::Time;
use millrace_types::message::{Frame, NodeReport, StepTimes, TenantWork, Work};

use super::{Node, NodeOutput};

/// The time between two reports: after a change, and without one.
const CHANGED_US: u64 = 10_000;
const UNCHANGED_US: u64 = 200_000;

#[derive(Debug, Default)]
pub(super) struct Reports {
    /// `None` if the next report is due at once.
    sent: Option<Time>,
    has_changed: bool,
    /// The scheduler's sequences after the last turn.
    sequences: usize,
}

impl Reports {
    pub(super) const fn note_change(&mut self) {
        self.has_changed = true;
    }

    /// Makes a report due in this turn.
    pub(super) const fn hasten(&mut self) {
        self.sent = None;
    }
}

impl Node {
    /// A token is sent; `ends_prompt` says that it is an attempt's first.
    pub(super) const fn note_token(&mut self, ends_prompt: bool) {
        self.reports.has_changed |= ends_prompt;
        self.roles.note_token(self.now, ends_prompt);
    }

    /// When the next report is due; `None` until the node has joined.
    pub(super) fn report_deadline(&self) -> Option<Time> {
        self.joined()?;
        let has_news = self.reports.has_changed || self.has_cache_news();
        Some(self.reports.sent.map_or(self.now, |sent| sent.after(if has_news { CHANGED_US } else { UNCHANGED_US })))
    }

    pub(super) fn report_if_due(&mut self) {
        // Requests wait at the gateways for the space that a sequence leaves.
        let sequences = self.batch.sequence_count();
        self.reports.has_changed |= sequences < self.reports.sequences;
        self.reports.sequences = sequences;

        if self.report_deadline().is_some_and(|due| self.now >= due) || self.has_just_flushed() {
            self.send_report();
        }
    }

    /// O(sequences and their blocks, and active sessions).
    pub(super) fn send_report(&mut self) {
        let Some((node, epoch)) = self.joined() else { return };
        self.reports.sent = Some(self.now);
        self.reports.has_changed = false;

        let load = self.rates.load(self.now, &self.batch, self.counts);
        let role = self.role_report();
        let (work, tenants) = self.work(load.used_blocks());
        let tiers = self.tier_load();
        let cache = self.cache_use();
        let reservations = self.reservations();

        for (replica, link) in self.uplinks.replicas() {
            let (arrived, charges) = self.sharing.take_news(replica);
            let report = NodeReport {
                node,
                epoch,
                load,
                role,
                work: self.sharing.add_expected(self.now, replica, work),
                tenants: tenants.clone(),
                tiers: tiers.clone(),
                cache: cache.as_ref().and_then(|common| self.cache_use.for_gateway(self.now, replica, common, &self.sessions)),
                arrived,
                reservations: reservations.clone(),
                charges,
            };
            self.effects.push_back(NodeOutput::Send(link, Frame::NodeReport(Box::new(report))));
        }
    }

    fn work(&self, used_blocks: u32) -> (Work, Vec<TenantWork>) {
        let (meter, stages) = (&self.rates.meter, self.batch.stages());
        let times = if self.rates.are_old(self.now) { StepTimes::default() } else { meter.times(stages) };
        let pages = self.arriving.values().map(|arriving| arriving.machine.missing_cells()).sum::<u64>();
        let pages = pages + self.loads.pages_from_peers(self.geometry.layout.layers);

        let (mut work, tenants) = self.batch.work(self.now, &(&times).into());
        work.used_blocks = work.used_blocks.saturating_add(used_blocks);
        work.times = times;
        work.accepted_permille = ((meter.tokens_per_step() - 1.0) * 1e3) as u32;
        work.inbound_bytes = pages * self.geometry.layout.cell_bytes() as u64;
        (work, tenants)
    }
}
