//! The decoder: follows a model's description, layer by layer, over paged KV. Which kinds of norm, position, attention and feed-forward layer there
//! are is said in `millrace_checkpoint`; nothing here asks for a family's name.
//!
//! All rows of a step are one `[tokens, hidden]` batch for the linear layers (no padding); attention goes row by row (`attend`). Queries, keys and
//! values come from `heads` or `latent`, a recurrent layer has `delta` instead; what follows attention is `feed`. Who multiplies is decided in `compute`; norms, SwiGLU and residual
//! sums happen on the way into and out of the products, in f32.

use std::sync::Arc;

use millrace_checkpoint::{AttentionKind, Checkpoint, Positions};
use millrace_core::engine::{Row, Step};
use millrace_core::layout::KvLayout;
use millrace_kernels::{Into, KvSlab, Matrix, Packer, Team, elementwise};

use crate::ModelError;
use crate::angles::{Angles, Turn};
use crate::compute::Compute;
use crate::cpu::attend::{Attention, Batches, LayerStep};
use crate::cpu::delta::{self, DeltaNet, States};
use crate::cpu::feed::{Feed, add_normed};
use crate::cpu::heads::Heads;
use crate::cpu::latent::Latent;
use crate::cpu::linear::{Linear, Loader, NormWeights};
use crate::cpu::matmul::{Between, Multiplier, sized};
use crate::engine::{Decodes, Settings};
use crate::forward::tail::Tail;
use crate::sampler::Output;

/// Elements of a step that are not worth waking a second thread for.
pub(crate) const ALONE_MAX: usize = 8192;

/// One decoder layer.
struct Layer {
    input_norm: NormWeights,
    source: Source,
    /// Which RoPE it uses.
    rope: usize,
    output: Linear,
    /// Of what `output` gives, before the residual sum.
    output_norm: Option<NormWeights>,
    post_norm: NormWeights,
    feed: Feed,
}

/// Where queries, keys and values come from, or what stands in for attention.
enum Source {
    Heads(Box<Heads>),
    Latent(Box<Latent>),
    Delta(Box<DeltaNet>),
}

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
pub(crate) struct Decoder {
    /// `[vocab, hidden]`.
    embedding: Linear,
    /// `[positions, hidden]`, where positions are learned.
    positions: Option<Vec<f32>>,
    embedding_scale: Option<f32>,
    logit_softcap: Option<f32>,
    turns: Vec<Turn>,
    /// Tokens of a block, where the model has recurrent layers.
    state_block_tokens: Option<usize>,
    layers: Vec<Layer>,
    norm: NormWeights,
    /// `[vocab, hidden]`; `None` where it is the embedding.
    head: Option<Linear>,
    attention: Attention,
    multiplier: Multiplier,
    scratch: Scratch,
    slab: Arc<KvSlab>,
}

impl Decoder {
    /// Packs the weights once, and decides who multiplies.
    pub(crate) fn load(
        checkpoint: &Checkpoint,
        layout: KvLayout,
        slab: &Arc<KvSlab>,
        settings: Settings,
    ) -> Result<Self, ModelError> {
        let (config, Settings { dtype, compute, .. }) = (&checkpoint.config, settings);
        let loader = Loader { checkpoint, dtype, weights: compute.weights, packer: Packer::new(compute.threads) };
        let plain = |name: &str| loader.linear(&[name.to_owned()], false);
        let (extras, learned) = (checkpoint.extras(), config.positions == Positions::Learned);
        let mut decoder = Self {
            // The largest first: a tensor is in memory twice while it is packed.
            embedding: plain("model.embed_tokens")?,
            head: if config.tie_word_embeddings { None } else { Some(plain("lm_head")?) },
            layers: (0..config.layers).map(|layer| Layer::load(&loader, layer)).collect::<Result<_, _>>()?,
            norm: loader.norm("model.norm")?,
            positions: learned.then(|| loader.numbers("model.embed_positions.weight")).transpose()?,
            embedding_scale: extras.embedding_scale.map(|scale| scale as f32),
            logit_softcap: extras.logit_softcap.map(|cap| cap as f32),
            turns: Turn::all(config, extras),
            state_block_tokens: extras.delta_net.as_ref().map(|_| layout.block_tokens.into()),
            attention: Attention::new(&checkpoint.spec(), dtype, layout, compute.batch_invariant),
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
        let Self { layers, head, embedding, multiplier, attention, .. } = self;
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
        let matrix: &Matrix = &self.embedding.matrix;
        let (width, hidden) = (matrix.columns(), &mut self.scratch.hidden);
        hidden.resize(places.len() * width, 0.0);
        let (positions, scale) = (self.positions.as_deref(), self.embedding_scale);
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
        let Self { scratch, multiplier, norm, head, embedding, .. } = self;
        let head = head.as_ref().unwrap_or(embedding);
        let mut logits = vec![0.0; scratch.hidden.len() / head.matrix.columns() * head.matrix.rows()];
        multiplier.multiply(&scratch.hidden, Some(norm.get()), head, Into::Set(&mut logits))?;
        if let Some(cap) = self.logit_softcap {
            logits.iter_mut().for_each(|logit| *logit = cap * (*logit / cap).tanh());
        }
        Ok(logits)
    }
}

impl Decodes for Decoder {
    fn forward(&mut self, step: &Step, _: &dyn Fn(&Row) -> bool, on_layer: &mut dyn FnMut(u16)) -> Result<Output, ModelError> {
        let _no_grad = tch::no_grad_guard();
        let tail = Tail::of(step);
        let batches = Batches::new(step, &self.attention);
        let tail = tail.as_ref().map(|tail| (tail, Batches::new(&tail.step, &self.attention)));
        let angles: Vec<Angles> = self.turns.iter().map(|turn| turn.angles(step)).collect();
        let segments = self.state_block_tokens.map(|block_tokens| delta::segments(step, block_tokens)).unwrap_or_default();
        self.embed(step);
        let Self { layers, multiplier, attention, scratch, slab, .. } = self;
        for (index, layer) in layers.iter().enumerate() {
            let (mut batch, sinks) = (batches.of(index, attention), layer.sinks());
            layer.project(scratch, multiplier, angles.get(layer.rope), States { segments: &segments, slab, layer: index })?;
            let (Scratch { hidden, qkv, gates, attended, mixed, between }, team) = (&mut *scratch, multiplier.products.team());
            if layer.attends() {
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
            if layer.attends() {
                attention.attend(&LayerStep { batch, qkv, slab, layer: index, team, sinks }, attended)?;
                attended.iter_mut().zip(&*gates).for_each(|(x, gate)| *x /= 1.0 + (-gate).exp());
            }
            let values = match &layer.source {
                Source::Heads(_) => &*attended,
                Source::Latent(latent) => latent.values(attended, multiplier, between),
                Source::Delta(_) => &qkv[..],
            };
            match &layer.output_norm {
                None => multiplier.multiply(values, None, &layer.output, Into::Add(hidden))?,
                Some(norm) => add_normed(hidden, (values, &layer.output), norm.get(), multiplier, mixed)?,
            }
            layer.feed.add(hidden, layer.post_norm.get(), multiplier, between)?;
        }
        Ok(Output::of_logits(step, self.logits()?))
    }

    fn reads_by_layer(&self) -> bool {
        true
    }

    fn weight_bytes(&self) -> usize {
        let head = self.head.as_ref().unwrap_or(&self.embedding);
        self.layers.iter().map(Layer::bytes).sum::<usize>() + head.matrix.bytes()
    }

    fn draft_rows_max(&self) -> usize {
        self.multiplier.same_bits_rows
    }

    fn team(&self) -> &Team {
        self.multiplier.products.team()
    }
}

impl Layer {
    fn load(loader: &Loader<'_>, layer: usize) -> Result<Self, ModelError> {
        let prefix = format!("model.layers.{layer}.");
        let (config, extras) = (loader.config(), loader.checkpoint.extras());
        let (attention, net) = (&config.attention, extras.delta_net_of(layer));
        let source = match (&attention.kind, net) {
            (_, Some(net)) => Source::Delta(Box::new(DeltaNet::load(loader, &prefix, net)?)),
            (AttentionKind::Grouped(grouped), None) => Source::Heads(Box::new(Heads::load(loader, &prefix, grouped)?)),
            (AttentionKind::Latent(latent), None) => Source::Latent(Box::new(Latent::load(loader, &prefix, latent)?)),
        };
        let (output, bias) =
            if net.is_some() { ("linear_attn.out_proj", false) } else { ("self_attn.o_proj", attention.output_bias) };
        let norm = |name: &str| loader.norm(&format!("{prefix}{name}"));
        Ok(Self {
            input_norm: norm("input_layernorm")?,
            source,
            rope: Turn::index(config, extras, layer),
            output: loader.linear(&[format!("{prefix}{output}")], bias)?,
            output_norm: extras.sandwich_norms.then(|| norm("post_attention_layernorm")).transpose()?,
            post_norm: norm(extras.mlp_norm_name())?,
            feed: Feed::load(loader, &prefix, layer)?,
        })
    }

    fn attends(&self) -> bool {
        !matches!(self.source, Source::Delta(_))
    }

    fn sinks(&self) -> Option<&[f32]> {
        if let Source::Heads(heads) = &self.source { heads.sinks.as_deref() } else { None }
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
        match &self.source {
            Source::Heads(heads) => heads.project(hidden, norm, multiplier, angles, [qkv, gates]),
            Source::Latent(latent) => latent.project(hidden, norm, multiplier, angles, between, qkv),
            Source::Delta(net) => net.mix((hidden, norm), states, multiplier, between, qkv),
        }
    }

    /// The linear layers that LibTorch may multiply.
    fn linears(&mut self) -> Vec<&mut Linear> {
        let mut all = match &mut self.source {
            Source::Heads(heads) => vec![&mut heads.qkv],
            Source::Latent(latent) => latent.linears(),
            Source::Delta(net) => vec![&mut net.input],
        };
        all.push(&mut self.output);
        all.extend(self.feed.linears());
        all
    }

    fn bytes(&self) -> usize {
        let source = match &self.source {
            Source::Heads(heads) => heads.qkv.matrix.bytes(),
            Source::Latent(latent) => latent.bytes(),
            Source::Delta(net) => net.input.matrix.bytes(),
        };
        source + self.output.matrix.bytes() + self.feed.bytes()
    }
}
