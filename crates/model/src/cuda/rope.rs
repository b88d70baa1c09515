//! RoPE in tensors: the angles of a step, computed once and used in each layer.

use tch::{Kind, Tensor};

use crate::ModelError;
use crate::backend::Row;
use crate::backend::rope::{Angles, Rope};
use crate::cuda::padded::RopeInput;
use crate::cuda::plan;

impl Rope {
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
}
