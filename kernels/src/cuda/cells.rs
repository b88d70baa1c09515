//! What the cells of a device's pool hold: numbers of the activations' type, or FP8.

use std::ops::Deref;

use millrace_simd::attention::DecodeShape;

/// The shape of attention, whose `element` is the type of activations, and how its keys and values are kept.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CellShape {
    attention: DecodeShape,
    fp8: bool,
}

impl CellShape {
    /// With `fp8`, a cell has one byte of E4M3 for each number. Kernels convert as they write and read.
    #[must_use]
    pub fn new(attention: DecodeShape, fp8: bool) -> Self {
        Self { attention, fp8 }
    }

    /// Whether cells are in FP8.
    #[must_use]
    pub fn is_fp8(&self) -> bool {
        self.fp8
    }

    /// Bytes of one cell.
    #[must_use]
    pub fn cell_bytes(&self) -> usize {
        self.attention.cell_bytes() / if self.fp8 { self.attention.element.vector_bytes(1) } else { 1 }
    }

    /// Bytes of one token's keys and values outside the pool, in the activations' type.
    #[must_use]
    pub fn dense_token_bytes(&self) -> usize {
        self.attention.cell_bytes() / self.attention.block_tokens
    }

    /// The kernels for such cells, as NVRTC takes them; none for int8.
    #[must_use]
    pub fn text(&self) -> Option<String> {
        let text = super::text::text(&self.attention)?;
        Some(if self.fp8 { format!("#define FP8_CELLS\n{text}") } else { text })
    }
}

impl From<DecodeShape> for CellShape {
    fn from(attention: DecodeShape) -> Self {
        Self::new(attention, false)
    }
}

impl Deref for CellShape {
    type Target = DecodeShape;

    fn deref(&self) -> &DecodeShape {
        &self.attention
    }
}
