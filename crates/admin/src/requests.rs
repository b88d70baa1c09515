//! Recent inference requests. Times are microseconds from a request's arrival.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::misses::CacheMiss;
use crate::routes::Placement;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestsQuery {
    /// A response id, its last eight digits, or a trace id. The records then have phases and attempts.
    pub id: Option<String>,
    pub tenant: Option<String>,
    /// Which tenant of that name. The gateway that is asked tells the others, which may not have applied its creation yet.
    pub owner: Option<u64>,
    pub model: Option<String>,
    pub limit: Option<usize>,
    /// Only those that failed or were retried.
    pub troubled: bool,
    /// Only those that took at least so long.
    pub slower_than_us: u64,
    /// Only of the gateway that is asked.
    pub here: bool,
    /// Also the tenant's traffic of the last 15 minutes.
    pub history: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestList {
    /// The gateways that did not answer.
    pub missing: Vec<String>,
    /// Oldest first.
    pub requests: Vec<RequestRecord>,
    /// Each gateway's buckets, which only the script of `/ui` reads.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history: Option<Vec<Value>>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestRecord {
    pub id: String,
    pub trace_id: String,
    /// Its arrival, since 1970.
    pub at_ms: u64,
    pub tenant: String,
    pub model: Option<String>,
    pub adapter: Option<String>,
    /// `running`, `ok`, or why it ended otherwise.
    pub outcome: String,
    /// Whether it began at another gateway.
    pub resumed: bool,
    /// The nodes of its last attempt.
    pub prefill: Option<String>,
    pub decode: Option<String>,
    pub route_fallback: Option<String>,
    pub choices: u32,
    pub prompt_tokens: u32,
    pub cached_tokens: u32,
    pub miss_cause: Option<String>,
    pub output_tokens: u32,
    pub kv_bytes: u64,
    pub transfers: Vec<Transfer>,
    pub retries: u32,
    pub admission_wait_us: Option<u64>,
    pub ttft_us: Option<u64>,
    pub itl_us: Option<u64>,
    pub itl_max_us: Option<u64>,
    pub total_us: u64,
    pub gateway: String,
    pub waiting_for: Option<WaitingFor>,
    /// Only for a query with an id, as the next two.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub phases: Option<Vec<Phase>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attempts: Option<Vec<Attempt>>,
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "crate::fields::present")]
    pub cache_miss: Option<Option<CacheMiss>>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Transfer {
    pub from: String,
    pub to: String,
    pub bytes: u64,
    pub at_us: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct WaitingFor {
    pub reason: String,
    pub node: Option<String>,
}

/// A bar of the waterfall.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Phase {
    pub name: String,
    /// `None` for a phase of the gateway.
    pub node: Option<String>,
    pub start_us: u64,
    pub duration_us: u64,
    pub choice: Option<usize>,
    pub attempt: Option<u16>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Attempt {
    pub choice: usize,
    pub attempt: u16,
    pub prefill: String,
    pub decode: String,
    pub input_tokens: u32,
    pub output_tokens: u32,
    pub cached: Vec<CacheHit>,
    pub transfer: Option<AttemptTransfer>,
    pub outcome: String,
    /// The node that is blamed for the outcome.
    pub outcome_node: Option<String>,
    pub routing: Placement,
}

/// Tokens that were not computed on the prefill node, or not sent to the decode node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CacheHit {
    pub node: String,
    pub tier: String,
    pub tokens: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct AttemptTransfer {
    pub bytes: u64,
    pub blocks: u32,
    pub transfer_us: u64,
    /// The part that prefill did not hide.
    pub exposed_us: u64,
    pub transport: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Lifted {
    pub id: String,
    pub lifted: bool,
    /// The gateways that did not answer, and may still refuse the request.
    pub missing: Vec<String>,
}
