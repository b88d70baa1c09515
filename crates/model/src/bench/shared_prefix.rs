//! Sequences that decode on one long prefix, with cascade attention and without. The two engines take turns at every step.

use std::time::Instant;

use millrace_checkpoint::Checkpoint;
use millrace_types::engine::{EngineError, StepRow};
use millrace_types::ids::{RequestId, TokenId};
use tch::Device;

use super::{BLOCK_TOKENS, Out, PROMPTS, Plan, greedy_row, run};
use crate::engine::{BackendChoice, Source};
use crate::{Compute, ModelEngine, ModelError, Settings};
use millrace_options::Switch;
use millrace_options::Weights;
use millrace_types::layout::Dtype;

const SEQUENCES: usize = 16;
const PREFIX_TOKENS: usize = 4_000;
const PREFIX_BLOCKS: usize = PREFIX_TOKENS / BLOCK_TOKENS as usize;

/// Engines that hold the prefix: with cascade attention, then without.
pub(super) struct SharedPrefix([ModelEngine; 2]);

impl SharedPrefix {
    /// `None` where `plan` does not want its figures.
    pub(super) fn new(checkpoint: &Checkpoint, plan: &Plan) -> Result<Option<Self>, ModelError> {
        if !figures().iter().any(|figure| plan.wants(figure)) {
            return Ok(None);
        }
        let compute = Compute { threads: plan.threads, switch: Switch::Never, weights: Weights::Bf16, ..Compute::default() };
        let slots = PREFIX_BLOCKS + SEQUENCES * own_blocks(plan.steps);
        let settings = Settings { device: Device::Cpu, dtype: Dtype::Bf16, slots, block_tokens: BLOCK_TOKENS, compute };
        let load = |cascade: bool| {
            let backend = BackendChoice::Cpu { cascade };
            let mut engine = ModelEngine::new(Source::Checkpoint(checkpoint), &checkpoint.spec(), settings, backend)?;
            let prefix: Vec<_> = (0..PREFIX_TOKENS).map(|at| token(&engine, at)).collect();
            for (index, chunk) in prefix.chunks(PROMPTS[0]).enumerate() {
                let rows = vec![greedy_row(chunk, index * PROMPTS[0], 0..PREFIX_BLOCKS)];
                run(&mut engine, rows).map_err(|error| ModelError::Bench(error.to_string()))?;
            }
            Ok::<_, ModelError>(engine)
        };
        Ok(Some(Self([load(true)?, load(false)?])))
    }

    pub(super) fn measure(&mut self, steps: usize, out: &mut Out<'_>) -> Result<(), EngineError> {
        let mut seconds = [0.0; 2];
        for step in 0..steps {
            for (engine, seconds) in self.0.iter_mut().zip(&mut seconds) {
                let rows = (0..SEQUENCES).map(|sequence| decode_row(engine, sequence, step..steps)).collect();
                let begin = Instant::now();
                run(engine, rows)?;
                *seconds += begin.elapsed().as_secs_f64();
            }
        }
        let [with, without] = seconds.map(|seconds| (SEQUENCES * steps) as f64 / seconds);
        figures().iter().zip([with, without, with / without]).for_each(|(figure, value)| out(figure, value));
        Ok(())
    }
}

fn figures() -> [String; 3] {
    ["tokens/s", "without cascade attention, tokens/s", "speedup of cascade attention"]
        .map(|what| format!("decode, batch {SEQUENCES} on a shared prefix of {PREFIX_TOKENS} tokens, weights bf16, {what}"))
}

fn own_blocks(steps: usize) -> usize {
    steps.div_ceil(BLOCK_TOKENS.into())
}

fn token(engine: &ModelEngine, seed: usize) -> TokenId {
    ((seed * 7919 + 11) % engine.vocab()) as TokenId
}

/// The row of the first of the steps that are `left`.
fn decode_row(engine: &ModelEngine, sequence: usize, left: std::ops::Range<usize>) -> StepRow {
    let own = (0..own_blocks(left.end)).map(|block| PREFIX_BLOCKS + block * SEQUENCES + sequence);
    let tokens = [token(engine, left.start * SEQUENCES + sequence)];
    let mut row = greedy_row(&tokens, PREFIX_TOKENS + left.start, (0..PREFIX_BLOCKS).chain(own));
    row.attempt.request = RequestId(sequence as _);
    row
}
