//! What a plan's blocks cost the histories in a node's cache.
//!
//! An evicted block costs the time to compute it again, if its history returns. The longer a history has been idle, the less likely that
//! is. A session also keeps its blocks, so it crowds out the node's other sessions as the working set nears the capacity.

use millrace_types::message::CacheLoad;

/// Recomputing also delays the node's other requests, so it counts this many times.
const RECOMPUTE_WEIGHT: f64 = 2.0;
/// The same for a history that leaves the pool and is read again from the disk.
const RELOAD_WEIGHT: f64 = 1.0;
/// Half of the histories that have been idle for this long are taken to return.
const HALF_RETURN_US: f64 = 30e6;
/// Even a very old history may return. This share exceeds [`super::TIE_PERCENT`], so a cache with room wins against a full one.
const EVICTION_MIN: f64 = 0.05;

/// What a prompt's blocks cost a cache, as shares of the time to compute the whole prompt.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Eviction {
    /// If the node only computes the prompt.
    pub passing: f64,
    /// If it decodes the sequence, and so has the session's history from then on.
    pub staying: f64,
}

impl Eviction {
    /// For a prompt of `prompt_blocks` blocks, of which the cache lacks `added_blocks`.
    pub(super) fn of(cache: &CacheLoad, added_blocks: u64, prompt_blocks: u64, is_session: bool) -> Self {
        let share = |blocks: u64| blocks as f64 / prompt_blocks.max(1) as f64;
        let pressure = |capacity_blocks: u64| {
            let filled = cache.working_set_blocks.saturating_add(added_blocks) as f64 / capacity_blocks.max(1) as f64;
            filled * filled
        };
        let returning = HALF_RETURN_US / (HALF_RETURN_US + cache.eviction_age_us as f64);
        let mut passing = share(added_blocks.saturating_sub(cache.spare_blocks)) * (EVICTION_MIN + RECOMPUTE_WEIGHT * returning);
        // The node that has the history is charged too, so that sessions move away from a node that is far fuller than the others.
        let mut crowding = RECOMPUTE_WEIGHT * pressure(cache.capacity_blocks);
        if cache.memory_blocks < cache.capacity_blocks {
            passing += RELOAD_WEIGHT * share(added_blocks) * pressure(cache.memory_blocks).min(1.0);
            crowding += RELOAD_WEIGHT * pressure(cache.memory_blocks).sqrt();
        }
        Self { passing, staying: if is_session { passing + crowding } else { passing } }
    }
}

/// Whether a copy of so many blocks would evict a history of a node's working set from its pool, and no shared storage keeps it.
/// A disk does not count: its reads would soon be the node's limit.
pub(super) fn displaces(node: &super::Candidate, copied_blocks: u32) -> bool {
    let Some(cache) = node.cache.filter(|cache| cache.working_set_blocks > 0) else { return false };
    let spare_blocks = if cache.memory_blocks < cache.capacity_blocks { 0 } else { cache.spare_blocks };
    let free_blocks = cache.memory_blocks.saturating_sub(cache.working_set_blocks).max(spare_blocks);
    u64::from(copied_blocks) > free_blocks && node.tiers.as_ref().is_none_or(|tiers| tiers.load.shared.is_none())
}
