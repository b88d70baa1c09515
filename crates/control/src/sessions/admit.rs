//! Which turns wait before they join the queue. Overload falls on new sessions, so that running ones keep their histories.

use std::time::{Duration, Instant};

use millrace_core::identity::Owner;
use millrace_core::message::CacheUse;
use millrace_core::planted::{QueueBug, planted_queue};

use super::table::Table;
use super::{Kind, Sessions, Turn};

/// The longest wait. A new session is then refused, and a returning one joins the queue.
pub(crate) const HOLD_MAX: Duration = Duration::from_secs(120);
/// When room comes free, a session that has only just arrived leaves it for this long to older ones at other gateways.
const YIELD_MAX: Duration = Duration::from_secs(2);
/// A cluster that has run no turn for this long takes a session although it is full: an agent may be waiting for that sub-agent.
const IDLE_MAX: Duration = Duration::from_micros(CacheUse::REPEAT_US);
/// The share of the caches that the working set may fill with a new session, and with one that has lost its history. The rest is for
/// uneven nodes, copies and one-shot requests.
const LIMIT_PERCENT: u64 = 92;
const RETURNING_LIMIT_PERCENT: u64 = 97;
/// The first prompts that keep a node busy: one that it computes and the next, if they take this long.
const FIRST_TURNS_PER_NODE_MAX: u64 = 2;
const FIRST_TURNS_NS_MAX: u64 = 1_000_000_000;
/// The share of a tenant's active sessions that may wait for compute before its new ones are held.
const QUEUEING_MAX: f64 = 0.2;
/// Fewer sessions than this for each node are not the cause of a queue.
const SESSIONS_PER_NODE_MIN: u64 = 6;
/// Nodes that run so many sequences each are busy.
const BUSY_SEQUENCES_PER_NODE: usize = 2;

/// Why a turn waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// The working set has no room for it.
    WorkingSet,
    /// The tenant's running sessions already wait for compute, or keep the nodes busy and are still growing.
    Compute,
    /// The caches are filling, and the first turns of the tenant's other new sessions keep the nodes busy. It would only wait behind
    /// them, and their growth is better known by then.
    FirstTurns,
}

impl Obstacle {
    /// The reason for the client. It says nothing of other tenants.
    pub const fn reason(self) -> &'static str {
        match self {
            Self::WorkingSet => "the KV caches are full with the histories of running sessions",
            Self::Compute => "running sessions need all the compute",
            Self::FirstTurns => "the nodes are computing the first turns of other new sessions",
        }
    }
}

impl Sessions {
    /// Why a turn may not begin now. It may wait for `patience` longer.
    pub fn obstacle(&self, now: Instant, turn: &Turn, patience: Duration) -> Option<Obstacle> {
        if !matches!(turn.kind, Kind::New | Kind::Returning) || planted_queue(QueueBug::SessionsThrash) {
            return None;
        }
        let percent = if turn.kind == Kind::New { LIMIT_PERCENT } else { RETURNING_LIMIT_PERCENT };
        let limit_blocks = self.percent_of_caches(percent)?;
        let blocks = turn.blocks();
        // The other gateways may have admitted as much as this one, and it has not heard of that yet.
        let unheard_blocks = self.usage.unreported_blocks * self.capacity.gateways.saturating_sub(1) as u64;
        let fits = self.usage.blocks + unheard_blocks + blocks <= limit_blocks || self.usage.blocks == 0;
        let is_idle = self.was_busy.is_none_or(|then| now.saturating_duration_since(then) >= IDLE_MAX);
        let is_next = turn.kind == Kind::Returning || !self.yields(now, patience);
        // A returning session would wait on idle nodes until it is too late for its SLO, and then be refused for that.
        let waits_in_vain = turn.kind == Kind::Returning && patience < IDLE_MAX && self.capacity.running == 0;
        if !(fits && is_next || is_idle || waits_in_vain || self.is_owed(turn, blocks, limit_blocks)) {
            return Some(Obstacle::WorkingSet);
        }
        if turn.kind == Kind::New && self.lacks_compute(turn) {
            return Some(Obstacle::Compute);
        }
        let is_filling = 2 * (self.usage.blocks + unheard_blocks) > self.capacity.memory_blocks;
        (turn.kind == Kind::New && is_filling && !patience.is_zero() && self.has_many_first_turns(turn))
            .then_some(Obstacle::FirstTurns)
    }

    /// A tenant's working set for each unit of its weight. Room goes to the tenant with the least.
    pub fn weighted_blocks(&self, owner: Owner) -> u64 {
        self.tenants.get(&owner).map_or(0, weighted_blocks)
    }

    /// The working set at which new sessions wait.
    pub(super) fn limit_blocks(&self) -> Option<u64> {
        self.percent_of_caches(LIMIT_PERCENT)
    }

    /// Whether the working set has no room for a session of the mean size.
    pub(super) fn is_full(&self) -> bool {
        let mean_blocks = self.usage.blocks / self.usage.active.max(1);
        self.limit_blocks().is_some_and(|limit_blocks| self.usage.blocks + mean_blocks > limit_blocks)
    }

    fn percent_of_caches(&self, percent: u64) -> Option<u64> {
        Some(self.capacity.cache_blocks?.saturating_mul(percent) / 100)
    }

    /// Gateways do not see one another's queues. The less time a session has left, the sooner it takes room that has come free.
    fn yields(&self, now: Instant, patience: Duration) -> bool {
        let delay = YIELD_MAX.mul_f64(patience.div_duration_f64(HOLD_MAX));
        self.capacity.gateways > 1 && self.was_full.is_some_and(|then| now.saturating_duration_since(then) < delay)
    }

    fn has_many_first_turns(&self, turn: &Turn) -> bool {
        let Some(usage) = self.tenants.get(&turn.owner).map(Table::usage) else { return false };
        let gateways = self.capacity.gateways.max(1) as u64;
        let nodes = self.capacity.nodes as u64;
        let tokens = usage.first_turn_blocks * u64::from(self.capacity.block_tokens) * gateways;
        let ns_per_token = self.capacity.ns_per_token();
        let take_long = ns_per_token == 0 || tokens.saturating_mul(ns_per_token) >= FIRST_TURNS_NS_MAX * nodes;
        usage.first_turns * gateways >= FIRST_TURNS_PER_NODE_MAX * nodes && take_long
    }

    fn lacks_compute(&self, turn: &Turn) -> bool {
        let Some(table) = self.tenants.get(&turn.owner) else { return false };
        let has_many = table.usage().active >= SESSIONS_PER_NODE_MIN * self.capacity.nodes as u64;
        let has_its_share = table.usage().blocks >= self.share(table, self.usage.blocks);
        // Beyond memory only the queue shows what the cluster can take, and young sessions have not caused theirs yet.
        let is_beyond_memory = 100 * self.usage.blocks > LIMIT_PERCENT * self.capacity.memory_blocks;
        let is_busy = self.capacity.running >= BUSY_SEQUENCES_PER_NODE * self.capacity.nodes;
        let will_queue = is_beyond_memory && is_busy && table.usage().is_growing();
        let queueing_max = if is_beyond_memory { QUEUEING_MAX / 2.0 } else { QUEUEING_MAX };
        (table.queueing > queueing_max || will_queue) && has_many && has_its_share
    }

    /// Whether a tenant may take room from those that have more than their share, so that nobody can keep it out.
    fn is_owed(&self, turn: &Turn, blocks: u64, limit_blocks: u64) -> bool {
        let Some(table) = self.tenants.get(&turn.owner).filter(|_| !planted_queue(QueueBug::SessionsUnshared)) else {
            return false;
        };
        let gateways = self.capacity.gateways.max(1) as u64;
        let wanted_blocks = table.usage().blocks + table.usage().unreported_blocks * (gateways - 1) + blocks;
        let others = self.tenants.iter().filter(|(owner, _)| **owner != turn.owner);
        let largest = others.map(|(_, other)| weighted_blocks(other)).max().unwrap_or(0);
        let has_less = wanted_blocks / u64::from(table.weight.max(1)) < largest;
        has_less && (wanted_blocks <= self.share(table, limit_blocks) || table.usage().blocks == 0)
    }

    /// A tenant's weighted share of `blocks`, among itself and the tenants that have active sessions.
    fn share(&self, table: &Table, blocks: u64) -> u64 {
        let active = self.tenants.values().filter(|other| other.usage().blocks > 0 || std::ptr::eq(*other, table));
        let weights: u64 = active.map(|other| u64::from(other.weight.max(1))).sum();
        blocks.saturating_mul(table.weight.max(1).into()) / weights
    }
}

fn weighted_blocks(table: &Table) -> u64 {
    table.usage().blocks / u64::from(table.weight.max(1))
}
