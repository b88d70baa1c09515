//! The decoder: follows a model's description, layer by layer, over paged KV. Which kinds of norm, position, attention and feed-forward layer there
//! are is said in `millrace_checkpoint`; nothing here asks for a family's name.
//!
//! All rows of a step are one `[tokens, hidden]` batch for the linear layers (no padding); attention goes row by row (`attend`). Queries, keys and
//! values come from `heads` or `latent`, a recurrent layer has `delta` instead; what follows attention is `feed`. Who multiplies is decided in `compute`; norms, SwiGLU and residual
//! sums happen on the way into and out of the products, in f32.

use std::sync::Arc;

use millrace_checkpoint::spec::Rotary;
use millrace_checkpoint::{Checkpoint, ModelSpec};
use millrace_core::engine::{Row, Step};
use millrace_core::layout::KvLayout;
use millrace_kernels::{Into, KvSlab, Matrix, Packer, Team, elementwise};

use crate::ModelError;
use crate::backend::weights::{FeedForward, GatedMlp, Layer, Mixer, Mlp, Model, Norm};
use crate::backend::{Backend, recurrent};
use crate::compute::Compute;
use crate::cpu::ALONE_MAX;
use crate::cpu::angles::Angles;
use crate::cpu::attend::{Attention, Batches, LayerStep};
use crate::cpu::delta::States;
use crate::cpu::feed::{MlpNorms, project_add};
use crate::cpu::latent::Absorbed;
use crate::cpu::linear::{Linear, Loader};
use crate::cpu::matmul::{Between, Multiplier, sized};
use crate::engine::{Decodes, Settings};
use crate::forward::load;
use crate::forward::tail::Tail;
use crate::sampler::Output;

/// Activations of a step, kept from step to step.
#[derive(Default)]
struct Scratch {
    hidden: Vec<f32>,
    /// Of a recurrent layer: its output.
    qkv: Vec<f32>,
    /// Output gates of attention; empty where the layer has none.
    gates: Vec<f32>,
    attended: Vec<f32>,
    /// The output projection, where it is normalised.
    mixed: Vec<f32>,
    between: Between,
}

/// The weights of a model, and what computes with them on the processor.
pub(crate) struct Cpu {
    model: Model<Self>,
    ropes: Vec<Rotary>,
    /// Tokens of a block, where the model has recurrent layers.
    state_block_tokens: Option<usize>,
    attention: Attention,
    multiplier: Multiplier,
    scratch: Scratch,
    slab: Arc<KvSlab>,
}

impl Backend for Cpu {
    type Linear = Linear;
    type Floats = Vec<f32>;
    type Router = Matrix;
    type QkNorms = [Norm<Self>; 2];
    type Absorbed = Absorbed;
    type Experts = Vec<GatedMlp<Self>>;
}

impl Cpu {
    /// Packs the weights once, and decides who multiplies.
    pub(crate) fn load(
        checkpoint: &Checkpoint,
        spec: &ModelSpec,
        layout: KvLayout,
        slab: &Arc<KvSlab>,
        settings: Settings,
    ) -> Result<Self, ModelError> {
        let Settings { dtype, compute, .. } = settings;
        let loader = Loader { checkpoint, dtype, weights: compute.weights, packer: Packer::new(compute.threads) };
        let model = load::model(&loader, spec)?;
        let mut decoder = Self {
            state_block_tokens: model.layers.iter().any(Layer::is_recurrent).then(|| layout.block_tokens.into()),
            model,
            ropes: spec.ropes.clone(),
            attention: Attention::new(spec, dtype, layout, compute.batch_invariant),
            multiplier: Multiplier::new(compute, dtype),
            scratch: Scratch::default(),
            slab: slab.clone(),
        };
        decoder.choose(&loader, compute)?;
        Ok(decoder)
    }

    /// Decides who multiplies, and makes LibTorch's copy of the weights where it does.
    fn choose(&mut self, loader: &Loader<'_>, compute: Compute) -> Result<(), ModelError> {
        let bytes = self.weight_bytes();
        let pool_bytes = (self.slab.cell_bytes() * self.slab.layers() * self.slab.whole_slots()) as u64;
        let Self { model: Model { layers, head, embedding, .. }, multiplier, attention, .. } = self;
        let alike = layers.iter_mut().map(Layer::linears).collect();
        attention.libtorch_threads = multiplier.choose(loader, compute, alike, head.as_mut().unwrap_or(embedding), pool_bytes)?;
        if !attention.libtorch_threads {
            tch::set_num_threads(1);
        }
        let (isa, threads) = (multiplier.products.isa(), multiplier.products.team().threads());
        tracing::info!(?isa, threads, weight_bytes = bytes, compute.batch_invariant, "linear layers ready");
        Ok(())
    }

    /// The embeddings of a step's tokens, `[tokens, hidden]`.
    fn embed(&mut self, step: &Step) {
        let places = step.rows.iter().flat_map(|row| row.tokens.iter().copied().zip(row.start..));
        let places: Vec<(usize, usize)> = places.map(|(token, position)| (token as usize, position as usize)).collect();
        let matrix: &Matrix = &self.model.embedding.matrix;
        let (width, hidden) = (matrix.columns(), &mut self.scratch.hidden);
        hidden.resize(places.len() * width, 0.0);
        let (positions, scale) = (self.model.positions.as_deref(), self.model.embedding_scale.map(|scale| scale as f32));
        self.multiplier.products.team().chunks(hidden, width, ALONE_MAX / width, |index, out| {
            let (token, position) = places[index];
            matrix.row(token, out);
            if let Some(scale) = scale {
                out.iter_mut().for_each(|x| *x *= scale);
            }
            if let Some(positions) = positions {
                elementwise::add(out, &positions[position * width..][..width]);
            }
        });
    }

    /// The head, for what the last layer has left: `[tokens, vocab]`.
    fn logits(&mut self) -> Result<Vec<f32>, ModelError> {
        let Self { scratch, multiplier, model, .. } = self;
        let (norm, head) = (&model.norm, model.head());
        let mut logits = vec![0.0; scratch.hidden.len() / head.matrix.columns() * head.matrix.rows()];
        multiplier.multiply(&scratch.hidden, Some(norm.get()), head, Into::Set(&mut logits))?;
        if let Some(cap) = model.logit_softcap.map(|cap| cap as f32) {
            logits.iter_mut().for_each(|logit| *logit = cap * (*logit / cap).tanh());
        }
        Ok(logits)
    }
}

impl Decodes for Cpu {
    fn forward(&mut self, step: &Step, _: &dyn Fn(&Row) -> bool, on_layer: &mut dyn FnMut(u16)) -> Result<Output, ModelError> {
        let _no_grad = tch::no_grad_guard();
        let tail = Tail::of(step);
        let batches = Batches::new(step, &self.attention);
        let tail = tail.as_ref().map(|tail| (tail, Batches::new(&tail.step, &self.attention)));
        let angles: Vec<Angles> = self.ropes.iter().map(|rope| Angles::new(rope, step)).collect();
        let segments = self.state_block_tokens.map(|block_tokens| recurrent::segments(step, block_tokens)).unwrap_or_default();
        self.embed(step);
        let Self { model: Model { layers, .. }, multiplier, attention, scratch, slab, .. } = self;
        for (index, layer) in layers.iter().enumerate() {
            let (mut batch, sinks) = (batches.of(index, attention), layer.sinks());
            layer.project(
                scratch,
                multiplier,
                layer.rope.map(|rope| &angles[rope]),
                States { segments: &segments, slab, layer: index },
            )?;
            let (Scratch { hidden, qkv, gates, attended, mixed, between }, team) = (&mut *scratch, multiplier.products.team());
            if !layer.is_recurrent() {
                attention.store(&LayerStep { batch, qkv, slab, layer: index, team, sinks });
            }
            on_layer(index as u16);
            if index + 1 == layers.len()
                && let Some((tail, batches)) = &tail
            {
                let tokens = batch.tokens();
                batch = batches.of(index, attention);
                [&mut *hidden, qkv, gates].into_iter().for_each(|numbers| tail.keep(numbers, numbers.len() / tokens));
                if tail.tokens.is_empty() {
                    return Ok(Output::default());
                }
            }
            let attended = sized(attended, batch.tokens() * attention.out_width());
            if !layer.is_recurrent() {
                attention.attend(&LayerStep { batch, qkv, slab, layer: index, team, sinks }, attended)?;
                attended.iter_mut().zip(&*gates).for_each(|(x, gate)| *x /= 1.0 + (-gate).exp());
            }
            let values = match &layer.mixer {
                Mixer::Attention(_) => &*attended,
                Mixer::Mla(latent) => latent.values(attended, multiplier, between),
                Mixer::DeltaNet(_) => &qkv[..],
            };
            project_add(hidden, (values, &layer.output), layer.output_norm.as_ref().map(Norm::<Self>::get), multiplier, mixed)?;
            match &layer.mlp {
                FeedForward::Dense(mlp) => mlp.add(hidden, layer.mlp_norms(), multiplier, between)?,
                FeedForward::Moe(moe) => moe.add(hidden, layer.mlp_norms(), multiplier, between)?,
            }
        }
        Ok(Output::of_logits(step, self.logits()?))
    }

    fn reads_by_layer(&self) -> bool {
        true
    }

    fn weight_bytes(&self) -> usize {
        self.model.decode_bytes()
    }

    fn draft_rows_max(&self) -> usize {
        self.multiplier.same_bits_rows
    }

    fn team(&self) -> &Team {
        self.multiplier.products.team()
    }
}

impl Layer<Cpu> {
    fn mlp_norms(&self) -> MlpNorms<'_> {
        MlpNorms { input: self.mlp_norm.get(), output: self.mlp_output_norm.as_ref().map(Norm::get) }
    }

    fn sinks(&self) -> Option<&[f32]> {
        if let Mixer::Attention(heads) = &self.mixer { heads.sinks.as_deref() } else { None }
    }

    /// Queries, keys and values of the step's tokens as attention takes them. A recurrent layer advances its states instead.
    fn project(
        &self,
        scratch: &mut Scratch,
        multiplier: &mut Multiplier,
        angles: Option<&Angles>,
        states: States<'_>,
    ) -> Result<(), ModelError> {
        let (Scratch { hidden, qkv, gates, between, .. }, norm) = (scratch, self.input_norm.get());
        gates.clear();
        match &self.mixer {
            Mixer::Attention(heads) => heads.project(hidden, norm, multiplier, angles, [qkv, gates]),
            Mixer::Mla(latent) => latent.project(hidden, norm, multiplier, angles, between, qkv),
            Mixer::DeltaNet(net) => net.mix((hidden, norm), states, multiplier, between, qkv),
        }
    }

    /// The linear layers that LibTorch may multiply: those that see all tokens.
    fn linears(&mut self) -> Vec<&mut Linear> {
        let mut all = match &mut self.mixer {
            Mixer::Attention(heads) => vec![&mut heads.qkv],
            Mixer::Mla(mla) => [&mut mla.down].into_iter().chain(mla.query.as_mut().map(|(_, up)| up)).collect(),
            Mixer::DeltaNet(net) => vec![&mut net.input],
        };
        all.push(&mut self.output);
        match &mut self.mlp {
            FeedForward::Dense(Mlp::Gated(GatedMlp { gate_up: up, down, .. }) | Mlp::Gelu { up, down }) => all.extend([up, down]),
            FeedForward::Moe(moe) => all.extend(moe.shared.iter_mut().flat_map(|shared| [&mut shared.gate_up, &mut shared.down])),
        }
        all
    }
}
