//! Launches the CUDA kernels that do not touch the KV pool: sampling, norms, activations and expert matmuls. They run on LibTorch's stream, in call order.

#![allow(unsafe_code)]

mod fused;
mod latent;
mod logits;
mod route;

use cudarc::driver::{CudaFunction, LaunchConfig, PushKernelArg, sys};

pub use self::fused::{AddNorm, Addend, GateKind, GatedActivation};
pub use self::latent::{LatentNorm, LatentRope};
pub use self::logits::{EditRow, EditedRows};
pub use self::route::SoftplusRouter;
use super::compile::load_module;
use super::gpu::{GpuError, OnDevice, doing, open_context};
use super::stream::Compute;
use super::text::{SAMPLE_THREADS, THREADS, VECTOR_BYTES, ops_text};
use millrace_simd::element::Element;

/// Threads that compute one output of `expert_matvec`.
const WARP: usize = 32;

/// The kernels on one device.
pub struct Ops {
    element: Element,
    capability: (i32, i32),
    stream: Compute,
    fused: fused::Functions,
    latent: latent::Functions,
    logits: logits::Functions,
    sample: CudaFunction,
    expert_matvec: CudaFunction,
    route_softplus: CudaFunction,
}

/// How one row of logits is sampled.
#[derive(Clone, Copy, Debug)]
pub struct SampleRow {
    /// Its index in the logits.
    pub row: u32,
    /// With `position`, the key of the random numbers.
    pub seed: u64,
    /// Of the token that is sampled.
    pub position: u32,
    /// 0 is greedy.
    pub temperature: f32,
    /// 0 keeps all.
    pub top_k: u32,
    /// 1 keeps all.
    pub top_p: f32,
}

impl SampleRow {
    /// Length of [`Self::words`].
    pub const WORDS: usize = 8;

    /// A row that is sampled greedily.
    #[must_use]
    pub fn greedy(row: u32, seed: u64, position: u32) -> Self {
        Self { row, seed, position, temperature: 0.0, top_k: 0, top_p: 1.0 }
    }

    /// The row as the kernel reads it.
    #[must_use]
    pub fn words(&self) -> [u32; Self::WORDS] {
        let Self { row, seed, position, temperature, top_k, top_p } = *self;
        [seed as u32, (seed >> 32) as u32, row, position, top_k, temperature.to_bits(), top_p.to_bits(), 0]
    }
}

/// Rows that are each multiplied by one expert's matrix. Activations and weights are of the element type of [`Ops`], as bytes.
#[derive(Clone, Copy, Debug)]
pub struct ExpertMatvec {
    /// `[rows, inputs]`.
    pub x: OnDevice<u8>,
    /// `[rows]`: indices into `weights`.
    pub experts: OnDevice<i64>,
    /// `[experts, outputs, inputs]`.
    pub weights: OnDevice<u8>,
    /// `[rows, outputs]`.
    pub out: OnDevice<u8>,
    /// Rows of `x`.
    pub rows: usize,
    /// A multiple of 16 bytes.
    pub inputs: usize,
    /// Rows of one expert's matrix.
    pub outputs: usize,
}

impl ExpertMatvec {
    /// `shape` is `[rows, inputs, outputs]`.
    #[must_use]
    pub fn new(x: OnDevice<u8>, experts: OnDevice<i64>, weights: OnDevice<u8>, out: OnDevice<u8>, shape: [usize; 3]) -> Self {
        let [rows, inputs, outputs] = shape;
        Self { x, experts, weights, out, rows, inputs, outputs }
    }
}

impl Ops {
    /// Compiles the kernels for device `ordinal`, in the context that LibTorch has there.
    ///
    /// # Errors
    /// [`GpuError`]: no driver, no NVRTC, no such device, or int8.
    pub fn open(ordinal: usize, element: Element) -> Result<Self, GpuError> {
        let context = open_context(ordinal)?;
        let capability = doing("asking for the compute capability", context.compute_capability())?;
        let module = load_module(&context, &ops_text(element).ok_or(GpuError::Element)?)?;
        let function = |name| doing("finding a kernel", module.load_function(name));
        let (sample, expert_matvec) = (function("sample")?, function("expert_matvec")?);
        let fused = fused::Functions {
            add_norm: function("add_norm")?,
            gated_activation: function("gated_activation")?,
            sinkhorn: function("sinkhorn")?,
            stream_weights: function("stream_weights")?,
        };
        let latent = latent::Functions { split: function("latent_split")?, rotate: function("latent_rotate")? };
        let logits = logits::Functions { edit_logits: function("edit_logits")?, top_logprobs: function("top_logprobs")? };
        let route_softplus = function("route_softplus")?;
        Ok(Self {
            element,
            capability,
            stream: Compute::of(&context),
            fused,
            latent,
            logits,
            sample,
            expert_matvec,
            route_softplus,
        })
    }

    /// The device's compute capability, major and minor.
    #[must_use]
    pub fn capability(&self) -> (i32, i32) {
        self.capability
    }

    /// Samples `count` rows of `logits`, which have `vocab` numbers each. `rows` holds their [`SampleRow::words`]. `out`, `[count, 2]`,
    /// gets each token and the bits of its log probability; the token is `u32::MAX` if a logit is NaN or the largest is not finite.
    ///
    /// # Errors
    /// [`GpuError`] when sizes do not fit or the driver refuses.
    pub fn sample(
        &self,
        (logits, vocab): (OnDevice<f32>, usize),
        (rows, count): (OnDevice<u32>, usize),
        out: OnDevice<u32>,
    ) -> Result<(), GpuError> {
        let logits = logits.at_least("logits", (count * vocab).max(1))?;
        let rows = rows.at_least("sampling parameters", count * SampleRow::WORDS)?;
        let (out, vocab) = (out.at_least("numbers for sampled tokens", 2 * count)?, vocab as u32);
        let mut launch = self.stream.launch_builder(&self.sample);
        launch.arg(&logits).arg(&vocab).arg(&rows).arg(&out);
        // SAFETY: the arguments are those of `sample` in sample.cu; the lengths are checked, and the engine names rows of these logits.
        doing("sample", unsafe { launch.launch(config(count, SAMPLE_THREADS)) }).map(drop)
    }

    /// Multiplies each row by its expert's matrix.
    ///
    /// # Errors
    /// As [`Ops::sample`].
    pub fn expert_matvec(&self, matvec: &ExpertMatvec) -> Result<(), GpuError> {
        let ExpertMatvec { rows, inputs, outputs, .. } = *matvec;
        let row_bytes = self.element.vector_bytes(inputs);
        if !row_bytes.is_multiple_of(VECTOR_BYTES) {
            let expected = row_bytes.next_multiple_of(VECTOR_BYTES);
            return Err(GpuError::Shape { what: "bytes of an expert's input", got: row_bytes, expected });
        }
        let x = matvec.x.at_least("bytes of the experts' inputs", rows * row_bytes)?;
        let experts = matvec.experts.at_least("expert indices", rows)?;
        let weights = matvec.weights.at_least("bytes of the experts' weights", outputs * row_bytes)?;
        let out = matvec.out.at_least("bytes for the experts' outputs", self.element.vector_bytes(rows * outputs))?;
        let grid = config((rows * outputs).div_ceil(THREADS / WARP), THREADS);
        let [rows, inputs, outputs] = [rows, inputs, outputs].map(|side| side as u32);
        let mut launch = self.stream.launch_builder(&self.expert_matvec);
        launch.arg(&x).arg(&experts).arg(&weights).arg(&rows).arg(&inputs).arg(&outputs).arg(&out);
        // SAFETY: the arguments are those of `expert_matvec` in expert_matvec.cu; the lengths are checked, and the indices come from a
        // sort over the experts of these weights.
        doing("expert_matvec", unsafe { launch.launch(grid) }).map(drop)
    }

    /// Waits for the stream and copies straight into `to`, where LibTorch would fill a tensor of its own first.
    ///
    /// # Errors
    /// As [`Ops::sample`].
    pub fn download<T: bytemuck::Pod>(&self, from: OnDevice<T>, to: &mut [T]) -> Result<(), GpuError> {
        let from = from.at_least("numbers to download", to.len())?;
        doing("choosing the device", self.stream.context().bind_to_thread())?;
        // SAFETY: both sides are long enough, any bytes are a `T`, and the copy is complete after the wait below.
        let copy = unsafe { sys::cuMemcpyDtoHAsync_v2(to.as_mut_ptr().cast(), from, size_of_val(to), self.stream.cu_stream()) };
        doing("downloading", copy.result().and(self.stream.synchronize()))
    }
}

fn config(blocks: usize, threads: usize) -> LaunchConfig {
    LaunchConfig { grid_dim: (blocks as u32, 1, 1), block_dim: (threads as u32, 1, 1), shared_mem_bytes: 0 }
}
