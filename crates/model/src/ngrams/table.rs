//! The table of n-gram embeddings, and the hashes that choose its rows.
//!
//! A table may be a third of the model, and a token reads a few rows of it. So it stays in host memory, also on a GPU node.

use std::io;

use millrace_checkpoint::Checkpoint;
use millrace_checkpoint::spec::NgramInput;
use millrace_kernels::cuda::MappedRows;
use millrace_kernels::host_rows::HostRows;
use millrace_simd::element::Element;
use tch::{Device, Kind, Tensor};

use super::rows::{RowDecoder, RowFormat};
use super::shared;
use crate::{ModelError, tensors};

/// See [`NgramHash`](millrace_checkpoint::spec::NgramHash).
pub(crate) struct NgramTable {
    rows: HostRows,
    /// Without it, the host gathers the rows.
    mapped: Option<MappedRows>,
    decoder: RowDecoder,
    multipliers: Vec<i64>,
    /// `[lengths of n-grams, heads of each]`, like `offsets`.
    sizes: Tensor,
    offsets: Tensor,
}

impl NgramTable {
    /// Without a checkpoint, its rows are zeros.
    pub(crate) fn load(checkpoint: Option<&Checkpoint>, spec: &NgramInput, device: Device) -> Result<Self, ModelError> {
        let stored = checkpoint.filter(|_| spec.table.is_stored());
        let hash = stored.map_or_else(|| Ok(spec.hash.clone()), |checkpoint| checkpoint.ngram_hash(spec))?;

        let table = &spec.table;
        let zeros = RowFormat::Floats { kind: Kind::BFloat16, columns: table.shape[1] };
        let format = checkpoint.map_or(Ok(zeros), |checkpoint| RowFormat::of(checkpoint, table))?;
        let fill = |memory: &mut [u8]| {
            checkpoint.map_or(Ok(()), |checkpoint| format.fill(checkpoint, table, memory).map_err(io::Error::other))
        };
        let shared = stored.and_then(|checkpoint| shared::path(checkpoint, table));
        let rows = HostRows::open(shared.as_deref(), table.shape[0], format.row_bytes(), fill)
            .map_err(|error| ModelError::other(format!("loading the n-gram table into host memory: {error}")))?;

        let lengths = hash.multipliers.len() as i64 - 1;
        let by_length = |all: &[i64]| Tensor::f_from_slice(all)?.f_view([lengths, -1])?.f_to_device(device);
        Ok(Self {
            rows,
            mapped: None,
            decoder: RowDecoder::new(format, device)?,
            sizes: by_length(&hash.sizes)?,
            offsets: by_length(&hash.offsets)?,
            multipliers: hash.multipliers,
        })
    }

    /// Lets a kernel on GPU `ordinal` gather the rows.
    pub(crate) fn map_for(&mut self, ordinal: usize, element: Element) -> Result<(), ModelError> {
        let mapped = MappedRows::new(&self.rows, ordinal, element);
        self.mapped = Some(mapped.map_err(|error| ModelError::other(format!("page-locking the n-gram table: {error}")))?);
        Ok(())
    }

    /// `[tokens, heads * columns]` in f32. `ngrams` has the tokens' ids, then those of each earlier place.
    pub(super) fn look_up(&self, ngrams: &[Tensor]) -> Result<Tensor, ModelError> {
        let mut hashes = vec![ngrams[0].f_mul_scalar(self.multipliers[0])?];
        for (shorter, (ids, multiplier)) in ngrams.iter().zip(&self.multipliers).skip(1).enumerate() {
            hashes.push(ids.f_mul_scalar(*multiplier)?.f_bitwise_xor_tensor(&hashes[shorter])?);
        }
        let hashes = Tensor::f_stack(&hashes[1..], 1)?.f_unsqueeze(2)?;
        let indices = hashes.f_remainder_tensor(&self.sizes)?.f_add_(&self.offsets)?;
        let rows = self.decoder.decode(&self.gather(&indices.f_flatten(0, 2)?)?)?;
        Ok(rows.f_reshape([indices.size()[0], -1])?)
    }

    /// The bytes of these rows, on the device of `indices`.
    fn gather(&self, indices: &Tensor) -> Result<Tensor, ModelError> {
        let shape = [indices.size()[0], self.decoder.row_bytes() as i64];
        if let Some(mapped) = &self.mapped {
            let rows = Tensor::f_empty(shape, (Kind::Uint8, indices.device()))?;
            mapped.gather(tensors::on_device(indices), tensors::on_device(&rows))?;
            return Ok(rows);
        }

        let rows: Option<Vec<&[u8]>> = Vec::<i64>::try_from(indices)?.iter().map(|index| self.rows.row(*index as usize)).collect();
        let rows = rows.ok_or_else(|| ModelError::other("an n-gram's index is outside its table".into()))?;
        tensors::from_bytes(&rows.concat(), &shape, Kind::Uint8, indices.device())
    }
}
