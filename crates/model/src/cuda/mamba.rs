//! A Mamba-2 layer in LibTorch's operators, where the kernels do not compute it. `delta` has its convolution, states and chunks.

use millrace_checkpoint::DeltaNet as Shape;
use tch::{Kind, Tensor};

use crate::ModelError;
use crate::backend::recurrent::Segment;
use crate::backend::weights::DeltaRule;
use crate::cuda::Cuda;
use crate::cuda::delta::Tokens;
use crate::cuda::pool::Pool;

impl DeltaRule<Cuda> {
    /// Advances the states of `layer` by `inputs`, the step's projection in f32. Gives `[tokens, value_heads * value_dim]`.
    pub(super) fn scan(
        &self,
        [inputs, skip]: [&Tensor; 2],
        segments: &[Segment],
        pool: &Pool,
        layer: usize,
    ) -> Result<Tensor, ModelError> {
        let Shape { key_heads, value_heads, value_dim, .. } = self.shape;
        let [groups, heads, values, channels] =
            [key_heads, value_heads, value_heads * value_dim, self.shape.channels()].map(|n| n as i64);
        let parts = inputs.f_split_with_sizes([values, channels, heads], 1)?;
        let (steps, skip) = (parts[2].f_add(&self.dt_bias)?.f_softplus()?, skip.f_view([-1, 1, 1])?);
        let mut outputs = Vec::new();
        for segment in segments {
            let [matrices, history] = self.state_before(segment, pool, layer)?;
            let tokens = self.mamba_tokens(&self.convolve(&segment.of(&parts[1])?, &history)?, &segment.of(&steps)?)?;
            outputs.push(tokens.advance(&matrices)?.f_addcmul(&tokens.values, &skip)?);
        }
        let gated = Tensor::f_cat(&outputs, 1)?.f_transpose(0, 1)?.f_reshape([-1, values])?.f_mul(&parts[0].f_silu()?)?;
        let by_group = gated.f_reshape([-1, groups, values / groups])?;
        let scales = by_group.f_square()?.f_mean_dim(2, true, Kind::Float)?.f_add_scalar(self.norm.eps)?.f_rsqrt()?;
        Ok(by_group.f_mul(&scales)?.f_reshape([-1, values])?.f_mul(&self.norm.weight)?)
    }

    /// `convolved`: `[tokens, channels]`; `steps`: `[tokens, value_heads]`.
    fn mamba_tokens(&self, convolved: &Tensor, steps: &Tensor) -> Result<Tokens, ModelError> {
        let Shape { key_heads, value_heads, key_dim, value_dim, .. } = self.shape;
        let [groups, heads, key_dim, value_dim] = [key_heads, value_heads, key_dim, value_dim].map(|side| side as i64);
        let parts = convolved.f_split_with_sizes([heads * value_dim, groups * key_dim, groups * key_dim], 1)?;
        let of_heads = |part: &Tensor| {
            part.f_reshape([-1, groups, key_dim])?.f_transpose(0, 1)?.f_repeat_interleave_self_int(heads / groups, 0, None)
        };
        let scalars = |all: &Tensor| all.f_transpose(0, 1)?.f_unsqueeze(2);
        Ok(Tokens {
            queries: of_heads(&parts[2])?,
            keys: of_heads(&parts[1])?,
            values: parts[0].f_reshape([-1, heads, value_dim])?.f_transpose(0, 1)?,
            beta: scalars(steps)?,
            log_decay: scalars(&steps.f_mul(&self.rates)?)?,
            corrects: false,
        })
    }
}
