//! Launches the fused kernels between matmuls: the residual add with the next norm, the activation of a gated MLP, and the
//! normalisation of hyper-connections.

#![allow(unsafe_code)]

use cudarc::driver::{CudaFunction, PushKernelArg};

use super::{Ops, WARP, config};
use crate::cuda::gpu::{GpuError, OnDevice, doing};
use crate::cuda::text::THREADS;

/// Elements of a token that a thread of `add_norm` takes, unless a block would exceed [`NORM_THREADS_MAX`].
const NORM_ELEMENTS: usize = 8;
const NORM_THREADS_MAX: usize = 512;
/// Elements that a thread of `gated_activation` takes.
const ACTIVATION_ELEMENTS: usize = 4;

pub(super) struct Functions {
    pub(super) add_norm: CudaFunction,
    pub(super) gated_activation: CudaFunction,
    pub(super) sinkhorn: CudaFunction,
    pub(super) stream_weights: CudaFunction,
}

/// What is added to the hidden states, `[tokens, width]`.
#[derive(Clone, Copy, Debug)]
pub enum Addend {
    /// In the element type of [`Ops`], as bytes.
    Elements(OnDevice<u8>),
    /// In f32.
    Floats(OnDevice<f32>),
}

/// `hidden = (hidden + added_norm(added)) * scale`, then `normed = norm(hidden)`.
#[derive(Clone, Copy, Debug)]
pub struct AddNorm {
    /// `[tokens, width]`.
    pub hidden: OnDevice<f32>,
    /// Tokens and width.
    pub shape: [usize; 2],
    /// `None` adds nothing.
    pub added: Option<Addend>,
    /// The weight and epsilon of an RMS norm of `added`.
    pub added_norm: Option<(OnDevice<f32>, f32)>,
    /// One number.
    pub scale: Option<OnDevice<f32>>,
    /// The weight and epsilon of the norm.
    pub norm: (OnDevice<f32>, f32),
    /// Makes it a LayerNorm. Otherwise it is an RMS norm.
    pub bias: Option<OnDevice<f32>>,
    /// `[tokens, width]` in the element type of [`Ops`], as bytes.
    pub normed: OnDevice<u8>,
    /// Also takes the result, in f32.
    pub normed_f32: Option<OnDevice<f32>>,
}

impl AddNorm {
    /// An RMS norm that adds nothing.
    #[must_use]
    pub fn new(hidden: OnDevice<f32>, shape: [usize; 2], norm: (OnDevice<f32>, f32), normed: OnDevice<u8>) -> Self {
        Self { hidden, shape, added: None, added_norm: None, scale: None, norm, bias: None, normed, normed_f32: None }
    }
}

/// The formula of a gated MLP.
#[derive(Clone, Copy, Debug)]
pub enum GateKind {
    /// `silu(gate) * up`.
    Silu,
    /// `gelu(gate) * up`, by the tanh formula.
    Gelu,
    /// `gate * sigmoid(alpha * gate) * (up + 1)`, after clamping.
    Clamped {
        /// Slope of the sigmoid.
        alpha: f32,
        /// Bounds `gate` from above, and `up` from both sides.
        limit: f32,
    },
    /// `silu(gate) * up`, after the same clamping.
    ClampedSilu {
        /// Bounds `gate` from above, and `up` from both sides.
        limit: f32,
    },
    /// `relu(up)^2`, without a gate.
    Relu2,
}

/// The activation of a gated MLP. Both tensors are of the element type of [`Ops`], as bytes.
#[derive(Clone, Copy, Debug)]
pub struct GatedActivation {
    /// The formula.
    pub kind: GateKind,
    /// `[tokens, 2 * width]`, or `[tokens, width]` without a gate.
    pub both: OnDevice<u8>,
    /// Gates and other inputs alternate. Otherwise the gates come first.
    pub interleaved: bool,
    /// `[tokens, width]`.
    pub out: OnDevice<u8>,
    /// Tokens and width.
    pub shape: [usize; 2],
}

impl GatedActivation {
    /// With the gates first.
    #[must_use]
    pub fn new(kind: GateKind, both: OnDevice<u8>, out: OnDevice<u8>, shape: [usize; 2]) -> Self {
        Self { kind, both, interleaved: false, out, shape }
    }
}

impl Ops {
    /// Adds to the hidden states and norms them, in one launch.
    ///
    /// # Errors
    /// As [`Ops::sample`].
    pub fn add_norm(&self, call: &AddNorm) -> Result<(), GpuError> {
        let [tokens, width] = call.shape;
        let (all, bytes) = (tokens * width, self.element.vector_bytes(tokens * width));
        let optional = |what, floats: Option<OnDevice<f32>>, len| floats.map_or(Ok(0), |floats| floats.at_least(what, len));
        let (added, added_f32) = match call.added {
            None => (0, 0),
            Some(Addend::Elements(added)) => (added.at_least("bytes to add", bytes)?, 0),
            Some(Addend::Floats(added)) => (0, added.at_least("numbers to add", all)?),
        };
        let (added_weight, added_eps) = call.added.and(call.added_norm).unzip();
        let (added_weight, added_eps) = (optional("weights of a norm", added_weight, width)?, added_eps.unwrap_or(0.0));
        let (weight, bias) = (call.norm.0.at_least("weights of a norm", width)?, optional("biases of a norm", call.bias, width)?);
        let (hidden, normed) = (call.hidden.at_least("hidden states", all)?, call.normed.at_least("bytes for a norm", bytes)?);
        let normed_f32 = optional("numbers for a norm", call.normed_f32, all)?;
        let scale = optional("numbers for a scale", call.scale, 1)?;
        let (threads, width) = (width.div_ceil(NORM_ELEMENTS).next_multiple_of(WARP).min(NORM_THREADS_MAX), width as u32);
        let mut launch = self.stream.launch_builder(&self.fused.add_norm);
        launch.arg(&hidden).arg(&width).arg(&added).arg(&added_f32).arg(&added_weight).arg(&added_eps);
        launch.arg(&weight).arg(&bias).arg(&call.norm.1).arg(&normed).arg(&normed_f32).arg(&scale);
        // SAFETY: the arguments are those of `add_norm` in add_norm.cu, and the lengths are checked.
        doing("add_norm", unsafe { launch.launch(config(tokens, threads)) }).map(drop)
    }

    /// Computes the activation in one launch.
    ///
    /// # Errors
    /// As [`Ops::sample`].
    pub fn gated_activation(&self, call: &GatedActivation) -> Result<(), GpuError> {
        let all = call.shape.iter().product::<usize>();
        let inputs = if matches!(call.kind, GateKind::Relu2) { all } else { 2 * all };
        let both = call.both.at_least("bytes of an activation's inputs", self.element.vector_bytes(inputs))?;
        let out = call.out.at_least("bytes for an activation", self.element.vector_bytes(all))?;
        let (kind, alpha, limit) = match call.kind {
            GateKind::Silu => (0u32, 0.0, 0.0),
            GateKind::Gelu => (1, 0.0, 0.0),
            GateKind::Clamped { alpha, limit } => (2, alpha, limit),
            GateKind::ClampedSilu { limit } => (3, 1.0, limit),
            GateKind::Relu2 => (4, 0.0, 0.0),
        };
        let ([tokens, width], interleaved) = (call.shape.map(|side| side as u32), u32::from(call.interleaved));
        let mut launch = self.stream.launch_builder(&self.fused.gated_activation);
        launch.arg(&both).arg(&tokens).arg(&width).arg(&interleaved).arg(&kind).arg(&alpha).arg(&limit).arg(&out);
        let grid = config(all.div_ceil(ACTIVATION_ELEMENTS * THREADS).max(1), THREADS);
        // SAFETY: the arguments are those of `gated_activation` in activation.cu, and the lengths are checked.
        doing("gated_activation", unsafe { launch.launch(grid) }).map(drop)
    }

    /// Sinkhorn's iteration on `count` matrices of `side` by `side`, in one launch. Their rows add up to one, and `eps` is added to
    /// each sum that they are divided by.
    ///
    /// # Errors
    /// As [`Ops::sample`].
    pub fn sinkhorn(&self, matrices: OnDevice<f32>, [count, side]: [usize; 2], iterations: u32, eps: f32) -> Result<(), GpuError> {
        let matrices = matrices.at_least("numbers to normalise", count * side * side)?;
        let (grid, count, side) = (config(count.div_ceil(WARP).max(1), WARP), count as u32, side as u32);
        let mut launch = self.stream.launch_builder(&self.fused.sinkhorn);
        launch.arg(&matrices).arg(&count).arg(&side).arg(&iterations).arg(&eps);
        // SAFETY: the arguments are those of `sinkhorn` in sinkhorn.cu, and the length is checked.
        doing("sinkhorn", unsafe { launch.launch(grid) }).map(drop)
    }

    /// Turns the first two rows of each of `logits`, `[count, 2 + side, side]`, into the weights of hyper-connections, in place. The
    /// softmax of the others goes to `matrices`, for [`Ops::sinkhorn`].
    ///
    /// # Errors
    /// As [`Ops::sample`].
    pub fn stream_weights(
        &self,
        [logits, matrices]: [OnDevice<f32>; 2],
        [count, side]: [usize; 2],
        eps: f32,
    ) -> Result<(), GpuError> {
        let logits = logits.at_least("logits of streams", count * (2 + side) * side)?;
        let matrices = matrices.at_least("numbers for matrices", count * side * side)?;
        let grid = config((count * (2 + side)).div_ceil(WARP).max(1), WARP);
        let [count, side] = [count, side].map(|number| number as u32);
        let mut launch = self.stream.launch_builder(&self.fused.stream_weights);
        launch.arg(&logits).arg(&count).arg(&side).arg(&eps).arg(&matrices);
        // SAFETY: the arguments are those of `stream_weights` in sinkhorn.cu, and the lengths are checked.
        doing("stream_weights", unsafe { launch.launch(grid) }).map(drop)
    }
}
