//! Runs the largest steps of a GPU node once before it serves. CUDA loads kernels and workspaces on first use, and a step that does not fit
//! beside the KV pool must fail now, not under load.

use std::ops::ControlFlow;

use millrace_core::engine::{Engine, EngineError, StepInput, StepRow};

use crate::ModelEngine;
use crate::bench::greedy_row as row;
use crate::pool_size::StepLimits;

/// `blocks` is the size of the device's pool, and `positions` the model's context. It writes to slots that nothing has cached yet.
pub(crate) fn warm_up(engine: &mut ModelEngine, limits: StepLimits, blocks: usize, positions: usize) -> Result<(), EngineError> {
    let (layout, began) = (engine.layout(), std::time::Instant::now());
    let block_tokens = usize::from(layout.block_tokens);
    let context = positions.min(blocks * block_tokens);
    let prompt = vec![0; limits.tokens.min(context)];
    let prompt_blocks = layout.blocks(prompt.len());
    let singles = |slots: std::ops::Range<usize>| slots.map(|slot| row(&[0], 0, [slot]));
    let mut run = |rows: Vec<StepRow>| engine.execute(StepInput::new(rows), &mut |_| ControlFlow::Continue(())).map(drop);
    let beside = singles(prompt_blocks..blocks).take(limits.rows - 1);
    run(beside.chain([row(&prompt, 0, 0..prompt_blocks)]).collect())?;
    run(singles(0..blocks).take(limits.rows).collect())?;
    // One block stands for all of the history, so that it need not be computed.
    let history_blocks = (context - prompt.len()) / block_tokens;
    let table = std::iter::repeat_n(0, history_blocks).chain(1..=prompt_blocks);
    if history_blocks > 0
        && let Err(error) = run(vec![row(&prompt, history_blocks * block_tokens, table)])
    {
        tracing::warn!(context, %error, "prompts near the longest context will fail; lower --step-tokens or the KV pool's size");
    }
    tracing::info!(seconds = began.elapsed().as_secs_f64(), "warmed up");
    Ok(())
}
