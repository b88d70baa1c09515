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
use millrace_control::history::{Diagnosis, Explanation, Found, History, Summary, Survey, Tally, Timeline};
use millrace_control::route::{CostModel, Decision, Speed};
use millrace_control::types::RequestSpec;
use millrace_telemetry::trace::unix_ms;
use millrace_types::ids::{Epoch, NodeId};
use millrace_types::message::{Evict, LossReport, Pooling, ShortLoad};
use parking_lot::Mutex;
use tokio::sync::Notify;

pub(super) use self::trace::Arrival;
use self::trace::{Recording, Row};
use crate::models::Checkpoints;
use crate::state::SharedCluster;
use crate::tenant::TenantId;

/// The caches of tokens and of block hashes each have this size, or a sixteenth of the memory if that is less.
const CACHE_BYTES_MAX: u64 = 2 << 30;
/// Summaries that wait for the other gateways, by the tokens of their prompts. Each counts for at least a thousand.
const UNSENT_TOKENS_MAX: u64 = 16 << 20;

#[derive(Debug)]
pub(crate) struct CacheLog {
    /// Locked after the cluster's state or a record, never before.
    pub(crate) history: Mutex<History>,
    pub(crate) tokens: TokenCache,
    hashes: HashCache,
    recording: Mutex<Recording>,
    totals: Mutex<BTreeMap<Account, Timeline<Tally>>>,
    /// By model.
    speeds: Mutex<BTreeMap<String, Speed>>,
    /// Milliseconds since 1970.
    pub(crate) started_ms: u64,
    unsent: Mutex<(Vec<Arc<Summary>>, u64)>,
    has_unsent: Notify,
    cluster: SharedCluster,
    checkpoints: Checkpoints,
    is_enabled: bool,
}

/// A model, and one of its tenants. `None` is all tenants, with deleted ones.
pub(crate) type Account = (String, Option<TenantId>);

/// A prompt that is on its way to its first token.
#[derive(Debug)]
pub(crate) struct Prompt {
    pub summary: Summary,
    pub survey: Survey,
    pub found: Found,
    /// Known from the first token on.
    pub short_loads: Vec<ShortLoad>,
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
    pub miss: Explanation,
    pub diagnosis: Option<Diagnosis>,
}

impl Default for CacheLog {
    fn default() -> Self {
        let memory_bytes = millrace_host::Limit::tightest().bytes;
        Self {
            history: Mutex::default(),
            tokens: TokenCache::new(CACHE_BYTES_MAX.min(memory_bytes / 16) as usize),
            hashes: HashCache::new(CACHE_BYTES_MAX.min(memory_bytes / 16) as usize),
            recording: Mutex::default(),
            totals: Mutex::default(),
            speeds: Mutex::default(),
            started_ms: unix_ms(Instant::now()),
            unsent: Mutex::default(),
            has_unsent: Notify::new(),
            cluster: SharedCluster::default(),
            checkpoints: Checkpoints::default(),
            is_enabled: true,
        }
    }
}

impl CacheLog {
    pub(crate) fn new(cluster: SharedCluster, checkpoints: Checkpoints, is_enabled: bool) -> Self {
        Self { cluster, checkpoints, is_enabled, ..Self::default() }
    }

    pub(crate) fn is_recording(&self) -> bool {
        self.recording.lock().is_on(Instant::now())
    }

    pub(super) fn record_rows(&self, rows: Vec<Row>) {
        for row in rows {
            self.recording.lock().push(Instant::now(), row);
        }
    }

    /// `None` without prefix caching, where no two requests share a block hash.
    pub(crate) fn hash_cache(&self) -> Option<HashCache> {
        self.is_enabled.then(|| self.hashes.clone())
    }

    /// `None` before the request's tenant has a key.
    pub(crate) fn prompt(&self, spec: &RequestSpec, model: &str, block_tokens: u16, survey: Survey) -> Option<Prompt> {
        let mut summary = Summary::of(spec, model, block_tokens, &survey)?;
        let mut found = Found {
            has_states: self.checkpoints.named(model).is_some_and(|files| files.has_states),
            bypasses_cache: spec.options.logits.prompt_logprobs.is_some()
                || spec.options.pooling.is_some_and(|pooling| pooling != Pooling::Last),
            ..Found::default()
        };
        if self.is_enabled {
            found.start = self.history.lock().start(unix_ms(Instant::now()), &summary);
            summary.find_anchors(spec, found.start);
        }
        Some(Prompt { summary, survey, found, short_loads: Vec::new() })
    }

    /// Changes nothing.
    pub(crate) fn explain(&self, Prompt { summary, survey, found, short_loads, .. }: &Prompt) -> Explanation {
        if !self.is_enabled {
            return Explanation::bypassed(summary.tokens);
        }
        self.history.lock().explain(summary, survey, *found, short_loads)
    }

    /// Explains a prompt that has been computed, counts it, and adds it to the history.
    pub(super) fn computed(&self, prompt: Prompt, outcome: &Outcome) -> Explained {
        let miss = self.explain(&prompt);
        let now = Instant::now();
        let Prompt { mut summary, survey, found, .. } = prompt;
        summary.note_outcome(unix_ms(now), &miss);
        let speed = self.measured_speed(&summary.model, outcome.decision.prefill_speed);
        let own = Tally::of(summary.tokens, &miss, outcome.tiers, speed);
        self.count(&summary.model, outcome.tenant, summary.at_ms, &own);
        if !self.is_enabled {
            return Explained { miss, diagnosis: None };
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
        Explained { miss, diagnosis }
    }

    /// Counts the prompt tokens that a later attempt has computed again.
    pub(super) fn recomputed(&self, model: &str, tenant: &TenantId, recomputed: &Explanation) {
        self.count(model, tenant, unix_ms(Instant::now()), &Tally::of_recomputed(recomputed));
    }

    fn count(&self, model: &str, tenant: &TenantId, at_ms: u64, tally: &Tally) {
        for tenant in [None, Some(tenant.clone())] {
            *self.totals.lock().entry((model.to_owned(), tenant)).or_default().at(at_ms) += tally;
        }
    }

    /// Waits for summaries that the other gateways do not have yet. Cancel-safe.
    pub(crate) async fn take_unsent(&self) -> Vec<Arc<Summary>> {
        self.has_unsent.notified().await;
        std::mem::take(&mut *self.unsent.lock()).0
    }

    /// The cluster has run before this process, so its nodes may have prompts that the history lacks.
    pub(crate) fn note_restart(&self) {
        *self.history.lock() = History::after_restart(self.started_ms);
    }

    pub(crate) fn lost(&self, process: (NodeId, Epoch), report: &LossReport) {
        self.history.lock().lost(unix_ms(Instant::now()), process, report);
    }

    pub(crate) fn deleted(&self, what: &Evict) {
        self.history.lock().deleted(unix_ms(Instant::now()), what);
    }

    /// The sums from `from_ms` on of the accounts that are wanted, each with the time at which it really begins.
    pub(crate) fn totals(&self, from_ms: u64, is_wanted: impl Fn(&Account) -> bool) -> Vec<(Account, (Tally, u64))> {
        let totals = self.totals.lock();
        let wanted = totals.iter().filter(|(account, _)| is_wanted(account));
        wanted.map(|(account, timeline)| (account.clone(), timeline.since(from_ms.max(self.started_ms)))).collect()
    }

    /// The last speed that a node of the model has measured. The router takes a default for one that has only just started.
    fn measured_speed(&self, model: &str, predicted: Speed) -> Option<Speed> {
        let mut speeds = self.speeds.lock();
        if predicted.prefill_ns_per_token != CostModel::default().prefill_ns_per_token {
            speeds.insert(model.to_owned(), predicted);
        }
        speeds.get(model).copied()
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
    pub(crate) fn describe(&self, miss: &Explanation) -> millrace_admin::misses::CacheMiss {
        miss::view(miss, &|node| self.node_name(node))
    }

    pub(crate) fn node_name(&self, node: NodeId) -> String {
        self.cluster.read().node(node).map_or_else(|| node.to_string(), |node| node.name.clone())
    }
}
