//! The sessions whose history is on this node. They make up its working set, and every gateway hears of their turns.
//!
//! The pool evicts the histories that gateways have admitted last: after marked prompts, and after turns that ran on spare compute.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use millrace_types::identity::Owner;
use millrace_types::ids::{AttemptId, BlockHash, RequestId, Time};
use millrace_types::message::{CacheUse, SessionRank, SessionReport, SessionTurn};
use millrace_types::planted::{Bug, planted};

use super::Node;
use crate::batch::RecentSession;

/// Idle sessions that are remembered for gateways that start later. At more, the one that would expire first is forgotten.
const IDLE_MAX: usize = 1 << 14;
/// How long an idle session is remembered, and how long a request that was taken for a one-shot request is.
const SESSION_MEMORY_US: u64 = 4 * 3_600_000_000;
const ONE_SHOT_MEMORY_US: u64 = 60_000_000;
/// Most people ask their next question within this time, which is longer than a session stays in the working set.
pub(super) const RECENT_US: u64 = 600_000_000;

pub(super) type SessionKey = (Owner, u64);

#[derive(Debug)]
struct Session {
    turn: SessionTurn,
    rank: SessionRank,
    stage: Stage,
    /// The request of the last attempt; `None` for a history from a drain.
    request: Option<RequestId>,
    /// That attempt has failed, so its gateway may place the request again.
    is_dropped: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Running(AttemptId),
    /// The attempt's KV has arrived at its decode node.
    Transferred(AttemptId),
    Idle(Time),
}

impl Session {
    /// When an idle session is forgotten.
    fn expiry(&self) -> Option<Time> {
        let Stage::Idle(ended) = self.stage else { return None };
        Some(ended.after(if self.turn.is_continued { SESSION_MEMORY_US } else { ONE_SHOT_MEMORY_US }))
    }

    fn is_in_working_set(&self, now: Time) -> bool {
        match self.stage {
            Stage::Idle(ended) => now.since(ended) < u64::from(self.turn.keep_s) * 1_000_000,
            _ => true,
        }
    }
}

/// An attempt of a session. A session has several while its turns overlap.
#[derive(Debug)]
struct Attempt {
    key: SessionKey,
    turn: SessionTurn,
    rank: SessionRank,
    /// Its request outlives it: it has failed, or its KV has moved to a decode node.
    goes_on: bool,
}

#[derive(Debug, Default)]
pub(super) struct Sessions {
    all: BTreeMap<SessionKey, Session>,
    attempts: BTreeMap<AttemptId, Attempt>,
    /// The requests that have ended since the last report, with their last attempts.
    ended: Vec<(RequestId, Attempt)>,
    by_mark: BTreeMap<BlockHash, SessionKey>,
    by_expiry: BTreeSet<(Time, SessionKey)>,
    /// The sessions of the working set, and some that have left it since the last look.
    active: BTreeSet<SessionKey>,
    /// The blocks that the pool was told to evict last, for each admitted session.
    protected: BTreeMap<SessionKey, Vec<BlockHash>>,
}

impl Sessions {
    pub(super) fn keys(&self) -> impl Iterator<Item = SessionKey> {
        self.all.keys().copied()
    }

    pub(super) fn running(&self) -> impl Iterator<Item = SessionKey> {
        self.attempts.values().map(|attempt| attempt.key)
    }

    pub(super) fn report(&self, now: Time, key: SessionKey) -> Option<(SessionReport, SessionRank)> {
        let session = self.all.get(&key)?;
        let idle_us = match session.stage {
            Stage::Running(_) => None,
            Stage::Transferred(_) => return None,
            Stage::Idle(ended) => Some(now.since(ended)),
        };
        Some((SessionReport::new(key.0, session.turn.clone(), idle_us), session.rank))
    }

    /// The ends of the requests that their session's report does not name, since another has begun or still runs.
    pub(super) fn take_ended(&mut self) -> CacheUse {
        let mut cache = CacheUse::default();
        for (request, Attempt { key, turn, rank, .. }) in self.ended.drain(..) {
            if self.all.get(&key).is_none_or(|session| session.request != Some(request)) {
                cache.sessions.push(SessionReport::new(key.0, turn, Some(0)));
                cache.session_ranks.push(rank);
                cache.session_requests.push(Some(request));
            }
        }
        cache
    }

    /// Adds a session to a report. A dropped attempt does not end its request, so it is left out until the gateways' lease has ended.
    pub(super) fn add_to_report(&self, now: Time, key: SessionKey, cache: &mut CacheUse) {
        let Some((session, (report, rank))) = self.all.get(&key).zip(self.report(now, key)) else { return };
        if session.is_dropped && report.idle_us.is_some_and(|idle_us| idle_us < 2 * CacheUse::REPEAT_US) {
            return;
        }
        cache.sessions.push(report);
        cache.session_ranks.push(rank);
        cache.session_requests.push(session.request);
    }

    /// An attempt has failed, or has lost its gateway.
    pub(super) fn dropped(&mut self, attempt: AttemptId) {
        if let Some(session) = self.outlive(attempt) {
            session.is_dropped = true;
        }
    }

    /// Notes that an attempt's request goes on without it. Returns its session, if this is the attempt that it runs.
    fn outlive(&mut self, id: AttemptId) -> Option<&mut Session> {
        let attempt = self.attempts.get_mut(&id)?;
        attempt.goes_on = true;
        self.all.get_mut(&attempt.key).filter(|session| session.stage == Stage::Running(id))
    }

    /// O(active sessions).
    fn working_set_blocks(&mut self, now: Time) -> u64 {
        self.active.retain(|key| self.all[key].is_in_working_set(now));
        self.active.iter().map(|key| u64::from(self.all[key].turn.own_blocks)).sum()
    }

    /// The session whose history a block marks, if it runs or may well come back.
    pub(super) fn recent(&self, now: Time, hash: &BlockHash) -> Option<RecentSession> {
        let session = self.all.get(self.by_mark.get(hash)?)?;
        let is_old = matches!(session.stage, Stage::Idle(ended) if now.since(ended) > RECENT_US);
        let recent = RecentSession { number: session.turn.session, is_expected: session.is_in_working_set(now) };
        (session.turn.is_continued && !is_old).then_some(recent)
    }

    /// The session, and not the one-shot request, whose last prompt a block marks.
    pub(super) fn marked_by(&self, hash: &BlockHash) -> Option<SessionKey> {
        self.by_mark.get(hash).copied().filter(|key| self.all[key].turn.is_continued)
    }

    /// The decode node of an attempt has its KV.
    pub(super) fn transferred(&mut self, attempt: AttemptId) {
        if let Some(session) = self.outlive(attempt) {
            session.stage = Stage::Transferred(attempt);
        }
    }

    fn insert(&mut self, key: SessionKey, session: Session) {
        self.remove(key);
        for (mark, _) in &session.turn.marks {
            self.by_mark.insert(*mark, key);
        }
        if let Some(expiry) = session.expiry() {
            self.by_expiry.insert((expiry, key));
        }
        if session.turn.is_continued {
            self.active.insert(key);
        }
        self.all.insert(key, session);
    }

    fn remove(&mut self, key: SessionKey) -> Option<Session> {
        let session = self.all.remove(&key)?;
        for (mark, _) in &session.turn.marks {
            if self.by_mark.get(mark) == Some(&key) {
                self.by_mark.remove(mark);
            }
        }
        if let Some(expiry) = session.expiry() {
            self.by_expiry.remove(&(expiry, key));
        }
        self.active.remove(&key);
        Some(session)
    }

    fn expire(&mut self, now: Time) {
        while let Some(&(expiry, key)) = self.by_expiry.first()
            && (expiry <= now || self.by_expiry.len() > IDLE_MAX)
        {
            self.remove(key);
        }
    }
}

impl Node {
    /// An attempt has arrived, to be computed or decoded here.
    pub(super) fn begin_turn(&mut self, attempt: AttemptId, owner: Owner, turn: SessionTurn, rank: SessionRank) {
        let key = (owner, turn.session);
        let is_decoded_elsewhere = self.splitting.contains_key(&attempt);
        self.sessions.attempts.insert(attempt, Attempt { key, turn: turn.clone(), rank, goes_on: false });
        let session = Session { turn, rank, stage: Stage::Running(attempt), request: Some(attempt.request), is_dropped: false };
        self.sessions.insert(key, session);
        if is_decoded_elsewhere {
            self.sessions.active.remove(&key);
        }
        self.batch.touch(attempt);
        self.unprotect(key);
        if !rank.is_outside && self.sessions.active.contains(&key) && self.leaves_room_for_others(key) {
            self.protect(key, Some(attempt));
        }
        self.cache_use.note_change(key);
    }

    /// An admitted turn waits at a gateway. Its history stays in the working set for as long as the gateway repeats that.
    pub(super) fn expect_turn(&mut self, key: SessionKey) {
        let Some(Session { turn, stage: Stage::Idle(ended), .. }) = self.sessions.all.get_mut(&key) else { return };
        if planted(Bug::WaitingTurnUnheard) {
            return;
        }
        let keep_us = self.now.since(*ended) + CacheUse::REPEAT_US;
        turn.keep_s = turn.keep_s.max(keep_us.div_ceil(1_000_000) as u32);

        self.sessions.active.insert(key);
        if !self.sessions.protected.contains_key(&key) && self.leaves_room_for_others(key) {
            self.protect(key, None);
        }
    }

    /// A turn waits for room. Its history leaves the working set, so that the one which takes its place evicts no other.
    pub(super) fn release_session(&mut self, key: SessionKey) {
        if self.sessions.all.get(&key).is_some_and(|session| matches!(session.stage, Stage::Idle(_))) {
            self.sessions.active.remove(&key);
            self.unprotect(key);
        }
    }

    /// A draining node has passed an idle session's history on to this one.
    pub(super) fn inherit_session(&mut self, report: SessionReport, rank: SessionRank) {
        let SessionReport { owner, mut turn, idle_us, .. } = report;
        let key = (owner, turn.session);
        if self.sessions.all.get(&key).is_some_and(|own| own.turn.turn >= turn.turn || own.expiry().is_none()) {
            return;
        }

        // This node's clock may have begun after the turn ended.
        let idle_us = idle_us.unwrap_or(0);
        let ended = Time(self.now.0.saturating_sub(idle_us));
        turn.keep_s = u64::from(turn.keep_s).saturating_sub(idle_us.saturating_sub(self.now.0) / 1_000_000) as u32;
        let session = Session { turn, rank, stage: Stage::Idle(ended), request: None, is_dropped: false };
        let is_admitted = !rank.is_outside && session.is_in_working_set(self.now);

        self.sessions.insert(key, session);
        self.unprotect(key);
        if is_admitted && self.leaves_room_for_others(key) {
            self.protect(key, None);
        }
        self.offer_session(key);
    }

    /// The blocks of the working set. The pool stops protecting the histories that have left it. O(active sessions).
    pub(super) fn update_working_set(&mut self) -> u64 {
        let blocks = self.sessions.working_set_blocks(self.now);
        let left: Vec<_> = self.sessions.protected.keys().copied().filter(|key| !self.sessions.active.contains(key)).collect();
        for key in left {
            self.unprotect(key);
        }
        blocks
    }

    /// Whether a tenant's protected histories fit beside the blocks that other tenants retain, if this one is added.
    fn leaves_room_for_others(&self, key: SessionKey) -> bool {
        let others = self.stores.retention().blocks_of_others(key.0) as u64;
        let keys = self.sessions.protected.range((key.0, 0)..=(key.0, u64::MAX)).map(|(key, _)| key).chain([&key]);
        let own = keys.filter_map(|key| self.sessions.all.get(key)).map(|session| u64::from(session.turn.own_blocks));
        others == 0 || own.sum::<u64>() + others <= u64::from(self.batch.pool().stats().total)
    }

    /// Protects the history as it is now, since the turn may wait here, and as it will be after the turn.
    fn protect(&mut self, key: SessionKey, attempt: Option<AttemptId>) {
        let mut ends: Vec<_> = self.sessions.all[&key].turn.marks.iter().map(|(mark, _)| *mark).collect();
        if let Some((_, chain)) = attempt.and_then(|attempt| self.batch.chain(attempt)) {
            ends.extend(chain[..self.batch.pool().prefix(chain)].last());
        }
        for end in &ends {
            self.batch.protect(*end);
        }
        self.sessions.protected.insert(key, ends);
    }

    fn unprotect(&mut self, key: SessionKey) {
        for end in self.sessions.protected.remove(&key).unwrap_or_default() {
            self.batch.unprotect(end);
        }
    }

    /// Notes which turns have ended.
    pub(super) fn turn_sessions(&mut self) {
        let ended: Vec<_> = self.sessions.attempts.extract_if(.., |attempt, _| !self.gateways.contains_key(attempt)).collect();
        for (attempt, ended) in ended {
            let key = ended.key;
            // The gateways' leases end what does not fit.
            if !ended.goes_on && self.cache_use.is_asked_for() && self.sessions.ended.len() < CacheUse::TURNS_MAX / 2 {
                self.sessions.ended.push((attempt.request, ended));
                self.cache_use.note_change(key);
            }

            let Some(session) = self.sessions.all.get(&key) else { continue };
            if session.stage == Stage::Running(attempt) {
                self.end_turn(key);
            } else if session.stage == Stage::Transferred(attempt) {
                self.leave_session(key);
            }
        }
        self.sessions.expire(self.now);
    }

    /// Another node has fetched `chain`. If that continues an idle session, the session has moved.
    pub(super) fn on_history_fetched(&mut self, chain: &[BlockHash]) {
        let Some(&key) = chain.iter().rev().find_map(|name| self.sessions.by_mark.get(name)) else { return };
        let session = &self.sessions.all[&key];
        let prompt_blocks = (session.turn.shared_blocks + session.turn.own_blocks) as usize;
        // A template may rewrite the end of the last prompt, but a fork from further back is another session.
        let is_whole = chain.len() >= prompt_blocks - prompt_blocks / 8;
        if is_whole && matches!(session.stage, Stage::Idle(_)) {
            self.leave_session(key);
        }
    }

    fn end_turn(&mut self, key: SessionKey) {
        let Some(mut session) = self.sessions.remove(key) else { return };
        // Another sample of the prompt, or the request that this one was a copy of, may still run.
        let mut others =
            self.sessions.attempts.iter().filter(|(attempt, of)| of.key == key && !self.splitting.contains_key(attempt));
        if let Some((&attempt, _)) = others.next() {
            session.stage = Stage::Running(attempt);
            session.request = Some(attempt.request);
            session.is_dropped = false;
            self.cache_use.note_change(key);
            return self.sessions.insert(key, session);
        }

        session.stage = Stage::Idle(self.now);
        // A turn that was cancelled before its prefill must not reserve memory.
        if !session.turn.marks.iter().any(|(mark, _)| self.batch.resident(mark).is_some()) {
            session.turn.keep_s = 0;
        }
        self.sessions.insert(key, session);
        self.cache_use.note_change(key);
        self.offer_session(key);
    }

    /// The session goes on at another node.
    fn leave_session(&mut self, key: SessionKey) {
        let Some(Session { turn, .. }) = self.sessions.remove(key) else { return };
        let last = turn.marks.iter().find(|(mark, _)| self.batch.resident(mark).is_some());
        if let Some((last, _)) = last
            && turn.is_continued
        {
            self.batch.leave(last, turn.shared_blocks, |name| self.sessions.by_mark.contains_key(name));
        }
    }
}
