//! The CUDA backend's operations. Hidden states stay in f32, as on the CPU; matmuls are in the engine's dtype.
//!
//! The host only launches: it runs ahead of the device by as many layers as it can, and reports each layer when its pages are in host
//! memory. What it waits for is the sampled tokens.

mod branches;
mod check;
mod decode;
mod launch;
mod stage;
mod states;
mod tensor_ops;
mod used;

use std::sync::Arc;

use millrace_checkpoint::ModelSpec;
use millrace_kernels::KvSlab;
use millrace_kernels::cuda::{DeltaKernels, Ops, device_capability};
use millrace_simd::team::Team;
use millrace_types::device::{DeviceReport, Prefetch};
use millrace_types::layout::{KvDtype, KvLayout};
use tch::{Device, Kind, NoGradGuard, Tensor};

pub(crate) use self::check::{LargeSteps, Reference};
use self::states::{Drafts, StatePlan};
use crate::backend::exchange::{GraphOffer, GraphSize};
use crate::backend::recurrent;
use crate::backend::rope::{Angles, Rope};
use crate::backend::weights::{DeltaNet, Ends, Heads, Latent, Layer, LayerInput, Mamba2, Mixer, Mlp, Model, Moe, Norm, ShortConv};
use crate::backend::{Backend, CacheId, Collective, GraphMode, Launcher, PassInput, Row, Tail, element};
use crate::cuda::attention::Attention;
use crate::cuda::chunks::Chunking;
use crate::cuda::experts::Experts;
use crate::cuda::graphs::{Graphs, Padded, Schedule, copied};
use crate::cuda::heads::scale_queries;
use crate::cuda::layer::{Absorbed, HeadNorms};
use crate::cuda::lora::Lora;
use crate::cuda::plan::{self, Ground, Plan, Spans};
use crate::cuda::pool::{Pool, Uploads};
use crate::cuda::recurrent::{Sequences, open_kernels};
use crate::cuda::residual::Residual;
use crate::cuda::sample::{EditUploads, Launched, SamplePlan};
use crate::cuda::sparse::SparseKernels;
use crate::cuda::spills::{Landing, Spills};
use crate::cuda::stream::{OnStream, StepStream};
use crate::cuda::weights::Linear;
use crate::fast_paths::{FastPath, FastPaths, Used};
use crate::sampler::Output;
use crate::{ModelError, Settings, tensors};

/// Rows of a step with drafts. A step on a GPU is bound by memory up to about this many.
pub(super) const DRAFT_ROWS_MAX: usize = 64;

/// What the backend is opened with.
#[derive(Clone, Copy)]
pub(crate) struct CudaSetup<'a> {
    /// Of the whole model, as `slab` is. Only the pool knows its type; attention computes in that of `settings`.
    pub(crate) layout: KvLayout,
    pub(crate) slab: &'a Arc<KvSlab>,
    pub(crate) settings: Settings,
    /// The device's pool holds so many of the scheduler's blocks.
    pub(crate) blocks: usize,
    pub(crate) paths: FastPaths,
}

pub(crate) struct Cuda {
    /// First, so that they are dropped before the kernels and the memory that they use.
    graphs: Option<Graphs>,
    launches: launch::Launches,
    schedule: Schedule,
    /// Of the next pass.
    graph_mode: Option<GraphMode>,
    uploads: Uploads,
    edits: EditUploads,
    ropes: Vec<Rope>,
    attention: Attention,
    pool: Pool,
    lora: Lora,
    /// The kernels for norms, activations, experts and sampling; `None` where LibTorch's operators stand in.
    ops: Option<Ops>,
    delta: Option<DeltaKernels>,
    /// `None` where those kernels compute long prompts too.
    chunking: Option<Chunking>,
    drafts: Drafts,
    /// Of the device's pool.
    layout: KvLayout,
    /// See [`Ground::context_max`].
    context_max: usize,
    is_recurrent: bool,
    has_ngrams: bool,
    /// Whether its recurrent layers compute all sequences of a step at once.
    batches_states: bool,
    /// The model's context, if its attention is sparse.
    sparse_positions: Option<usize>,
    /// `None` where LibTorch's operators compute sparse layers, and for other models.
    sparse: Option<SparseKernels>,
    /// Whether it is the only rank.
    is_alone: bool,
    /// The ranks of a data-parallel group pad a pass only to a size that they have agreed on.
    is_data_parallel: bool,
    agreed_size: Option<GraphSize>,
    /// Whether it has both the last layer and the LM head.
    has_head: bool,
    device: Device,
    stream: StepStream,
    team: Team,
    group: Option<Box<dyn Collective>>,
    hidden_size: usize,
    layer_inputs_width: usize,
    is_last_stage: bool,
}

/// Everything that a pass uploads is in here before its first layer is launched, because an upload waits for the device.
pub(crate) struct Pass<'a> {
    /// `Some` for a decode step that a graph can replay. A capture ends when this is dropped, so it comes first.
    padded: Option<Padded>,
    /// Whether the host goes on without its results.
    is_launched: bool,
    /// Blocks on their way to the device. This and `spills` wait when dropped, so they come before the tensors that the copies read.
    arriving: Vec<Landing>,
    spills: Spills,
    /// With the host's slots.
    rows: &'a [Row<'a>],
    /// Of the tokens that are still computed.
    plan: Plan,
    /// The indices of the tail's tokens, and the plan that [`Backend::keep_tail`] swaps with `plan`.
    tail: Option<(Tensor, Plan)>,
    sampling: SamplePlan<'a>,
    /// For each RoPE.
    angles: Vec<Angles>,
    states: StatePlan,
    /// What the recurrent kernels compute, if they run.
    sequences: Option<Sequences>,
    /// What recurrent layers write.
    state_spans: Option<Spans>,
    hidden: Residual,
    /// Per-layer embeddings, `[tokens, layers * width]` in f32.
    layer_inputs: Option<Tensor>,
    /// `[tokens, ..]` in the engine's dtype.
    mixed: Tensor,
    /// `[tokens, heads, head_dim]`: their sigmoid multiplies what attention gives.
    gates: Option<Tensor>,
    launched: Option<Launched>,
    _no_grad: NoGradGuard,
    /// Last, because it encloses the stream of a capture.
    _stream: Option<OnStream>,
}

impl Cuda {
    /// Opens the device, and makes its pool.
    pub(crate) fn new(spec: &ModelSpec, setup: CudaSetup<'_>) -> Result<Self, ModelError> {
        let CudaSetup { layout: whole, settings: Settings { device, dtype, compute, .. }, paths, .. } = setup;
        if ![dtype.into(), KvDtype::Fp8].contains(&whole.dtype) {
            return Err(ModelError::OnlyOnProcessors("KV of another type than the activations or fp8"));
        }
        let pool = Pool::new(spec, setup)?;
        let (layout, kind) = (pool.layout(), tensors::kind(dtype));
        let ops = paths.kernels_on(device).map(|ordinal| Ops::open(ordinal, element(dtype.into()))).transpose()?;
        let capability = if let Device::Cuda(ordinal) = device { Some(device_capability(ordinal)?) } else { None };
        let attention = Attention::new(spec, setup, capability);
        let pages = attention.views.iter().all(|view| view.pages);
        let (is_recurrent, is_alone) = (recurrent::is_recurrent(spec), spec.placement.rank.parallel.world() == 1);
        let delta = paths.kernels_on(device).map(|ordinal| open_kernels(spec, kind, ordinal)).transpose()?.flatten();
        let batches_states = delta.is_some() || recurrent::has_short_conv(spec);
        let has_graphs = paths.has(FastPath::Graphs) && pages && is_recurrent == batches_states;
        let pool = pool.deferring_states(recurrent::may_defer_states(spec));
        let context_max = spec.max_positions.min(pool.blocks_max() * usize::from(layout.block_tokens));
        Ok(Self {
            graphs: if has_graphs { decode::graphs(spec, &pool, device)? } else { None },
            launches: launch::Launches::default(),
            sparse: if spec.is_sparse() { SparseKernels::open(&pool, setup)? } else { None },
            schedule: Schedule::default(),
            graph_mode: None,
            uploads: Uploads::default(),
            edits: EditUploads::default(),
            ropes: spec.ropes.iter().map(|rope| Rope::new(rope, device)).collect::<Result<_, _>>()?,
            attention,
            pool,
            ops,
            chunking: Chunking::of(spec, layout.block_tokens.into())
                .filter(|_| delta.is_some() && paths.has(FastPath::ChunkedScan)),
            drafts: Drafts::new(spec, layout.block_tokens.into()),
            delta,
            layout,
            context_max,
            is_recurrent,
            has_ngrams: spec.has_ngrams(),
            batches_states,
            sparse_positions: spec.is_sparse().then_some(spec.max_positions),
            is_alone,
            is_data_parallel: spec.placement.rank.parallel.data > 1,
            agreed_size: None,
            has_head: spec.placement.rank.is_leader() && spec.placement.rank.is_last_stage() && !spec.is_draft_head(),
            device,
            stream: StepStream::of(device, paths),
            lora: Lora::new(kind, device),
            team: Team::new(compute.threads.max(1)),
            group: None,
            hidden_size: spec.hidden_size,
            layer_inputs_width: spec.layer_inputs_width(),
            is_last_stage: spec.placement.rank.is_last_stage(),
        })
    }

    /// With the ranks that share its layers.
    pub(crate) fn in_group(self, group: Option<Box<dyn Collective>>) -> Self {
        Self { group, ..self }
    }

    fn ground(&self) -> Ground<'_> {
        let Self { pool, layout, attention, device, .. } = self;
        Ground { pool, layout, views: &attention.views, model: attention.model, context_max: self.context_max, device: *device }
    }

    fn plan_tail(&self, tail: &Tail<'_>) -> Result<(Tensor, Plan), ModelError> {
        let tokens: Vec<i64> = tail.tokens.iter().map(|token| *token as i64).collect();
        Ok((plan::whole(&tokens, self.device)?, Plan::new(&self.pool.on_device(&tail.rows), self.ground())?))
    }

    /// The norm of the hidden states, in the engine's dtype.
    fn normed(&self, pass: &mut Pass<'_>, norm: &Norm<Self>) -> Result<Tensor, ModelError> {
        pass.hidden.normed(norm, self.attention.kind, self.ops.as_ref())
    }

    /// `ids` are the input tokens of a step that has taken them on the device.
    fn launch_sampler(&mut self, plan: &SamplePlan<'_>, logits: Tensor, ids: Option<&Tensor>) -> Result<Launched, ModelError> {
        let edits = self.pool.gpu().map(|gpu| self.edits.upload(&plan.edit_words(), gpu, self.device)).transpose()?;
        plan.launch(logits, edits.flatten().as_ref().map(|words| (words, ids)), self.ops.as_ref())
    }

    /// `part` summed over the ranks of the stage.
    fn summed(&self, part: Tensor) -> Result<Tensor, ModelError> {
        let Some(group) = &self.group else { return Ok(part) };
        let sum = part.f_contiguous()?;
        group.all_reduce(&sum)?;
        Ok(sum)
    }

    /// A sum of experts in the engine's dtype, if ranks are to add it up: that halves the bytes.
    fn to_send(&self, part: Tensor) -> Result<Tensor, ModelError> {
        Ok(if self.group.is_some() { part.f_to_kind(self.attention.kind)? } else { part })
    }

    /// `hidden += norm(summed(out))`.
    fn add(&self, pass: &mut Pass<'_>, out: Tensor, norm: Option<&Norm<Self>>) -> Result<(), ModelError> {
        pass.hidden.add(self.summed(out)?, norm)
    }
}

impl Ends<Cuda> {
    /// In f32, from the final norm's output.
    fn logits(&self, normed: &Tensor, lora: &Lora) -> Result<Tensor, ModelError> {
        let logits = lora.apply(self.head(), normed)?.f_to_kind(Kind::Float)?;
        let Some(cap) = self.logit_softcap else { return Ok(logits) };
        Ok(logits.f_div_scalar(cap)?.f_tanh()?.f_mul_scalar(cap)?)
    }
}

impl Backend for Cuda {
    type Linear = Linear;
    type Floats = Tensor;
    type Router = Tensor;
    type QkNorms = HeadNorms;
    type Absorbed = Absorbed;
    type Experts = Experts;
    type Pass<'a> = Pass<'a>;

    fn reads_by_layer(&self) -> bool {
        self.pool.has_layers()
    }

    fn read_next_by_layer(&mut self) {
        self.uploads = Uploads::BesideLoad;
    }

    fn allow_uploads_by_layer(&mut self) {
        self.uploads = self.uploads.max(Uploads::ByLayer);
    }

    fn begin<'a>(&mut self, input: PassInput<'a>) -> Result<Pass<'a>, ModelError> {
        let mut uploads = std::mem::take(&mut self.uploads);
        // A graph cannot wait for each layer.
        if uploads == Uploads::ByLayer && self.graphs.is_some() && self.padded_size(input.rows).is_some() {
            uploads = Uploads::Before;
        }
        let _stream = self.stream.enter()?;
        let tokens = self.begin_launch()?;
        self.lora.begin(input.rows, input.tail.map_or(&[], |tail| &tail.rows))?;
        let (mut rows, arriving) = self.pool.arrive(input.rows, input.prefetches, uploads)?;
        self.pool.defer_states(input.rows, !self.is_alone);
        if let Some(pass) = self.begin_padded(&mut rows)? {
            return self.with_tokens(Pass { arriving, _stream, rows: input.rows, ..pass }, tokens);
        }
        assert!(tokens.is_none(), "a pass that can be launched is padded");
        let plan = Plan::new(&rows, self.ground())?;
        let (states, sequences) = self.plan_states(input.rows)?;
        Ok(Pass {
            arriving,
            _stream,
            rows: input.rows,
            tail: input.tail.filter(|tail| !tail.rows.is_empty()).map(|tail| self.plan_tail(tail)).transpose()?,
            angles: self.ropes.iter().map(|rope| rope.angles(&rows, &plan.positions)).collect::<Result<_, _>>()?,
            states,
            sequences,
            state_spans: self.is_recurrent.then(|| self.pool.state_spans(&rows)).transpose()?,
            ..Pass::new(plan, SamplePlan::new(input.rows, self.device)?)
        })
    }

    fn replay(&mut self, pass: &mut Pass<'_>) -> Result<bool, ModelError> {
        self.replay_padded(pass)
    }

    fn launched(&mut self, pass: &mut Pass<'_>, result: Result<(), ModelError>) -> Result<bool, ModelError> {
        self.launched_padded(pass, result)
    }

    fn embed(&mut self, pass: &mut Pass<'_>, ends: Option<&Ends<Self>>) -> Result<(), ModelError> {
        let embedded = self.summed(match ends {
            Some(ends) => ends.embed(&pass.plan, &self.lora)?,
            None => Tensor::f_zeros([pass.plan.tokens(), self.hidden_size as i64], (Kind::Float, self.device))?,
        })?;
        if self.layer_inputs_width > 0 {
            pass.layer_inputs = Some(self.summed(match ends.and_then(|ends| ends.layer_embeddings.as_ref()) {
                Some(embeddings) => embeddings.inputs(&pass.plan.ids, &embedded.f_to_kind(self.attention.kind)?, &self.lora)?,
                None => Tensor::f_zeros([pass.plan.tokens(), self.layer_inputs_width as i64], (Kind::Float, self.device))?,
            })?);
        }
        pass.hidden = Residual::new(embedded);
        Ok(())
    }

    fn set_hidden(&mut self, pass: &mut Pass<'_>, hidden: Tensor) -> Result<(), ModelError> {
        match (&mut self.graphs, &mut pass.padded) {
            (Some(graphs), Some(padded)) => graphs.set_input(padded, &hidden)?,
            _ => self.begin_stage(pass, hidden.f_contiguous()?)?,
        }
        Ok(())
    }

    fn hidden(&mut self, pass: &mut Pass<'_>) -> Result<Tensor, ModelError> {
        match &pass.padded {
            Some(padded) => copied(&padded.output()?),
            None => self.end_stage(pass),
        }
    }

    fn qkv(&mut self, pass: &mut Pass<'_>, layer: &Layer<Self>, heads: &Heads<Self>) -> Result<(), ModelError> {
        let (qkv, gates) = heads.project(&self.normed(pass, &layer.input_norm)?, &self.lora)?;
        heads.adjust(&qkv, &pass.plan.positions, self.group.as_deref())?;
        pass.mixed = match heads.kv_heads {
            0 => heads.only_queries(&qkv, pass.angles(layer))?,
            _ => self.pool.split(layer.index, &qkv, heads.norms.as_ref(), pass.angles(layer), &pass.plan)?,
        };
        pass.gates = gates;
        Ok(())
    }

    fn mla_qkv(&mut self, pass: &mut Pass<'_>, layer: &Layer<Self>, mla: &Latent<Self>) -> Result<(), ModelError> {
        let normed = self.normed(pass, &layer.input_norm)?;
        let [queries, cached] = mla.project(&normed, pass.angles(layer), self.ops.as_ref(), &self.lora)?;
        pass.mixed = queries;
        scale_queries(mla.query_scale, &mut pass.mixed, &pass.plan.positions)?;
        self.pool.store(layer.index, &cached, &pass.plan)
    }

    fn delta_net(&mut self, pass: &mut Pass<'_>, layer: &Layer<Self>, net: &DeltaNet<Self>) -> Result<(), ModelError> {
        pass.mixed = net.mix(&self.recurrent_step(pass, layer, &net.input)?)?;
        Ok(())
    }

    fn mamba2(&mut self, pass: &mut Pass<'_>, layer: &Layer<Self>, mamba: &Mamba2<Self>) -> Result<(), ModelError> {
        pass.mixed = mamba.mix(&self.recurrent_step(pass, layer, &mamba.input)?)?;
        Ok(())
    }

    fn short_conv(&mut self, pass: &mut Pass<'_>, layer: &Layer<Self>, conv: &ShortConv<Self>) -> Result<(), ModelError> {
        let projected = self.recurrent_step(pass, layer, &conv.input)?.projected;
        pass.mixed = pass.states.convolve(conv, (&projected, pass.sequences.as_ref()), &self.pool, layer.index)?;
        Ok(())
    }

    fn confirm_drafts(&mut self, rows: &[Row], layers: &[Layer<Self>]) -> Result<(), ModelError> {
        self.advance_by_drafts(rows, layers)
    }

    fn placed<'a>(&self, rows: &[Row<'a>]) -> Vec<Row<'a>> {
        self.pool.on_device(rows)
    }

    fn is_windowed(&self, cache: CacheId) -> bool {
        self.pool.is_windowed(cache)
    }

    fn write_entries(&mut self, cache: CacheId, places: &Tensor, entries: &Tensor) -> Result<(), ModelError> {
        self.pool.write_entries(cache, places, entries)
    }

    fn gather_entries(&self, cache: CacheId, places: &Tensor, kind: Kind) -> Result<Tensor, ModelError> {
        self.pool.gather_entries(cache, places, kind)
    }

    fn write_back(&mut self, pass: &mut Pass<'_>, layer: &Layer<Self>, report: &mut dyn FnMut(u16)) -> Result<(), ModelError> {
        if pass.padded.is_some() {
            return Ok(());
        }
        // Pages that arrive are locked until they are through, and a step may write into one that it reads.
        pass.arriving.drain(..).try_for_each(|landing| landing.wait())?;
        let spans = pass.state_spans.as_ref().filter(|_| layer.is_recurrent()).unwrap_or(&pass.plan.spans);
        self.pool.spill(layer.index, spans, &mut pass.spills, report)?;
        // The report returns once the host has the next layer, whose upload begins then.
        if self.pool.is_beside_load() { pass.spills.wait(report) } else { Ok(()) }
    }

    fn upload_next_layer(&mut self) -> Result<(), ModelError> {
        self.pool.upload_next_layer()
    }

    fn await_caches(&mut self, layer: &Layer<Self>) -> Result<(), ModelError> {
        self.pool.await_layer(layer.index)
    }

    fn keep_tail(&mut self, pass: &mut Pass<'_>) -> Result<(), ModelError> {
        if pass.padded.is_some() {
            return Ok(());
        }
        let (tokens, plan) = pass.tail.as_mut().expect("the pass has a tail");
        // The old plan stays alive: the side stream still reads its spans.
        std::mem::swap(&mut pass.plan, plan);
        self.lora.keep_tail();
        // A stage without a mixer has no `mixed`.
        let mixed = Some(&mut pass.mixed).filter(|mixed| mixed.defined());
        let angles = pass.angles.iter_mut().flat_map(|angles| [&mut angles.cos, &mut angles.sin]);
        for activations in
            [pass.hidden.states()?].into_iter().chain(mixed).chain(angles).chain(&mut pass.gates).chain(&mut pass.layer_inputs)
        {
            *activations = activations.f_index_select(0, tokens)?;
        }
        Ok(())
    }

    fn attend(&mut self, pass: &mut Pass<'_>, layer: &Layer<Self>, sinks: Option<&Tensor>) -> Result<(), ModelError> {
        if pass.padded.is_some() {
            pass.plan.page_padded(self.ground())?;
        }
        self.pool.await_layer(layer.index)?;
        pass.mixed = match &layer.mixer {
            Mixer::Mla(mla) => {
                let deltas = self.lora.absorbed(mla.up_key, mla.heads as i64)?;
                self.attention.attend_latent((layer.index, &mla.up, deltas.as_ref()), &pass.mixed, &pass.plan, &self.pool)?
            }
            _ => self.attention.attend((layer.index, sinks), &pass.mixed, &pass.plan, &self.pool)?,
        };
        if let Some(gates) = pass.gates.take() {
            pass.mixed = pass.mixed.f_mul(&gates.f_sigmoid()?)?;
        }
        Ok(())
    }

    /// [`Backend::attend`] has done it, because prompts and single tokens get their values in different ways.
    fn mla_values(&mut self, _: &mut Pass<'_>, _: &Latent<Self>) -> Result<(), ModelError> {
        Ok(())
    }

    fn project_add(&mut self, pass: &mut Pass<'_>, output: &Linear, norm: Option<&Norm<Self>>) -> Result<(), ModelError> {
        let out = self.lora.apply(output, &pass.mixed.f_flatten(1, -1)?)?;
        self.add(pass, out, norm)
    }

    fn mlp_add(&mut self, pass: &mut Pass<'_>, layer: &Layer<Self>, mlp: &Mlp<Self>) -> Result<(), ModelError> {
        let out = mlp.apply(&self.normed(pass, &layer.mlp_norm)?, self.ops.as_ref(), &self.lora)?;
        self.add(pass, out, layer.mlp_output_norm.as_ref())
    }

    fn moe_add(&mut self, pass: &mut Pass<'_>, layer: &Layer<Self>, moe: &Moe<Self>) -> Result<(), ModelError> {
        if let Some(norms) = &moe.branch_norms {
            let out = self.branches(pass, moe, &layer.mlp_norm, norms)?;
            return pass.hidden.add(out, layer.mlp_output_norm.as_ref());
        }
        let normed = pass.hidden.normed_f32(&layer.mlp_norm, self.attention.kind, self.ops.as_ref())?;
        let out = moe.apply([&normed, &pass.plan.ids], self.attention.kind, self.ops.as_ref(), &self.lora)?;
        self.add(pass, self.to_send(out)?, layer.mlp_output_norm.as_ref())
    }

    fn serve_experts(&mut self, moe: &Moe<Self>) -> Result<(), ModelError> {
        moe.serve(self.hidden_size, (self.attention.kind, self.device), self.ops.as_ref(), &self.lora)
    }

    fn layer_input_add(&mut self, pass: &mut Pass<'_>, input: &LayerInput<Self>) -> Result<(), ModelError> {
        let normed = self.normed(pass, &input.input_norm)?;
        let out = input.apply(&normed, pass.layer_inputs.as_ref().expect("the pass has per-layer embeddings"), &self.lora)?;
        pass.hidden.add(out, Some(&input.output_norm))
    }

    fn scale_hidden(&mut self, pass: &mut Pass<'_>, scale: &Tensor) -> Result<(), ModelError> {
        pass.hidden.scale(scale)
    }

    fn poll(&mut self, pass: &mut Pass<'_>, report: &mut dyn FnMut(u16)) {
        pass.spills.report(report);
    }

    fn logits(&mut self, pass: &mut Pass<'_>, ends: &Ends<Self>) -> Result<(), ModelError> {
        let logits = ends.logits(&self.normed(pass, &ends.norm)?, &self.lora)?;
        match &mut pass.padded {
            Some(padded) => padded.logits = Some(logits),
            None => pass.launched = Some(self.launch_sampler(&pass.sampling, logits, None)?),
        }
        Ok(())
    }

    fn head(&mut self, rows: &[Row], hidden: &Tensor, ends: &Ends<Self>) -> Result<Output, ModelError> {
        let (_no_grad, _stream) = (tch::no_grad_guard(), self.stream.enter()?);
        self.lora.begin(&Tail::sampled(rows), &[])?;
        let sampling = self.plan_head(rows)?;
        let normed = Residual::new(hidden.f_to_device(self.device)?.f_contiguous()?).normed(
            &ends.norm,
            self.attention.kind,
            self.ops.as_ref(),
        )?;
        let launched = self.launch_sampler(&sampling, ends.logits(&normed, &self.lora)?, None)?;
        sampling.finish(&launched, self.ops.as_ref())
    }

    fn finish(&mut self, mut pass: Pass<'_>, report: &mut dyn FnMut(u16)) -> Result<Output, ModelError> {
        self.pool.end_layers()?;
        self.keep_drafts(&mut pass)?;
        if pass.is_launched {
            return self.finish_launch(pass).map(|()| Output::default());
        } else if pass.padded.is_some() {
            self.finish_padded(&mut pass, report)?;
        } else {
            pass.spills.wait(report)?;
            self.pool.wait()?;
        }
        pass.launched.as_ref().map_or_else(|| Ok(Output::default()), |launched| pass.sampling.finish(launched, self.ops.as_ref()))
    }

    fn adapters(&self) -> Arc<dyn crate::lora::AnyStore> {
        self.lora.store.clone()
    }

    fn team(&self) -> &Team {
        &self.team
    }

    fn draft_rows_max(&self) -> usize {
        DRAFT_ROWS_MAX
    }

    fn device_report(&mut self, prefetches: &[Prefetch]) -> Option<DeviceReport> {
        Some(self.pool.report(prefetches))
    }

    fn takes_head(&self, pass: &Pass<'_>) -> bool {
        self.has_head && pass.padded.is_some()
    }

    fn write_back_states(&mut self, blocks: &[millrace_types::ids::Slot]) -> Result<(), ModelError> {
        self.pool.write_back_states(blocks)
    }

    fn discard_blocks(&mut self, blocks: &[millrace_types::ids::Slot]) -> Result<(), ModelError> {
        self.pool.discard_blocks(blocks)
    }

    fn can_launch(&self, rows: &[Row]) -> bool {
        self.is_launchable(rows)
    }

    fn launcher(&mut self) -> Option<&mut dyn Launcher> {
        Some(self)
    }

    fn decide_graph(&mut self, rows: &[Row]) -> GraphMode {
        self.next_graph_mode(rows)
    }

    fn offer_graph(&self, rows: &[Row], model: &Model<Self>) -> Option<GraphOffer> {
        self.graph_offer(rows, model)
    }

    fn set_graph_size(&mut self, size: Option<GraphSize>) {
        self.agree_on_size(size);
    }

    fn set_graph_mode(&mut self, mode: GraphMode) {
        self.graph_mode = Some(mode);
    }

    fn used(&self, model: &Model<Self>) -> Used {
        used::of(self, model)
    }

    fn graph_fault(&self) -> Option<&str> {
        self.graphs.as_ref()?.fault.as_deref()
    }

    fn is_lost(&self) -> bool {
        crate::device::is_lost(self.device)
    }
}

impl<'a> Pass<'a> {
    fn new(plan: Plan, sampling: SamplePlan<'a>) -> Self {
        Self {
            padded: None,
            is_launched: false,
            arriving: Vec::new(),
            spills: Spills::default(),
            rows: &[],
            plan,
            tail: None,
            sampling,
            angles: Vec::new(),
            states: StatePlan::default(),
            sequences: None,
            state_spans: None,
            hidden: Residual::default(),
            layer_inputs: None,
            mixed: Tensor::new(),
            gates: None,
            launched: None,
            _no_grad: tch::no_grad_guard(),
            _stream: None,
        }
    }

    fn angles(&self, layer: &Layer<Cuda>) -> Option<&Angles> {
        layer.rope.map(|rope| &self.angles[rope])
    }
}
