//! Turns that wait until the caches have room for their history. [`crate::sessions`] says when they have, and what a wait is worth.

use std::time::{Duration, Instant};

use millrace_types::ids::RequestId;
use millrace_types::message::{QueuedTurn, SessionReport};
use millrace_types::planted::{Bug, planted};

use super::price::Prices;
use super::{Context, Dispatcher, Request, UPDATE_INTERVAL, Verdict};
use crate::place::Applicant;
use crate::sessions::{Prompt, Turn, session_priority};

/// A turn takes its place after this share of its wait. In the rest, the history that it pushes out leaves its node.
const TAKING_SHARE: f64 = 0.85;

/// What becomes of a turn now.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Admission {
    Waits,
    /// It has nearly waited for its price, and pushes out the last history in line.
    TakesPlace,
    Fits,
    /// It runs without room.
    Outside,
}

impl Request {
    /// The time since its arrival, and that of its earlier tries.
    fn waited(&self, now: Instant) -> Duration {
        let before = self.turn.as_ref().and_then(|turn| turn.waited_before);
        now.saturating_duration_since(self.arrived) + before.unwrap_or_default()
    }

    /// What the other gateways are told of its turn while no node has it.
    pub(super) fn queued_turn(&self, now: Instant, is_held: bool, idle_us: Option<u64>) -> Option<QueuedTurn> {
        let turn = self.turn.as_ref().filter(|turn| turn.may_wait())?;
        let report = SessionReport::new(turn.owner, turn.announcement()?, idle_us);
        Some(QueuedTurn { report, rank: turn.rank, is_held, waited_us: self.waited(now).as_micros() as u64 })
    }
}

impl Dispatcher {
    /// The turn that a new request is, if it is one. Only the first sample of a prompt counts.
    pub(super) fn recognise(&mut self, cx: Context, applicant: &Applicant, cached_blocks: u32) -> Option<Turn> {
        let spec = &applicant.spec;
        if self.ignores_sessions || spec.sample > 0 {
            return None;
        }
        let prompt = Prompt {
            request: applicant.attempt.request,
            owner: applicant.key.owner(),
            weight: cx.cluster.tenant_weight(&spec.tenant),
            client_id: spec.session,
            parent_id: spec.parent_session,
            priority: session_priority(spec.priority, spec.is_flex),
            hashes: &applicant.hashes,
            cached_blocks,
        };
        self.sessions.recognise(cx.now, &prompt)
    }

    /// Holds a request that has just arrived, unless its turn may run.
    pub(super) fn hold_if_full(&mut self, cx: Context, id: RequestId) {
        let Some(turn) = &self.requests[&id].turn else { return };
        if !turn.may_wait() {
            return self.sessions.begin(cx.now, turn);
        }
        self.sessions.hold(cx.now, turn);
        self.sessions.rank_unless_it_fits(cx.now, turn);

        let admission = self.admission(cx, id);
        if matches!(admission, Admission::Waits | Admission::TakesPlace) {
            let turn = self.requests.get_mut(&id).and_then(|request| request.turn.as_mut()).expect("it has a turn");
            turn.rank.is_outside = true;
            self.sessions.hold(cx.now, turn);
            self.totals.sessions.delayed += 1;
            self.set_held(cx, id, true);
        }
        self.follow(cx, id, admission);
    }

    /// Lets the held turns go whose wait is over, and refuses the new sessions that can no longer meet their SLO. O(waiting).
    pub(super) fn review_holds(&mut self, cx: Context) {
        let held = Vec::from_iter(self.waiting.iter().filter(|(_, waiter)| waiter.is_held).map(|(id, _)| *id));
        for id in held {
            self.follow(cx, id, self.admission(cx, id));
        }
    }

    fn admission(&self, cx: Context, id: RequestId) -> Admission {
        let (request, waiter) = (&self.requests[&id], &self.waiting[&id]);
        let turn = request.turn.as_ref().expect("only turns are held");
        let has_place = waiter.is_held && !turn.rank.is_outside;
        let has_room = if has_place { self.sessions.fits_working_set(turn) } else { self.sessions.has_room(turn) };
        if has_room {
            return Admission::Fits;
        }

        // A refusal would end a session that has begun, so its turn leaves half of an SLO to the nodes.
        let is_nearly_late = waiter.ttft_slo.is_some_and(|slo| 2 * (waiter.waited(cx.now) + waiter.alone + UPDATE_INTERVAL) > slo);
        let must_meet_slo = !turn.is_first && is_nearly_late && !self.serves_late(cx, waiter);

        // The router answers a prompt at once that fits no pool.
        let tokens = waiter.applicant.context_tokens();
        let fits_nowhere = (1..u64::from(tokens)).contains(&self.capacity.largest_pool_tokens);
        let is_exempt =
            waiter.granted_priority < 0 || !waiter.applicant.is_new || waiter.applicant.spec.is_admitted() || fits_nowhere;
        if is_exempt || must_meet_slo {
            return if has_place { Admission::Fits } else { Admission::Outside };
        }

        // Until a node has timed a prompt, any price would be a guess, and a low one would push out a history for nothing.
        let shared_tokens = tokens.saturating_sub(turn.blocks() as u32 * self.capacity.block_tokens);
        let is_priced = self.capacity.times.is_some() || self.capacity.ns_per_token() > 0;
        let recompute = if is_priced {
            Duration::from_micros(Prices::of(&self.capacity).prompt_us(shared_tokens, tokens))
        } else {
            self.capacity.session_wait_max
        };

        // Held turns are checked once in an update interval, so a turn whose wait would end sooner is not held.
        let wait = self.sessions.wait_for_room(turn, recompute);
        let waited = request.waited(cx.now) + UPDATE_INTERVAL;
        if has_place {
            if waited >= wait { Admission::Fits } else { Admission::Waits }
        } else if wait <= UPDATE_INTERVAL {
            Admission::Outside
        } else if waited >= wait.mul_f64(TAKING_SHARE) && !planted(Bug::HeldForGood) {
            Admission::TakesPlace
        } else if self.sessions.has_spare_node(turn) {
            Admission::Outside
        } else {
            Admission::Waits
        }
    }

    fn follow(&mut self, cx: Context, id: RequestId, admission: Admission) {
        let (now, waiter) = (cx.now, &self.waiting[&id]);
        if admission == Admission::Waits {
            let has_missed_slo = waiter.ttft_slo.is_some_and(|slo| waiter.waited(now) > slo);
            if (waiter.is_late(now) || has_missed_slo) && !self.serves_late(cx, waiter) {
                self.refuse_session(now, id);
            }
            return;
        }

        let turn = self.requests.get_mut(&id).and_then(|request| request.turn.as_mut()).expect("only turns are admitted");
        if admission == Admission::TakesPlace {
            self.sessions.take_place(now, turn);
            self.set_held(cx, id, true);
            return self.follow(cx, id, self.admission(cx, id));
        }

        self.sessions.admit(now, turn, admission == Admission::Fits);
        if waiter.is_held {
            self.totals.sessions.delayed_us += waiter.waited(now).as_micros() as u64;
            self.set_held(cx, id, false);
        }
    }

    fn set_held(&mut self, cx: Context, id: RequestId, is_held: bool) {
        let waiter = self.waiting.get_mut(&id).expect("a held request waits");
        waiter.is_held = is_held;
        waiter.announced = None;
        if let Some(hold) = &waiter.applicant.spec.session_hold {
            hold.update(cx.now, is_held);
        }
        if is_held {
            self.log_wait(cx, id);
        }
    }

    pub(super) fn refuse_session(&mut self, now: Instant, id: RequestId) {
        let waited = self.waiting[&id].waited(now);
        self.totals.sessions.refused += 1;
        self.totals.sessions.delayed_us += waited.as_micros() as u64;
        self.decide(id, Verdict::SessionsFull(waited));
    }

    /// A request has ended. A turn that no node has computed keeps its place for a retry.
    pub(super) fn end_turn(&mut self, now: Instant, id: RequestId) {
        if let Some(waiter) = self.waiting.get(&id).filter(|waiter| waiter.is_held) {
            self.totals.sessions.abandoned += 1;
            self.totals.sessions.delayed_us += waiter.waited(now).as_micros() as u64;
        }

        let Some((request, turn)) = self.requests.get(&id).and_then(|request| Some((request, request.turn.as_ref()?))) else {
            return;
        };
        let is_prefilled = request.bill.is_prefilled();
        self.sessions.end(now, turn, (!is_prefilled).then(|| request.waited(now)));
        if !is_prefilled {
            self.withdrawn.extend(request.queued_turn(now, false, Some(0)));
        }
    }
}
