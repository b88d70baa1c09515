//! The stream that kernels are launched on: the default one, or one of our own while a thread runs a step or captures a CUDA graph.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::ops::Deref;
use std::sync::Arc;

use cudarc::driver::{CudaContext, CudaStream};
use parking_lot::Mutex;

use super::gpu::{GpuError, doing, open_context};

thread_local! {
    static CURRENT: Cell<Option<&'static Arc<CudaStream>>> = const { Cell::new(None) };
}

/// Dereferences to the stream that this thread computes on.
pub(super) struct Compute(Arc<CudaStream>);

impl Compute {
    pub(super) fn of(context: &Arc<CudaContext>) -> Self {
        Self(context.default_stream())
    }
}

impl Deref for Compute {
    type Target = Arc<CudaStream>;

    fn deref(&self) -> &Self::Target {
        CURRENT.get().unwrap_or(&self.0)
    }
}

/// A device has one stream for each. None of them waits for the default stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StreamUse {
    /// The engine's steps, graph launches included.
    Steps,
    /// Graph capture. A capture that fails may leave its stream unusable.
    Capture,
}

/// While this lives, its thread launches all kernels on a stream of our own. These nest.
pub struct OwnStream {
    stream: &'static Arc<CudaStream>,
    outer: Option<&'static Arc<CudaStream>>,
    _this_thread: PhantomData<*const ()>,
}

impl OwnStream {
    /// Switches this thread to a stream of device `ordinal`.
    ///
    /// # Errors
    /// [`GpuError`] when there is no such device, or the driver refuses.
    pub fn enter(ordinal: usize, purpose: StreamUse) -> Result<Self, GpuError> {
        // Never destroyed, because LibTorch's allocator and cuBLAS workspaces remember streams.
        static STREAMS: Mutex<BTreeMap<(usize, StreamUse), &'static Arc<CudaStream>>> = Mutex::new(BTreeMap::new());
        let mut streams = STREAMS.lock();
        let stream = match streams.get(&(ordinal, purpose)) {
            Some(stream) => *stream,
            None => Box::leak(Box::new(doing("making a stream", open_context(ordinal)?.new_stream())?)),
        };
        streams.insert((ordinal, purpose), stream);
        Ok(Self { stream, outer: CURRENT.replace(Some(stream)), _this_thread: PhantomData })
    }

    /// Waits for device `ordinal`'s default stream, so that our own may read what that has written.
    ///
    /// # Errors
    /// As [`Self::enter`].
    pub fn wait_for_default(ordinal: usize) -> Result<(), GpuError> {
        doing("waiting for the device", open_context(ordinal)?.default_stream().synchronize())
    }

    /// The `cudaStream_t`, which is valid for as long as the process lives.
    #[must_use]
    pub fn handle(&self) -> usize {
        self.stream.cu_stream() as usize
    }
}

impl Drop for OwnStream {
    fn drop(&mut self) {
        CURRENT.set(self.outer);
    }
}
