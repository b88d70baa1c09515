//! Norms and RoPE on tensors, for either backend.

use millrace_checkpoint::spec::{self, Rotary};
use tch::{Device, Kind, Tensor};

use crate::ModelError;
use crate::backend::{Backend, Loader};

/// An RMS norm of the last side, or a LayerNorm where it has a bias.
pub(super) struct Norm {
    weight: Tensor,
    bias: Option<Tensor>,
    pub(super) eps: f64,
}

pub(super) struct Rope {
    inverse_frequencies: Tensor,
    scale: f64,
}

/// `[tokens, 1, rotated elements / 2]` each.
pub(super) struct Angles {
    cos: Tensor,
    sin: Tensor,
}

/// Which elements of a head are rotated together.
#[derive(Clone, Copy)]
pub(super) struct Rotation {
    /// They are the head's first, and not its last.
    pub(super) leading: bool,
    /// Neighbours, and not elements half their number apart.
    pub(super) pairs: bool,
}

impl Norm {
    pub(super) fn load<B: Backend>(loader: &impl Loader<B>, spec: &spec::Norm) -> Result<Self, ModelError> {
        let bias = spec.bias.as_ref().map(|bias| loader.f32_tensor(bias)).transpose()?;
        Ok(Self { weight: loader.f32_tensor(&spec.weight)?, bias, eps: spec.eps })
    }

    pub(super) fn width(&self) -> i64 {
        self.weight.size()[0]
    }

    pub(super) fn apply(&self, x: &Tensor) -> Result<Tensor, ModelError> {
        Ok(match &self.bias {
            None => x.f_rms_norm([self.width()], Some(&self.weight), self.eps)?,
            bias => x.f_layer_norm([self.width()], Some(&self.weight), bias.as_ref(), self.eps, false)?,
        })
    }
}

/// The RMS norm of the last side, without weights.
pub(super) fn unweighted_norm(x: &Tensor, eps: f64) -> Result<Tensor, ModelError> {
    Ok(x.f_rms_norm([x.size()[x.dim() - 1]], None::<&Tensor>, eps)?)
}

impl Rope {
    pub(super) fn new(rope: &Rotary, device: Device) -> Result<Self, ModelError> {
        Ok(Self {
            inverse_frequencies: Tensor::f_from_slice(&rope.inverse_frequencies)?.f_to_device(device)?,
            scale: rope.scale.into(),
        })
    }

    pub(super) fn at(&self, positions: &Tensor) -> Result<Angles, ModelError> {
        let angles = positions.f_to_kind(Kind::Float)?.f_view([-1, 1, 1])?.f_mul(&self.inverse_frequencies)?;
        Ok(Angles { cos: angles.f_cos()?.f_mul_scalar_(self.scale)?, sin: angles.f_sin()?.f_mul_scalar_(self.scale)? })
    }
}

impl Angles {
    /// Those that rotate back.
    pub(super) fn reversed(&self) -> Result<Self, ModelError> {
        Ok(Self { cos: self.cos.shallow_clone(), sin: self.sin.f_neg()? })
    }

    /// Rotates `[tokens, heads, dim]` in place.
    pub(super) fn rotate(&self, heads: &Tensor, Rotation { leading, pairs }: Rotation) -> Result<(), ModelError> {
        let half = self.cos.size()[2];
        let own = heads.f_narrow(2, if leading { 0 } else { -2 * half }, 2 * half)?;
        let (mut low, mut high) = match pairs {
            true => (own.f_slice(2, 0, None, 2)?, own.f_slice(2, 1, None, 2)?),
            false => (own.f_narrow(2, 0, half)?, own.f_narrow(2, half, half)?),
        };
        let (from_low, from_high) = (low.f_mul(&self.sin)?, high.f_mul(&self.sin)?);
        let _ = (low.f_mul_(&self.cos)?.f_sub_(&from_high)?, high.f_mul_(&self.cos)?.f_add_(&from_low)?);
        Ok(())
    }
}
