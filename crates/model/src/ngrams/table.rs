//! The table of n-gram embeddings on the backend's device, and the hashes that choose its rows.

use millrace_checkpoint::spec::{NgramInput, Weight};
use millrace_checkpoint::{Checkpoint, Code};
use tch::{Device, Kind, Tensor};

use crate::{Dtype, ModelError, tensors};

/// See [`NgramHash`](millrace_checkpoint::spec::NgramHash).
pub(crate) struct NgramTable {
    rows: Rows,
    multipliers: Vec<i64>,
    /// `[lengths of n-grams, heads of each]`, like `offsets`.
    sizes: Tensor,
    offsets: Tensor,
}

/// Some rows of a table.
struct Rows {
    /// `[rows, columns]` in the engine's type, or bytes of FP8.
    numbers: Tensor,
    /// `[rows, 1]` in f32, for FP8.
    scales: Option<Tensor>,
}

impl NgramTable {
    /// Without a checkpoint, its rows are zeros.
    pub(crate) fn load(
        checkpoint: Option<&Checkpoint>,
        spec: &NgramInput,
        dtype: Dtype,
        device: Device,
    ) -> Result<Self, ModelError> {
        let stored = checkpoint.filter(|_| spec.table.is_stored());
        let hash = stored.map_or_else(|| Ok(spec.hash.clone()), |checkpoint| checkpoint.ngram_hash(spec))?;
        let rows = match checkpoint {
            Some(checkpoint) => Rows::load(checkpoint, &spec.table, dtype, device)?,
            None => Rows { numbers: Tensor::f_zeros(sides(&spec.table), (tensors::kind(dtype), device))?, scales: None },
        };
        let lengths = hash.multipliers.len() as i64 - 1;
        let by_length = |all: &[i64]| Tensor::f_from_slice(all)?.f_view([lengths, -1])?.f_to_device(device);
        Ok(Self { rows, sizes: by_length(&hash.sizes)?, offsets: by_length(&hash.offsets)?, multipliers: hash.multipliers })
    }

    /// `[tokens, heads, columns]` in f32. `ngrams` has the tokens' ids, then those of each earlier place.
    pub(super) fn look_up(&self, ngrams: &[Tensor]) -> Result<Tensor, ModelError> {
        let mut hashes = vec![ngrams[0].f_mul_scalar(self.multipliers[0])?];
        for (shorter, (ids, multiplier)) in ngrams.iter().zip(&self.multipliers).skip(1).enumerate() {
            hashes.push(ids.f_mul_scalar(*multiplier)?.f_bitwise_xor_tensor(&hashes[shorter])?);
        }
        let hashes = Tensor::f_stack(&hashes[1..], 1)?.f_unsqueeze(2)?;
        let indices = hashes.f_remainder_tensor(&self.sizes)?.f_add_(&self.offsets)?;
        let rows = self.rows.select(&indices.f_flatten(0, 2)?)?;
        Ok(rows.f_view([indices.size()[0], self.sizes.numel() as i64, -1])?)
    }
}

impl Rows {
    /// Piece by piece, because a table may take most of a device.
    fn load(checkpoint: &Checkpoint, table: &Weight, dtype: Dtype, device: Device) -> Result<Self, ModelError> {
        let pieces = checkpoint.pieces(table);
        let first = Self::of_piece(checkpoint, &pieces[0], dtype, device)?;
        if pieces.len() == 1 {
            return Ok(first);
        }
        let longer = |some: &Tensor| Tensor::f_empty([table.shape[0] as i64, some.size()[1]], (some.kind(), device));
        let all = Self { numbers: longer(&first.numbers)?, scales: first.scales.as_ref().map(longer).transpose()? };
        let mut filled = 0;
        for piece in &pieces {
            let own = Self::of_piece(checkpoint, piece, dtype, device)?;
            if own.numbers.kind() != all.numbers.kind() {
                return Err(ModelError::other(format!(
                    "tensor {} is not quantised as the first shard of its table is",
                    piece.name
                )));
            }
            for (to, from) in all.tensors().zip(own.tensors()) {
                to.f_narrow(0, filled, from.size()[0])?.f_copy_(from)?;
            }
            filled += piece.shape[0] as i64;
        }
        Ok(all)
    }

    /// FP8 with at most one scale for each row stays as it is.
    fn of_piece(checkpoint: &Checkpoint, piece: &Weight, dtype: Dtype, device: Device) -> Result<Self, ModelError> {
        let quantized = if piece.is_stored() { checkpoint.quantized_weight(piece)? } else { None };
        let Some(matrix) = quantized.filter(|matrix| matrix.code == Code::Fp8 && matrix.scales.len() == matrix.rows) else {
            return Ok(Self { numbers: tensors::from_file(&[checkpoint.weight(piece)?], dtype, device)?, scales: None });
        };
        Ok(Self {
            numbers: tensors::from_bytes(&matrix.codes, &sides(piece), Kind::Uint8, device)?,
            scales: Some(tensors::from_f32(&matrix.scales, &[matrix.rows as i64, 1], Kind::Float, device)?),
        })
    }

    /// In f32.
    fn select(&self, indices: &Tensor) -> Result<Tensor, ModelError> {
        let numbers = self.numbers.f_index_select(0, indices)?;
        let Some(scales) = &self.scales else { return Ok(numbers.f_to_kind(Kind::Float)?) };
        Ok(numbers.f_view_dtype(Kind::Float8e4m3fn)?.f_to_kind(Kind::Float)?.f_mul_(&scales.f_index_select(0, indices)?)?)
    }

    fn tensors(&self) -> impl Iterator<Item = &Tensor> {
        [&self.numbers].into_iter().chain(&self.scales)
    }
}

fn sides(table: &Weight) -> [i64; 2] {
    [table.shape[0] as i64, table.shape[1] as i64]
}
