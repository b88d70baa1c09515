//! The order of one tenant's waiting requests.
//!
//! Streams that have begun go first, and the others by priority. Among equals, a small request waits less in proportion,
//! and the others go by arrival. With a TTFT SLO they go by deadline instead, and the largest yields whenever one would
//! be late. Priorities and deadlines could starve the oldest request, so once that is overdue it gets every other turn.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use millrace_types::ids::RequestId;
use millrace_types::limits::OVERDUE_US;
use millrace_types::planted::{Bug, planted};
use millrace_types::slo::order::{Job, Turn, yielding};

use super::accounts::AccountId;
use super::{Dispatcher, Waiter};
use crate::route::split::Split;

impl Dispatcher {
    /// The requests of each account that may try, the next one last. O(waiting x log waiting).
    pub(super) fn lines(&mut self, now: Instant) -> BTreeMap<AccountId, Vec<RequestId>> {
        let mut by_account: BTreeMap<AccountId, Vec<&mut Waiter>> = BTreeMap::new();
        for waiter in self.waiting.values_mut().filter(|waiter| !waiter.is_held) {
            waiter.urgency = waiter.applicant.urgency();
            by_account.entry(waiter.account).or_default().push(waiter);
        }

        let mut lines = BTreeMap::new();
        for (id, mut line) in by_account {
            let account = &mut self.accounts[id];
            let oldest = line.iter_mut().min_by_key(|waiter| waiter.applicant.started).expect("a line is not empty");
            account.oldest = Some(oldest.applicant.attempt.request);
            let is_overdue = oldest.waited(now) >= Duration::from_micros(OVERDUE_US);
            if is_overdue && !account.took_oldest && !planted(Bug::LongPromptStarves) {
                oldest.urgency = i32::MIN;
            }

            set_patience(&mut line);
            sort_by_wait(now, &mut line);
            let has_deadlines = line.iter().any(|waiter| waiter.ttft_slo.is_some());
            if let Some(mut split) = self.capacity.split.filter(|_| has_deadlines) {
                split.servers = split.servers.share(self.capacity.gateways);
                line = sort_by_deadline(now, line, &split, account.protected);
            }
            lines.insert(id, line.iter().rev().map(|waiter| waiter.applicant.attempt.request).collect());
        }
        lines
    }
}

/// A request below the mean cost of its line waits less in proportion, which is about as long as it delays the others. The rest are
/// equals, or a backlog would give its largest requests several times the wait of the others.
fn set_patience(line: &mut [&mut Waiter]) {
    let mean_us = line.iter().map(|waiter| waiter.cost_us as f64).sum::<f64>() / line.len() as f64;
    for waiter in line {
        let share = (waiter.cost_us as f64 + 1.0) / (mean_us + 1.0);
        waiter.patience = if planted(Bug::SmallRequestsQueue) { 1.0 } else { share.min(1.0) };
    }
}

fn sort_by_wait(now: Instant, line: &mut [&mut Waiter]) {
    line.sort_by_cached_key(|waiter| {
        let waited_us = if planted(Bug::LongPromptStarves) { 0.0 } else { waiter.waited(now).as_micros() as f64 };

        // The bits of positive floats have their order.
        (waiter.urgency, (waiter.patience / (waited_us + 1.0)).to_bits())
    });
}

fn sort_by_deadline<'a>(
    now: Instant,
    mut line: Vec<&'a mut Waiter>,
    split: &Split,
    protected: Option<RequestId>,
) -> Vec<&'a mut Waiter> {
    // The sort is stable, so requests without a deadline keep their order.
    line.sort_by_key(|waiter| {
        let deadline = waiter.ttft_slo.and_then(|slo| waiter.applicant.started.checked_add(slo.mul_f64(waiter.patience)));
        (waiter.urgency, deadline.is_none(), deadline)
    });

    let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
    let job = |waiter: &&mut Waiter| {
        let left = waiter.ttft_slo.map(|slo| slo.saturating_sub(waiter.waited(now)));
        let may_yield = protected != Some(waiter.applicant.attempt.request) && waiter.urgency > i32::MIN;
        Job::new(micros(waiter.alone), left.map(micros), may_yield)
    };
    let turns = yielding(&Vec::from_iter(line.iter().map(job)), split.servers);

    let mut order = Vec::from_iter(line.into_iter().zip(turns));
    order.sort_by_key(|(waiter, turn)| (*turn == Turn::Late, waiter.urgency, *turn));
    order.into_iter().map(|(waiter, _)| waiter).collect()
}
