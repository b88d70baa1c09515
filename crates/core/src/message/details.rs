//! What a node tells coordinators about itself beside its load. It is not replicated.

use alloc::vec::Vec;

use rkyv::{Archive, Deserialize, Serialize};

/// Each field is an optional entry on the wire.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeDetails {
    /// `None` for a node of one rank.
    pub ranks: Option<Ranks>,
    /// The adapters of its `--lora-modules`.
    pub adapters: Vec<super::Adapter>,
    /// The adapters that it has in memory, or is loading.
    pub cached_adapters: Vec<super::AdapterDigest>,
    /// The adapters that its requests use.
    pub adapter_load: super::AdapterLoad,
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
