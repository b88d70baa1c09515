//! vLLM's top k of rows that differ in length, for an indexer's scores (`top_k_per_row_prefill` in its `sampler.cu`).
//!
//! It checks no argument, and reads only the scores in a row's range. Its sibling for decodes takes the same time for rows of under
//! 200,000 scores, and needs scratch memory above that.

use std::path::Path;
use std::sync::OnceLock;

use millrace_c10d::operator::Argument::{Int, Tensor as T};
use millrace_c10d::operator::{Operator, open_operators};
use tch::Tensor;

use super::{DENSE_LIBRARY, Kernels};
use crate::ModelError;
use crate::fast_paths::FastPath;

const PER_ROW: &str =
    "(Tensor logits, Tensor rowStarts, Tensor rowEnds, Tensor indices, int numRows, int stride0, int stride1, int topK) -> ()";

/// The fast path `sparse-top-k`.
pub(in crate::cuda) struct TopK(Operator);

impl Kernels for TopK {
    const PATH: FastPath = FastPath::SparseTopK;

    fn opened() -> &'static OnceLock<Result<Self, String>> {
        static OPENED: OnceLock<Result<TopK, String>> = OnceLock::new();
        &OPENED
    }

    fn open(folder: &Path, _: i32) -> Result<Self, String> {
        open_operators(&folder.join(DENSE_LIBRARY))?;
        Operator::find("_C::top_k_per_row_prefill", PER_ROW).map(Self)
    }
}

impl TopK {
    /// The kernel keeps a row's result in shared memory beside 17 KiB of its own, and does not ask for more than 48 KiB.
    pub(in crate::cuda) const MAX: i64 = 4096;

    /// Fills `best`, `[rows, k]` in i32, with the indices of the largest `scores`, `[rows, width]` in f32, in no order. A shorter
    /// row ends in -1. `ranges` is `[2, rows]` in i32: zeros, then the length of each row. All three are contiguous.
    pub(in crate::cuda) fn choose(&self, scores: &Tensor, ranges: &Tensor, best: &Tensor) -> Result<(), ModelError> {
        let (rows, width) = scores.size2()?;
        let [] = self.0.call(&[
            ("logits", T(scores)),
            ("rowStarts", T(&ranges.f_select(0, 0)?)),
            ("rowEnds", T(&ranges.f_select(0, 1)?)),
            ("indices", T(best)),
            ("numRows", Int(rows)),
            ("stride0", Int(width)),
            ("stride1", Int(1)),
            ("topK", Int(best.size()[1])),
        ])?;
        Ok(())
    }
}
