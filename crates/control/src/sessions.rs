//! The agent sessions of one model: which requests are turns of one conversation, and which sessions the cluster can take.
//!
//! Nodes report every turn to every gateway, so each gateway has the cluster's sessions and their working set. `table` lists one
//! tenant's sessions, `gaps` finds how long an idle one counts, `sharing` and `working_set` how much, and `admit` decides which turns
//! wait. See `docs/design/sessions.md`.

mod admit;
mod gaps;
mod sharing;
mod table;
mod working_set;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use millrace_core::identity::Owner;
use millrace_core::ids::{BlockHash, RequestId};
use millrace_core::message::{SessionReport, SessionTurn};
use millrace_core::sampling::mix;

use crate::queue::Capacity;
pub(crate) use admit::{HOLD_MAX, Obstacle};
use table::{Session, Stage, Table};
use working_set::{Usage, prompt_blocks};

/// Sessions that are remembered. At more, the tenant with the most loses the one that has been idle longest.
const SESSIONS_MAX: usize = 1 << 16;
/// The blocks by which the next turn is recognised, counted from the prompt's end: templates rewrite the last tokens of a turn.
const MARKS: [usize; 5] = [0, 1, 4, 16, 64];
/// How long the KV index may lack the blocks of a turn that has ended.
const INDEX_LAG: Duration = Duration::from_millis(500);
/// A prompt is short if it has fewer tokens than this, and the sessions that fill the caches are so many times as long.
const SHORT_TOKENS: u64 = 8192;
const SHORT_DIVISOR: u64 = 4;

/// A request's prompt.
pub(crate) struct Prompt<'a> {
    pub request: RequestId,
    pub owner: Owner,
    pub weight: u32,
    /// A hash of the client's session id, or 0.
    pub client_id: u64,
    pub hashes: &'a [BlockHash],
    pub block_tokens: u32,
    /// The longest prefix that any node holds.
    pub cached_blocks: u32,
}

/// What a request is to admission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A short prompt, in a session or not.
    Short,
    /// A long prompt that is not expected to have a next turn.
    OneShot,
    /// The first turn of a session.
    New,
    /// A later turn whose history the cluster no longer holds.
    Returning,
    /// Any other later turn.
    Running,
}

/// A request as a turn of a session.
#[derive(Clone, Debug)]
pub(crate) struct Turn {
    request: RequestId,
    pub owner: Owner,
    pub kind: Kind,
    /// The session's last turn was refused or cancelled at this gateway.
    is_retry: bool,
    record: SessionTurn,
    arrived: Instant,
}

impl Turn {
    /// How long its KV is retained after it ends.
    pub const fn keep_s(&self) -> u32 {
        self.record.keep_s
    }

    /// What its session adds to the working set.
    pub fn blocks(&self) -> u64 {
        working_set::grown_blocks(&self.record)
    }

    /// What its nodes tell the other gateways. They need not hear of a short request that is no session.
    pub fn announcement(&self) -> Option<SessionTurn> {
        (self.kind != Kind::Short || self.record.is_continued).then(|| self.record.clone())
    }

    /// Whether it is served late instead of being refused for the cluster's SLO, so that its session does not end. A prompt without a
    /// session id may only look like a turn, so it is refused until its client tries again.
    pub const fn is_served_late(&self) -> bool {
        matches!(self.kind, Kind::Returning | Kind::Running) && (self.record.client_id != 0 || self.is_retry)
    }
}

/// The sessions of one model.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SessionStats {
    /// The active sessions whose last turn came through this gateway. An active session has a turn running, or is expected back.
    pub active: u64,
    /// The cluster's working set: the KV blocks of its active sessions without shared prefixes, and the growth expected of new ones.
    pub blocks: u64,
    /// The working set at which new sessions wait; `None` until the nodes have reported their caches.
    pub blocks_max: Option<u64>,
    /// Turns that continued a session, since the start.
    pub turns: u64,
    /// Those that came in time and found their KV evicted.
    pub evicted: u64,
    /// Turns that had to wait for the cluster to take their session.
    pub delayed: u64,
    /// The active sessions of all gateways.
    pub cluster_active: u64,
    /// The blocks that the nodes' caches hold together.
    pub capacity_blocks: u64,
    /// The tokens of a block.
    pub block_tokens: u32,
    /// New sessions that got 429 after their wait.
    pub refused: u64,
    /// The time that delayed turns have waited.
    pub delayed_us: u64,
    /// What the sessions that wait here would add to the working set.
    pub held_blocks: u64,
    /// The sessions that wait here for compute, and not for the working set.
    pub held_for_compute: u64,
    /// The last session that was refused had waited for compute.
    pub last_refused_for_compute: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Sessions {
    tenants: BTreeMap<Owner, Table>,
    /// The sum over the tenants.
    usage: Usage,
    capacity: Capacity,
    /// When the working set last had no room for a session of the mean size.
    was_full: Option<Instant>,
    /// When a turn was last known to run.
    was_busy: Option<Instant>,
    updated: Option<Instant>,
    turns: u64,
    evicted: u64,
}

impl Sessions {
    /// Finds the session of a prompt, or names a new one; `None` for a prompt without a full block. The turn counts only from
    /// [`Self::begin`]. O(blocks x log sessions).
    pub fn recognise(&mut self, now: Instant, prompt: &Prompt) -> Option<Turn> {
        prompt.hashes.first()?;
        let is_short = self.is_short(prompt.hashes.len() as u64, prompt.block_tokens);
        let table = self.tenants.entry(prompt.owner).or_default();
        table.weight = prompt.weight;
        let mut record = SessionTurn::default();
        let mut is_retry = false;
        let kind = match table.find(prompt) {
            Some((session, common_blocks)) => {
                record.session = session.record.session;
                record.turn = session.record.turn.saturating_add(1);
                record.root = session.record.root;
                is_retry = session.was_refused;
                // Shared storage is not in the KV index, so a history that the index lacks may still be there.
                let is_lost = !self.capacity.has_shared_storage && has_lost_history(now, session, common_blocks, prompt);
                self.turns += 1;
                self.evicted += u64::from(is_lost && session.is_active);
                if is_lost { Kind::Returning } else { Kind::Running }
            }
            None => first_sight(table, prompt, &mut record),
        };
        record.client_id = prompt.client_id;
        record.is_continued = kind != Kind::OneShot && !(is_short && kind == Kind::New && prompt.client_id == 0);
        if record.is_continued {
            record.keep_s = table.gaps.keep_s(now, self.capacity.refill());
            record.shared_blocks = record.shared_blocks.max(table.shared_blocks(record.session, prompt.hashes));
        }
        set_prompt(&mut record, prompt.hashes);
        record.growth_blocks = table.growth.expected_blocks(&record);
        let kind = if is_short { Kind::Short } else { kind };
        Some(Turn { request: prompt.request, owner: prompt.owner, kind, is_retry, record, arrived: now })
    }

    /// The turn waits, so a history that its session has lost no longer counts.
    pub fn hold(&mut self, turn: &Turn) {
        self.change(turn.owner, |table| table.deactivate(turn.record.session));
    }

    /// The turn runs, or is queued to.
    pub fn begin(&mut self, now: Instant, turn: &Turn) {
        self.was_busy = Some(now);
        self.forget_one_if_full();
        let mut session = Session::new(turn.record.clone(), Stage::Here(turn.request), turn.kind == Kind::Short);
        session.is_local = true;
        session.is_unreported = matches!(turn.kind, Kind::New | Kind::Returning);
        session.awaits_first_token = turn.kind == Kind::New;
        self.change(turn.owner, |table| table.put(turn.arrived, session));
    }

    /// The turn's prompt is computed.
    pub fn prefilled(&mut self, turn: &Turn) {
        if turn.kind == Kind::New {
            self.change(turn.owner, |table| table.prefilled(turn.record.session));
        }
    }

    /// The turn has ended. One whose prompt was never computed has no KV to count.
    pub fn end(&mut self, now: Instant, turn: &Turn, is_computed: bool) {
        self.change(turn.owner, |table| table.end(now, turn.record.session, turn.request, is_computed));
    }

    /// A node has reported a turn.
    pub fn hear(&mut self, now: Instant, report: SessionReport) {
        self.was_busy = Some(now);
        self.forget_one_if_full();
        let stage = match report.idle_us {
            Some(idle_us) => Stage::Idle(now.checked_sub(Duration::from_micros(idle_us)).unwrap_or(now)),
            None => Stage::Elsewhere(now),
        };
        let is_short = self.is_short(prompt_blocks(&report.turn), self.capacity.block_tokens);
        let session = Session::new(report.turn, stage, is_short);
        self.change(report.owner, |table| table.hear(now, session));
    }

    /// Takes the nodes' state and each tenant's weight, and acts on the time. `queueing` has each tenant's turns that wait for compute.
    pub fn update(&mut self, now: Instant, capacity: Capacity, weights: &BTreeMap<Owner, u32>, queueing: &BTreeMap<Owner, usize>) {
        let passed = self.updated.replace(now).map_or(Duration::ZERO, |then| now.saturating_duration_since(then));
        self.capacity = capacity;
        self.usage = Usage::default();
        self.tenants.retain(|owner, table| {
            let Some(weight) = weights.get(owner) else { return false };
            table.weight = *weight;
            table.expire(now);
            table.note_queueing(passed, queueing.get(owner).map_or(0, |turns| turns * capacity.gateways.max(1)));
            self.usage.add(&table.usage());
            table.usage().known > 0
        });
        if self.is_full() {
            self.was_full = Some(now);
        }
    }

    pub fn describe(&self, stats: &mut SessionStats) {
        stats.active = self.usage.local;
        stats.cluster_active = self.usage.active;
        stats.blocks = self.usage.blocks;
        stats.blocks_max = self.limit_blocks();
        stats.capacity_blocks = self.capacity.cache_blocks.unwrap_or(0);
        stats.block_tokens = self.capacity.block_tokens;
        stats.turns = self.turns;
        stats.evicted = self.evicted;
    }

    fn is_short(&self, prompt_blocks: u64, block_tokens: u32) -> bool {
        let is_far_shorter = self.usage.typical_blocks().is_none_or(|typical| prompt_blocks * SHORT_DIVISOR < typical);
        prompt_blocks * u64::from(block_tokens) < SHORT_TOKENS && is_far_shorter
    }

    /// Changes a tenant's table, and keeps the sums right.
    fn change(&mut self, owner: Owner, change: impl FnOnce(&mut Table)) {
        let table = self.tenants.entry(owner).or_default();
        self.usage.subtract(&table.usage());
        change(table);
        self.usage.add(&table.usage());
    }

    fn forget_one_if_full(&mut self) {
        if self.usage.known >= SESSIONS_MAX as u64
            && let Some((&owner, _)) = self.tenants.iter().max_by_key(|(_, table)| table.idle_sessions())
        {
            self.change(owner, Table::forget_longest_idle);
        }
    }
}

/// Fills in the record of a prompt that continues no known session.
fn first_sight(table: &Table, prompt: &Prompt, record: &mut SessionTurn) -> Kind {
    record.session = mix(prompt.request.0 as u64) ^ (prompt.request.0 >> 64) as u64;
    record.root = prompt.last_cached();
    // Prompts behind one system prompt have the same last cached block. A history's last block is its own.
    let is_shared = record.root.is_some_and(|root| table.is_root(&root));
    if !is_shared && 2 * prompt.cached_blocks as usize > prompt.hashes.len() {
        record.turn = 1;
        return Kind::Running;
    }
    record.shared_blocks = prompt.cached_blocks;
    // An agent sends this beside a turn that is running.
    if table.knows_id(prompt.client_id) {
        record.turn = 1;
        return Kind::Running;
    }
    if table.expects_second_turn(prompt.client_id != 0) { Kind::New } else { Kind::OneShot }
}

/// Whether most of the blocks that a prompt has in common with its session's last one are gone.
fn has_lost_history(now: Instant, session: &Session, common_blocks: Option<u32>, prompt: &Prompt) -> bool {
    let Stage::Idle(ended) = session.stage else { return false };
    let shared_blocks = session.record.shared_blocks;
    match common_blocks {
        _ if now < ended + INDEX_LAG => false,
        Some(common_blocks) => prompt.cached_blocks < u32::midpoint(shared_blocks.min(common_blocks), common_blocks),
        // A rewritten history takes the place of the old one, if that still has a place.
        None => !session.is_active && 2 * (prompt.cached_blocks as usize) < prompt.hashes.len(),
    }
}

fn set_prompt(record: &mut SessionTurn, hashes: &[BlockHash]) {
    let shared_blocks = hashes.len().min(record.shared_blocks as usize);
    record.own_blocks = (hashes.len() - shared_blocks) as u32;
    for back in MARKS {
        if back < record.own_blocks as usize {
            let length = hashes.len() - back;
            record.marks.push((hashes[length - 1], length as u32));
        }
    }
}

impl Prompt<'_> {
    fn last_cached(&self) -> Option<BlockHash> {
        self.hashes.get((self.cached_blocks as usize).checked_sub(1)?).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_and_their_indexes_are_bounded_and_expire() {
        let mut sessions = Sessions::default();
        let now = Instant::now();
        for number in 1..=SESSIONS_MAX as u64 + 100 {
            let mut record = SessionTurn::default();
            record.session = number;
            record.client_id = number;
            record.is_continued = true;
            record.root = Some(BlockHash([1; 16]));
            set_prompt(&mut record, &[BlockHash(u128::from(number).to_le_bytes())]);
            let owner = Owner(u64::from(number > 10));
            sessions.hear(now, SessionReport::new(owner, record, Some(0)));
        }
        let entries = [0, 1].map(|owner| sessions.tenants[&Owner(owner)].entries());
        assert_eq!(entries, [10, SESSIONS_MAX - 10], "the tenant with the most sessions loses its own");
        let weights = BTreeMap::from([(Owner(0), 1), (Owner(1), 1)]);
        sessions.update(now + Duration::from_secs(5 * 3600), Capacity::default(), &weights, &BTreeMap::new());
        assert_eq!((sessions.usage.known, sessions.tenants.len()), (0, 0));
    }
}
