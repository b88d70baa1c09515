//! Weights that files store as several tensors, rows after rows: the shards of an n-gram table, KDA's three convolutions, and the
//! heads of projections that GGUF's converter regroups.

use std::collections::BTreeMap;
use std::path::Path;

use millrace_ggml::GgmlType;

use super::{Slot, Weights};
use crate::spec::{Axis, Cut, Weight};
use crate::{Checkpoint, CheckpointError, TensorView};

impl Checkpoint {
    /// The tensors that hold a weight, rows after rows, so that a large one need not be joined in memory. Mostly that is the weight
    /// itself. It must not be cut by rows.
    pub fn pieces(&self, weight: &Weight) -> Vec<Weight> {
        self.weights.pieces_of(weight)
    }

    /// A whole matrix as consecutive slices of at most `rows_max` rows, each within one tensor.
    pub fn row_chunks(&self, weight: &Weight, rows_max: usize) -> impl Iterator<Item = Weight> + use<> {
        assert!(weight.cut.is_none(), "the weight is whole");
        self.pieces(weight).into_iter().flat_map(move |piece| {
            (0..piece.shape[0]).step_by(rows_max).map(move |first| {
                let rows = first..piece.shape[0].min(first + rows_max);
                let shape = vec![rows.len(), piece.shape[1]];
                Weight { shape, cut: Some(Cut { axis: Axis::Rows, ranges: vec![rows] }), ..piece.clone() }
            })
        })
    }

    /// A weight that is stored in pieces, or its `cut`, in f32. `None` for any other.
    pub(crate) fn joined(&self, name: &str, cut: Option<&Cut>) -> Result<Option<TensorView<'static>>, CheckpointError> {
        let Some(names) = self.weights.piece_names(name) else { return Ok(None) };
        let pieces = names.values().map(|name| self.tensor(name)).collect::<Result<Vec<_>, _>>()?;
        let numbers: Vec<f32> = pieces.iter().flat_map(TensorView::to_f32).collect();
        let mut shape = pieces[0].shape.clone();
        let row_len = shape.iter().skip(1).product::<usize>().max(1);
        shape.splice(..shape.len().min(1), [numbers.len() / row_len]);
        let own: Vec<&[f32]> = match cut {
            None => vec![&numbers],
            Some(Cut { axis: Axis::Rows, ranges }) => {
                ranges.iter().map(|rows| &numbers[rows.start * row_len..rows.end * row_len]).collect()
            }
            Some(Cut { axis: Axis::Columns, ranges }) => {
                numbers.chunks(row_len).flat_map(|row| ranges.iter().map(|columns| &row[columns.clone()])).collect()
            }
        };
        if let Some(cut) = cut {
            shape[usize::from(cut.axis == Axis::Columns)] = cut.count();
        }
        let bytes: Vec<u8> = own.into_iter().flatten().flat_map(|number| number.to_le_bytes()).collect();
        Ok(Some(TensorView { dtype: GgmlType::F32, shape, bytes: bytes.into() }))
    }
}

impl Weights {
    /// See [`Checkpoint::pieces`].
    pub(super) fn pieces_of(&self, weight: &Weight) -> Vec<Weight> {
        let Some(names) = self.piece_names(&weight.name).filter(|_| weight.is_stored()) else { return vec![weight.clone()] };
        let piece = |name: &String| {
            let rows = self.slots[name].shape.first().copied().unwrap_or(0);
            Weight { name: name.clone(), shape: [&[rows], &weight.shape[1..]].concat(), ..weight.clone() }
        };
        names.values().map(piece).collect()
    }

    /// Whether the pieces of a weight, if it has any, have all its rows.
    pub(super) fn check_pieces(&self, file: &Path, weight: &Weight) -> Result<(), CheckpointError> {
        let Some(names) = self.piece_names(&weight.name) else { return Ok(()) };
        let rows = names.values().filter_map(|name| self.slots[name].shape.first()).fold(0, |sum, rows| rows.saturating_add(sum));
        if rows == weight.shape[0] && names.keys().copied().eq(0..names.len()) {
            return Ok(());
        }
        let reason = format!("needs {} rows in consecutive pieces, and its {} have {rows}", weight.shape[0], names.len());
        Err(CheckpointError::malformed(file, format!("tensor {}", weight.name), reason))
    }

    /// That of a tensor, or of the first piece of a weight.
    pub(super) fn first_slot(&self, name: &str) -> Option<&Slot> {
        self.slots.get(name).or_else(|| self.slots.get(self.pieces.get(name)?.values().next()?))
    }

    /// A whole tensor of that name goes before pieces.
    fn piece_names(&self, name: &str) -> Option<&BTreeMap<usize, String>> {
        self.pieces.get(name).filter(|_| !self.slots.contains_key(name))
    }
}
