//! What a node tells coordinators about itself beside its load. It is not replicated.

use alloc::string::String;
use alloc::vec::Vec;

use rkyv::{Archive, Deserialize, Serialize};

/// Each field is an optional entry on the wire.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeDetails {
    /// `None` for a node of one rank.
    pub ranks: Option<Ranks>,
    /// `None` for a node on CPUs.
    pub gpu: Option<GpuDetails>,
    /// The adapters of its `--lora-modules`.
    pub adapters: Vec<super::Adapter>,
    /// The adapters that it has in memory, or is loading.
    pub cached_adapters: Vec<super::AdapterDigest>,
    /// The adapters that its requests use.
    pub adapter_load: super::AdapterLoad,
}

/// A node's GPU, and what its check at startup found.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct GpuDetails {
    /// The driver's name for the first rank's device.
    pub name: String,
    /// The fast paths that are on.
    pub fast_paths: Vec<String>,
    /// Each fast path that failed the check and is off, with the reason.
    pub failed: Vec<(String, String)>,
}

/// How a node's model is split.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Ranks {
    /// Ranks of each stage.
    pub tensor: u16,
    /// Stages.
    pub pipeline: u16,
    /// Whether the ranks of a stage hold whole experts.
    pub expert: bool,
    /// Hosts that the ranks are on.
    pub hosts: u16,
}
