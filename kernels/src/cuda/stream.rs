//! The stream that kernels are launched on: the default one, which LibTorch computes on, or our own while a thread captures a CUDA graph.
//! CUDA cannot capture the default stream.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::ops::Deref;
use std::sync::Arc;

use cudarc::driver::{CudaContext, CudaStream};
use parking_lot::Mutex;

use super::gpu::{GpuError, doing, open_context};

thread_local! {
    static CAPTURING: Cell<Option<&'static Arc<CudaStream>>> = const { Cell::new(None) };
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
        CAPTURING.get().unwrap_or(&self.0)
    }
}

/// While this lives, its thread launches all kernels on the device's capture stream.
pub struct CaptureStream {
    stream: &'static Arc<CudaStream>,
    _this_thread: PhantomData<*const ()>,
}

impl CaptureStream {
    /// Switches this thread to the capture stream of device `ordinal`.
    ///
    /// # Errors
    /// [`GpuError`] when there is no such device, or the driver refuses.
    pub fn enter(ordinal: usize) -> Result<Self, GpuError> {
        // Never destroyed, because LibTorch's allocator and cuBLAS workspaces remember streams.
        static STREAMS: Mutex<BTreeMap<usize, &'static Arc<CudaStream>>> = Mutex::new(BTreeMap::new());
        let mut streams = STREAMS.lock();
        let stream = match streams.get(&ordinal) {
            Some(stream) => *stream,
            None => Box::leak(Box::new(doing("making a stream", open_context(ordinal)?.new_stream())?)),
        };
        streams.insert(ordinal, stream);
        CAPTURING.set(Some(stream));
        Ok(Self { stream, _this_thread: PhantomData })
    }

    /// The `cudaStream_t`, which is valid for as long as the process lives.
    #[must_use]
    pub fn handle(&self) -> usize {
        self.stream.cu_stream() as usize
    }
}

impl Drop for CaptureStream {
    fn drop(&mut self) {
        CAPTURING.set(None);
    }
}
