//! The forward pass: one decoder over any [`Backend`]. It loads the model and decides which operation follows which; backends compute.
//!
//! All rows of a step form one `[tokens, hidden]` batch without padding. Nothing here asks for a model family's name.

mod head;
mod images;
mod layer;
pub(crate) mod load;
mod long_rope;
mod shared;
mod stage;
mod state_backup;
mod taps;
#[cfg(test)]
mod tests;

use std::any::Any;
use std::cell::Cell;
use std::iter::Chain;
use std::ops::Range;
use std::sync::Arc;

use millrace_checkpoint::ModelSpec;
use millrace_checkpoint::spec::{PageMap, Placement};
use millrace_kernels::KvSlab;
use millrace_simd::team::Team;
use millrace_types::device::{DeviceReport, Prefetch};
use millrace_types::engine::OnLayer;
use millrace_types::layout::KvLayout;
use tch::{Device, Tensor};

pub(crate) use self::head::{HeadForward, HeadSetup, Prediction, load_head};
use self::layer::Activations;
use self::long_rope::LongRope;
pub(crate) use self::shared::SharedExperts;
pub(crate) use self::stage::{RankSetup, Stage, load_stage};
pub(crate) use self::state_backup::StateBackup;
use self::taps::Taps;
use crate::ModelError;
use crate::backend::exchange::ExpertGroup;
use crate::backend::weights::{Ends, Model};
use crate::backend::{Backend, Launcher, Loader, PassInput, Row, Tail, TensorOps};
use crate::fast_paths::Used;
use crate::lora::AnyStore;
use crate::sampler::Output;

/// A [`Decoder`] of either backend. The engine calls it a few times a step; everything below is dispatched statically.
pub(crate) trait Forward: Send {
    /// Computes checked rows, at least one. `None` if `on_layer` cancelled the step.
    fn forward(&mut self, rows: &[Row], step: &mut StepState, on_layer: &mut OnLayer) -> Result<Option<Output>, ModelError>;

    /// On the leader: applies the LM head to hidden states that a [pooled](Row::pooled) pass gave, one for each of `rows`.
    fn lm_head(&mut self, rows: &[Row], hidden: &[f32]) -> Result<Output, ModelError>;

    /// See [`Backend::confirm_drafts`].
    fn confirm_drafts(&mut self, rows: &[Row]) -> Result<(), ModelError>;

    /// Undoes what passes did to the recurrent states in `backup`.
    fn restore(&self, backup: StateBackup);

    /// Before its first pass: every pass is to keep the hidden states of all its tokens after each of so many `layers`.
    fn tap(&mut self, layers: &[usize], device: Device) -> Result<(), ModelError>;

    /// On the leader: those of the pass whose output it gave last, `[tokens, layers * width]`.
    fn tapped(&self) -> Result<Tensor, ModelError>;

    /// On the leader: its [`Ends`], for a draft head.
    fn ends(&self) -> &dyn Any;

    /// Whether its attention is sparse.
    fn is_sparse(&self) -> bool;

    /// Bytes of weights that a decode step of one row reads.
    fn weight_bytes(&self) -> usize;

    /// Most rows that a step with drafts may have.
    fn draft_rows_max(&self) -> usize;

    /// See [`millrace_types::engine::EngineInfo::reads_by_layer`].
    fn reads_by_layer(&self) -> bool;

    /// See [`Backend::adapters`].
    fn adapters(&self) -> Arc<dyn AnyStore>;

    /// See [`Backend::team`].
    fn team(&self) -> &Team;

    /// See [`Backend::device_report`].
    fn device_report(&mut self, prefetches: &[Prefetch]) -> Option<DeviceReport>;

    /// See [`Backend::used`].
    fn used(&self) -> Used;

    /// See [`Backend::graph_fault`].
    fn graph_fault(&self) -> Option<&str>;

    /// See [`Backend::can_launch`].
    fn can_launch(&self, rows: &[Row]) -> bool;

    /// See [`Backend::launcher`].
    fn launcher(&mut self) -> Option<&mut dyn Launcher>;

    /// See [`Backend::is_lost`].
    fn is_lost(&self) -> bool;
}

/// What the passes of one step share. A step that scores a prompt has two.
pub(crate) struct StepState {
    pub(crate) prefetches: Vec<Prefetch>,
    /// `Some` if the step may be computed again.
    pub(crate) backup: Option<StateBackup>,
}

/// A model's weights, and the backend that computes with them.
pub(crate) struct Decoder<B: Backend> {
    backend: B,
    model: Model<B>,
    placement: Placement,
    /// Of the whole model, without LongRoPE's second version.
    pages: Arc<PageMap>,
    hidden_size: usize,
    /// Residual streams.
    streams: usize,
    /// Elements of a token between stages, without taps.
    stage_width: usize,
    /// The last layer that caches anything. From there on only the [`Tail`] is computed.
    tail_layer: usize,
    long_rope: Option<LongRope>,
    /// The KV memory as the backend sees it.
    slab: Arc<KvSlab>,
    block_tokens: usize,
    /// Of a rank's last pass, if that [took the LM head](Backend::takes_head).
    output: Option<Output>,
    taps: Option<Taps>,
    /// Replaces `hidden` once the next layer has written its cache.
    residual: Option<Tensor>,
    /// Set on a data-parallel rank.
    expert_group: Option<Arc<ExpertGroup>>,
}

type Pages = Chain<Range<u16>, Range<u16>>;

/// A pass on its way through the layers.
struct Running<'a, 'r, B: Backend> {
    pass: B::Pass<'r>,
    input: PassInput<'r>,
    backup: Option<&'a mut StateBackup>,
    /// Takes each layer whose pages are complete in host memory.
    report: &'a mut dyn FnMut(u16),
    cancelled: &'a Cell<bool>,
}

impl<B: TensorOps> Decoder<B> {
    /// `open` makes the backend for its view of the KV memory. It comes first, so that an unusable device fails before the weights load.
    pub(crate) fn load(
        spec: &ModelSpec,
        loader: &impl Loader<B>,
        (layout, slab): (KvLayout, &Arc<KvSlab>),
        open: impl FnOnce(KvLayout, &Arc<KvSlab>) -> Result<B, ModelError>,
    ) -> Result<Self, ModelError> {
        let long_rope = LongRope::of(spec);
        let (layout, slab) = match long_rope {
            Some(_) => (KvLayout { layers: layout.layers / 2, ..layout }, slab.halved()),
            None => (layout, slab.clone()),
        };
        let mut backend = open(layout, &slab)?;
        let mut model = load::model(loader, spec)?;
        loader.finish(&mut backend, &mut model)?;
        let (placement, hidden_size) = (spec.placement.clone(), spec.hidden_size);
        let streams = spec.streams();
        let stage_width = streams * hidden_size + spec.layer_inputs_width() + spec.shared_top_k.unwrap_or(0);
        let pages = Arc::new(spec.page_map(layout));
        // The exchanges of a round have the same tokens in every layer. A head's pass that samples nothing needs no round.
        let tail_layer = match placement.rank.parallel.data > 1 && !spec.is_draft_head() {
            true => usize::MAX,
            false => spec.layers.iter().rposition(|layer| !layer.caches.is_empty()).unwrap_or(spec.layers.len() - 1),
        };
        Ok(Self {
            backend,
            model,
            placement,
            pages,
            hidden_size,
            streams,
            stage_width,
            tail_layer,
            long_rope,
            slab,
            block_tokens: layout.block_tokens.into(),
            output: None,
            taps: None,
            residual: None,
            expert_group: None,
        })
    }

    /// For calling single operations.
    pub(crate) fn parts(&mut self) -> (&mut B, &Model<B>) {
        (&mut self.backend, &self.model)
    }

    /// The pages of a whole block that are complete once the backend reports one of its layers. Reports go in order, so those of
    /// LongRoPE's second version all follow the rank's last layer.
    fn pages_after(&self) -> impl Fn(u16) -> Pages + use<B> {
        let (own, map, has_versions) = (self.own_layers(), self.pages.clone(), self.long_rope.is_some());
        let moved = |pages: Range<usize>, by: usize| (pages.start + by) as u16..(pages.end + by) as u16;
        move |layer| {
            let layer = own.start + usize::from(layer);
            let long = if has_versions && layer + 1 == own.end { map.pages(own.clone()) } else { 0..0 };
            moved(map.pages(layer..layer + 1), 0).chain(moved(long, map.page_count()))
        }
    }

    /// The model's layers that this rank computes.
    fn own_layers(&self) -> Range<usize> {
        self.placement.first_layer..self.placement.first_layer + self.model.layers.len()
    }

    /// Calls a pass's `operations`, unless the backend replays them.
    fn launch<'a, 'r>(
        &mut self,
        run: &mut Running<'a, 'r, B>,
        mut operations: impl FnMut(&mut Self, &mut Running<'a, 'r, B>) -> Result<(), ModelError>,
    ) -> Result<(), ModelError> {
        while !self.backend.replay(&mut run.pass)? {
            let result = operations(self, run);
            if self.backend.launched(&mut run.pass, result)? {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Runs the layers. Returns whether hidden states are left for the LM head: not if no row samples, or the step is cancelled.
    fn layers(&mut self, run: &mut Running<'_, '_, B>) -> Result<bool, ModelError> {
        let Self { backend, model, slab, block_tokens, .. } = self;
        let (mut activations, mut tail) = (Activations::begin(model, backend, &mut run.pass, run.input.rows)?, run.input.tail);
        for layer in &model.layers {
            images::apply(backend, &mut run.pass, run.input.rows, self.placement.first_layer + layer.index)?;
            self.taps.iter().try_for_each(|taps| taps.record(self.placement.first_layer + layer.index, backend, &mut run.pass))?;
            if let Some(backup) = &mut run.backup {
                let own = self.placement.first_layer + layer.index;
                self.pages.state_pages(own..own + 1).for_each(|page| backup.save(run.input.rows, page, slab, *block_tokens));
            }
            activations.write_cache(backend, &mut run.pass, layer)?;
            self.residual.take().map_or(Ok(()), |residual| backend.set_states(&mut run.pass, residual))?;
            backend.write_back(&mut run.pass, layer, run.report)?;
            let is_cached = layer.index >= self.tail_layer;
            if run.cancelled.get() || is_cached && tail.is_some_and(|tail| tail.rows.is_empty()) {
                return Ok(false);
            }
            backend.upload_next_layer()?;
            if is_cached && activations.is_empty() && self.expert_group.is_none() && tail.take().is_some() {
                backend.keep_tail(&mut run.pass)?;
            }
            activations.update_hidden(backend, &mut run.pass, layer)?;
            backend.poll(&mut run.pass, run.report);
            if run.cancelled.get() {
                return Ok(false);
            }
        }
        if let Some(taps) = self.taps.as_ref().filter(|_| self.placement.rank.is_last_stage()) {
            taps.record(self.placement.model_layers, backend, &mut run.pass)?;
        }
        if tail.is_some_and(|tail| tail.rows.is_empty()) {
            return Ok(false);
        }
        if tail.is_some() {
            backend.keep_tail(&mut run.pass)?;
        }
        activations.end(backend, &mut run.pass)?;
        Ok(true)
    }
}

impl<B: Backend> Model<B> {
    fn leader_ends(&self) -> &Ends<B> {
        self.ends.as_ref().expect("only the leader is asked for logits")
    }
}

/// The output of a [pooled](Row::pooled) pass.
fn hidden_states(hidden: &Tensor) -> Result<Output, ModelError> {
    Ok(Output::of_logits(hidden.size()[0] as usize, crate::tensors::to_f32(hidden)?))
}

impl<B: TensorOps> Forward for Decoder<B> {
    fn forward(&mut self, rows: &[Row], step: &mut StepState, on_layer: &mut OnLayer) -> Result<Option<Output>, ModelError> {
        assert_eq!(self.placement.rank.parallel.world(), 1, "ranks compute through `Stage`");
        let (pages_after, cancelled) = (self.pages_after(), Cell::new(false));
        let versions = self.long_rope.map(|rope| rope.versions(rows));
        let rows = versions.as_deref().unwrap_or(rows);
        let tail = Tail::of(rows);
        let input = PassInput { rows, tail: tail.as_ref(), prefetches: &step.prefetches };
        let report = &mut |layer| cancelled.set(cancelled.get() || pages_after(layer).try_for_each(&mut *on_layer).is_break());
        self.taps.iter_mut().try_for_each(|taps| taps.begin(rows))?;
        if step.backup.is_some() {
            self.backend.read_next_by_layer();
        }
        self.backend.allow_uploads_by_layer();
        let pass = self.backend.begin(input)?;
        let mut run = Running { pass, input, backup: step.backup.as_mut(), report, cancelled: &cancelled };
        let mut hidden = None;
        self.launch(&mut run, |this, run| {
            this.backend.embed(&mut run.pass, this.model.ends.as_ref())?;
            match (this.layers(run)?, rows[0].pooled) {
                (true, true) => hidden = Some(this.backend.hidden(&mut run.pass)?),
                (true, false) => this.backend.logits(&mut run.pass, this.model.leader_ends())?,
                (false, _) => {}
            }
            Ok(())
        })?;

        let output = self.backend.finish(run.pass, run.report)?;
        let output = hidden.as_ref().map_or(Ok(output), hidden_states)?;
        Ok((!cancelled.get()).then_some(output))
    }

    fn lm_head(&mut self, rows: &[Row], hidden: &[f32]) -> Result<Output, ModelError> {
        let shape = [rows.len() as i64, self.hidden_size as i64];
        let hidden = crate::tensors::from_f32(hidden, &shape, tch::Kind::Float, Device::Cpu)?;
        self.backend.head(rows, &hidden, self.model.leader_ends())
    }

    fn confirm_drafts(&mut self, rows: &[Row]) -> Result<(), ModelError> {
        match self.model.layers.iter().any(|layer| layer.is_recurrent()) {
            true => self.backend.confirm_drafts(rows, &self.model.layers),
            false => Ok(()),
        }
    }

    fn restore(&self, backup: StateBackup) {
        backup.restore(&self.slab);
    }

    fn tap(&mut self, layers: &[usize], device: Device) -> Result<(), ModelError> {
        if let Some(last) = layers.iter().max() {
            self.tail_layer = self.tail_layer.max(last.saturating_sub(self.placement.first_layer));
            self.taps = Some(Taps::new(layers, self.streams * self.hidden_size, device)?);
        }
        Ok(())
    }

    fn tapped(&self) -> Result<Tensor, ModelError> {
        self.taps.as_ref().expect("a head's model has taps").get()
    }

    fn ends(&self) -> &dyn Any {
        self.model.leader_ends()
    }

    fn is_sparse(&self) -> bool {
        self.model.sparse.is_some()
    }

    fn weight_bytes(&self) -> usize {
        self.model.decode_bytes()
    }

    /// LongRoPE may compute each row twice.
    fn draft_rows_max(&self) -> usize {
        self.backend.draft_rows_max() / if self.long_rope.is_some() { 2 } else { 1 }
    }

    /// With LongRoPE a layer has two pages, which are far apart in the order of reports.
    fn reads_by_layer(&self) -> bool {
        self.backend.reads_by_layer() && self.long_rope.is_none()
    }

    fn team(&self) -> &Team {
        self.backend.team()
    }

    fn adapters(&self) -> Arc<dyn AnyStore> {
        self.backend.adapters()
    }

    fn device_report(&mut self, prefetches: &[Prefetch]) -> Option<DeviceReport> {
        self.backend.device_report(prefetches)
    }

    fn used(&self) -> Used {
        self.backend.used(&self.model)
    }

    fn graph_fault(&self) -> Option<&str> {
        self.backend.graph_fault()
    }

    /// LongRoPE may compute a row twice.
    fn can_launch(&self, rows: &[Row]) -> bool {
        self.long_rope.is_none() && self.backend.can_launch(rows)
    }

    fn launcher(&mut self) -> Option<&mut dyn Launcher> {
        self.backend.launcher()
    }

    fn is_lost(&self) -> bool {
        self.backend.is_lost()
    }
}
