//! Follows each attempt through this node by the frames and steps that the drive loop handles, for spans, metrics and the trace id in logs.
//! It only watches: nothing here changes what the node does.

pub(super) mod steps;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_scheduler::node::{Node, NodeInput, NodeOutput, Note};
use millrace_types::engine::StepInput;
use millrace_types::ids::AttemptId;
use millrace_types::message::{FailKind, Finish, Frame, HandoverStats, ModelIdentity, ShortLoad, Ticket, TokenOut};
use millrace_types::speculate::SpeculationStats;

use super::metrics::Metrics;
use millrace_telemetry::trace::{Context, Span};

/// The shortest time between two log lines about speculative decoding.
const SPECULATION_LOG_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct Observer {
    pub(super) metrics: Arc<Metrics>,
    page_bytes: u64,
    block_tokens: u64,
    /// The attempts that the node knows, and those that it has forgotten since the last [`Self::sweep`].
    attempts: HashMap<AttemptId, Attempt>,
    /// When each cache load began.
    loads: BTreeMap<AttemptId, Instant>,
    /// When speculation was last logged, and its counts then.
    speculation: Option<(Instant, SpeculationStats)>,
}

struct Attempt {
    trace: Option<Context>,
    arrived: Instant,
    tokens: u32,
    /// Another node decodes.
    leaves: bool,
    /// The phases that have begun and not ended: one of the scheduler's, and a KV transfer beside it.
    phase: Option<(&'static str, Instant)>,
    transfer: Option<Instant>,
    received_pages: u64,
    last_token: Instant,
    decoded: u32,
    longest_gap: Duration,
}

impl Observer {
    pub(super) fn new(model: &ModelIdentity) -> Self {
        Self {
            metrics: Arc::new(Metrics::new(model)),
            page_bytes: model.layout.cell_bytes() as u64,
            block_tokens: model.layout.block_tokens.into(),
            attempts: HashMap::new(),
            loads: BTreeMap::new(),
            speculation: None,
        }
    }

    pub(super) fn input(&mut self, input: &NodeInput) {
        match input {
            NodeInput::Frame(_, frame) => self.received(frame),
            NodeInput::Stepped { elapsed_us, result } => {
                self.metrics.step_seconds.observe(*elapsed_us as f64 / 1e6);
                self.metrics.step_times.lock().ended(Instant::now(), result.is_ok().then_some(*elapsed_us));
            }
            _ => {}
        }
    }

    fn received(&mut self, frame: &Frame) {
        match frame {
            Frame::Fin(fin) => _ = self.attempts.entry(fin.attempt).and_modify(|attempt| attempt.received_pages = fin.cells),
            Frame::Granted(granted) => {
                if let Some(attempt) = self.attempts.get_mut(&granted.attempt) {
                    attempt.transfer.get_or_insert_with(Instant::now);
                }
            }
            Frame::Assignment(assignment) if !assignment.is_background => self.begin(&assignment.ticket, false),
            Frame::OpenTransfer(open) => self.begin(&open.assignment.ticket, true),
            _ => {}
        }
    }

    /// Gives the scope for what is logged while the output is carried out.
    pub(super) fn output(&mut self, output: &NodeOutput) -> Option<tracing::Span> {
        let logged = match output {
            NodeOutput::Send(_, Frame::ScoredToken(scored)) => {
                scored.draft.into_iter().for_each(|outcome| self.metrics.vllm.verified(outcome));
                for short in &scored.short_loads {
                    self.short_load(scored.token.attempt, short);
                }
                self.token(&scored.token)
            }
            NodeOutput::Send(_, Frame::OpenTransfer(open)) => Some(open.assignment.ticket.attempt),
            NodeOutput::Send(_, frame) => self.sent(frame),
            NodeOutput::Step(step) => {
                self.metrics.step_times.lock().begun(step);
                self.step(step)
            }
            NodeOutput::StopStep => {
                self.metrics.stopped_steps.inc();
                None
            }
            NodeOutput::Note(Note::Failed(id, kind, _)) => self.failed(*id, *kind),
            NodeOutput::Note(Note::Begun(id, _) | Note::Freed(id)) => Some(*id),
            _ => None,
        };
        Some(self.attempts.get(&logged?)?.trace?.log_scope())
    }

    /// Takes the attempts whose cached blocks are being loaded now.
    pub(super) fn loading(&mut self, loading: BTreeSet<AttemptId>) {
        for (id, since) in self.loads.extract_if(.., |id, _| !loading.contains(id)) {
            self.metrics.load_seconds.observe(since.elapsed().as_secs_f64());
            if let Some(trace) = self.attempts.get(&id).and_then(|attempt| attempt.trace) {
                Span::leaf("cache.load", trace).end(since, Instant::now());
            }
        }
        loading.into_iter().for_each(|id| _ = self.loads.entry(id).or_insert_with(Instant::now));
    }

    /// Forgets the attempts that have left the node. What was still open was cancelled.
    pub(super) fn sweep(&mut self, node: &Node) {
        let batch = node.batch();
        self.log_speculation(batch.speculation_stats());
        let stats = batch.stats();
        self.metrics.set_running(stats.running + stats.receiving);
        self.attempts.retain(|id, attempt| {
            let known = node.knows(*id);
            if !known {
                attempt.abort(|span| span.set("millrace.cancelled", true));
            }
            known
        });
    }

    fn log_speculation(&mut self, stats: SpeculationStats) {
        let is_due = self.speculation.is_none_or(|(at, _)| at.elapsed() >= SPECULATION_LOG_INTERVAL);
        let before = self.speculation.map(|(_, stats)| stats).unwrap_or_default();
        if is_due && stats != before {
            let (draft_tokens, accepted_tokens) =
                (stats.draft_tokens - before.draft_tokens, stats.accepted_tokens - before.accepted_tokens);
            tracing::info!(draft_tokens, accepted_tokens, "speculative decoding");
            self.speculation = Some((Instant::now(), stats));
        }
    }

    fn begin(&mut self, ticket: &Ticket, receives: bool) {
        let now = Instant::now();
        self.attempts.entry(ticket.attempt).or_insert(Attempt {
            trace: Context::from_bytes(&ticket.trace),
            arrived: now,
            tokens: ticket.tokens.len() as u32,
            leaves: !receives && ticket.decode.is_some(),
            phase: Some((if receives { "kv.reserve" } else { "queue" }, now)),
            transfer: None,
            received_pages: 0,
            last_token: now,
            decoded: 0,
            longest_gap: Duration::ZERO,
        });
    }

    fn sent(&mut self, frame: &Frame) -> Option<AttemptId> {
        match frame {
            Frame::Handover(stats) => self.transferred(stats),
            Frame::Declined { attempt, kind, .. } => self.failed(*attempt, *kind),
            Frame::Granted(granted) => {
                let attempt = self.attempts.get_mut(&granted.attempt)?;
                attempt
                    .advance("kv.reserve", Some("kv.receive"), |span| span.count("millrace.kv.cached_blocks", granted.have_blocks));
                Some(granted.attempt)
            }
            Frame::Received { attempt: id } => {
                let attempt = self.attempts.get_mut(id)?;
                let bytes = attempt.received_pages.saturating_mul(self.page_bytes);
                if attempt.advance("kv.receive", Some("decode"), |span| span.count("millrace.kv.bytes", bytes)) {
                    attempt.last_token = Instant::now();
                    self.metrics.received_bytes.inc_by(bytes);
                }
                Some(*id)
            }
            Frame::Fin(fin) => Some(fin.attempt),
            Frame::Resumed(resumed) => Some(resumed.attempt),
            Frame::Resume { attempt, .. } => Some(*attempt),
            _ => None,
        }
    }

    fn step(&mut self, step: &StepInput) -> Option<AttemptId> {
        for row in &step.rows {
            self.attempts.entry(row.attempt).and_modify(|attempt| _ = attempt.advance("queue", Some("prefill"), |_| {}));
        }
        if step.rows.iter().any(|row| self.loads.contains_key(&row.attempt)) {
            self.metrics.overlapped_steps.inc();
        }
        self.metrics.step_tokens.observe(step.rows.iter().map(|row| row.tokens.len()).sum::<usize>() as f64);
        None
    }

    fn token(&mut self, token: &TokenOut) -> Option<AttemptId> {
        let (attempt, vllm, now) = (self.attempts.get_mut(&token.attempt)?, &self.metrics.vllm, Instant::now());
        let gap = now - std::mem::replace(&mut attempt.last_token, now);
        vllm.token(token.index, gap);
        if let Some(stats) = &token.prefill {
            let tokens = attempt.tokens;
            // A later attempt computes a prompt that has been counted.
            if token.index == 0 {
                vllm.prefilled(tokens, stats);
            }
            attempt.advance("prefill", (!attempt.leaves && token.finish.is_none()).then_some("decode"), |span| {
                span.count("gen_ai.usage.input_tokens", tokens);
                span.count("gen_ai.usage.cache_read.input_tokens", stats.cached_tokens);
            });
        } else {
            (attempt.decoded, attempt.longest_gap) = (attempt.decoded + 1, attempt.longest_gap.max(gap));
        }
        let reason = if token.finish? == Finish::Stop { "stop" } else { "length" };
        let decode = attempt.phase.map_or(Duration::ZERO, |(_, since)| now.saturating_duration_since(since));
        vllm.finished(reason, token.index + 1, (now - attempt.arrived, decode));
        attempt.advance("decode", None, |_| {});
        None
    }

    fn short_load(&self, attempt: AttemptId, short: &ShortLoad) {
        let reason = short.end().as_str();
        let source = short.source().as_str();
        let tokens = u64::from(short.blocks) * self.block_tokens;
        self.metrics.short_load_tokens.with_label_values(&[reason, source]).inc_by(tokens);
        let trace = self.attempts.get(&attempt).and_then(|attempt| attempt.trace);
        let _scope = trace.map(|trace| trace.log_scope().entered());
        let first_token = u64::from(short.first_block) * self.block_tokens;
        let read_bytes_per_s = Some(short.read_bytes_per_s).filter(|rate| *rate > 0);
        tracing::info!(%attempt, reason, source, first_token, tokens, read_bytes_per_s, "a cache load fell short");
    }

    fn transferred(&mut self, stats: &HandoverStats) -> Option<AttemptId> {
        self.metrics.sent_bytes.inc_by(stats.bytes);
        self.metrics.transfer_seconds.observe(stats.transfer_us as f64 / 1e6);
        let attempt = self.attempts.get_mut(&stats.attempt)?;
        let (since, mut span) = (attempt.transfer.take()?, Span::leaf("kv.send", attempt.trace?));
        span.set("millrace.kv.peer", stats.node.clone());
        span.count("millrace.kv.bytes", stats.bytes);
        span.count("millrace.kv.blocks", stats.blocks_sent);
        span.count("millrace.kv.exposed_us", stats.exposed_us);
        span.end(since, Instant::now());
        None
    }

    fn failed(&mut self, id: AttemptId, kind: FailKind) -> Option<AttemptId> {
        let cause = millrace_telemetry::cause(kind);
        self.metrics.failures.with_label_values(&[cause]).inc();
        self.attempts.get_mut(&id)?.abort(|span| span.fail(cause));
        Some(id)
    }
}

impl Attempt {
    /// If it is in phase `from`, exports that and begins `to`.
    fn advance(&mut self, from: &'static str, to: Option<&'static str>, describe: impl FnOnce(&mut Span)) -> bool {
        let Some((_, since)) = self.phase.filter(|(phase, _)| *phase == from) else { return false };
        let now = Instant::now();
        self.phase = to.map(|phase| (phase, now));
        if let Some(trace) = self.trace.filter(|trace| trace.is_exported()) {
            let mut span = Span::leaf(from, trace);
            if from == "decode" {
                span.count("gen_ai.usage.output_tokens", self.decoded);
                span.count("millrace.inter_token_max_us", self.longest_gap.as_micros() as u64);
            }
            describe(&mut span);
            span.end(since, now);
        }
        true
    }

    fn abort(&mut self, describe: impl Fn(&mut Span)) {
        if let Some((phase, _)) = self.phase {
            self.advance(phase, None, &describe);
        }
        if let Some((since, trace)) = self.transfer.take().zip(self.trace) {
            let mut span = Span::leaf("kv.send", trace);
            describe(&mut span);
            span.end(since, Instant::now());
        }
    }
}
