//! Which turns wait before they join the queue. Overload falls on new sessions, so that running ones keep their histories.

use std::time::{Duration, Instant};

use millrace_core::identity::Owner;
use millrace_core::planted::{QueueBug, planted_queue};

use super::table::Table;
use super::{Kind, Sessions, Turn};

/// The longest wait. A new session is then refused, and a returning one joins the queue.
pub(crate) const HOLD_MAX: Duration = Duration::from_secs(120);
/// When room comes free, a session that has only just arrived leaves it for this long to older ones at other gateways.
const YIELD_MAX: Duration = Duration::from_secs(2);
/// The share of the caches that the working set may fill with a new session, and with one that has lost its history. The rest is for
/// uneven nodes, copies and one-shot requests.
const LIMIT_PERCENT: u64 = 92;
const RETURNING_LIMIT_PERCENT: u64 = 97;
/// The first turns for each node that keep it busy.
const FIRST_TURNS_PER_NODE_MAX: u64 = 3;
/// The share of a tenant's active sessions that may wait for compute before its new ones are held.
const QUEUEING_MAX: f64 = 0.2;
/// Fewer sessions than this for each node are not the cause of a queue.
const SESSIONS_PER_NODE_MIN: u64 = 4;

/// Why a turn waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// The working set has no room for it.
    WorkingSet,
    /// The tenant's running sessions already wait for compute.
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
            Self::Compute => "running sessions already wait for compute",
            Self::FirstTurns => "the nodes are computing the first turns of other new sessions",
        }
    }
}

impl Sessions {
    /// Why a turn may not begin now. `waited` is the share of its longest wait that has passed.
    pub fn obstacle(&self, now: Instant, turn: &Turn, waited: f64) -> Option<Obstacle> {
        if !matches!(turn.kind, Kind::New | Kind::Returning) || planted_queue(QueueBug::SessionsThrash) {
            return None;
        }
        let percent = if turn.kind == Kind::New { LIMIT_PERCENT } else { RETURNING_LIMIT_PERCENT };
        let limit_blocks = self.percent_of_caches(percent)?;
        let blocks = turn.blocks();
        if turn.kind == Kind::New && self.lacks_compute(turn) {
            return Some(Obstacle::Compute);
        }
        // The other gateways may have admitted as much as this one, and it has not heard of that yet.
        let unheard_blocks = self.usage.unreported_blocks * self.capacity.gateways.saturating_sub(1) as u64;
        let fits = self.usage.blocks + unheard_blocks + blocks <= limit_blocks || self.usage.blocks == 0;
        let is_next = turn.kind == Kind::Returning || !self.yields(now, waited);
        if !(fits && is_next || self.is_owed(turn, blocks, limit_blocks)) {
            return Some(Obstacle::WorkingSet);
        }
        let is_filling = 2 * (self.usage.blocks + unheard_blocks) > limit_blocks;
        (turn.kind == Kind::New && is_filling && waited < 1.0 && self.has_many_first_turns(turn)).then_some(Obstacle::FirstTurns)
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

    /// Gateways do not see one another's queues. The longer a session has waited, the sooner it takes room that has come free.
    fn yields(&self, now: Instant, waited: f64) -> bool {
        let delay = YIELD_MAX.mul_f64((1.0 - waited).clamp(0.0, 1.0));
        self.capacity.gateways > 1 && self.was_full.is_some_and(|then| now.saturating_duration_since(then) < delay)
    }

    fn has_many_first_turns(&self, turn: &Turn) -> bool {
        let turns = self.tenants.get(&turn.owner).map_or(0, |table| table.usage().first_turns);
        turns >= FIRST_TURNS_PER_NODE_MAX * self.capacity.nodes as u64
    }

    fn lacks_compute(&self, turn: &Turn) -> bool {
        let Some(table) = self.tenants.get(&turn.owner) else { return false };
        let has_many = table.usage().active >= SESSIONS_PER_NODE_MIN * self.capacity.nodes as u64;
        let has_its_share = table.usage().blocks >= self.share(table, self.usage.blocks);
        table.queueing > QUEUEING_MAX && has_many && has_its_share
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
