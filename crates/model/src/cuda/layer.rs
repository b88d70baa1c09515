//! The projections before and after attention, and dense MLPs, in tensors.

use millrace_checkpoint::{Activation, GateUp, Latent as LatentShape};
use millrace_kernels::cuda::{GateKind, GatedActivation, LatentNorm, LatentRope, Ops};
use tch::{Kind, Tensor};

use crate::ModelError;
use crate::backend::rope::Angles;
use crate::backend::weights::{Bytes, GatedMlp, Heads, Latent, Mlp, Norm};
use crate::cuda::Cuda;
use crate::cuda::lora::Lora;
use crate::tensors::on_device;

/// RMS norms of each query and each key.
pub(crate) struct HeadNorms {
    /// Of queries and of keys: `[2, head_dim]`, in f32.
    pub(super) weights: Tensor,
    pub(super) eps: f64,
}

/// MLA's up projection, head by head.
pub(crate) struct Absorbed {
    /// `[heads, plain_dim, rank]`.
    pub(super) to_latent: Tensor,
    /// `[heads, rank, value_dim]`.
    pub(super) from_latent: Tensor,
}

impl Bytes for Absorbed {
    fn bytes(&self) -> usize {
        self.to_latent.bytes() + self.from_latent.bytes()
    }
}

/// The activation between the two projections of a gated MLP.
pub(super) struct Gate {
    activation: Activation,
    stored: GateUp,
}

impl Heads<Cuda> {
    /// `[tokens, heads + 2 * kv_heads, head_dim]`, and the output gates.
    pub(super) fn project(&self, normed: &Tensor, lora: &Lora) -> Result<(Tensor, Option<Tensor>), ModelError> {
        let all = self.with_values(lora.apply(&self.qkv, normed)?.f_reshape([normed.size()[0], -1, self.head_dim as i64])?)?;
        if !self.gated {
            return Ok((all, None));
        }
        let heads = self.heads as i64;
        let (queries, gates) = (all.f_slice(1, 0, 2 * heads, 2)?, all.f_slice(1, 1, 2 * heads, 2)?);
        Ok((Tensor::f_cat(&[queries, all.f_slice(1, 2 * heads, None, 1)?], 1)?, Some(gates)))
    }
}

impl Latent<Cuda> {
    /// Queries, and what is cached: `[tokens, heads, plain_dim + turned_dim]` and `[tokens, 1, head_dim]`.
    pub(super) fn project(
        &self,
        normed: &Tensor,
        angles: Option<&Angles>,
        ops: Option<&Ops>,
        lora: &Lora,
    ) -> Result<[Tensor; 2], ModelError> {
        let LatentShape { rank, plain_dim, turned_dim, .. } = self.shape;
        let (rank, plain_dim, turned_dim, kind) = (rank as i64, plain_dim as i64, turned_dim as i64, normed.kind());
        let down = lora.apply(&self.down, normed)?;
        if let Some((ops, angles)) = ops.zip(angles).filter(|(_, angles)| angles.dim() == turned_dim) {
            return self.fused(&down.f_contiguous()?, angles, ops, lora);
        }
        let first = down.size()[1] - rank - turned_dim;
        let mut queries = down.f_narrow(1, 0, first)?;
        if let Some((norm, up)) = &self.query {
            queries = lora.apply(up, &norm.apply(&queries)?.f_to_kind(kind)?)?;
        }
        let queries = queries.f_reshape([-1, self.heads as i64, plain_dim + turned_dim])?;
        let latent = self.norm.apply(&down.f_narrow(1, first, rank)?)?.f_unsqueeze(1)?;
        let mut turned = [queries.f_narrow(2, plain_dim, turned_dim)?, down.f_narrow(1, first + rank, turned_dim)?.f_unsqueeze(1)?];
        for turned in &mut turned {
            let exact = turned.f_to_kind(Kind::Float)?;
            *turned = angles.map_or(Ok(exact.shallow_clone()), |angles| angles.turn(&exact))?;
        }
        let [query, key] = turned;
        let cached = Tensor::f_cat(&[latent, key], 2)?.f_to_kind(kind)?;
        queries.f_narrow(2, plain_dim, turned_dim)?.f_copy_(&query)?;
        Ok([queries, cached])
    }

    /// The same from the down projection on, with two kernels of our own. The norms are RMS norms.
    fn fused(&self, down: &Tensor, angles: &Angles, ops: &Ops, lora: &Lora) -> Result<[Tensor; 2], ModelError> {
        let LatentShape { rank, plain_dim, turned_dim, .. } = self.shape;
        let (tokens, width) = down.size2()?;
        let (first, options) = (width - (rank + turned_dim) as i64, (down.kind(), down.device()));
        let rope = LatentRope::new([on_device(&angles.cos), on_device(&angles.sin)], [tokens as usize, turned_dim]);
        let (normed, cached) = (Tensor::f_empty([tokens, first], options)?, Tensor::f_empty([tokens, 1, width - first], options)?);
        let into = |norm: &Norm<Cuda>, out: &Tensor| LatentNorm::new((on_device(&norm.weight), norm.eps as f32), on_device(out));
        let query = self.query.as_ref().map(|(norm, _)| into(norm, &normed));
        ops.latent_split((on_device(down), [first as usize, rank]), query, into(&self.norm, &cached), &rope)?;
        let queries = match &self.query {
            Some((_, up)) => lora.apply(up, &normed)?.f_contiguous()?,
            None => down.f_narrow(1, 0, first)?.f_contiguous()?,
        };
        ops.latent_rotate(on_device(&queries), [self.heads, plain_dim], &rope)?;
        Ok([queries.f_view([tokens, self.heads as i64, -1])?, cached])
    }
}

impl Mlp<Cuda> {
    /// `x` and what it gives are in the engine's type.
    pub(super) fn apply(&self, x: &Tensor, ops: Option<&Ops>, lora: &Lora) -> Result<Tensor, ModelError> {
        match self {
            Self::Gated(mlp) => mlp.fused(x, ops, lora),
            Self::Gelu { up, down } => lora.apply(down, &lora.apply(up, x)?.f_gelu("tanh")?),
        }
    }
}

impl GatedMlp<Cuda> {
    /// `x` and what it gives are in the engine's type.
    pub(super) fn fused(&self, x: &Tensor, ops: Option<&Ops>, lora: &Lora) -> Result<Tensor, ModelError> {
        lora.apply(&self.down, &Gate::of(self).fused(&lora.apply(&self.gate_up, x)?, ops)?)
    }
}

impl Gate {
    pub(super) fn of(mlp: &GatedMlp<Cuda>) -> Self {
        Self { activation: mlp.activation, stored: mlp.stored }
    }

    /// `[tokens, 2 * width]`, or half of that without a gate, to `[tokens, width]`.
    pub(super) fn fused(&self, both: &Tensor, ops: Option<&Ops>) -> Result<Tensor, ModelError> {
        let Some(ops) = ops else { return self.apply(both) };
        let kind = match self.activation {
            Activation::Silu => GateKind::Silu,
            Activation::Relu2 => GateKind::Relu2,
            Activation::Gelu => GateKind::Gelu,
            Activation::Clamped { alpha, limit } => GateKind::Clamped { alpha: alpha as f32, limit: limit as f32 },
            Activation::ClampedSilu { limit } => GateKind::ClampedSilu { limit: limit as f32 },
        };
        let ((tokens, inputs), both) = (both.size2()?, both.f_contiguous()?);
        let width = if self.stored == GateUp::UpOnly { inputs } else { inputs / 2 };
        let out = Tensor::f_empty([tokens, width], (both.kind(), both.device()))?;
        let mut call = GatedActivation::new(kind, on_device(&both), on_device(&out), [tokens as usize, width as usize]);
        call.interleaved = self.stored == GateUp::Interleaved;
        ops.gated_activation(&call)?;
        Ok(out)
    }

    pub(super) fn apply(&self, both: &Tensor) -> Result<Tensor, ModelError> {
        let width = both.size()[1] / 2;
        let (gate, up) = match self.stored {
            GateUp::UpOnly => return Ok(both.f_relu()?.f_square()?),
            GateUp::Interleaved => (both.f_slice(1, 0, None, 2)?, both.f_slice(1, 1, None, 2)?),
            _ => (both.f_narrow(1, 0, width)?, both.f_narrow(1, width, width)?),
        };
        Ok(match self.activation {
            Activation::Silu => gate.f_silu()?.f_mul(&up)?,
            Activation::Gelu => gate.f_gelu("tanh")?.f_mul(&up)?,
            Activation::ClampedSilu { limit } => gate.f_clamp_max(limit)?.f_silu()?.f_mul(&up.f_clamp(-limit, limit)?)?,
            Activation::Clamped { alpha, limit } => {
                let gate = gate.f_clamp_max(limit)?;
                gate.f_mul(&gate.f_mul_scalar(alpha)?.f_sigmoid()?)?.f_mul(&up.f_clamp(-limit, limit)?.f_add_scalar(1.0)?)?
            }
            Activation::Relu2 => unreachable!("ReLU squared has no gate"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cuda::mocks;

    #[test]
    fn the_fused_activation_agrees_with_libtorch() {
        let (ops, both) = (mocks::ops(), mocks::noise(&[3, 2 * 301], 1) * 12.0);
        let clamped = [Activation::Clamped { alpha: 1.702, limit: 7.0 }, Activation::ClampedSilu { limit: 2.0 }];
        for activation in [Activation::Silu, Activation::Gelu].into_iter().chain(clamped) {
            for stored in [GateUp::Concatenated, GateUp::Interleaved] {
                let gate = Gate { activation, stored };
                let (got, want) = (gate.fused(&both, Some(&ops)).unwrap(), gate.apply(&both.to_kind(Kind::Float)).unwrap());
                assert!(got.to_kind(Kind::Float).allclose(&want, 4e-3, 1e-4, false), "{activation:?}, {stored:?}");
            }
        }
        let gate = Gate { activation: Activation::Relu2, stored: GateUp::UpOnly };
        assert!(gate.fused(&both, Some(&ops)).unwrap() == both.relu().square());
    }
}
