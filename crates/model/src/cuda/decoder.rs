//! The decoder in tensors: follows a model's description, layer by layer, over the device's pool.
//!
//! The processor only launches: it runs ahead of the device by as many layers as it can, and reports each layer when its cells stand in the
//! node's memory. What it waits for is the sampled tokens.

use std::sync::Arc;

use millrace_checkpoint::{ModelSpec, Positions};
use millrace_core::engine::{Row, Step};
use millrace_core::layout::KvLayout;
use millrace_kernels::cuda::{Ops, attention_kernel};
use millrace_kernels::{KvSlab, Team, heap};
use tch::{Device, Kind, Tensor};

use crate::cpu::delta;
use crate::cuda::attention::{self, Attention};
use crate::cuda::layer::{Angles, Layer};
use crate::cuda::plan::{self, Ground, Plan};
use crate::cuda::pool::Pool;
use crate::cuda::sample::SamplePlan;
use crate::cuda::spills::Spills;
use crate::cuda::weights::{Linear, Loader, Norm};
use crate::engine::Decodes;
use crate::forward::long_rope::is_long;
use crate::forward::tail::Tail;
use crate::sampler::Output;
use crate::shape::attention_shape;
use crate::{ModelError, angles};

/// The weights of a model on a device, and its pool.
pub(crate) struct Decoder {
    /// `[vocab, hidden]`.
    embedding: Linear,
    /// `[positions, hidden]` in f32, where positions are learned.
    positions: Option<Tensor>,
    embedding_scale: Option<f64>,
    logit_softcap: Option<f64>,
    turns: Vec<Turn>,
    layers: Vec<Layer>,
    norm: Norm,
    /// `[vocab, hidden]`; `None` where it is the embedding.
    head: Option<Linear>,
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

impl Decoder {
    /// Loads the weights onto a device, and makes a pool there for `blocks` of the blocks of `slab`.
    pub(crate) fn load(
        loader: &Loader<'_>,
        layout: KvLayout,
        (slab, blocks): (&Arc<KvSlab>, usize),
        threads: usize,
    ) -> Result<Self, ModelError> {
        let _no_grad = tch::no_grad_guard();
        // Logits of each step, some megabytes.
        heap::keep_freed();
        let (config, device) = (loader.config, loader.device);
        let plain = |name: &str| loader.linear(&[name.to_owned()], false);
        let (extras, learned) = (loader.extras, config.positions == Positions::Learned);
        let with_sinks = 0..if extras.attention_sinks { config.layers } else { 0 };
        let sinks =
            with_sinks.map(|layer| loader.exact(&format!("model.layers.{layer}.self_attn.sinks"))).collect::<Result<_, _>>()?;
        let shape = attention_shape(&ModelSpec::new(config, extras), layout);
        // The pool first: where a device is not for us, it says so before all weights are there.
        let pool = Pool::new(shape, (layout, loader.kind()), slab, (blocks, 1 + usize::from(extras.long_rope.is_some())), device)?;
        let ops = if let Device::Cuda(ordinal) = device { Some(Ops::open(ordinal, shape.element)?) } else { None };
        let flash = attention::flash(&shape, ops.as_ref().map(Ops::capability));
        Ok(Self {
            pool,
            ops,
            embedding: plain("model.embed_tokens")?,
            positions: learned.then(|| loader.exact("model.embed_positions.weight")).transpose()?,
            embedding_scale: extras.embedding_scale,
            logit_softcap: extras.logit_softcap,
            turns: angles::Turn::all(config, extras).iter().map(|turn| Turn::new(turn, device)).collect::<Result<_, _>>()?,
            layers: (0..config.layers).map(|layer| Layer::load(loader, layer)).collect::<Result<_, _>>()?,
            norm: loader.norm("model.norm")?,
            head: if config.tie_word_embeddings { None } else { Some(plain("lm_head")?) },
            attention: Attention { windows: config.attention.windows.clone(), sinks, kind: loader.kind(), flash },
            layout,
            pages: attention_kernel(&shape).is_some() && !extras.attention_sinks,
            device,
            team: Team::new(threads.max(1)),
        })
    }

    /// The embeddings of a step's tokens, `[tokens, hidden]` in f32.
    fn embed(&self, plan: &Plan) -> Result<Tensor, ModelError> {
        let mut hidden = self.embedding.weight.f_index_select(0, &plan.ids)?.f_to_kind(Kind::Float)?;
        if let Some(scale) = self.embedding_scale {
            hidden = hidden.f_mul_scalar(scale)?;
        }
        match &self.positions {
            None => Ok(hidden),
            Some(positions) => Ok(hidden.f_add(&positions.f_index_select(0, &plan.positions)?)?),
        }
    }

    /// The head, for what the last layer has left: `[tokens, vocab]` in f32.
    fn logits(&self, hidden: &Tensor) -> Result<Tensor, ModelError> {
        let last = self.norm.apply(hidden)?.f_to_kind(self.attention.kind)?;
        let logits = self.head.as_ref().unwrap_or(&self.embedding).apply(&last)?.f_to_kind(Kind::Float)?;
        let Some(cap) = self.logit_softcap else { return Ok(logits) };
        Ok(logits.f_div_scalar(cap)?.f_tanh()?.f_mul_scalar(cap)?)
    }
}

impl Decodes for Decoder {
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
        let (recurs, block_tokens) = (!self.layers.iter().all(Layer::attends), self.layout.block_tokens.into());
        let segments = if recurs { delta::segments(step, block_tokens) } else { Vec::new() };
        let states = recurs.then(|| plan.spans.whole(block_tokens)).transpose()?;
        let mut hidden = self.embed(&plan)?;
        let mut spills = Spills::default();
        for (index, layer) in self.layers.iter().enumerate() {
            let mut projected = layer.project(&hidden, angles.get(layer.rope), (&plan, &segments), &self.pool)?;
            // Cells that arrive are locked until they are through, and a step may write into one that it reads.
            arriving.drain(..).try_for_each(|landing| landing.wait())?;
            self.pool.spill(index, states.as_ref().filter(|_| !layer.attends()).unwrap_or(&plan.spans), &mut spills, on_layer)?;
            let mut plan = &plan;
            if index + 1 == self.layers.len() {
                if !draws {
                    break;
                }
                if let Some(End { tokens, plan: of_end }) = &end {
                    (plan, projected, hidden) = (of_end, projected.select(tokens)?, hidden.f_index_select(0, tokens)?);
                }
            }
            let attended =
                layer.attends().then(|| self.attention.attend(index, &projected.queries, plan, &self.pool)).transpose()?;
            layer.finish(&projected, attended.as_ref(), &mut hidden, ops)?;
            spills.report(on_layer);
        }
        let launched = draws.then(|| sampling.launch(self.logits(&hidden)?, ops)).transpose()?;
        spills.wait(on_layer)?;
        self.pool.wait()?;
        launched.map_or_else(|| Ok(Output::default()), |launched| sampling.finish(&launched, ops))
    }

    fn weight_bytes(&self) -> usize {
        self.layers.iter().map(Layer::bytes).sum::<usize>() + self.head.as_ref().unwrap_or(&self.embedding).bytes()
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
    fn new(turn: &angles::Turn, device: Device) -> Result<Self, ModelError> {
        let there = |frequencies: &Vec<f32>| Tensor::f_from_slice(frequencies)?.f_to_device(device);
        let long = turn.long.as_ref().map(there).transpose()?;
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
