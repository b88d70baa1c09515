//! What the batch wants done, and the step in flight.

use millrace_types::engine::{EngineError, StepInput, StepOutput, StepRow};
use millrace_types::message::{Frame, ScoredToken};

use super::{Node, NodeOutput};
use crate::batch::{Batch, SchedulerInput, SchedulerOutput};
use crate::transfer::send;

impl Node {
    pub(super) fn drain_batch(&mut self) {
        loop {
            while let Some(output) = self.batch.poll_output() {
                self.on_batch(output);
            }
            if self.with_stores(|stores, cx| stores.sync_unwritten(cx)) {
                continue;
            }
            // Only now, so that the gates of sequences that have ended close before another opens on their slots.
            let Some((attempt, chain)) = self.batch.poll_miss() else { return };
            let decode = self.splitting.get(&attempt).and_then(|assignment| assignment.decode_node());
            self.with_loader(|loader| loader.on_miss(attempt, chain, decode));
        }
    }

    fn on_batch(&mut self, output: SchedulerOutput) {
        match output {
            SchedulerOutput::Pages(ops) => self.with_stores(|stores, cx| stores.on_pages(cx, ops)),
            SchedulerOutput::Step(step) => self.on_step(step),
            SchedulerOutput::Mask(job) => self.effects.push_back(NodeOutput::Mask(job)),
            SchedulerOutput::StepMasks(masks) => self.effects.push_back(NodeOutput::StepMasks(masks)),
            SchedulerOutput::FetchImage(asked) => self.tell_gateway(asked.attempt, Frame::ImageRequest(asked)),
            SchedulerOutput::Encode(job) => self.effects.push_back(NodeOutput::Encode(job)),
            SchedulerOutput::Adapter(job) => self.effects.push_back(NodeOutput::Adapter(job)),
            SchedulerOutput::Begun { attempt, table, names, cached_blocks, deadline } => {
                self.on_begun(attempt, (table, names), cached_blocks, deadline);
            }
            SchedulerOutput::Reserved { attempt, table, names, have_blocks } => {
                self.on_reserved(attempt, table, names, have_blocks)
            }
            SchedulerOutput::Refused { attempt, kind, detail } if self.asking.contains_key(&attempt) => {
                self.gateways.remove(&attempt);
                self.decline(attempt, kind, detail);
            }
            SchedulerOutput::Refused { attempt, kind, detail } => self.fail(attempt, kind, detail),
            SchedulerOutput::Token(token) => self.on_token(token),
            SchedulerOutput::Failed(failed) => {
                // the gateway is told why first: to end the hand-over may say less
                self.fail(failed.attempt, failed.kind, failed.detail.clone());
                self.end(failed.attempt, failed.kind, &failed.detail);
                self.count_failure(&failed);
            }
            SchedulerOutput::Trial(attempt, step) => self.tell_gateway(attempt, Frame::Trial(attempt, step)),
            SchedulerOutput::Block(op) => self.with_stores(|stores, cx| stores.on_block(cx, op)),
        }
    }

    fn on_token(&mut self, mut scored: ScoredToken) {
        self.engine_failures = self.engine_failures.and(Some(0));
        let token = &mut scored.token;
        if let Some(stats) = &mut token.prefill {
            stats.node.clone_from(&self.name);
        }
        self.note_token(token.prefill.is_some());
        scored.short_loads = self.count_hits(token);
        let (attempt, first_token, finished) = (token.attempt, token.token, token.finish.is_some());
        if finished {
            self.cache_use.traffic.add_answer(token.index + 1);
        }
        if token.prefill.is_some() {
            scored.load_waits = self.loads.take_waits(self.now, attempt);
            self.report_losses_now();
        }
        self.tell_gateway(attempt, Frame::ScoredToken(scored));
        if self.leaving.contains_key(&attempt) {
            self.send_input(attempt, send::Input::Computed { first_token, finished });
        } else if finished {
            self.gateways.remove(&attempt);
        }
    }

    /// Begins as many steps as the engine takes, if there is something to compute. What begins with it is heard of first, so that the layers of
    /// this very step find their hand-over.
    pub(super) fn begin_step(&mut self) {
        self.step_due = false;
        let meter = &self.rates.meter;
        let [knows_decode, knows_prefill] = meter.fit.knows();
        self.batch.set_step_times(knows_prefill.then(|| meter.fit.curve()), knows_decode, meter.tokens_per_step());
        self.batch.admit_background(self.now, |hash| self.sessions.recent(self.now, hash));
        self.drain_batch();
        if self.schedule() {
            while self.batch.takes_a_step() && self.schedule() {}
        } else {
            if let Some(step) = self.loader().turn_overlap() {
                self.start_step(step);
            }
            self.drain_batch();
        }
    }

    /// Whether a step has begun.
    fn schedule(&mut self) -> bool {
        let before = self.batch.steps_in_flight();
        self.batch.feed(self.now, SchedulerInput::Schedule);
        self.drain_batch();
        self.batch.steps_in_flight() > before
    }

    fn on_step(&mut self, step: StepInput) {
        self.follow_layers(&step);
        self.start_step(step);
    }

    fn start_step(&mut self, step: StepInput) {
        self.rates.begun(self.now, &step);
        if self.batch.steps_in_background() {
            self.rates.mark_background();
        }
        self.watchdog.begun(&step);
        self.effects.push_back(NodeOutput::Step(step));
    }

    /// From now on the layers of the newest step in flight go to the KV transfers of its rows.
    pub(super) fn follow_layers(&mut self, step: &StepInput) {
        self.drain_batch();
        let block_tokens = self.geometry.layout.block_tokens;
        let ready = |row: &StepRow| Some((row.attempt, self.leaving.get(&row.attempt)?.blocks(row.end(), block_tokens)));
        let rows = step.rows.iter().filter_map(ready).collect();
        self.in_flight.push_back(rows);
    }

    pub(super) fn on_layer(&mut self, layer: u16) {
        self.loads.on_layer(layer);
        self.watchdog.progressed();
        let Some(rows) = self.in_flight.pop_front() else { return };
        rows.iter().for_each(|&(attempt, blocks)| self.send_input(attempt, send::Input::Ready { layer, blocks }));
        self.in_flight.push_front(rows);
    }

    pub(super) fn on_stepped(&mut self, result: Result<StepOutput, EngineError>, elapsed_us: u64) {
        self.watchdog.ended(result.is_ok());
        if self.loads.has_overlap() {
            self.rates.failed();
            result.into_iter().filter_map(|output| output.device).for_each(|report| self.batch.device_reported(report));
            return self.with_loader(|loader| loader.discard_overlap());
        }
        self.in_flight.pop_front();
        let (is_ok, accepted_before) = (result.is_ok(), self.batch.speculation_stats().accepted_tokens);
        let streamed_bytes = |batch: &Batch| batch.device_report().map(|report| report.streamed_bytes);
        let streamed_before = streamed_bytes(&self.batch);
        self.batch.feed(self.now, SchedulerInput::Stepped(result));
        // A step that fails at once is no fast one: the node would look like the best of all. One that streams KV says nothing of others.
        if is_ok && streamed_bytes(&self.batch) == streamed_before {
            self.rates.stepped(self.now, self.batch.speculation_stats().accepted_tokens - accepted_before, elapsed_us);
        } else {
            self.rates.failed();
        }
    }
}
