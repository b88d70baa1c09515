//! RoPE in tensors: the angles of a step, computed once and used in each layer.

use millrace_checkpoint::spec::Rotary;
use tch::{Device, Kind, Tensor};

use crate::ModelError;
use crate::backend::Row;
use crate::cuda::padded::RopeInput;
use crate::cuda::plan;

/// A RoPE's frequencies on the device.
pub(super) struct Rope {
    /// `[turned / 2]`, in f32.
    inverse_frequencies: Tensor,
    /// Those of rows with [`Row::long_rope`].
    long: Option<Tensor>,
    scale: f64,
}

/// Cosines and sines of a step's tokens: `[tokens, 1, turned / 2]` each.
pub(super) struct Angles {
    pub(super) cos: Tensor,
    pub(super) sin: Tensor,
}

impl Rope {
    pub(super) fn new(rope: &Rotary, device: Device) -> Result<Self, ModelError> {
        let there = |frequencies: &Vec<f32>| Tensor::f_from_slice(frequencies)?.f_to_device(device);
        let long = rope.long.as_ref().map(|long| there(&long.inverse_frequencies)).transpose()?;
        Ok(Self { inverse_frequencies: there(&rope.inverse_frequencies)?, long, scale: rope.scale.into() })
    }

    /// The angles of a step's tokens, which are at `positions`, computed in f32 as on the processor.
    pub(super) fn angles(&self, rows: &[Row], positions: &Tensor) -> Result<Angles, ModelError> {
        let mut frequencies = self.inverse_frequencies.shallow_clone();
        if let Some(long) = &self.long {
            let versions: Vec<i64> = rows.iter().flat_map(|row| row.tokens.iter().map(|_| i64::from(row.long_rope))).collect();
            frequencies =
                Tensor::f_stack(&[&frequencies, long], 0)?.f_index_select(0, &plan::whole(&versions, positions.device())?)?;
        }
        let mut positions = positions.f_unsqueeze(1)?;
        if rows.iter().any(Row::has_multi_axis_rope) {
            let pairs = self.inverse_frequencies.numel();
            let tokens = rows.iter().flat_map(|row| (row.start..row.end()).map(move |at| (row, at)));
            let all: Vec<i64> =
                tokens.flat_map(|(row, at)| (0..pairs).map(move |pair| row.rope_position(at, pair).into())).collect();
            positions = plan::whole(&all, positions.device())?.f_reshape([-1, pairs as i64])?;
        }
        let angles = positions.f_to_kind(Kind::Float)?.f_mul(&frequencies)?.f_unsqueeze(1)?;
        self.of_angles(&angles)
    }

    /// As [`Self::angles`] for a padded step. It uploads nothing.
    pub(super) fn padded_angles(&self, RopeInput { positions, versions }: &RopeInput) -> Result<Angles, ModelError> {
        let frequencies = match &self.long {
            Some(long) => Tensor::f_stack(&[&self.inverse_frequencies, long], 0)?.f_index_select(0, versions)?,
            None => self.inverse_frequencies.shallow_clone(),
        };
        self.of_angles(&positions.f_to_kind(Kind::Float)?.f_unsqueeze(1)?.f_mul(&frequencies)?.f_unsqueeze(1)?)
    }

    fn of_angles(&self, angles: &Tensor) -> Result<Angles, ModelError> {
        Ok(Angles { cos: angles.f_cos()?.f_mul_scalar(self.scale)?, sin: angles.f_sin()?.f_mul_scalar(self.scale)? })
    }
}

impl Angles {
    /// Elements of a head that are rotated.
    pub(super) fn dim(&self) -> i64 {
        2 * self.cos.size()[2]
    }

    /// Turns the first `turned` numbers of heads `[tokens, heads, head_dim]` in f32: number `i` with number `i + turned / 2`.
    pub(super) fn turn(&self, heads: &Tensor) -> Result<Tensor, ModelError> {
        let half = self.cos.size()[2];
        let (low, high) = (heads.f_narrow(2, 0, half)?, heads.f_narrow(2, half, half)?);
        let turned_low = low.f_mul(&self.cos)?.f_sub(&high.f_mul(&self.sin)?)?;
        let turned_high = high.f_mul(&self.cos)?.f_add(&low.f_mul(&self.sin)?)?;
        Ok(Tensor::f_cat(&[turned_low, turned_high, heads.f_slice(2, 2 * half, None, 1)?], 2)?)
    }
}
