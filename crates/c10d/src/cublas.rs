//! cuBLAS's batched GEMM with the addresses of its matrices on the device. LibTorch has only the strided form.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::ptr::null_mut;

use tch::{Device, Kind, TchError, Tensor};

unsafe extern "C" {
    fn dlsym(library: *mut c_void, name: *const c_char) -> *mut c_void;
}

// From `cublas_api.h` and `library_types.h`.
const OP_N: c_int = 0;
const OP_T: c_int = 1;
const R_32F: c_int = 0;
const R_16BF: c_int = 14;
const COMPUTE_32F: c_int = 68;
const GEMM_DEFAULT: c_int = -1;
/// cuBLAS cannot see the addresses, and assumes this of them.
const ALIGN_BYTES: i64 = 16;

type Pointer = *mut c_void;
#[rustfmt::skip]
type GemmBatchedEx = unsafe extern "C" fn(
    Pointer, c_int, c_int, c_int, c_int, c_int, &f32, Pointer, c_int, c_int, Pointer, c_int, c_int, &f32, Pointer, c_int, c_int, c_int,
    c_int, c_int,
) -> c_int;

/// The cuBLAS that LibTorch has loaded. The other functions are of LibTorch's stable C interface.
#[derive(Clone, Copy, Debug)]
pub struct Cublas {
    gemm: GemmBatchedEx,
    handle: unsafe extern "C" fn(&mut Pointer) -> i32,
    enter_device: unsafe extern "C" fn(i32, &mut Pointer) -> i32,
    leave_device: unsafe extern "C" fn(Pointer) -> i32,
}

/// What each matmul of a batch multiplies. Indices out of range are clamped.
#[derive(Debug)]
pub struct Batch {
    /// `[batch]` in i64: its matrix.
    pub matrices: Tensor,
    /// `[batch]` in i64: its first row.
    pub firsts: Tensor,
    /// The rows of each.
    pub rows: i64,
}

impl Batch {
    /// See the fields.
    #[must_use]
    pub fn new(matrices: Tensor, firsts: Tensor, rows: i64) -> Self {
        Self { matrices, firsts, rows }
    }
}

impl Cublas {
    /// `None` if the process lacks one of the functions.
    #[must_use]
    pub fn find() -> Option<Self> {
        // SAFETY: the fields have the types that cuBLAS's and LibTorch's headers give these functions.
        unsafe {
            Some(Self {
                gemm: function(c"cublasGemmBatchedEx")?,
                handle: function(c"torch_get_current_cuda_blas_handle")?,
                enter_device: function(c"aoti_torch_create_cuda_guard")?,
                leave_device: function(c"aoti_torch_delete_cuda_guard")?,
            })
        }
    }

    /// `x W^T` for each matmul of `batch`, one after another: `[batch * rows, outputs]`. `x` is `[all rows, inputs]` and `weights` is
    /// `[matrices, outputs, inputs]`, both in bf16 or f32. It runs on LibTorch's current stream.
    ///
    /// # Errors
    /// The tensors do not fit together or are not aligned to 16 bytes, or cuBLAS refuses.
    pub fn batched_gemm(&self, x: &Tensor, weights: &Tensor, batch: &Batch) -> Result<Tensor, TchError> {
        let (x, weights, count) = (x.f_contiguous()?, weights.f_contiguous()?, batch.matrices.size1()?);
        let ((all_rows, inputs), (matrices, outputs, columns)) = (x.size2()?, weights.size3()?);
        let is_index = |list: &Tensor| list.size() == [count] && list.kind() == Kind::Int64 && list.device() == x.device();
        let is_alike = (columns, weights.kind(), weights.device()) == (inputs, x.kind(), x.device());
        if !(is_alike
            && matrices > 0
            && (1..=all_rows).contains(&batch.rows)
            && is_index(&batch.matrices)
            && is_index(&batch.firsts))
        {
            return Err(refused("its tensors do not fit together"));
        }
        let kind = match x.kind() {
            Kind::BFloat16 => R_16BF,
            Kind::Float => R_32F,
            _ => return Err(refused("it takes bf16 and f32")),
        };
        let out = Tensor::f_empty([count, batch.rows, outputs], (x.kind(), x.device()))?;
        let lists = [
            addresses(&weights, &batch.matrices.f_clamp(0, matrices - 1)?)?,
            addresses(&x, &batch.firsts.f_clamp(0, all_rows - batch.rows)?)?,
            addresses(&out, &Tensor::f_arange(count, (Kind::Int64, x.device()))?)?,
        ];
        let [a, b, c] = lists.each_ref().map(Tensor::data_ptr);
        let [m, n, k, count] = [outputs, batch.rows, inputs, count].map(|side| c_int::try_from(side).unwrap_or(-1));
        // SAFETY: the lists are on the device, and have `count` addresses of matrices of these sides. LibTorch's allocator reuses their
        // memory only in stream order. cuBLAS counts in columns, so it computes `W x^T`.
        self.on_device(x.device(), |handle| unsafe {
            (self.gemm)(
                handle,
                OP_T,
                OP_N,
                m,
                n,
                k,
                &1.0,
                a,
                kind,
                k,
                b,
                kind,
                k,
                &0.0,
                c,
                kind,
                m,
                count,
                COMPUTE_32F,
                GEMM_DEFAULT,
            )
        })?;
        out.f_flatten(0, 1)
    }

    /// Calls cuBLAS with LibTorch's handle for this thread and device. The tests' mock driver has the CPU's tensors.
    fn on_device(&self, device: Device, call: impl FnOnce(Pointer) -> c_int) -> Result<(), TchError> {
        let (ordinal, mut guard, mut handle) =
            (if let Device::Cuda(ordinal) = device { ordinal } else { 0 }, null_mut(), null_mut());
        // SAFETY: each function writes one pointer or fails, and the guard is deleted once.
        let status = unsafe {
            if (self.enter_device)(ordinal as i32, &mut guard) != 0 {
                return Err(refused("its device cannot be chosen"));
            }
            let status = ((self.handle)(&mut handle) == 0).then(|| call(handle));
            (self.leave_device)(guard);
            status
        };
        match status {
            Some(0) => Ok(()),
            Some(status) => Err(refused(&format!("cuBLAS returned {status}"))),
            None => Err(refused("LibTorch has no cuBLAS handle")),
        }
    }
}

/// # Safety
/// `F` must be the type of a pointer to the function of that name.
unsafe fn function<F>(name: &CStr) -> Option<F> {
    // SAFETY: a null handle is `RTLD_DEFAULT`, and the name is a C string.
    unsafe {
        let address = dlsym(null_mut(), name.as_ptr());
        (!address.is_null()).then(|| std::mem::transmute_copy(&address))
    }
}

/// Where these entries of a contiguous tensor's first side begin.
fn addresses(all: &Tensor, indices: &Tensor) -> Result<Tensor, TchError> {
    let (first, bytes) = (all.data_ptr() as i64, all.size()[1..].iter().product::<i64>() * all.kind().elt_size_in_bytes() as i64);
    if first % ALIGN_BYTES != 0 || bytes % ALIGN_BYTES != 0 {
        return Err(refused("a matrix is not aligned"));
    }
    indices.f_mul_scalar(bytes)?.f_add_scalar_(first)?.f_contiguous()
}

fn refused(reason: &str) -> TchError {
    TchError::Torch(format!("a batched GEMM failed: {reason}"))
}
