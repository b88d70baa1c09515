//! The decoder for CUDA devices: weights, activations and the KV pool are LibTorch's tensors on one device.
//!
//! It follows the same description as `decoder` does for the processor, and keeps the same promise: the KV of a layer stands in the node's cells
//! before the layer is reported. `pool` keeps the device's cells in step with the host's, `plan` says what a step reads and writes, `layer` and `attention`
//! compute, `weights` loads. All but the CUDA kernels also runs on LibTorch's processor device, with a reference set of kernels
//! (`reference`), which is how it is tested on a machine without a device.

mod attention;
mod decoder;
mod delta;
mod experts;
mod layer;
#[cfg(test)]
mod mocks;
mod plan;
mod pool;
mod reference;
mod sample;
mod slot_map;
mod spills;
mod weights;

use crate::ModelError;
use crate::compute::Weights;
use crate::engine::Settings;

pub(crate) use attention::flash;
pub(crate) use decoder::Cuda;
pub(crate) use pool::Pool;
pub(crate) use weights::Loader;

/// What a device does not do is refused, not ignored.
pub(crate) fn refuse(settings: &Settings) -> Result<(), ModelError> {
    let compute = &settings.compute;
    compute.check(settings.dtype)?;
    if compute.cached_as(settings.dtype) != settings.dtype.into() {
        return Err(ModelError::OnlyOnProcessors("KV of another type than the activations"));
    }
    if compute.batch_invariant {
        return Err(ModelError::OnlyOnProcessors("batch-invariant steps"));
    }
    match compute.weights {
        Weights::Kept | Weights::Bf16 => Ok(()),
        Weights::Q8_0 => Err(ModelError::OnlyOnProcessors("weights in q8_0")),
    }
}
