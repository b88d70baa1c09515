//! Whether a cluster holds its agents, from the requests of a run as they end.
//!
//! Attainment alone would reward a cluster that ends sessions, or that keeps new ones out so that the others run fast. So sessions
//! must also finish, and new ones must not wait.

use std::ops::ControlFlow;

use millload::kind::is_first_turn;
use millload::plan::Plan;
use millload::record::{Outcome, Record};
use millload::summary::{About, good};
use serde::Serialize;

/// The share of sessions that may be refused or fail, and of the agents' time that new sessions may wait beyond their limit.
const LOSS_MAX: f64 = 0.02;
/// How long a new session may wait for its prefill to begin, without a TTFT SLO.
const WAIT_MAX_MS: f64 = 10_000.0;
/// A run ends in its warm-up if this many times the allowed share of the warm-up's turns miss the SLO.
const WARM_UP_MISSES: f64 = 3.0;

/// The length of a run, in sessions that end. Its plan has one more for each agent, so that the load never falls.
#[derive(Clone, Copy, Debug)]
pub struct Length {
    pub warm_up: usize,
    pub measured: usize,
}

/// Why a cluster does not hold its agents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Shortfall {
    SessionsFail,
    SessionsWait,
    TurnsMiss,
}

/// What ended after the warm-up, and what was overdue when the run stopped.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Counts {
    /// With those that a failed session never sent.
    pub turns: usize,
    pub turns_missed: usize,
    pub sessions_ended: usize,
    /// Sessions whose first turn or a later one failed.
    pub sessions_failed: usize,
    pub new_sessions: usize,
    /// New sessions that waited longer than their limit.
    pub new_sessions_late: usize,
    /// The sum of their waits beyond that limit.
    pub late_seconds: f64,
    /// The time since the warm-up.
    pub seconds: f64,
}

pub struct Tally<'a> {
    plan: &'a Plan,
    about: &'a About,
    length: Length,
    attainment: f64,
    ended_sessions: usize,
    /// The most turns that can still be counted in this part of the run, as of its start.
    turns_max: usize,
    /// `None` during the warm-up.
    begin_ns: Option<u64>,
    now_ns: u64,
    counts: Counts,
}

impl Shortfall {
    pub const fn text(self) -> &'static str {
        match self {
            Self::SessionsFail => "sessions fail",
            Self::SessionsWait => "new sessions wait",
            Self::TurnsMiss => "turns miss the SLO",
        }
    }
}

impl Counts {
    pub fn attainment(&self) -> f64 {
        1.0 - self.turns_missed as f64 / self.turns.max(1) as f64
    }
}

/// Whether `part` is over this share of `whole`.
fn exceeds(part: usize, share: f64, whole: usize) -> bool {
    part as f64 > share * whole as f64 + 1e-9
}

impl<'a> Tally<'a> {
    /// The sessions of `plan` must be numbered from 0 in the order in which they start, with their turns side by side.
    pub fn new(plan: &'a Plan, about: &'a About, length: Length, attainment: f64) -> Self {
        let in_warm_up = (length.warm_up + plan.header.users.unwrap_or(0) as usize) as u32;
        let turns_max = plan.requests.partition_point(|request| request.session < Some(in_warm_up));
        Self { plan, about, length, attainment, ended_sessions: 0, turns_max, begin_ns: None, now_ns: 0, counts: Counts::default() }
    }

    /// Counts a request that has ended. Breaks at the end of the run.
    pub fn add(&mut self, record: &Record) -> ControlFlow<()> {
        let at = record.i as usize;
        self.now_ns = record.end_ns;
        self.counts.turns += 1;
        self.counts.turns_missed += usize::from(!good(record, &self.about.slo(record.class)));
        // Sessions may wait during the warm-up, until the gateways have seen how sessions grow and end.
        let is_measured = self.begin_ns.is_some_and(|begin_ns| record.due_ns >= begin_ns);
        if is_first_turn(self.plan, &self.plan.requests[at]) && is_measured {
            let compute_ns = record.server.as_ref().map_or(0, |server| server.compute_us * 1000);
            self.add_wait(record, if record.ok() { record.first_ns.saturating_sub(compute_ns) } else { record.end_ns });
        }
        if self.plan.requests.get(at + 1).is_none_or(|next| next.turn == 0) {
            self.ended_sessions += 1;
            self.counts.sessions_ended += 1;
            self.counts.sessions_failed += usize::from(!record.ok());
        }
        if self.begin_ns.is_none() && self.ended_sessions == self.length.warm_up {
            self.begin_ns = Some(self.now_ns);
            self.turns_max = self.plan.requests.len() - self.counts.turns;
            self.counts = Counts::default();
        }
        if self.is_complete() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    /// Counts a new session whose wait lasted until `end_ns`.
    fn add_wait(&mut self, first: &Record, end_ns: u64) {
        self.counts.new_sessions += 1;
        let deadline_ns = self.wait_deadline_ns(first);
        if end_ns > deadline_ns {
            self.counts.new_sessions_late += 1;
            self.counts.late_seconds += end_ns.saturating_sub(deadline_ns.max(self.begin_ns.unwrap_or(0))) as f64 / 1e9;
        }
    }

    fn wait_deadline_ns(&self, record: &Record) -> u64 {
        record.due_ns.saturating_add((self.about.slo(record.class).ttft_ms.unwrap_or(WAIT_MAX_MS) * 1e6) as u64)
    }

    pub const fn is_complete(&self) -> bool {
        self.ended_sessions >= self.length.warm_up + self.length.measured
    }

    pub fn warm_up_s(&self) -> f64 {
        self.begin_ns.unwrap_or(0) as f64 / 1e9
    }

    /// A shortfall that the rest of the run would not undo.
    pub fn early_shortfall(&self) -> Option<Shortfall> {
        let Counts { turns_missed, sessions_failed, .. } = self.counts;
        if self.begin_ns.is_none() {
            return exceeds(turns_missed, WARM_UP_MISSES * (1.0 - self.attainment).max(0.1), self.turns_max)
                .then_some(Shortfall::TurnsMiss);
        }
        if exceeds(sessions_failed, LOSS_MAX, self.length.measured) {
            return Some(Shortfall::SessionsFail);
        }
        exceeds(turns_missed, 1.0 - self.attainment, self.turns_max).then_some(Shortfall::TurnsMiss)
    }

    /// The verdict of a run that has stopped. A request that still waits for its first token counts once it is overdue.
    pub fn finish(mut self, records: &[Record]) -> (Counts, Option<Shortfall>) {
        self.counts.seconds = self.now_ns as f64 / 1e9 - self.warm_up_s();
        if !self.is_complete() {
            return (self.counts, self.early_shortfall().or(Some(Shortfall::TurnsMiss)));
        }
        for record in records {
            let waits = record.outcome == Outcome::Unfinished && record.due_ns > 0 && record.first_ns == 0;
            if !waits || self.now_ns <= self.wait_deadline_ns(record) {
                continue;
            }
            if self.about.slo(record.class).ttft_ms.is_some() {
                self.counts.turns += 1;
                self.counts.turns_missed += 1;
            }
            if is_first_turn(self.plan, &self.plan.requests[record.i as usize]) {
                self.add_wait(record, self.now_ns);
            }
        }
        (self.counts, self.shortfall())
    }

    fn shortfall(&self) -> Option<Shortfall> {
        let counts = &self.counts;
        let agent_seconds = f64::from(self.plan.header.users.unwrap_or(0)) * counts.seconds;
        let many_wait = exceeds(counts.new_sessions_late, 1.0 - self.attainment, counts.new_sessions);
        if exceeds(counts.sessions_failed, LOSS_MAX, counts.sessions_ended) {
            Some(Shortfall::SessionsFail)
        } else if exceeds(counts.turns_missed, 1.0 - self.attainment, counts.turns) {
            Some(Shortfall::TurnsMiss)
        } else if many_wait || counts.late_seconds > LOSS_MAX * agent_seconds {
            Some(Shortfall::SessionsWait)
        } else {
            None
        }
    }
}
