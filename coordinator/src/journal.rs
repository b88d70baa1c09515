//! The requests of this gateway: where each ran and where its time went. `millctl requests`, the live page, recorded traces and the
//! gateway's spans all come from these records. They hold no text of a prompt or an answer, and are not replicated.
//!
//! `call` writes a record while its request runs. At the end `verdict` judges it, `spans` exports it, `charts` and `misses` count it,
//! and `archive` keeps it on disk. `search` finds it again, `view` turns it into JSON, and `cache` explains its cache miss.

pub(crate) mod archive;
pub(crate) mod cache;
mod call;
mod charts;
mod misses;
pub(crate) mod search;
mod spans;
#[cfg(test)]
mod tests;
mod verdict;
mod view;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use millrace_admin::health::{RequestTotals, SloMisses, TransferTotals};
use millrace_admin::tenants::Recent;
use millrace_api::adapters::Api;
use millrace_control::history::{Diagnosis, Explanation};
use millrace_control::place::Route;
use millrace_control::types::SessionHold;
use millrace_control::wait_log::WaitLog;
use millrace_telemetry::trace::{Context, unix_ms};
use millrace_telemetry::vllm::Vllm;
use millrace_types::ids::{AttemptId, RequestId};
use millrace_types::message::{HandoverStats, PrefillStats};
use millrace_types::slo::Slo;
use parking_lot::Mutex;
use serde_json::{Value, json};

use self::archive::Archive;
use self::cache::{Arrival, CacheLog, Prompt};
pub(crate) use self::call::Call;
use self::charts::Charts;
pub(crate) use self::charts::bucket_ms;
use self::misses::{MissKind, Misses};
use crate::tenant::TenantId;

/// Records that are kept in memory. At the bound the oldest finished one is forgotten; running requests have their own bounds.
pub(crate) const RECORDS_MAX: usize = 2048;
/// Attempts that the record of a finished request keeps. Its totals and its trace cover all of them.
const ATTEMPTS_KEPT_MAX: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct Journal {
    records: Mutex<VecDeque<Arc<Mutex<Record>>>>,
    /// Locked after a record, never before.
    charts: Mutex<Charts>,
    misses: Mutex<Misses>,
    /// Set once the replica's directory exists, unless the history is off.
    pub(crate) archive: OnceLock<Archive>,
    /// The newest [`Record::at_us`].
    last_arrival_us: Mutex<u64>,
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
    /// Its arrival in microseconds since 1970, which no other record of this gateway has.
    at_us: u64,
    /// The client's `X-Request-Id`.
    client_id: Option<String>,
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
    /// The waits of its first choice.
    wait_log: WaitLog,
    asked: Option<Asked>,
    is_flex: bool,
    /// Its prompts, while a trace is being recorded.
    arrivals: Vec<Arrival>,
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
    /// The API's error code, and the message of a refusal. Other messages are not kept, because they may quote the request.
    error: Option<&'static str>,
    refusal: Option<String>,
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
    /// What the attempt with its first token found.
    cached_tokens: u32,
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
    pub(crate) fn recent_charts(&self, tenant: Option<&TenantId>) -> Vec<Value> {
        let now_ms = unix_ms(Instant::now());
        let mut running = Charts::default();
        for (tenant, point) in self.newest(usize::MAX, Record::is_open, |record| (record.tenant.clone(), record.point())) {
            running.add(&tenant, &point);
        }
        running.forget_old(now_ms);

        let mut sums = BTreeMap::new();
        running.sum_into(tenant, &mut sums);
        let mut ended = self.charts.lock();
        ended.forget_old(now_ms);
        ended.sum_into(tenant, &mut sums);
        sums.values().map(|bucket| json!(bucket)).collect()
    }

    /// The requests of each tenant that have ended in about the last minute.
    pub(crate) fn last_minute(&self) -> BTreeMap<String, Recent> {
        self.charts.lock().last_minute(unix_ms(Instant::now()))
    }

    pub(crate) fn recent_misses(&self) -> Vec<SloMisses> {
        self.misses.lock().recent(unix_ms(Instant::now()))
    }

    /// The requests that were refused or late since the start.
    pub(crate) fn miss_totals(&self) -> BTreeMap<MissKind, u64> {
        self.misses.lock().totals.clone()
    }

    pub(crate) fn request_totals(&self) -> RequestTotals {
        let open = self.newest(usize::MAX, Record::is_open, |_| ()).len() as u64;
        RequestTotals { open, ..*self.ended.lock() }
    }

    /// Counts a listed request that has just ended.
    fn count_end(&self, now: Instant, record: &Record) {
        let mut charts = self.charts.lock();
        charts.add(&record.tenant, &record.point());
        charts.forget_old(unix_ms(now));
        drop(charts);

        self.misses.lock().add(unix_ms(now), record);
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
            self.charts.lock().add_transfer(unix_ms(now), &record.tenant, stats.bytes);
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

    /// The time of a new record. Two that arrive in one microsecond get the next ones, unless the clock was set back.
    fn arrival_us(&self, arrived: Instant) -> u64 {
        const STEP_BACK_MIN_US: u64 = 1_000_000;
        let now_us = unix_ms(arrived) * 1000;
        let mut last_us = self.last_arrival_us.lock();
        *last_us = if (now_us..now_us + STEP_BACK_MIN_US).contains(&*last_us) { *last_us + 1 } else { now_us };
        *last_us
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
    const fn is_open(&self) -> bool {
        self.ended.is_none()
    }

    fn request_id(&self) -> String {
        self.operation.map_or_else(|| self.api.request_id(self.id.0), |operation| format!("{operation}-{:032x}", self.id.0))
    }

    /// `running`, `ok`, `cancelled`, or an error code.
    pub(crate) fn outcome(&self) -> &'static str {
        self.ended.map_or("running", |(_, outcome)| outcome)
    }

    /// Whether it failed, was late, or was retried, here or after losing another gateway.
    pub(crate) fn is_troubled(&self) -> bool {
        self.error.is_some() || self.totals.retries > 0 || self.resumed || self.was_abandoned() || self.is_late()
    }

    /// Whether its client left while it waited for session admission.
    pub(crate) fn was_abandoned(&self) -> bool {
        self.outcome() == "cancelled" && self.hold.as_ref().is_some_and(SessionHold::is_held)
    }

    /// Its choices that run on no node now.
    pub(crate) fn unplaced(&self) -> impl Iterator<Item = RequestId> {
        self.choices.iter().filter(|choice| choice.attempt.is_none() && !choice.over).map(|choice| choice.id)
    }

    /// `None` also if another gateway has sent the first token.
    fn ttft_us(&self) -> Option<u64> {
        self.first_token.filter(|_| !self.resumed).map(|at| self.offset_us(at))
    }

    fn itl_us(&self) -> Option<u64> {
        self.totals.gaps_us.checked_div(self.totals.gaps.into())
    }

    /// Its end, or the present.
    fn end(&self) -> Instant {
        self.ended.map_or_else(Instant::now, |(at, _)| at)
    }

    /// When it waited for session admission.
    fn admission_wait(&self) -> Option<Range<Instant>> {
        self.hold.as_ref()?.times(self.end())
    }

    /// Its duration so far, in microseconds.
    pub(crate) fn total_us(&self) -> u64 {
        self.offset_us(self.end())
    }

    fn offset_us(&self, at: Instant) -> u64 {
        at.saturating_duration_since(self.arrived).as_micros() as u64
    }
}
