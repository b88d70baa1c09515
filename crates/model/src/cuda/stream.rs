//! The CUDA stream of the engine's steps.
//!
//! Weights, adapters and images are computed on the default stream, by other threads, and a step does not queue behind them. Each of
//! those waits for its own work before a step uses it, and each pass waits for its own, so no event orders the two streams.

use millrace_c10d::graph::CurrentStream;
use millrace_kernels::cuda::{OwnStream, StreamUse};
use tch::{Device, TchError};

use crate::ModelError;
use crate::fast_paths::FastPaths;

/// The GPU whose steps have a stream of our own. The plain path, without our kernels, stays on the default one.
#[derive(Clone, Copy)]
pub(crate) struct StepStream(Option<usize>);

/// While this lives, LibTorch's operators and our kernels run on one stream of our own.
pub(crate) struct OnStream {
    _operators: CurrentStream,
    _kernels: OwnStream,
}

impl StepStream {
    pub(crate) fn of(device: Device, paths: FastPaths) -> Self {
        Self(paths.kernels_on(device).filter(|_| device.is_cuda()))
    }

    pub(crate) fn enter(self) -> Result<Option<OnStream>, ModelError> {
        self.0.map(|ordinal| OnStream::enter(ordinal, StreamUse::Steps)).transpose()
    }

    /// Call once the weights are loaded.
    pub(super) fn wait_for_weights(self) -> Result<(), ModelError> {
        Ok(self.0.map_or(Ok(()), OwnStream::wait_for_default)?)
    }
}

impl OnStream {
    pub(super) fn enter(ordinal: usize, purpose: StreamUse) -> Result<Self, ModelError> {
        let kernels = OwnStream::enter(ordinal, purpose)?;
        let operators = CurrentStream::enter(kernels.handle(), ordinal).map_err(|error| TchError::Torch(error.to_string()))?;
        Ok(Self { _operators: operators, _kernels: kernels })
    }
}
