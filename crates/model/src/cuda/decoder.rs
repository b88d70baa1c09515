//! The decoder in tensors: follows a model's description, layer by layer, over the device's pool.
//!
//! The processor only launches: it runs ahead of the device by as many layers as it can, and reports each layer when its cells stand in the
//! node's memory. What it waits for is the sampled tokens.

use std::sync::Arc;

use millrace_checkpoint::ModelSpec;
use millrace_checkpoint::spec::{self, Rotary};
use millrace_core::engine::{Row, Step};
use millrace_core::layout::KvLayout;
use millrace_kernels::cuda::{Ops, attention_kernel};
use millrace_kernels::{KvSlab, Team, heap};
use tch::{Device, Kind, Tensor};

use crate::backend::weights::{Layer, Mixer, Model};
use crate::backend::{Backend, recurrent};
use crate::cuda::attention::{self, Attention};
use crate::cuda::experts::Experts;
use crate::cuda::layer::{Absorbed, Angles, HeadNorms};
use crate::cuda::plan::{self, Ground, Plan};
use crate::cuda::pool::Pool;
use crate::cuda::sample::SamplePlan;
use crate::cuda::spills::Spills;
use crate::cuda::weights::{Linear, Loader};
use crate::engine::Decodes;
use crate::forward::load;
use crate::forward::long_rope::is_long;
use crate::forward::tail::Tail;
use crate::sampler::Output;
use crate::shape::attention_shape;
use crate::{ModelError, tensors};

/// The weights of a model on a device, and its pool.
pub(crate) struct Cuda {
    model: Model<Self>,
    turns: Vec<Turn>,
    attention: Attention,
    pool: Pool,
    /// The kernels for sampling and experts; `None` on the CPU device.
    ops: Option<Ops>,
    layout: KvLayout,
    /// Whether the paged kernel is for this model.
    pages: bool,
    device: Device,
    team: Team,
}

/// How much a position turns.
struct Turn {
    /// `[turned / 2]`, in f32.
    inverse_frequencies: Tensor,
    /// Those of rows in their long version (`long_rope`).
    long: Option<Tensor>,
    scale: f64,
}

/// The tokens that the last layer is computed for, where they are fewer than the step's.
struct End {
    /// Their indices in the step: `[tokens]`.
    tokens: Tensor,
    plan: Plan,
}

impl Backend for Cuda {
    type Linear = Linear;
    type Floats = Tensor;
    type Router = Tensor;
    type QkNorms = HeadNorms;
    type Absorbed = Absorbed;
    type Experts = Experts;
}

impl Cuda {
    /// Loads the weights onto a device, and makes a pool there for `blocks` of the blocks of `slab`.
    pub(crate) fn load(
        loader: &Loader<'_>,
        spec: &ModelSpec,
        layout: KvLayout,
        (slab, blocks): (&Arc<KvSlab>, usize),
        threads: usize,
    ) -> Result<Self, ModelError> {
        let _no_grad = tch::no_grad_guard();
        // Logits of each step, some megabytes.
        heap::keep_freed();
        let (device, kind, shape) = (loader.device, tensors::kind(loader.dtype), attention_shape(spec, layout));
        let has_sinks = |layer: &spec::Layer| matches!(&layer.mixer, spec::Mixer::Attention(heads) if heads.sinks.is_some());
        // The pool first: where a device is not for us, it says so before all weights are there.
        let pool = Pool::new(shape, (layout, kind), slab, (blocks, 1 + usize::from(spec.long_rope().is_some())), device)?;
        let ops = if let Device::Cuda(ordinal) = device { Some(Ops::open(ordinal, shape.element)?) } else { None };
        let flash = attention::flash(&shape, ops.as_ref().map(Ops::capability));
        Ok(Self {
            pool,
            ops,
            model: load::model(loader, spec)?,
            turns: spec.ropes.iter().map(|rope| Turn::new(rope, device)).collect::<Result<_, _>>()?,
            attention: Attention { windows: spec.windows(), kind, flash },
            layout,
            pages: attention_kernel(&shape).is_some() && !spec.layers.iter().any(has_sinks),
            device,
            team: Team::new(threads.max(1)),
        })
    }

    /// The embeddings of a step's tokens, `[tokens, hidden]` in f32.
    fn embed(&self, plan: &Plan) -> Result<Tensor, ModelError> {
        let mut hidden = self.model.embedding.weight.f_index_select(0, &plan.ids)?.f_to_kind(Kind::Float)?;
        if let Some(scale) = self.model.embedding_scale {
            hidden = hidden.f_mul_scalar(scale)?;
        }
        match &self.model.positions {
            None => Ok(hidden),
            Some(positions) => Ok(hidden.f_add(&positions.f_index_select(0, &plan.positions)?)?),
        }
    }

    /// The head, for what the last layer has left: `[tokens, vocab]` in f32.
    fn logits(&self, hidden: &Tensor) -> Result<Tensor, ModelError> {
        let last = self.model.norm.apply(hidden)?.f_to_kind(self.attention.kind)?;
        let logits = self.model.head().apply(&last)?.f_to_kind(Kind::Float)?;
        let Some(cap) = self.model.logit_softcap else { return Ok(logits) };
        Ok(logits.f_div_scalar(cap)?.f_tanh()?.f_mul_scalar(cap)?)
    }
}

impl Decodes for Cuda {
    fn forward(
        &mut self,
        step: &Step,
        needs_logits: &dyn Fn(&Row) -> bool,
        on_layer: &mut dyn FnMut(u16),
    ) -> Result<Output, ModelError> {
        let _no_grad = tch::no_grad_guard();
        let (placed, mut arriving) = self.pool.arrive(step)?;
        // The host's slots tell which rows are LongRoPE's long version; all else works on the device's.
        let (in_host, step) = (step, &placed);
        let (ops, flash) = (self.ops.as_ref(), self.attention.flash.is_some());
        let ground =
            Ground { layout: &self.layout, windows: &self.attention.windows, pages: self.pages, flash, device: self.device };
        let plan = Plan::new(step, ground)?;
        let sampling = SamplePlan::new(step, needs_logits, self.device)?;
        let draws = !sampling.is_empty();
        let end = Tail::of(step).filter(|_| draws).map(|tail| End::new(&tail, ground)).transpose()?;
        let angles = self.turns.iter().map(|turn| turn.angles(in_host, &plan.positions)).collect::<Result<Vec<_>, _>>()?;
        let (recurs, block_tokens) = (self.model.layers.iter().any(Layer::is_recurrent), self.layout.block_tokens.into());
        let segments = if recurs { recurrent::segments(step, block_tokens) } else { Vec::new() };
        let states = recurs.then(|| plan.spans.whole(block_tokens)).transpose()?;
        let mut hidden = self.embed(&plan)?;
        let mut spills = Spills::default();
        for (index, layer) in self.model.layers.iter().enumerate() {
            let mut projected = layer.project(&hidden, layer.rope.map(|rope| &angles[rope]), (&plan, &segments), &self.pool)?;
            // Cells that arrive are locked until they are through, and a step may write into one that it reads.
            arriving.drain(..).try_for_each(|landing| landing.wait())?;
            self.pool.spill(
                index,
                states.as_ref().filter(|_| layer.is_recurrent()).unwrap_or(&plan.spans),
                &mut spills,
                on_layer,
            )?;
            let mut plan = &plan;
            if index + 1 == self.model.layers.len() {
                if !draws {
                    break;
                }
                if let Some(End { tokens, plan: of_end }) = &end {
                    (plan, projected, hidden) = (of_end, projected.select(tokens)?, hidden.f_index_select(0, tokens)?);
                }
            }
            let sinks = if let Mixer::Attention(heads) = &layer.mixer { heads.sinks.as_ref() } else { None };
            let attended = (!layer.is_recurrent())
                .then(|| self.attention.attend((index, sinks), &projected.queries, plan, &self.pool))
                .transpose()?;
            layer.finish(&projected, attended.as_ref(), &mut hidden, ops)?;
            spills.report(on_layer);
        }
        let launched = draws.then(|| sampling.launch(self.logits(&hidden)?, ops)).transpose()?;
        spills.wait(on_layer)?;
        self.pool.wait()?;
        launched.map_or_else(|| Ok(Output::default()), |launched| sampling.finish(&launched, ops))
    }

    fn weight_bytes(&self) -> usize {
        self.model.decode_bytes()
    }

    fn team(&self) -> &Team {
        &self.team
    }

    fn device_pool(&mut self) -> Option<&mut Pool> {
        Some(&mut self.pool)
    }

    /// After some errors a CUDA context refuses everything, for as long as the process lives: whether a number cannot be brought there and back.
    fn is_lost(&self) -> bool {
        let there = Tensor::f_from_slice(&[1.0f32]).and_then(|one| one.f_to_device(self.device));
        there.and_then(|one| one.f_to_device(Device::Cpu)).is_err()
    }
}

impl End {
    fn new(tail: &Tail, ground: Ground<'_>) -> Result<Self, ModelError> {
        let tokens: Vec<i64> = tail.tokens.iter().map(|token| *token as i64).collect();
        Ok(Self { tokens: plan::whole(&tokens, ground.device)?, plan: Plan::new(&tail.step, ground)? })
    }
}

impl Turn {
    fn new(turn: &Rotary, device: Device) -> Result<Self, ModelError> {
        let there = |frequencies: &Vec<f32>| Tensor::f_from_slice(frequencies)?.f_to_device(device);
        let long = turn.long.as_ref().map(|long| there(&long.inverse_frequencies)).transpose()?;
        Ok(Self { inverse_frequencies: there(&turn.inverse_frequencies)?, long, scale: turn.scale.into() })
    }

    /// The angles of a step's tokens, which are at `positions`, computed in f32 as on the processor.
    fn angles(&self, step: &Step, positions: &Tensor) -> Result<Angles, ModelError> {
        let mut frequencies = self.inverse_frequencies.shallow_clone();
        if let Some(long) = &self.long {
            let versions: Vec<i64> = step.rows.iter().flat_map(|row| row.tokens.iter().map(|_| i64::from(is_long(row)))).collect();
            frequencies =
                Tensor::f_stack(&[&frequencies, long], 0)?.f_index_select(0, &plan::whole(&versions, positions.device())?)?;
        }
        let angles = positions.f_to_kind(Kind::Float)?.f_unsqueeze(1)?.f_mul(&frequencies)?.f_unsqueeze(1)?;
        Ok(Angles { cos: angles.f_cos()?.f_mul_scalar(self.scale)?, sin: angles.f_sin()?.f_mul_scalar(self.scale)? })
    }
}
