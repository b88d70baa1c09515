//! Sparse attention, a mixer that is written once for both backends (`docs/design/sparse-attention.md`).
//!
//! Its layers are made of the operations in `ops`, which read nothing of a cache but the entries that tokens attend to. Matmuls with
//! weights, norms and the cache stay the backend's.

mod attention;
mod check;
mod compressor;
mod gated_pool;
mod heads;
mod indexer;
mod ops;
mod sequences;

use millrace_checkpoint::ModelSpec;
use millrace_checkpoint::spec::Rank;
use tch::{Kind, Tensor};

use self::attention::Queries;
pub(crate) use self::attention::SparseAttention;
pub(crate) use self::check::{Outline, Trial};
pub(crate) use self::heads::{HeadQueries, SparseHeads};
pub(crate) use self::ops::{Finish, HeadNorm, Pooling, Recent, Seen};
pub(crate) use self::sequences::{Cache, Sequences};
use crate::ModelError;
use crate::backend::rope::{Angles, Rope};
use crate::backend::weights::Layer;
use crate::backend::{Backend, Loader, Row, TensorOps};

/// What the sparse layers of a model share.
pub(crate) struct SparseModel {
    ropes: Vec<Rope>,
    /// [`ModelSpec::shared_top_k`].
    shared_top_k: Option<i64>,
    rank: Rank,
    /// [`AttentionShape::first_position`](millrace_checkpoint::spec::AttentionShape::first_position).
    first_position: usize,
}

/// What they share in one pass.
pub(crate) struct SparsePass<'a> {
    model: &'a SparseModel,
    sequences: Sequences,
    /// Of the pass's tokens, for each RoPE.
    angles: Vec<Angles>,
    /// `[tokens, top_k]`: the entries that the last indexer chose. `None`: the first ones, because no token has more.
    chosen: Option<Tensor>,
    /// From [`Self::write_cache`] to [`Self::attend`].
    queries: Option<Queries>,
}

/// What the parts of one layer compute with.
struct Scope<'a, B> {
    backend: &'a mut B,
    sequences: &'a Sequences,
    layer: usize,
    /// The layer's, with the angles of the pass's tokens.
    rope: Option<(&'a Rope, &'a Angles)>,
}

impl SparseModel {
    /// `None` if no layer's attention is sparse.
    pub(crate) fn load<B: Backend>(loader: &impl Loader<B>, spec: &ModelSpec) -> Result<Option<Self>, ModelError> {
        if !spec.is_sparse() {
            return Ok(None);
        }
        let (_, device) = loader.tensor_options();
        let ropes = spec.ropes.iter().map(|rope| Rope::new(rope, device)).collect::<Result<_, _>>()?;
        let (shared_top_k, first_position) = (spec.shared_top_k.map(|top_k| top_k as i64), spec.attention.first_position);
        Ok(Some(Self { ropes, shared_top_k, rank: spec.placement.rank, first_position }))
    }

    /// Comes before the first layer. Takes the entries that the stage before chose out of `hidden`.
    pub(crate) fn begin<B: TensorOps>(
        &self,
        backend: &mut B,
        pass: &mut B::Pass<'_>,
        rows: &[Row],
    ) -> Result<SparsePass<'_>, ModelError> {
        let mut own = self.pass(backend, pass, rows)?;
        if let Some(top_k) = self.shared_top_k.filter(|_| self.rank.stage > 0) {
            let all = backend.states(pass)?;
            own.chosen = Some(all.f_slice(1, -top_k, None, 1)?.f_to_kind(Kind::Int64)?);
            backend.set_states(pass, all.f_slice(1, 0, -top_k, 1)?)?;
        }
        Ok(own)
    }

    /// As [`Self::begin`], without chosen entries.
    pub(crate) fn pass<B: TensorOps>(&self, backend: &B, pass: &B::Pass<'_>, rows: &[Row]) -> Result<SparsePass<'_>, ModelError> {
        let sequences = backend.sequences(pass, rows)?.seen_from(self.first_position);
        let angles = self.ropes.iter().map(|rope| rope.at(sequences.positions())).collect::<Result<_, _>>()?;
        Ok(SparsePass { model: self, sequences, angles, chosen: None, queries: None })
    }
}

impl SparsePass<'_> {
    /// As [`Backend::qkv`]: input norm, projections and RoPE. Caches all that the tokens add.
    pub(crate) fn write_cache<B: TensorOps>(
        &mut self,
        backend: &mut B,
        pass: &mut B::Pass<'_>,
        layer: &Layer<B>,
        attention: &SparseAttention<B>,
    ) -> Result<(), ModelError> {
        let normed = backend.normed_states(pass, &layer.input_norm)?;
        self.queries = Some(attention.write_cache(&mut self.scope(backend, layer), &normed)?);
        Ok(())
    }

    /// As [`Backend::attend`]: `mixed` = the attention of all tokens of the pass over their chosen entries.
    pub(crate) fn attend<B: TensorOps>(
        &mut self,
        backend: &mut B,
        pass: &mut B::Pass<'_>,
        layer: &Layer<B>,
        attention: &SparseAttention<B>,
    ) -> Result<(), ModelError> {
        let (queries, mut chosen) = (self.queries.take().expect("the layer has written its cache"), self.chosen.take());
        let mixed = attention.attend(&mut self.scope(backend, layer), &queries, &mut chosen)?;
        self.chosen = chosen;
        backend.set_mixed(pass, &mixed)
    }

    /// Comes after the last layer. Appends the chosen entries to `hidden`, if the next stage shares them.
    pub(crate) fn end<B: TensorOps>(self, backend: &mut B, pass: &mut B::Pass<'_>) -> Result<(), ModelError> {
        let Some(top_k) = self.model.shared_top_k.filter(|_| !self.model.rank.is_last_stage()) else { return Ok(()) };
        // Positions are at most 2^24, so f32 holds them exactly.
        let chosen = self.chosen.map_or_else(|| self.sequences.first_entries(top_k), Ok)?.f_to_kind(Kind::Float)?;
        let all = Tensor::f_cat(&[backend.states(pass)?, chosen], 1)?;
        backend.set_states(pass, all)
    }

    fn scope<'a, B: Backend>(&'a self, backend: &'a mut B, layer: &Layer<B>) -> Scope<'a, B> {
        let rope = layer.rope.map(|rope| (&self.model.ropes[rope], &self.angles[rope]));
        Scope { backend, sequences: &self.sequences, layer: layer.index, rope }
    }
}
