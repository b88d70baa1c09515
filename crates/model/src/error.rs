//! What can go wrong in the computing of a model.

use millrace_checkpoint::CheckpointError;
use millrace_kernels::SlabError;
use millrace_kernels::cuda::GpuError;
use millrace_simd::attention::AttentionError;
use millrace_simd::matrix::MatrixError;
use millrace_types::engine::EngineError;

use crate::device::DeviceError;

/// Of an error's text that goes to the coordinators.
const SUMMARY_CHARS_MAX: usize = 300;

/// Why a model could not be loaded or a step not be computed.
#[derive(Debug, thiserror::Error)]
pub enum ModelError {
    /// The model file lacks a tensor or is unsound.
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    /// The KV memory cannot be made.
    #[error(transparent)]
    Slab(#[from] SlabError),
    /// Blocks of so many tokens, which is no power of two.
    #[error("block_tokens {0} does not fit the KV layout")]
    BlockTokens(u16),
    /// LibTorch refused.
    #[error("LibTorch: {0}")]
    Torch(#[from] tch::TchError),
    /// Weights that are not a matrix.
    #[error(transparent)]
    Matrix(#[from] MatrixError),
    /// The attention kernel refused.
    #[error(transparent)]
    Attention(#[from] AttentionError),
    /// A buffer and a tensor shape do not belong together.
    #[error("{got} numbers for a tensor of {shape:?}")]
    Numbers {
        /// Numbers given.
        got: usize,
        /// Sides of the tensor.
        shape: Vec<i64>,
    },
    /// The device cannot be used.
    #[error(transparent)]
    Device(#[from] DeviceError),
    /// A device refused.
    #[error("CUDA: {0}")]
    Gpu(#[from] GpuError),
    /// Something that only processors do.
    #[error("a CUDA device does not do {0}; --device cpu does")]
    OnlyOnProcessors(&'static str),
    /// Sparse attention runs in LibTorch's operators.
    #[error("--batch-invariant is not available for a model with sparse attention")]
    SparseNotInvariant,
    /// Products in f32 take weights as they are.
    #[error("with --dtype f32 weights are kept as the file has them; --weights bf16 and q8_0 are for --dtype bf16")]
    ExactWeights,
    /// A measurement, a check of the device or a capture failed.
    #[error("{0}")]
    Bench(String),
    /// A row of the step cannot be computed as asked.
    #[error("row {row}: {what}")]
    Row {
        /// Its index in the step.
        row: usize,
        /// What is wrong.
        what: String,
    },
}

impl ModelError {
    /// An error that is only its text.
    pub(crate) fn other(text: String) -> Self {
        Self::Bench(text)
    }

    /// The start of its first line. LibTorch's errors go on with a backtrace.
    pub(crate) fn summary(&self) -> String {
        self.to_string().lines().next().unwrap_or_default().chars().take(SUMMARY_CHARS_MAX).collect()
    }
}

impl From<ModelError> for EngineError {
    fn from(error: ModelError) -> Self {
        Self(error.to_string())
    }
}
