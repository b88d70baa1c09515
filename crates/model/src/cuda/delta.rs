//! A Gated DeltaNet layer in tensors. The states lie in the device's pages as `backend::recurrent` lays them out.
//!
//! Tokens go through the delta rule a chunk at a time, by its matrix form (arXiv 2412.06464, section 3.3).

use millrace_checkpoint::DeltaNet as Shape;
use tch::{Kind, Tensor};

use crate::ModelError;
use crate::backend::recurrent::{L2_EPS, Segment};
use crate::backend::weights::{DeltaNet, DeltaRule};
use crate::cuda::Cuda;
use crate::cuda::pool::Pool;

/// Tokens of one triangular system.
const CHUNK_TOKENS: i64 = 64;

/// Some tokens as the delta rule takes them, each `[value_heads, tokens, ..]`.
struct Tokens {
    queries: Tensor,
    keys: Tensor,
    values: Tensor,
    beta: Tensor,
    log_decay: Tensor,
}

impl DeltaNet<Cuda> {
    /// Advances the states of `layer` by the step's tokens. Gives `[tokens, value_heads * value_dim]` in the type of `normed`.
    pub(super) fn mix(&self, normed: &Tensor, segments: &[Segment], pool: &Pool, layer: usize) -> Result<Tensor, ModelError> {
        let (rule, shape) = (&self.rule, &self.rule.shape);
        let [heads, dim, channels] = [shape.value_heads, shape.value_dim, shape.channels()].map(|n| n as i64);
        let inputs = self.input.apply(normed)?.f_to_kind(Kind::Float)?;
        let parts = inputs.f_split_with_sizes([channels, heads * dim, heads, heads], 1)?;
        let log_decay = parts[3].f_add(&rule.dt_bias)?.f_softplus()?.f_mul(&rule.rates)?;
        let gates = Tensor::f_stack(&[parts[2].f_sigmoid()?, log_decay], 2)?;
        let mut outputs = Vec::new();
        for segment in segments {
            let own = |all: &Tensor| all.f_narrow(0, segment.tokens.start as i64, segment.tokens.len() as i64);
            let [matrices, history] = rule.state_before(segment, pool, layer)?;
            let tokens = rule.tokens(&rule.convolve(&own(&parts[0])?, &history)?, &own(&gates)?)?;
            for first in (0..segment.tokens.len() as i64).step_by(CHUNK_TOKENS as usize) {
                outputs.push(tokens.chunk(first)?.advance(&matrices)?);
            }
        }
        let normed_out = rule.norm.apply(&Tensor::f_cat(&outputs, 1)?.f_transpose(0, 1)?)?;
        Ok(normed_out.f_reshape([-1, heads * dim])?.f_mul(&parts[1].f_silu()?)?.f_to_kind(normed.kind())?)
    }
}

impl DeltaRule<Cuda> {
    /// Views of the matrices and the convolution's history in a segment's page, set to what they are before it.
    fn state_before(&self, segment: &Segment, pool: &Pool, layer: usize) -> Result<[Tensor; 2], ModelError> {
        let (shape, lens) = (&self.shape, self.shape.state_lens().map(|len| len as i64));
        let mut state = pool.state(segment.slot, layer, shape.state_bytes())?;
        match segment.from {
            None => drop(state.f_zero_()?),
            Some(from) if from != segment.slot => state.f_copy_(&pool.state(from, layer, shape.state_bytes())?)?,
            Some(_) => {}
        }
        let mut parts = state.f_split_with_sizes(lens, 0)?;
        let _ = parts[2].f_fill_(segment.positions.end as f64)?;
        let matrices = parts[0].f_view([shape.value_heads, shape.key_dim, shape.value_dim].map(|side| side as i64))?;
        Ok([matrices, parts[1].f_view([shape.conv_taps - 1, shape.channels()].map(|side| side as i64))?])
    }

    /// The causal convolution of `[tokens, channels]`, and its SiLU. Advances `history`.
    fn convolve(&self, inputs: &Tensor, history: &Tensor) -> Result<Tensor, ModelError> {
        let (all, taps) = (Tensor::f_cat(&[history, inputs], 0)?, self.shape.conv_taps as i64);
        history.shallow_clone().f_copy_(&all.f_narrow(0, inputs.size()[0], taps - 1)?)?;
        Ok(all.f_unfold(0, taps, 1)?.f_mul(&self.conv)?.f_sum_dim_intlist(2, false, Kind::Float)?.f_silu()?)
    }

    /// `convolved`: `[tokens, channels]`; `gates`: `[tokens, value_heads, 2]`, beta and the logarithm of the decay.
    fn tokens(&self, convolved: &Tensor, gates: &Tensor) -> Result<Tokens, ModelError> {
        let Shape { key_heads, value_heads, key_dim, value_dim, .. } = self.shape;
        let [key_heads, value_heads, key_dim, value_dim] = [key_heads, value_heads, key_dim, value_dim].map(|side| side as i64);
        let parts = convolved.f_split_with_sizes([key_heads * key_dim, key_heads * key_dim, value_heads * value_dim], 1)?;
        let unit = |part: &Tensor| {
            let heads = part.f_reshape([-1, key_heads, key_dim])?.f_transpose(0, 1)?;
            let squares = heads.f_square()?.f_sum_dim_intlist(2, true, Kind::Float)?;
            let unit = heads.f_mul(&squares.f_add_scalar(f64::from(L2_EPS))?.f_rsqrt()?)?;
            match self.shape.tiled {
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
        })
    }
}

impl Tokens {
    /// Up to [`CHUNK_TOKENS`] of them, from `first` on.
    fn chunk(&self, first: i64) -> Result<Self, ModelError> {
        let part = |all: &Tensor| all.f_slice(1, first, first + CHUNK_TOKENS, 1);
        let (queries, keys, values) = (part(&self.queries)?, part(&self.keys)?, part(&self.values)?);
        Ok(Self { queries, keys, values, beta: part(&self.beta)?, log_decay: part(&self.log_decay)? })
    }

    /// Advances `state`, `[value_heads, key_dim, value_dim]`, in place. Gives `[value_heads, tokens, value_dim]`.
    fn advance(&self, state: &Tensor) -> Result<Tensor, ModelError> {
        let Self { queries, keys, values, beta, log_decay } = self;
        let summed = log_decay.f_cumsum(1, Kind::Float)?;
        // How much is left at token `i` of the state before the chunk, and of what token `j` wrote.
        let kept = summed.f_exp()?;
        let between = summed.f_sub(&summed.f_transpose(1, 2)?)?.f_tril(0)?.f_exp()?.f_tril(0)?;
        let columns = keys.f_transpose(1, 2)?;
        let overlap = keys.f_bmm(&columns)?.f_mul(&between)?.f_mul(beta)?;
        let errors = values.f_sub(&keys.f_bmm(state)?.f_mul(&kept)?)?.f_mul(beta)?;
        // Lower and unit triangular: the diagonal of `overlap` is not read.
        let written = overlap.f_linalg_solve_triangular(&errors, false, true, true)?;
        let own = queries.f_bmm(&columns)?.f_mul(&between)?.f_bmm(&written)?;
        let out = queries.f_bmm(state)?.f_mul(&kept)?.f_add(&own)?;
        let added = columns.f_mul(&between.f_narrow(1, -1, 1)?)?.f_bmm(&written)?;
        let _ = state.shallow_clone().f_mul_(&kept.f_narrow(1, -1, 1)?)?.f_add_(&added)?;
        Ok(out)
    }
}
