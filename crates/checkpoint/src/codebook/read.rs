//! Hands an engine the weights of a type with a codebook, or a rank's slice of them, and says what they take in memory.

use std::collections::BTreeSet;

use bytesize::ByteSize;
use millrace_ggml::GgmlType;

use super::{CodebookMatrix, kept_row_bytes, mxfp4_matrix};
use crate::spec::{Axis, Cut, Weight};
use crate::weights::{Slot, Weights};
use crate::{Checkpoint, CheckpointError, QuantizedMatrix};

/// A [`QuantizedMatrix`] numbers the groups of a row in 16 bits.
const MXFP4_COLUMNS_MAX: usize = super::RUN << 16;

impl Checkpoint {
    /// The blocks of a matrix that a GGUF file stores as IQ4 or in 1 to 3 bits, or of the slice that [`Weight::cut`] names. `None` for
    /// any other weight, and for a slice through blocks: [`Self::weight`] gives that dequantised.
    pub fn codebook_weight(&self, weight: &Weight) -> Option<CodebookMatrix> {
        let (slot, codebook) = self.weights.kept_codebook(weight).filter(|(_, codebook)| *codebook != GgmlType::MXFP4)?;
        let bytes = match &weight.cut {
            None => self.weights.ordered_bytes(slot).to_vec(),
            Some(Cut { axis: Axis::Rows, ranges }) => {
                ranges.iter().map(|rows| self.weights.ordered_bytes(&slot.rows(rows)).to_vec()).collect::<Vec<_>>().concat()
            }
            Some(Cut { axis: Axis::Columns, ranges }) => {
                let (weights, block_bytes) = codebook.block();
                let at = |column: usize| column / weights * block_bytes;
                let whole = self.weights.ordered_bytes(slot);
                let rows = whole.chunks_exact(at(slot.shape[1]));
                rows.flat_map(|row| ranges.iter().map(move |own| &row[at(own.start)..at(own.end)])).collect::<Vec<_>>().concat()
            }
        };
        Some(CodebookMatrix::new(codebook, [weight.shape[0], weight.shape[1]], bytes))
    }

    /// A line for the log, if the file has types that take more memory than they do there.
    pub fn repacking_note(&self) -> Option<String> {
        let (mut kinds, mut stored_bytes, mut kept_bytes) = (BTreeSet::new(), 0, 0);
        let spec = self.spec();
        for weight in spec.weights() {
            if let Some((slot, codebook)) = self.weights.kept_codebook(weight).filter(|(_, codebook)| codebook.is_low_bit()) {
                kinds.insert(format!("{codebook:?}"));
                stored_bytes += slot.range.len() as u64;
                kept_bytes += (weight.shape[0] * kept_row_bytes(codebook, weight.shape[1])) as u64;
            }
        }
        if kinds.is_empty() {
            return None;
        }

        Some(format!(
            "the {} tensors are repacked without loss into 5.25 bits per weight: they take {} of memory, and {} in the file",
            Vec::from_iter(kinds).join(", "),
            ByteSize(kept_bytes),
            ByteSize(stored_bytes)
        ))
    }
}

impl Weights {
    /// The memory of a weight, or of its slice, that stays in a codebook type.
    pub(crate) fn codebook_bytes(&self, weight: &Weight) -> Option<usize> {
        let (_, codebook) = self.kept_codebook(weight)?;
        Some(weight.shape[0] * kept_row_bytes(codebook, weight.shape[1]))
    }

    /// The matrix at `slot`, if that is MXFP4.
    pub(crate) fn mxfp4_at(&self, slot: &Slot) -> Option<Result<QuantizedMatrix, CheckpointError>> {
        let (Some(GgmlType::MXFP4), &[rows, columns @ ..=MXFP4_COLUMNS_MAX]) = (slot.codebook(), &slot.shape[..]) else {
            return None;
        };
        let matrix = mxfp4_matrix([rows, columns], &self.ordered_bytes(slot));
        if matrix.scales.iter().all(|scale| scale.is_finite()) {
            return Some(Ok(matrix));
        }
        Some(Err(CheckpointError::malformed(self.files[slot.file].path(), "an MXFP4 tensor", "holds a scale that is not finite")))
    }

    /// The place and the type of a matrix that an engine can keep quantised. A slice of MXFP4 may go through blocks.
    fn kept_codebook(&self, weight: &Weight) -> Option<(&Slot, GgmlType)> {
        let slot = self.slot(&weight.name).filter(|slot| slot.shape.len() == 2)?;
        let codebook = slot.codebook()?;
        let splits_blocks = weight.cut.as_ref().is_some_and(|cut| cut.splits_blocks(codebook.block().0));
        (codebook == GgmlType::MXFP4 || !splits_blocks).then_some((slot, codebook))
    }
}
