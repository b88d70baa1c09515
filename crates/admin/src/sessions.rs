//! Agent sessions: each model's working set against its limit, and the turns that wait or were refused.

use serde::{Deserialize, Serialize};

/// The working set of one model. Nodes report it, so it is the same at every gateway.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct WorkingSet {
    pub model: String,
    /// The sessions in the cluster.
    pub active: u64,
    pub working_set_tokens: u64,
    /// `None` until nodes have reported their caches.
    pub limit_tokens: Option<u64>,
    pub capacity_tokens: u64,
}

/// The sessions of one model, at one gateway or at all.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Sessions {
    #[serde(flatten)]
    pub working_set: WorkingSet,
    /// The turns that wait now.
    pub waiting: u64,
    /// The new sessions that got 429, since the gateways started.
    pub refused: u64,
    pub last_refused_ago_ms: Option<u64>,
    /// The turns whose client left while they waited, since the gateways started.
    pub abandoned: u64,
    pub last_abandoned_ago_ms: Option<u64>,
}
