//! Pools runs of tokens into compressed entries.

use millrace_checkpoint::spec;
use tch::{Kind, Tensor};

use super::Scope;
use super::sequences::{Cache, Tokens};
use crate::ModelError;
use crate::backend::rope::Rotation;
use crate::backend::weights::{Bytes, Norm};
use crate::backend::{Backend, Loader, TensorOps};

/// Of the vectors that are both key and value, and of their queries.
pub(super) const ROTATION: Rotation = Rotation { leading: false, pairs: true };

/// See [`spec::Compressor`].
pub(super) struct Compressor<B: Backend> {
    input: B::Linear,
    /// `[runs * ratio, dim]`, for the tokens of an entry in order.
    position_bias: Tensor,
    norm: Norm<B>,
    /// Elements of an entry.
    dim: i64,
    runs: i64,
    /// Of the tokens' values and gates.
    inputs: Cache,
    pub(super) entries: Cache,
}

impl<B: Backend> Compressor<B> {
    /// It has the layer's cache `first_cache` and the next.
    pub(super) fn load(loader: &impl Loader<B>, spec: &spec::Compressor, first_cache: usize) -> Result<Self, ModelError> {
        let (ratio, runs) = (spec.shape.ratio as i64, spec.shape.runs() as i64);
        Ok(Self {
            input: loader.linear(&spec.input)?,
            position_bias: loader.f32_tensor(&spec.position_bias)?.f_view([ratio, runs, -1])?.f_transpose(0, 1)?.f_flatten(0, 1)?,
            norm: loader.norm(&spec.norm)?,
            dim: spec.norm.weight.elements() as i64,
            runs,
            inputs: Cache { index: first_cache, ratio: 1 },
            entries: Cache { index: first_cache + 1, ratio },
        })
    }

    pub(super) fn bytes(&self) -> usize {
        self.input.bytes()
    }
}

impl<B: TensorOps> Compressor<B> {
    /// Caches the inputs of the pass's tokens, and the entries that they complete.
    pub(super) fn write_cache(&self, scope: &mut Scope<'_, B>, normed: &Tensor) -> Result<(), ModelError> {
        let inputs = scope.backend.matmul(&self.input, normed)?;
        scope.write_all(self.inputs.index, &inputs)?;
        let (ratio, gathered) = (self.entries.ratio, self.runs * self.entries.ratio * inputs.size()[1]);
        for piece in scope.sequences.pieces(|_| 3 * gathered) {
            let Some(tokens) = scope.sequences.ending_runs(&piece, ratio)? else { continue };
            let entries = self.pool(scope, &tokens)?.f_unsqueeze(1)?;
            scope.rope.at(&tokens.positions.f_sub_scalar(ratio - 1)?)?.rotate(&entries, ROTATION)?;
            scope.write(self.entries, (&tokens, piece.is_batch()), &entries)?;
        }
        Ok(())
    }

    /// The entry that ends with each of `tokens`.
    fn pool(&self, scope: &Scope<'_, B>, tokens: &Tokens) -> Result<Tensor, ModelError> {
        let (runs, ratio, dim) = (self.runs, self.entries.ratio, self.dim);
        let recent = scope.sequences.recent(tokens, runs * ratio)?;
        let inputs = scope.gather(self.inputs, &recent, Kind::Float)?.f_view([-1, runs, ratio, 2, runs, dim])?;
        // A token has a value and a gate for each place that its run takes in an entry.
        let own = inputs.f_diagonal(0, 1, 4)?.f_permute([2, 0, 4, 1, 3])?.f_flatten(2, 3)?;
        let gates =
            own.f_select(0, 1)?.f_add(&self.position_bias)?.f_masked_fill_(&recent.hidden.f_unsqueeze(2)?, f64::NEG_INFINITY)?;
        let weighted = gates.f_softmax(1, Kind::Float)?.f_mul_(&own.f_select(0, 0)?)?;
        B::norm(&self.norm, &weighted.f_sum_dim_intlist(1, false, Kind::Float)?)
    }
}
