//! Agent sessions of one model at one gateway: which requests are turns of one conversation, how long their KV is retained between
//! turns, and which sessions fit in memory together.
//!
//! When sessions outgrow the KV pools, LRU evicts each shortly before it returns. So once recomputing their KV takes a good part
//! of the nodes' time, the blocks of the remaining ones become a limit, and a session without KV waits until it fits (ThunderAgent,
//! arXiv 2602.13692). The limit is measured, not derived: it then holds for copies on several nodes, disks and other gateways' sessions.

mod gaps;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_core::ids::BlockHash;
use millrace_core::planted::{QueueBug, planted_queue};

use crate::queue::Capacity;
use gaps::{GAP_MAX, Gaps};

/// Sessions that are remembered. At more, the tenant with the most loses the one that has been idle longest.
const SESSIONS_MAX: usize = 1 << 16;
/// The blocks by which the next turn is recognised, counted from the prompt's end: templates rewrite the last tokens of a turn.
const MARKS: [usize; 5] = [0, 1, 4, 16, 64];
/// How long the KV index may lack the blocks of a turn that has ended.
const INDEX_LAG: Duration = Duration::from_millis(500);
/// Losses lower the limit while recomputing takes this share of the nodes' time, averaged over about so long.
const WASTE_MAX: f64 = 0.15;
const WASTE_WINDOW: Duration = Duration::from_secs(10);
/// The limit is at least this part of the pools. A loss below it has another cause, such as a node's failure.
const LIMIT_MIN_DIVISOR: u64 = 4;
/// The limit grows by its own size in this time, to find memory that has become free.
const LIMIT_GROWTH: Duration = Duration::from_secs(200);
/// It ends after this time without a loss.
const LIMIT_AGE_MAX: Duration = Duration::from_secs(300);

/// A request's prompt.
pub(crate) struct Prompt<'a> {
    /// The client's session id, or 0.
    pub session: u64,
    pub names: &'a [BlockHash],
    pub block_tokens: u32,
    pub cached_blocks: u32,
    pub weight: u32,
}

/// A request as a turn of a session.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Turn {
    number: u64,
    /// How long its KV is retained after it ends.
    pub keep_s: u32,
}

/// The sessions of one model.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SessionStats {
    /// Sessions with a turn running, or retained for the next.
    pub active: u64,
    /// Their KV blocks, without shared prefixes.
    pub blocks: u64,
    /// The limit of those blocks, while memory is short.
    pub blocks_max: Option<u64>,
    /// Turns that continued a session, since the start.
    pub turns: u64,
    /// Those that came in time and found their KV evicted.
    pub evicted: u64,
    /// Turns that had to wait for memory.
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
}

#[derive(Debug, Default)]
struct Session {
    id: u64,
    marks: Vec<BlockHash>,
    /// Leading blocks that were cached before its first turn, such as a system prompt.
    shared: u32,
    /// The blocks after those.
    blocks: u64,
    /// It has an id or a second turn. Any request may be a first turn, and is neither retained nor delayed for that.
    is_known: bool,
    /// It was let in, and has not lost its KV since.
    is_resident: bool,
    /// Its blocks count against the limit.
    is_active: bool,
    /// When its last turn ended, and its retention does. `None` during a turn.
    idle: Option<(Instant, Instant)>,
}

#[derive(Debug, Default)]
struct Tenant {
    weight: u32,
    sessions: BTreeMap<u64, Session>,
    by_id: BTreeMap<u64, u64>,
    by_mark: BTreeMap<BlockHash, u64>,
    /// Idle sessions by the end of their last turn, and the active ones among them by the end of their retention.
    idle: BTreeSet<(Instant, u64)>,
    retained: BTreeSet<(Instant, u64)>,
    active_blocks: u64,
    gaps: Gaps,
}

/// The last time that a session lost its KV.
#[derive(Clone, Copy, Debug)]
struct Loss {
    at: Instant,
    /// The active blocks then, as a share of the pools, so that the limit follows the cluster's size.
    share: f64,
}

#[derive(Debug, Default)]
pub(crate) struct Sessions {
    tenants: BTreeMap<Arc<str>, Tenant>,
    count: usize,
    numbers: u64,
    capacity: Capacity,
    loss: Option<Loss>,
    /// The share of the nodes' time that went to recomputing, as of the last eviction.
    waste: Option<(f64, Instant)>,
    blocks_max: Option<u64>,
    turns: u64,
    evicted: u64,
}

impl Sessions {
    /// Finds or begins the session of a prompt; `None` for one without a full block. `is_busy` says that prefill is the bottleneck.
    /// O(blocks x log sessions).
    pub fn arrive(&mut self, now: Instant, name: &Arc<str>, prompt: &Prompt, is_busy: bool) -> Option<Turn> {
        prompt.names.first()?;
        self.make_room();
        let tenant = self.tenants.entry(name.clone()).or_default();
        tenant.weight = prompt.weight;
        let found = tenant.find(prompt);
        let number = found.map_or(self.numbers + 1, |(number, _)| number);
        let (mut session, mut lost_blocks) = (Session { shared: prompt.cached_blocks, ..Session::default() }, 0);
        if let Some((_, common)) = found {
            session = tenant.remove(number);
            let (ended, retained) = session.idle.take().expect("only idle sessions are continued");
            tenant.gaps.returned(now.saturating_duration_since(ended));
            session.shared = session.shared.min(if common > 0 { common } else { prompt.cached_blocks });
            let is_gone = now >= ended + INDEX_LAG && common > 0 && prompt.cached_blocks < u32::midpoint(session.shared, common);
            if is_gone && session.is_resident && now < retained {
                lost_blocks = common - prompt.cached_blocks;
            }
            session.is_resident &= !is_gone;
            self.turns += 1;
        } else {
            (self.numbers, self.count) = (number, self.count + 1);
        }
        session.is_known = found.is_some() || prompt.session != 0;
        let keep_s = if session.is_known { tenant.gaps.keep_s(self.capacity.refill()) } else { 0 };
        tenant.insert(number, session, prompt);
        if lost_blocks > 0 {
            self.evicted += 1;
            let waste = self.add_waste(now, u64::from(lost_blocks) * u64::from(prompt.block_tokens));
            if waste >= WASTE_MAX && (is_busy || self.blocks_max.is_some()) {
                self.note_loss(now);
            }
        }
        Some(Turn { number, keep_s })
    }

    /// Whether a turn may run now. A tenant within its weighted share of the limit always may, so nobody can keep it out.
    pub fn admit(&self, name: &str, turn: Turn) -> bool {
        let Some(blocks_max) = self.blocks_max.filter(|_| !planted_queue(QueueBug::SessionsThrash)) else { return true };
        let tenant = &self.tenants[name];
        let session = &tenant.sessions[&turn.number];
        if session.is_resident || !session.is_known || tenant.active_blocks == 0 {
            return true;
        }
        let weights: u64 = self.tenants.values().filter(|other| other.active_blocks > 0).map(|other| u64::from(other.weight)).sum();
        let share = blocks_max.saturating_mul(tenant.weight.into()) / weights.max(1);
        let is_within_share = tenant.active_blocks + session.blocks <= share && !planted_queue(QueueBug::SessionsUnshared);
        is_within_share || self.active_blocks() + session.blocks <= blocks_max
    }

    /// The turn runs, or is queued to.
    pub fn activate(&mut self, name: &str, turn: Turn) {
        let tenant = self.tenants.get_mut(name).expect("a turn keeps its tenant");
        let session = tenant.sessions.get_mut(&turn.number).expect("a turn keeps its session");
        if session.is_known && !session.is_active {
            (session.is_active, session.is_resident) = (true, true);
            tenant.active_blocks += session.blocks;
        }
    }

    /// The turn has ended. One whose prompt was never computed has no KV to count or to lose.
    pub fn end(&mut self, now: Instant, name: &str, turn: Turn, is_computed: bool) {
        let tenant = self.tenants.get_mut(name).expect("a turn keeps its tenant");
        if !is_computed {
            tenant.deactivate(turn.number);
        }
        let session = tenant.sessions.get_mut(&turn.number).expect("a turn keeps its session");
        let retained = now + Duration::from_secs(turn.keep_s.into());
        session.is_resident &= is_computed;
        session.idle = Some((now, retained));
        tenant.idle.insert((now, turn.number));
        tenant.retained.extend(session.is_active.then_some((retained, turn.number)));
    }

    /// Takes the nodes' state, and acts on the time.
    pub fn update(&mut self, now: Instant, capacity: Capacity) {
        self.capacity = capacity;
        self.tenants.values_mut().for_each(|tenant| tenant.expire(now));
        self.tenants.retain(|_, tenant| !tenant.sessions.is_empty());
        self.count = self.tenants.values().map(|tenant| tenant.sessions.len()).sum();
        self.loss.take_if(|loss| now.saturating_duration_since(loss.at) >= LIMIT_AGE_MAX);
        self.blocks_max = self.loss.map(|loss| {
            let growth = 1.0 + now.saturating_duration_since(loss.at).div_duration_f64(LIMIT_GROWTH);
            (loss.share * growth * capacity.blocks as f64) as u64
        });
    }

    pub fn knows(&self, name: &str) -> bool {
        self.tenants.contains_key(name)
    }

    /// Forgets the idle sessions of a deleted tenant, and how soon they used to return.
    pub fn forget(&mut self, name: &str) {
        let Some(tenant) = self.tenants.get_mut(name) else { return };
        while let Some(&(_, number)) = tenant.idle.first() {
            tenant.remove(number);
            self.count -= 1;
        }
        tenant.gaps = Gaps::default();
    }

    pub fn describe(&self, stats: &mut SessionStats) {
        let sessions = self.tenants.values().flat_map(|tenant| tenant.sessions.values());
        stats.active = sessions.filter(|session| session.is_active).count() as u64;
        (stats.blocks, stats.blocks_max, stats.turns, stats.evicted) =
            (self.active_blocks(), self.blocks_max, self.turns, self.evicted);
    }

    fn active_blocks(&self) -> u64 {
        self.tenants.values().map(|tenant| tenant.active_blocks).sum()
    }

    /// Counts tokens that must be recomputed, and gives the new [`Self::waste`].
    fn add_waste(&mut self, now: Instant, tokens: u64) -> f64 {
        let faded =
            |(share, then): (f64, Instant)| share / (1.0 + now.saturating_duration_since(then).div_duration_f64(WASTE_WINDOW));
        let time = Duration::from_nanos(tokens.saturating_mul(self.capacity.ns_per_token()));
        let share = self.waste.map_or(0.0, faded) + time.div_duration_f64(WASTE_WINDOW) / self.capacity.nodes.max(1) as f64;
        self.waste = Some((share, now));
        share
    }

    /// Shared storage is not in the KV index, and a session that is read from there has lost nothing.
    fn note_loss(&mut self, now: Instant) {
        let blocks = self.active_blocks().min(self.blocks_max.unwrap_or(u64::MAX));
        if blocks >= self.capacity.blocks / LIMIT_MIN_DIVISOR && !self.capacity.has_shared_storage {
            let share = blocks as f64 / self.capacity.blocks.max(1) as f64;
            (self.loss, self.blocks_max) = (Some(Loss { at: now, share }), Some(blocks));
        }
    }

    fn make_room(&mut self) {
        if self.count >= SESSIONS_MAX
            && let Some(tenant) = self.tenants.values_mut().max_by_key(|tenant| tenant.idle.len())
            && let Some(&(_, number)) = tenant.idle.first()
        {
            tenant.remove(number);
            self.count -= 1;
        }
    }
}

impl Tenant {
    /// The idle session that a prompt continues, and the blocks that they are known to have in common. The prefix counts before the
    /// id, because agents send side requests under their session's id; the id finds a session whose history was rewritten.
    fn find(&self, prompt: &Prompt) -> Option<(u64, u32)> {
        let is_idle = |number: &&u64| self.sessions[*number].idle.is_some();
        let continues = |number: &&u64| {
            let session = &self.sessions[*number];
            session.id == prompt.session && u64::from(session.shared) + session.blocks <= prompt.names.len() as u64
        };
        let marked =
            |(at, name): (usize, &BlockHash)| Some((*self.by_mark.get(name).filter(is_idle).filter(continues)?, at as u32 + 1));
        let by_prefix = prompt.names.iter().enumerate().rev().find_map(marked);
        by_prefix.or_else(|| Some((*self.by_id.get(&prompt.session).filter(is_idle)?, 0)))
    }

    /// Lists a session under the prompt of its new turn.
    fn insert(&mut self, number: u64, mut session: Session, prompt: &Prompt) {
        let own = prompt.names.get(session.shared as usize..).unwrap_or_default();
        (session.id, session.blocks) = (prompt.session, own.len() as u64);
        session.marks = MARKS.iter().filter_map(|back| own.iter().nth_back(*back).copied()).collect();
        self.by_mark.extend(session.marks.iter().map(|mark| (*mark, number)));
        self.by_id.extend((session.id != 0).then_some((session.id, number)));
        self.sessions.insert(number, session);
    }

    /// Takes an idle session out of every list.
    fn remove(&mut self, number: u64) -> Session {
        self.deactivate(number);
        let session = self.sessions.remove(&number).expect("listed sessions exist");
        for mark in &session.marks {
            if self.by_mark.get(mark) == Some(&number) {
                self.by_mark.remove(mark);
            }
        }
        if self.by_id.get(&session.id) == Some(&number) {
            self.by_id.remove(&session.id);
        }
        session.idle.into_iter().for_each(|(ended, _)| _ = self.idle.remove(&(ended, number)));
        session
    }

    fn deactivate(&mut self, number: u64) {
        let session = self.sessions.get_mut(&number).expect("listed sessions exist");
        if std::mem::take(&mut session.is_active) {
            self.active_blocks -= session.blocks;
        }
        session.idle.into_iter().for_each(|(_, retained)| _ = self.retained.remove(&(retained, number)));
    }

    fn expire(&mut self, now: Instant) {
        while let Some(&(_, number)) = self.retained.first().filter(|(until, _)| *until <= now) {
            self.deactivate(number);
        }
        while let Some(&(_, number)) = self.idle.first().filter(|(ended, _)| *ended + GAP_MAX <= now) {
            if self.remove(number).is_known {
                self.gaps.never_returned();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_and_their_indexes_are_bounded_and_expire() {
        let (mut sessions, name, now) = (Sessions::default(), Arc::from("a"), Instant::now());
        for session in 1..=SESSIONS_MAX as u64 + 100 {
            let names = [BlockHash(u128::from(session).to_le_bytes())];
            let prompt = Prompt { session, names: &names, block_tokens: 16, cached_blocks: 0, weight: 1 };
            let turn = sessions.arrive(now, &name, &prompt, false).unwrap();
            sessions.activate(&name, turn);
            sessions.end(now, &name, turn, true);
        }
        let Tenant { sessions: all, by_id, by_mark, idle, retained, .. } = &sessions.tenants["a"];
        assert_eq!([all.len(), by_id.len(), by_mark.len(), idle.len(), retained.len()], [SESSIONS_MAX; 5]);
        sessions.update(now + GAP_MAX, Capacity::default());
        assert_eq!((sessions.count, sessions.tenants.len()), (0, 0));
    }
}
