//! The forward pass of one rank among several: its stage's layers, and on the leader the LM head, as separate calls.
//!
//! In a pipeline nothing is kept from one call to the next, so the leader can run its layers for a step while earlier steps are in later
//! stages. Without one, a GPU's decode step has the LM head in its graph, and the output waits for the second call.
//! Hidden states, pages and locks are moved between processes by the caller.

#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::sync::Arc;

use millrace_checkpoint::{Checkpoint, ModelSpec};
use millrace_kernels::KvSlab;
use millrace_types::device::Prefetch;
use millrace_types::ids::Slot;
use millrace_types::layout::KvLayout;
use tch::Tensor;

use super::{Decoder, Forward, Running, SharedExperts, StateBackup, Taps};
use crate::backend::{Collective, GraphMode, PassInput, Row, Tail, TensorOps};
use crate::cpu::{self, Cpu};
use crate::cuda::{self, Cuda, CudaSetup};
use crate::engine::BackendChoice;
use crate::sampler::Output;
use crate::{ModelError, Settings};
use millrace_options::Switch;

/// One rank's [`Decoder`]. Every rank runs the same rows in the same order. [`Forward::forward`] is not for it.
pub(crate) trait Stage: Forward + SharedExperts {
    /// Computes the rank's layers. The first stage takes no `hidden`, and each later one what the stage before gave. The last gives
    /// the hidden states of the rows that sample, if there are any. It cannot be cancelled, because the other ranks would wait.
    ///
    /// `on_page` hears of each of the rank's pages, in order, once the rank's bytes of it are in host memory.
    fn run(
        &mut self,
        rows: &[Row],
        hidden: Option<Tensor>,
        prefetches: &[Prefetch],
        on_page: &mut dyn FnMut(u16),
    ) -> Result<Option<Tensor>, ModelError>;

    /// On the leader: the output for `rows`, from what the last stage gave.
    fn head(&mut self, rows: &[Row], hidden: Option<Tensor>) -> Result<Output, ModelError>;

    /// See [`Backend::decide_graph`].
    fn decide_graph(&mut self, rows: &[Row]) -> GraphMode;

    /// See [`Backend::set_graph_mode`].
    fn set_graph_mode(&mut self, mode: GraphMode);

    /// See [`Backend::read_next_by_layer`].
    fn read_next_by_layer(&mut self);

    /// See [`Backend::write_back_states`].
    fn write_back_states(&mut self, blocks: &[Slot]) -> Result<(), ModelError>;

    /// See [`Backend::discard_blocks`].
    fn discard_blocks(&mut self, blocks: &[Slot]) -> Result<(), ModelError>;

    /// The shapes of the f32 hidden states for `rows`: between stages, and after the last.
    fn hidden_shapes(&self, rows: &[Row]) -> [[i64; 2]; 2];

    /// Saves the recurrent states of all stages that `rows` overwrite. Call it before any rank starts on them.
    fn back_up(&self, rows: &[Row], backup: &mut StateBackup);
}

/// What a rank is made of.
pub(crate) struct RankSetup<'a> {
    pub(crate) checkpoint: &'a Checkpoint,
    /// From [`ModelSpec::for_rank`].
    pub(crate) spec: &'a ModelSpec,
    /// Of the whole model, as `slab` is.
    pub(crate) layout: KvLayout,
    pub(crate) slab: &'a Arc<KvSlab>,
    pub(crate) settings: Settings,
    pub(crate) backend: BackendChoice,
    /// `None` where the rank is alone in its stage. Loading does not use it.
    pub(crate) group: Option<Box<dyn Collective>>,
}

/// Loads the rank's slices of the weights.
pub(crate) fn load_stage(setup: RankSetup<'_>) -> Result<Box<dyn Stage>, ModelError> {
    let RankSetup { checkpoint, spec, layout, slab, mut settings, backend, group } = setup;
    let tensor_size = spec.placement.rank.parallel.tensor;
    assert_eq!(group.is_some(), tensor_size > 1, "ranks that share layers need their group");
    // Ranks that replicate a KV head write the same bytes of the pool, so they must round alike.
    if tensor_size > 1 && settings.compute.switch == Switch::Measured {
        settings.compute.switch = Switch::Never;
    }
    let (Settings { device, dtype, compute, slots, .. }, kv) = (settings, (layout, slab));
    tch::set_num_threads(i32::try_from(compute.threads.max(1)).unwrap_or(i32::MAX));
    Ok(match backend {
        BackendChoice::Cpu { cascade } => {
            compute.check(dtype)?;
            let open = |layout, slab: &Arc<KvSlab>| {
                Ok(Cpu::new(spec, layout, slab, settings).with_cascade_attention(cascade).in_group(group))
            };
            Box::new(Decoder::load(spec, &cpu::Loader::new(checkpoint, dtype, compute), kv, open)?)
        }
        BackendChoice::Cuda { device_blocks, paths } => {
            cuda::refuse(&settings)?;
            let (_no_grad, blocks) = (tch::no_grad_guard(), device_blocks.clamp(1, slots.max(1)));
            let open = |layout, slab: &Arc<KvSlab>| {
                Ok(Cuda::new(spec, CudaSetup { layout, slab, settings, blocks, paths })?.in_group(group))
            };
            Box::new(Decoder::load(spec, &cuda::Loader { checkpoint: Some(checkpoint), dtype, device, paths }, kv, open)?)
        }
    })
}

impl<B: TensorOps> Decoder<B> {
    /// Its taps, if they go from stage to stage.
    fn sent_taps(&self) -> Option<&Taps> {
        self.taps.as_ref().filter(|_| self.placement.rank.parallel.pipeline > 1)
    }
}

impl<B: TensorOps> Stage for Decoder<B> {
    fn run(
        &mut self,
        rows: &[Row],
        hidden: Option<Tensor>,
        prefetches: &[Prefetch],
        on_page: &mut dyn FnMut(u16),
    ) -> Result<Option<Tensor>, ModelError> {
        let (rank, pages_after) = (self.placement.rank, self.pages_after());
        assert_eq!(hidden.as_ref().map(Tensor::size), (rank.stage > 0).then(|| self.hidden_shapes(rows)[0].to_vec()));
        let versions = self.long_rope.map(|rope| rope.versions(rows));
        let rows = versions.as_deref().unwrap_or(rows);
        let tail = Tail::of(rows).filter(|_| rank.is_last_stage());
        let input = PassInput { rows, tail: tail.as_ref(), prefetches };
        let (report, cancelled) = (&mut |layer| pages_after(layer).for_each(&mut *on_page), &Cell::new(false));
        self.backend.allow_uploads_by_layer();
        let mut run = Running { pass: self.backend.begin(input)?, input, backup: None, report, cancelled };
        self.taps.iter_mut().try_for_each(|taps| taps.begin(rows))?;
        if let Some(hidden) = hidden {
            let hidden = self.sent_taps().map_or_else(|| Ok(hidden.shallow_clone()), |taps| taps.split(&hidden))?;
            self.backend.set_hidden(&mut run.pass, hidden)?;
        }
        let (takes_head, mut has_hidden) = (self.backend.takes_head(&run.pass), true);
        self.launch(&mut run, |this, run| {
            if rank.stage == 0 {
                this.backend.embed(&mut run.pass, this.model.ends.as_ref())?;
            }
            has_hidden = this.layers(run)?;
            if takes_head {
                this.backend.logits(&mut run.pass, this.model.leader_ends())?;
            }
            Ok(())
        })?;
        let hidden = (has_hidden && !takes_head).then(|| self.backend.hidden(&mut run.pass)).transpose()?;
        self.output = takes_head.then_some(self.backend.finish(run.pass, run.report)?);
        match self.sent_taps() {
            Some(taps) if rank.is_last_stage() => taps.join_last(hidden, self.hidden_size as i64).map(Some),
            Some(taps) => hidden.map(|hidden| taps.join(hidden)).transpose(),
            None => Ok(hidden),
        }
    }

    fn head(&mut self, rows: &[Row], hidden: Option<Tensor>) -> Result<Output, ModelError> {
        if let Some(output) = self.output.take() {
            return Ok(output);
        }
        let shape = self.hidden_shapes(rows)[1];
        assert_eq!(hidden.as_ref().map(Tensor::size), (shape[0] > 0).then(|| shape.to_vec()));
        let (sampled, is_sent) = (rows.iter().map(Row::output_tokens).sum::<usize>() as i64, self.sent_taps().is_some());
        let hidden = match (hidden, self.taps.as_mut().filter(|_| is_sent)) {
            (Some(both), Some(taps)) => taps.split_last(&both, sampled)?,
            (hidden, _) => hidden,
        };
        match hidden {
            Some(hidden) if rows[0].pooled => super::hidden_states(&hidden),
            Some(hidden) => self.backend.head(rows, &hidden, self.model.leader_ends()),
            None => Ok(Output::default()),
        }
    }

    fn decide_graph(&mut self, rows: &[Row]) -> GraphMode {
        let versions = self.long_rope.map(|rope| rope.versions(rows));
        self.backend.decide_graph(versions.as_deref().unwrap_or(rows))
    }

    fn set_graph_mode(&mut self, mode: GraphMode) {
        self.backend.set_graph_mode(mode);
    }

    fn read_next_by_layer(&mut self) {
        self.backend.read_next_by_layer();
    }

    fn write_back_states(&mut self, blocks: &[Slot]) -> Result<(), ModelError> {
        self.backend.write_back_states(blocks)
    }

    fn discard_blocks(&mut self, blocks: &[Slot]) -> Result<(), ModelError> {
        self.backend.discard_blocks(blocks)
    }

    fn hidden_shapes(&self, rows: &[Row]) -> [[i64; 2]; 2] {
        let versions = self.long_rope.map(|rope| rope.versions(rows));
        let tokens: usize = versions.as_deref().unwrap_or(rows).iter().map(|row| row.tokens.len()).sum();
        let sampled: usize = rows.iter().map(Row::output_tokens).sum();
        let tapped = self.sent_taps().map_or(0, |taps| taps.token_width() as usize);
        [[tokens, self.stage_width + tapped], [sampled + tokens * tapped / self.hidden_size, self.hidden_size]]
            .map(|shape| shape.map(|side| side as i64))
    }

    fn back_up(&self, rows: &[Row], backup: &mut StateBackup) {
        let versions = self.long_rope.map(|rope| rope.versions(rows));
        let rows = versions.as_deref().unwrap_or(rows);
        self.pages
            .state_pages(0..self.placement.model_layers)
            .for_each(|page| backup.save(rows, page, &self.slab, self.block_tokens));
    }
}
