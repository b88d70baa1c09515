//! One tenant's histories: how a prompt finds its own, and which of them are in the working set.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use millrace_core::ids::{BlockHash, RequestId};
use millrace_core::message::{CacheUse, SessionRank, SessionReport, SessionTurn};

use super::line::{Demand, Line};
use super::mean::Mean;
use super::sharing::Sharing;
use super::{Prompt, Turn};

/// How long an idle history is remembered, so that its next turn is not taken for a new session.
const MEMORY: Duration = Duration::from_secs(4 * 3600);
/// A turn at another gateway has ended if no node has repeated it for this long.
const SILENCE_MAX: Duration = Duration::from_micros(2 * CacheUse::REPEAT_US);
/// The proxy sends no copy of a request that is younger than this.
const COPY_DELAY: Duration = Duration::from_secs(1);
/// A session that stays away for longer has ended, as far as the working set goes.
const PAUSE_MAX: Duration = Duration::from_secs(256);
/// An idle history counts for the mean pause and three standard deviations, within these multiples of the mean.
const KEPT_PAUSES: [f64; 2] = [1.25, 4.0];
/// Short pauses end first. Until so many are known, a history counts for at least so many seconds.
const FIRST_PAUSES: u32 = 8;
const FIRST_KEEP_S: u32 = 8;
/// An idle history counts for at least so many seconds beyond the mean pause, so that a stall of the proxy ends no session.
const STALL_S: f64 = 2.0;

/// Orders a tenant's histories. The history's number breaks ties.
pub(crate) type Place = (SessionRank, u64);

pub(super) fn prompt_blocks(record: &SessionTurn) -> u64 {
    u64::from(record.shared_blocks) + u64::from(record.own_blocks)
}

/// What a history's last turn does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Held,
    /// It is on a node, or queues for one.
    Running,
    Idle,
}

#[derive(Debug)]
pub(super) struct History {
    pub record: SessionTurn,
    pub rank: SessionRank,
    pub stage: Stage,
    /// When the turn ended, or else when it was last heard of.
    pub since: Instant,
    /// When the turn was first heard of in this stage.
    entered: Instant,
    /// Set if the turn came through this gateway.
    request: Option<RequestId>,
    /// How long the turn has waited, if it is known not to have reached a node.
    pub waited: Option<Duration>,
    /// A node has had one of its long prompts.
    pub has_run: bool,
    pub is_short: bool,
    /// It has a turn, or is expected back.
    pub is_active: bool,
    /// An earlier request with the same prompt that has not ended. The proxy sends a copy when a gateway is late, and cancels either.
    original: Option<Box<Self>>,
}

impl History {
    pub fn local(now: Instant, turn: &Turn, stage: Stage) -> Self {
        let report = SessionReport::new(turn.owner, turn.record.clone(), None);
        let has_run = stage == Stage::Running && !turn.is_first;
        Self { stage, request: Some(turn.request), has_run, ..Self::reported(now, report, turn.rank, turn.is_short) }
    }

    pub fn reported(now: Instant, report: SessionReport, rank: SessionRank, is_short: bool) -> Self {
        Self {
            rank,
            stage: if report.idle_us.is_some() { Stage::Idle } else { Stage::Running },
            since: now.checked_sub(Duration::from_micros(report.idle_us.unwrap_or(0))).unwrap_or(now),
            entered: now,
            request: None,
            waited: None,
            has_run: false,
            is_short,
            is_active: report.turn.is_continued,
            record: report.turn,
            original: None,
        }
    }

    /// Says whether the turn has reached a node. One that has ended without doing so leaves no KV to count.
    pub fn set_waited(&mut self, waited: Option<Duration>) {
        self.waited = waited;
        self.has_run = waited.is_none() && !self.is_short;
        self.is_active &= waited.is_none() || self.stage != Stage::Idle;
    }

    /// Whether a prompt adds to the last one. Another question about the same document replaces its end instead.
    pub fn is_extended_by(&self, prompt: &Prompt, common_blocks: u32) -> bool {
        let blocks = prompt_blocks(&self.record);
        prompt.hashes.len() as u64 > blocks && u64::from(common_blocks) + 1 >= blocks
    }

    /// Whether this is newer than `known`. Of one turn, its gateway knows more than its node, and its node more than a relay.
    fn replaces(&self, known: &Self) -> bool {
        let order = |history: &Self| {
            (history.record.turn, history.request.is_some(), history.request.is_some() || history.waited.is_none())
        };
        let may_be_copy = self.is_copy_of(known) || known.waited.is_some() && known.record.turn > 0;
        let outlives_copy = may_be_copy && self.stage != Stage::Idle && known.stage == Stage::Idle;
        order(self) >= order(known) || outlives_copy
    }

    /// Whether this is another request for the turn that is `known`. A resumed stream has a longer prompt than its original, which
    /// shows by being reported long after it.
    fn is_copy_of(&self, known: &Self) -> bool {
        let is_overtaken = self.record.turn < known.record.turn && self.entered > known.entered + Duration::from_secs_f64(STALL_S);
        is_overtaken || self.record.turn != known.record.turn && self.record.marks.first() == known.record.marks.first()
    }

    /// A node drops a turn when its gateway stalls, and reports it without a time to keep it if its prompt was not computed. It counts
    /// as running for [`STALL_S`] more, in which that gateway places it again.
    fn await_retry(&mut self, known: &Self) {
        let is_dropped = self.stage == Stage::Idle && self.request.is_none() && self.waited.is_none() && self.record.keep_s == 0;
        let is_same_prompt = self.record.marks.first() == known.record.marks.first();
        if is_dropped && is_same_prompt && known.stage == Stage::Running && known.record.keep_s > 0 {
            self.stage = Stage::Running;
            self.since = self.since.checked_sub(SILENCE_MAX - Duration::from_secs_f64(STALL_S)).unwrap_or(self.since);
            self.record.keep_s = 1;
        }

        // A turn that is withdrawn may be a copy or have one, and the request that remains is reported again within this time.
        let may_go_on = self.waited.is_some_and(|waited| self.record.turn > 0 || waited >= COPY_DELAY);
        let had_room = known.is_active && known.stage != Stage::Held && !known.rank.is_outside;
        if had_room && self.stage == Stage::Idle && may_go_on {
            self.is_active = true;
            self.record.keep_s = self.record.keep_s.min(SILENCE_MAX.as_secs() as u32);
        }
    }

    /// Takes the state of another request with the same prompt. The history is idle only when both have ended.
    fn with_copy(mut self, mut copy: Self) -> Self {
        if copy.stage == Stage::Idle {
            self.original.take_if(|original| original.record.turn == copy.record.turn);
        } else if copy.replaces(&self) {
            self.original = None;
            copy.original = Some(Box::new(self));
            return copy;
        } else if self.original.as_ref().is_none_or(|original| original.request.is_none() || copy.replaces(original)) {
            // Of several copies at other gateways, the one that was heard of last is known to run.
            self.original = Some(Box::new(copy));
        }
        self
    }

    /// When time next changes it.
    fn deadline(&self) -> Option<Instant> {
        let time = match self.stage {
            Stage::Idle if self.is_active => Duration::from_secs(self.record.keep_s.into()),
            Stage::Idle if self.record.is_continued && self.has_run => MEMORY,
            Stage::Idle => PAUSE_MAX,
            _ if self.request.is_some() => return None,
            _ => SILENCE_MAX,
        };
        Some(self.since + time)
    }

    fn usage(&self) -> Usage {
        let mut usage = Usage { known: 1, ..Usage::default() };
        if self.is_active {
            usage.wanted_blocks = self.record.own_blocks.into();
            usage.flex_blocks = if super::is_flex(self.rank) { usage.wanted_blocks } else { 0 };
        }
        if self.is_active && self.stage != Stage::Held {
            usage.active = 1;
            usage.local = self.request.is_some().into();
            usage.running = (self.stage == Stage::Running && !self.is_short).into();
            usage.blocks = usage.wanted_blocks;
            usage.squared_blocks = usage.blocks.min(millrace_core::message::TOKENS_MAX as u64).pow(2);
        }
        usage
    }
}

/// Sums over histories.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usage {
    pub known: u64,
    /// The histories of the working set, those whose last turn came through this gateway, and the long ones with a turn running.
    pub active: u64,
    pub local: u64,
    pub running: u64,
    /// The blocks of the working set, without and with the histories that wait.
    pub blocks: u64,
    pub wanted_blocks: u64,
    /// The part of `wanted_blocks` that is of the flex tier.
    pub flex_blocks: u64,
    squared_blocks: u64,
}

impl Usage {
    pub fn add(&mut self, other: &Self) {
        self.combine(other, u64::strict_add);
    }

    pub fn subtract(&mut self, other: &Self) {
        self.combine(other, u64::strict_sub);
    }

    /// The mean size of the history that a block of the working set belongs to.
    pub fn typical_blocks(&self) -> u64 {
        self.squared_blocks / self.blocks.max(1)
    }

    fn combine(&mut self, other: &Self, combine: fn(u64, u64) -> u64) {
        self.known = combine(self.known, other.known);
        self.active = combine(self.active, other.active);
        self.local = combine(self.local, other.local);
        self.running = combine(self.running, other.running);
        self.blocks = combine(self.blocks, other.blocks);
        self.wanted_blocks = combine(self.wanted_blocks, other.wanted_blocks);
        self.flex_blocks = combine(self.flex_blocks, other.flex_blocks);
        self.squared_blocks = combine(self.squared_blocks, other.squared_blocks);
    }
}

#[derive(Debug, Default)]
pub(super) struct Table {
    pub weight: u32,
    pub usage: Usage,
    /// The seconds from an answer to its history's next turn.
    pub pause_s: Mean,
    /// The seconds from a turn's admission to its end.
    pub turn_s: Mean,
    /// The blocks that a turn adds to a long history.
    pub growth: Mean,
    sharing: Sharing,
    histories: BTreeMap<u64, History>,
    /// The active histories, and those of them whose turn waits.
    line: Line,
    held: BTreeSet<Place>,
    /// The long history that had the last turn under each session id.
    by_id: BTreeMap<u64, u64>,
    /// By a block near the end, and the session id.
    by_mark: BTreeMap<(BlockHash, u64), u64>,
    by_deadline: BTreeSet<(Instant, u64)>,
    /// Idle histories by the end of their last turn.
    idle: BTreeSet<(Instant, u64)>,
}

impl Table {
    /// The history that a prompt continues, and the blocks that they are known to have in common.
    pub fn find(&self, prompt: &Prompt) -> Option<(&History, u32)> {
        prompt.hashes.iter().enumerate().rev().find_map(|(at, hash)| {
            let history = &self.histories[self.by_mark.get(&(*hash, prompt.client_id))?];
            let blocks = prompt_blocks(&history.record) as usize;
            let is_rewritten = prompt.client_id != 0 && 2 * (at + 1) >= blocks;
            (is_rewritten || prompt.hashes.len() >= blocks).then_some((history, at as u32 + 1))
        })
    }

    /// The long history that had the last turn under a session id.
    pub fn latest_of(&self, client_id: u64) -> Option<&History> {
        self.histories.get(self.by_id.get(&client_id)?)
    }

    /// The active histories, in the order in which they get room.
    pub const fn line(&self) -> &Line {
        &self.line
    }

    pub fn held(&self) -> impl Iterator<Item = Place> {
        self.held.iter().copied()
    }

    /// See [`Sharing::shared_blocks`].
    pub fn shared_blocks(&mut self, number: u64, hashes: &[BlockHash]) -> u32 {
        let has_room = |history: &History| history.is_active && !history.rank.is_outside;
        self.sharing.shared_blocks(number, hashes, |other| self.histories.get(&other).is_some_and(has_room))
    }

    /// How long an idle history counts. It does not count at all where pauses are long beside `refill`, the time that a node takes to
    /// compute its whole pool: recomputing is then cheaper than keeping others waiting.
    pub fn keep_s(&self, refill: Duration) -> u32 {
        let [least, most] = KEPT_PAUSES;
        let mean_s = self.pause_s.value;
        if mean_s > most * refill.as_secs_f64().max(FIRST_KEEP_S.into()) {
            return 0;
        }
        let least_s = if self.pause_s.samples < FIRST_PAUSES { FIRST_KEEP_S } else { 1 };
        let keep_s = (mean_s + 3.0 * self.pause_s.deviation()).max(least * mean_s).min(most * mean_s).max(mean_s + STALL_S);
        (keep_s.ceil() as u32).clamp(least_s, PAUSE_MAX.as_secs() as u32)
    }

    pub fn idle_histories(&self) -> usize {
        self.idle.len()
    }

    /// Takes a state of a history, unless a newer one is known.
    pub fn put(&mut self, mut history: History) {
        if let Some(mut known) = self.remove(history.record.session) {
            known.has_run |= history.has_run;
            history.has_run = known.has_run;
            history.await_retry(&known);
            if known.stage != Stage::Idle && history.is_copy_of(&known) {
                return self.insert(known.with_copy(history));
            }
            if !history.replaces(&known) {
                return self.insert(known);
            }

            let is_same_turn = history.record.turn == known.record.turn;
            history.original = known.original.take().filter(|_| is_same_turn);
            if history.record.turn > known.record.turn && history.record.is_continued && known.waited.is_none() {
                self.measure(&known, &history);
            }
            if known.stage == Stage::Running && known.is_active {
                if history.stage == Stage::Running && is_same_turn {
                    history.entered = known.entered;
                } else {
                    self.turn_s.add(history.since.saturating_duration_since(known.entered).as_secs_f64());
                }
            }
        }
        self.insert(history);
    }

    /// Notes the pause and the growth between two turns of a history.
    fn measure(&mut self, before: &History, after: &History) {
        let ended = if before.stage == Stage::Idle { before.since } else { after.since };
        let pause = after.since.saturating_duration_since(ended);
        if pause <= PAUSE_MAX {
            self.pause_s.add(pause.as_secs_f64());
        }
        if !before.is_short {
            self.growth.add(prompt_blocks(&after.record).saturating_sub(prompt_blocks(&before.record)) as f64);
        }
    }

    pub fn forget_longest_idle(&mut self) {
        if let Some(&(_, number)) = self.idle.first() {
            self.remove(number);
        }
    }

    pub fn expire(&mut self, now: Instant) {
        while let Some(&(deadline, number)) = self.by_deadline.first()
            && deadline <= now
        {
            let mut history = self.remove(number).expect("listed histories exist");
            if history.stage != Stage::Idle {
                history.stage = Stage::Idle;
                history.is_active &= history.waited.is_none();
            } else if history.is_active {
                history.is_active = false;
            } else {
                continue;
            }
            self.insert(history);
        }
    }

    /// Enters a history in every list.
    fn insert(&mut self, mut history: History) {
        if let Some(original) = history.original.take_if(|_| history.stage == Stage::Idle) {
            history = History { has_run: history.has_run, ..*original };
        }

        let SessionTurn { session: number, client_id, .. } = history.record;
        for (mark, _) in &history.record.marks {
            self.by_mark.insert((*mark, client_id), number);
        }
        if client_id != 0 && !history.is_short && (history.is_active || !self.by_id.contains_key(&client_id)) {
            self.by_id.insert(client_id, number);
        }
        if history.is_active {
            let is_growing = history.stage != Stage::Idle && !history.is_short;
            self.line
                .insert((history.rank, number), Demand { blocks: history.record.own_blocks.into(), growing: is_growing.into() });
            self.held.extend((history.stage == Stage::Held).then_some((history.rank, number)));
        }
        if let Some(deadline) = history.deadline() {
            self.by_deadline.insert((deadline, number));
        }
        if history.stage == Stage::Idle {
            self.idle.insert((history.since, number));
        }
        self.usage.add(&history.usage());
        assert!(self.histories.insert(number, history).is_none(), "a history is entered once");
    }

    /// Takes a history out of every list.
    fn remove(&mut self, number: u64) -> Option<History> {
        let history = self.histories.remove(&number)?;
        let client_id = history.record.client_id;
        for (mark, _) in &history.record.marks {
            if self.by_mark.get(&(*mark, client_id)) == Some(&number) {
                self.by_mark.remove(&(*mark, client_id));
            }
        }
        if self.by_id.get(&client_id) == Some(&number) {
            self.by_id.remove(&client_id);
        }
        if history.is_active {
            self.line.remove((history.rank, number));
            assert_eq!(self.held.remove(&(history.rank, number)), history.stage == Stage::Held, "a waiting turn is listed");
        }
        if let Some(deadline) = history.deadline() {
            assert!(self.by_deadline.remove(&(deadline, number)), "a history is listed by its deadline");
        }
        assert_eq!(self.idle.remove(&(history.since, number)), history.stage == Stage::Idle, "an idle history is listed");
        self.usage.subtract(&history.usage());
        Some(history)
    }

    /// The entries of the longest list.
    #[cfg(test)]
    pub fn entries(&self) -> usize {
        let lengths = [self.histories.len(), self.by_id.len(), self.by_mark.len(), self.line.len(), self.by_deadline.len()];
        lengths.into_iter().fold(self.idle.len(), usize::max)
    }
}
