//! The steps of twelve coding agents with long contexts. `gpu-check` times them, and the example `steps` runs them on the null device.
//!
//! What the blocks hold does not change the time, so no context is computed.

use std::ops::ControlFlow;

use millrace_kernels::KvSlab;
use millrace_types::device::Prefetch;
use millrace_types::engine::{Engine, EngineError, LateMasks, StepInput, StepRow};
use millrace_types::ids::RequestId;
use millrace_types::layout::KvLayout;

use super::{add_agent_options, greedy_row};

/// Each sequence has blocks of its own.
#[derive(Clone, Copy, Debug)]
pub struct Agents {
    layout: KvLayout,
    vocab: usize,
    /// Cached tokens of each sequence.
    context: usize,
}

impl Agents {
    /// As many as eight H100s hold of Llama 70B.
    pub const SEQUENCES: usize = 12;
    /// The context of a long session.
    pub const CONTEXT: usize = 100_000;
    /// New tokens of a turn, and the most steps that the sequences decode.
    pub const TURN_TOKENS: usize = 700;

    /// With `context` cached tokens each.
    #[must_use]
    pub const fn new(layout: KvLayout, vocab: usize, context: usize) -> Self {
        Self { layout, vocab, context }
    }

    /// The blocks of all sequences.
    #[must_use]
    pub fn blocks(&self) -> usize {
        Self::SEQUENCES * self.sequence_blocks()
    }

    /// Makes the device's copy of the first sequence's history stale, so that it comes from the host pool again.
    pub fn evict(&self, slab: &KvSlab) {
        (0..self.sequence_blocks()).for_each(|slot| drop(slab.write(slot, 0)));
    }

    /// The first sequence's next turn, alone in its step.
    #[must_use]
    pub fn turn(&self) -> StepInput {
        StepInput::new(vec![self.row(0, 0, Self::TURN_TOKENS)])
    }

    /// A decode step of the others, beside which the first sequence's history is prefetched.
    #[must_use]
    pub fn beside_prefetch(&self) -> StepInput {
        let mut step = self.decode(0);
        let mut first = step.rows.remove(0);
        first.table.truncate(self.layout.blocks(self.context));
        step.prefetches = vec![Prefetch::new(first.attempt, first.table)];
        step
    }

    /// The decode step after `decoded` others.
    #[must_use]
    pub fn decode(&self, decoded: usize) -> StepInput {
        StepInput::new((0..Self::SEQUENCES).map(|sequence| self.row(sequence, decoded, 1)).collect())
    }

    /// Runs decode steps in a node's order with async scheduling: each is launched before the one before it is collected, and gets its
    /// masks after that.
    ///
    /// # Errors
    /// When the engine fails, or cannot launch such steps.
    pub fn decode_ahead(&self, engine: &mut dyn Engine, steps: usize, has_grammar: bool) -> Result<(), EngineError> {
        let mut first = self.decode(0);
        for row in first.rows.iter_mut().filter(|_| has_grammar) {
            add_agent_options(row, self.vocab, 0.05);
        }
        let options: Vec<_> = first.rows.iter().map(|row| row.options.clone()).collect();
        let masks: LateMasks = options.iter().flatten().map(|own| (own.attempt, own.masks[0].clone())).collect();
        engine.submit(first)?;
        for decoded in 1..steps {
            let mut step = self.decode(decoded);
            for ((index, row), options) in (0..).zip(&mut step.rows).zip(&options) {
                row.follows = Some(index);
                row.options.clone_from(options);
                if let Some(own) = &mut row.options {
                    own.is_ahead = true;
                    own.awaits_mask = true;
                    own.masks.clear();
                }
            }
            engine.submit(step)?;
            collect(engine)?;
            if has_grammar {
                engine.give_masks(&masks)?;
            }
        }
        collect(engine)
    }

    fn sequence_blocks(&self) -> usize {
        self.layout.blocks(self.context + Self::TURN_TOKENS)
    }

    fn row(&self, sequence: usize, decoded: usize, tokens: usize) -> StepRow {
        let (start, first) = (self.context + decoded, sequence * self.sequence_blocks());
        let mut row = greedy_row(&vec![1; tokens], start, first..first + self.layout.blocks(start + tokens));
        row.attempt.request = RequestId(sequence as u128);
        row.defers_state = true;
        row
    }
}

fn collect(engine: &mut dyn Engine) -> Result<(), EngineError> {
    engine.collect(&mut |_| ControlFlow::Continue(()))?;
    engine.settle()
}
