//! Reads the slice of a weight that one rank holds, in the type that the file has.
//!
//! Only the slice's rows are read. A cut by columns goes through all rows, a few megabytes at a time.

use std::ops::Range;

use millrace_ggml::GgmlType;

use super::{Order, Slot, Weights, transposed};
use crate::spec::{Axis, Cut, Values, Weight};
use crate::{Checkpoint, CheckpointError, QuantizedMatrix, TensorView};

/// How much of a file is resident at a time while columns are taken from it.
const RESIDENT_BYTES: usize = 8 << 20;

/// Gives rows a type with smaller blocks, or returns them as they are.
type Reblock<'f> = &'f dyn for<'a> Fn(TensorView<'a>) -> TensorView<'a>;

impl Checkpoint {
    /// A weight of a spec: [`Self::tensor`], or the slice of it that [`Weight::cut`] names. A slice through blocks of quantised numbers
    /// is dequantised.
    pub fn weight(&self, weight: &Weight) -> Result<TensorView<'_>, CheckpointError> {
        self.weight_reblocked(weight, &|rows| rows)
    }

    /// As [`Self::weight`], but rows whose blocks the slice goes through are first handed to `reblock`, which may give them smaller ones.
    pub fn weight_reblocked(&self, weight: &Weight, reblock: Reblock<'_>) -> Result<TensorView<'_>, CheckpointError> {
        let numbers = match weight.values {
            Values::Stored => return self.stored_weight(weight, reblock),
            Values::Scaled(factor) => {
                self.stored_weight(weight, reblock)?.to_f32().into_iter().map(|x| x * f32::from_bits(factor)).collect()
            }
            Values::Below(end) => {
                let numbers = self.stored_weight(weight, reblock)?.to_f32();
                if let Some(wrong) = numbers.iter().find(|x| !(0.0..end as f32).contains(*x) || x.fract() != 0.0) {
                    let reason = format!("holds {wrong}, which is not an index below {end}");
                    return Err(CheckpointError::malformed(self.path(), format!("tensor {}", weight.name), reason));
                }
                numbers
            }
            Values::Constant(number) => vec![f32::from_bits(number); weight.elements()],
        };
        let bytes: Vec<u8> = numbers.into_iter().flat_map(f32::to_le_bytes).collect();
        Ok(TensorView { dtype: GgmlType::F32, shape: weight.shape.clone(), bytes: bytes.into() })
    }

    fn stored_weight(&self, weight: &Weight, reblock: Reblock<'_>) -> Result<TensorView<'_>, CheckpointError> {
        if let Some(joined) = self.joined(&weight.name, weight.cut.as_ref())? {
            return Ok(joined);
        }
        let (Some(cut), Some(slot)) = (&weight.cut, self.weights.slots.get(&weight.name)) else { return self.tensor(&weight.name) };
        match self.quantized_weight(weight)? {
            Some(matrix) => {
                Ok(TensorView { dtype: GgmlType::F32, shape: weight.shape.clone(), bytes: matrix.to_f32_bytes().into() })
            }
            None => self.weights.slice(slot, cut, reblock).map_or_else(|| self.tensor(&weight.name), Ok),
        }
    }

    /// As [`Self::quantized`], for the slice that [`Weight::cut`] names.
    pub fn quantized_weight(&self, weight: &Weight) -> Result<Option<QuantizedMatrix>, CheckpointError> {
        let (Some(cut), Some(slot)) = (&weight.cut, self.weights.slots.get(&weight.name)) else {
            return self.quantized(&weight.name);
        };
        if cut.axis == Axis::Columns {
            return Ok(self.quantized(&weight.name)?.map(|matrix| matrix.select_columns(&cut.ranges)));
        }
        let parts = cut.ranges.iter().filter_map(|rows| self.weights.quantized_at(&slot.rows(rows)));
        Ok(parts.collect::<Result<Vec<_>, _>>()?.into_iter().reduce(QuantizedMatrix::followed_by))
    }

    /// As [`Self::quantized_bytes`], for that slice.
    pub fn quantized_weight_bytes(&self, weight: &Weight) -> Option<usize> {
        if let Some(bytes) = self.weights.codebook_bytes(weight) {
            return Some(bytes);
        }
        let (layout, columns) = (self.weights.first_slot(&weight.name)?.quantized.as_ref()?, *weight.shape.last()?);
        Some(weight.elements() / columns * layout.row_bytes(columns))
    }
}

impl Weights {
    /// `None` if the tensor has a type that is not read.
    fn slice(&self, slot: &Slot, cut: &Cut, reblock: Reblock<'_>) -> Option<TensorView<'_>> {
        if let (Order::TransposedHalf { second }, &[rows, columns]) = (slot.order, &slot.shape[..]) {
            let both = Slot { shape: vec![2 * rows, columns], order: Order::Transposed, ..slot.clone() };
            let first = if second { rows } else { 0 };
            let own = |range: &Range<usize>| first + range.start..first + range.end;
            return match cut.axis {
                Axis::Rows => self.slice(&both, &Cut { axis: Axis::Rows, ranges: cut.ranges.iter().map(own).collect() }, reblock),
                Axis::Columns => Some(self::columns(&self.view_at(slot)?, cut)),
            };
        }
        if let (Order::Transposed, &[rows, columns]) = (slot.order, &slot.shape[..]) {
            let stored = Slot { shape: vec![columns, rows], order: Order::Canonical, ..slot.clone() };
            let axis = if cut.axis == Axis::Rows { Axis::Columns } else { Axis::Rows };
            let TensorView { dtype, shape, bytes } = self.slice(&stored, &Cut { axis, ranges: cut.ranges.clone() }, reblock)?;
            return Some(TensorView {
                dtype,
                shape: vec![shape[1], shape[0]],
                bytes: transposed(&bytes, shape[1], shape[0]).into(),
            });
        }
        let read = |rows: &Range<usize>| self.view_at(&slot.rows(rows));
        if cut.axis == Axis::Rows {
            return if let [rows] = &cut.ranges[..] { read(rows) } else { stacked(cut.count(), cut.ranges.iter().map(read)) };
        }
        let columns_of = |rows: Range<usize>| {
            let rows = read(&rows)?;
            Some(columns(&if cut.splits_blocks(rows.dtype.block().0) { reblock(rows) } else { rows }, cut))
        };
        let (count, step) = (slot.shape[0], (RESIDENT_BYTES / slot.row_bytes()).max(1));
        stacked(count, (0..count).step_by(step).map(|first| columns_of(first..count.min(first + step))))
    }
}

impl Slot {
    fn row_bytes(&self) -> usize {
        self.range.len() / self.shape[0]
    }

    /// Some rows as a tensor of their own. Where rows lie as rotary pairs, they must be whole heads.
    pub(crate) fn rows(&self, rows: &Range<usize>) -> Self {
        let at = |row: usize| self.range.start + row * self.row_bytes();
        let order = match self.order {
            Order::Paired { heads, turned } => Order::Paired { heads: heads * rows.len() / self.shape[0], turned },
            order => order,
        };
        Self { range: at(rows.start)..at(rows.end), shape: [&[rows.len()], &self.shape[1..]].concat(), order, ..self.clone() }
    }
}

/// Tensors of one type that have `rows` rows together, as one.
fn stacked<'a>(rows: usize, mut parts: impl Iterator<Item = Option<TensorView<'a>>>) -> Option<TensorView<'static>> {
    let TensorView { dtype, mut shape, bytes: first } = parts.next()??;
    let mut bytes = Vec::with_capacity(first.len() / shape[0] * rows);
    bytes.extend_from_slice(&first);
    drop(first);
    for part in parts {
        bytes.extend_from_slice(&part?.bytes);
    }
    shape[0] = rows;
    Some(TensorView { dtype, shape, bytes: bytes.into() })
}

/// The columns of a matrix that `cut` names.
fn columns(matrix: &TensorView<'_>, cut: &Cut) -> TensorView<'static> {
    let (numbers, size) = matrix.dtype.block();
    if cut.splits_blocks(numbers) {
        return columns(&matrix.dequantized(), cut);
    }
    let (rows, at) = (matrix.shape[0], |column: usize| column / numbers * size);
    let mut bytes = Vec::with_capacity(rows * at(cut.count()));
    for row in matrix.bytes.chunks_exact(at(matrix.shape[1])) {
        cut.ranges.iter().for_each(|range| bytes.extend_from_slice(&row[at(range.start)..at(range.end)]));
    }
    TensorView { dtype: matrix.dtype, shape: vec![rows, cut.count()], bytes: bytes.into() }
}
