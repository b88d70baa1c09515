//! The recent requests of this gateway: where each ran and where its time went. `millctl requests`, the live page and the gateway's spans
//! all come from these records. They hold no text of a prompt or an answer, and are not replicated.
//!
//! `call` writes a record while its request runs, `spans` exports it at the end, `history` counts it, and `view` turns it into JSON.
//! `cache` explains its cache miss.

pub(crate) mod cache;
mod call;
mod history;
mod spans;
#[cfg(test)]
mod tests;
mod view;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use millrace_admin::health::{RequestTotals, TransferTotals};
use millrace_admin::tenants::Recent;
use millrace_api::adapters::Api;
use millrace_control::history::{Diagnosis, Explanation};
use millrace_control::place::Route;
use millrace_control::types::SessionHold;
use millrace_telemetry::trace::{Context, unix_ms};
use millrace_telemetry::vllm::Vllm;
use millrace_types::ids::{AttemptId, RequestId};
use millrace_types::message::{HandoverStats, PrefillStats};
use millrace_types::slo::Slo;
use parking_lot::Mutex;
use serde_json::{Value, json};

use self::cache::{CacheLog, Prompt};
pub(crate) use self::call::Call;
use self::history::History;
use crate::tenant::TenantId;

/// Records that are kept. At the bound the oldest finished one is forgotten; running requests have their own bounds.
pub(crate) const RECORDS_MAX: usize = 2048;
/// Attempts that the record of a finished request keeps. Its totals and its trace cover all of them.
const ATTEMPTS_KEPT_MAX: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct Journal {
    records: Mutex<VecDeque<Arc<Mutex<Record>>>>,
    /// Locked after a record, never before.
    history: Mutex<History>,
    /// By served model.
    vllm: Mutex<BTreeMap<String, Arc<Vllm>>>,
    pub(crate) cache: CacheLog,
    transfers: Mutex<TransferTotals>,
    /// Locked after a record, never before.
    ended: Mutex<RequestTotals>,
}

/// One HTTP request.
#[derive(Debug)]
pub(crate) struct Record {
    id: RequestId,
    api: Api,
    /// Of a route that generates no text.
    operation: Option<&'static str>,
    is_streamed: bool,
    trace: Context,
    parent: Option<Context>,
    pub(crate) tenant: TenantId,
    pub(crate) model: Option<String>,
    /// The name of its LoRA adapter.
    adapter: Option<String>,
    vllm: Option<Arc<Vllm>>,
    arrived: Instant,
    /// Includes validation, the chat template, and waiting for a thread.
    tokenize: Option<Range<Instant>>,
    /// Its wait for session admission, if it has one.
    hold: Option<SessionHold>,
    asked: Option<Asked>,
    /// Another gateway began the answer.
    resumed: bool,
    /// Emptied at the end.
    choices: Vec<Choice>,
    attempts: Vec<Attempt>,
    /// Disaggregated attempts without a KV transfer report, also those that `attempts` no longer has.
    unreported: Vec<AttemptId>,
    totals: Totals,
    /// Of the prompt that missed the most.
    pub(crate) miss: Option<Explanation>,
    /// The response whose prompt the client wants the first one compared with, and the result.
    compared: Option<u128>,
    diagnosis: Option<Diagnosis>,
    first_token: Option<Instant>,
    finish_reasons: Vec<&'static str>,
    /// A response other than an error has begun.
    answered: bool,
    /// The API's error code. Messages are not kept, because they may quote the request.
    error: Option<&'static str>,
    ended: Option<(Instant, &'static str)>,
}

#[derive(Clone, Copy, Debug)]
struct Asked {
    max_tokens: u32,
    temperature: f32,
    top_p: f32,
    slo: Option<Slo>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Totals {
    choices: u32,
    prompt_tokens: u32,
    cached_tokens: u32,
    /// Of the full blocks that prompts added to the cache.
    written_tokens: u32,
    output_tokens: u32,
    kv_bytes: u64,
    retries: u32,
    /// The number of gaps between two tokens, their sum and the longest.
    gaps: u32,
    gaps_us: u64,
    gap_max_us: u64,
}

#[derive(Debug)]
struct Choice {
    id: RequestId,
    /// Its prompt counts; further samples of a prompt do not.
    counted: bool,
    prompt_tokens: u32,
    output_tokens: u32,
    /// Since when it has been looking for nodes.
    unplaced: Instant,
    /// When its first and its latest token came.
    tokens: Option<Range<Instant>>,
    /// Its running attempt, in [`Record::attempts`].
    attempt: Option<usize>,
    /// Until its first token.
    prompt: Option<Box<Prompt>>,
    /// What its tenant's limit has been charged: the KV index's estimate, and then the node's count.
    charged_uncached_tokens: u32,
    /// A node has measured its engine time.
    is_measured: bool,
    /// From then on, while a trace is being recorded.
    sharing: Option<cache::Sharing>,
    over: bool,
}

/// One assignment to nodes. Instants are this gateway's; durations that nodes report are placed before the arrival of the report.
#[derive(Debug)]
struct Attempt {
    id: AttemptId,
    choice: usize,
    trace: Context,
    /// Includes waiting for a node with free capacity.
    route: Range<Instant>,
    prefill: String,
    decode: Option<String>,
    routed: Route,
    /// The prompt, and the tokens of earlier attempts.
    tokens: u32,
    block_tokens: u32,
    prefilled: Option<(Instant, PrefillStats)>,
    /// Cached tokens on the prefill node by tier, if any were loaded.
    tiers: Vec<(&'static str, u64)>,
    transferred: Option<(Instant, HandoverStats)>,
    /// What carried the pages of that KV transfer.
    transport: &'static str,
    /// The first sign that it decodes.
    decoding: Option<Instant>,
    output_tokens: u32,
    /// A failure that a node has reported, and that node.
    reported: Option<(&'static str, String)>,
    ended: Option<End>,
}

#[derive(Debug)]
struct End {
    at: Instant,
    /// `ok`, `cancelled`, `drained`, or the cause of a failure.
    outcome: &'static str,
    node: Option<String>,
}

impl Journal {
    pub(crate) fn new(cache: CacheLog) -> Self {
        Self { cache, ..Self::default() }
    }

    /// Maps the newest `limit` records that `wanted` accepts, newest first.
    pub(crate) fn newest<T>(&self, limit: usize, wanted: impl Fn(&Record) -> bool, map: impl Fn(&Record) -> T) -> Vec<T> {
        let records: Vec<_> = self.records.lock().iter().rev().cloned().collect();
        records.iter().map(|record| record.lock()).filter(|record| wanted(record)).take(limit).map(|record| map(&record)).collect()
    }

    /// The traffic of one tenant, or of all, in the last 15 minutes, with that of running requests.
    pub(crate) fn history(&self, tenant: Option<&TenantId>) -> Vec<Value> {
        let now_ms = unix_ms(Instant::now());
        let (mut sums, mut running) = (BTreeMap::new(), History::default());
        self.history.lock().sum_into(now_ms, tenant, &mut sums);
        let records: Vec<_> = self.records.lock().iter().cloned().collect();
        for record in records.iter().map(|record| record.lock()).filter(|record| record.ended.is_none()) {
            running.add(now_ms, &record);
        }
        running.sum_into(now_ms, tenant, &mut sums);
        sums.values().map(|bucket| json!(bucket)).collect()
    }

    /// The requests of each tenant that have ended in about the last minute.
    pub(crate) fn last_minute(&self) -> BTreeMap<String, Recent> {
        self.history.lock().last_minute(unix_ms(Instant::now()))
    }

    pub(crate) fn request_totals(&self) -> RequestTotals {
        let open = self.newest(usize::MAX, |record| record.ended.is_none(), |_| ()).len() as u64;
        RequestTotals { open, ..*self.ended.lock() }
    }

    /// Counts a listed request that has just ended.
    fn count_end(&self, now: Instant, record: &Record) {
        self.history.lock().add(unix_ms(now), record);
        let mut ended = self.ended.lock();
        ended.completed += u64::from(record.outcome() == "ok");
        ended.failed += u64::from(record.error.is_some());
    }

    pub(crate) fn transfer_totals(&self) -> TransferTotals {
        *self.transfers.lock()
    }

    /// Adds a KV transfer to the record of its request, which may have ended. O(newer records).
    pub(crate) fn transferred(&self, now: Instant, stats: &HandoverStats, transport: &'static str) {
        self.transfers.lock().add(stats.bytes, stats.exposed_us);
        let records = self.records.lock();
        let mut newest = records.iter().rev().map(|record| record.lock());
        let Some(mut record) = newest.find(|record| record.unreported.contains(&stats.attempt)) else { return };
        record.unreported.retain(|attempt| *attempt != stats.attempt);
        record.totals.kv_bytes += stats.bytes;
        if record.ended.is_some() {
            self.history.lock().add_transfer(unix_ms(now), &record.tenant, stats.bytes);
        }
        let Some(attempt) = record.attempts.iter_mut().find(|attempt| attempt.id == stats.attempt) else { return };
        // The transfer was over by the decode node's first token, however late the report is.
        attempt.transferred = Some((attempt.decoding.unwrap_or(now), stats.clone()));
        attempt.transport = transport;
        if attempt.ended.is_none() {
            attempt.decoding.get_or_insert(now);
        }
    }

    pub(crate) fn vllm(&self, model: &str, block_tokens: u16) -> Arc<Vllm> {
        self.vllm.lock().entry(model.to_owned()).or_insert_with(|| Arc::new(Vllm::new(model, block_tokens))).clone()
    }

    fn add(&self, record: Arc<Mutex<Record>>) {
        let mut records = self.records.lock();
        while records.len() >= RECORDS_MAX {
            let Some(finished) = records.iter().position(|record| record.lock().ended.is_some()) else { break };
            records.remove(finished);
        }
        records.push_back(record);
    }
}

impl Record {
    /// Whether `id` is its answer's id or its trace id.
    pub(crate) fn has_id(&self, id: u128) -> bool {
        self.id.0 == id || self.trace.trace_id() == id.into()
    }

    /// Whether its answer's id ends in these eight hexadecimal digits, which `millctl requests list` shows.
    pub(crate) fn has_short_id(&self, id: u32) -> bool {
        self.id.0 as u32 == id
    }

    fn request_id(&self) -> String {
        self.operation.map_or_else(|| self.api.request_id(self.id.0), |operation| format!("{operation}-{:032x}", self.id.0))
    }

    /// `running`, `ok`, `cancelled`, or an error code.
    pub(crate) fn outcome(&self) -> &'static str {
        self.ended.map_or("running", |(_, outcome)| outcome)
    }

    /// Whether it failed or was retried, here or after losing another gateway.
    pub(crate) fn is_troubled(&self) -> bool {
        self.error.is_some() || self.totals.retries > 0 || self.resumed || self.was_abandoned()
    }

    /// Whether its client left while it waited for session admission.
    pub(crate) fn was_abandoned(&self) -> bool {
        self.outcome() == "cancelled" && self.hold.as_ref().is_some_and(SessionHold::is_held)
    }

    /// Its choices that run on no node now.
    pub(crate) fn unplaced(&self) -> impl Iterator<Item = RequestId> {
        self.choices.iter().filter(|choice| choice.attempt.is_none() && !choice.over).map(|choice| choice.id)
    }

    /// Whether it has met its SLO. `None` if it has none, or its client left while it still could.
    fn has_met_slo(&self) -> Option<bool> {
        let slo = self.asked?.slo?;
        let ttft_us = self.first_token.map_or_else(|| self.total_us(), |at| self.offset_us(at));
        let tpot_us = self.totals.gaps_us.checked_div(self.totals.gaps.into()).unwrap_or(0);
        let is_on_time = self.error.is_none() && ttft_us <= slo.ttft_us && tpot_us <= slo.tpot_us;
        (!is_on_time || self.first_token.is_some()).then_some(is_on_time)
    }

    /// When it waited for session admission.
    fn admission_wait(&self) -> Option<Range<Instant>> {
        self.hold.as_ref()?.times(self.ended.map_or_else(Instant::now, |(at, _)| at))
    }

    /// Its duration so far, in microseconds.
    pub(crate) fn total_us(&self) -> u64 {
        self.offset_us(self.ended.map_or_else(Instant::now, |(at, _)| at))
    }

    fn offset_us(&self, at: Instant) -> u64 {
        at.saturating_duration_since(self.arrived).as_micros() as u64
    }
}
