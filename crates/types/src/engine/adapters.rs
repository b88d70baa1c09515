//! An engine's cache of LoRA adapters. The scheduler decides what it holds, and the node's driver loads beside the steps.

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::message::{Adapter, AdapterDigest};

/// Does [`AdapterJob`]s beside the engine's thread. A job's eviction must end before any later job's load begins.
pub trait AdapterLoader: Send + Sync {
    /// Frees an adapter's memory.
    fn evict(&self, digest: AdapterDigest);

    /// Reads an adapter, for as long as that takes. Loads of different adapters may overlap. The error is for operators.
    fn load(&self, adapter: &Adapter) -> Result<(), String>;

    /// An adapter's rank, if its files can be read. Asked after a load has failed.
    fn rank(&self, _adapter: &Adapter) -> Option<usize> {
        None
    }
}

/// What an engine that computes with adapters offers.
#[derive(Clone)]
pub struct AdapterCache {
    /// Most adapters in memory, and so in one step.
    pub capacity: usize,
    /// Adapters of a higher rank fail to load.
    pub rank_max: usize,
    /// The adapters that the operator gave this node.
    pub declared: Vec<Adapter>,
    /// Changes what is in memory.
    pub loader: Arc<dyn AdapterLoader>,
}

impl AdapterCache {
    /// An empty cache.
    #[must_use]
    pub const fn new(capacity: usize, declared: Vec<Adapter>, loader: Arc<dyn AdapterLoader>) -> Self {
        Self { capacity, rank_max: usize::MAX, declared, loader }
    }
}

/// Brings one adapter into memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdapterJob {
    /// Dropped first, also if the load fails. No step uses it.
    pub evict: Option<AdapterDigest>,
    /// What to load.
    pub load: Adapter,
}

impl AdapterJob {
    /// Loads `load` in place of `evict`.
    #[must_use]
    pub const fn new(load: Adapter, evict: Option<AdapterDigest>) -> Self {
        Self { evict, load }
    }
}
