//! What a backend offers to layers that are written once, in LibTorch's operators (`sparse`, `hyper_connections`).

use millrace_checkpoint::Streams;
use tch::{Kind, Tensor};

use super::weights::Norm;
use super::{Backend, CacheId, Row};
use crate::ModelError;
use crate::cuda::SparseKernels;
use crate::lora::absorbed::AbsorbedDeltas;
use crate::sparse::Sequences;

/// A part of a recurrent state that has one vector for each of the last tokens, the oldest first.
pub(crate) struct History {
    pub(crate) cache: CacheId,
    /// Where it begins among the rank's numbers of the state.
    pub(crate) first: usize,
    /// Numbers of a vector.
    pub(crate) width: usize,
    /// Its tokens. All histories of a model have as many.
    pub(crate) past: usize,
    /// How many places before its own a token reads; none is above `past`.
    pub(crate) delays: Vec<usize>,
}

/// Tensors are on the backend's device, in f32, with the pass's tokens as their first side.
pub(crate) trait TensorOps: Backend {
    /// Where the tokens of a pass over `rows` are in their sequences and in the pool.
    fn sequences(&self, pass: &Self::Pass<'_>, rows: &[Row]) -> Result<Sequences, ModelError>;

    /// `hidden`, whatever its width. The next operation that adds to it may change the result.
    fn states(&mut self, pass: &mut Self::Pass<'_>) -> Result<Tensor, ModelError>;

    /// `hidden = states`, which later operations may change.
    fn set_states(&mut self, pass: &mut Self::Pass<'_>, states: Tensor) -> Result<(), ModelError>;

    /// The norm of `hidden`.
    fn normed_states(&mut self, pass: &mut Self::Pass<'_>, norm: &Norm<Self>) -> Result<Tensor, ModelError>;

    /// The norm of the last side of `x`.
    fn norm(norm: &Norm<Self>, x: &Tensor) -> Result<Tensor, ModelError>;

    /// `linear(x)`, with the adapters of the pass's rows.
    fn matmul(&mut self, linear: &Self::Linear, x: &Tensor) -> Result<Tensor, ModelError>;

    /// `x` as [`Self::matmul`] reads it, for an input of several matmuls.
    fn rounded(&self, x: &Tensor) -> Result<Tensor, ModelError> {
        Ok(x.shallow_clone())
    }

    /// As [`Self::matmul`], but the result may stay in the engine's dtype.
    fn matmul_rounded(&mut self, linear: &Self::Linear, x: &Tensor) -> Result<Tensor, ModelError> {
        self.matmul(linear, x)
    }

    /// The kernels that replace LibTorch's operators in sparse layers.
    fn sparse_kernels(&self) -> Option<&SparseKernels> {
        None
    }

    /// A weight as those kernels read it.
    fn tensor(_: &Self::Floats) -> Option<&Tensor> {
        None
    }

    /// What the adapters of the pass's rows add to MLA's up projection of this key, in the type of [`super::Loader::tensor_options`].
    fn absorbed_deltas(&self, key: u64, heads: i64) -> Result<Option<AbsorbedDeltas>, ModelError>;

    /// `[tokens]`, in i64.
    fn token_ids(&self, pass: &Self::Pass<'_>) -> Result<Tensor, ModelError>;

    /// The sum of `part` over the ranks of the stage.
    fn sum_over_ranks(&self, part: Tensor) -> Result<Tensor, ModelError>;

    /// For each of the history's delays, the vector of the token so many places before each, or zeros before a sequence's start.
    /// `new` has the vectors of the pass's tokens, which the history takes in. Those of drafts wait for
    /// [`Backend::confirm_drafts`].
    fn earlier(&mut self, pass: &mut Self::Pass<'_>, history: &History, new: &Tensor) -> Result<Vec<Tensor>, ModelError>;

    /// Sets `mixed`, for [`Backend::project_add`].
    fn set_mixed(&mut self, pass: &mut Self::Pass<'_>, mixed: &Tensor) -> Result<(), ModelError>;

    /// An indexer's scores, `[tokens, count]`, of the keys at `places`, `[sequences, count]`. Each sequence has as many of the tokens.
    /// `queries` is `[tokens, heads, dim]` in the type of [`super::Loader::tensor_options`], and `weights` is `[tokens, heads]`.
    fn index_scores(&self, cache: CacheId, places: &Tensor, [queries, weights]: &[Tensor; 2]) -> Result<Tensor, ModelError> {
        let ((sequences, count), (_, heads, dim)) = (places.size2()?, queries.size3()?);
        let keys = self.gather_entries(cache, &places.f_flatten(0, 1)?, queries.kind())?.f_view([sequences, count, -1])?;
        let of_heads = queries.f_reshape([sequences, -1, dim])?.f_bmm(&keys.f_transpose(1, 2)?)?.f_relu_()?;
        Ok(weights.f_unsqueeze(1)?.f_bmm(&of_heads.f_to_kind(Kind::Float)?.f_view([-1, heads, count])?)?.f_squeeze_dim(1)?)
    }

    /// See [`stream_weights`]. It may change `logits`.
    fn stream_weights(&self, logits: Tensor, shape: Streams) -> Result<[Tensor; 3], ModelError> {
        stream_weights(&logits, shape)
    }
}

/// From the logits of hyper-connections, `[tokens, 2 + streams, streams]`: the weights of the streams in a sublayer's input and those
/// of its output in each, `[tokens, streams]`, and the matrices that mix the streams.
pub(crate) fn stream_weights(logits: &Tensor, Streams { iterations, eps, .. }: Streams) -> Result<[Tensor; 3], ModelError> {
    let input = logits.f_select(1, 0)?.f_sigmoid()?.f_add_scalar_(eps)?;
    let output = logits.f_select(1, 1)?.f_sigmoid()?.f_mul_scalar_(2.0)?;
    let mixing = logits.f_slice(1, 2, None, 1)?.f_softmax(2, Kind::Float)?.f_add_scalar_(eps)?;
    Ok([input, output, sinkhorn(mixing, iterations, eps)?])
}

/// Makes `[count, side, side]`, whose rows add up to one, doubly stochastic. Columns are normalised first and last.
fn sinkhorn(mut matrices: Tensor, iterations: usize, eps: f64) -> Result<Tensor, ModelError> {
    for pass in 1..2 * iterations {
        let sums = matrices.f_sum_dim_intlist(if pass % 2 == 1 { 1 } else { 2 }, true, Kind::Float)?.f_add_scalar_(eps)?;
        let _ = matrices.f_div_(&sums)?;
    }
    Ok(matrices)
}
