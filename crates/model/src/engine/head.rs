//! A trained draft head beside the model: extends its KV after each pass, and drafts (`docs/design/speculation.md`).
//!
//! Its KV at a position follows from the token there and the hidden state before it, so a block's hash covers it. The state after a
//! block's last token is kept with the block.

mod memory;
mod runs;
#[cfg(test)]
mod tests;

use std::any::Any;

use millrace_checkpoint::DraftHead;
use millrace_checkpoint::spec::{HeadLayout, HeadSpec};
use millrace_kernels::KvSlab;
use millrace_kernels::slab::SharedSlab;
use millrace_types::engine::{EngineError, HeadKv, OnLayer, RowOutput, StepRow};
use millrace_types::ids::TokenId;
use tch::{Device, Tensor};

use self::memory::Memory;
use self::runs::Run;
use super::{BackendChoice, ModelEngine, Passes};
use crate::backend::Row;
use crate::backend::exchange::Round;
use crate::cuda::StepStream;
use crate::fast_paths::FastPaths;
use crate::forward::{Forward, HeadForward, HeadSetup, load_head};
use crate::ranks::head_shape;
use crate::{ModelError, Settings};

/// Rows of a step with drafts where sparse attention runs on a CPU. Its bits depend on the batch, so only a head that was asked for drafts.
const SPARSE_ROWS_MAX: usize = 16;

pub(super) struct Head {
    /// `None` once it has failed.
    drafter: Option<Drafter>,
    memory: Memory,
    /// The model's context.
    positions: usize,
}

struct Drafter {
    decoder: Box<dyn HeadForward>,
    stream: StepStream,
    /// A graph takes only rows that all sample.
    samples_all: bool,
    /// See [`millrace_checkpoint::spec::HeadSpec::token_ids`].
    token_ids: Vec<TokenId>,
    /// Of each prediction so far.
    #[cfg(test)]
    logits: Vec<Tensor>,
}

impl ModelEngine {
    /// See [`Forward::tap`]. Ranks do that as they load.
    pub(crate) fn tap(&mut self, layers: &[usize], device: Device) -> Result<(), ModelError> {
        if let Passes::Alone(decoder) = &mut self.decoder { decoder.tap(layers, device) } else { Ok(()) }
    }

    /// Adds a head, whose taps all ranks have. `spec` is this rank's part.
    pub(crate) fn add_head(
        &mut self,
        (head, spec, layout): (&DraftHead, &HeadSpec, HeadLayout),
        settings: Settings,
        mut backend: BackendChoice,
    ) -> Result<(), ModelError> {
        // A device holds more blocks where some lack their windows or states.
        if let (BackendChoice::Cuda { device_blocks, .. }, Some(report)) = (&mut backend, self.decoder.device_report(&[])) {
            let blocks = report.memories.iter().map(|memory| memory.total_bytes / memory.block_bytes.max(1));
            *device_blocks = blocks.min().unwrap_or(0).max(*device_blocks);
        }
        let shape = head_shape(layout.kv, self.slab.slots());
        let shared = (spec.decoder.placement.rank.parallel.world() > 1).then(|| SharedSlab::new(shape)).transpose()?;
        let slab = shared.as_ref().map_or_else(|| KvSlab::of(shape), SharedSlab::view)?;
        let setup = HeadSetup { checkpoint: &head.checkpoint, spec, layout: layout.kv, slab: &slab, settings, backend };
        let decoder = match self.decoder.leader().zip(shared) {
            Some((leader, shared)) => leader.load_head(setup, &shared)?,
            None => load_head(setup, None)?,
        };
        let memory = Memory::new(head, layout, slab)?;
        let paths = if let BackendChoice::Cuda { paths, .. } = backend { Some(paths) } else { None };
        let drafter = Drafter {
            decoder,
            stream: StepStream::of(settings.device, paths.unwrap_or(FastPaths::ALL)),
            samples_all: paths.is_some(),
            token_ids: head.spec.token_ids.clone(),
            #[cfg(test)]
            logits: Vec::new(),
        };
        self.head = Some(Box::new(Head { drafter: Some(drafter), memory, positions: self.limits.positions }));
        self.speculation.head = true;
        if self.speculation.rows_max == 0 && self.decoder.own().is_sparse() {
            self.speculation.rows_max = SPARSE_ROWS_MAX;
        }
        Ok(())
    }

    /// See [`HeadForward::serve`]. An error is fatal, because the other ranks are in the round.
    pub(super) fn serve_head(&mut self, round: Round) -> Result<(), EngineError> {
        let drafter = self.head.as_mut().and_then(|head| head.drafter.as_mut());
        let absent = || ModelError::other("another data-parallel rank has a draft head, and this one has none".into());
        let served = drafter.ok_or_else(absent).and_then(|drafter| drafter.decoder.serve(round));
        served.map_err(|error| self.decoder.leader().expect("a data-parallel rank has a leader").fail(&error))
    }

    /// After a pass that scores or pools: all its tokens stand.
    pub(super) fn extend_head(&mut self, rows: &[Row]) {
        if let Some(head) = self.head.as_mut().filter(|_| !rows.is_empty()) {
            head.follow(self.decoder.own(), &mut Run::of_pass(rows));
        }
    }

    /// After a step's main pass has been sampled.
    pub(super) fn draft_with_head(&mut self, rows: &[StepRow], outputs: &mut [RowOutput]) {
        let Some(head) = &mut self.head else { return };
        let mut runs = Run::of_step(rows, outputs, head.memory.block_tokens(), head.positions);
        if !runs.is_empty() {
            head.follow(self.decoder.own(), &mut runs);
        }
        runs.into_iter().for_each(|run| outputs[run.row].draft = run.draft().to_vec());
    }

    /// The head's pages are complete when the step is. It can no longer be cancelled.
    pub(super) fn report_head(&self, on_layer: &mut OnLayer) {
        let (first, count) = (self.layout.layers, self.head.as_ref().map_or(0, |head| head.memory.shared().pages.count));
        let _ = (first..first + count).try_for_each(on_layer);
    }
}

impl Head {
    pub(super) fn kv(&self) -> HeadKv {
        self.memory.shared()
    }

    pub(super) fn graph_fault(&self) -> Option<String> {
        Some(format!("the draft head: {}", self.drafter.as_ref()?.decoder.graph_fault()?))
    }

    /// A head that fails costs speed, not the step, unless it is split between ranks. Its pages are zeros from then on.
    fn follow(&mut self, model: &dyn Forward, runs: &mut [Run]) {
        if let Some(Err(error)) = self.drafter.as_mut().map(|drafter| drafter.follow(model, &self.memory, runs)) {
            tracing::error!(%error, "the draft head failed and is not used any more");
            self.drafter = None;
        }
        if self.drafter.is_none() {
            runs.iter().for_each(|run| self.memory.clear(run));
        }
    }
}

impl Drafter {
    /// Caches the runs' tokens, and adds their drafts. In a decode step one pass does that and drafts the first token.
    fn follow(&mut self, model: &dyn Forward, memory: &Memory, runs: &mut [Run]) -> Result<(), ModelError> {
        let (_no_grad, _stream, ends) = (tch::no_grad_guard(), self.stream.enter()?, model.ends());
        let after = self.decoder.combine(&model.tapped()?, ends)?;
        let before = memory.states_before(runs, after.device())?;
        memory.keep_states(runs, &after)?;
        // A token takes the state of the one before it: of the pass, or from memory.
        let (states, tokens) = (Tensor::f_cat(&[&after, &before], 0)?, after.size()[0]);
        let inputs = |(index, run): (usize, &Run)| run.inputs(tokens + index as i64).collect::<Vec<_>>();
        let mut inputs: Vec<Vec<i64>> = runs.iter().enumerate().map(inputs).collect();
        let mut firsts: Vec<usize> = vec![0; runs.len()];
        if !runs.iter().all(|run| run.is_decode) || runs.iter().all(|run| run.wanted == 0) {
            let rows: Vec<Row> = runs.iter().map(|run| run.row(0..run.computed, false, memory.block_tokens())).collect();
            let own = runs.iter().zip(&mut inputs).flat_map(|(run, inputs)| inputs.drain(..run.computed));
            self.decoder.forward(&rows, select(&states, &own.collect::<Vec<_>>())?, Some(ends))?;
            firsts = runs.iter().map(|run| run.computed).collect();
        }
        let mut states = select(&states, &inputs.concat())?;
        while runs.iter().any(Run::is_drafting) {
            let ends_of_pass: Vec<usize> = runs.iter().map(Run::known).collect();
            states = self.draft_next((runs, &firsts), states, memory.block_tokens(), ends)?;
            firsts = ends_of_pass;
        }
        Ok(())
    }

    /// Computes each run's tokens from one of `firsts` on, and drafts one more where that is wanted. Returns the states for the next.
    fn draft_next(
        &mut self,
        (runs, firsts): (&mut [Run], &[usize]),
        states: Tensor,
        block_tokens: usize,
        ends: &dyn Any,
    ) -> Result<Tensor, ModelError> {
        let (mut rows, mut drafting) = (Vec::new(), Vec::new());
        for (run, first) in runs.iter().zip(firsts) {
            for index in *first..run.known() {
                let drafts = run.is_drafting() && index + 1 == run.known();
                drafting.extend((drafts || self.samples_all).then_some(drafts));
                rows.push(run.row(index..index + 1, drafts || self.samples_all, block_tokens));
            }
        }
        let hidden = self.decoder.forward(&rows, states, Some(ends))?.expect("a row samples");
        let prediction = self.decoder.predict(&select(&hidden, &indices(drafting))?, ends)?;
        let best = Vec::<i64>::try_from(prediction.logits.f_argmax(1, false)?.f_to_device(Device::Cpu)?)?;
        #[cfg(test)]
        self.logits.push(prediction.logits.shallow_clone());
        let go_on = runs.iter_mut().filter(|run| run.is_drafting()).zip(best).map(|(run, best)| {
            run.tokens.push(self.token_ids.get(best as usize).copied().unwrap_or(best as TokenId));
            run.is_drafting()
        });
        select(&prediction.states, &indices(go_on.collect()))
    }
}

fn indices(chosen: Vec<bool>) -> Vec<i64> {
    (0..).zip(chosen).filter_map(|(index, is_chosen)| is_chosen.then_some(index)).collect()
}

/// A copy of some rows.
fn select(all: &Tensor, rows: &[i64]) -> Result<Tensor, ModelError> {
    Ok(all.f_index_select(0, &Tensor::f_from_slice(rows)?.f_to_device(all.device())?)?)
}
