//! The records of inference requests. Times are microseconds from a request's arrival.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::misses::CacheMiss;
use crate::routes::Placement;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestsQuery {
    /// A response id, its last eight digits, a trace id, or a client's `X-Request-Id`. The records then have phases and attempts.
    pub id: Option<String>,
    pub tenant: Option<String>,
    /// Which tenant of that name. The gateway that is asked tells the others, which may not have applied its creation yet.
    pub owner: Option<u64>,
    pub model: Option<String>,
    pub limit: Option<usize>,
    /// Only those that arrived from this time on, and before that one. Both are milliseconds since 1970.
    pub since_ms: Option<u64>,
    pub until_ms: Option<u64>,
    /// Only those that the gateways have in memory, so that no disk is waited for.
    pub recent: bool,
    /// Only those that failed, were retried or missed their SLO.
    pub troubled: bool,
    /// Only those that took at least so long.
    pub slower_than_us: u64,
    /// Only of the gateway that is asked.
    pub here: bool,
    /// Also the tenant's traffic: of the last 15 minutes, or with `since_ms` and `until_ms` of that period.
    pub history: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestList {
    /// The gateways that did not answer.
    pub missing: Vec<String>,
    /// Oldest first.
    pub requests: Vec<RequestRecord>,
    /// The times in the period for which records are missing.
    pub gaps: Vec<Gap>,
    /// Each gateway's buckets, which only the script of `/ui` reads.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history: Option<Vec<Value>>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestRecord {
    pub id: String,
    pub trace_id: String,
    /// The client's `X-Request-Id`.
    pub client_request_id: Option<String>,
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
    /// The nodes that only its other attempts have run on.
    pub earlier_nodes: Vec<String>,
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
    /// Its waits at the gateway so far, the longest first.
    pub waits: Vec<Waited>,
    /// What its client was told, if it was refused for a limit or for lack of capacity.
    pub refusal: Option<String>,
    pub slo_ttft_us: Option<u64>,
    pub slo_tpot_us: Option<u64>,
    /// `None` without an SLO, and while it can still meet it.
    pub met_slo: Option<bool>,
    /// What took the most time, if it was late or the cluster had no capacity for it.
    pub bottleneck: Option<String>,
    /// The other requests on its nodes while it was open, by node and tenant. Only for an operator's query with an id.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub neighbors: Option<Vec<Neighbor>>,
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

/// The time that a request has waited for one reason.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Waited {
    pub reason: String,
    /// The last node that it waited for.
    pub node: Option<String>,
    pub duration_us: u64,
}

/// The requests of one tenant on one node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Neighbor {
    pub node: String,
    pub tenant: String,
    pub requests: u64,
    /// What the node computed for them in all, also before and after the time in question.
    pub uncached_tokens: u64,
    pub output_tokens: u64,
}

/// A time for which a gateway has lost records, or could not search them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Gap {
    pub gateway: String,
    pub since_ms: u64,
    pub until_ms: u64,
    /// `None` if the number is not known, or not shown to a tenant.
    pub records: Option<u64>,
    pub cause: String,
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
