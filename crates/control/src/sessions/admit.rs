//! Which turns wait before they join the queue.
//!
//! A tenant's histories stand in line: first those that are in the caches, then the others, each from the oldest session on. A turn runs
//! if its history fits beside those before it. Otherwise it waits, unless the nodes have compute to spare.

use millrace_types::identity::Owner;
use millrace_types::planted::{Bug, planted};

use super::table::{Place, Table, Usage};
use super::{Sessions, Turn};

/// A history stays while it fits with so many turns' growth of the histories that have a turn now.
const GROWTH_TURNS: f64 = 4.0;
/// It enters only with more room than that, so that it need not leave again soon: more growth, within a share of the room.
const ENTRY_GROWTH_TURNS: f64 = 8.0;
const ENTRY_PERCENT: u64 = 92;
/// One turn's growth counts for at most this share of the room, so that nobody waits while it is half empty.
const GROWTH_SHARE_MAX: f64 = 0.05;
/// The share of storage's read rate that histories may count on. Reads queue well below the full rate.
const READ_SHARE: f64 = 0.5;
/// The share of a turn's time that reads may take where sessions do not pause.
const TURN_SHARE: f64 = 0.5;
/// Storage keeps up while it needs no longer than this for the reads that wait.
const READ_BACKLOG_S: f64 = 0.5;

/// How far into a tenant's line turns may run. `None` stands for its end.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Cutoff {
    /// The first history that does not fit.
    memory: Option<Place>,
    /// The first waiting turn that no node is free for.
    compute: Option<Place>,
}

impl Cutoff {
    pub fn has_room(&self, turn: &Turn) -> bool {
        self.memory.is_none_or(|place| turn.place() < place)
    }

    pub fn admits(&self, turn: &Turn) -> bool {
        self.has_room(turn) || self.compute.is_none_or(|place| turn.place() < place)
    }
}

/// The blocks that a tenant's line may have: up to its first flex history, and in all.
struct Limits {
    blocks: u64,
    with_flex_blocks: u64,
}

impl Sessions {
    /// O(tenants + the pages of the tenant's line) while the caches are full, else O(1).
    pub(crate) fn cutoff(&self, owner: Owner) -> Cutoff {
        let (Some(table), Some(room_blocks)) = (self.tenants.get(&owner), self.room_blocks.filter(|_| self.is_full(owner))) else {
            return Cutoff::default();
        };
        let inside = self.limits(table, room_blocks);
        let outside = self.limits(table, entry_blocks(room_blocks));
        let growth_max = if planted(Bug::ReserveUnbounded) { f64::MAX } else { GROWTH_SHARE_MAX * room_blocks as f64 };

        let memory = table.line().first_misfit(|(rank, _), demand| {
            let (turns, limits) = if rank.is_outside { (ENTRY_GROWTH_TURNS, &outside) } else { (GROWTH_TURNS, &inside) };
            let limit_blocks = if super::is_flex(rank) { limits.with_flex_blocks } else { limits.blocks };
            let growth_blocks = (table.growth.value * demand.growing as f64).min(growth_max);
            demand.blocks + (turns * growth_blocks) as u64 <= limit_blocks
        });
        Cutoff { memory, compute: table.held().nth(self.spare_turns()) }
    }

    /// Whether storage holds every history and has no backlog of reads, so that a turn which does not fit costs only its read.
    pub(crate) fn storage_keeps_up(&self) -> bool {
        let capacity = &self.capacity;
        let Some((cache_blocks, blocks_per_s)) = capacity.cache_blocks.zip(capacity.read_blocks_per_s) else { return false };
        let holds_all = self.room_blocks < Some(cache_blocks) && self.usage.wanted_blocks <= entry_blocks(cache_blocks);
        holds_all && !capacity.is_stale && capacity.queued_read_blocks as f64 <= READ_BACKLOG_S * blocks_per_s
    }

    /// Whether admission is on, and the caches may soon lack room for some history of a tenant.
    fn is_full(&self, owner: Owner) -> bool {
        let is_on = !self.capacity.session_wait_max.is_zero() && !planted(Bug::SessionsThrash);
        let growth_blocks = self.tenants.get(&owner).map_or(0.0, |table| table.growth.value * table.line().len() as f64);
        let blocks = self.usage.wanted_blocks + (ENTRY_GROWTH_TURNS * growth_blocks) as u64;
        is_on && self.limit_blocks().is_some_and(|limit_blocks| blocks > limit_blocks)
    }

    /// The turns that may begin whether or not they fit, until there is one for half of the nodes.
    pub(crate) fn spare_turns(&self) -> usize {
        let nodes = if self.capacity.is_stale || planted(Bug::HeldBesideIdleNodes) { 0 } else { self.capacity.nodes };
        nodes.div_ceil(2).saturating_sub(self.usage.running as usize)
    }

    /// The working set at which further histories wait.
    pub(super) fn limit_blocks(&self) -> Option<u64> {
        self.room_blocks.map(entry_blocks)
    }

    /// The pools, and as much of storage as can be read back during a mean pause, or a part of a mean turn if that is longer.
    /// `None` until all nodes have reported their caches.
    pub(super) fn room_blocks(&self) -> Option<u64> {
        let cache_blocks = self.capacity.cache_blocks?;
        let Some(blocks_per_s) = self.capacity.read_blocks_per_s else { return Some(cache_blocks) };
        let weighted_s: f64 = self
            .tenants
            .values()
            .map(|table| table.pause_s.value.max(TURN_SHARE * table.turn_s.value) * table.usage.blocks as f64)
            .sum();
        let read_blocks = READ_SHARE * blocks_per_s * weighted_s / self.usage.blocks.max(1) as f64;
        // Reads that queue lengthen turns, which must not admit yet more histories.
        let read_blocks = (read_blocks - self.capacity.queued_read_blocks as f64 / READ_SHARE).max(0.0);
        Some(cache_blocks.min(self.capacity.memory_blocks.saturating_add(read_blocks as u64)))
    }

    /// Flex histories share what the other histories of all tenants leave of `blocks`.
    fn limits(&self, table: &Table, blocks: u64) -> Limits {
        let without_flex = |usage: &Usage| usage.wanted_blocks - usage.flex_blocks;
        let left_blocks = blocks.saturating_sub(without_flex(&self.usage));
        Limits {
            blocks: self.share(table, blocks, without_flex),
            with_flex_blocks: without_flex(&table.usage) + self.share(table, left_blocks, |usage| usage.flex_blocks),
        }
    }

    /// A tenant's weighted max-min share of `blocks`: it also gets its part of what the others do not want.
    fn share(&self, table: &Table, mut blocks: u64, wanted_blocks: fn(&Usage) -> u64) -> u64 {
        let weight = |table: &Table| u64::from(table.weight.max(1));
        let mut others: Vec<_> = self.tenants.values().filter(|other| !std::ptr::eq(*other, table)).collect();
        others.sort_by_key(|other| wanted_blocks(&other.usage) / weight(other));
        let mut weights: u64 = self.tenants.values().map(weight).sum();
        for other in others {
            let most = if planted(Bug::SessionsUnshared) { blocks } else { blocks.saturating_mul(weight(other)) / weights };
            blocks -= wanted_blocks(&other.usage).min(most);
            weights -= weight(other);
        }
        blocks
    }
}

const fn entry_blocks(room_blocks: u64) -> u64 {
    room_blocks.saturating_mul(ENTRY_PERCENT) / 100
}
