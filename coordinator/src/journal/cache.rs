//! What the prefix cache did for this gateway's requests, and the history of prompts that explains a miss.
//!
//! `miss` describes one, and `trace` records traffic. The rules are in `millrace_control::history`.

pub(crate) mod miss;
mod trace;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use millrace_checkpoint::TokenCache;
use millrace_control::hash_cache::HashCache;
use millrace_control::history::{Cause, Diagnosis, Found, History, Miss, Summary, Survey};
use millrace_control::models::Models;
use millrace_control::types::RequestSpec;
use millrace_core::cluster::{Cluster, Command, Entry};
use millrace_core::message::{Hits, Pooling, Tier};
use millrace_core::route::Decision;
use millrace_net::telemetry::trace::unix_ms;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

pub(crate) use self::trace::{Recording, Row, Sharing};
use crate::models::Checkpoints;
use crate::state::SharedCluster;
use crate::tenant::TenantId;

/// The token cache has this size, or a sixteenth of the memory if that is less.
const TOKEN_CACHE_BYTES_MAX: u64 = 256 << 20;
/// The cache of block hashes has this size, or a thirty-second of the memory if that is less.
const HASH_CACHE_BYTES_MAX: u64 = 128 << 20;
/// Summaries that wait for the other gateways, by the tokens of their prompts. Each counts for at least a thousand.
const UNSENT_TOKENS_MAX: u64 = 16 << 20;

#[derive(Debug)]
pub(crate) struct CacheLog {
    /// Locked after the cluster's state or a record, never before.
    pub(crate) history: Mutex<History>,
    pub(crate) tokens: TokenCache,
    hashes: HashCache,
    pub(crate) recording: Mutex<Recording>,
    /// By model and tenant. `None` is all tenants, with deleted ones.
    totals: Mutex<BTreeMap<(String, Option<TenantId>), Totals>>,
    unsent: Mutex<(Vec<Arc<Summary>>, u64)>,
    has_unsent: Notify,
    cluster: SharedCluster,
    /// The models that have recurrent layers or sliding windows.
    with_states: BTreeSet<String>,
    is_enabled: bool,
}

/// Sums over prompts.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Totals {
    pub requests: u64,
    pub prompt_tokens: u64,
    /// By tier.
    pub hit_tokens: BTreeMap<String, u64>,
    /// By tier: what the router predicts that the hits would have taken to compute.
    pub saved_prefill_us: BTreeMap<String, u64>,
    /// By cause.
    pub missed_tokens: BTreeMap<String, u64>,
}

/// A prompt that is on its way to its first token.
#[derive(Debug)]
pub(crate) struct Prompt {
    pub summary: Summary,
    pub survey: Survey,
    pub found: Found,
}

/// What the first token has shown of a [`Prompt`].
pub(super) struct Outcome<'a> {
    pub tenant: &'a TenantId,
    pub decision: &'a Decision,
    /// Empty if all hits were in memory.
    pub tiers: &'a [(&'static str, u64)],
    pub compared: Option<u128>,
}

pub(super) struct Explained {
    pub miss: Miss,
    pub diagnosis: Option<Diagnosis>,
    /// `None` unless a trace is being recorded.
    pub sharing: Option<Sharing>,
}

impl Default for CacheLog {
    fn default() -> Self {
        let memory_bytes = millrace_memory::Limit::tightest().bytes;
        Self {
            history: Mutex::default(),
            tokens: TokenCache::new(TOKEN_CACHE_BYTES_MAX.min(memory_bytes / 16) as usize),
            hashes: HashCache::new(HASH_CACHE_BYTES_MAX.min(memory_bytes / 32) as usize),
            recording: Mutex::default(),
            totals: Mutex::default(),
            unsent: Mutex::default(),
            has_unsent: Notify::new(),
            cluster: SharedCluster::default(),
            with_states: BTreeSet::new(),
            is_enabled: true,
        }
    }
}

impl CacheLog {
    pub(crate) fn new(cluster: SharedCluster, models: &Models, checkpoints: &Checkpoints, is_enabled: bool) -> Self {
        let with_states = models.iter().filter(|served| {
            let spec = checkpoints[served.name()].spec();
            !spec.placement.recurrent_layers.is_empty() || spec.kv_windows(served.declared.layout).is_some()
        });
        Self { cluster, with_states: with_states.map(|served| served.name().to_owned()).collect(), is_enabled, ..Self::default() }
    }

    /// `None` without prefix caching, where no two requests share a block hash.
    pub(crate) fn hash_cache(&self) -> Option<HashCache> {
        self.is_enabled.then(|| self.hashes.clone())
    }

    /// `None` before the request's tenant has a key.
    pub(crate) fn prompt(&self, spec: &RequestSpec, model: &str, block_tokens: u16, survey: Survey) -> Option<Prompt> {
        let (summary, mut found) = (Summary::of(spec, model, block_tokens, &survey)?, Found::default());
        found.has_states = self.with_states.contains(model);
        found.bypasses_cache =
            spec.options.logits.prompt_logprobs.is_some() || spec.options.pooling.is_some_and(|pooling| pooling != Pooling::Last);
        Some(Prompt { summary, survey, found })
    }

    /// Changes nothing.
    pub(crate) fn explain(&self, Prompt { summary, survey, found }: &Prompt) -> Miss {
        if self.is_enabled {
            return self.history.lock().explain(summary, survey, *found);
        }
        let mut miss = Miss::default();
        miss.tokens[Cause::Bypassed as usize] = summary.tokens;
        miss
    }

    /// Explains a prompt that has been computed, counts it, and adds it to the history.
    pub(super) fn computed(&self, prompt: Prompt, outcome: &Outcome) -> Explained {
        let miss = self.explain(&prompt);
        let is_recording = self.recording.lock().is_on(Instant::now());
        let sharing = is_recording.then(|| Sharing::of(&prompt));
        let Prompt { mut summary, survey, found } = prompt;
        (summary.at_ms, summary.reusable_tokens) = (unix_ms(Instant::now()), miss.reusable_tokens);
        let own = Totals::of(summary.tokens, found.cached_tokens, &miss, outcome);
        for tenant in [None, Some(outcome.tenant.clone())] {
            self.totals.lock().entry((summary.model.clone(), tenant)).or_default().add(&own);
        }
        if !self.is_enabled {
            return Explained { miss, diagnosis: None, sharing };
        }
        let (summary, mut history) = (Arc::new(summary), self.history.lock());
        let diagnosis = outcome.compared.map(|id| history.diagnose(&summary, &survey, found.cached_tokens, id));
        history.add(summary.clone());
        drop(history);
        let (unsent, unsent_tokens) = &mut *self.unsent.lock();
        if *unsent_tokens < UNSENT_TOKENS_MAX {
            *unsent_tokens += u64::from(summary.tokens).max(1000);
            unsent.push(summary);
            self.has_unsent.notify_one();
        }
        Explained { miss, diagnosis, sharing }
    }

    /// Waits for summaries that the other gateways do not have yet. Cancel-safe.
    pub(crate) async fn take_unsent(&self) -> Vec<Arc<Summary>> {
        self.has_unsent.notified().await;
        std::mem::take(&mut *self.unsent.lock()).0
    }

    /// Notes the evictions in an entry of the log, which `cluster` has not applied yet.
    pub(crate) fn before_entry(&self, cluster: &Cluster, entry: &Entry) {
        let Entry::Command(Command::Deltas(deltas)) = entry else { return };
        let now_ms = unix_ms(Instant::now());
        for delta in deltas {
            let mut history = self.history.lock();
            for block in delta.ops.iter().filter(|op| op.tier().is_none()).map(|op| op.block()) {
                let tier = || {
                    cluster
                        .holders()
                        .tiers_of(block)
                        .into_iter()
                        .find(|(node, _)| *node == delta.node)
                        .map_or(Tier::Device, |(_, tier)| tier)
                };
                history.evicted(now_ms, delta.node, block, tier);
            }
        }
    }

    /// The totals of each model, with those of each of its tenants.
    pub(crate) fn totals(&self) -> BTreeMap<(String, Option<TenantId>), Totals> {
        self.totals.lock().clone()
    }

    pub(crate) fn forget_deleted_tenants(&self) {
        let owners: BTreeSet<u64> = self.cluster.read().policy().tenants().map(|(_, tenant)| tenant.key.owner().0).collect();
        self.history.lock().retain_tenants(|owner| owners.contains(&owner));
        self.tokens.retain_tenants(|owner| owners.contains(&owner));
        self.hashes.retain_tenants(|owner| owners.contains(&owner));
        self.totals
            .lock()
            .retain(|(_, tenant), _| tenant.as_ref().and_then(|tenant| tenant.owner).is_none_or(|owner| owners.contains(&owner.0)));
    }

    /// [`miss::view`] with the names that nodes have now.
    pub(crate) fn describe(&self, miss: &Miss) -> serde_json::Value {
        miss::view(miss, &|node| self.cluster.read().node(node).map_or_else(|| node.to_string(), |node| node.name.clone()))
    }
}

impl Totals {
    /// With every tier and cause, so that their series begin at 0.
    pub(crate) fn zero() -> Self {
        let tiers: BTreeMap<_, _> = Hits::default().by_tier().into_iter().map(|(tier, _)| (tier.to_owned(), 0)).collect();
        let missed_tokens = Cause::ALL.into_iter().map(|cause| (cause.as_str().to_owned(), 0)).collect();
        Self { hit_tokens: tiers.clone(), saved_prefill_us: tiers, missed_tokens, ..Self::default() }
    }

    fn of(tokens: u32, cached_tokens: u32, miss: &Miss, outcome: &Outcome) -> Self {
        let (tokens, cached, speed) = (u64::from(tokens), u64::from(cached_tokens), &outcome.decision.prefill_speed);
        let saved_us = speed.prompt_us(0, tokens).saturating_sub(speed.prompt_us(cached, tokens));
        let (mut totals, mut left) = (Self { requests: 1, prompt_tokens: tokens, ..Self::default() }, cached);
        for (tier, hits) in outcome.tiers.iter().copied().filter(|(tier, _)| *tier != "memory").chain([("memory", cached)]) {
            let hits = hits.min(left);
            left -= hits;
            totals.hit_tokens.insert(tier.to_owned(), hits);
            totals.saved_prefill_us.insert(tier.to_owned(), saved_us.saturating_mul(hits) / cached.max(1));
        }
        totals.missed_tokens =
            Cause::ALL.into_iter().zip(miss.tokens).map(|(cause, tokens)| (cause.as_str().to_owned(), tokens.into())).collect();
        totals
    }

    pub(crate) fn add(&mut self, other: &Self) {
        self.requests += other.requests;
        self.prompt_tokens += other.prompt_tokens;
        for (sums, parts) in [
            (&mut self.hit_tokens, &other.hit_tokens),
            (&mut self.saved_prefill_us, &other.saved_prefill_us),
            (&mut self.missed_tokens, &other.missed_tokens),
        ] {
            parts.iter().for_each(|(name, part)| *sums.entry(name.clone()).or_default() += part);
        }
    }
}
