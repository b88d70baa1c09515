//! Compiles and launches the kernels of recurrent layers (`cuda/delta_net.cu`, `cuda/mamba.cu`) for one shape.

#![allow(unsafe_code)]

use cudarc::driver::{CudaFunction, LaunchConfig, PushKernelArg};

use super::compile::load_module;
use super::gpu::{GpuError, OnDevice, doing, open_context};
use super::stream::Compute;
use super::text::{THREADS, common};
use millrace_simd::element::Element;

/// Numbers of a segment: its first token in the step, its tokens, the slot that takes its state or -1, the slot that has the state
/// before it or -1, and the position after it.
pub const SEGMENT_NUMBERS: usize = 5;
/// Widest key or value head. A thread keeps a column of the state in registers.
const HEAD_DIM_MAX: usize = 256;
const WARP: usize = 32;

/// The shape of a layer.
#[derive(Clone, Copy, Debug)]
pub struct DeltaShape {
    /// Key heads and value heads.
    pub heads: [usize; 2],
    /// Elements of a key head and of a value head.
    pub dims: [usize; 2],
    /// Taps of the convolution.
    pub taps: usize,
    /// Value head `h` reads key head `h % key_heads`. Otherwise neighbouring value heads share a key head.
    pub tiled: bool,
    /// The layer is Mamba-2, whose groups are the key heads. Otherwise it is Gated DeltaNet.
    pub mamba: bool,
    /// Gated DeltaNet multiplies its output by the sigmoid of the gate, and not by the SiLU.
    pub sigmoid_gate: bool,
    /// Kimi Delta Attention: each row of a head's state has its own decay.
    pub kimi: bool,
    /// The logarithm of a decay is this times a sigmoid, and not a negated softplus.
    pub decay_lower_bound: Option<f32>,
    /// Of inputs and outputs. States are f32.
    pub element: Element,
}

impl DeltaShape {
    /// A Gated DeltaNet layer that is not tiled.
    #[must_use]
    pub fn new(heads: [usize; 2], dims: [usize; 2], taps: usize, element: Element) -> Self {
        Self { heads, dims, taps, tiled: false, mamba: false, sigmoid_gate: false, kimi: false, decay_lower_bound: None, element }
    }

    /// The kernels as NVRTC takes them. `None` if they are not for this shape.
    #[must_use]
    pub fn text(&self) -> Option<String> {
        let Self { heads: [key_heads, value_heads], dims: [key_dim, value_dim], taps, tiled, mamba, element, .. } = *self;
        let numbers = [
            ("KEY_HEADS", key_heads),
            ("VALUE_HEADS", value_heads),
            ("KEY_DIM", key_dim),
            ("VALUE_DIM", value_dim),
            ("TAPS", taps),
            ("TILED", tiled.into()),
            ("MAMBA", mamba.into()),
            ("SIGMOID_GATE", self.sigmoid_gate.into()),
            ("KIMI", self.kimi.into()),
            ("DELTA_THREADS", self.threads()),
        ];
        let macros = numbers.map(|(name, number)| format!("#define {name} {number}\n")).concat();
        let bound = self.decay_lower_bound.map(|bound| format!("#define DECAY_LOWER_BOUND ({bound:e}f)\n")).unwrap_or_default();
        let own = if mamba { include_str!("../../cuda/mamba.cu") } else { "" };
        let text = common(element)? + &macros + &bound + include_str!("../../cuda/delta_net.cu") + own;
        (key_dim.max(value_dim) <= HEAD_DIM_MAX).then_some(text)
    }

    fn threads(&self) -> usize {
        self.dims[1].next_multiple_of(WARP)
    }

    fn values(&self) -> usize {
        self.heads[1] * self.dims[1]
    }

    fn decays(&self) -> usize {
        self.heads[1] * if self.kimi { self.dims[0] } else { 1 }
    }

    fn channels(&self) -> usize {
        2 * self.heads[0] * self.dims[0] + self.values()
    }
}

/// One layer over the tokens of a step. Every field that its shape has must be set.
#[derive(Clone, Copy, Debug, Default)]
pub struct DeltaCall {
    /// How many tokens.
    pub tokens: usize,
    /// The input projection in the shape's element type, as bytes: of each token the channels, the output's gates, beta and the decay.
    /// Mamba-2 has the gates, the channels and the time steps.
    pub inputs: OnDevice<u8>,
    /// `[channels, taps]`.
    pub taps: OnDevice<f32>,
    /// `[channels]`.
    pub conv_bias: Option<OnDevice<f32>>,
    /// `[value_heads]`: `-exp(A_log)`.
    pub rates: OnDevice<f32>,
    /// `[value_heads]`, or for Kimi Delta Attention `[value_heads, key_dim]`.
    pub dt_bias: OnDevice<f32>,
    /// `[value_heads]`: Mamba-2's skip connection `D`.
    pub skip: OnDevice<f32>,
    /// The weight and the epsilon of the output's RMS norm. The weight is `[value_dim]`, and for Mamba-2 `[value_heads * value_dim]`.
    pub norm: (OnDevice<f32>, f32),
    /// How many sequences. None may read a state that another writes.
    pub count: usize,
    /// `[count + 1]`: the index of each sequence's first segment, then the number of segments.
    pub sequences: OnDevice<i32>,
    /// [`SEGMENT_NUMBERS`] for each segment.
    pub segments: OnDevice<i32>,
    /// The pool from the layer's page of slot 0 on, and the bytes from slot to slot.
    pub pages: (OnDevice<u8>, usize),
    /// Scratch: `[tokens, channels]`.
    pub convolved: OnDevice<f32>,
    /// `[tokens, value_heads * value_dim]` in the shape's element type, as bytes.
    pub out: OnDevice<u8>,
}

/// The kernels on one device.
pub struct DeltaKernels {
    shape: DeltaShape,
    stream: Compute,
    conv: CudaFunction,
    rule: Rule,
}

/// What follows the convolution.
enum Rule {
    Delta(CudaFunction),
    Mamba { scan: CudaFunction, norm: CudaFunction },
}

impl DeltaKernels {
    /// Compiles the kernels for device `ordinal`. `None` if they are not for this shape.
    ///
    /// # Errors
    /// [`GpuError`]: no driver, no NVRTC or no such device.
    pub fn open(ordinal: usize, shape: DeltaShape) -> Result<Option<Self>, GpuError> {
        let Some(text) = shape.text() else { return Ok(None) };
        let context = open_context(ordinal)?;
        let module = load_module(&context, &text)?;
        let function = |name| doing("finding a kernel", module.load_function(name));
        let rule = match shape.mamba {
            true => Rule::Mamba { scan: function("mamba_scan")?, norm: function("mamba_norm")? },
            false => Rule::Delta(function("delta_rule")?),
        };
        Ok(Some(Self { shape, stream: Compute::of(&context), conv: function("delta_conv")?, rule }))
    }

    /// Advances the states by the tokens, and writes the layer's output.
    ///
    /// # Errors
    /// [`GpuError`] when sizes do not fit or the driver refuses.
    pub fn advance(&self, call: &DeltaCall) -> Result<(), GpuError> {
        let (shape, tokens) = (&self.shape, call.tokens);
        let (heads, values, channels) = (shape.heads[1], shape.values(), shape.channels());
        let (scalars, norm_len) = if shape.mamba { (heads, values) } else { (heads + shape.decays(), shape.dims[1]) };
        let input_bytes = shape.element.vector_bytes(tokens * (channels + values + scalars));
        let inputs = call.inputs.at_least("bytes of a recurrent layer's inputs", input_bytes)?;
        let out = call.out.at_least("bytes for a recurrent layer's output", shape.element.vector_bytes(tokens * values))?;
        let convolved = call.convolved.at_least("numbers for a convolution", tokens * channels)?;
        let (taps, norm) = (call.taps.at_least("taps", channels * shape.taps)?, call.norm.0.at_least("weights", norm_len)?);
        let bias = call.conv_bias.map_or(Ok(0), |bias| bias.at_least("biases of a convolution", channels))?;
        let (rates, dt_bias) = (call.rates.at_least("decay rates", heads)?, call.dt_bias.at_least("decay biases", shape.decays())?);
        let sequences = call.sequences.at_least("sequences", call.count + 1)?;
        let segments = call.segments.at_least("numbers of segments", call.count * SEGMENT_NUMBERS)?;
        let state_bytes = size_of::<f32>() * (values * shape.dims[0] + (shape.taps - 1) * channels + 1);
        let (pages, slot_bytes) = (call.pages.0.at_least("bytes of a state", state_bytes)?, call.pages.1 as u64);
        let grid = |blocks: usize, threads: usize| LaunchConfig {
            grid_dim: (blocks as u32, call.count as u32, 1),
            block_dim: (threads as u32, 1, 1),
            shared_mem_bytes: 0,
        };
        let mut launch = self.stream.launch_builder(&self.conv);
        launch.arg(&inputs).arg(&taps).arg(&bias).arg(&sequences).arg(&segments).arg(&pages).arg(&slot_bytes).arg(&convolved);
        // SAFETY: the arguments are those of `delta_conv`; the lengths are checked, and the segments are the engine's checked step.
        doing("delta_conv", unsafe { launch.launch(grid(channels.div_ceil(THREADS), THREADS)) })?;
        match &self.rule {
            Rule::Delta(rule) => {
                let mut launch = self.stream.launch_builder(rule);
                launch.arg(&inputs).arg(&convolved).arg(&rates).arg(&dt_bias).arg(&norm).arg(&call.norm.1);
                launch.arg(&sequences).arg(&segments).arg(&pages).arg(&slot_bytes).arg(&out);
                // SAFETY: as above, for `delta_rule`.
                doing("delta_rule", unsafe { launch.launch(grid(heads, shape.threads())) }).map(drop)
            }
            Rule::Mamba { scan, norm: group_norm } => {
                let (skip, count) = (call.skip.at_least("skip weights", heads)?, tokens as u32);
                let mut launch = self.stream.launch_builder(scan);
                launch.arg(&inputs).arg(&convolved).arg(&rates).arg(&dt_bias).arg(&skip);
                launch.arg(&sequences).arg(&segments).arg(&pages).arg(&slot_bytes);
                // SAFETY: as above, for `mamba_scan`.
                doing("mamba_scan", unsafe { launch.launch(grid(heads, shape.threads())) })?;
                let mut launch = self.stream.launch_builder(group_norm);
                launch.arg(&convolved).arg(&norm).arg(&call.norm.1).arg(&count).arg(&out);
                let blocks = (tokens * shape.heads[0] * WARP).div_ceil(THREADS) as u32;
                let warps = LaunchConfig { grid_dim: (blocks, 1, 1), ..grid(0, THREADS) };
                // SAFETY: as above, for `mamba_norm`.
                doing("mamba_norm", unsafe { launch.launch(warps) }).map(drop)
            }
        }
    }
}
