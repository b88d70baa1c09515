//! What a model's caches hold for sessions, and how many nodes the sessions need, for the autoscaler.

use millrace_types::message::{CacheUse, Role};

use crate::dispatcher::QueueStats;

/// The share of the working set's limit that recommended pool sizes aim at, in percent. At the limit that asks for a quarter more
/// nodes, which is well above the 10 % that Kubernetes ignores.
const TARGET_PERCENT: u128 = 80;

/// A number of nodes for the pool of each certificate's role. An autoscaler changes those pools, whatever roles their nodes have now.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct PoolSizes {
    pub(super) prefill: u32,
    pub(super) decode: u32,
}

/// The caches of a model's usable nodes. A history is on the node that decoded it, a pinned prefill node has a copy at most, and shared
/// storage has what the nodes have. So the capacity is the largest of the three.
#[derive(Debug, Default)]
pub(crate) struct Caches {
    decoding: NodeGroup,
    prefill_only: NodeGroup,
    shared_blocks: u64,
    /// A node has not reported its cache.
    pub(super) is_incomplete: bool,
}

#[derive(Debug, Default)]
struct NodeGroup {
    nodes: PoolSizes,
    blocks: u64,
    memory_blocks: u64,
}

impl Caches {
    pub(super) fn add(&mut self, role: Role, may_decode: bool, cache: &CacheUse) {
        let group = if may_decode { &mut self.decoding } else { &mut self.prefill_only };
        match role {
            Role::Prefill => group.nodes.prefill += 1,
            _ => group.nodes.decode += 1,
        }
        group.blocks = group.blocks.saturating_add(cache.load.capacity_blocks);
        group.memory_blocks = group.memory_blocks.saturating_add(cache.load.memory_blocks);
        self.shared_blocks = self.shared_blocks.max(cache.shared_capacity_blocks);
    }

    /// `None` without nodes, and while one has not reported its cache.
    pub(crate) fn capacity_blocks(&self) -> Option<u64> {
        let blocks = self.decoding.blocks.max(self.prefill_only.blocks).max(self.shared_blocks);
        (blocks > 0 && !self.is_incomplete).then_some(blocks)
    }

    /// The capacity without disks and shared storage.
    pub(crate) fn memory_blocks(&self) -> u64 {
        self.decoding.memory_blocks.max(self.prefill_only.memory_blocks)
    }

    /// The pools that would hold the sessions of `queue`. Both scale by one factor, so the sessions fit even if their caches differ.
    pub(super) fn pools_for(&self, queue: &QueueStats) -> PoolSizes {
        let needed_blocks = needed_capacity_blocks(queue);
        let group = if self.prefill_only.blocks > self.decoding.blocks { &self.prefill_only } else { &self.decoding };
        // Each node brings its pool and its read rate, so a limit that those set grows with the nodes.
        let is_limited_by_reads = queue.sessions.is_limited_by_reads;
        let blocks = if is_limited_by_reads { queue.sessions.capacity_blocks } else { group.blocks };
        if needed_blocks <= self.shared_blocks.into() && !is_limited_by_reads || blocks == 0 {
            return PoolSizes::default();
        }
        let scaled = |nodes: u32| u32::try_from((needed_blocks * u128::from(nodes)).div_ceil(blocks.into())).unwrap_or(u32::MAX);
        PoolSizes { prefill: scaled(group.nodes.prefill), decode: scaled(group.nodes.decode) }
    }
}

/// The capacity at which the running sessions and those that wait at this gateway would be at the target. Waiting sessions add at
/// most one limit. 0 until the nodes have reported their caches.
fn needed_capacity_blocks(queue: &QueueStats) -> u128 {
    let sessions = &queue.sessions;
    let Some(limit_blocks) = sessions.blocks_max.filter(|blocks| *blocks > 0) else { return 0 };
    let blocks = u128::from(sessions.blocks + sessions.held_blocks.min(limit_blocks));
    (blocks * u128::from(sessions.capacity_blocks) * 100).div_ceil(u128::from(limit_blocks) * TARGET_PERCENT)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dispatcher::SessionStats;

    /// The pools of a cluster whose limit is half its capacity.
    #[derive(Clone, Copy)]
    struct Fleet {
        nodes: PoolSizes,
        prefill_node_blocks: u64,
        decode_node_blocks: u64,
        is_pinned: bool,
        shared_blocks: u64,
    }

    /// Its limit is 1,000 blocks.
    const FOUR: Fleet =
        Fleet { nodes: sizes(0, 4), prefill_node_blocks: 500, decode_node_blocks: 500, is_pinned: false, shared_blocks: 0 };

    const fn sizes(prefill: u32, decode: u32) -> PoolSizes {
        PoolSizes { prefill, decode }
    }

    impl Fleet {
        fn caches(&self) -> Caches {
            let mut caches = Caches::default();
            let mut cache = CacheUse { shared_capacity_blocks: self.shared_blocks, ..CacheUse::default() };
            cache.load.capacity_blocks = self.prefill_node_blocks;
            for _ in 0..self.nodes.prefill {
                caches.add(Role::Prefill, !self.is_pinned, &cache);
            }
            cache.load.capacity_blocks = self.decode_node_blocks;
            for _ in 0..self.nodes.decode {
                caches.add(Role::Decode, true, &cache);
            }
            caches
        }

        fn limit_blocks(&self) -> u64 {
            self.caches().capacity_blocks().unwrap() / 2
        }

        fn pools_for(&self, blocks: u64, held_blocks: u64) -> PoolSizes {
            let limit_blocks = self.limit_blocks();
            let sessions = SessionStats {
                blocks,
                blocks_max: Some(limit_blocks),
                capacity_blocks: 2 * limit_blocks,
                held_blocks,
                ..SessionStats::default()
            };
            self.caches().pools_for(&QueueStats { sessions, ..QueueStats::default() })
        }
    }

    #[test]
    fn sessions_beyond_the_limit_ask_for_more_nodes() {
        assert_eq!(FOUR.pools_for(800, 0), sizes(0, 4));
        assert_eq!(FOUR.pools_for(1000, 0), sizes(0, 5));
        assert_eq!(FOUR.pools_for(300, 702), sizes(0, 6), "one large session does not fit");
        assert_eq!(FOUR.pools_for(1000, 1_000_000), sizes(0, 10), "a flood adds one limit");
    }

    #[test]
    fn slow_storage_asks_for_nodes_by_the_limit_and_not_by_its_size() {
        let caches = Fleet { shared_blocks: 1_000_000, ..FOUR }.caches();
        let mut queue = QueueStats::default();
        queue.sessions.blocks = 3000;
        queue.sessions.blocks_max = Some(3000);
        queue.sessions.capacity_blocks = 1_000_000;
        queue.sessions.is_limited_by_reads = true;
        assert_eq!(caches.pools_for(&queue), sizes(0, 5));
    }

    #[test]
    fn only_sessions_count() {
        assert_eq!(FOUR.pools_for(0, 0), sizes(0, 0));
        assert_eq!(FOUR.caches().pools_for(&QueueStats::default()), sizes(0, 0), "the limit is unknown");
    }

    #[test]
    fn only_nodes_that_add_capacity_are_asked_for() {
        assert_eq!(Fleet { nodes: sizes(2, 4), is_pinned: true, ..FOUR }.pools_for(1000, 0), sizes(0, 5));
        let with_storage = Fleet { shared_blocks: 4000, ..FOUR };
        assert_eq!(with_storage.pools_for(1600, 0), sizes(0, 0));
        assert_eq!(with_storage.pools_for(2000, 0), sizes(0, 10), "the nodes must outgrow the storage");
    }

    #[test]
    fn pools_of_unlike_caches_settle_at_sizes_that_hold_the_working_set() {
        for (prefill_node_blocks, decode_node_blocks) in [(200, 200), (200, 6000), (6000, 200)] {
            for is_pinned in [false, true] {
                let fleet = Fleet { nodes: sizes(3, 9), prefill_node_blocks, decode_node_blocks, is_pinned, shared_blocks: 0 };
                for blocks in (1..40_000).step_by(397) {
                    assert_settles(fleet, blocks);
                }
            }
        }
    }

    fn assert_settles(mut fleet: Fleet, blocks: u64) {
        for _ in 0..50 {
            let before = fleet.nodes;
            let needed = fleet.pools_for(blocks, 0);
            fleet.nodes = sizes(needed.prefill.max(1), needed.decode.max(1));
            assert!(fleet.limit_blocks() * 80 >= blocks * 100, "{blocks} blocks: {before:?} to {needed:?}");
            if fleet.nodes == before {
                return;
            }
        }
        panic!("{blocks} blocks: the pools oscillate around {:?}", fleet.nodes);
    }
}
