//! The CPU's operations, over scratch buffers that outlive the step.

mod history;
mod states;
mod tensor_ops;

use std::sync::Arc;

use millrace_checkpoint::ModelSpec;
use millrace_checkpoint::spec::{KvShard, Rotary};
use millrace_kernels::KvSlab;
use millrace_simd::element::Element;
use millrace_simd::elementwise;
use millrace_simd::matrix::Matrix;
use millrace_simd::product::Into;
use millrace_simd::team::Team;
use millrace_types::layout::KvLayout;
use tch::{Device, Kind, NoGradGuard, Tensor};

use crate::backend::recurrent::{self, DraftInputs, Segment};
use crate::backend::weights::{
    DeltaNet, Ends, FeedForward, GatedMlp, Heads, Latent, Layer, LayerInput, Mamba2, Mixer, Mlp, Model, Moe, Norm, ShortConv,
};
use crate::backend::{Backend, CacheId, Collective, PassInput, Row, Tail, TensorOps, host_element, split_layer_inputs};
use crate::cpu::ALONE_MAX;
use crate::cpu::attend::LayerStep;
use crate::cpu::entries::Vectors;
use crate::cpu::feed::{Exit, project_add};
use crate::cpu::heads::Tokens;
use crate::cpu::kinds::{Attending, Batches, Kinds};
use crate::cpu::latent::Absorbed;
use crate::cpu::linear::{Linear, Loader};
use crate::cpu::matmul::{Between, Multiplier, sized};
use crate::cpu::rope::Angles;
use crate::sampler::Output;
use crate::{ModelError, Settings, tensors};

pub(crate) struct Cpu {
    ropes: Vec<Rotary>,
    block_tokens: usize,
    is_recurrent: bool,
    /// `[tokens, width]` for each recurrent layer, after those for its histories.
    drafts: DraftInputs<Vec<Vec<f32>>>,
    draft_rows_max: usize,
    attention: Kinds,
    /// Of the cached entries.
    element: Element,
    multiplier: Multiplier,
    scratch: Scratch,
    slab: Arc<KvSlab>,
    shard: KvShard,
    group: Option<Box<dyn Collective>>,
    hidden_size: usize,
    layer_inputs_width: usize,
    is_last_stage: bool,
}

/// Activations, kept from step to step. Each pass writes them before it reads them.
#[derive(Default)]
struct Scratch {
    hidden: Vec<f32>,
    /// Per-layer embeddings; empty in a model without them.
    layer_inputs: Vec<f32>,
    /// Of a recurrent layer: its output.
    qkv: Vec<f32>,
    /// Output gates of attention; empty where the layer has none.
    gates: Vec<f32>,
    attended: Vec<f32>,
    /// The output projection, where it is summed over ranks or normalised.
    projected: Vec<f32>,
    between: Between,
}

pub(crate) struct Pass<'a> {
    input: PassInput<'a>,
    /// The rows that are still computed.
    rows: &'a [Row<'a>],
    batches: Batches<'a>,
    /// For each RoPE.
    angles: Vec<Angles>,
    segments: Vec<Segment>,
    /// See [`Cpu::drafts`].
    draft_inputs: Vec<Vec<f32>>,
    /// How much of [`Scratch::attended`] is `mixed`; `None` while that is [`Scratch::qkv`].
    attended_len: Option<usize>,
    output: Output,
    _no_grad: NoGradGuard,
}

impl Cpu {
    pub(crate) fn new(spec: &ModelSpec, layout: KvLayout, slab: &Arc<KvSlab>, Settings { dtype, compute, .. }: Settings) -> Self {
        let shard = KvShard::new(spec, layout);
        Self {
            ropes: spec.ropes.clone(),
            block_tokens: layout.block_tokens.into(),
            is_recurrent: recurrent::is_recurrent(spec),
            drafts: DraftInputs::new(spec, layout.block_tokens.into()),
            draft_rows_max: millrace_types::speculate::DRAFT_POSITIONS_MAX + 1,
            attention: Kinds::new(spec, (layout, &shard), dtype, compute),
            element: host_element(layout),
            multiplier: Multiplier::new(compute, dtype),
            scratch: Scratch::default(),
            slab: slab.clone(),
            shard,
            group: None,
            hidden_size: spec.hidden_size,
            layer_inputs_width: spec.layer_inputs_width(),
            is_last_stage: spec.placement.rank.is_last_stage(),
        }
    }

    /// With the ranks that share its layers.
    pub(crate) fn in_group(self, group: Option<Box<dyn Collective>>) -> Self {
        Self { group, ..self }
    }

    pub(crate) fn with_cascade_attention(mut self, cascade: bool) -> Self {
        self.attention.all.iter_mut().for_each(|kind| kind.cascade = cascade);
        self
    }

    /// Decides which matmuls LibTorch runs, and makes its copy of their weights.
    pub(super) fn choose_matmuls(&mut self, loader: &Loader<'_>, model: &mut Model<Self>) -> Result<(), ModelError> {
        if model.sparse.is_some() {
            // Its many small operators would each wake LibTorch's threads, and their bits depend on the batch.
            tch::set_num_threads(1);
            self.draft_rows_max = 0;
            return if loader.compute.batch_invariant { Err(ModelError::SparseNotInvariant) } else { Ok(()) };
        }
        let (Self { multiplier, attention, slab, .. }, weight_bytes) = (self, model.decode_bytes());
        let pool_bytes = (slab.cell_bytes() * slab.layers() * slab.whole_slots()) as u64;
        let layers = model.layers.iter_mut().map(Layer::linears).collect();
        let head = model.ends.as_mut().map(|ends| ends.head.as_mut().unwrap_or(&mut ends.embedding));
        let libtorch_threads = multiplier.choose(loader, layers, head, pool_bytes)?;
        attention.all.iter_mut().for_each(|kind| kind.libtorch_threads = libtorch_threads);
        if !libtorch_threads {
            tch::set_num_threads(1);
        }
        let (isa, threads, compute) = (multiplier.products.isa(), multiplier.products.team().threads(), loader.compute);
        tracing::info!(?isa, threads, weight_bytes, compute.batch_invariant, "linear layers ready");
        Ok(())
    }

    /// Writes the keys and values in [`Scratch::qkv`] to the layer's pages.
    fn store(&self, pass: &Pass<'_>, layer: usize) {
        let Attending { kind, pages } = &self.attention.of(layer);
        let (batch, qkv, team) = (&pass.batches.of_kinds[*kind], &self.scratch.qkv, self.team());
        self.attention.all[*kind].store(&LayerStep { batch, qkv, slab: &self.slab, pages, team, sinks: None });
    }

    fn vectors(&self, CacheId { layer, cache }: CacheId) -> Vectors<'_> {
        let mut by_head = self.shard.caches_of(layer).iter().flat_map(|placed| {
            // Only the heads of a gathered cache count one by one.
            let gathered = placed.cache.entries().filter(|entries| entries.gathered);
            gathered.map_or(0..1, |entries| self.shard.heads(entries)).map(move |head| (placed, head))
        });
        let (placed, head) = by_head.nth(cache).expect("the layer has that cache");
        Vectors::new(&self.slab, placed, head, self.element)
    }

    /// Fills [`Scratch::hidden`], which has its size, with the embeddings of the tokens.
    fn look_up(&mut self, rows: &[Row], ends: &Ends<Self>) {
        let places = rows.iter().flat_map(|row| row.tokens.iter().copied().zip(row.start..));
        let places: Vec<(usize, usize)> = places.map(|(token, position)| (token as usize, position as usize)).collect();
        let (matrix, width): (&Matrix, _) = (&ends.embedding.matrix, self.hidden_size);
        let (positions, scale) = (ends.positions.as_deref(), ends.embedding_scale.map(|scale| scale as f32));
        let lora = &self.multiplier.lora;
        self.multiplier.products.team().chunks(&mut self.scratch.hidden, width, ALONE_MAX / width, |index, out| {
            let (token, position) = places[index];
            matrix.row(token, out);
            lora.add_embedding((index, token), out);
            if let Some(scale) = scale {
                out.iter_mut().for_each(|x| *x *= scale);
            }
            if let Some(positions) = positions {
                elementwise::add(out, &positions[position * width..][..width]);
            }
        });
    }

    /// Fills [`Scratch::layer_inputs`] from the embeddings in [`Scratch::hidden`], or gets them from the leader.
    fn embed_layers(&mut self, rows: &[Row], ends: Option<&Ends<Self>>) -> Result<(), ModelError> {
        let Scratch { hidden, layer_inputs, .. } = &mut self.scratch;
        layer_inputs.resize(hidden.len() / self.hidden_size * self.layer_inputs_width, 0.0);
        match ends.and_then(|ends| ends.layer_embeddings.as_ref()) {
            Some(embeddings) => embeddings.fill((rows, hidden), &mut self.multiplier, layer_inputs)?,
            None => layer_inputs.fill(0.0),
        }
        self.group.as_ref().map_or(Ok(()), |group| group.all_reduce_f32(layer_inputs))
    }

    fn load_hidden(&mut self, hidden: &Tensor) -> Result<(), ModelError> {
        self.scratch.hidden.resize(hidden.numel(), 0.0);
        Ok(hidden.f_copy_data(&mut self.scratch.hidden, hidden.numel())?)
    }

    /// The logits of all of [`Scratch::hidden`].
    fn output(&mut self, ends: &Ends<Self>) -> Result<Output, ModelError> {
        let (head, rows) = (ends.head(), self.scratch.hidden.len() / self.hidden_size);
        let mut logits = vec![0.0; rows * head.matrix.rows()];
        self.multiplier.multiply(&self.scratch.hidden, Some(ends.norm.get()), head, Into::Set(&mut logits))?;
        if let Some(cap) = ends.logit_softcap.map(|cap| cap as f32) {
            logits.iter_mut().for_each(|logit| *logit = cap * (*logit / cap).tanh());
        }
        Ok(Output::of_logits(rows, logits))
    }
}

impl Backend for Cpu {
    type Linear = Linear;
    type Floats = Vec<f32>;
    type Router = Matrix;
    type QkNorms = [Norm<Self>; 2];
    type Absorbed = Absorbed;
    type Experts = Vec<GatedMlp<Self>>;
    type Pass<'a> = Pass<'a>;

    fn reads_by_layer(&self) -> bool {
        true
    }

    fn begin<'a>(&mut self, input: PassInput<'a>) -> Result<Pass<'a>, ModelError> {
        self.multiplier.lora.select(input.rows)?;
        // A cancelled pass may have left some.
        self.scratch.gates.clear();
        Ok(Pass {
            input,
            rows: input.rows,
            batches: self.attention.batches(input.rows),
            angles: self.ropes.iter().map(|rope| Angles::new(rope, input.rows)).collect(),
            segments: if self.is_recurrent { recurrent::joined_segments(input.rows, self.block_tokens) } else { Vec::new() },
            draft_inputs: Vec::new(),
            attended_len: None,
            output: Output::default(),
            _no_grad: tch::no_grad_guard(),
        })
    }

    fn embed(&mut self, pass: &mut Pass<'_>, ends: Option<&Ends<Self>>) -> Result<(), ModelError> {
        self.scratch.hidden.resize(pass.batches.tokens() * self.hidden_size, 0.0);
        match ends {
            Some(ends) => self.look_up(pass.input.rows, ends),
            None => self.scratch.hidden.fill(0.0),
        }
        if self.layer_inputs_width > 0 {
            self.embed_layers(pass.input.rows, ends)?;
        }
        self.group.as_ref().map_or(Ok(()), |group| group.all_reduce_f32(&mut self.scratch.hidden))
    }

    fn set_hidden(&mut self, _: &mut Pass<'_>, hidden: Tensor) -> Result<(), ModelError> {
        if self.layer_inputs_width == 0 {
            return self.load_hidden(&hidden);
        }
        let [hidden, inputs] = split_layer_inputs(&hidden, self.layer_inputs_width)?;
        self.scratch.layer_inputs = tensors::to_f32(&inputs)?;
        self.load_hidden(&hidden)
    }

    fn hidden(&mut self, pass: &mut Pass<'_>) -> Result<Tensor, ModelError> {
        let hidden = self.states(pass)?;
        if self.layer_inputs_width == 0 || self.is_last_stage {
            return Ok(hidden);
        }
        let shape = [hidden.size()[0], self.layer_inputs_width as i64];
        Ok(Tensor::f_cat(&[hidden, tensors::from_f32(&self.scratch.layer_inputs, &shape, Kind::Float, Device::Cpu)?], 1)?)
    }

    fn qkv(&mut self, pass: &mut Pass<'_>, layer: &Layer<Self>, heads: &Heads<Self>) -> Result<(), ModelError> {
        let Scratch { hidden, qkv, gates, .. } = &mut self.scratch;
        let tokens = Tokens { rows: pass.rows, angles: pass.angles(layer), group: self.group.as_deref() };
        heads.project(hidden, layer.input_norm.get(), &mut self.multiplier, tokens, [qkv, gates])?;
        self.store(pass, layer.index);
        Ok(())
    }

    fn mla_qkv(&mut self, pass: &mut Pass<'_>, layer: &Layer<Self>, mla: &Latent<Self>) -> Result<(), ModelError> {
        let Scratch { hidden, qkv, between, .. } = &mut self.scratch;
        mla.project(hidden, layer.input_norm.get(), &mut self.multiplier, pass.angles(layer), between, qkv)?;
        mla.scale_queries(pass.rows, qkv);
        self.store(pass, layer.index);
        Ok(())
    }

    fn delta_net(&mut self, pass: &mut Pass<'_>, layer: &Layer<Self>, net: &DeltaNet<Self>) -> Result<(), ModelError> {
        net.mix(self.recurrent_step(pass, layer, &net.input)?)
    }

    fn mamba2(&mut self, pass: &mut Pass<'_>, layer: &Layer<Self>, mamba: &Mamba2<Self>) -> Result<(), ModelError> {
        mamba.mix(self.recurrent_step(pass, layer, &mamba.input)?)
    }

    fn short_conv(&mut self, pass: &mut Pass<'_>, layer: &Layer<Self>, conv: &ShortConv<Self>) -> Result<(), ModelError> {
        conv.mix(self.recurrent_step(pass, layer, &conv.input)?)
    }

    fn confirm_drafts(&mut self, rows: &[Row], layers: &[Layer<Self>]) -> Result<(), ModelError> {
        self.advance_by_drafts(rows, layers)
    }

    fn placed<'a>(&self, rows: &[Row<'a>]) -> Vec<Row<'a>> {
        rows.to_vec()
    }

    fn write_entries(&mut self, cache: CacheId, places: &Tensor, entries: &Tensor) -> Result<(), ModelError> {
        self.vectors(cache).write(places, entries, self.team())
    }

    fn gather_entries(&self, cache: CacheId, places: &Tensor, kind: Kind) -> Result<Tensor, ModelError> {
        self.vectors(cache).gather(places, kind, self.team())
    }

    fn write_back(&mut self, _: &mut Pass<'_>, layer: &Layer<Self>, report: &mut dyn FnMut(u16)) -> Result<(), ModelError> {
        report(layer.index as u16);
        Ok(())
    }

    fn keep_tail(&mut self, pass: &mut Pass<'_>) -> Result<(), ModelError> {
        let (tail, tokens) = (pass.input.tail.expect("the pass has a tail"), pass.batches.tokens());
        let Scratch { hidden, layer_inputs, qkv, gates, .. } = &mut self.scratch;
        [hidden, layer_inputs, qkv, gates].into_iter().for_each(|numbers| tail.keep(numbers, numbers.len() / tokens));
        (pass.rows, pass.batches) = (&tail.rows, self.attention.batches(&tail.rows));
        pass.angles = self.ropes.iter().map(|rope| Angles::new(rope, &tail.rows)).collect();
        self.multiplier.lora.select(&tail.rows)
    }

    fn attend(&mut self, pass: &mut Pass<'_>, layer: &Layer<Self>, sinks: Option<&Vec<f32>>) -> Result<(), ModelError> {
        let Attending { kind, pages } = &self.attention.of(layer.index);
        let Self { attention, multiplier, scratch: Scratch { qkv, gates, attended, .. }, slab, .. } = self;
        let (attention, batch, team) = (&mut attention.all[*kind], &pass.batches.of_kinds[*kind], multiplier.products.team());
        let attended = sized(attended, pass.batches.tokens() * attention.out_width());
        attention.attend(&LayerStep { batch, qkv, slab, pages, team, sinks: sinks.map(Vec::as_slice) }, attended)?;
        attended.iter_mut().zip(&*gates).for_each(|(x, gate)| *x /= 1.0 + (-gate).exp());
        gates.clear();
        pass.attended_len = Some(attended.len());
        Ok(())
    }

    fn mla_values(&mut self, pass: &mut Pass<'_>, mla: &Latent<Self>) -> Result<(), ModelError> {
        let Scratch { attended, between, .. } = &mut self.scratch;
        pass.attended_len = Some(mla.values(attended, pass.batches.tokens(), &self.multiplier, between));
        Ok(())
    }

    fn project_add(&mut self, pass: &mut Pass<'_>, output: &Linear, norm: Option<&Norm<Self>>) -> Result<(), ModelError> {
        let Scratch { hidden, qkv, attended, projected, .. } = &mut self.scratch;
        let mixed = pass.attended_len.take().map_or(&qkv[..], |len| &attended[..len]);
        let exit = Exit { group: self.group.as_deref(), norm: norm.map(Norm::get) };
        project_add(hidden, (mixed, output), exit, &mut self.multiplier, projected)
    }

    fn mlp_add(&mut self, _: &mut Pass<'_>, layer: &Layer<Self>, mlp: &Mlp<Self>) -> Result<(), ModelError> {
        mlp.add(&mut self.scratch.hidden, layer.around_mlp(self.group.as_deref()), &mut self.multiplier, &mut self.scratch.between)
    }

    fn moe_add(&mut self, pass: &mut Pass<'_>, layer: &Layer<Self>, moe: &Moe<Self>) -> Result<(), ModelError> {
        moe.add(
            (&mut self.scratch.hidden, pass.rows),
            layer.around_mlp(self.group.as_deref()),
            &mut self.multiplier,
            &mut self.scratch.between,
        )
    }

    fn serve_experts(&mut self, moe: &Moe<Self>) -> Result<(), ModelError> {
        moe.serve(&mut self.multiplier, &mut self.scratch.between)
    }

    fn layer_input_add(&mut self, _: &mut Pass<'_>, input: &LayerInput<Self>) -> Result<(), ModelError> {
        let Scratch { hidden, layer_inputs, between, .. } = &mut self.scratch;
        input.add(hidden, layer_inputs, &mut self.multiplier, between)
    }

    fn scale_hidden(&mut self, _: &mut Pass<'_>, scale: &Vec<f32>) -> Result<(), ModelError> {
        let scale = scale[0];
        self.scratch.hidden.iter_mut().for_each(|x| *x *= scale);
        Ok(())
    }

    fn logits(&mut self, pass: &mut Pass<'_>, ends: &Ends<Self>) -> Result<(), ModelError> {
        pass.output = self.output(ends)?;
        Ok(())
    }

    fn head(&mut self, rows: &[Row], hidden: &Tensor, ends: &Ends<Self>) -> Result<Output, ModelError> {
        let _no_grad = tch::no_grad_guard();
        self.load_hidden(hidden)?;
        self.multiplier.lora.select(&Tail::sampled(rows))?;
        let output = self.output(ends);
        self.multiplier.lora.select(&[])?;
        output
    }

    fn finish(&mut self, pass: Pass<'_>, _: &mut dyn FnMut(u16)) -> Result<Output, ModelError> {
        if !pass.draft_inputs.is_empty() {
            self.drafts.keep(pass.input.rows.iter().filter(|row| row.is_draft), pass.draft_inputs);
        }
        // An adapter that is evicted must not stay in memory for this pass.
        self.multiplier.lora.select(&[])?;
        Ok(pass.output)
    }

    fn adapters(&self) -> Arc<dyn crate::lora::AnyStore> {
        self.multiplier.lora.store.clone()
    }

    fn team(&self) -> &Team {
        self.multiplier.products.team()
    }

    fn draft_rows_max(&self) -> usize {
        self.draft_rows_max
    }
}

impl Pass<'_> {
    fn angles(&self, layer: &Layer<Cpu>) -> Option<&Angles> {
        layer.rope.map(|rope| &self.angles[rope])
    }
}

impl Layer<Cpu> {
    /// The norm before the MLP, and what follows it.
    fn around_mlp<'a>(&'a self, group: Option<&'a dyn Collective>) -> (millrace_simd::Norm<'a>, Exit<'a>) {
        (self.mlp_norm.get(), Exit { group, norm: self.mlp_output_norm.as_ref().map(Norm::get) })
    }

    /// The linear layers that LibTorch may multiply: those that see all tokens.
    fn linears(&mut self) -> Vec<&mut Linear> {
        let mut all = match &mut self.mixer {
            Mixer::Attention(heads) => vec![&mut heads.qkv],
            Mixer::Mla(mla) => [&mut mla.down].into_iter().chain(mla.query.as_mut().map(|(_, up)| up)).collect(),
            Mixer::DeltaNet(net) => vec![&mut net.input],
            Mixer::Mamba2(mamba) => vec![&mut mamba.input],
            Mixer::ShortConv(conv) => vec![&mut conv.input],
            Mixer::Sparse(_) | Mixer::SparseHeads(_) | Mixer::Absent => Vec::new(),
        };
        all.extend(&mut self.output);
        match &mut self.mlp {
            FeedForward::Dense(Mlp::Gated(GatedMlp { gate_up: up, down, .. }) | Mlp::Gelu { up, down }) => all.extend([up, down]),
            FeedForward::Moe(moe) => {
                all.extend(moe.shared.iter_mut().flat_map(|shared| [&mut shared.gate_up, &mut shared.down]));
                all.extend(moe.latent.iter_mut().flatten());
            }
            FeedForward::Absent => {}
        }
        all
    }
}
