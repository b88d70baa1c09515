//! The beginning and the end of a padded pass: a decode step whose operations a CUDA graph can replay.
//!
//! Around the graph the host uploads the plan, launches the sampler and one spill, waits, and downloads the tokens.

use std::thread;

use millrace_checkpoint::ModelSpec;
use tch::Device;

use super::{Cuda, Pass};
use crate::ModelError;
use crate::backend::exchange::GraphOffer;
use crate::backend::weights::{Model, Moe};
use crate::backend::{GraphMode, Row, recurrent};
use crate::cuda::graphs::{Graphs, Padded, Size, copied, is_replayable};
use crate::cuda::padded::{PaddedPlan, PlanBuffer, has_drafts, padded_rows};
use crate::cuda::pool::Pool;
use crate::cuda::sample::SamplePlan;
use crate::cuda::sparse::SparseKernels;
use crate::sparse::Sequences;

/// `None` if the pool does not run our kernels.
pub(super) fn graphs(spec: &ModelSpec, pool: &Pool, device: Device) -> Result<Option<Graphs>, ModelError> {
    let model = (spec.max_positions, recurrent::is_recurrent(spec));
    let is_alone = spec.placement.rank.parallel.world() == 1;
    Ok(PlanBuffer::new(pool, &spec.windows(), model, device)?.map(|buffer| Graphs::new(buffer, device, is_alone)))
}

impl Cuda {
    /// A padded pass for `rows`, which have the device's slots, if they allow one.
    pub(super) fn begin_padded<'a>(&mut self, rows: &mut [Row<'a>]) -> Result<Option<Pass<'a>>, ModelError> {
        let (results, ordered) = (rows.iter().filter(|row| row.sample.is_some()).count(), self.graph_mode.take());
        let Some(size) = self.padded_size(rows).filter(|_| self.graphs.is_some() && !self.pool.is_beside_load()) else {
            return Ok(None);
        };
        rows.sort_by_key(|row| row.sample.is_none());
        let uploaded = self.with_buffer(|this, buffer| buffer.upload(rows, size, this.ground(), &this.pool))?;
        let Some(PaddedPlan { plan, rope, sequences, sampling }) = uploaded else {
            assert!(!self.is_data_parallel, "the other data-parallel ranks run the graph that this one has offered");
            return Ok(None);
        };
        let pass = Pass::new(plan, SamplePlan::uploaded(rows, &sampling)?);
        let mode = ordered.unwrap_or_else(|| self.schedule.next(size, thread::current().id()));
        Ok(Some(Pass { padded: Some(Padded::new(size, mode, results, rope)), sequences: Some(sequences), ..pass }))
    }

    /// See [`crate::backend::Backend::decide_graph`].
    pub(super) fn next_graph_mode(&mut self, rows: &[Row]) -> GraphMode {
        self.padded_size(rows).map_or(GraphMode::Eager, |size| self.schedule.next(size, thread::current().id()))
    }

    /// `None` if no graph can replay `rows`. A rank without graphs still answers, for the later stages.
    pub(super) fn padded_size(&self, rows: &[Row]) -> Option<Size> {
        if self.is_data_parallel { self.agreed_size } else { self.own_size(rows) }
    }

    /// See [`crate::backend::Backend::offer_graph`].
    pub(super) fn graph_offer(&self, rows: &[Row], model: &Model<Self>) -> Option<GraphOffer> {
        let buffer = &self.graphs.as_ref()?.buffer;
        let least = self.own_size(rows).filter(|_| buffer.batches_states(rows))?;
        let exchange_tokens_max = model.mixtures().map(Moe::captured_tokens_max).min()?;
        Some(GraphOffer { least, rows_max: buffer.rows_max(rows), exchange_tokens_max })
    }

    /// See [`crate::backend::Backend::set_graph_size`].
    pub(super) fn agree_on_size(&mut self, size: Option<Size>) {
        self.agreed_size = size;
        if let Some((graphs, size)) = self.graphs.as_mut().zip(size) {
            graphs.buffer.pad_to(size.rows);
        }
    }

    fn own_size(&self, rows: &[Row]) -> Option<Size> {
        let results = rows.iter().filter(|row| row.sample.is_some()).count();
        // LongRoPE has rows that do not sample. They go last, unless states or other ranks depend on the order.
        let may_reorder = self.is_alone && !self.is_recurrent && results > 0 && rows.iter().any(|row| row.long_rope);
        // A padded step's tables end at `context_max`. A row that repeats a block, as the warm-up's does, may be longer.
        let is_within_tables = rows.iter().all(|row| row.end() as usize <= self.context_max);
        let fits = is_within_tables && self.graphs.as_ref().is_none_or(|graphs| graphs.buffer.takes(rows));
        let is_decode =
            fits && rows.iter().all(is_replayable) && (results == rows.len() || may_reorder) && self.pool.overflow(rows) == 0;
        let size = padded_rows(rows.len()).filter(|_| is_decode)?;
        let context = match self.sparse_positions {
            None => 0,
            Some(positions) if self.sparse.as_ref().is_some_and(SparseKernels::reads_lengths) => positions,
            Some(positions) => Sequences::graph_context(rows, size, positions)?,
        };
        Some(Size { rows: size, context, has_drafts: has_drafts(rows) })
    }

    /// See [`crate::backend::Backend::replay`].
    pub(super) fn replay_padded(&mut self, pass: &mut Pass<'_>) -> Result<bool, ModelError> {
        let (Some(graphs), Some(padded)) = (&mut self.graphs, &mut pass.padded) else { return Ok(false) };
        if graphs.replay(padded)? {
            return Ok(true);
        }
        // Tables that were only captured have no numbers.
        pass.plan.batches.iter_mut().for_each(|(_, batch)| batch.paged = None);
        pass.states = Default::default();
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
        // An idle data-parallel rank has computed only padding.
        if pass.rows.is_empty() {
            return self.pool.wait();
        }
        if let (Some(padded), true) = (&pass.padded, self.has_head) {
            pass.launched = Some(self.launch_sampler(&pass.sampling, padded.output()?, None)?);
        }
        self.prepare_next(pass)?;
        self.pool.spill_step(&pass.plan.spans)?;
        (0..self.attention.windows.len() as u16).for_each(report);
        Ok(())
    }

    /// Writes the plan of the next step, and waits for the uploads of this one, whose pages are locked until then.
    pub(super) fn prepare_next(&mut self, pass: &mut Pass<'_>) -> Result<(), ModelError> {
        self.pool.prepare_next(pass.rows);
        self.with_buffer(|this, buffer| buffer.prepare(&this.pool.expected(pass.rows), this.ground(), &this.pool))?;
        pass.arriving.drain(..).try_for_each(|landing| landing.wait())
    }

    /// How the leader of several ranks samples `rows`, whose pass has ended.
    pub(super) fn plan_head<'a>(&mut self, rows: &[Row<'a>]) -> Result<SamplePlan<'a>, ModelError> {
        match self.graphs.as_mut().map(|graphs| graphs.buffer.upload_sampling(rows, &self.pool)).transpose()?.flatten() {
            Some(words) => SamplePlan::uploaded(rows, &words),
            None => SamplePlan::new(rows, self.device),
        }
    }

    fn with_buffer<T>(&mut self, call: impl FnOnce(&Self, &mut PlanBuffer) -> T) -> T {
        let mut graphs = self.graphs.take().expect("a padded pass has graphs");
        let result = call(self, &mut graphs.buffer);
        self.graphs = Some(graphs);
        result
    }
}
