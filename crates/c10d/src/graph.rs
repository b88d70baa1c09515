//! LibTorch's CUDA graphs (`at::cuda::CUDAGraph`) and current stream, which `tch` does not bind. They need LibTorch's CUDA half to be open.

use std::ffi::{CStr, c_char, c_void};
use std::marker::PhantomData;
use std::ptr::null_mut;

use crate::Handle;

// See cpp/graph.cpp. None of these lets an exception out.
unsafe extern "C" {
    fn millrace_graph_error() -> *const c_char;
    fn millrace_stream_enter(stream: *mut c_void, device: i8, outer: &mut Stream) -> bool;
    fn millrace_stream_leave(outer: &Stream);
    fn millrace_graph_begin(device: i8, sibling: Handle, out: &mut Handle) -> bool;
    fn millrace_graph_end(graph: Handle) -> bool;
    fn millrace_graph_replay(graph: Handle) -> bool;
    fn millrace_graph_close(graph: Handle);
}

/// CUDA or LibTorch refused a capture or a replay.
#[derive(Debug, thiserror::Error)]
#[error("CUDA graph: {0}")]
pub struct GraphError(String);

/// `Stream` of cpp/graph.cpp.
#[derive(Default)]
#[repr(C)]
struct Stream([i64; 2]);

/// While this lives, LibTorch's operations on its thread run on another stream. These nest.
pub struct CurrentStream {
    outer: Stream,
    _this_thread: PhantomData<*const ()>,
}

/// A capture under way. Until it ends, LibTorch's operations on this thread are recorded and not run.
pub struct Capture(Handle);

/// Recorded launches, with the memory of the tensors that were made meanwhile. The caller keeps all other tensors that they use.
pub struct Graph(Handle);

// SAFETY: a captured graph belongs to no thread.
unsafe impl Send for Graph {}

impl CurrentStream {
    /// Switches to `stream`, a `cudaStream_t` of `device` that is never destroyed.
    ///
    /// # Errors
    /// LibTorch's CUDA half is not open.
    pub fn enter(stream: usize, device: usize) -> Result<Self, GraphError> {
        let mut outer = Stream::default();
        // SAFETY: only CUDA looks at the stream.
        checked(unsafe { millrace_stream_enter(stream as *mut c_void, device as i8, &mut outer) })?;
        Ok(Self { outer, _this_thread: PhantomData })
    }
}

impl Drop for CurrentStream {
    fn drop(&mut self) {
        // SAFETY: LibTorch gave this stream, on this thread.
        unsafe { millrace_stream_leave(&self.outer) }
    }
}

impl Capture {
    /// Starts to capture the [`CurrentStream`] of `device`, which must stay so until the capture ends. A graph shares its memory with
    /// `sibling`, so the two must not run at once.
    ///
    /// # Errors
    /// LibTorch's CUDA half is not open, or the stream cannot be captured, as the default one cannot.
    pub fn begin(device: usize, sibling: Option<&Graph>) -> Result<Self, GraphError> {
        let (sibling, mut handle) = (sibling.map_or(null_mut(), |graph| graph.0), null_mut());
        // SAFETY: the sibling lives.
        checked(unsafe { millrace_graph_begin(device as i8, sibling, &mut handle) })?;
        Ok(Self(handle))
    }

    /// Ends the capture.
    ///
    /// # Errors
    /// Something that cannot be captured was called meanwhile, such as a blocking copy.
    pub fn end(self) -> Result<Graph, GraphError> {
        end(std::mem::ManuallyDrop::new(self).0)
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        drop(end(self.0));
    }
}

impl Graph {
    /// Launches it on LibTorch's current stream.
    ///
    /// # Errors
    /// The device has failed.
    pub fn replay(&self) -> Result<(), GraphError> {
        // SAFETY: the handle is ours, and its capture has ended.
        checked(unsafe { millrace_graph_replay(self.0) })
    }
}

impl Drop for Graph {
    fn drop(&mut self) {
        // SAFETY: the handle is ours, and not used again.
        unsafe { millrace_graph_close(self.0) }
    }
}

fn end(handle: Handle) -> Result<Graph, GraphError> {
    // SAFETY: the handle is that of a `Capture`, which cannot leave its thread and ends once.
    checked(unsafe { millrace_graph_end(handle) }).map(|()| Graph(handle))
}

fn checked(succeeded: bool) -> Result<(), GraphError> {
    // SAFETY: the text is this thread's, and stays until its next call.
    succeeded.then_some(()).ok_or_else(|| GraphError(unsafe { CStr::from_ptr(millrace_graph_error()) }.to_string_lossy().into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_the_cuda_half_a_capture_fails_and_names_what_is_missing() {
        let error = Capture::begin(0, None).err().unwrap().to_string();
        assert!(error.contains("this LibTorch has no") && error.contains("set_device"), "{error}");
    }
}
