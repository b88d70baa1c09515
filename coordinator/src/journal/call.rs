//! Writes the record of one HTTP request. Its handler and the tasks of its choices share a [`Call`]; the last to drop it ends the record.

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use axum::http::StatusCode;
use millrace_api::adapters::Api;
use millrace_api::error::ApiError;
use millrace_api::request_id;
use millrace_cluster::cluster::usage::{Account, Quantity};
use millrace_control::history::{Diagnosis, Explanation};
use millrace_control::models::Served;
use millrace_control::place::Placement;
use millrace_control::request::RequestState;
use millrace_control::types::{FailureKind, NodeEvent, Output, RequestSpec};
use millrace_control::wait_log::WaitLog;
use millrace_telemetry as telemetry;
use millrace_telemetry::trace::Context;
use millrace_types::ids::{AttemptId, NodeId, RequestId};
use millrace_types::message::{Finish, PrefillStats, ScoredToken};
use parking_lot::Mutex;

use super::cache::{Arrival, Outcome};
use super::search::client_id;
use super::{ATTEMPTS_KEPT_MAX, Asked, Attempt, Choice, End, Journal, Record, Totals};
use crate::accounting::{Accounting, Bill};
use crate::tenant::TenantId;

const REFUSAL_CHARS_MAX: usize = 300;

pub(crate) struct Call {
    journal: Arc<Journal>,
    record: Arc<Mutex<Record>>,
    pub(crate) trace: Context,
    /// Set once the tenant's limits have admitted the request.
    bill: OnceLock<Arc<Bill>>,
    /// Where a refusal or a late answer is counted. The account has no model and no tier yet.
    usage: OnceLock<(Arc<Accounting>, Account)>,
}

impl std::fmt::Debug for Call {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.record.fmt(formatter)
    }
}

impl Call {
    /// A request whose headers have just arrived. `proxy_id` is its id at the failover proxy.
    pub(crate) fn begin(journal: Arc<Journal>, api: Api, parent: Option<Context>, proxy_id: Option<u128>) -> Arc<Self> {
        let trace = Context::begin_or(parent, proxy_id.unwrap_or_else(rand::random));
        let arrived = Instant::now();
        let record = Record {
            id: RequestId(proxy_id.unwrap_or_else(rand::random)),
            at_us: journal.arrival_us(arrived),
            client_id: None,
            api,
            operation: None,
            is_streamed: false,
            trace,
            parent,
            tenant: TenantId::default(),
            model: None,
            adapter: None,
            vllm: None,
            arrived,
            tokenize: None,
            hold: None,
            wait_log: WaitLog::default(),
            asked: None,
            is_flex: false,
            arrivals: Vec::new(),
            resumed: false,
            choices: Vec::new(),
            attempts: Vec::new(),
            unreported: Vec::new(),
            totals: Totals::default(),
            miss: None,
            compared: None,
            diagnosis: None,
            first_token: None,
            finish_reasons: Vec::new(),
            answered: false,
            error: None,
            refusal: None,
            ended: None,
        };
        Arc::new(Self { journal, record: Arc::new(Mutex::new(record)), trace, bill: OnceLock::new(), usage: OnceLock::new() })
    }

    pub(crate) fn set_client_id(&self, header: &[u8]) {
        self.record.lock().client_id = client_id(&String::from_utf8_lossy(header));
    }

    pub(crate) fn count_in(&self, accounting: Arc<Accounting>, account: Account) {
        assert!(self.usage.set((accounting, account)).is_ok(), "a request has one account");
    }

    pub(crate) fn set_flex(&self, is_flex: bool) {
        self.record.lock().is_flex = is_flex;
    }

    /// The log of its waits, for the first choice. The others would mix theirs into it.
    pub(crate) fn wait_log(&self) -> Option<WaitLog> {
        let record = self.record.lock();
        record.choices.is_empty().then(|| record.wait_log.clone())
    }

    /// Keeps its prompts for a trace, if one is being recorded. They are made only then. O(tokens).
    pub(crate) fn arrived(&self, prompts: impl Iterator<Item = RequestSpec>, model: &Served, is_retry: bool) {
        if self.journal.cache.is_recording() {
            let arrivals = prompts.filter_map(|spec| Arrival::of(&spec, model.declared.layout.block_tokens, is_retry)).collect();
            let mut record = self.record.lock();
            record.arrivals = arrivals;
            record.model = Some(model.name().to_owned());
        }
    }

    pub(crate) fn set_bill(&self, bill: Arc<Bill>) {
        assert!(self.bill.set(bill).is_ok(), "a request has one bill");
    }

    /// A prompt that is computed again after a failure, or for another sample, costs its tenant nothing more.
    fn charge_uncached(&self, choice: &mut Choice, cached_tokens: u32) {
        let Some(bill) = self.bill.get().filter(|_| choice.counted && choice.output_tokens == 0) else { return };
        let tokens = choice.prompt_tokens.saturating_sub(cached_tokens);
        let before = std::mem::replace(&mut choice.charged_uncached_tokens, tokens);
        bill.charge_uncached(i64::from(tokens) - i64::from(before));
    }

    /// Charges the first prompt that is placed, or refuses it if its tenant has run into debt since it arrived. A request that has begun
    /// goes on, with all its choices and attempts.
    pub(crate) fn admit_uncached(&self, placement: &Placement, block_tokens: u16) -> Result<(), String> {
        let record = &mut *self.record.lock();
        let has_begun = !record.attempts.is_empty() || record.resumed;
        let Some(bill) = self.bill.get().filter(|_| !has_begun) else { return Ok(()) };
        let Some(index) = record.choice(placement.assignment.ticket.attempt.request) else { return Ok(()) };
        let choice = &mut record.choices[index];

        let believed_tokens = placement.route.decision.prefill_cached_blocks.saturating_mul(block_tokens.into());
        let tokens = choice.prompt_tokens.saturating_sub(believed_tokens);
        // Even a prompt that is cached whole has its last block computed.
        let is_cache_hit = believed_tokens > 0 && tokens <= u32::from(block_tokens);
        // An assignment that could not be sent has paid already.
        if is_cache_hit || choice.charged_uncached_tokens > 0 {
            return Ok(());
        }

        let charged_tokens = if choice.counted { tokens } else { 0 };
        bill.admit_uncached(charged_tokens)?;
        choice.charged_uncached_tokens = charged_tokens;
        Ok(())
    }

    /// The request generates no text.
    pub(crate) fn set_operation(&self, operation: &'static str) {
        self.record.lock().operation = Some(operation);
    }

    pub(crate) fn set_options(&self, is_streamed: bool, compared: Option<u128>) {
        let mut record = self.record.lock();
        (record.is_streamed, record.compared) = (is_streamed, compared);
    }

    pub(crate) fn request_id(&self) -> String {
        self.record.lock().request_id()
    }

    /// `None` unless the client asked for it.
    pub(crate) fn diagnosis(&self) -> Option<Diagnosis> {
        let record = self.record.lock();
        record.compared.map(|_| record.diagnosis.unwrap_or(Diagnosis::Unavailable))
    }

    /// Known from the first token on.
    pub(crate) fn cache_miss(&self) -> Option<serde_json::Value> {
        let miss = self.record.lock().miss.clone()?;
        serde_json::to_value(self.journal.cache.describe(&miss)).ok()
    }

    /// Only authenticated requests are listed, so strangers cannot push others out of the journal.
    pub(crate) fn authenticated(&self, tenant: &TenantId) {
        tenant.clone_into(&mut self.record.lock().tenant);
        self.journal.add(self.record.clone());
    }

    /// Another gateway lists this request.
    pub(crate) fn unlist(&self) {
        self.journal.records.lock().retain(|record| !Arc::ptr_eq(record, &self.record));
    }

    pub(crate) fn tokenized(&self, since: Instant, model: &Served) {
        let vllm = self.journal.vllm(model.name(), model.declared.layout.block_tokens);
        let mut record = self.record.lock();
        (record.tokenize, record.model, record.vllm) =
            (Some(since..Instant::now()), Some(model.name().to_owned()), record.operation.is_none().then_some(vllm));
    }

    /// The handler returns a response, or this error.
    pub(crate) fn responded(&self, error: Option<&ApiError>) {
        let mut record = self.record.lock();
        record.answered = error.is_none();
        if let Some(error) = error {
            record.fail(error);
        }
    }

    /// A choice is about to be placed.
    pub(crate) fn submitted(&self, now: Instant, request: &RequestState) {
        let (record, spec) = (&mut *self.record.lock(), request.spec());
        if record.choices.is_empty() {
            let sampling = &spec.sampling;
            record.asked = Some(Asked {
                max_tokens: sampling.max_new,
                temperature: sampling.temperature,
                top_p: sampling.top_p,
                slo: request.slo,
            });
            record.id = request.answer_id();
            record.hold.clone_from(&spec.session_hold);
            record.adapter = spec.options.adapter.as_ref().map(|adapter| adapter.name.clone());
        }
        let (counted, prompt_tokens) = (spec.sample == 0, spec.tokens.len() as u32);
        let (id, output_tokens) = (request.id(), request.delivered());
        record.resumed |= output_tokens > 0;
        record.totals.choices += 1;
        record.totals.output_tokens += output_tokens;
        if counted {
            record.totals.prompt_tokens += prompt_tokens;
            record.totals.cached_tokens += if output_tokens > 0 { spec.cached_tokens } else { 0 };
        }
        record.choices.push(Choice {
            id,
            counted,
            prompt_tokens,
            output_tokens,
            unplaced: now,
            tokens: None,
            attempt: None,
            prompt: None,
            charged_uncached_tokens: 0,
            is_measured: false,
            cached_tokens: 0,
            over: false,
        });
    }

    /// An attempt is about to be sent. Its nodes' spans become children of the attempt's.
    pub(crate) fn placed(&self, placement: &mut Placement, block_tokens: u16) {
        let ticket = &mut placement.assignment.ticket;
        let (record, trace) = (&mut *self.record.lock(), self.trace.child());
        ticket.trace = trace.to_bytes();
        let Some(choice) = record.choice(ticket.attempt.request) else { return };
        let believed_tokens = placement.route.decision.prefill_cached_blocks.saturating_mul(block_tokens.into());
        self.charge_uncached(&mut record.choices[choice], believed_tokens);
        record.totals.retries += u32::from(ticket.attempt.attempt > 0);
        record.choices[choice].attempt = Some(record.attempts.len());
        record.unreported.extend(ticket.decode.as_ref().map(|_| ticket.attempt));
        record.attempts.push(Attempt {
            id: ticket.attempt,
            choice,
            trace,
            route: record.choices[choice].unplaced..Instant::now(),
            prefill: placement.prefill.name.clone(),
            decode: ticket.decode.as_ref().map(|peer| peer.name.clone()),
            routed: placement.route.clone(),
            tokens: ticket.tokens.len() as u32,
            block_tokens: block_tokens.into(),
            prefilled: None,
            tiers: Vec::new(),
            transferred: None,
            transport: "",
            decoding: None,
            output_tokens: 0,
            reported: None,
            ended: None,
        });
    }

    /// Keeps what is needed to explain the miss of a prompt that has just been placed.
    pub(crate) fn surveyed(&self, request: &RequestState, placement: &mut Placement, model: &Served) {
        let (spec, survey) = (request.spec(), std::mem::take(&mut placement.survey));
        if spec.sample > 0 || request.delivered() > 0 {
            return;
        }
        let Some(mut prompt) = self.journal.cache.prompt(spec, model.name(), model.declared.layout.block_tokens, survey) else {
            return;
        };
        let record = &mut *self.record.lock();
        let Some(choice) = record.choice(request.id()) else { return };
        let id = if choice == 0 { record.id } else { request.id() };
        let keeper = placement.assignment.ticket.decode.as_ref().unwrap_or(&placement.prefill);
        prompt.summary.place(id.0, keeper.node, keeper.epoch);
        prompt.found.node = Some(placement.prefill.node);
        record.choices[choice].prompt = Some(Box::new(prompt));
    }

    fn explain(&self, record: &mut Record, index: usize, cached_tokens: u32) {
        let choice = &mut record.choices[index];
        let Some((mut prompt, attempt)) = choice.prompt.take().zip(choice.attempt.map(|attempt| &record.attempts[attempt])) else {
            return;
        };
        // Usage keeps the hit that the first attempt would have had.
        let found_tokens = attempt.prefilled.as_ref().map_or(cached_tokens, |(_, stats)| stats.cached_tokens);
        prompt.found.cached_tokens = found_tokens.min(choice.prompt_tokens);
        choice.cached_tokens = prompt.found.cached_tokens;
        record.totals.written_tokens +=
            (choice.prompt_tokens / attempt.block_tokens * attempt.block_tokens).saturating_sub(cached_tokens);
        let compared = record.compared.filter(|_| index == 0);
        let outcome = Outcome { tenant: &record.tenant, decision: &attempt.routed.decision, tiers: &attempt.tiers, compared };
        let explained = self.journal.cache.computed(*prompt, &outcome);
        record.diagnosis = record.diagnosis.or(explained.diagnosis);
        record.miss = record.miss.take().into_iter().chain([explained.miss]).max_by_key(Explanation::computed_tokens);
    }

    /// An attempt has computed prompt tokens again after the first token.
    fn note_recomputed(&self, record: &mut Record, recomputed: &Explanation) {
        record.miss.get_or_insert_default().add_recomputed(recomputed);
        if let Some(model) = &record.model {
            self.journal.cache.recomputed(model, &record.tenant, recomputed);
        }
    }

    /// The attempt that was just placed could not be sent.
    pub(crate) fn unsent(&self, id: AttemptId) {
        let record = &mut *self.record.lock();
        if record.running(id).is_some() {
            record.attempts.retain(|attempt| attempt.id != id);
            record.unreported.retain(|attempt| *attempt != id);
            record.totals.retries -= u32::from(id.attempt > 0);
            for (index, choice) in record.choices.iter_mut().enumerate() {
                choice.attempt = record.attempts.iter().position(|attempt| attempt.choice == index && attempt.ended.is_none());
            }
        }
    }

    /// What the node `from` says, before the request hears it. KV transfers come through [`Journal::transferred`].
    pub(crate) fn heard(&self, now: Instant, request: &RequestState, from: NodeId, event: &NodeEvent) {
        let record = &mut *self.record.lock();
        if let NodeEvent::Token(scored) = event {
            record.note_short_loads(scored);
            if let Some((bill, choice)) = self.bill.get().zip(record.choice(request.id())).filter(|_| scored.engine_us > 0) {
                record.choices[choice].is_measured = true;
                bill.add_engine_us(scored.engine_us.into());
            }
        }
        let Some(attempt) = record.running(event.attempt()) else { return };
        match event {
            NodeEvent::Hits(_, hits) => attempt.tiers = hits.by_tier().to_vec(),
            NodeEvent::Token(ScoredToken { token, draft, .. }) => {
                attempt.output_tokens += 1;
                if token.prefill.is_none() || attempt.decode.is_none() {
                    attempt.decoding.get_or_insert(now);
                }
                if let Some(outcome) = draft {
                    return record.vllm.iter().for_each(|vllm| vllm.verified(*outcome));
                }
                let Some(stats) = &token.prefill else { return };
                attempt.prefilled = Some((now, stats.clone()));
                if let Some(recomputed) = request.explain_recomputed(stats, attempt.block_tokens) {
                    self.note_recomputed(record, &recomputed);
                }
                if let Some(vllm) = record.vllm.as_ref().filter(|_| token.index == 0) {
                    // All before the first step is queue time, also at the gateway, so that a request's phases add up.
                    let first_token_us = now.saturating_duration_since(record.arrived).as_micros() as u64;
                    let stats = PrefillStats { queue_us: first_token_us.saturating_sub(stats.compute_us), ..stats.clone() };
                    vllm.prefilled(request.spec().tokens.len() as u32, &stats);
                }
            }
            NodeEvent::Failed(failed) => attempt.reported = attempt.name_of(from).map(|node| (telemetry::cause(failed.kind), node)),
            _ => {}
        }
    }

    /// Ends the attempt that the request has given up in order to try elsewhere, if there is one.
    pub(crate) fn follow(&self, now: Instant, request: &RequestState) {
        if request.running().is_some() || request.ended() {
            return;
        }
        let record = &mut *self.record.lock();
        let Some(choice) = record.choice(request.id()).map(|choice| &mut record.choices[choice]) else { return };
        let Some(attempt) = choice.attempt.take().map(|attempt| &mut record.attempts[attempt]) else { return };
        let (outcome, node) = match (attempt.reported.take(), request.holder()) {
            (Some((cause, node)), _) => (cause, Some(node)),
            (None, Some(holder)) => ("drained", attempt.name_of(holder)),
            (None, None) => ("node_lost", request.avoid().iter().find_map(|node| attempt.name_of(*node))),
        };
        (choice.unplaced, attempt.ended) = (now, Some(End { at: now, outcome, node }));
    }

    /// What the client is told.
    pub(crate) fn delivered(&self, now: Instant, id: RequestId, output: &Output) {
        let record = &mut *self.record.lock();
        let Some(choice) = record.choice(id).filter(|choice| !record.choices[*choice].over) else { return };
        match output {
            Output::Prefilled { cached_tokens } => {
                let Choice { counted, prompt_tokens, output_tokens, .. } = record.choices[choice];
                record.totals.cached_tokens += if counted && output_tokens == 0 { prompt_tokens.min(*cached_tokens) } else { 0 };
                self.charge_uncached(&mut record.choices[choice], *cached_tokens);
                self.explain(record, choice, *cached_tokens);
            }
            Output::Token { .. } if record.operation.is_some() => record.first_token = record.first_token.or(Some(now)),
            Output::Token { index, .. } => record.token(now, choice, *index),
            Output::Finished { finish, stats, .. } => {
                if let Some(bill) = self.bill.get().filter(|_| !record.choices[choice].is_measured) {
                    bill.add_engine_us(stats.engine_us);
                }
                record.finish(now, choice, if *finish == Finish::Stop { "stop" } else { "length" });
            }
            Output::Failed { kind: FailureKind::SlowClient, .. } => record.end_choice(now, choice, "cancelled"),
            Output::Failed { kind, reason, detail } => {
                let error = ApiError::failed_for(*kind, *reason, detail);
                record.fail(&error);
                record.end_choice(now, choice, error.code);
            }
        }
    }

    /// The client is still connected but does not read. It has lost output, even if the choice has finished.
    pub(crate) fn slow_client(&self, now: Instant, id: RequestId) {
        let record = &mut *self.record.lock();
        record.error.get_or_insert("slow_client");
        if let Some(choice) = record.choice(id) {
            record.end_choice(now, choice, "cancelled");
        }
    }

    /// A choice has produced a stop string.
    pub(crate) fn stopped(&self, id: RequestId) {
        let record = &mut *self.record.lock();
        if let Some(choice) = record.choice(id).filter(|choice| !record.choices[*choice].over) {
            record.finish(Instant::now(), choice, "stop");
        }
    }
}

impl Call {
    /// Adds a refusal or a late answer to the tenant's usage.
    fn count_miss(&self, record: &Record) {
        let Some((accounting, account)) = self.usage.get() else { return };
        let quantity = match (record.is_refused(), record.is_late()) {
            (true, _) => Quantity::Refused,
            (false, true) => Quantity::Late,
            (false, false) => return,
        };
        let model = record.model.clone().unwrap_or_default();
        accounting.count(Account { model, is_flex: record.is_flex, ..account.clone() }, quantity);
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let (mut record, now) = (self.record.lock(), Instant::now());
        let complete = record.answered && record.finish_reasons.len() == record.choices.len();
        record.ended = Some((now, record.error.unwrap_or(if complete { "ok" } else { "cancelled" })));
        (0..record.choices.len()).for_each(|choice| record.end_choice(now, choice, "cancelled"));
        record.export();

        // The journal holds the other reference, unless the request is not listed.
        let is_listed = Arc::strong_count(&self.record) > 1;
        if is_listed {
            self.journal.count_end(now, &record);
            self.count_miss(&record);
            self.journal.cache.record_rows(record.take_trace_rows());
        }

        record.attempts.truncate(ATTEMPTS_KEPT_MAX);
        record.attempts.shrink_to_fit();
        record.choices = Vec::new();
        if let Some(archive) = self.journal.archive.get().filter(|_| is_listed) {
            archive.add(&record.tenant, record.at_us, self.record.clone());
        }
    }
}

impl Record {
    /// The first error counts. A gateway words every 429 and 503 itself, so their messages quote no request.
    fn fail(&mut self, error: &ApiError) {
        if self.error.is_some() {
            return;
        }
        self.error = Some(error.code);

        let is_refusal = [StatusCode::TOO_MANY_REQUESTS, StatusCode::SERVICE_UNAVAILABLE].contains(&error.status);
        if is_refusal && self.first_token.is_none() && !self.resumed {
            self.refusal = Some(request_id::redact(&error.message).chars().take(REFUSAL_CHARS_MAX).collect());
        }
    }

    fn choice(&self, id: RequestId) -> Option<usize> {
        self.choices.iter().rposition(|choice| choice.id == id)
    }

    fn running(&mut self, id: AttemptId) -> Option<&mut Attempt> {
        let attempt = self.choices[self.choice(id.request)?].attempt?;
        Some(&mut self.attempts[attempt]).filter(|attempt| attempt.id == id)
    }

    fn note_short_loads(&mut self, scored: &ScoredToken) {
        let id = scored.token.attempt;
        if scored.short_loads.is_empty() || self.running(id).is_none() {
            return;
        }
        if let Some(prompt) = self.choice(id.request).and_then(|choice| self.choices[choice].prompt.as_mut()) {
            prompt.short_loads.clone_from(&scored.short_loads);
        }
    }

    fn token(&mut self, now: Instant, choice: usize, index: u32) {
        let (choice, totals) = (&mut self.choices[choice], &mut self.totals);
        let after = now.saturating_duration_since(choice.tokens.as_ref().map_or(self.arrived, |tokens| tokens.end));
        if choice.tokens.is_some() {
            let gap_us = after.as_micros() as u64;
            (totals.gaps, totals.gaps_us, totals.gap_max_us) =
                (totals.gaps + 1, totals.gaps_us + gap_us, totals.gap_max_us.max(gap_us));
        }
        choice.tokens.get_or_insert(now..now).end = now;
        choice.output_tokens += 1;
        totals.output_tokens += 1;
        self.first_token.get_or_insert(now);
        self.vllm.iter().for_each(|vllm| vllm.token(index, after));
    }

    fn finish(&mut self, now: Instant, choice: usize, reason: &'static str) {
        let Choice { tokens, output_tokens, .. } = &self.choices[choice];
        let times = (now - self.arrived, tokens.as_ref().map(|tokens| tokens.end - tokens.start).unwrap_or_default());
        self.vllm.iter().for_each(|vllm| vllm.finished(reason, *output_tokens, times));
        self.finish_reasons.push(reason);
        self.end_choice(now, choice, "ok");
    }

    fn end_choice(&mut self, at: Instant, choice: usize, outcome: &'static str) {
        self.choices[choice].over = true;
        if let Some(attempt) = self.choices[choice].attempt.take().map(|attempt| &mut self.attempts[attempt]) {
            let (outcome, node) = attempt.reported.take().map_or((outcome, None), |(cause, node)| (cause, Some(node)));
            attempt.ended = Some(End { at, outcome, node });
        }
    }
}

impl Attempt {
    fn name_of(&self, node: NodeId) -> Option<String> {
        let decision = &self.routed.decision;
        if decision.decode == Some(node) { self.decode.clone() } else { (decision.prefill == node).then(|| self.prefill.clone()) }
    }
}
