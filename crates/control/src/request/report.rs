//! The KV transfer report in a request's timings.
//!
//! The prefill node sends the report and the decode node sends the tokens, over different links, so a short output can end first. The
//! request then delivers everything and ends as usual. Only a client that reads the timings makes the driver wait for the report.
//! Metrics, the router and the journal do not depend on this wait: they get the report through [`crate::gateway::Gateway::hear`].

use std::time::{Duration, Instant};

use millrace_types::ids::NodeId;
use millrace_types::message::HandoverStats;

use super::{RequestState, Running};

/// How long after the last token a request's timings wait for the report. They go without it then.
pub const REPORT_WAIT_MAX: Duration = Duration::from_secs(2);

impl RequestState {
    /// After the end: the attempt whose report the timings still wait for. The driver goes on passing events and the time meanwhile.
    pub fn awaited_report(&self) -> Option<&Running> {
        self.unreported.as_ref().filter(|_| self.ended && self.spec.timings)
    }

    pub(super) fn report_deadline(&self) -> Option<Instant> {
        self.awaited_report().map(|attempt| attempt.progress + REPORT_WAIT_MAX)
    }

    pub(super) fn transferred(&mut self, now: Instant, from: NodeId, stats: HandoverStats) {
        if let Some(running) = self.running.as_mut().filter(|running| running.is(stats.attempt, from)) {
            (running.handed_over, running.reported, running.progress) = (true, true, now);
            // The timings show the last transfer, so an earlier one's report is of no use any more.
            self.unreported = None;
        } else if self.unreported.take_if(|attempt| attempt.is(stats.attempt, from)).is_none() {
            return;
        }
        self.usage.timings.handover = Some(stats);
    }
}
