//! What the nodes have cached, and what operators do to it.

use serde::{Deserialize, Serialize};

use crate::misses::CacheMiss;
use crate::prompt::{ApiRefusal, Prompt};
use crate::sessions::WorkingSet;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub enum CacheRequest {
    /// [`Pinned`](crate::pins::Pinned).
    Pin {
        #[serde(flatten)]
        prompt: Prompt,
        label: Option<String>,
        ttl_s: Option<u64>,
    },
    /// [`Unpinned`](crate::pins::Unpinned).
    Unpin { pin: u64 },
    /// [`PinList`](crate::pins::PinList).
    Pins { model: Option<String> },
    /// The blocks of a prompt, of the tenant of an empty prompt, or all. [`Evicted`].
    Evict {
        #[serde(flatten)]
        prompt: Prompt,
        #[serde(default)]
        all: bool,
        node: Option<String>,
        #[serde(default)]
        dry_run: bool,
    },
    /// [`Verification`].
    Verify { model: Option<String>, node: Option<String> },
    /// [`TopPrefixes`].
    TopPrefixes {
        model: Option<String>,
        limit: Option<usize>,
        /// Only what the gateway that is asked has seen.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        own: bool,
    },
}

/// What the KV index holds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CacheStat {
    /// Distinct blocks.
    pub blocks: usize,
    /// The index's entries, one for each copy of a block.
    pub holders: usize,
    pub holders_max: usize,
    /// The last log entry in it.
    pub applied: u64,
    pub drift: Drift,
    pub replicas: Agreement,
    pub hits: Hits,
    pub sessions: Vec<WorkingSet>,
    pub nodes: Vec<NodeCache>,
}

/// How often the index has differed from a node's own list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Drift {
    pub found: u64,
    pub repaired: u64,
}

/// The comparison of the replicas' states.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Agreement {
    pub agreed: u64,
    pub differing: Vec<Differing>,
}

/// A replica whose state differs from the majority's after a log entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Differing {
    pub replica: u64,
    pub entry: u64,
}

/// Cached prompt tokens by their source, since the nodes started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Hits {
    pub memory: u64,
    pub disk: u64,
    pub shared: u64,
    pub peer: u64,
    /// The part of `shared` that the decode node read and forwarded.
    pub forwarded: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeCache {
    pub name: String,
    pub model: String,
    pub blocks: u64,
    /// The number of its last cache report.
    pub seq: u64,
    pub digest: String,
    /// The blocks that the full index has not taken.
    pub refused: u64,
    pub hits: Hits,
    pub retained_blocks: u64,
    pub served_blocks: u64,
    pub disk: Option<Tier>,
    pub shared: Option<Tier>,
    pub storage_faults: Vec<StorageFault>,
}

impl NodeCache {
    /// Its storage tiers, each with its name and its hit tokens.
    pub fn tiers(&self) -> impl Iterator<Item = (&'static str, &Tier, u64)> {
        let all = [("disk", &self.disk, self.hits.disk), ("shared", &self.shared, self.hits.shared)];
        all.into_iter().filter_map(|(name, tier, hit_tokens)| Some((name, tier.as_ref()?, hit_tokens)))
    }
}

/// One storage tier of a node. Counters run from the start of its process.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Tier {
    pub up: bool,
    /// Why it is down.
    pub error: Option<String>,
    pub blocks: u64,
    pub bytes: u64,
    pub bytes_max: u64,
    pub retained_blocks: u64,
    pub queued_read_bytes: u64,
    pub read_bytes_per_s: u64,
    pub read_bytes: u64,
    pub written_bytes: u64,
    pub dropped_blocks: u64,
    pub damaged_blocks: u64,
    pub errors: u64,
    /// Only in a [`CacheStat`]; null until it is measured.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "crate::fields::present")]
    pub drive_writes_per_day: Option<Option<f64>>,
}

/// A file or a drive that has lost blocks.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StorageFault {
    pub tier: String,
    pub kind: String,
    pub path: String,
    pub error: Option<String>,
    pub blocks: u64,
    pub age_s: u32,
}

/// How much of a prompt each node has.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Lookup {
    pub prompt_tokens: usize,
    pub block_tokens: usize,
    pub blocks: usize,
    pub nodes: Vec<CachedPrefix>,
    /// Only for an HTTP body, as the next two.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cache_miss: Option<CacheMiss>,
    /// The API that has read the body.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub api: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "crate::fields::present")]
    pub refused: Option<Option<ApiRefusal>>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CachedPrefix {
    pub name: String,
    pub cached_blocks: u32,
    pub cached_tokens: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Evicted {
    pub dry_run: bool,
    /// The blocks of all nodes together.
    pub dropped: u64,
    pub nodes: Vec<NodeEviction>,
    /// Why the log does not keep the eviction for the nodes that missed it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub not_recorded: Option<String>,
}

/// One node's counts of blocks, or why it has given none.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeEviction {
    pub name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dropped: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kept: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pinned: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Verification {
    pub clean: bool,
    pub nodes: Vec<NodeVerification>,
}

/// One node's findings, or why it has given none.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeVerification {
    pub name: String,
    pub clean: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Whether the KV index has the block hashes that the node has.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub names: Option<Comparison>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub blocks: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sound: Option<u32>,
    /// The blocks whose checksum was taken for the first time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recorded: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub busy: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub damaged: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub damaged_names: Option<Vec<String>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Comparison {
    Equal,
    Differ,
    /// The two never stood still together.
    #[default]
    Moving,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TopPrefixes {
    /// The gateways whose requests are counted.
    pub gateways: usize,
    pub prefixes: Vec<Prefix>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Prefix {
    /// The hash of its last block.
    pub prefix: String,
    pub model: String,
    pub tenant: String,
    pub blocks: u32,
    pub tokens: u64,
    pub count: u64,
    /// How much too high the count may be.
    pub error: u64,
    /// The nodes that have it.
    pub holders: Vec<String>,
}
