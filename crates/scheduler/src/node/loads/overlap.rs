//! Computes the new tokens of a prompt beside the fetch of its history: each layer as soon as the history's is verified.
//!
//! Such a step has the engine to itself, so it begins only when nothing else can compute, and is stopped as soon as something can.
//! Its last layer waits for the end of the load. Until then it has sampled, cached and sent nothing, and can be discarded.

use millrace_types::engine::StepInput;
use millrace_types::ids::AttemptId;
use millrace_types::planted::{Bug, planted};

use super::{Ended, EndedSequence, Loader, Loads, Phase};
use crate::batch::AfterLoad;
use crate::node::NodeOutput;

/// The step in flight, while its load has not ended.
#[derive(Debug)]
pub(super) struct Overlap {
    load: AttemptId,
    /// The blocks that it assumes.
    blocks: usize,
    step: StepInput,
    allowed_layers: u16,
    computed_layers: u16,
    stopped: bool,
}

/// A step that began beside a load, and now counts as an ordinary one.
#[derive(Debug)]
pub(in crate::node) struct AdoptedStep {
    pub step: StepInput,
    /// The layers that the engine has reported so far.
    pub computed_layers: u16,
}

impl Loads {
    /// Lets steps run beside loads. A step may touch `pages_ahead` pages beyond the layer that it is allowed.
    pub(in crate::node) const fn allow_overlap(&mut self, layers: u16, pages_ahead: u16) {
        self.overlaps = layers > 1;
        self.pages_ahead = pages_ahead;
    }

    /// Whether the step in flight runs beside a load.
    pub(in crate::node) const fn has_overlap(&self) -> bool {
        self.overlap.is_some()
    }

    /// Whether the engine may be waiting for a load.
    pub(in crate::node) fn may_hold_up_engine(&self) -> bool {
        self.overlap.as_ref().is_some_and(|overlap| !overlap.stopped)
    }

    pub(in crate::node) const fn on_layer(&mut self, layer: u16) {
        if let Some(overlap) = &mut self.overlap {
            overlap.computed_layers = layer + 1;
        }
    }

    /// Whether a step beside this load may still read or write its slots.
    pub(super) fn has_step_beside(&self, load: AttemptId) -> bool {
        self.overlap.as_ref().is_some_and(|overlap| overlap.load == load)
    }
}

impl Loader<'_> {
    /// Called in each turn in which no ordinary step begins. Returns a step for the engine.
    pub(in crate::node) fn turn_overlap(&mut self) -> Option<StepInput> {
        let Some(load) = self.loads.overlap.as_ref().map(|overlap| overlap.load) else { return self.begin_overlap() };
        let verified = self.loads.verified(load, self.cx.geometry.layout.layers);
        let overlap = self.loads.overlap.as_mut().expect("a step runs beside the load");
        match verified {
            _ if overlap.stopped => {}
            _ if self.cx.batch.has_runnable() => self.stop_overlap(load),
            Some((blocks, layers)) if blocks == overlap.blocks => {
                let layers = layers.saturating_sub(self.loads.pages_ahead);
                let layers = (layers + u16::from(planted(Bug::LayerAheadOfLoad))).min(self.cx.geometry.layout.layers - 1);
                if layers > overlap.allowed_layers {
                    overlap.allowed_layers = layers;
                    self.cx.effects.push_back(NodeOutput::LimitLayers(layers));
                }
            }
            _ if planted(Bug::FailedLoadComputed) => {}
            _ => self.stop_overlap(load),
        }
        None
    }

    /// Whether the step beside this load goes on if the load ends with `blocks` blocks.
    pub(super) fn overlap_holds(&self, load: AttemptId, blocks: usize) -> bool {
        let assumes = |overlap: &Overlap| overlap.blocks == blocks || planted(Bug::FailedLoadComputed);
        self.loads.overlap.as_ref().is_some_and(|overlap| overlap.load == load && !overlap.stopped && assumes(overlap))
    }

    pub(super) fn stop_overlap(&mut self, load: AttemptId) {
        if let Some(overlap) = self.loads.overlap.as_mut().filter(|overlap| overlap.load == load && !overlap.stopped) {
            overlap.stopped = true;
            self.cx.effects.push_back(NodeOutput::StopStep);
        }
    }

    /// Tells the scheduler that a sequence's load has ended. Returns the step beside the load, if that goes on.
    pub(in crate::node) fn resume_sequence(&mut self, ended: &EndedSequence) -> Option<AdoptedStep> {
        let EndedSequence { attempt, blocks, after, .. } = *ended;
        let holds = after == AfterLoad::Compute && self.overlap_holds(attempt, blocks);
        let Some(overlap) = self.loads.overlap.take_if(|_| holds) else {
            self.stop_overlap(attempt);
            self.cx.batch.loaded(attempt, blocks, after);
            return None;
        };

        self.cx.batch.adopt_step(self.cx.now, attempt, overlap.blocks);
        self.cx.effects.push_back(NodeOutput::LimitLayers(u16::MAX));
        Some(AdoptedStep { step: overlap.step, computed_layers: overlap.computed_layers })
    }

    /// The step has ended before its load: it was stopped, or it failed.
    pub(in crate::node) fn discard_overlap(&mut self) -> Option<Ended> {
        let load = self.loads.overlap.take()?.load;
        self.cx.effects.push_back(NodeOutput::LimitLayers(u16::MAX));
        self.cx.batch.discard_step();
        if self.loads.is_in(load, |phase| phase == Phase::StoppingStep) { self.next_round(load) } else { None }
    }

    fn begin_overlap(&mut self) -> Option<StepInput> {
        if !self.loads.overlaps || self.cx.batch.is_computing() {
            return None;
        }
        let all_layers = self.cx.geometry.layout.layers;
        let ahead = self.loads.pages_ahead;
        let (load, blocks, layers) = self.loads.take_overlappable(all_layers, ahead)?;

        // The tokens that the engine computes while the other layers arrive cost nothing.
        let left_us = self.loads.elapsed_us(load, self.cx.now) * u64::from(all_layers - layers) / u64::from(layers);
        let free_tokens = left_us.saturating_mul(1_000) / self.cx.rates.prompt_ns_per_token().max(1);
        let step = self.cx.batch.step_beside_load(self.cx.now, load, blocks, free_tokens as usize)?;

        let allowed_layers = (layers - ahead).min(all_layers - 1);
        self.stores.map_pages(&mut self.cx);
        self.cx.effects.push_back(NodeOutput::LimitLayers(allowed_layers));
        self.loads.overlap = Some(Overlap { load, blocks, step: step.clone(), allowed_layers, computed_layers: 0, stopped: false });
        Some(step)
    }
}
