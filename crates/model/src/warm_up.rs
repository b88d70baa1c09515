//! The largest steps of a GPU node. `probe` measures them to size the KV pool, and the node runs them once before it serves: CUDA loads
//! kernels and workspaces on first use, and a step that does not fit beside the pool must fail now, not under load.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use millrace_types::engine::{DraftRequest, Engine, EngineError, RowOptions, StepInput, StepRow};
use millrace_types::layout::KvLayout;
use tch::Device;

use crate::ModelEngine;
use crate::bench::greedy_row as row;
use crate::cuda::padded_rows;
use crate::device::probe::{is_lost, step_failure};
use crate::fast_paths::FastPaths;
use crate::pool_size::PoolError;
use crate::startup::{self, Phase};
use millrace_checkpoint::spec::GpuStep;

/// What an engine is warmed up for.
#[derive(Clone, Copy)]
pub(crate) struct WarmUp {
    pub(crate) device: Device,
    pub(crate) paths: FastPaths,
    pub(crate) limits: GpuStep,
    /// Of the device's pool.
    pub(crate) blocks: usize,
    /// The model's context.
    pub(crate) positions: usize,
    /// Whether decode steps of every padded size run, so that a GPU captures them.
    pub(crate) captures: bool,
}

/// The largest steps on a device pool of `blocks` blocks.
pub(crate) struct WorstSteps {
    pub(crate) limits: GpuStep,
    pub(crate) layout: KvLayout,
    pub(crate) blocks: usize,
}

impl WorstSteps {
    /// The longest prompt beside all other sequences, and a decode step of all. Nothing is cached. Then the capture of the largest
    /// CUDA graph, whose memory the smaller ones share.
    pub(crate) fn short(&self, context: usize) -> Vec<Vec<StepRow>> {
        let prompt = vec![0; self.limits.tokens.min(context)];
        let prompt_blocks = self.layout.blocks(prompt.len());
        let mixed = singles(prompt_blocks..self.blocks).take(self.limits.rows - 1).chain([row(&prompt, 0, 0..prompt_blocks)]);
        let decode: Vec<StepRow> = singles(0..self.blocks).take(self.limits.rows).collect();
        [mixed.collect(), decode].into_iter().chain(self.captures().take(2)).collect()
    }

    /// Two decode steps of each padded size, largest first. A GPU captures the second.
    fn captures(&self) -> impl Iterator<Item = Vec<StepRow>> {
        let mut batches: Vec<usize> = (1..=self.limits.rows.min(self.blocks)).filter(|rows| padded_rows(*rows).is_some()).collect();
        batches.dedup_by_key(|rows| padded_rows(*rows));
        batches.into_iter().rev().flat_map(|rows| [rows; 2]).map(|rows| singles(0..rows).collect())
    }

    /// The same at the end of `context` tokens. One block stands for all of the history, so that it need not be computed.
    pub(crate) fn long(&self, context: usize) -> Vec<Vec<StepRow>> {
        let block_tokens = usize::from(self.layout.block_tokens);
        let step = |tokens: usize| {
            let (history, own) = ((context - tokens) / block_tokens, self.layout.blocks(tokens));
            let long = row(&vec![0; tokens], history * block_tokens, std::iter::repeat_n(0, history).chain(1..=own));
            (history > 0).then(|| singles(own + 1..self.blocks).take(self.limits.rows - 1).chain([long]).collect())
        };
        [self.limits.tokens.min(context), 1].into_iter().filter_map(step).collect()
    }
}

fn singles(slots: Range<usize>) -> impl Iterator<Item = StepRow> {
    slots.map(|slot| row(&[0], 0, [slot]))
}

/// Makes the second row a draft token of the first.
fn with_draft(mut rows: Vec<StepRow>) -> Vec<StepRow> {
    rows[1] = row(&[0], 1, [0]);
    rows
}

/// Asks a head for two tokens, so that it runs both kinds of its decode passes.
fn drafting(mut rows: Vec<StepRow>) -> Vec<StepRow> {
    for row in &mut rows {
        let mut options = RowOptions::new(row.attempt, Arc::default(), 0);
        options.draft = Some(DraftRequest::of_head(2, row.table.clone()));
        row.options = Some(options);
    }
    rows
}

/// The blocks of the longest sequence, if offloading, windows or recurrent states make that more than the device's whole blocks.
fn longest_blocks(engine: &mut ModelEngine) -> Option<usize> {
    let report = engine.device_report()?;
    if let Some(offload) = report.offload {
        return Some(offload.longest_blocks());
    }
    let kept = engine.windows.as_ref()?.kept_blocks_max();
    report.memories.iter().map(|memory| memory.longest_blocks(kept)).min()
}

impl WarmUp {
    /// Writes to slots that nothing has cached yet. Returns the error of a step at the longest context, if the engine can go on after it.
    pub(crate) fn run(self, engine: &mut ModelEngine) -> Result<Option<EngineError>, PoolError> {
        startup::enter(Phase::WarmUp);
        self.steps(engine).map_err(|error| step_failure(self.device, self.paths, error))
    }

    fn steps(self, engine: &mut ModelEngine) -> Result<Option<EngineError>, EngineError> {
        let Self { limits, blocks, positions, .. } = self;
        let (mut worst, began) = (WorstSteps { limits, layout: engine.layout(), blocks }, std::time::Instant::now());
        let longest = longest_blocks(engine).unwrap_or(blocks);
        let block_tokens = usize::from(worst.layout.block_tokens);
        let tokens = |blocks: usize| positions.min(blocks.saturating_mul(block_tokens));
        let context = tokens(blocks);
        let slab = engine.slab().clone();
        let cells = (0..blocks).flat_map(|slot| (0..slab.layers()).map(move |page| (slot, page)));
        let borrowed: Vec<_> = cells.filter(|&(slot, page)| !slab.is_mapped(slot, page)).collect();
        borrowed.iter().for_each(|&(slot, page)| slab.set_mapped(slot, page, true));
        let speculation = engine.speculation;
        let mut run = |rows: Vec<StepRow>| {
            startup::advance();
            engine.execute(StepInput::new(rows), &mut |_| ControlFlow::Continue(())).map(drop)
        };
        worst.short(context).into_iter().try_for_each(&mut run)?;
        if self.captures {
            worst.captures().try_for_each(&mut run)?;
            let may_have_drafts =
                |rows: &Vec<StepRow>| speculation.tokens_max > 0 && (2..=speculation.rows_max).contains(&rows.len());
            worst.captures().filter(may_have_drafts).map(with_draft).try_for_each(&mut run)?;
            worst
                .captures()
                .filter(|rows| speculation.head && rows.len() < speculation.rows_max)
                .map(drafting)
                .try_for_each(&mut run)?;
        }
        let context = tokens(longest.min(slab.slots()));

        if context > tokens(blocks) {
            // The history takes a block too.
            worst.limits.tokens = worst.limits.tokens.min(tokens(blocks - 1).max(1));
        }
        startup::enter(Phase::WarmUp);
        let long = worst.long(context).into_iter().try_for_each(&mut run);
        let failure = match long {
            Err(error) if engine.is_lost() || is_lost(self.device, self.paths) => return Err(error),
            long => long.err(),
        };
        borrowed.iter().rev().for_each(|&(slot, page)| slab.set_mapped(slot, page, false));
        tracing::info!(context, seconds = began.elapsed().as_secs_f64(), "warmed up");
        Ok(failure)
    }
}
