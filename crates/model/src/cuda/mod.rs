//! The CUDA backend: weights, activations and the KV pool are LibTorch's tensors on one device.
//!
//! `pool` keeps the device's pages in step with the host's, `plan` says what a step reads and writes, `layer` and `attention` compute, and
//! `weights` loads. All but the CUDA kernels also runs on LibTorch's CPU device, with a reference set of kernels (`reference`), which is how
//! it is tested on a machine without a GPU.

mod attention;
mod backend;
mod chunks;
mod delta;
mod embed;
mod experts;
mod graphs;
mod heads;
mod latent;
mod layer;
mod layer_inputs;
mod lora;
mod mamba;
#[cfg(test)]
pub(crate) mod mocks;
mod padded;
mod paged;
mod plan;
mod pool;
mod recurrent;
mod reference;
mod residual;
mod rope;
mod sample;
mod short_conv;
mod slot_map;
mod sparse;
mod spills;
mod stream;
mod vllm;
mod weights;

use crate::{ModelError, Settings};
use millrace_options::Weights;

pub(crate) use backend::{Cuda, CudaSetup, LargeSteps, Reference};
#[cfg(test)]
pub(crate) use experts::{route, scores};
pub(crate) use padded::padded_rows;
pub(crate) use pool::{check_copies, device_memory};
pub(crate) use sparse::{FinishSteps, LayerKernels, NormTensors, SparseKernels, Target};
pub(crate) use stream::StepStream;
pub(crate) use vllm::{available, missing_kernels};
pub(crate) use weights::Loader;

/// Rows of the largest pass that a graph replays.
pub(crate) const PADDED_ROWS_MAX: usize = padded::ROWS_MAX;

/// What a device does not do is refused, not ignored.
pub(crate) fn refuse(settings: &Settings) -> Result<(), ModelError> {
    let compute = &settings.compute;
    compute.check(settings.dtype)?;
    if compute.batch_invariant {
        return Err(ModelError::OnlyOnProcessors("batch-invariant steps"));
    }
    match compute.weights {
        Weights::Kept | Weights::Bf16 => Ok(()),
        Weights::Q8_0 => Err(ModelError::OnlyOnProcessors("weights in q8_0")),
    }
}
