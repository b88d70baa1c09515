//! The text of the kernels of sparse attention.

use crate::cuda::text::common;
use millrace_simd::element::Element;

/// Kernels that are compiled together. `is_aligned` is the macro `ALIGNED` of `tiles.cuh`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::cuda) enum Module {
    Entries,
    Scores { dim: usize, is_aligned: bool },
    Attention { key_dim: usize, value_dim: usize, is_aligned: bool },
}

impl Module {
    pub(super) fn kernels(self) -> &'static [&'static str] {
        match self {
            Self::Entries => &["sparse_finish", "sparse_pool", "sparse_pages"],
            Self::Scores { .. } => &["index_scores"],
            Self::Attention { .. } => &["sparse_attend", "sparse_merge"],
        }
    }

    /// As NVRTC takes it. `None` for int8.
    pub(in crate::cuda) fn text(self, element: Element, is_fp8: bool) -> Option<String> {
        const TILES: &str = include_str!("../../../cuda/tiles.cuh");
        let (mut numbers, own) = match self {
            Self::Entries => (Vec::new(), ["", include_str!("../../../cuda/entries.cu")]),
            Self::Scores { dim, is_aligned } => {
                (vec![("INDEX_DIM", dim), ("ALIGNED", is_aligned.into())], [TILES, include_str!("../../../cuda/index_scores.cu")])
            }
            Self::Attention { key_dim, value_dim, is_aligned } => (
                vec![("KEY_DIM", key_dim), ("VALUE_DIM", value_dim), ("ALIGNED", is_aligned.into())],
                [TILES, include_str!("../../../cuda/sparse_attention.cu")],
            ),
        };
        let mut text = common(element)?;
        numbers.push(("ELEMENT_BYTES", element.vector_bytes(1)));
        numbers.extend(is_fp8.then_some(("FP8_CELLS", 1)));
        for (name, number) in numbers {
            text += &format!("#define {name} {number}\n");
        }
        Some(text + include_str!("../../../cuda/fp8.cuh") + include_str!("../../../cuda/entries.cuh") + &own.concat())
    }
}
