//! Mamba-2 in tensors.

use millrace_checkpoint::StateShape;
use tch::{Kind, Tensor};

use crate::ModelError;
use crate::backend::weights::Mamba2;
use crate::cuda::Cuda;
use crate::cuda::chunks::{ChunkPlan, Chunks, by_head};
use crate::cuda::recurrent::{RecurrentStep, Tokens};

impl Mamba2<Cuda> {
    /// Advances the states by the step's tokens. Gives `[tokens, heads * head_dim]` in the engine's type.
    pub(super) fn mix(&self, step: &RecurrentStep<'_>) -> Result<Tensor, ModelError> {
        let (recurrence, shape) = (&self.recurrence, &self.recurrence.shape);
        let sides = [shape.value_heads * shape.value_dim, shape.channels(), shape.value_heads].map(|n| n as i64);
        if let Some(mut out) = recurrence.by_kernels(step, Some(&self.skip))? {
            if let Some(plan) = step.chunks {
                let parts = step.projected.f_split_with_sizes(sides, 1)?;
                let chunks = self.chunks(plan, &plan.convolve(recurrence, step, &parts[1])?, &self.time_steps(&parts[2])?)?;
                let heads = plan.advance(shape, step, &chunks)?.f_addcmul_(&chunks.values, &self.skip.f_view([-1, 1, 1])?)?;
                drop(chunks);
                let own = self.gated(&plan.unpad(&heads)?, &plan.own_rows(&parts[0])?)?;
                plan.set_rows(&mut out, &own.f_to_kind(step.projected.kind())?)?;
            }
            return Ok(out);
        }
        let parts = step.projected.f_to_kind(Kind::Float)?.f_split_with_sizes(sides, 1)?;
        let (time_steps, skip) = (self.time_steps(&parts[2])?, self.skip.f_view([-1, 1, 1])?);
        let mut outputs = Vec::new();
        for segment in step.segments {
            let [matrices, history] = recurrence.state_before(segment, step)?;
            let tokens = self.tokens(&recurrence.convolve(&segment.of(&parts[1])?, &history)?, &segment.of(&time_steps)?)?;
            outputs.push(tokens.advance(&matrices)?.f_addcmul(&tokens.values, &skip)?);
        }
        Ok(self.gated(&Tensor::f_cat(&outputs, 1)?.f_transpose(0, 1)?, &parts[0])?.f_to_kind(step.projected.kind())?)
    }

    /// `[tokens, heads]` in f32, from their projection.
    fn time_steps(&self, projected: &Tensor) -> Result<Tensor, ModelError> {
        Ok(projected.f_to_kind(Kind::Float)?.f_add(&self.recurrence.dt_bias)?.f_softplus()?)
    }

    /// `[tokens, heads, head_dim]` times the output's gates, and the norm of each group: `[tokens, heads * head_dim]` in f32.
    fn gated(&self, out: &Tensor, gates: &Tensor) -> Result<Tensor, ModelError> {
        let (norm, groups) = (&self.recurrence.norm, self.recurrence.shape.key_heads as i64);
        let by_group = out.f_flatten(1, 2)?.f_mul(&gates.f_to_kind(Kind::Float)?.f_silu()?)?.f_unflatten(1, [groups, -1])?;
        let scales = by_group.f_square()?.f_mean_dim(2, true, Kind::Float)?.f_add_scalar(norm.eps)?.f_rsqrt()?;
        Ok(by_group.f_mul(&scales)?.f_flatten(1, 2)?.f_mul(&norm.weight)?)
    }

    /// As [`Self::tokens`], from the convolution of all chunks.
    fn chunks(&self, plan: &ChunkPlan, convolved: &Tensor, time_steps: &Tensor) -> Result<Chunks, ModelError> {
        let StateShape { key_heads: groups, value_heads: heads, key_dim, value_dim, .. } = self.recurrence.shape;
        let parts = convolved.f_split_with_sizes([heads * value_dim, groups * key_dim, groups * key_dim].map(|n| n as i64), 2)?;
        Ok(Chunks {
            queries: by_head(&parts[2], groups)?,
            keys: by_head(&parts[1], groups)?,
            values: by_head(&parts[0], heads)?,
            beta: plan.gates(time_steps)?,
            log_decay: plan.gates(&time_steps.f_mul(&self.recurrence.rates)?)?,
            delta_rule: false,
        })
    }

    /// C, B and x are the queries, keys and values. `convolved`: `[tokens, channels]`; `time_steps`: `[tokens, heads]`.
    fn tokens(&self, convolved: &Tensor, time_steps: &Tensor) -> Result<Tokens, ModelError> {
        let StateShape { key_heads, value_heads, key_dim, value_dim, .. } = self.recurrence.shape;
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
