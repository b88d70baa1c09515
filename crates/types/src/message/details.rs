//! What a node tells coordinators about itself beside its load. It is not replicated.

use alloc::string::String;
use alloc::vec::Vec;

use rkyv::{Archive, Deserialize, Serialize};

/// Each field is an optional entry on the wire.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeDetails {
    /// `None` for a node of one rank.
    pub ranks: Option<Ranks>,
    /// `Some` if it sends its model to nodes that lack it: the Hugging Face id with the commit, or else an empty string.
    pub offers_model: Option<String>,
    /// `None` for a node on CPUs.
    pub gpu: Option<GpuDetails>,
    /// The adapters of its `--lora-modules`.
    pub adapters: Vec<super::Adapter>,
    /// The adapters that it has in memory, or is loading.
    pub cached_adapters: Vec<super::AdapterDigest>,
    /// The adapters that its requests use.
    pub adapter_load: super::AdapterLoad,
    /// `None` only in the default, which stands for a node that has not described itself yet.
    pub capabilities: Option<Capabilities>,
    /// The adapters whose last load failed, oldest first.
    pub adapter_failures: Vec<AdapterFailure>,
    /// `None` unless it is a rank of a data-parallel group.
    pub data_parallel: Option<DataParallel>,
    /// Its `--zone`; empty for none.
    pub zone: String,
    /// The shortest round trip between the node and the receiver of this frame.
    pub rtt_us: u64,
    /// What it has sent to other nodes since the last frame that had any. Unlike the other fields, these are not repeated.
    pub paths: Vec<super::PathSample>,
    /// How long its engine has made no progress, in whole seconds; 0 unless that is far longer than its step should take.
    pub engine_stalled_s: u32,
    /// `Some` if it computes sequences that are larger than its GPU's pool.
    pub kv_offload: Option<crate::device::KvOffload>,
    /// What makes it slower than its hardware allows, each with its cure, for `millctl doctor`.
    pub warnings: Vec<(String, String)>,
    /// Its model has sliding windows or recurrent layers, so that it uses [`Options::breakpoints`](super::Options::breakpoints).
    pub keeps_states: bool,
    /// The steps of its last minute of work, by which gateways compare it with other nodes.
    pub recent_steps: Vec<super::RecentStep>,
    /// The pixels of the largest image that it encodes; 0 for the model's own limit.
    pub image_pixels_max: u64,
    /// If its KV pool cuts the context: the flags that would lengthen it, each entry by itself.
    pub context_flags: Vec<String>,
    /// See [`crate::engine::EngineInfo::tokenizer_content`].
    pub tokenizer_content: Option<[u8; 32]>,
    /// See [`crate::engine::EngineInfo::sampling_defaults`].
    pub sampling_defaults: String,
    /// The nodes to which its newest link sends KV through shared memory, and not over QUIC.
    pub shared_memory_peers: Vec<String>,
    /// See [`crate::engine::EngineInfo::tokenizer_parts`].
    pub tokenizer_parts: Option<[u8; 32]>,
    /// `None` if its engine has no adapters, so that it needs no list of them.
    pub adapter_copies: Option<super::CopyReport>,
    /// The tenants that have the most KV in its storage tiers.
    pub stored_kv: Vec<StoredKv>,
    /// Its process has stood still lately, so a link that it lost says nothing about the network.
    pub has_stalled: bool,
    /// The compute threads, CPUs and NUMA nodes of its ranks, in words.
    pub cpu_placement: String,
    /// Its `--rollout`; empty for none.
    pub rollout: String,
}

/// One tenant's KV in the storage tiers of one node.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoredKv {
    pub owner: crate::identity::Owner,
    pub disk_bytes: u64,
    /// What the node's last sweep found, whichever node wrote it.
    pub shared_bytes: u64,
}

/// A node's place in a data-parallel group, whose ranks share the routed experts and step together.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DataParallel {
    /// The same on all ranks of the group, and new at each start.
    pub group: u64,
    /// Below `size`.
    pub rank: u16,
    /// Ranks of the group.
    pub size: u16,
    /// Of the model's weights on the node's first device.
    pub weight_bytes: u64,
    /// Of the routed experts among them.
    pub expert_bytes: u64,
    /// Recent tokens of the device with the busiest experts, in thousandths of the mean; 0 until there are any.
    pub imbalance_permille: u32,
}

/// Which requests a node can serve. Nodes of one fingerprint may differ in this.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capabilities {
    /// It has the model's vision encoder.
    pub images: bool,
    /// Its `--max-lora-rank`; 0 if its engine has no adapters.
    pub max_lora_rank: u32,
    /// Its `--max-model-len`, or the model's.
    pub max_model_len: u32,
    /// The longest sequence that it computes: `max_model_len`, or less if its KV pool is smaller.
    pub context_tokens: u32,
}

/// An adapter that a node could not load.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct AdapterFailure {
    /// Which.
    pub adapter: super::Adapter,
    /// Its rank, if the node could read that. Gateways learn it from here.
    pub rank: Option<u32>,
    /// For operators; it may contain paths.
    pub reason: String,
    /// Gateways send the node no request for the adapter while this is set.
    pub is_recent: bool,
}

impl AdapterFailure {
    /// A failure that has just happened.
    #[must_use]
    pub const fn new(adapter: super::Adapter, rank: Option<u32>, reason: String) -> Self {
        Self { adapter, rank, reason, is_recent: true }
    }
}

/// A node's GPU, and what its check at startup found.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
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
