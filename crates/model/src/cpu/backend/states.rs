//! Gives recurrent layers their inputs: the projections of a pass, or those that it has kept of draft tokens.

use millrace_simd::product::Into;

use super::{Cpu, Pass, Scratch};
use crate::ModelError;
use crate::backend::Row;
use crate::backend::recurrent::{Segment, joined_segments};
use crate::backend::weights::{Layer, Mixer};
use crate::cpu::linear::Linear;
use crate::cpu::matmul::sized;
use crate::cpu::recurrent::{RecurrentStep, States};

impl Pass<'_> {
    /// Keeps the inputs of its draft tokens, if it has any. `inputs` has `width` numbers for each token.
    pub(super) fn keep_drafts(&mut self, inputs: &[f32], width: usize) {
        let drafts = self.segments.iter().filter(|segment| segment.is_draft);
        let drafts: Vec<&[f32]> = drafts.map(|own| &inputs[own.tokens.start * width..own.tokens.end * width]).collect();
        self.draft_inputs.extend((!drafts.is_empty()).then(|| drafts.concat()));
    }
}

impl Cpu {
    /// Begins a recurrent layer with its norm and its `input` projection. Its output is [`Scratch::qkv`].
    pub(super) fn recurrent_step<'a>(
        &'a mut self,
        pass: &'a mut Pass<'_>,
        layer: &Layer<Self>,
        input: &Linear,
    ) -> Result<RecurrentStep<'a>, ModelError> {
        let Scratch { hidden, between: [projected, ..], .. } = &mut self.scratch;
        let mut width = input.matrix.rows();
        let tokens = hidden.len() / input.matrix.columns();
        self.multiplier.multiply(hidden, Some(layer.input_norm.get()), input, Into::Set(sized(projected, tokens * width)))?;
        if let Mixer::DeltaNet(net) = &layer.mixer {
            net.expand(projected, tokens, &mut self.multiplier)?;
            width = net.input_lens().iter().sum();
        }
        pass.keep_drafts(projected, width);
        Ok(self.step_over(&pass.segments, layer))
    }

    /// See [`crate::backend::Backend::confirm_drafts`].
    pub(super) fn advance_by_drafts(&mut self, rows: &[Row], layers: &[Layer<Self>]) -> Result<(), ModelError> {
        let (segments, (kept, tokens)) = (joined_segments(rows, self.block_tokens), self.drafts.take(rows)?);
        let accepted = |all: &Vec<f32>, width: usize| -> Vec<f32> {
            tokens.iter().flat_map(|token| &all[token * width..][..width]).copied().collect()
        };
        let mut kept = kept.iter();
        for layer in layers.iter().filter(|layer| layer.is_recurrent()) {
            for (history, inputs) in layer.histories().zip(&mut kept) {
                self.advance_history(&segments, history, &accepted(inputs, history.width));
            }
            let Some(inputs) = kept.next() else { break };
            let mut load = |width: usize| self.scratch.between[0] = accepted(inputs, width);
            match &layer.mixer {
                Mixer::DeltaNet(net) => {
                    load(net.input_lens().iter().sum());
                    net.mix(self.step_over(&segments, layer))?;
                }
                Mixer::Mamba2(mamba) => {
                    load(mamba.input.matrix.rows());
                    mamba.mix(self.step_over(&segments, layer))?;
                }
                Mixer::ShortConv(conv) => {
                    load(conv.input.matrix.rows());
                    conv.mix(self.step_over(&segments, layer))?;
                }
                _ => unreachable!("the layer is recurrent"),
            }
        }
        Ok(())
    }

    fn step_over<'a>(&'a mut self, segments: &'a [Segment], layer: &Layer<Self>) -> RecurrentStep<'a> {
        let page = self.shard.caches_of(layer.index)[0].pages.start;
        let runs = self.group.is_some().then(|| self.shard.runs(page));
        let Scratch { qkv, between, .. } = &mut self.scratch;
        let (states, tokens) =
            (States { segments, slab: &self.slab, layer: page, runs }, segments.last().map_or(0, |last| last.tokens.end));
        RecurrentStep { tokens, states, multiplier: &mut self.multiplier, between, out: qkv }
    }
}
