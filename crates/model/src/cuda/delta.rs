//! Gated DeltaNet in tensors.

use millrace_checkpoint::DeltaNet as Shape;
use tch::{Kind, Tensor};

use crate::ModelError;
use crate::backend::recurrent::L2_EPS;
use crate::backend::weights::DeltaNet;
use crate::cuda::Cuda;
use crate::cuda::recurrent::{RecurrentStep, Tokens};

impl DeltaNet<Cuda> {
    /// Advances the states by the step's tokens. Gives `[tokens, value_heads * value_dim]` in the engine's type.
    pub(super) fn mix(&self, step: &RecurrentStep<'_>) -> Result<Tensor, ModelError> {
        let (recurrence, shape) = (&self.recurrence, &self.recurrence.shape);
        if let Some(out) = recurrence.by_kernels(step, None)? {
            return Ok(out);
        }
        let [heads, dim, channels] = [shape.value_heads, shape.value_dim, shape.channels()].map(|n| n as i64);
        let parts = step.projected.f_to_kind(Kind::Float)?.f_split_with_sizes([channels, heads * dim, heads, heads], 1)?;
        let log_decay = parts[3].f_add(&recurrence.dt_bias)?.f_softplus()?.f_mul(&recurrence.rates)?;
        let gates = Tensor::f_stack(&[parts[2].f_sigmoid()?, log_decay], 2)?;
        let mut outputs = Vec::new();
        for segment in step.segments {
            let [matrices, history] = recurrence.state_before(segment, step)?;
            let tokens = self.tokens(&recurrence.convolve(&segment.of(&parts[0])?, &history)?, &segment.of(&gates)?)?;
            outputs.push(tokens.advance(&matrices)?);
        }
        let normed_out = recurrence.norm.apply(&Tensor::f_cat(&outputs, 1)?.f_transpose(0, 1)?)?;
        Ok(normed_out.f_reshape([-1, heads * dim])?.f_mul(&parts[1].f_silu()?)?.f_to_kind(step.projected.kind())?)
    }

    /// `convolved`: `[tokens, channels]`; `gates`: `[tokens, value_heads, 2]`, beta and the logarithm of the decay.
    fn tokens(&self, convolved: &Tensor, gates: &Tensor) -> Result<Tokens, ModelError> {
        let Shape { key_heads, value_heads, key_dim, value_dim, .. } = self.recurrence.shape;
        let [key_heads, value_heads, key_dim, value_dim] = [key_heads, value_heads, key_dim, value_dim].map(|side| side as i64);
        let parts = convolved.f_split_with_sizes([key_heads * key_dim, key_heads * key_dim, value_heads * value_dim], 1)?;
        let unit = |part: &Tensor| {
            let heads = part.f_reshape([-1, key_heads, key_dim])?.f_transpose(0, 1)?;
            let squares = heads.f_square()?.f_sum_dim_intlist(2, true, Kind::Float)?;
            let unit = heads.f_mul(&squares.f_add_scalar(f64::from(L2_EPS))?.f_rsqrt()?)?;
            match self.recurrence.shape.tiled {
                true => unit.f_repeat([value_heads / key_heads, 1, 1]),
                false => unit.f_repeat_interleave_self_int(value_heads / key_heads, 0, None),
            }
        };
        let gates = gates.f_transpose(0, 1)?;
        Ok(Tokens {
            queries: unit(&parts[0])?.f_mul_scalar((key_dim as f64).powf(-0.5))?,
            keys: unit(&parts[1])?,
            values: parts[2].f_reshape([-1, value_heads, value_dim])?.f_transpose(0, 1)?,
            beta: gates.f_narrow(2, 0, 1)?,
            log_decay: gates.f_narrow(2, 1, 1)?,
            corrects: true,
        })
    }
}
