//! The bytes of an n-gram table's rows. They keep the checkpoint's type, and a step converts only the rows that it reads.

use millrace_checkpoint::spec::Weight;
use millrace_checkpoint::{Checkpoint, Code, QuantizedMatrix};
use millrace_ggml::GgmlType;
use tch::{Device, Kind, Tensor};

use crate::ModelError;

/// Rows that are read from the files at a time.
const CHUNK_ROWS: usize = 4096;

/// How each row of a table is stored. A row is padded to whole 32-bit words.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum RowFormat {
    Floats {
        kind: Kind,
        columns: usize,
    },
    /// `part_bytes` has the sizes of a row's [`parts`], and `groups` the group of each column.
    Quantized {
        code: Code,
        part_bytes: [usize; 4],
        groups: Vec<u16>,
    },
}

/// Converts rows to f32 on a device.
pub(super) struct RowDecoder {
    format: RowFormat,
    /// For quantised rows: the value of each code, and the group of each column.
    lookup: Option<[Tensor; 2]>,
}

impl RowFormat {
    /// Reads the table's first row.
    pub(super) fn of(checkpoint: &Checkpoint, table: &Weight) -> Result<Self, ModelError> {
        let first = checkpoint.row_chunks(table, 1).next().expect("a table has rows");
        Ok(read(checkpoint, &first)?.0)
    }

    pub(super) fn row_bytes(&self) -> usize {
        let bytes = match self {
            Self::Floats { kind, columns } => columns * kind.elt_size_in_bytes(),
            Self::Quantized { part_bytes, .. } => part_bytes.iter().sum(),
        };
        bytes.next_multiple_of(size_of::<u32>())
    }

    /// Reads all rows of `table` into `memory`, which is zeroed.
    pub(super) fn fill(&self, checkpoint: &Checkpoint, table: &Weight, mut memory: &mut [u8]) -> Result<(), ModelError> {
        let zeros = vec![0; CHUNK_ROWS * self.row_bytes()];
        for chunk in checkpoint.row_chunks(table, CHUNK_ROWS) {
            let (format, bytes) = read(checkpoint, &chunk)?;
            if format != *self {
                return Err(ModelError::other(format!("tensor {} has another type than the first shard of its table", chunk.name)));
            }

            let rows = memory.split_off_mut(..bytes.len()).expect("the shards add up to the table");
            // Pages that are never written take no memory.
            if !zeros.starts_with(&bytes) {
                rows.copy_from_slice(&bytes);
            }
        }
        Ok(())
    }

    /// Each of `parts` has an equal share for each of so many rows.
    fn interleave(self, parts: &[&[u8]], rows: usize) -> (Self, Vec<u8>) {
        let row_bytes = self.row_bytes();
        let mut bytes = vec![0; rows * row_bytes];
        let mut offset = 0;
        for part in parts.iter().filter(|part| !part.is_empty()) {
            let share = part.len() / rows;
            for (row, own) in bytes.chunks_exact_mut(row_bytes).zip(part.chunks_exact(share)) {
                row[offset..offset + share].copy_from_slice(own);
            }
            offset += share;
        }
        (self, bytes)
    }
}

fn read(checkpoint: &Checkpoint, chunk: &Weight) -> Result<(RowFormat, Vec<u8>), ModelError> {
    let (rows, columns) = (chunk.shape[0], chunk.shape[1]);
    if chunk.is_stored()
        && let Some(matrix) = checkpoint.quantized_weight(chunk)?
    {
        let parts = parts(&matrix);
        let part_bytes = parts.map(|part| part.len() / rows);
        return Ok(RowFormat::Quantized { code: matrix.code, part_bytes, groups: matrix.groups.clone() }.interleave(&parts, rows));
    }

    let view = checkpoint.weight(chunk)?;
    let floats = |kind, bytes: &[u8]| RowFormat::Floats { kind, columns }.interleave(&[bytes], rows);
    Ok(match view.dtype {
        GgmlType::BF16 => floats(Kind::BFloat16, &view.bytes),
        GgmlType::F16 => floats(Kind::Half, &view.bytes),
        _ => floats(Kind::Float, bytemuck::cast_slice(&view.to_f32())),
    })
}

/// Scales in f32, NVFP4's scales in FP8, zero points, and codes.
fn parts(matrix: &QuantizedMatrix) -> [&[u8]; 4] {
    let scales = if matrix.code == Code::Nvfp4 { &matrix.row_scales } else { &matrix.scales };
    [bytemuck::cast_slice(scales), &matrix.scale_codes, &matrix.zeros, &matrix.codes]
}

impl RowDecoder {
    pub(super) fn new(format: RowFormat, device: Device) -> Result<Self, ModelError> {
        let RowFormat::Quantized { code, groups, .. } = &format else { return Ok(Self { format, lookup: None }) };
        let groups: Vec<i64> = groups.iter().copied().map(i64::from).collect();
        let values = Tensor::f_from_slice(&code.values())?.f_to_device(device)?;
        Ok(Self { lookup: Some([values, Tensor::f_from_slice(&groups)?.f_to_device(device)?]), format })
    }

    pub(super) fn row_bytes(&self) -> usize {
        self.format.row_bytes()
    }

    /// From `[rows, row_bytes]` bytes to `[rows, columns]` in f32.
    pub(super) fn decode(&self, rows: &Tensor) -> Result<Tensor, ModelError> {
        let floats = |bytes: &Tensor, kind| bytes.f_view_dtype(kind)?.f_to_kind(Kind::Float);
        let (code, part_bytes) = match self.format {
            RowFormat::Floats { kind, columns } => return Ok(floats(rows, kind)?.f_narrow(1, 0, columns as i64)?),
            RowFormat::Quantized { code, part_bytes, .. } => (code, part_bytes.map(|bytes| bytes as i64)),
        };
        let [values, groups] = self.lookup.as_ref().expect("quantised rows have lookup tables");
        let [scales, fp8_scales, zeros, codes] =
            [0, 1, 2, 3].map(|part| rows.f_narrow(1, part_bytes[..part].iter().sum(), part_bytes[part]));

        let codes = codes?;
        let mut numbers = if code == Code::Fp8 {
            floats(&codes, Kind::Float8e4m3fn)?
        } else {
            // A code's value depends only on its low nibble.
            let nibbles = Tensor::f_stack(&[&codes, &codes.f_bitwise_right_shift_tensor_scalar(4)?], 2)?;
            let numbers = values.f_index_select(0, &nibbles.f_view([-1])?.f_to_kind(Kind::Int)?)?;
            numbers.f_view([rows.size()[0], -1])?.f_narrow(1, 0, groups.size()[0])?
        };
        if code == Code::Int4 {
            numbers = numbers.f_sub(&zeros?.f_index_select(1, groups)?)?;
        }

        let mut scales = floats(&scales?, Kind::Float)?;
        if code == Code::Nvfp4 {
            scales = floats(&fp8_scales?, Kind::Float8e4m3fn)?.f_mul_(&scales)?;
        }
        if scales.size()[1] > 1 {
            scales = scales.f_index_select(1, groups)?;
        }
        Ok(numbers.f_mul_(&scales)?)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::tensors;

    #[test]
    fn rows_of_every_format_decode_to_the_checkpoints_numbers() {
        let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/quantized");
        let mut codes = Vec::new();
        for fixture in std::fs::read_dir(fixtures).unwrap() {
            let checkpoint = Checkpoint::open(&fixture.unwrap().path()).unwrap();
            let spec = checkpoint.spec();
            let down = spec.weights().into_iter().find(|weight| weight.name.ends_with("down_proj.weight")).unwrap();
            for table in [down, &spec.embedding.weights[0]] {
                let format = RowFormat::of(&checkpoint, table).unwrap();
                let mut memory = vec![0; table.shape[0] * format.row_bytes()];
                format.fill(&checkpoint, table, &mut memory).unwrap();
                if let RowFormat::Quantized { code, .. } = format {
                    codes.push(code);
                }

                let rows = Tensor::from_slice(&memory).view([table.shape[0] as i64, -1]);
                let got = tensors::to_f32(&RowDecoder::new(format, Device::Cpu).unwrap().decode(&rows).unwrap()).unwrap();
                let want = checkpoint.weight(table).unwrap().to_f32();
                let is_close = |(got, want): (&f32, &f32)| (got - want).abs() <= 1e-6 * want.abs();
                assert!(got.len() == want.len() && got.iter().zip(&want).all(is_close), "{:?}", checkpoint.path());
            }
        }
        assert!([Code::Fp8, Code::Int4, Code::Fp4, Code::Nvfp4].iter().all(|code| codes.contains(code)));
    }
}
