//! RoPE on tensors, for the CUDA backend and for all that is written in LibTorch's operators.

use millrace_checkpoint::spec::Rotary;
use tch::{Device, Kind, Tensor};

use crate::ModelError;

/// A RoPE's frequencies on a device.
pub(crate) struct Rope {
    /// `[rotated elements / 2]`, in f32.
    pub(crate) inverse_frequencies: Tensor,
    /// Those of rows with [`Row::long_rope`](super::Row::long_rope).
    pub(crate) long: Option<Tensor>,
    /// Of cosines and sines.
    pub(crate) scale: f64,
}

/// Cosines and sines that broadcast over heads. Of a step's tokens they are `[tokens, 1, rotated elements / 2]` each.
pub(crate) struct Angles {
    pub(crate) cos: Tensor,
    pub(crate) sin: Tensor,
}

/// Which elements of a head are rotated together.
#[derive(Clone, Copy)]
pub(crate) struct Rotation {
    /// They are the head's first, and not its last.
    pub(crate) leading: bool,
    /// Neighbours, and not elements half their number apart.
    pub(crate) pairs: bool,
}

impl Rope {
    pub(crate) fn new(rope: &Rotary, device: Device) -> Result<Self, ModelError> {
        let there = |frequencies: &Vec<f32>| Tensor::f_from_slice(frequencies)?.f_to_device(device);
        let long = rope.long.as_ref().map(|long| there(&long.inverse_frequencies)).transpose()?;
        Ok(Self { inverse_frequencies: there(&rope.inverse_frequencies)?, long, scale: rope.scale.into() })
    }

    /// The angles of one token at each of `positions`, by the ordinary frequencies.
    pub(crate) fn at(&self, positions: &Tensor) -> Result<Angles, ModelError> {
        self.of_angles(&positions.f_to_kind(Kind::Float)?.f_view([-1, 1, 1])?.f_mul(&self.inverse_frequencies)?)
    }

    /// From radians.
    pub(crate) fn of_angles(&self, angles: &Tensor) -> Result<Angles, ModelError> {
        Ok(Angles { cos: angles.f_cos()?.f_mul_scalar_(self.scale)?, sin: angles.f_sin()?.f_mul_scalar_(self.scale)? })
    }
}

impl Angles {
    /// Elements of a head that are rotated.
    pub(crate) fn dim(&self) -> i64 {
        2 * self.cos.size()[self.cos.dim() - 1]
    }

    /// Those that rotate back.
    pub(crate) fn reversed(&self) -> Result<Self, ModelError> {
        Ok(Self { cos: self.cos.shallow_clone(), sin: self.sin.f_neg()? })
    }

    /// A contiguous copy of `heads` in f32, in which element `i` is rotated with element `i + dim / 2`.
    pub(crate) fn turn(&self, heads: &Tensor) -> Result<Tensor, ModelError> {
        let mut copy = Tensor::f_empty(heads.size(), (Kind::Float, heads.device()))?;
        copy.f_copy_(heads)?;
        self.rotate(&copy, Rotation { leading: true, pairs: false })?;
        Ok(copy)
    }

    /// Rotates the last side of `heads`, which are in f32, in place.
    pub(crate) fn rotate(&self, heads: &Tensor, Rotation { leading, pairs }: Rotation) -> Result<(), ModelError> {
        let (dim, half) = (self.dim(), self.dim() / 2);
        let own = heads.f_narrow(-1, if leading { 0 } else { -dim }, dim)?;
        let (mut low, mut high) = match pairs {
            true => (own.f_slice(-1, 0, None, 2)?, own.f_slice(-1, 1, None, 2)?),
            false => (own.f_narrow(-1, 0, half)?, own.f_narrow(-1, half, half)?),
        };
        let (from_low, from_high) = (low.f_mul(&self.sin)?, high.f_mul(&self.sin)?);
        let _ = (low.f_mul_(&self.cos)?.f_sub_(&from_high)?, high.f_mul_(&self.cos)?.f_add_(&from_low)?);
        Ok(())
    }
}
