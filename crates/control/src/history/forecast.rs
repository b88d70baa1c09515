//! The hit rate that a model's cluster would have with larger or smaller caches, and how far that can be trusted.
//!
//! The [curve](super::curve) is that of one LRU cache. A cluster acts like a somewhat smaller one, because its nodes fill unevenly and
//! running requests take blocks. That factor is fitted to the measured hit rate, within bounds, and taken to hold at every size.

use millrace_types::ids::NodeId;
use millrace_types::layout::{KvLayout, Windows};
use millrace_types::message::{CacheUse, StoreLoad, TierLoad};

use super::Reuses;

/// The fitted size is the nominal one times a power of [`FIT_STEP`] in this range: 0.6 to 1.2 times.
const FIT_STEPS: std::ops::RangeInclusive<i32> = -25..=9;
const FIT_STEP: f64 = 1.02;
/// A fit needs to be no closer than this to the measured hit rate.
const FIT_ERROR: f64 = 0.005;
/// A prediction for the present size that is further from the measured hit rate is doubtful.
const ERROR_MAX: f64 = 0.03;
/// With fewer requests, chance alone moves a hit rate by more than that.
const REQUESTS_MIN: u64 = 50;
/// A tier that holds less than this share of its configured size is limited by its file system.
const LIMITED_SHARE: f64 = 0.9;
/// The size of a pool in which rounding does not matter.
const WHOLE_BLOCKS: usize = 1 << 20;

/// A cached block of one model.
#[derive(Clone, Copy, Debug)]
pub struct BlockSize {
    pub(super) tokens: u16,
    pub(super) bytes: u64,
}

impl BlockSize {
    /// Few cached blocks have `windows` or a state, so a pool has more blocks than its memory would hold whole.
    #[must_use]
    pub fn new(layout: &KvLayout, windows: Option<&Windows>) -> Self {
        let blocks = windows.map_or(WHOLE_BLOCKS, |windows| windows.slots(WHOLE_BLOCKS));
        Self { tokens: layout.block_tokens, bytes: (WHOLE_BLOCKS * layout.block_bytes()).div_ceil(blocks) as u64 }
    }
}

/// What one node can hold.
#[derive(Clone, Copy, Debug)]
pub struct NodeCapacity {
    pub node: NodeId,
    pub(super) pool_blocks: u64,
    pub(super) disk: Option<TierSize>,
    pub(super) shared: Option<TierSize>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct TierSize {
    pub blocks: u64,
    pub record_bytes: u64,
    /// Its file system is full before it is.
    pub is_limited: bool,
}

impl NodeCapacity {
    /// From a node's last reports. `total_blocks` are its heartbeat's. `cache` is `None` before its first such report.
    #[must_use]
    pub fn new(node: NodeId, total_blocks: u64, block: BlockSize, reports: (&TierLoad, Option<&CacheUse>)) -> Self {
        let (tiers, cache) = reports;
        // A GPU node's heartbeat counts its device, but the larger host pool is its cache.
        let pool_blocks = cache.map_or(0, |cache| cache.load.memory_blocks).max(total_blocks);
        let size = |store: &Option<StoreLoad>, reported: Option<u64>| Some(TierSize::of(store.as_ref()?, reported, block));
        // The reported capacity is the pool's if that is larger.
        let disk = size(&tiers.disk, cache.map(|cache| cache.load.capacity_blocks));
        let shared = size(&tiers.shared, cache.map(|cache| cache.shared_capacity_blocks));
        Self { node, pool_blocks, disk, shared }
    }

    /// A disk has what the pool has.
    pub(super) fn own_blocks(&self) -> u64 {
        self.disk.map_or(0, |disk| disk.blocks).max(self.pool_blocks)
    }
}

impl TierSize {
    fn of(store: &StoreLoad, reported_blocks: Option<u64>, block: BlockSize) -> Self {
        let record_bytes = store.bytes.checked_div(store.blocks).unwrap_or(block.bytes).max(1);
        let configured = store.bytes_max / record_bytes;
        let is_below = |blocks: &u64| store.up && store.blocks > 0 && (*blocks as f64) < LIMITED_SHARE * configured as f64;
        let limit = reported_blocks.filter(is_below);
        Self { blocks: limit.unwrap_or(configured), record_bytes, is_limited: limit.is_some() }
    }
}

/// What the nodes of one model can hold.
#[derive(Clone, Debug)]
pub struct Capacity {
    pub(super) nodes: Vec<NodeCapacity>,
    pub(super) block: BlockSize,
    /// The mean number of nodes that hold a block.
    copies: f64,
}

impl Capacity {
    #[must_use]
    pub const fn new(nodes: Vec<NodeCapacity>, block: BlockSize, copies: f64) -> Self {
        Self { nodes, block, copies }
    }

    /// The distinct tokens that the caches hold.
    #[must_use]
    pub fn tokens(&self) -> f64 {
        let blocks = self.deciding_shared().map_or(self.own_blocks() as f64 / self.copies, |shared| shared.blocks as f64);
        blocks * f64::from(self.block.tokens)
    }

    /// The mean copies of a block in the tier that decides the size.
    fn deciding_copies(&self) -> f64 {
        if self.deciding_shared().is_some() { 1.0 } else { self.copies }
    }

    /// The KV of those tokens and their copies.
    #[must_use]
    pub fn bytes(&self) -> f64 {
        self.deciding_shared().map_or(self.own_blocks(), |shared| shared.blocks) as f64 * self.block.bytes as f64
    }

    /// The nodes on which the tier that decides the size has filled its file system.
    #[must_use]
    pub fn limited_nodes(&self) -> Vec<NodeId> {
        let by_shared = self.deciding_shared().is_some();
        let is_limited = |node: &&NodeCapacity| if by_shared { node.shared } else { node.disk }.is_some_and(|tier| tier.is_limited);
        self.nodes.iter().filter(is_limited).map(|node| node.node).collect()
    }

    pub(super) fn own_blocks(&self) -> u64 {
        self.nodes.iter().map(NodeCapacity::own_blocks).sum()
    }

    /// Shared storage, if it holds more than the nodes do.
    pub(super) fn deciding_shared(&self) -> Option<TierSize> {
        let all = self.nodes.iter().filter_map(|node| node.shared);
        let shared = all.max_by_key(|shared| (shared.is_limited, shared.blocks))?;
        (shared.blocks as f64 > self.own_blocks() as f64 / self.copies).then_some(shared)
    }
}

/// Why a forecast may be wrong.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Doubt {
    FewRequests { requests: u64 },
    FarFromMeasured { predicted: f64, measured: f64 },
}

/// See the module.
#[derive(Debug)]
pub struct Forecast {
    reuses: Reuses,
    /// The size of the one LRU cache that hits as the cluster does.
    fitted_tokens: f64,
    /// The mean copies of a block at the present size.
    copies: f64,
}

impl Forecast {
    /// `None` without requests or nodes.
    #[must_use]
    pub fn new(reuses: Reuses, capacity: &Capacity) -> Option<Self> {
        if reuses.prompt_tokens == 0 || capacity.nodes.is_empty() {
            return None;
        }
        let mut forecast = Self { reuses, fitted_tokens: capacity.tokens(), copies: capacity.deciding_copies() };
        forecast.fitted_tokens *= forecast.fit();
        Some(forecast)
    }

    /// The hit rate with every cache so many times as large. Faults cost the same share of what is cached at every size.
    #[must_use]
    pub fn hit_rate(&self, factor: f64) -> f64 {
        // Most copies are those that a session left behind when it moved. A smaller cache evicts them sooner, so it has fewer.
        let copies = 1.0 + (self.copies - 1.0) * factor.min(1.0);
        self.hit_rate_with_same_copies(factor * self.copies / copies)
    }

    fn hit_rate_with_same_copies(&self, factor: f64) -> f64 {
        let Reuses { cached_tokens, unused_tokens, .. } = self.reuses;
        let used = 1.0 - unused_tokens as f64 / (cached_tokens + unused_tokens).max(1) as f64;
        self.reuses.held_share(self.fitted_tokens * factor) * used
    }

    #[must_use]
    pub fn doubts(&self) -> Vec<Doubt> {
        let mut doubts = Vec::new();
        if self.reuses.requests < REQUESTS_MIN {
            doubts.push(Doubt::FewRequests { requests: self.reuses.requests });
        }
        if self.error(1.0) > ERROR_MAX {
            doubts.push(Doubt::FarFromMeasured { predicted: self.hit_rate(1.0), measured: self.measured() });
        }
        doubts
    }

    fn measured(&self) -> f64 {
        self.reuses.cached_tokens as f64 / self.reuses.prompt_tokens as f64
    }

    fn error(&self, factor: f64) -> f64 {
        (self.hit_rate_with_same_copies(factor) - self.measured()).abs()
    }

    /// The factor nearest to 1 that explains the measured hit rate; 1 if none does.
    fn fit(&self) -> f64 {
        let error = |step: i32| self.error(FIT_STEP.powi(step)).max(FIT_ERROR);
        let best = FIT_STEPS.min_by(|a, b| error(*a).total_cmp(&error(*b)).then(a.abs().cmp(&b.abs())));
        best.filter(|step| error(*step) <= ERROR_MAX).map_or(1.0, |step| FIT_STEP.powi(step))
    }
}
