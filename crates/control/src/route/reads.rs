//! Where a prompt's cached blocks are read: from a node's disk, from another node, or from shared storage by one path or both.
//!
//! ```text
//! disk(x)    = (queued reads + blocks only on x's disk) / read rate(x)
//! fetch(x)   = disk(q) for those blocks + bytes / send rate(q) + round trip      q holds the longest prefix
//! ```
//! Each is used unless computing the same blocks is clearly faster. Queued reads add to the predicted time but not to that comparison,
//! because prompts that are computed instead would queue for the engine. A holder's disk is held to the same rule as a node's own: a disk
//! that the router avoids is not measured again, so a stricter rule would let one slow moment keep it unread. A node skips its own disk
//! if a holder in its zone sends the same blocks clearly faster.
//!
//! Shared storage has the same blocks for every node, but each has its own read queue. [`decode_percent`] divides a read between
//! the two nodes of a plan, which is priced by the time that both paths take (DualPath, arXiv 2602.21548, section 6).

use std::collections::BTreeMap;

use millrace_types::ids::NodeId;
use millrace_types::limits::term;
use millrace_types::message::pairs;
use millrace_types::message::{StoreLoad, TierLoad};
use millrace_types::slo::is_worth_reading;

use super::speed::Speed;
use super::zones::Zone;
use super::{Ask, Candidate, CostModel, NodeView};

/// Bytes a second of storage that has not been measured.
pub(super) const READ_BYTES_PER_S: u64 = 1_000_000_000;
/// Sending blocks may take this much longer than computing, which would also delay other requests.
const FETCH_SLACK_US: u64 = 10_000;
/// A path's share below this is not worth its round trip, in percent.
const SHARE_MIN: u64 = 10;

/// What the gateway knows of a node's tiers.
#[derive(Clone, Debug)]
pub struct TierView {
    /// The node.
    pub node: NodeId,
    /// Leading blocks of the prompt in its pool. [`NodeView::prefix_blocks`] also counts its disk.
    pub memory_blocks: u32,
    /// Whether other nodes can fetch from it. A draining node still serves.
    pub serves: bool,
    /// Its last report.
    pub load: TierLoad,
}

impl TierView {
    /// A node's report, and how much of the prompt is in its pool.
    #[must_use]
    pub const fn new(node: NodeId, memory_blocks: u32, serves: bool, load: TierLoad) -> Self {
        Self { node, memory_blocks, serves, load }
    }
}

/// How much of a prompt a node would not have to compute, and at what price.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reach {
    /// The node.
    pub node: NodeId,
    /// Leading blocks in its pool.
    pub memory_blocks: u32,
    /// The blocks after those that it reads from its disk.
    pub disk_blocks: u32,
    /// Its disk has some of the blocks that it fetches, but is slower.
    pub skips_disk: bool,
    /// The blocks after those that it fetches.
    pub peer_blocks: u32,
    /// The blocks after those that are probably on shared storage; see [`Self::with_shared`].
    pub shared_blocks: u32,
    /// The node that it fetches from.
    pub holder: Option<NodeId>,
    /// Predicted time of both.
    pub load_us: u64,
    /// The part of that time which is for shared storage, if this node reads it alone.
    pub(crate) shared_us: u64,
    /// Predicted time to compute them instead.
    pub recompute_us: u64,
    /// Charged on top for the second copy that a fetch makes, so that a conversation stays on its node until that one is busy.
    pub copy_us: u64,
    /// The holder that it does not fetch from because that one's disk is too slow.
    pub slow_holder: Option<SlowHolder>,
    /// The holder that it does not fetch from because it has lately failed to reach that one.
    pub unreachable_holder: Option<NodeId>,
}

/// A node whose disk takes clearly longer to read a prompt's blocks than computing them does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlowHolder {
    /// The node.
    pub node: NodeId,
    /// Leading blocks of the prompt in its pool.
    pub memory_blocks: u32,
    /// The rate of its disk.
    pub read_bytes_per_s: u64,
}

impl Reach {
    /// All leading blocks that it would not compute.
    #[must_use]
    pub const fn blocks(&self) -> u32 {
        self.memory_blocks + self.disk_blocks + self.peer_blocks + self.shared_blocks
    }

    /// The same if the first `blocks` blocks are on the node's shared storage.
    #[must_use]
    pub fn with_shared(mut self, load: &TierLoad, ask: &Ask, blocks: u32) -> Self {
        let blocks = blocks.min(ask.tokens.saturating_sub(1) / ask.block_tokens.max(1)).saturating_sub(self.blocks());
        if let Some(read) = shared_read(load, u64::from(blocks).saturating_mul(ask.block_bytes)).filter(|_| blocks > 0) {
            self.shared_blocks = blocks;
            self.shared_us = read.total_us();
            self.load_us = term(self.load_us + self.shared_us);
        }
        self
    }
}

/// Sets the reach of each node that reports its tiers. A node that failed the request is no source. O(nodes).
pub fn plan(nodes: &mut [Candidate], costs: &CostModel, ask: &Ask) {
    let costs = costs.informed(nodes);
    let serves = |store: &Store| store.tiers.serves && !ask.exclude.contains(&store.node.node);
    let stores = nodes.iter().filter_map(|node| Store::of(node, &costs));
    // The best holder of each zone; of equals, the last.
    let mut holders = BTreeMap::<usize, Store>::new();
    for store in stores.filter(serves) {
        if holders.get(&store.zone.index()).is_none_or(|best| best.held() <= store.held()) {
            holders.insert(store.zone.index(), store);
        }
    }
    let reach_of = |node: &Candidate| {
        let own = Store::of(node, &costs)?;
        let reach = own.best_reach(ask, &holders);
        let Some(unreachable) = reach.unreachable_holder else { return Some(reach) };
        // Another node of its zone may have a copy.
        let others =
            nodes.iter().filter(|other| other.view.prefix_blocks > reach.blocks()).filter_map(|other| Store::of(other, &costs));
        let is_near = |other: &Store| other.zone.index() == own.zone.index() && !own.unreachable.contains(&other.node.node);
        let other = others.filter(serves).filter(is_near).max_by_key(Store::held);
        Some(Reach { unreachable_holder: Some(unreachable), ..own.reach(ask, other.as_ref()) })
    };
    let reaches: Vec<_> = nodes.iter().map(reach_of).collect();
    nodes.iter_mut().zip(reaches).for_each(|(node, reach)| node.reach = reach);
}

/// The time to read blocks from storage.
#[derive(Default)]
pub(super) struct DiskRead {
    pub own_us: u64,
    /// The time of the reads that wait already.
    queue_us: u64,
}

impl DiskRead {
    fn total_us(&self) -> u64 {
        term(self.own_us + self.queue_us)
    }
}

/// A node that reports its tiers.
struct Store<'a> {
    node: &'a NodeView,
    tiers: &'a TierView,
    speed: Speed,
    disk_bytes_per_s: u64,
    zone: &'a Zone,
    unreachable: &'a [NodeId],
}

impl<'a> Store<'a> {
    fn of(node: &'a Candidate, costs: &CostModel) -> Option<Self> {
        let tiers = node.tiers.as_ref()?;
        let measured = tiers.load.disk.as_ref().map(|disk| disk.read_bytes_per_s).filter(|rate| *rate > 0);
        Some(Self {
            node: &node.view,
            tiers,
            speed: Speed::of(&node.view, costs),
            disk_bytes_per_s: measured.unwrap_or(costs.disk_bytes_per_s),
            zone: &node.zone,
            unreachable: &node.unreachable,
        })
    }

    const fn held(&self) -> (u32, u32) {
        (self.node.prefix_blocks, self.tiers.memory_blocks)
    }

    /// With the holder of its own zone, unless one of another saves more time.
    fn best_reach(&self, ask: &Ask, holders: &BTreeMap<usize, Self>) -> Reach {
        let saved_us = |reach: &Reach| reach.recompute_us as i64 - reach.load_us as i64;
        let others = holders.values().filter(|holder| holder.zone.link_to(self.zone).is_some_and(|link| !link.is_closed));
        let own = self.reach(ask, holders.get(&self.zone.index()));
        others
            .map(|holder| self.reach(ask, Some(holder)))
            .fold(own, |best, far| if saved_us(&far) > saved_us(&best) { far } else { best })
    }

    fn reach(&self, ask: &Ask, holder: Option<&Self>) -> Reach {
        let read = self.reach_with(ask, holder, self.node.prefix_blocks);
        if read.disk_blocks == 0 || holder.is_none_or(|holder| holder.zone.index() != self.zone.index()) {
            return read;
        }

        let fetched = self.reach_with(ask, holder, 0);
        if fetched.blocks() < read.blocks() || is_worth_reading(read.load_us, fetched.load_us) {
            return read;
        }

        // Those blocks are no further copy, so they must not cost more than reading them.
        let copy_us = fetched.copy_us.min((read.load_us + read.copy_us).saturating_sub(fetched.load_us));
        Reach { skips_disk: true, copy_us, ..fetched }
    }

    /// The reach if it may read the blocks before `disk_end` from its disk.
    fn reach_with(&self, ask: &Ask, holder: Option<&Self>, disk_end: u32) -> Reach {
        // The last token is always computed.
        let blocks_max = ask.tokens.saturating_sub(1) / ask.block_tokens.max(1);
        let memory_blocks = self.tiers.memory_blocks.min(self.node.prefix_blocks);
        let mut reach = Reach { node: self.node.node, memory_blocks, ..Reach::default() };
        let own = disk_end.min(blocks_max).max(memory_blocks);
        let read = self.disk_read(ask, 0, own);
        let (load_us, recompute_us) = (read.total_us(), self.compute_us(ask, memory_blocks, own));
        if is_worth_reading(read.own_us, recompute_us) {
            (reach.disk_blocks, reach.load_us, reach.recompute_us) = (own - memory_blocks, load_us, recompute_us);
        }
        let Some(holder) = holder.filter(|holder| holder.node.node != self.node.node) else { return reach };
        if self.unreachable.contains(&holder.node.node) {
            return Reach { unreachable_holder: Some(holder.node.node), ..reach };
        }
        let (from, to) = (reach.blocks(), holder.node.prefix_blocks.min(blocks_max));
        let bytes = u64::from(to.saturating_sub(from)).saturating_mul(ask.block_bytes);
        let (speed, backlog_us) = (holder.zone.speed_to(self.zone, holder.speed), holder.zone.backlog_us(self.zone, 0));
        let send_us = term((speed.transfer_us(bytes) + backlog_us).saturating_add(speed.handover_us));
        let read = holder.disk_read(ask, from, to);
        let (read_us, recompute_us) = (read.total_us(), self.compute_us(ask, from, to));
        // Within a zone, a send rate that looks too low is more often a slow moment than a slow link.
        let send_us_max = if holder.zone.index() == self.zone.index() { 2 * recompute_us } else { recompute_us };
        if to > from && is_worth_reading(read.own_us, recompute_us) && send_us <= send_us_max + FETCH_SLACK_US {
            let fetch_us = term(read_us + send_us);
            (reach.peer_blocks, reach.holder) = (to - from, Some(holder.node.node));
            (reach.load_us, reach.recompute_us) = (term(reach.load_us + fetch_us), term(reach.recompute_us + recompute_us));
            reach.copy_us = (recompute_us / 2).saturating_sub(fetch_us);
        } else if !is_worth_reading(read.own_us, recompute_us) {
            let read_bytes_per_s = holder.disk_bytes_per_s;
            let memory_blocks = holder.tiers.memory_blocks;
            reach.slow_holder = Some(SlowHolder { node: holder.node.node, memory_blocks, read_bytes_per_s });
        }
        reach
    }

    /// Time to have the blocks `from..to` in the pool.
    fn disk_read(&self, ask: &Ask, from: u32, to: u32) -> DiskRead {
        let bytes = u64::from(to.saturating_sub(from.max(self.tiers.memory_blocks))).saturating_mul(ask.block_bytes);
        let disk = self.tiers.load.disk.as_ref().filter(|_| bytes > 0);
        let Some(disk) = disk else { return DiskRead::default() };
        DiskRead { own_us: time_us(bytes, self.disk_bytes_per_s), queue_us: time_us(disk.queued_read_bytes, self.disk_bytes_per_s) }
    }

    fn compute_us(&self, ask: &Ask, from: u32, to: u32) -> u64 {
        let [from, to] = [from, to].map(|blocks| u64::from(blocks) * u64::from(ask.block_tokens));
        self.speed.curve_us(to.saturating_sub(from), pairs(from, to))
    }
}

/// The time for a node to read `bytes` from shared storage; `None` if it has none that is up.
pub(super) fn shared_read(load: &TierLoad, bytes: u64) -> Option<DiskRead> {
    let shared = load.shared.as_ref().filter(|shared| shared.up)?;
    Some(DiskRead { own_us: time_us(bytes, rate(shared)), queue_us: time_us(shared.queued_read_bytes, rate(shared)) })
}

/// How much sooner `prefill` has its blocks from shared storage if `decode`, whose speed is `speed`, reads its share.
pub(super) fn second_path_saves_us(prefill: &Candidate, decode: &Candidate, ask: &Ask, speed: &Speed) -> u64 {
    let Some(reach) = prefill.reach.as_ref().filter(|reach| reach.shared_blocks > 0) else { return 0 };
    let (Some(own), Some(other), None) = (&prefill.tiers, &decode.tiers, decode.zone.link_to(&prefill.zone)) else { return 0 };
    let lacked_blocks = (reach.blocks() - reach.shared_blocks).saturating_sub(decode.view.prefix_blocks);
    let bytes = [reach.shared_blocks, lacked_blocks].map(|blocks| u64::from(blocks).saturating_mul(ask.block_bytes));
    Paths::new(&own.load, &other.load, speed.send_bytes_per_s, bytes.into()).map_or(0, |paths| paths.saved_us())
}

/// The times of one read from shared storage through either node alone.
struct Paths {
    prefill: DiskRead,
    decode: DiskRead,
}

impl Paths {
    /// `None` unless the decode node reads the same storage for others.
    fn new(prefill: &TierLoad, decode: &TierLoad, link_bytes_per_s: u64, (bytes, lacks): (u64, u64)) -> Option<Self> {
        let own = prefill.shared.as_ref()?;
        let other = decode.shared.as_ref().filter(|other| decode.forwards && other.up && other.id == own.id)?;
        // A path that has not been measured is taken to be as fast as the other, or it would never be tried.
        let [own_rate, other_rate] =
            [(own, other), (other, own)].map(|(a, b)| if a.read_bytes_per_s > 0 { rate(a) } else { rate(b) });
        Some(Self {
            prefill: DiskRead { own_us: time_us(bytes, own_rate), queue_us: time_us(own.queued_read_bytes, own_rate) },
            decode: DiskRead {
                own_us: time_us(bytes, other_rate) + time_us(bytes, link_bytes_per_s),
                queue_us: time_us(other.queued_read_bytes.saturating_add(lacks), other_rate),
            },
        })
    }

    fn decode_percent(&self) -> u8 {
        match self.prefill.total_us().saturating_sub(self.decode.queue_us) * 100 / (self.prefill.own_us + self.decode.own_us).max(1)
        {
            ..SHARE_MIN => 0,
            percent if percent > 100 - SHARE_MIN => 100,
            percent => percent as u8,
        }
    }

    fn saved_us(&self) -> u64 {
        match self.decode_percent() {
            100 => self.prefill.total_us().saturating_sub(self.decode.total_us()),
            percent => self.prefill.own_us * u64::from(percent) / 100,
        }
    }
}

/// The decode node's share of reading `bytes` from shared storage, such that both paths end together. Its path also includes the link
/// to the prefill node, and `lacks` bytes that come before the shared part. `None` unless the prefill node has shared storage.
#[must_use]
pub fn decode_percent(
    prefill: &TierLoad,
    decode: Option<&TierLoad>,
    link_bytes_per_s: u64,
    (bytes, lacks): (u64, u64),
) -> Option<u8> {
    prefill.shared.as_ref().filter(|own| own.up)?;
    let paths = decode.and_then(|decode| Paths::new(prefill, decode, link_bytes_per_s, (bytes, lacks)));
    Some(paths.map_or(0, |paths| paths.decode_percent()))
}

const fn rate(store: &StoreLoad) -> u64 {
    if store.read_bytes_per_s == 0 { READ_BYTES_PER_S } else { store.read_bytes_per_s }
}

fn time_us(bytes: u64, bytes_per_s: u64) -> u64 {
    term(bytes.saturating_mul(1_000_000) / bytes_per_s.max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;

    fn shared(id: u64, queued_mb: u64) -> TierLoad {
        let store =
            StoreLoad { id, up: true, queued_read_bytes: queued_mb * MB, read_bytes_per_s: 100 * MB, ..StoreLoad::default() };
        TierLoad { shared: Some(store), forwards: true, ..TierLoad::default() }
    }

    #[test]
    fn reads_are_divided_so_that_both_paths_end_together() {
        let share =
            |prefill: &TierLoad, decode: &TierLoad, link_mb| decode_percent(prefill, Some(decode), link_mb * MB, (100 * MB, 0));
        assert_eq!(share(&shared(1, 0), &shared(1, 0), 1_000_000), Some(49));
        assert_eq!(share(&shared(1, 0), &shared(1, 0), 100), Some(33), "the link counts");
        assert_eq!(share(&shared(1, 200), &shared(1, 0), 1_000), Some(100));
        assert_eq!(share(&shared(1, 0), &shared(1, 200), 1_000), Some(0));
        assert_eq!(share(&shared(1, 200), &shared(2, 0), 1_000), Some(0), "other storage");
        let mut unwilling = shared(1, 0);
        unwilling.forwards = false;
        assert_eq!(share(&shared(1, 200), &unwilling, 1_000), Some(0));
        assert_eq!(share(&TierLoad::default(), &shared(1, 0), 1_000), None);
    }
}
