//! The beginning and the end of a padded pass: a decode step whose operations a CUDA graph can replay.
//!
//! Around the graph the host uploads the plan, launches the sampler and one spill, waits, and downloads the tokens.

use millrace_checkpoint::ModelSpec;
use tch::Device;

use super::{Cuda, Pass};
use crate::ModelError;
use crate::backend::Row;
use crate::cuda::graphs::{Graphs, Padded, copied, is_replayable};
use crate::cuda::padded::{self, PaddedPlan, PlanBuffer, padded_rows};
use crate::cuda::pool::Pool;
use crate::cuda::sample::SamplePlan;

/// `None` if the pool does not run our kernels.
pub(super) fn graphs(spec: &ModelSpec, pool: &Pool, device: Device) -> Result<Option<Graphs>, ModelError> {
    Ok(PlanBuffer::new(pool, &spec.windows(), spec.max_positions, device)?.map(|buffer| Graphs::new(buffer, device)))
}

impl Cuda {
    /// A padded pass for `rows`, which have the device's slots, if they allow one.
    pub(super) fn begin_padded<'a>(&mut self, rows: &mut [Row<'a>]) -> Result<Option<Pass<'a>>, ModelError> {
        let results = rows.iter().filter(|row| row.sample.is_some()).count();
        // LongRoPE has rows that do not sample. They go last, unless states or other ranks depend on the order.
        let may_reorder = self.is_alone && !self.is_recurrent && results > 0;
        let fits = self.graphs.as_ref().is_some_and(|graphs| graphs.buffer.takes(rows));
        let is_decode = fits && rows.iter().all(is_replayable) && (results == rows.len() || may_reorder);
        let Some(size) = padded_rows(rows.len()).filter(|_| is_decode) else { return Ok(None) };
        let Some(sequences) = padded::sequences(rows, self.layout.block_tokens.into(), self.is_recurrent) else { return Ok(None) };
        rows.sort_by_key(|row| row.sample.is_none());
        let (spans, mut graphs) =
            (self.pool.step_spans(rows, self.is_recurrent), self.graphs.take().expect("the rows fit its buffer"));
        let uploaded = graphs.buffer.upload((rows, size), (spans, sequences), self.ground(), &self.pool);
        self.graphs = Some(graphs);
        let PaddedPlan { plan, rope, sequences, sampling } = uploaded?;
        let pass = Pass::new(plan, SamplePlan::uploaded(rows, &sampling)?);
        Ok(Some(Pass { padded: Some(Padded::new(size, results, rope)), sequences: Some(sequences), ..pass }))
    }

    /// See [`crate::backend::Backend::replay`].
    pub(super) fn replay_padded(&mut self, pass: &mut Pass<'_>) -> Result<bool, ModelError> {
        let (Some(graphs), Some(padded)) = (&mut self.graphs, &mut pass.padded) else { return Ok(false) };
        if graphs.replay(padded)? {
            return Ok(true);
        }
        pass.angles = self.ropes.iter().map(|rope| rope.padded_angles(&padded.rope)).collect::<Result<_, _>>()?;
        if let Some(input) = padded.input.as_ref().map(copied).transpose()? {
            self.begin_stage(pass, input)?;
        }
        Ok(false)
    }

    /// See [`crate::backend::Backend::launched`].
    pub(super) fn launched_padded(&mut self, pass: &mut Pass<'_>, result: Result<(), ModelError>) -> Result<bool, ModelError> {
        let Some(logits) = pass.padded.as_mut().map(|padded| padded.logits.take()) else { return result.map(|()| true) };
        let output = result.and_then(|()| logits.map_or_else(|| self.end_stage(pass), Ok));
        let (graphs, padded) = self.graphs.as_mut().zip(pass.padded.as_mut()).expect("only graphs pad a pass");
        graphs.launched(padded, output)
    }

    /// Samples, prepares the next step while the device works, and brings all layers to the host.
    pub(super) fn finish_padded(&mut self, pass: &mut Pass<'_>, report: &mut dyn FnMut(u16)) -> Result<(), ModelError> {
        if let (Some(padded), true) = (&pass.padded, self.is_alone) {
            pass.launched = Some(pass.sampling.launch(padded.output()?, self.ops.as_ref())?);
        }
        self.pool.prepare_next(pass.rows);
        pass.arriving.drain(..).try_for_each(|landing| landing.wait())?;
        self.pool.spill_step(&pass.plan.spans)?;
        (0..self.attention.windows.len() as u16).for_each(report);
        Ok(())
    }
}
