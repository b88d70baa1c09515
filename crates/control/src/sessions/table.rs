//! One tenant's sessions: how a prompt finds its own, and which of them are in the working set.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use millrace_core::ids::{BlockHash, RequestId};
use millrace_core::message::{CacheUse, SessionTurn};

use super::Prompt;
use super::gaps::{GAP_MAX, Gaps};
use super::sharing::Sharing;
use super::working_set::{Growth, Usage, prompt_blocks};

/// How long an idle session is remembered, so that its next turn is not taken for a new session.
const MEMORY: Duration = Duration::from_secs(4 * 3600);
/// A turn at another gateway has ended if its node has not repeated it for this long.
const SILENCE_MAX: Duration = Duration::from_micros(2 * CacheUse::REPEAT_US);
/// The time over which the share of queueing sessions is averaged.
const QUEUEING_WINDOW: Duration = Duration::from_secs(10);
/// So many first turns without an id are taken to have had no second, so that one conversation does not decide.
const ONE_SHOTS_ASSUMED: u32 = 2;
/// The counts of first turns halve at this many, so that they follow a change of workload.
const FIRST_TURNS_MAX: u32 = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// This gateway runs the turn.
    Here(RequestId),
    /// Another gateway runs it, as a node reported at this time.
    Elsewhere(Instant),
    /// The turn ended at this time.
    Idle(Instant),
}

#[derive(Debug)]
pub(super) struct Session {
    pub record: SessionTurn,
    pub stage: Stage,
    is_short: bool,
    /// It is in the working set.
    pub is_active: bool,
    /// Its last turn came through this gateway.
    pub is_local: bool,
    /// This gateway has admitted it, and no node has told the other gateways yet.
    pub is_unreported: bool,
    /// Its first turn runs here, and has no token yet.
    pub awaits_first_token: bool,
    /// Its last turn ended here before its prompt was computed.
    pub was_refused: bool,
    /// Its pause has been counted as one that never ended.
    is_abandoned: bool,
}

impl Session {
    pub const fn new(record: SessionTurn, stage: Stage, is_short: bool) -> Self {
        let is_active = record.is_continued;
        Self {
            record,
            stage,
            is_short,
            is_active,
            is_local: false,
            is_unreported: false,
            awaits_first_token: false,
            was_refused: false,
            is_abandoned: false,
        }
    }

    /// When time next changes it.
    fn deadline(&self) -> Option<Instant> {
        match self.stage {
            Stage::Here(_) => None,
            Stage::Elsewhere(reported) => Some(reported + SILENCE_MAX),
            Stage::Idle(ended) if self.is_active => Some(ended + Duration::from_secs(self.record.keep_s.into())),
            Stage::Idle(ended) if self.is_abandoned => Some(ended + MEMORY),
            Stage::Idle(ended) => Some(ended + GAP_MAX),
        }
    }

    fn usage(&self) -> Usage {
        if !self.is_active {
            return Usage::of_inactive();
        }
        let mut usage = Usage::of_active(&self.record, self.is_unreported);
        usage.local = self.is_local.into();
        if self.awaits_first_token {
            usage.first_turns = 1;
            usage.first_turn_blocks = self.record.own_blocks.into();
        }
        usage
    }
}

/// How many first turns have ended lately, and how many had a second.
#[derive(Clone, Copy, Debug, Default)]
struct FirstTurns {
    ended: u32,
    continued: u32,
}

#[derive(Debug, Default)]
pub(super) struct Table {
    pub weight: u32,
    /// Without the expected growth.
    usage: Usage,
    pub growth: Growth,
    sharing: Sharing,
    pub gaps: Gaps,
    /// The recent share of the active sessions whose turn waits for compute.
    pub queueing: f64,
    sessions: BTreeMap<u64, Session>,
    by_id: BTreeMap<u64, u64>,
    by_mark: BTreeMap<BlockHash, u64>,
    by_root: BTreeSet<(BlockHash, u64)>,
    by_deadline: BTreeSet<(Instant, u64)>,
    /// Idle sessions by the end of their last turn.
    idle: BTreeSet<(Instant, u64)>,
    /// Of long prompts without a session id, and of all with one.
    first_turns: [FirstTurns; 2],
}

impl Table {
    /// The session that a prompt continues, and the blocks that they are known to have in common. The prefix counts before the id,
    /// because agents send side requests under their session's id; the id finds a session whose history was rewritten.
    pub fn find(&self, prompt: &Prompt) -> Option<(&Session, Option<u32>)> {
        let is_behind_root = prompt.client_id == 0 && prompt.last_cached().is_some_and(|hash| self.is_root(&hash));
        let first_own = if is_behind_root { prompt.cached_blocks as usize } else { 0 };
        for (at, hash) in prompt.hashes.iter().enumerate().skip(first_own).rev() {
            let Some(session) = self.by_mark.get(hash).map(|number| &self.sessions[number]) else { continue };
            let record = &session.record;
            let is_extended = prompt_blocks(record) <= prompt.hashes.len() as u64;
            if record.client_id == prompt.client_id && is_extended {
                return Some((session, Some(at as u32 + 1)));
            }
        }
        let session = &self.sessions[self.by_id.get(&prompt.client_id)?];
        (!matches!(session.stage, Stage::Here(_))).then_some((session, None))
    }

    /// The sums over the sessions.
    pub const fn usage(&self) -> Usage {
        self.usage.with_growth()
    }

    /// See [`Sharing::shared_blocks`].
    pub fn shared_blocks(&mut self, number: u64, hashes: &[BlockHash]) -> u32 {
        self.sharing.shared_blocks(number, hashes, |other| self.sessions.get(&other).is_some_and(|session| session.is_active))
    }

    /// Whether a session has had a turn under this id.
    pub fn knows_id(&self, client_id: u64) -> bool {
        self.by_id.contains_key(&client_id)
    }

    /// Whether another session's first prompt was cached up to this block.
    pub fn is_root(&self, hash: &BlockHash) -> bool {
        self.by_root.range((*hash, 0)..=(*hash, u64::MAX)).next().is_some()
    }

    /// Whether a first turn is taken for a session's. One with an id is, unless ids have proved to mean nothing.
    pub fn expects_second_turn(&self, has_id: bool) -> bool {
        let FirstTurns { ended, continued } = self.first_turns[usize::from(has_id)];
        if has_id { ended < FIRST_TURNS_MAX / 2 || 8 * continued >= ended } else { 2 * continued > ended + ONE_SHOTS_ASSUMED }
    }

    pub fn idle_sessions(&self) -> usize {
        self.idle.len()
    }

    /// Replaces a session with a later state of it, which began at `now`.
    pub fn put(&mut self, now: Instant, session: Session) {
        let before = self.remove(session.record.session);
        if let Some(before) = before.as_ref().filter(|before| before.record.turn < session.record.turn) {
            self.count_first_turn(before, |turns| turns.continued += 1);
            // Only its own gateway knows when a turn arrived.
            if session.is_local {
                self.count_pause(now, before);
            }
            self.growth.note_turn(&before.record, &session.record, before.is_active || !self.gaps.is_settled(now));
        }
        let has_ended = matches!(session.stage, Stage::Idle(_));
        let had_ended = before.is_some_and(|before| matches!(before.stage, Stage::Idle(_)));
        if has_ended && !had_ended {
            self.count_first_turn(&session, |turns| turns.ended += 1);
        }
        self.insert(session);
    }

    /// Takes a node's report, unless this gateway knows better.
    pub fn hear(&mut self, now: Instant, reported: Session) {
        let number = reported.record.session;
        match self.sessions.get(&number) {
            Some(known) if known.record.turn > reported.record.turn => {}
            Some(known) if known.record.turn == reported.record.turn && known.is_local => {
                self.edit(number, |session| session.is_unreported = false);
            }
            _ => self.put(now, reported),
        }
    }

    /// A request of this gateway has ended.
    pub fn end(&mut self, now: Instant, number: u64, request: RequestId, is_computed: bool) {
        if self.sessions.get(&number).is_none_or(|session| session.stage != Stage::Here(request)) {
            return;
        }
        let mut session = self.remove(number).expect("it was just found");
        session.stage = Stage::Idle(now);
        session.is_active &= is_computed;
        session.was_refused = !is_computed;
        session.is_unreported = false;
        session.awaits_first_token = false;
        // A first turn that was refused is a first turn again when it is retried.
        if is_computed || session.record.turn > 0 {
            self.put(now, session);
        }
    }

    pub fn prefilled(&mut self, number: u64) {
        self.edit(number, |session| session.awaits_first_token = false);
    }

    pub fn deactivate(&mut self, number: u64) {
        self.edit(number, |session| session.is_active = false);
    }

    pub fn forget_longest_idle(&mut self) {
        if let Some(&(_, number)) = self.idle.first() {
            self.remove(number);
        }
    }

    /// So many of the tenant's turns have been waiting for compute during the last `passed`.
    pub fn note_queueing(&mut self, passed: Duration, turns: usize) {
        let share = turns as f64 / self.usage.active.max(1) as f64;
        self.queueing += (share - self.queueing) * passed.div_duration_f64(QUEUEING_WINDOW).min(1.0);
    }

    pub fn expire(&mut self, now: Instant) {
        while let Some(&(deadline, number)) = self.by_deadline.first()
            && deadline <= now
        {
            let mut session = self.remove(number).expect("listed sessions exist");
            if matches!(session.stage, Stage::Elsewhere(_)) {
                session.stage = Stage::Idle(deadline);
            } else if session.is_active {
                session.is_active = false;
                if self.gaps.is_settled(now) {
                    self.growth.note_end(&session.record);
                }
            } else if session.record.is_continued && !session.is_abandoned {
                session.is_abandoned = true;
                if session.is_local {
                    self.gaps.never_returned();
                }
            } else {
                continue;
            }
            self.insert(session);
        }
    }

    fn count_pause(&mut self, now: Instant, before: &Session) {
        match before.stage {
            Stage::Idle(_) if before.is_abandoned => {}
            Stage::Idle(ended) => self.gaps.returned(now, now.saturating_duration_since(ended)),
            Stage::Here(_) | Stage::Elsewhere(_) => self.gaps.returned(now, Duration::ZERO),
        }
    }

    fn count_first_turn(&mut self, session: &Session, count: impl FnOnce(&mut FirstTurns)) {
        let has_id = session.record.client_id != 0;
        if session.record.turn > 0 || session.is_short && !has_id {
            return;
        }
        let turns = &mut self.first_turns[usize::from(has_id)];
        count(turns);
        if turns.ended.max(turns.continued) >= FIRST_TURNS_MAX {
            turns.ended /= 2;
            turns.continued /= 2;
        }
    }

    fn edit(&mut self, number: u64, edit: impl FnOnce(&mut Session)) {
        if let Some(mut session) = self.remove(number) {
            edit(&mut session);
            self.insert(session);
        }
    }

    /// Enters a session in every list.
    fn insert(&mut self, session: Session) {
        let number = session.record.session;
        for (mark, _) in &session.record.marks {
            self.by_mark.insert(*mark, number);
        }
        if session.record.client_id != 0 {
            self.by_id.insert(session.record.client_id, number);
        }
        if let Some(root) = session.record.root {
            self.by_root.insert((root, number));
        }
        if let Some(deadline) = session.deadline() {
            self.by_deadline.insert((deadline, number));
        }
        if let Stage::Idle(ended) = session.stage {
            self.idle.insert((ended, number));
        }
        self.usage.add(&session.usage());
        self.sessions.insert(number, session);
    }

    /// Takes a session out of every list.
    fn remove(&mut self, number: u64) -> Option<Session> {
        let session = self.sessions.remove(&number)?;
        for (mark, _) in &session.record.marks {
            if self.by_mark.get(mark) == Some(&number) {
                self.by_mark.remove(mark);
            }
        }
        if self.by_id.get(&session.record.client_id) == Some(&number) {
            self.by_id.remove(&session.record.client_id);
        }
        if let Some(root) = session.record.root {
            self.by_root.remove(&(root, number));
        }
        if let Some(deadline) = session.deadline() {
            self.by_deadline.remove(&(deadline, number));
        }
        if let Stage::Idle(ended) = session.stage {
            self.idle.remove(&(ended, number));
        }
        self.usage.subtract(&session.usage());
        Some(session)
    }

    /// The entries of the longest list.
    #[cfg(test)]
    pub fn entries(&self) -> usize {
        let lengths = [self.sessions.len(), self.by_id.len(), self.by_mark.len(), self.by_root.len(), self.by_deadline.len()];
        lengths.into_iter().fold(self.idle.len(), usize::max)
    }
}
