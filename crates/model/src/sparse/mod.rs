//! Sparse attention and hyper-connections, written once for both backends in LibTorch's operators (`docs/design/sparse-attention.md`).
//!
//! A layer gathers the entries that its tokens attend to, so it reads nothing else of its cache. Matmuls with weights, the cache and
//! the MLP stay the backend's.

mod attention;
mod compressor;
mod indexer;
mod parts;
mod sequences;
mod streams;

use millrace_checkpoint::ModelSpec;
use tch::{Kind, Tensor};

use self::attention::Queries;
pub(crate) use self::attention::SparseAttention;
use self::parts::{Angles, Rope};
pub(crate) use self::sequences::Sequences;
pub(crate) use self::streams::StreamMix;
use self::streams::{HyperConnections, Split};
use crate::ModelError;
use crate::backend::weights::{Layer, Mixer};
use crate::backend::{Backend, Loader, Row, TensorOps};

/// What the layers of a sparse model share.
pub(crate) struct SparseModel {
    ropes: Vec<Rope>,
    hyper_connections: Option<HyperConnections>,
    /// [`ModelSpec::shared_top_k`].
    shared_top_k: Option<i64>,
    is_first_stage: bool,
    is_last_stage: bool,
    hidden_size: i64,
}

/// One pass on its way through the layers.
pub(crate) struct SparsePass<'a> {
    model: &'a SparseModel,
    sequences: Sequences,
    /// Of the pass's tokens, for each RoPE.
    angles: Vec<Angles>,
    /// `[tokens, top_k]`: the entries that the last indexer chose. `None`: the first ones, because no token has more.
    chosen: Option<Tensor>,
    /// What lives from a layer's first half to its second.
    begun: Option<(Queries, Option<Split>)>,
}

/// What the parts of one layer compute with.
struct Scope<'a, B> {
    backend: &'a mut B,
    sequences: &'a Sequences,
    layer: usize,
    rope: &'a Rope,
    angles: &'a Angles,
}

impl SparseModel {
    /// `None` if the model's attention is not sparse.
    pub(crate) fn load<B: Backend>(loader: &impl Loader<B>, spec: &ModelSpec) -> Result<Option<Self>, ModelError> {
        if !spec.is_sparse() {
            return Ok(None);
        }
        let (rank, (_, device)) = (spec.placement.rank, loader.tensor_options());
        let hyper_connections =
            spec.hyper_connections.as_ref().map(|own| HyperConnections::load(loader, own, rank.is_last_stage()));
        Ok(Some(Self {
            ropes: spec.ropes.iter().map(|rope| Rope::new(rope, device)).collect::<Result<_, _>>()?,
            hyper_connections: hyper_connections.transpose()?,
            shared_top_k: spec.shared_top_k.map(|top_k| top_k as i64),
            is_first_stage: rank.stage == 0,
            is_last_stage: rank.is_last_stage(),
            hidden_size: spec.hidden_size as i64,
        }))
    }

    /// What a token takes from stage to stage beside one hidden state: the other streams, and the entries that it attends to.
    pub(crate) fn carried_width(&self) -> usize {
        let streams = self.hyper_connections.as_ref().map_or(1, HyperConnections::count);
        ((streams - 1) * self.hidden_size + self.shared_top_k.unwrap_or(0)) as usize
    }

    /// Comes before the first layer, when `hidden` is the embeddings or what the stage before gave.
    pub(crate) fn begin<B: TensorOps>(
        &self,
        backend: &mut B,
        pass: &mut B::Pass<'_>,
        rows: &[Row],
    ) -> Result<SparsePass<'_>, ModelError> {
        let (sequences, mut chosen) = (backend.sequences(pass, rows)?, None);
        if let (Some(own), true) = (&self.hyper_connections, self.is_first_stage) {
            let streams = backend.states(pass)?.f_repeat([1, own.count()])?;
            backend.set_states(pass, streams)?;
        }
        if let (Some(top_k), false) = (self.shared_top_k, self.is_first_stage) {
            let all = backend.states(pass)?;
            chosen = Some(all.f_slice(1, -top_k, None, 1)?.f_to_kind(Kind::Int64)?);
            backend.set_states(pass, all.f_slice(1, 0, -top_k, 1)?)?;
        }
        let angles = self.ropes.iter().map(|rope| rope.at(sequences.positions())).collect::<Result<_, _>>()?;
        Ok(SparsePass { model: self, sequences, angles, chosen, begun: None })
    }
}

impl SparsePass<'_> {
    /// The first half of a layer, up to its new cache entries.
    pub(crate) fn write_cache<B: TensorOps>(
        &mut self,
        backend: &mut B,
        pass: &mut B::Pass<'_>,
        layer: &Layer<B>,
    ) -> Result<(), ModelError> {
        let split = self.enter(backend, pass, layer.stream_mixes.as_ref().map(|[mixer, _]| mixer))?;
        let normed = backend.normed_states(pass, &layer.input_norm)?;
        self.begun = Some((attention_of(layer).write_cache(&mut self.scope(backend, layer), &normed)?, split));
        Ok(())
    }

    /// The second half: attention and the MLP, for all tokens of the pass.
    pub(crate) fn update_hidden<B: TensorOps>(
        &mut self,
        backend: &mut B,
        pass: &mut B::Pass<'_>,
        layer: &Layer<B>,
    ) -> Result<(), ModelError> {
        let ((queries, split), mut chosen) = (self.begun.take().expect("the layer has begun"), self.chosen.take());
        let mixed = attention_of(layer).attend(&mut self.scope(backend, layer), &queries, &mut chosen)?;
        self.chosen = chosen;
        backend.set_mixed(pass, &mixed)?;
        layer.add_mixed(backend, pass)?;
        split.map_or(Ok(()), |split| split.join(backend, pass))?;
        let split = self.enter(backend, pass, layer.stream_mixes.as_ref().map(|[_, mlp]| mlp))?;
        layer.add_mlp(backend, pass)?;
        split.map_or(Ok(()), |split| split.join(backend, pass))
    }

    /// Comes after the last layer, and leaves in `hidden` what the LM head or the next stage takes.
    pub(crate) fn end<B: TensorOps>(self, backend: &mut B, pass: &mut B::Pass<'_>) -> Result<(), ModelError> {
        if let Some(own) = &self.model.hyper_connections {
            own.merge(backend, pass)?;
        }
        let Some(top_k) = self.model.shared_top_k.filter(|_| !self.model.is_last_stage) else { return Ok(()) };
        // Positions are at most 2^24, so f32 holds them exactly.
        let chosen = self.chosen.map_or_else(|| self.sequences.first_entries(top_k), Ok)?.f_to_kind(Kind::Float)?;
        let all = Tensor::f_cat(&[backend.states(pass)?, chosen], 1)?;
        backend.set_states(pass, all)
    }

    /// With hyper-connections, makes `hidden` the input of a sublayer.
    fn enter<B: TensorOps>(
        &self,
        backend: &mut B,
        pass: &mut B::Pass<'_>,
        mix: Option<&StreamMix>,
    ) -> Result<Option<Split>, ModelError> {
        self.model.hyper_connections.as_ref().zip(mix).map(|(own, mix)| own.split(backend, pass, mix)).transpose()
    }

    fn scope<'a, B: Backend>(&'a self, backend: &'a mut B, layer: &Layer<B>) -> Scope<'a, B> {
        let rope = layer.rope.expect("sparse attention has RoPE");
        Scope { backend, sequences: &self.sequences, layer: layer.index, rope: &self.model.ropes[rope], angles: &self.angles[rope] }
    }
}

fn attention_of<B: Backend>(layer: &Layer<B>) -> &SparseAttention<B> {
    let Mixer::Sparse(attention) = &layer.mixer else { unreachable!("every layer of a sparse model is sparse") };
    attention
}
