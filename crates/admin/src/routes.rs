//! Where a prompt would go and why, and what the last decisions were and became.

use serde::{Deserialize, Serialize};

use crate::models::Pools;
use crate::prompt::ApiRefusal;

/// The router's choice, and the plans that it passed over.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Placement {
    pub prefill: String,
    /// `None` for an aggregated request.
    pub decode: Option<String>,
    pub prefill_cached_blocks: u32,
    pub decode_cached_blocks: u32,
    pub cost: Cost,
    pub reason: String,
    /// Why it runs aggregated under `--route split`.
    pub fallback: Option<String>,
    pub alternatives: Vec<Alternative>,
}

impl Placement {
    /// Whether no node was chosen.
    pub const fn is_empty(&self) -> bool {
        self.prefill.is_empty()
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Alternative {
    pub prefill: String,
    pub decode: Option<String>,
    pub total_us: u64,
    pub cost: Cost,
}

/// A plan's predicted cost. The terms from `queue_us` to `spread_us` add up to the total.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Cost {
    pub total_us: u64,
    pub queue_us: u64,
    pub prefill_us: u64,
    /// The part of the KV transfer that prefill does not hide.
    pub tail_us: u64,
    /// The wait for the decode node's capacity.
    pub wait_us: u64,
    pub decode_us: u64,
    /// The delay to other requests.
    pub harm_us: u64,
    pub slo_us: u64,
    /// The credit for replicating a hot prefix, so at most 0.
    pub spread_us: i64,
    pub ttft_us: u64,
    pub tpot_us: u64,
}

/// A prefix that is asked for often.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct HotPrefix {
    pub blocks: u32,
    pub requests: u32,
}

/// Where a prompt would go.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Explanation {
    #[serde(flatten)]
    pub placement: Placement,
    pub prompt_tokens: usize,
    pub hot: Option<HotPrefix>,
    pub gateway: String,
    /// `None` if the prefill node reports no tiers.
    pub reads: Option<Reads>,
    pub roles: Roles,
    pub nodes: Vec<NodeVerdict>,
    /// The API that has read an HTTP body. Absent for a plain prompt, as the next.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub api: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "crate::fields::present")]
    pub refused: Option<Option<ApiRefusal>>,
}

/// Where the prefill node would get cached blocks.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Reads {
    pub memory_blocks: u32,
    pub disk_blocks: u32,
    pub peer_blocks: u32,
    pub peer: Option<String>,
    pub load_us: u64,
    pub recompute_us: u64,
    /// Who reads shared storage: `prefill`, `decode` or `both`.
    pub shared_path: Option<String>,
    pub decode_percent: Option<u8>,
    pub prefill_queued_bytes: u64,
    pub decode_queued_bytes: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Roles {
    pub pools: Pools,
    /// The nodes that are not in their preferred role.
    pub changed: Vec<NodeRole>,
}

/// As the same fields of a [`Node`](crate::nodes::Node).
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeRole {
    pub name: String,
    pub kind: String,
    pub role: String,
    pub role_pinned: bool,
    pub role_changes: u64,
    pub role_changed_ms: Option<u64>,
}

/// A node of the model, and the filter that rules it out.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeVerdict {
    pub name: String,
    pub cached_blocks: u32,
    pub filter: Option<String>,
    pub reason: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DecisionsQuery {
    /// Only what changed after this time, since 1970. With the last response's `until`, a poll sees each change.
    pub since: Option<u64>,
    /// The newest so many.
    pub limit: Option<usize>,
    /// The id of a request or of its response.
    pub request: Option<String>,
    pub model: Option<String>,
    /// Only of the gateway that is asked.
    pub here: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Decisions {
    pub until: u64,
    /// The gateways that did not answer.
    pub missing: Vec<String>,
    /// Oldest first.
    pub decisions: Vec<Decision>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Decision {
    /// Empty if the request was refused.
    #[serde(flatten, skip_serializing_if = "Placement::is_empty")]
    pub placement: Placement,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refused: Option<String>,
    /// Its number at its gateway.
    pub no: u64,
    pub gateway: String,
    pub at_ms: u64,
    pub changed_ms: u64,
    pub request: String,
    pub attempt: u16,
    pub prompt_tokens: u32,
    pub max_new: u32,
    pub hot: Option<HotPrefix>,
    pub observed: Observed,
    pub model: String,
}

/// What became of an attempt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Observed {
    /// `None` while it runs.
    pub outcome: Option<Outcome>,
    /// The leading tokens that the prefill node found cached.
    pub cached_tokens: Option<u32>,
    /// From the assignment's arrival there to its first step.
    pub queue_us: Option<u64>,
    /// From the first step to the first token.
    pub compute_us: Option<u64>,
    /// From the decision to the first token at the gateway.
    pub ttft_us: Option<u64>,
    /// The blocks that the decode node had.
    pub had_blocks: Option<u32>,
    /// The part of the KV transfer that prefill did not hide.
    pub exposed_us: Option<u64>,
    /// The mean time between the tokens after the second.
    pub tpot_us: Option<u64>,
    pub tokens: u32,
}

/// How an attempt ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// With its last token.
    #[default]
    Done,
    /// A node gave up on it.
    Failed,
    /// A node of it was lost or too slow: another attempt took over.
    Moved,
    /// The client left, or the gateway gave up.
    Dropped,
}
