//! Which histories have room in the caches, and how long a turn waits whose history has none.
//!
//! The active histories of all tenants stand in one line, and each has room if it fits beside those before it that have. A history
//! that has waited for its price takes the first place in the line, and so pushes out the last. Sessions thus take turns.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use millrace_types::identity::Owner;
use millrace_types::planted::{Bug, planted};

use super::history::Stage;
use super::{Sessions, Turn};

/// The share of the room within which a history enters, and within which it stays. The difference is for growth, and the rest
/// for answers and for nodes that fill unevenly.
const ENTRY_PERCENT: u64 = 84;
const STAY_PERCENT: u64 = 92;
/// The share of storage's read rate that histories may count on. A prefill node and a decode node may both read each turn.
const READ_SHARE: f64 = 0.25;
/// A turn waits for so many times its price for each like turn that waits for a node, and counts at most so many of those.
const WAIT_PRICES: f64 = 20.0;
const LIKE_TURNS_MAX: f64 = 12.0;
/// A turn runs after this share of the longest wait in any case. By default that is before clients' timeouts of 300 s.
const PRICED_WAIT_SHARE: f64 = 0.6;
/// The pause between two rankings for each history, which keeps a large cluster's below a few percent of a core.
const PAUSE_PER_HISTORY: Duration = Duration::from_micros(20);

type HistoryId = (Owner, u64);

/// The line as of one moment. It is empty while all histories fit.
#[derive(Debug, Default)]
pub(super) struct Ranking {
    made: Option<Instant>,
    /// The histories without room, and those that were outside and have room.
    misfits: BTreeSet<HistoryId>,
    entering: BTreeSet<HistoryId>,
    /// The first misfits with a turn that waits; at most one for each node.
    next: Vec<HistoryId>,
    /// The length of the line.
    histories: u32,
    /// The blocks of every history with a turn that waits, in ascending order, each with the sum up to it.
    sizes: Vec<(u64, u64)>,
}

impl Sessions {
    pub(crate) fn has_room(&self, turn: &Turn) -> bool {
        let Some(limit_blocks) = self.limit_blocks().filter(|_| self.is_admission_on()) else { return true };
        let has_place = if turn.rank.is_outside {
            self.ranking.entering.contains(&turn.id())
        } else {
            !self.ranking.misfits.contains(&turn.id())
        };
        has_place || self.usage.wanted_blocks <= limit_blocks
    }

    /// Whether a turn may run although it has no room, because most nodes have no turn to compute.
    pub(crate) fn has_spare_node(&self, turn: &Turn) -> bool {
        let nodes = if self.capacity.is_stale || planted(Bug::HeldBesideIdleNodes) { 0 } else { self.capacity.nodes };
        let spare_turns = nodes.div_ceil(2).saturating_sub(self.usage.running as usize);
        let waits =
            |(owner, number): &&HistoryId| self.tenants.get(owner).is_some_and(|table| table.stage(*number) == Some(Stage::Held));
        self.ranking.next.iter().filter(waits).take_while(|id| **id != turn.id()).count() < spare_turns
    }

    /// How long a turn without room waits at most. `recompute` is the time to compute its history again.
    ///
    /// Each swap costs about that much, so a wait in proportion to all waiting turns bounds the share of the nodes' time that swaps
    /// take. Only turns of about its own size or less count, or a chat would wait as long as the agents beside it.
    pub(crate) fn wait_for_room(&self, turn: &Turn, recompute: Duration) -> Duration {
        let capacity = &self.capacity;
        if super::is_flex(turn.rank) {
            return capacity.session_wait_max;
        }
        let blocks = turn.blocks().max(1);
        let is_stored = capacity.cache_blocks.is_some_and(|cache_blocks| self.usage.wanted_blocks <= cache_blocks);
        let nodes = capacity.nodes.max(1) as f64;
        let read_s = capacity.read_blocks_per_s.filter(|_| is_stored).map(|blocks_per_s| blocks as f64 * nodes / blocks_per_s);
        let price_s = recompute.as_secs_f64().min(read_s.unwrap_or(f64::MAX));

        let sizes = &self.ranking.sizes;
        let like_blocks = sizes[..sizes.partition_point(|(size, _)| *size <= 2 * blocks)].last().map_or(0, |(_, sum)| *sum);
        let like_per_node = (like_blocks as f64 / blocks as f64 / nodes).clamp(1.0, LIKE_TURNS_MAX);
        Duration::from_secs_f64(
            (WAIT_PRICES * like_per_node * price_s).min(PRICED_WAIT_SHARE * capacity.session_wait_max.as_secs_f64()),
        )
    }

    /// Moves a turn's history to the front of the line. The turn still waits.
    pub(crate) fn take_place(&mut self, now: Instant, turn: &mut Turn) {
        self.clock = self.clock.saturating_add(1);
        turn.rank.began = -self.clock;
        turn.rank.is_outside = false;
        self.hold(now, turn);
    }

    /// Whether the histories that a turn pushes out have left. Before that, the router cannot see on which node its room is, and it
    /// would evict admitted histories, each of which would then evict the next.
    pub(crate) fn fits_working_set(&self, turn: &Turn) -> bool {
        let fits = |room_blocks: u64| self.usage.blocks + turn.blocks() <= room_blocks.saturating_mul(STAY_PERCENT) / 100;
        self.usage.active == 0 || self.room_blocks.is_none_or(fits) || !self.is_admission_on()
    }

    /// The turn runs, or is queued to. Without room, its history is the first to be evicted.
    pub(crate) fn admit(&mut self, now: Instant, turn: &mut Turn, has_room: bool) {
        turn.rank.is_outside = !has_room;
        if has_room {
            self.ranking.misfits.remove(&turn.id());
        } else {
            self.ranking.misfits.insert(turn.id());
        }
        self.begin(now, turn);
    }

    /// Brings the line up to date for a turn that would else wait.
    pub(crate) fn rank_unless_it_fits(&mut self, now: Instant, turn: &Turn) {
        if !self.has_room(turn) {
            self.rank(now);
        }
    }

    /// O(histories x log histories) while the caches are full, else O(1).
    pub(super) fn rank(&mut self, now: Instant) {
        let pause_ms = (PAUSE_PER_HISTORY * self.ranking.histories).as_millis() as u64;
        if self.ranking.made.is_some_and(|made| now < made + Duration::from_millis(pause_ms)) {
            return;
        }
        self.ranking = Ranking::default();
        let is_full =
            self.is_admission_on() && self.limit_blocks().is_some_and(|limit_blocks| self.usage.wanted_blocks > limit_blocks);
        let Some(room_blocks) = self.room_blocks.filter(|_| is_full) else { return };

        // A history stands at the blocks that its tenant has before it, for the tenant's weight. One that is outside also counts its
        // own, so that two tenants' histories do not keep changing places. Flex histories get what all others leave.
        let mut line = Vec::new();
        for (owner, table) in &self.tenants {
            let mut before_blocks = 0;
            for (rank, number, demand) in table.line() {
                let counted_blocks = before_blocks + if rank.is_outside { demand.blocks } else { 0 };
                let share =
                    if planted(Bug::SessionsUnshared) { 0 } else { (counted_blocks << 10) / u64::from(table.weight.max(1)) };
                line.push((
                    (super::is_flex(rank), share, rank.is_outside, rank.began),
                    (*owner, number),
                    demand,
                    before_blocks == 0,
                ));
                before_blocks += demand.blocks;
            }
        }
        line.sort_unstable_by_key(|(place, id, ..)| (*place, *id));

        let mut ranking = Ranking { made: Some(now), histories: line.len() as u32, ..Ranking::default() };
        let mut used_blocks = 0;
        for &((_, _, is_outside, _), id, demand, is_tenants_first) in &line {
            let percent = if is_outside { ENTRY_PERCENT } else { STAY_PERCENT };
            let is_first = used_blocks == 0 || is_tenants_first && planted(Bug::FirstHistoryAlwaysFits);
            if is_first || used_blocks + demand.blocks <= room_blocks.saturating_mul(percent) / 100 {
                used_blocks += demand.blocks;
                ranking.entering.extend(is_outside.then_some(id));
            } else {
                ranking.misfits.insert(id);
                ranking.next.extend((demand.is_held && ranking.next.len() < self.capacity.nodes).then_some(id));
            }
        }

        let demands = line.iter().map(|(_, _, demand, _)| demand);
        let mut sizes = Vec::from_iter(demands.filter(|demand| demand.is_held).map(|demand| demand.blocks));
        sizes.sort_unstable();
        let mut sum_blocks = 0;
        for blocks in sizes {
            sum_blocks += blocks;
            ranking.sizes.push((blocks, sum_blocks));
        }
        self.ranking = ranking;
    }

    fn is_admission_on(&self) -> bool {
        !self.capacity.session_wait_max.is_zero() && !planted(Bug::SessionsThrash)
    }

    /// The working set at which further histories wait.
    pub(super) fn limit_blocks(&self) -> Option<u64> {
        self.room_blocks.map(|room_blocks| room_blocks.saturating_mul(ENTRY_PERCENT) / 100)
    }

    /// The blocks for histories: the pools, or as much of storage as can be read back in time. Running one-shot requests take up to
    /// half of that. `None` until all nodes have reported their caches.
    pub(super) fn room_blocks(&self) -> Option<u64> {
        let capacity = &self.capacity;
        let cache_blocks = capacity.cache_blocks?;
        let mut blocks = self.readable_blocks().map_or(cache_blocks, |readable_blocks| readable_blocks.min(cache_blocks));
        if planted(Bug::CachesDividedTwice) {
            blocks /= capacity.nodes.max(1).pow(2) as u64;
        }
        Some(blocks - capacity.one_shot_blocks.min(blocks / 2))
    }

    /// The pools, or what storage reads from one turn of a session to the next if that is more. `None` until a read is measured.
    ///
    /// The two do not add up: once the histories outgrow the pools, LRU evicts each before it returns, and nearly every turn is read.
    pub(super) fn readable_blocks(&self) -> Option<u64> {
        let blocks_per_s = self.capacity.read_blocks_per_s.filter(|_| !planted(Bug::DiskAddsRoom))?;
        let weighted_s = self.tenants.values().map(|table| (table.pause_s.value + table.turn_s.value) * table.usage.blocks as f64);
        let cycle_s = weighted_s.sum::<f64>() / self.usage.blocks.max(1) as f64;
        Some(self.capacity.memory_blocks.max((READ_SHARE * blocks_per_s * cycle_s) as u64))
    }
}
