//! Tenants, their limits and their API keys. The operator's tool makes a key, and only its digest travels.

use serde::{Deserialize, Serialize};

use crate::cache::NodeEviction;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub enum TenantRequest {
    /// [`TenantList`].
    List,
    /// [`Tenant`], as for the next two.
    Show { name: String },
    Create {
        name: String,
        /// The digest of its first API key, in hexadecimal.
        api_key: Option<String>,
        /// Leaves `auth.required` as it is, although this is the first tenant.
        #[serde(default)]
        allow_unauthenticated: bool,
        #[serde(flatten)]
        limits: Limits,
    },
    Set {
        name: String,
        #[serde(flatten)]
        limits: Limits,
    },
    /// [`KeyRotated`].
    RotateKey {
        name: String,
        api_key: String,
        /// Keeps the other keys.
        #[serde(default)]
        keep: bool,
    },
    /// [`KeyList`].
    Keys { name: String },
    /// `api_key` is the start of the key's digest, in hexadecimal. [`KeyRevoked`].
    RevokeKey { name: String, api_key: String },
    /// [`TenantDeleted`].
    Delete { name: String },
    /// Removes the conversations that have been unused for so long, and counts the rest. [`StoredResponses`].
    Responses { name: String, unused_for_s: Option<u64> },
}

/// The limits to change. 0 is no limit, or the default of the nodes or the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Limits {
    pub running_max: Option<u32>,
    pub prompt_tokens_per_minute: Option<u64>,
    pub uncached_tokens_per_minute: Option<u64>,
    pub limit_scope: Option<LimitScope>,
    pub answer_tokens_max: Option<u32>,
    pub kv_quota_bytes: Option<u64>,
    /// The levels by which its requests may overtake those of other tenants.
    pub priority_grant: Option<u64>,
    pub weight: Option<u64>,
    pub service_tier: Option<ServiceTier>,
    pub slo_ttft_ms: Option<u64>,
    pub slo_tpot_ms: Option<u64>,
}

/// Whether a tenant's rate limits hold at each gateway or for all together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LimitScope {
    #[default]
    Gateway,
    Cluster,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServiceTier {
    #[default]
    Default,
    Flex,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TenantList {
    pub tenants: Vec<Tenant>,
    /// Whether requests without a key are refused.
    pub auth_required: bool,
}

/// A tenant with its [`Limits`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Tenant {
    pub name: String,
    /// The first digits of their digests.
    pub api_keys: Vec<String>,
    pub running_max: u32,
    pub prompt_tokens_per_minute: u64,
    pub uncached_tokens_per_minute: u64,
    pub limit_scope: LimitScope,
    pub answer_tokens_max: u32,
    pub kv_quota_bytes: u64,
    pub priority_grant: u64,
    pub weight: u64,
    pub service_tier: ServiceTier,
    pub slo_ttft_ms: u64,
    pub slo_tpot_ms: u64,
    /// Only for `Show`; null without a response store.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "crate::fields::present")]
    pub stored_responses: Option<Option<StoredBytes>>,
    /// For `Create`: this is the first tenant, so requests need a key from now on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub auth_required_turned_on: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoredBytes {
    pub bytes: u64,
    pub quota_bytes: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoredResponses {
    pub name: String,
    pub responses: u64,
    pub bytes: u64,
    pub removed: u64,
    pub quota_bytes: u64,
    pub ttl_s: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TenantDeleted {
    pub name: String,
    pub deleted: bool,
    /// Its cached blocks, as in [`Evicted`](crate::cache::Evicted).
    pub dropped: u64,
    pub nodes: Vec<NodeEviction>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub not_recorded: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyList {
    pub name: String,
    pub keys: Vec<Key>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Key {
    pub digest: String,
    /// A day in UTC.
    pub last_used: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyRotated {
    pub name: String,
    /// The first digits of the new key's digest.
    pub api_key: String,
    pub kept: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyRevoked {
    pub name: String,
    /// The first digits of the key's digest.
    pub revoked: String,
    pub keys_left: usize,
}

/// What one tenant uses now, at one gateway or at all.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TenantShare {
    pub name: String,
    pub weight: u32,
    /// Its engine time in about the last 10 s. Each gateway knows that of all gateways.
    pub engine_us: u64,
    pub running: u64,
    pub waiting: u64,
    pub last_minute: Recent,
}

/// Sums over one tenant's requests that have ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Recent {
    /// Those that got a first token, with the sums of their TTFT and their prompts.
    pub first_tokens: u64,
    pub first_token_us: u64,
    pub prompt_tokens: u64,
    pub cached_tokens: u64,
    /// Those that had an SLO, and those that met it.
    pub with_slo: u64,
    pub met_slo: u64,
}

impl Recent {
    pub const fn add(&mut self, other: &Self) {
        self.first_tokens += other.first_tokens;
        self.first_token_us += other.first_token_us;
        self.prompt_tokens += other.prompt_tokens;
        self.cached_tokens += other.cached_tokens;
        self.with_slo += other.with_slo;
        self.met_slo += other.met_slo;
    }
}
