//! Mamba-2 in tensors.

use millrace_checkpoint::DeltaNet as Shape;
use tch::{Kind, Tensor};

use crate::ModelError;
use crate::backend::weights::Mamba2;
use crate::cuda::Cuda;
use crate::cuda::recurrent::{RecurrentStep, Tokens};

impl Mamba2<Cuda> {
    /// Advances the states by the step's tokens. Gives `[tokens, heads * head_dim]` in the engine's type.
    pub(super) fn mix(&self, step: &RecurrentStep<'_>) -> Result<Tensor, ModelError> {
        let (recurrence, shape, norm) = (&self.recurrence, &self.recurrence.shape, &self.recurrence.norm);
        if let Some(out) = recurrence.by_kernels(step, Some(&self.skip))? {
            return Ok(out);
        }
        let [groups, heads, width, channels] =
            [shape.key_heads, shape.value_heads, shape.value_heads * shape.value_dim, shape.channels()].map(|n| n as i64);
        let parts = step.projected.f_to_kind(Kind::Float)?.f_split_with_sizes([width, channels, heads], 1)?;
        let (time_steps, skip) = (parts[2].f_add(&recurrence.dt_bias)?.f_softplus()?, self.skip.f_view([-1, 1, 1])?);
        let mut outputs = Vec::new();
        for segment in step.segments {
            let [matrices, history] = recurrence.state_before(segment, step)?;
            let tokens = self.tokens(&recurrence.convolve(&segment.of(&parts[1])?, &history)?, &segment.of(&time_steps)?)?;
            outputs.push(tokens.advance(&matrices)?.f_addcmul(&tokens.values, &skip)?);
        }
        let gated = Tensor::f_cat(&outputs, 1)?.f_transpose(0, 1)?.f_reshape([-1, width])?.f_mul(&parts[0].f_silu()?)?;
        let by_group = gated.f_reshape([-1, groups, width / groups])?;
        let scales = by_group.f_square()?.f_mean_dim(2, true, Kind::Float)?.f_add_scalar(norm.eps)?.f_rsqrt()?;
        Ok(by_group.f_mul(&scales)?.f_reshape([-1, width])?.f_mul(&norm.weight)?.f_to_kind(step.projected.kind())?)
    }

    /// C, B and x are the queries, keys and values. `convolved`: `[tokens, channels]`; `time_steps`: `[tokens, heads]`.
    fn tokens(&self, convolved: &Tensor, time_steps: &Tensor) -> Result<Tokens, ModelError> {
        let Shape { key_heads, value_heads, key_dim, value_dim, .. } = self.recurrence.shape;
        let [groups, heads, state_size, head_dim] = [key_heads, value_heads, key_dim, value_dim].map(|side| side as i64);
        let parts = convolved.f_split_with_sizes([heads * head_dim, groups * state_size, groups * state_size], 1)?;
        let of_heads = |part: &Tensor| {
            part.f_reshape([-1, groups, state_size])?.f_transpose(0, 1)?.f_repeat_interleave_self_int(heads / groups, 0, None)
        };
        let scalars = |all: &Tensor| all.f_transpose(0, 1)?.f_unsqueeze(2);
        Ok(Tokens {
            queries: of_heads(&parts[2])?,
            keys: of_heads(&parts[1])?,
            values: parts[0].f_reshape([-1, heads, head_dim])?.f_transpose(0, 1)?,
            beta: scalars(time_steps)?,
            log_decay: scalars(&time_steps.f_mul(&self.recurrence.rates)?)?,
            corrects: false,
        })
    }
}
