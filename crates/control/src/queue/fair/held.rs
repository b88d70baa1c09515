//! Requests that wait before the queue, until the cluster can take their session. [`crate::sessions`] says when it can.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use millrace_core::identity::Owner;
use millrace_core::ids::RequestId;
use millrace_core::message::SessionReport;
use millrace_core::planted::{QueueBug, planted_queue};

use super::{Arrival, Entry, FairQueue, UPDATE_INTERVAL};
use crate::sessions::{HOLD_MAX, Kind, Obstacle, SessionStats, Turn};

/// New sessions of one tenant that may wait. Further ones are refused at once, and leave the gateway's places to running sessions.
const HELD_MAX: usize = 256;

/// A request's wait for its session.
#[derive(Clone, Copy, Debug)]
pub(super) struct Hold {
    /// The longest wait, from its arrival.
    longest: Duration,
    obstacle: Obstacle,
}

impl Entry {
    /// How much longer it may be held.
    fn patience(&self, now: Instant, hold: Hold) -> Duration {
        if planted_queue(QueueBug::HeldForGood) {
            return HOLD_MAX;
        }
        hold.longest.saturating_sub(now.saturating_duration_since(self.arrived))
    }
}

impl FairQueue {
    /// A node has reported turns.
    pub fn hear_sessions(&mut self, now: Instant, reports: Vec<SessionReport>) {
        for report in reports {
            self.sessions.hear(now, report);
        }
    }

    /// The turn that a request is, if it is one.
    pub fn turn(&self, id: RequestId) -> Option<&Turn> {
        self.entries.get(&id)?.turn.as_ref()
    }

    pub fn is_held(&self, id: RequestId) -> bool {
        self.entries.get(&id).is_some_and(|entry| entry.hold.is_some())
    }

    /// Lets a held request into the queue, whether or not there is room for its session.
    pub fn admit_session(&mut self, now: Instant, id: RequestId) {
        if self.is_held(id) {
            self.end_hold(now, id);
            self.enqueue(now, id);
            self.dispatch(now);
        }
    }

    /// The reason for the client, once a new session has waited for as long as it may. The caller ends the request.
    pub fn refuse_session(&mut self, now: Instant, id: RequestId) -> Option<String> {
        let entry = self.entries.get(&id)?;
        entry.hold.filter(|hold| entry.patience(now, *hold).is_zero())?;
        let turn = entry.turn.as_ref().filter(|turn| turn.kind == Kind::New);
        let Some(obstacle) = turn.and_then(|turn| self.sessions.obstacle(now, turn, Duration::ZERO)) else {
            self.admit_session(now, id);
            return None;
        };
        self.totals.sessions.refused += 1;
        self.totals.sessions.last_refused_for_compute = obstacle != Obstacle::WorkingSet;
        let waited_s = now.saturating_duration_since(entry.arrived).as_secs_f64();
        Some(format!("{}; the request waited for {waited_s:.1} s", obstacle.reason()))
    }

    /// `Some` if a request that has just arrived must wait for its session.
    pub(super) fn hold(&mut self, now: Instant, entry: &Entry, arrival: &Arrival) -> Option<Hold> {
        let turn = entry.turn.as_ref().filter(|turn| matches!(turn.kind, Kind::New | Kind::Returning))?;
        if arrival.is_granted || entry.is_resumed || self.fits_nowhere(arrival) {
            return None;
        }
        let slo = arrival.limit.filter(|limit| !limit.serves_late).and_then(|limit| limit.ttft);
        let longest = match (slo, entry.due) {
            _ if turn.kind == Kind::New && self.accounts[&entry.tenant].held >= HELD_MAX => Duration::ZERO,
            (Some(slo), Some(due)) => due.last_try().unwrap_or(slo),
            // The other half of an SLO is for the nodes.
            (Some(slo), None) => slo / 2,
            (None, _) => HOLD_MAX,
        };
        let longest = longest.min(HOLD_MAX);
        let obstacle = self.sessions.obstacle(now, turn, longest).or_else(|| self.obstacle_ahead(turn))?;
        self.sessions.hold(turn);
        self.totals.sessions.delayed += 1;
        Some(Hold { longest, obstacle })
    }

    /// Lets held sessions into the queue. Returning sessions go first, then those of the tenant with the smallest working set, each
    /// tenant's in the order of their arrival. Wakes those whose wait is over.
    pub(super) fn admit_sessions(&mut self, now: Instant) {
        let mut held: Vec<RequestId> = self.held.values().copied().collect();
        held.sort_by_cached_key(|id| {
            self.turn(*id).map(|turn| (turn.kind == Kind::New, self.sessions.weighted_blocks(turn.owner)))
        });
        let mut blocked = BTreeMap::new();
        for id in held {
            let entry = &self.entries[&id];
            let (Some(turn), Some(hold)) = (&entry.turn, entry.hold) else { continue };
            let patience = entry.patience(now, hold);
            let obstacle = blocked.get(&turn.owner).copied().or_else(|| self.sessions.obstacle(now, turn, patience));
            let Some(obstacle) = obstacle else {
                self.end_hold(now, id);
                self.enqueue(now, id);
                continue;
            };
            blocked.insert(turn.owner, obstacle);
            self.entry(id).hold = Some(Hold { obstacle, ..hold });
            if patience.is_zero() {
                self.released.push(id);
            }
        }
    }

    /// Each tenant's turns of running sessions that have not begun to decode, although an idle node would have long done so.
    pub(super) fn queueing_turns(&self, now: Instant) -> BTreeMap<Owner, usize> {
        let mut queueing = BTreeMap::new();
        for entry in self.entries.values().filter(|entry| entry.produced < 2) {
            let Some(turn) = entry.turn.as_ref().filter(|turn| turn.kind == Kind::Running) else { continue };
            let alone = self.window.capacity.prompt_time(entry.tokens - entry.uncached.min(entry.tokens), entry.tokens);
            if now.saturating_duration_since(entry.arrived) > 2 * alone + UPDATE_INTERVAL {
                *queueing.entry(turn.owner).or_default() += 1;
            }
        }
        queueing
    }

    pub(super) fn describe_held(&self, stats: &mut SessionStats) {
        for entry in self.held.values().map(|id| &self.entries[id]) {
            stats.held_blocks += entry.turn.as_ref().map_or(0, Turn::blocks);
            stats.held_for_compute += u64::from(entry.hold.is_some_and(|hold| hold.obstacle != Obstacle::WorkingSet));
        }
    }

    pub(super) fn end_hold(&mut self, now: Instant, id: RequestId) {
        let entry = self.entry(id);
        if entry.hold.take().is_some() {
            self.totals.sessions.delayed_us += now.saturating_duration_since(self.entries[&id].arrived).as_micros() as u64;
        }
    }

    /// What holds an earlier session of the same tenant, which a new one must not pass.
    fn obstacle_ahead(&self, turn: &Turn) -> Option<Obstacle> {
        if turn.kind != Kind::New {
            return None;
        }
        let held = self.held.values().map(|id| &self.entries[id]);
        let mut own = held.filter(|entry| entry.turn.as_ref().is_some_and(|other| other.owner == turn.owner));
        own.find_map(|entry| Some(entry.hold?.obstacle))
    }
}
