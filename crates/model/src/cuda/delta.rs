//! Gated DeltaNet and Kimi Delta Attention in tensors.

use millrace_checkpoint::StateShape;
use tch::{Kind, TchError, Tensor};

use crate::ModelError;
use crate::backend::recurrent::L2_EPS;
use crate::backend::weights::DeltaNet;
use crate::cuda::Cuda;
use crate::cuda::chunks::{ChunkPlan, Chunks, by_head};
use crate::cuda::lora::Lora;
use crate::cuda::recurrent::{RecurrentStep, Tokens};

impl DeltaNet<Cuda> {
    /// Advances the states by the step's tokens. Gives `[tokens, value_heads * value_dim]` in the engine's type.
    pub(super) fn mix(&self, step: &RecurrentStep<'_>) -> Result<Tensor, ModelError> {
        let (recurrence, shape) = (&self.recurrence, &self.recurrence.shape);
        let split = |projected: &Tensor| projected.f_split_with_sizes(self.input_lens().map(|len| len as i64), 1);
        if let Some(mut out) = recurrence.by_kernels(step, None)? {
            if let Some(plan) = step.chunks {
                let parts = split(&step.projected)?;
                let chunks = self.chunks(plan, &plan.convolve(recurrence, step, &parts[0])?, &parts[2..])?;
                let heads = plan.advance(shape, step, &chunks)?;
                drop(chunks);
                let own = self.gated(&plan.unpad(&heads)?, &plan.own_rows(&parts[1])?)?;
                plan.set_rows(&mut out, &own.f_to_kind(step.projected.kind())?)?;
            }
            return Ok(out);
        }
        let parts = split(&step.projected.f_to_kind(Kind::Float)?)?;
        let by_head = |gates: Tensor| gates.f_unflatten(1, [shape.value_heads as i64, -1]);
        let [beta, log_decay] = self.gates(&parts[2..])?;
        let gates = Tensor::f_cat(&[by_head(beta)?, by_head(log_decay)?], 2)?;
        let mut outputs = Vec::new();
        for segment in step.segments {
            let [matrices, history] = recurrence.state_before(segment, step)?;
            let tokens = self.tokens(&recurrence.convolve(&segment.of(&parts[0])?, &history)?, &segment.of(&gates)?)?;
            outputs.push(tokens.advance(&matrices)?);
        }
        Ok(self.gated(&Tensor::f_cat(&outputs, 1)?.f_transpose(0, 1)?, &parts[1])?.f_to_kind(step.projected.kind())?)
    }

    /// Makes [the rule's inputs](Self::input_lens) of the input projection.
    pub(super) fn expand(&self, projected: Tensor, lora: &Lora) -> Result<Tensor, ModelError> {
        let Some([to_gates, to_decays]) = &self.low_rank else { return Ok(projected) };
        let [channels, _, heads, _] = self.input_lens();
        let parts = projected.f_split_with_sizes([channels, heads, to_gates.inputs, to_decays.inputs].map(|len| len as i64), 1)?;
        let gates = lora.apply(to_gates, &parts[2].f_contiguous()?)?;
        let decays = lora.apply(to_decays, &parts[3].f_contiguous()?)?;
        Ok(Tensor::f_cat(&[&parts[0], &gates, &parts[1], &decays], 1)?)
    }

    /// Beta and the logarithms of the decays, in f32, from their two projections.
    fn gates(&self, projected: &[Tensor]) -> Result<[Tensor; 2], ModelError> {
        let time_steps = projected[1].f_to_kind(Kind::Float)?.f_add(&self.recurrence.dt_bias)?;
        let time_steps = time_steps.f_unflatten(1, [self.recurrence.shape.value_heads as i64, -1])?;
        let rates = self.recurrence.rates.f_unsqueeze(1)?;
        let log_decays = match self.decay_lower_bound {
            Some(bound) => time_steps.f_mul(&rates)?.f_neg_()?.f_sigmoid_()?.f_mul_scalar_(bound)?,
            None => time_steps.f_softplus()?.f_mul(&rates)?,
        };
        Ok([projected[0].f_to_kind(Kind::Float)?.f_sigmoid()?, log_decays.f_flatten(1, 2)?])
    }

    /// The norm of `[tokens, value_heads, value_dim]` times the output's gates: `[tokens, value_heads * value_dim]` in f32.
    fn gated(&self, out: &Tensor, gates: &Tensor) -> Result<Tensor, ModelError> {
        let gates = gates.f_to_kind(Kind::Float)?;
        let gates = if self.sigmoid_gate { gates.f_sigmoid()? } else { gates.f_silu()? };
        Ok(self.recurrence.norm.apply(out)?.f_flatten(1, 2)?.f_mul(&gates)?)
    }

    /// `gates` are what [`Self::gates`] takes.
    fn chunks(&self, plan: &ChunkPlan, convolved: &Tensor, gates: &[Tensor]) -> Result<Chunks, ModelError> {
        let StateShape { key_heads, value_heads, key_dim, value_dim, .. } = self.recurrence.shape;
        let parts = convolved
            .f_split_with_sizes([key_heads * key_dim, key_heads * key_dim, value_heads * value_dim].map(|n| n as i64), 2)?;
        let [beta, log_decay] = self.gates(gates)?;
        Ok(Chunks {
            queries: unit_length(&by_head(&parts[0], key_heads)?)?.f_mul_scalar_((key_dim as f64).powf(-0.5))?,
            keys: unit_length(&by_head(&parts[1], key_heads)?)?,
            values: by_head(&parts[2], value_heads)?,
            beta: plan.gates(&beta)?,
            log_decay: plan.gates(&log_decay)?,
            delta_rule: true,
        })
    }

    /// `convolved`: `[tokens, channels]`; `gates`: `[tokens, value_heads, 1 + decays]`, beta and the logarithms of the decays.
    fn tokens(&self, convolved: &Tensor, gates: &Tensor) -> Result<Tokens, ModelError> {
        let StateShape { key_heads, value_heads, key_dim, value_dim, .. } = self.recurrence.shape;
        let [key_heads, value_heads, key_dim, value_dim] = [key_heads, value_heads, key_dim, value_dim].map(|side| side as i64);
        let parts = convolved.f_split_with_sizes([key_heads * key_dim, key_heads * key_dim, value_heads * value_dim], 1)?;
        let unit = |part: &Tensor| {
            let unit = unit_length(&part.f_reshape([-1, key_heads, key_dim])?.f_transpose(0, 1)?)?;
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
            log_decay: gates.f_slice(2, 1, None, 1)?,
            corrects: true,
        })
    }
}

/// Along the last dimension.
fn unit_length(heads: &Tensor) -> Result<Tensor, TchError> {
    let squares = heads.f_square()?.f_sum_dim_intlist(-1, true, Kind::Float)?;
    heads.f_mul(&squares.f_add_scalar(f64::from(L2_EPS))?.f_rsqrt()?)
}
