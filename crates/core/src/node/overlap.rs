//! Computes the new tokens of a prompt beside the fetch of its history: each layer as soon as the history's is verified.
//!
//! Such a step has the engine to itself, so it begins only when nothing else can compute, and is stopped as soon as something can.
//! Its last layer waits for the end of the load. Until then it has sampled, cached and sent nothing, and can be discarded.

use super::{Node, NodeOutput};
use crate::batch::AfterLoad;
use crate::engine::StepInput;
use crate::ids::AttemptId;
use crate::planted::{TierBug, planted_tier};

/// The step in flight, while its load has not ended.
#[derive(Debug)]
pub(super) struct Overlap {
    load: AttemptId,
    /// The blocks that it assumes.
    blocks: usize,
    step: StepInput,
    allowed_layers: u16,
    pub(super) computed_layers: u16,
    stopped: bool,
}

impl Overlap {
    /// Whether the engine may be waiting for the load.
    pub(super) const fn may_wait(&self) -> bool {
        !self.stopped
    }
}

impl Node {
    /// Lets steps run beside loads.
    pub(super) const fn allow_overlap(&mut self) {
        self.loads.overlaps = self.geometry.layout.layers > 1;
    }

    /// Called in each turn in which no ordinary step begins.
    pub(super) fn turn_overlap(&mut self) {
        let Some(load) = self.loads.overlap.as_ref().map(|overlap| overlap.load) else { return self.begin_overlap() };
        let verified = self.loads.verified(load, self.geometry.layout.layers);
        let overlap = self.loads.overlap.as_mut().expect("a step runs beside the load");
        match verified {
            _ if overlap.stopped => {}
            _ if self.batch.has_runnable() => self.stop_overlap(load),
            Some((blocks, layers)) if blocks == overlap.blocks => {
                let layers = layers.saturating_sub(self.loads.pages_ahead);
                let layers = (layers + u16::from(planted_tier(TierBug::LayerAheadOfLoad))).min(self.geometry.layout.layers - 1);
                if layers > overlap.allowed_layers {
                    overlap.allowed_layers = layers;
                    self.effects.push_back(NodeOutput::LimitLayers(layers));
                }
            }
            _ if planted_tier(TierBug::FailedLoadComputed) => {}
            _ => self.stop_overlap(load),
        }
    }

    /// Whether a step beside this load may still read or write its slots.
    pub(super) fn overlaps(&self, load: AttemptId) -> bool {
        self.loads.overlap.as_ref().is_some_and(|overlap| overlap.load == load)
    }

    /// Whether the step beside this load goes on if the load ends with `blocks` blocks.
    pub(super) fn overlap_holds(&self, load: AttemptId, blocks: usize) -> bool {
        let assumes = |overlap: &Overlap| overlap.blocks == blocks || planted_tier(TierBug::FailedLoadComputed);
        self.loads.overlap.as_ref().is_some_and(|overlap| overlap.load == load && !overlap.stopped && assumes(overlap))
    }

    pub(super) fn stop_overlap(&mut self, load: AttemptId) {
        if let Some(overlap) = self.loads.overlap.as_mut().filter(|overlap| overlap.load == load && !overlap.stopped) {
            overlap.stopped = true;
            self.effects.push_back(NodeOutput::StopStep);
        }
    }

    /// A sequence's load has ended with `blocks` blocks in place.
    pub(super) fn end_overlap(&mut self, load: AttemptId, blocks: usize, after: AfterLoad) {
        let holds = after == AfterLoad::Compute && self.overlap_holds(load, blocks);
        let Some(overlap) = self.loads.overlap.take_if(|_| holds) else {
            self.stop_overlap(load);
            return self.batch.loaded(load, blocks, after);
        };
        self.batch.adopt_step(self.now, load, overlap.blocks);
        self.effects.push_back(NodeOutput::LimitLayers(u16::MAX));
        self.follow_layers(&overlap.step);
        (0..overlap.computed_layers).for_each(|layer| self.on_layer(layer));
    }

    /// The step has ended before its load: it was stopped, or it failed.
    pub(super) fn discard_overlap(&mut self) {
        let Some(overlap) = self.loads.overlap.take() else { return };
        self.effects.push_back(NodeOutput::LimitLayers(u16::MAX));
        self.batch.discard_step();
        self.resume_load(overlap.load);
    }

    fn begin_overlap(&mut self) {
        if !self.loads.overlaps || self.batch.is_computing() {
            return;
        }
        let ahead = self.loads.pages_ahead;
        let Some((load, blocks, layers)) = self.loads.take_overlappable(self.geometry.layout.layers, ahead) else { return };
        let left_us = self.loads.elapsed_us(load, self.now) * u64::from(self.geometry.layout.layers - layers) / u64::from(layers);
        let free_tokens = left_us.saturating_mul(1_000) / self.rates.prompt_ns_per_token().max(1);
        let Some(step) = self.batch.step_beside_load(self.now, load, blocks, free_tokens as usize) else { return };
        let allowed_layers = (layers - ahead).min(self.geometry.layout.layers - 1);
        self.with_stores(|stores, cx| stores.map_pages(cx));
        self.effects.push_back(NodeOutput::LimitLayers(allowed_layers));
        self.start_step(step.clone());
        self.loads.overlap = Some(Overlap { load, blocks, step, allowed_layers, computed_layers: 0, stopped: false });
    }
}
