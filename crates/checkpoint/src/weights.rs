//! The tensors of a model, wherever they lie: a table from canonical names to places in mapped files.
//!
//! Both readers fill the table; this module checks it against the configuration, hands out views, and digests the bytes.

mod pieces;
mod slice;

use crate::mapping::MappedFile;
use crate::quantized::{Layout, QuantizedMatrix};
use crate::spec::Weight;
use crate::{CheckpointError, TensorBytes, TensorView};
use millrace_ggml::GgmlType;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

/// How much of a file is resident at a time for its digest.
const DIGESTED_BYTES: usize = 8 << 20;
/// The digest of less is not worth a file.
const REMEMBERED_BYTES_MIN: usize = 16 << 20;
pub(crate) const DIGEST_CONTEXT: &str = "millrace 2026 weights v1";

/// Where one tensor lies.
#[derive(Clone)]
pub(crate) struct Slot {
    /// Index into the files.
    pub(crate) file: usize,
    /// Its bytes in that file.
    pub(crate) range: Range<usize>,
    /// `Err`: the file's name of a type that is not read, which matters only where the tensor is needed.
    pub(crate) dtype: Result<GgmlType, String>,
    pub(crate) shape: Vec<usize>,
    /// In which order its numbers lie.
    pub(crate) order: Order,
    /// Set where several tensors make up a quantised weight. `dtype` and `range` then describe it as if it were dequantised.
    pub(crate) quantized: Option<Arc<Layout>>,
}

impl Slot {
    /// Whether its bytes are GGUF's quantised blocks.
    fn has_blocks(&self) -> bool {
        self.dtype.as_ref().is_ok_and(|dtype| dtype.block().0 > 1)
    }

    /// Its type, if that has a codebook. A view gives such a tensor as F32.
    pub(crate) fn codebook(&self) -> Option<GgmlType> {
        self.dtype.as_ref().ok().copied().filter(|dtype| dtype.has_codebook())
    }
}

/// In which order a tensor's numbers lie in the file. `Slot::shape` is the canonical one in any case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    /// The canonical one.
    Canonical,
    /// `[in, out]` in place of `[out, in]`: GPT-2's Conv1D.
    Transposed,
    /// The first or the second half of the rows of a tensor that lies as [`Self::Transposed`].
    TransposedHalf { second: bool },
    /// The last `turned` rows of each of `heads` heads lie as rotary pairs (GGUF's Llama, DeepSeek) and not as rotary halves.
    Paired { heads: usize, turned: usize },
    /// A norm's weights, stored less one (Gemma, Qwen3.5).
    ZeroCentred,
    /// `x` is stored as `-exp(x)`: GGUF's `A_log`.
    NegatedExp,
    /// Signed integers of 4 or 8 bytes, which are read as f32.
    Integers { bytes: usize },
}

/// The files of a model's weights and what is in them.
#[derive(Default)]
pub(crate) struct Weights {
    pub(crate) files: Vec<MappedFile>,
    slots: BTreeMap<String, Slot>,
    /// The weights that are stored as several tensors: the names of those, by their place.
    pieces: BTreeMap<String, BTreeMap<usize, String>>,
    /// The part of each file that the digest covers.
    pub(crate) digested: Vec<Range<usize>>,
    /// An embedding model without its untied LM head. The spec has the embedding in its place.
    pub(crate) lacks_head: bool,
}

impl Weights {
    /// Adds a tensor; a name that is there already is an error.
    pub(crate) fn insert(&mut self, file: &Path, name: String, slot: Slot) -> Result<(), CheckpointError> {
        if let Some((whole, place)) = crate::names::piece_of(&name) {
            self.pieces.entry(whole).or_default().insert(place, name.clone());
        }
        match self.slots.entry(name) {
            Entry::Occupied(taken) => Err(CheckpointError::malformed(file, format!("tensor {}", taken.key()), "is there twice")),
            Entry::Vacant(free) => {
                free.insert(slot);
                Ok(())
            }
        }
    }

    /// Whether every weight of a spec is there with its shape, in a type that is read. Extra tensors are left alone.
    pub(crate) fn check(&self, file: &Path, weights: Vec<&Weight>) -> Result<(), CheckpointError> {
        for weight in weights {
            self.check_pieces(file, weight)?;
            self.check_tensors(file, &self.pieces_of(weight))?;
        }
        Ok(())
    }

    fn check_tensors(&self, file: &Path, tensors: &[Weight]) -> Result<(), CheckpointError> {
        for Weight { name, shape, .. } in tensors {
            let (tensor, expected) = (name.clone(), shape.clone());
            let Some(slot) = self.slots.get(&tensor) else {
                if let Some(reason) = crate::fine_tunes::explain_missing_tensor(&tensor, self.names()) {
                    return Err(CheckpointError::malformed(file, "tensor names", reason));
                }
                return Err(CheckpointError::MissingTensor { file: file.into(), tensor, expected });
            };
            let file = self.files[slot.file].path().into();
            if let Err(found) = &slot.dtype {
                return Err(CheckpointError::TensorType { file, tensor, found: found.clone() });
            }
            if slot.shape != expected {
                return Err(CheckpointError::TensorShape { file, tensor, found: slot.shape.clone(), expected });
            }
        }
        Ok(())
    }

    /// The quantised weight of that canonical name.
    pub(crate) fn quantized(&self, name: &str) -> Option<Result<QuantizedMatrix, CheckpointError>> {
        self.quantized_at(self.slots.get(name)?)
    }

    fn quantized_at(&self, slot: &Slot) -> Option<Result<QuantizedMatrix, CheckpointError>> {
        if slot.codebook().is_some() {
            return self.mxfp4_at(slot);
        }
        let ordered = |matrix: QuantizedMatrix| match slot.order {
            Order::Paired { heads, turned } if heads > 0 && matrix.rows.is_multiple_of(heads) && matrix.rows / heads >= turned => {
                matrix.select_rows(&rows_in_halves(&(0..matrix.rows).collect::<Vec<_>>(), matrix.rows, heads, turned))
            }
            _ => matrix,
        };
        Some(slot.quantized.as_ref()?.read(&self.files, &slot.range).map(ordered))
    }

    /// How a quantised weight, or its first piece, is stored.
    pub(crate) fn layout(&self, name: &str) -> Option<&Layout> {
        self.first_slot(name)?.quantized.as_deref()
    }

    pub(crate) fn quantized_bytes(&self, name: &str) -> Option<usize> {
        let slot = self.slots.get(name)?;
        let of_codebook = || self.codebook_bytes(&Weight::replicated(name.into(), &slot.shape));
        slot.quantized.as_ref().map(|layout| layout.bytes(&slot.range)).or_else(of_codebook)
    }

    pub(crate) fn slot(&self, name: &str) -> Option<&Slot> {
        self.slots.get(name)
    }

    /// The tensor of that canonical name, unless it is one for [`Self::quantized`].
    pub(crate) fn view(&self, name: &str) -> Option<TensorView<'_>> {
        self.view_at(self.slots.get(name).filter(|slot| slot.quantized.is_none())?)
    }

    fn view_at(&self, slot: &Slot) -> Option<TensorView<'_>> {
        let dtype = *slot.dtype.as_ref().ok()?;
        if let (Order::Transposed, true, &[rows, columns]) = (slot.order, slot.has_blocks(), &slot.shape[..]) {
            let stored = self.view_at(&Slot { shape: vec![columns, rows], order: Order::Canonical, ..slot.clone() })?;
            let floats: Vec<u8> = stored.to_f32().into_iter().flat_map(f32::to_le_bytes).collect();
            let bytes = transposed(&floats, rows, columns).into();
            return Some(TensorView { dtype: GgmlType::F32, shape: slot.shape.clone(), bytes });
        }
        let mut stored = TensorView { dtype, shape: slot.shape.clone(), bytes: self.ordered_bytes(slot) };
        if dtype.has_codebook() {
            stored = stored.dequantized();
        }
        if let Order::ZeroCentred | Order::NegatedExp = slot.order {
            let number = |x: f32| if slot.order == Order::ZeroCentred { 1.0 + x } else { (-x).ln() };
            let bytes: Vec<u8> = stored.to_f32().into_iter().flat_map(|x| number(x).to_le_bytes()).collect();
            return Some(TensorView { dtype: GgmlType::F32, shape: stored.shape, bytes: bytes.into() });
        }
        Some(stored)
    }

    /// A tensor's bytes with its rows in the canonical order.
    pub(crate) fn ordered_bytes(&self, slot: &Slot) -> TensorBytes<'_> {
        let raw = self.files[slot.file].lend(slot.range.clone());
        match (slot.order, slot.shape.as_slice()) {
            (Order::Integers { bytes }, _) => {
                raw.chunks_exact(bytes).flat_map(|one| integer(one).to_le_bytes()).collect::<Vec<_>>().into()
            }
            (Order::Paired { heads, turned }, &[rows, _]) if heads > 0 && rows.is_multiple_of(heads) && rows / heads >= turned => {
                rows_in_halves(&raw, rows, heads, turned).into()
            }
            (Order::Transposed, &[rows, columns]) => transposed(&raw, rows, columns).into(),
            (Order::TransposedHalf { second }, &[rows, columns]) => {
                let halves = raw.chunks_exact((raw.len() / (2 * columns).max(1)).max(1)).skip(second.into()).step_by(2);
                transposed(&halves.collect::<Vec<_>>().concat(), rows, columns).into()
            }
            _ => raw,
        }
    }

    /// The numbers of a tensor of 32-bit or 64-bit integers.
    pub(crate) fn integers(&self, name: &str) -> Option<Vec<f32>> {
        let slot = self.slots.get(name)?;
        let (_, bytes) =
            [("I32", 4), ("I64", 8)].into_iter().find(|(kind, _)| slot.dtype.as_ref().is_err_and(|own| own == kind))?;
        Some(self.files[slot.file].lend(slot.range.clone()).chunks_exact(bytes).map(integer).collect())
    }

    /// The numbers of a tensor of 64-bit integers.
    pub(crate) fn longs(&self, name: &str) -> Option<Vec<i64>> {
        let slot = self.slots.get(name).filter(|slot| slot.dtype.as_ref().is_err_and(|own| own == "I64"))?;
        let bytes = self.files[slot.file].lend(slot.range.clone());
        Some(bytes.as_chunks().0.iter().map(|one| i64::from_le_bytes(*one)).collect())
    }

    pub(crate) fn dtype(&self, name: &str) -> Option<GgmlType> {
        let slot = self.first_slot(name)?;
        let is_joined = slot.has_blocks() && !self.slots.contains_key(name);
        // Both are given in f32.
        if is_joined || slot.codebook().is_some() { Some(GgmlType::F32) } else { slot.dtype.as_ref().ok().copied() }
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.slots.keys().map(String::as_str)
    }

    /// Digest of all weight bytes and what says how to read them. Reads every byte, unless an earlier start has
    /// read these very files.
    pub(crate) fn digest(&self) -> [u8; 32] {
        let is_large = self.digested.iter().map(Range::len).sum::<usize>() >= REMEMBERED_BYTES_MIN;
        let Some(stamps) = self.files.iter().map(MappedFile::stamp).collect::<Option<Vec<_>>>().filter(|_| is_large) else {
            return self.hash();
        };
        let key = format!("{DIGEST_CONTEXT} {stamps:?} {:?}", self.digested).into_bytes().into_iter().chain(self.settings());
        let Ok(digest) = millrace_files::cache::remembered("digests", &key.collect::<Vec<_>>(), || {
            Ok::<_, std::convert::Infallible>(self.hash().into())
        });
        digest.try_into().unwrap_or_else(|_| self.hash())
    }

    /// [`crate::hub::peers`] cuts the same input into pieces.
    fn hash(&self) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new_derive_key(DIGEST_CONTEXT);
        for (file, range) in self.files.iter().zip(&self.digested) {
            hasher.update(&(range.len() as u64).to_le_bytes());
            for start in range.clone().step_by(DIGESTED_BYTES) {
                hasher.update(&file.lend(start..range.end.min(start + DIGESTED_BYTES)));
            }
        }
        *hasher.update(&self.settings().collect::<Vec<_>>()).finalize().as_bytes()
    }

    /// The end of the digest's input: how the quantised weights are read.
    pub(crate) fn settings(&self) -> impl Iterator<Item = u8> {
        self.slots
            .values()
            .filter_map(|slot| slot.quantized.as_ref())
            .flat_map(|layout| layout.settings())
            .flat_map(u64::to_le_bytes)
    }
}

/// Undoes `LlamaModel.permute` of llama.cpp's converter, which turns a head's rotary halves into neighbouring pairs. Rows are moved
/// whole, so it works on quantised rows too.
pub(crate) fn rows_in_halves<T: Copy>(raw: &[T], rows: usize, heads: usize, turned: usize) -> Vec<T> {
    let (row_bytes, head_rows) = (raw.len() / rows, rows / heads);
    let plain = head_rows - turned;
    let mut out = Vec::with_capacity(raw.len());
    for head in raw.chunks_exact(head_rows * row_bytes) {
        out.extend_from_slice(&head[..plain * row_bytes]);
        for half in 0..2 {
            for pair in 0..turned / 2 {
                let from = (plain + 2 * pair + half) * row_bytes;
                out.extend_from_slice(&head[from..from + row_bytes]);
            }
        }
    }
    out
}

/// A signed little-endian integer of at most 8 bytes.
fn integer(bytes: &[u8]) -> f32 {
    let mut wide = [0; 8];
    wide[8 - bytes.len()..].copy_from_slice(bytes);
    (i64::from_le_bytes(wide) >> (64 - 8 * bytes.len())) as f32
}

/// `[columns, rows]` numbers of whole bytes as `[rows, columns]`.
fn transposed(raw: &[u8], rows: usize, columns: usize) -> Vec<u8> {
    let bytes = raw.len() / (rows * columns).max(1);
    let mut out = Vec::with_capacity(raw.len());
    for row in 0..rows {
        for column in 0..columns {
            let from = (column * rows + row) * bytes;
            out.extend_from_slice(&raw[from..from + bytes]);
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pairs_become_halves_head_by_head() {
        // Two heads of four rows, two bytes a row; rows of a head lie as pair 0 (first, second half), pair 1.
        let raw: Vec<u8> = (0..8).flat_map(|row| [row, row + 100]).collect();
        let rows: Vec<u8> = rows_in_halves(&raw, 8, 2, 4).chunks(2).map(|r| r[0]).collect();
        assert_eq!(rows, [0, 2, 1, 3, 4, 6, 5, 7]);
    }

    #[test]
    fn only_the_last_rows_of_a_head_are_turned() {
        let raw: Vec<u8> = (0..12).collect();
        assert_eq!(rows_in_halves(&raw, 12, 2, 4), [0, 1, 2, 4, 3, 5, 6, 7, 8, 10, 9, 11]);
    }

    #[test]
    fn a_transposed_weight() {
        assert_eq!(transposed(&[0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11], 3, 2), [0, 1, 6, 7, 2, 3, 8, 9, 4, 5, 10, 11]);
    }
}
