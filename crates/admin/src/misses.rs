//! Why a prompt missed the cache. API responses show the same object.

use serde::{Deserialize, Serialize};

use crate::Ordered;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CacheMiss {
    /// The largest avoidable cause.
    pub cause: String,
    /// The missed tokens by cause.
    pub tokens: Ordered<u64>,
    pub reasons: Vec<MissReason>,
    pub changed: Option<PromptChange>,
    pub evicted: Option<Eviction>,
    /// The node that had the blocks, and that the router did not choose.
    pub passed_over: Option<String>,
    /// Sentences that every client can show.
    pub explanation: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MissReason {
    pub cause: String,
    pub tokens: u32,
    pub node: Option<String>,
    pub tier: Option<String>,
    pub at_ms: Option<u64>,
    pub read_bytes_per_s: Option<u64>,
}

/// Where a prompt leaves an earlier one.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PromptChange {
    pub part: String,
    /// The index of the message that changed.
    pub message: Option<u32>,
    pub reordered: bool,
    pub same_tokens: u32,
    pub would_hit_tokens: u32,
    pub earlier_tokens: u32,
    pub earlier_at_ms: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Eviction {
    pub at_ms: Option<u64>,
    pub node: Option<String>,
    pub tier: Option<String>,
}
