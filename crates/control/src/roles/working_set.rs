//! How many nodes the sessions of a model need for their KV, for the autoscaler.

use crate::queue::QueueStats;

/// The share of the working set's limit that recommended pool sizes aim at, in percent. At the limit that asks for a quarter more
/// nodes, which is well above the 10 % that Kubernetes ignores.
const TARGET_PERCENT: u64 = 80;

/// The KV that the sessions of a model need, and the limit that its present nodes give.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct WorkingSet {
    needed_blocks: u64,
    /// 0 while no node has reported its cache.
    blocks_max: u64,
}

impl WorkingSet {
    /// The running sessions and the new ones that wait at this gateway. Those that wait add at most one limit.
    pub(super) fn of(queue: &QueueStats) -> Self {
        let sessions = &queue.sessions;
        let blocks_max = sessions.blocks_max.unwrap_or(0);
        let waiting_tokens: u64 = queue.tenants.values().filter(|tenant| tenant.held > 0).map(|tenant| tenant.waiting_tokens).sum();
        let waiting_blocks = waiting_tokens.div_ceil(sessions.block_tokens.max(1).into());
        Self { needed_blocks: sessions.blocks + waiting_blocks.min(blocks_max), blocks_max }
    }

    /// The size that a pool of `nodes` needs. All pools scale by one factor, so the sessions fit even if the pools' caches differ.
    pub(super) fn pool_size(&self, nodes: usize) -> u32 {
        if self.blocks_max == 0 {
            return 0;
        }
        let needed = u128::from(self.needed_blocks) * nodes as u128 * 100;
        let target = u128::from(self.blocks_max) * u128::from(TARGET_PERCENT);
        u32::try_from(needed.div_ceil(target)).unwrap_or(u32::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::queue::{SessionStats, TenantStats};

    fn working_set(blocks: u64, blocks_max: Option<u64>, tenant: TenantStats) -> WorkingSet {
        let sessions = SessionStats { blocks, blocks_max, block_tokens: 16, ..SessionStats::default() };
        WorkingSet::of(&QueueStats { sessions, tenants: [("a".to_owned(), tenant)].into(), ..QueueStats::default() })
    }

    fn held(blocks: u64) -> TenantStats {
        TenantStats { waiting: 1, held: 1, waiting_tokens: 16 * blocks, ..TenantStats::default() }
    }

    #[test]
    fn sessions_beyond_the_limit_ask_for_more_nodes() {
        assert_eq!(working_set(800, Some(1000), held(0)).pool_size(4), 4);
        assert_eq!(working_set(1000, Some(1000), held(0)).pool_size(4), 5);
        assert_eq!(working_set(300, Some(1000), held(701)).pool_size(4), 6, "one large session does not fit");
        assert_eq!(working_set(1000, Some(1000), held(1_000_000)).pool_size(4), 10, "a flood adds one limit");
    }

    #[test]
    fn only_sessions_count() {
        let one_shots = TenantStats { held: 0, ..held(5000) };
        assert_eq!(working_set(0, Some(1000), one_shots).pool_size(4), 0);
        assert_eq!(working_set(500, None, held(500)).pool_size(4), 0, "nodes of an older release report no cache");
    }

    #[test]
    fn pools_of_unlike_caches_settle_at_sizes_that_hold_the_working_set() {
        for node_blocks in [[100, 100], [100, 3000], [3000, 100]] {
            let limit = |pools: [u32; 2]| u64::from(pools[0]) * node_blocks[0] + u64::from(pools[1]) * node_blocks[1];
            for blocks in (1..40_000).step_by(97) {
                let mut pools = [3, 9];
                for round in 0.. {
                    let sessions = working_set(blocks, Some(limit(pools)), held(0));
                    let next = pools.map(|nodes| sessions.pool_size(nodes as usize));
                    assert!(limit(next) * TARGET_PERCENT >= blocks * 100, "{blocks} blocks: {pools:?} to {next:?}");
                    if next == pools {
                        break;
                    }
                    assert!(round == 0 || next[0] <= pools[0] && next[1] <= pools[1], "{pools:?} oscillates to {next:?}");
                    pools = next;
                }
            }
        }
    }
}
