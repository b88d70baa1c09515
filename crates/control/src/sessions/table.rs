//! One tenant's histories: how a prompt finds its own, and which of them are in the working set.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use millrace_types::ids::BlockHash;
use millrace_types::message::{SessionRank, SessionTurn};

use super::Prompt;
use super::history::{History, PAUSE_MAX, Report, Source, Stage, prompt_blocks};
use super::mean::Mean;
use super::sharing::Sharing;

/// An idle history counts for its tenant's mean pause and so many deviations, and for the seconds that a stall of the proxy may take.
const KEPT_FACTOR: f64 = 3.0;
const STALL_S: f64 = 3.0;

/// What an active history needs.
#[derive(Clone, Copy, Debug)]
pub(super) struct Demand {
    pub blocks: u64,
    /// A turn of it waits for room.
    pub is_held: bool,
}

/// Sums over histories.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usage {
    pub known: u64,
    /// The open requests of this gateway.
    pub local_requests: u64,
    /// The histories of the working set, those whose last turn came through this gateway, and the long ones with a turn running.
    pub active: u64,
    pub local: u64,
    pub running: u64,
    /// The blocks of the working set, without and with the histories that wait.
    pub blocks: u64,
    pub wanted_blocks: u64,
}

impl Usage {
    fn of(history: &History) -> Self {
        let Report { record, source, is_short, .. } = &history.last;
        let mut usage = Self { known: 1, local_requests: history.local_requests() as u64, ..Self::default() };
        if !history.is_active() {
            return usage;
        }

        usage.wanted_blocks = record.own_blocks.into();
        if history.stage() != Stage::Held {
            usage.active = 1;
            usage.local = matches!(source, Source::Local(_)).into();
            usage.running = (history.stage() == Stage::Running && !is_short).into();
            usage.blocks = usage.wanted_blocks;
        }
        usage
    }

    pub fn add(&mut self, other: &Self) {
        self.combine(other, u64::strict_add);
    }

    pub(crate) fn subtract(&mut self, other: &Self) {
        self.combine(other, u64::strict_sub);
    }

    fn combine(&mut self, other: &Self, combine: fn(u64, u64) -> u64) {
        self.known = combine(self.known, other.known);
        self.local_requests = combine(self.local_requests, other.local_requests);
        self.active = combine(self.active, other.active);
        self.local = combine(self.local, other.local);
        self.running = combine(self.running, other.running);
        self.blocks = combine(self.blocks, other.blocks);
        self.wanted_blocks = combine(self.wanted_blocks, other.wanted_blocks);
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
    sharing: Sharing,
    histories: BTreeMap<u64, History>,
    /// The active histories, by their rank and their number.
    line: BTreeMap<(SessionRank, u64), Demand>,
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
            let blocks = prompt_blocks(&history.last.record) as usize;
            let is_rewritten = prompt.client_id != 0 && 2 * (at + 1) >= blocks;
            (is_rewritten || prompt.hashes.len() >= blocks).then_some((history, at as u32 + 1))
        })
    }

    /// The long history that had the last turn under a session id.
    pub(crate) fn latest_of(&self, client_id: u64) -> Option<&History> {
        self.histories.get(self.by_id.get(&client_id)?)
    }

    /// The active histories with their numbers, in the order in which they get room.
    pub fn line(&self) -> impl Iterator<Item = (SessionRank, u64, Demand)> {
        self.line.iter().map(|((rank, number), demand)| (*rank, *number, *demand))
    }

    pub fn stage(&self, number: u64) -> Option<Stage> {
        self.histories.get(&number).map(History::stage)
    }

    /// See [`Sharing::shared_blocks`].
    pub fn shared_blocks(&mut self, number: u64, hashes: &[BlockHash]) -> u32 {
        let has_room = |history: &History| history.is_active() && !history.last.rank.is_outside;
        self.sharing.shared_blocks(number, hashes, |other| self.histories.get(&other).is_some_and(has_room))
    }

    /// How long an idle history counts. `refill` is the time in which a node computes its whole pool. Keeping others from a history's
    /// blocks for much longer than that costs more than computing it again.
    pub fn keep_s(&self, refill: Duration) -> u32 {
        // Until a pause has been measured, it is taken to be a few seconds long.
        let bound_s = KEPT_FACTOR * refill.as_secs_f64().max(STALL_S);
        let long_pause_s =
            if self.pause_s.is_empty() { KEPT_FACTOR * STALL_S } else { self.pause_s.value + KEPT_FACTOR * self.pause_s.deviation };
        let keep_s = long_pause_s.min(bound_s) + STALL_S;
        (keep_s as u32).min(PAUSE_MAX.as_secs() as u32)
    }

    pub(crate) fn idle_histories(&self) -> usize {
        self.idle.len()
    }

    /// Takes the state of a request.
    pub fn put(&mut self, report: Report) {
        let mut history = self.remove(report.record.session).unwrap_or_else(|| History::new(report.clone()));
        if history.has_outlived(&report) {
            return self.insert(history);
        }

        let at = report.at;
        let is_next_turn = report.record.turn > history.last.record.turn;
        let was_running = history.stage() == Stage::Running && history.is_active();
        // A second request with the same prompt says nothing about the agent's pace.
        let is_progress = history.stage() == Stage::Idle || prompt_blocks(&report.record) != prompt_blocks(&history.last.record);
        if is_next_turn && is_progress && report.record.is_continued && history.last.waited.is_none() {
            self.measure(&history, &report);
        }
        history.take(report);

        let is_same_run = was_running && history.stage() == Stage::Running && !is_next_turn;
        if !is_same_run {
            if was_running {
                self.turn_s.add(at.saturating_duration_since(history.began).as_secs_f64());
            }
            history.began = at;
        }
        self.insert(history);
    }

    /// Notes the pause between two turns of a history.
    fn measure(&mut self, history: &History, next: &Report) {
        let ended = if history.stage() == Stage::Idle { history.ended } else { next.at };
        let pause = next.at.saturating_duration_since(ended);
        if pause <= PAUSE_MAX {
            self.pause_s.add(pause.as_secs_f64());
        }
    }

    pub(crate) fn forget_longest_idle(&mut self) {
        if let Some(&(_, number)) = self.idle.first() {
            self.remove(number);
        }
    }

    pub fn expire(&mut self, now: Instant) {
        while let Some(&(deadline, number)) = self.by_deadline.first()
            && deadline <= now
        {
            let mut history = self.remove(number).expect("listed histories exist");
            if history.pass_deadline() {
                self.insert(history);
            }
        }
    }

    /// Enters a history in every list.
    fn insert(&mut self, history: History) {
        let Report { record, rank, is_short, .. } = &history.last;
        let SessionTurn { session: number, client_id, .. } = *record;
        for (mark, _) in &record.marks {
            self.by_mark.insert((*mark, client_id), number);
        }
        if client_id != 0 && !is_short && (history.is_active() || !self.by_id.contains_key(&client_id)) {
            self.by_id.insert(client_id, number);
        }

        if history.is_active() {
            self.line.insert((*rank, number), Demand { blocks: record.own_blocks.into(), is_held: history.has_held_request() });
        }
        if let Some(deadline) = history.deadline() {
            self.by_deadline.insert((deadline, number));
        }
        if history.stage() == Stage::Idle {
            self.idle.insert((history.ended, number));
        }

        self.usage.add(&Usage::of(&history));
        assert!(self.histories.insert(number, history).is_none(), "a history is entered once");
    }

    /// Takes a history out of every list.
    fn remove(&mut self, number: u64) -> Option<History> {
        let history = self.histories.remove(&number)?;
        let Report { record, rank, .. } = &history.last;
        let client_id = record.client_id;
        for (mark, _) in &record.marks {
            if self.by_mark.get(&(*mark, client_id)) == Some(&number) {
                self.by_mark.remove(&(*mark, client_id));
            }
        }
        if self.by_id.get(&client_id) == Some(&number) {
            self.by_id.remove(&client_id);
        }

        assert_eq!(self.line.remove(&(*rank, number)).is_some(), history.is_active(), "an active history stands in line");
        if let Some(deadline) = history.deadline() {
            assert!(self.by_deadline.remove(&(deadline, number)), "a history is listed by its deadline");
        }
        assert_eq!(self.idle.remove(&(history.ended, number)), history.stage() == Stage::Idle, "an idle history is listed");

        self.usage.subtract(&Usage::of(&history));
        Some(history)
    }

    /// The entries of the longest list.
    #[cfg(test)]
    pub fn entries(&self) -> usize {
        let lengths = [self.histories.len(), self.by_id.len(), self.by_mark.len(), self.line.len(), self.by_deadline.len()];
        lengths.into_iter().fold(self.idle.len(), usize::max)
    }
}
