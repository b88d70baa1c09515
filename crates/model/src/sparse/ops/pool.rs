//! The entries that pool runs of tokens.

use tch::{Kind, Tensor};

use super::{Finish, HeadNorm};
use crate::ModelError;
use crate::backend::rope::Rotation;
use crate::backend::weights::Norm;
use crate::backend::{Backend, TensorOps};
use crate::cuda::{FinishSteps, Target};
use crate::sparse::Scope;
use crate::sparse::sequences::{Cache, Tokens};

/// How the last `runs` runs of `entries.ratio` tokens become an entry.
pub(crate) struct Pooling<'a, B: Backend> {
    /// Of each token `[runs, dim]` values, one for each place that its run takes in an entry. With a bias, as many gates follow.
    pub(crate) inputs: Cache,
    pub(crate) entries: Cache,
    pub(crate) runs: i64,
    /// Elements of an entry.
    pub(crate) dim: i64,
    /// `[runs * ratio, dim]`, added to the gates, whose softmax weighs the values. `None`: they weigh the same.
    pub(crate) position_bias: Option<&'a Tensor>,
    /// Of the pooled vector.
    pub(crate) norm: Option<&'a Norm<B>>,
    /// Follows the norm, at the first position of the last run.
    pub(crate) rotation: Option<Rotation>,
}

impl<B: TensorOps> Scope<'_, B> {
    /// Caches the entries that the pass's tokens complete. Their inputs are cached already.
    pub(in crate::sparse) fn write_pooled(&mut self, pooling: &Pooling<'_, B>) -> Result<(), ModelError> {
        let ratio = pooling.entries.ratio;
        if let Some(kernels) = self.kernels() {
            let pooled = kernels.pool(pooling)?.f_unsqueeze(1)?;
            let finish = Finish::new(pooling.norm.map(|norm| HeadNorm::Weighted(norm, pooling.dim)), pooling.rotation);
            let steps = FinishSteps { shift: 1 - ratio, ..self.steps(&finish, &pooled) };
            return kernels.finish(&pooled, &steps, Target::Cache(pooling.entries));
        }
        let rope = self.rope.map(|(rope, _)| rope).zip(pooling.rotation);
        for piece in self.sequences.pieces(|_| 3 * pooling.runs * ratio * pooling.input_dim()) {
            let Some(tokens) = self.sequences.ending_runs(&piece, ratio)? else { continue };
            let entries = pooling.normed(self.pooled(pooling, &tokens)?)?;
            if let Some((rope, rotation)) = rope {
                rope.at(&tokens.positions.f_sub_scalar(ratio - 1)?)?.rotate(&entries, rotation)?;
            }
            self.write(pooling.entries, (&tokens, piece.is_batch()), &entries)?;
        }
        Ok(())
    }

    /// `[tokens, dim]`: the pooled inputs that end with each of `tokens`.
    fn pooled(&self, pooling: &Pooling<'_, B>, tokens: &Tokens) -> Result<Tensor, ModelError> {
        let Pooling { runs, dim, entries: Cache { ratio, .. }, .. } = *pooling;
        let recent = self.sequences.recent(tokens, runs * ratio)?;
        let parts = pooling.input_dim() / (runs * dim);
        let inputs = self.gather(pooling.inputs, &recent, Kind::Float)?.f_view([-1, runs, ratio, parts, runs, dim])?;
        let own = inputs.f_diagonal(0, 1, 4)?.f_permute([2, 0, 4, 1, 3])?.f_flatten(2, 3)?;
        let values = own.f_select(0, 0)?;
        let mut gates = match pooling.position_bias {
            Some(bias) => own.f_select(0, 1)?.f_add(bias)?,
            None => values.f_zeros_like()?,
        };
        let weights = gates.f_masked_fill_(&recent.hidden.f_unsqueeze(2)?, f64::NEG_INFINITY)?;
        Ok(weights.f_softmax(1, Kind::Float)?.f_mul_(&values)?.f_sum_dim_intlist(1, false, Kind::Float)?)
    }
}

impl<B: TensorOps> Pooling<'_, B> {
    /// Numbers of a token's input.
    pub(in crate::sparse) fn input_dim(&self) -> i64 {
        self.runs * self.dim * (1 + i64::from(self.position_bias.is_some()))
    }

    /// From `[tokens, dim]` to `[tokens, 1, dim]`.
    fn normed(&self, pooled: Tensor) -> Result<Tensor, ModelError> {
        let normed = if let Some(norm) = self.norm { B::norm(norm, &pooled)? } else { pooled };
        Ok(normed.f_unsqueeze(1)?)
    }
}
