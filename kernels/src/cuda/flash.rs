//! Calls LibTorch's `_flash_attention_forward`, which `tch` does not bind, through LibTorch's stable C interface
//! (`torch/csrc/inductor/aoti_torch/generated/c_shim_cuda.h`). Unlike `scaled_dot_product_attention`, it aligns the causal diagonal with
//! the last key and takes a sliding window. Symbols are looked up at run time, so a LibTorch without CUDA still loads.

#![allow(unsafe_code)]

use std::ffi::c_void;
use std::ptr::{from_ref, null, null_mut};

use libloading::os::unix::Library;

/// `AtenTensorHandle`: a pointer to an `at::Tensor`.
type Handle = *mut c_void;

/// An optional argument is a pointer that may be null. Every function returns 0 on success.
type Forward = unsafe extern "C" fn(
    query: Handle,
    key: Handle,
    value: Handle,
    cum_seq_q: *const Handle,
    cum_seq_k: *const Handle,
    max_q: i64,
    max_k: i64,
    dropout_p: f64,
    is_causal: i32,
    return_debug_mask: i32,
    scale: *const f64,
    window_size_left: *const i64,
    window_size_right: *const i64,
    seqused_k: *const Handle,
    alibi_slopes: *const Handle,
    output: *mut Handle,
    softmax_logsumexp: *mut Handle,
    rng_state: *mut Handle,
    unused: *mut Handle,
    debug_attn_mask: *mut Handle,
) -> i32;

/// The address of an `at::Tensor`. Whoever makes one keeps the tensor alive, and unshared if it is an output, until the call returns.
#[derive(Clone, Copy, Debug)]
pub struct TorchTensor(Handle);

impl TorchTensor {
    /// From what `tch::Tensor::as_ptr` gives.
    #[must_use]
    pub fn new<T>(tensor: *const T) -> Self {
        Self(tensor.cast_mut().cast())
    }
}

/// Causal attention of the last tokens of one sequence, or of [several](Self::packed). Only the last dimension of each input must be contiguous.
#[derive(Clone, Copy, Debug)]
pub struct FlashCall {
    /// `[1, tokens, heads, head_dim]`.
    pub queries: TorchTensor,
    /// `[1, context, kv_heads, head_dim]`; the last key belongs to the last query.
    pub keys: TorchTensor,
    /// As `keys`.
    pub values: TorchTensor,
    /// Of `queries`.
    pub tokens: i64,
    /// Of `keys`.
    pub context: i64,
    /// Multiplies the scores.
    pub scale: f64,
    /// Positions that a token sees, its own included.
    pub window: Option<usize>,
    /// Is replaced by the result, shaped as `queries`.
    pub out: TorchTensor,
    /// Is replaced by the logarithm of each softmax's denominator: `[1, heads, tokens]` in f32.
    pub log_sum_exp: TorchTensor,
    /// For sequences that lie one after another, in i32: the index of each one's first query and then their number, the same for keys,
    /// and how many of its keys each one uses. No tensor has the first dimension then, and `tokens` and `context` are the most of one.
    pub packed: Option<[TorchTensor; 3]>,
}

impl FlashCall {
    /// A call without a window.
    #[must_use]
    pub fn new(
        [queries, keys, values]: [TorchTensor; 3],
        [tokens, context]: [i64; 2],
        scale: f64,
        [out, log_sum_exp]: [TorchTensor; 2],
    ) -> Self {
        Self { queries, keys, values, tokens, context, scale, window: None, out, log_sum_exp, packed: None }
    }
}

/// The operator threw an exception. The C interface does not return its text.
#[derive(Debug, thiserror::Error)]
#[error("flash attention failed; LibTorch wrote the cause to standard error")]
pub struct FlashError;

/// The operator.
#[derive(Clone, Copy, Debug)]
pub struct Flash {
    forward: Forward,
    assign: unsafe extern "C" fn(from: Handle, to: Handle) -> i32,
    delete: unsafe extern "C" fn(Handle) -> i32,
}

impl Flash {
    /// The operator for a device type, such as `cuda`, if a library in this process exports it.
    #[must_use]
    pub fn find(device_type: &str) -> Option<Self> {
        let (process, name) = (Library::this(), format!("aoti_torch_{device_type}__flash_attention_forward"));
        // SAFETY: the types are those of LibTorch's headers, whose C interface never changes a signature. LibTorch is never unloaded.
        unsafe {
            Some(Self {
                forward: *process.get(name.as_bytes()).ok()?,
                assign: *process.get(b"aoti_torch_assign_tensors").ok()?,
                delete: *process.get(b"aoti_torch_delete_tensor_object").ok()?,
            })
        }
    }

    /// Launches the operator on LibTorch's current stream.
    ///
    /// # Errors
    /// [`FlashError`] for inputs that it does not take, or when the device is out of memory.
    pub fn attend(&self, call: &FlashCall) -> Result<(), FlashError> {
        // The operator counts the positions to the left and right of a token, in 32 bits. A window that covers the context is none.
        let window = call.window.filter(|&window| window < call.context as usize).map(|window| [window as i64 - 1, 0]);
        let [left, right] = window.as_ref().map_or([null(); 2], |sides| sides.each_ref().map(from_ref));
        let [query_starts, key_starts, contexts] =
            call.packed.as_ref().map_or([null(); 3], |packed| packed.each_ref().map(|tensor| from_ref(&tensor.0)));
        let mut results: [Handle; 5] = [null_mut(); 5];
        let [output, log_sum_exp, rng_state, unused, debug_mask] = &mut results;
        // SAFETY: the tensors live (`TorchTensor`), and the operator checks their shapes. Each result is a new handle that we own.
        let succeeded = unsafe {
            let status = (self.forward)(
                call.queries.0,
                call.keys.0,
                call.values.0,
                query_starts,
                key_starts,
                call.tokens,
                call.context,
                0.0,
                1,
                0,
                &raw const call.scale,
                left,
                right,
                contexts,
                null(),
                output,
                log_sum_exp,
                rng_state,
                unused,
                debug_mask,
            );
            status == 0 && (self.assign)(*output, call.out.0) == 0 && (self.assign)(*log_sum_exp, call.log_sum_exp.0) == 0
        };
        for result in results.into_iter().filter(|result| !result.is_null()) {
            // SAFETY: the handle is ours, and not used again.
            unsafe { (self.delete)(result) };
        }
        if succeeded { Ok(()) } else { Err(FlashError) }
    }
}
