//! The nodes, as one replica and the gateways that answer it see them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::cache::Tier;
use crate::models::ModelId;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Node {
    pub id: u32,
    pub name: String,
    /// The role of its certificate: `prefill` or `decode`.
    pub kind: String,
    /// The role that it has now.
    pub role: String,
    pub role_pinned: bool,
    pub role_changes: u64,
    /// The time since its last change of role.
    pub role_changed_ms: Option<u64>,
    pub epoch: u64,
    pub state: NodeState,
    /// Whether the replica that answers may send it new requests.
    pub usable: bool,
    /// The gateways that answer and may not.
    pub unusable_at: Vec<String>,
    pub revoked: bool,
    pub pid: u32,
    /// Where its QUIC endpoint listens.
    pub address: String,
    pub zone: Option<String>,
    pub model: ModelId,
    /// The name under which clients reach its model.
    pub serves: String,
    pub capabilities: Option<Capabilities>,
    /// `None` for a node of one rank.
    pub ranks: Option<Ranks>,
    pub data_parallel: Option<DataParallel>,
    /// `None` for a node on CPUs.
    pub gpu: Option<Gpu>,
    pub kv_offload: bool,
    /// The flags that would lengthen its context, if its KV pool cuts that.
    pub context_flags: Vec<String>,
    /// The nodes to which it sends KV through shared memory.
    pub shared_memory_peers: Vec<String>,
    pub cpu_placement: String,
    pub warnings: Vec<Warning>,
    pub adapter_failures: Vec<AdapterFailure>,
    /// The adapters whose files it has found nowhere.
    pub missing_adapters: Vec<String>,
    pub blocks: Blocks,
    /// Its storage tiers by name: `disk` and `shared`.
    pub tiers: BTreeMap<String, Tier>,
    /// Sequences, by its own word.
    pub running: u32,
    pub waiting: u32,
    /// Prompt tokens that wait or are being computed.
    pub queued_tokens: u64,
    /// Since its process began.
    pub preemptions: u64,
    /// 0 while that is not known.
    pub resident_bytes_max: u64,
    /// The time since its last heartbeat.
    pub last_heard_ms: Option<u64>,
    /// The requests that need it, of all gateways that answer.
    pub requests: u64,
    pub requests_by: BTreeMap<String, u64>,
    pub drain: Option<DrainStatus>,
    /// How often it has lost its lease and joined again in the last minute.
    pub recent_rejoins: usize,
}

impl Node {
    /// Whether it should be there.
    pub const fn is_alive(&self) -> bool {
        !matches!(self.state, NodeState::Dead | NodeState::Left)
    }

    /// Whether it takes no requests, although it has not left on purpose.
    pub fn is_missing(&self) -> bool {
        !self.usable && self.state != NodeState::Left
    }

    /// Those of `nodes` that are in its data-parallel group, by rank.
    pub fn group<'a>(&self, nodes: &'a [Self]) -> Vec<&'a Self> {
        let names = self.data_parallel.iter().flat_map(|group| &group.nodes);
        names.filter_map(|name| nodes.iter().find(|other| other.name == *name)).collect()
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    #[default]
    Up,
    Cordoned,
    Draining,
    Dead,
    Left,
}

impl NodeState {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Cordoned => "cordoned",
            Self::Draining => "draining",
            Self::Dead => "dead",
            Self::Left => "left",
        }
    }
}

/// A node's KV pool. The optional counts are `None` while nothing is heard of the node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Blocks {
    pub total: u64,
    pub free: Option<u64>,
    /// Cached, and free on demand.
    pub evictable: Option<u64>,
    pub pinned: Option<u64>,
    pub in_use: Option<u64>,
    /// Its blocks in the KV index.
    pub cached: u64,
}

/// Which requests a node can serve.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Capabilities {
    pub images: bool,
    pub max_lora_rank: u32,
    pub max_model_len: u32,
    /// `max_model_len`, or less if its KV pool is smaller.
    pub context_tokens: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Ranks {
    pub tensor_parallel_size: u16,
    pub pipeline_parallel_size: u16,
    pub expert_parallel: bool,
    pub hosts: u16,
}

/// A node's place in a data-parallel group.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DataParallel {
    pub rank: u16,
    pub size: u16,
    /// The names of the ranks that have joined, in order.
    pub nodes: Vec<String>,
    pub weight_bytes: u64,
    pub expert_bytes: u64,
    /// The recent tokens of the device with the busiest experts, over the mean.
    pub expert_imbalance: Option<f64>,
    /// The nodes that `nodes` names. Only `millctl nodes show` fills them in.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ranks: Vec<Node>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Gpu {
    pub name: String,
    pub fast_paths: Vec<String>,
    pub failed_fast_paths: Vec<FailedFastPath>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FailedFastPath {
    pub name: String,
    pub reason: String,
}

/// Something that makes a node slower than its hardware allows.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Warning {
    pub warning: String,
    pub cure: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct AdapterFailure {
    pub name: String,
    pub rank: Option<u32>,
    pub reason: String,
}

/// How far a draining node has passed its prefixes on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DrainStatus {
    /// Whether nothing more will move.
    pub done: bool,
    pub moved_prefixes: u64,
    pub moved_tokens: u64,
    pub left_prefixes: u64,
    pub left_tokens: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeChanged {
    pub node: String,
    /// What the node is after the change, in words.
    pub state: String,
    /// After a revocation, the replicas that do not report it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unconfirmed: Option<Vec<String>>,
}
