//! What a replica says of itself and of what its gateway has noticed. The verdicts are `millctl doctor`'s.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::models::{Model, ModelId};
use crate::requests::Gap;
use crate::sessions::Sessions;
use crate::tenants::TenantShare;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Health {
    /// The version of its program.
    pub version: String,
    pub protocol: Option<String>,
    /// Its wall clock, since 1970.
    pub wall_ms: u64,
    /// The last log entry that it knows to be committed.
    pub committed: u64,
    /// The id of the replica that it follows.
    pub leader: Option<u64>,
    /// Its log's disk is full, so it learns nothing new.
    pub disk_full: bool,
    /// Why its log has stopped.
    pub failure: Option<String>,
    pub snapshot_index: u64,
    pub frames_refused: u64,
    pub sends_dropped: u64,
    pub log_delays: LogDelays,
    /// The first of `models`.
    pub model: ModelId,
    pub models: Vec<Model>,
    /// The requests that its gateway runs.
    pub requests: usize,
    /// How many of them need each node, by name.
    pub needed: BTreeMap<String, u32>,
    pub sessions: Vec<Sessions>,
    pub tenants: Vec<TenantShare>,
    pub waits: Vec<Wait>,
    pub slo_misses: Vec<SloMisses>,
    /// The last gap in its request history, if that is recent.
    pub history_gap: Option<Gap>,
    pub traffic: Figures,
    pub http_requests: RequestTotals,
    pub kv_transfers: TransferTotals,
    pub refusals: Vec<Refusal>,
    pub quarantined: Vec<Quarantined>,
    pub troubles: Vec<Trouble>,
    pub failed_pairs: Vec<FailedPair>,
    pub response_store: Option<ResponseStore>,
    pub shortages: Vec<Shortage>,
    /// How often its process has stalled lately, if that was often.
    pub frequent_stalls: Option<usize>,
    pub has_stalled: bool,
    pub stalled_nodes: Vec<String>,
    pub auth_required: bool,
    /// Its `--route`.
    pub route: String,
    /// The epoch of each node that it can send requests to, by name.
    pub usable_nodes: BTreeMap<String, u64>,
    /// The same for the nodes whose stored blocks are not in its KV index yet.
    pub indexing_nodes: BTreeMap<String, u64>,
    /// Why its gateway takes no requests.
    pub not_ready: Option<String>,
}

impl Health {
    /// Every replica that answers has a version.
    pub(crate) const fn is_empty(&self) -> bool {
        self.version.is_empty()
    }
}

/// The delays of a replica's log in the last minute.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LogDelays {
    pub slow_syncs: usize,
    pub longest_sync_ms: u64,
    pub is_sync_hung: bool,
    pub elections: usize,
}

/// The requests of one model that wait at a gateway for the same reason. The flex tier is left out, since it has asked to wait.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Wait {
    pub model: String,
    pub reason: String,
    pub requests: u64,
    pub oldest_us: u64,
}

/// How one tenant's requests for one model have ended in the last [`SloMisses::WINDOW_MINUTES`]. The flex tier is left out.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SloMisses {
    pub model: String,
    pub tenant: String,
    pub requests: u64,
    /// Those that the cluster had no capacity for, and those that were served too late for their SLO.
    pub refused: u64,
    pub late: u64,
    /// Both of them, by [`RequestRecord::bottleneck`](crate::requests::RequestRecord::bottleneck).
    pub bottlenecks: BTreeMap<String, u64>,
}

impl SloMisses {
    pub const WINDOW_MINUTES: u64 = 5;

    pub const fn missed(&self) -> u64 {
        self.refused + self.late
    }

    pub fn add(&mut self, other: &Self) {
        self.requests += other.requests;
        self.refused += other.refused;
        self.late += other.late;
        for (bottleneck, count) in &other.bottlenecks {
            *self.bottlenecks.entry(bottleneck.clone()).or_default() += count;
        }
    }
}

/// A peer that a replica has refused.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Refusal {
    pub name: String,
    pub reason: String,
    /// The time since the last refusal.
    pub ago_ms: u64,
    pub times: u64,
}

/// A request that is refused because nodes died under it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Quarantined {
    /// The id of the response that was stopped.
    pub request: String,
    pub tenant: String,
    pub model: String,
    pub nodes: Vec<String>,
    pub left_ms: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ResponseStore {
    pub fault: Option<StoreFault>,
    pub tenants_at_quota: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreFault {
    /// Such as `full`, `hanging` or `not_deleting`.
    pub state: String,
    pub error: String,
}

/// What one gateway has served since it started. Whoever wants rates asks twice and divides.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Figures {
    /// Answers that reached their end.
    pub ended: u64,
    /// Requests that were refused or whose answer failed.
    pub failed: u64,
    /// Tokens of the prompts of `ended`.
    pub prompt_tokens: u64,
    pub cached_tokens: u64,
    pub output_tokens: u64,
    /// The first tokens among the output, and the sum of their TTFT.
    pub first_tokens: u64,
    pub first_token_us: u64,
}

impl Figures {
    /// The sum of two gateways' figures.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        self.each(other, u64::saturating_add)
    }

    /// What happened between `before` and these. A gateway that started anew in between counts from 0.
    #[must_use]
    pub fn since(self, before: Self) -> Self {
        self.each(before, |now, before| now.checked_sub(before).unwrap_or(now))
    }

    fn each(self, other: Self, op: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            ended: op(self.ended, other.ended),
            failed: op(self.failed, other.failed),
            prompt_tokens: op(self.prompt_tokens, other.prompt_tokens),
            cached_tokens: op(self.cached_tokens, other.cached_tokens),
            output_tokens: op(self.output_tokens, other.output_tokens),
            first_tokens: op(self.first_tokens, other.first_tokens),
            first_token_us: op(self.first_token_us, other.first_token_us),
        }
    }
}

/// The HTTP requests since the gateway's start. One with several inputs or choices counts once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestTotals {
    pub open: u64,
    pub completed: u64,
    pub failed: u64,
}

/// The KV transfers since the gateway's start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TransferTotals {
    pub count: u64,
    pub bytes: u64,
    /// The time that prefill did not hide.
    pub exposed_us: u64,
}

impl TransferTotals {
    /// Counts one transfer.
    pub const fn add(&mut self, bytes: u64, exposed_us: u64) {
        self.count += 1;
        self.bytes = self.bytes.saturating_add(bytes);
        self.exposed_us = self.exposed_us.saturating_add(exposed_us);
    }
}

/// Something that an operator should look at.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Trouble {
    /// A step has made no progress for far longer than it should take.
    EngineStalled { node: String, seconds: u32 },
    /// A decode step, or a thousand prompt tokens, take many times as long as on similar nodes.
    EngineSlow { node: String, phase: String, took_us: u64, expected_us: u64 },
    /// Its KV transfers to several sound nodes fail.
    CannotSend { node: String, receivers: Vec<String> },
    /// The fastest node would miss `setting` with nothing else to do.
    SloUnmeetable { model: String, setting: String, limit_us: u64, least_us: u64 },
    /// Recent requests waited for KV from other nodes for this share of their time, and this long on average.
    LinkBound { model: String, percent: u32, wait_us: u64 },
    /// Recent requests waited likewise for KV from disks or shared storage.
    StorageBound { model: String, percent: u32, wait_us: u64 },
}

/// Two live nodes between which KV has lately failed to move.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedPair {
    /// The node that dials: the sender of a KV transfer, or the asker of a fetch.
    pub from: String,
    pub to: String,
    #[serde(flatten)]
    pub fault: PairFault,
    /// The time since the last failure.
    pub age_ms: u64,
}

/// What is wrong between two nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "fault", rename_all = "snake_case")]
pub enum PairFault {
    /// A KV transfer, a fetch or a probe failed.
    Unreachable,
    /// A fetch was given up, because computing was faster.
    Slow { bytes_per_s: u64 },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Shortage {
    pub resource: Resource,
    /// `None` for this process.
    pub proxy: Option<IpAddr>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Resource {
    Cpu,
    Memory,
}
