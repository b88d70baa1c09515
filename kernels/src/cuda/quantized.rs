//! Launches the kernels of `quantized.cu`, which compute with weights that stay quantised on the device. They run on LibTorch's
//! stream, in call order, and are compiled only for a model that has such weights.

#![allow(unsafe_code)]

use std::ops::Range;

use cudarc::driver::{CudaFunction, DeviceRepr, LaunchConfig, PushKernelArg};
use millrace_ggml::GgmlType;

use super::compile::load_module;
use super::gpu::{GpuError, OnDevice, doing, open_context};
use super::stream::Compute;
use super::text::{THREADS, common};
use millrace_simd::element::Element;

const WARP: usize = 32;
/// Rows of activations that a warp of `packed_matvec` takes.
const TILE: usize = 8;
/// Blocks of threads that dequantise, at most.
const DEQUANTIZE_BLOCKS_MAX: usize = 8192;

/// How the bytes of a packed matrix are read. The first four have rows of codes, low nibble first, and rows of scales.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PackedFormat {
    /// E4M3. A scale is an f32.
    Fp8,
    /// Unsigned nibbles. A scale is an f32 whose lowest four bits are the zero point.
    Int4,
    /// E2M1. A scale is an E8M0 exponent.
    Mxfp4,
    /// E2M1. A row's scales are an f32, then an E4M3 for each group, padded to four bytes.
    Nvfp4,
    /// GGUF's blocks of 4 to 8 bits, other than MXFP4.
    Ggml(GgmlType),
    /// Blocks of 256 codes into a table, as `kernels/simd/src/matrix/lut.rs` describes them. A row's scales are that table.
    Lut4,
}

impl PackedFormat {
    /// Weights that the kernels read at a time. Rows and equal groups are multiples of it.
    pub const UNIT: usize = 8;

    /// Weights and bytes of the smallest piece of a row.
    const fn block(self) -> (usize, usize) {
        match self {
            Self::Fp8 => (8, 8),
            Self::Int4 | Self::Mxfp4 | Self::Nvfp4 => (8, 4),
            Self::Ggml(dtype) => dtype.block(),
            Self::Lut4 => (256, 168),
        }
    }

    /// Its value in `Format` of `quantized.cu`.
    fn number(self) -> usize {
        match self {
            Self::Fp8 => 0,
            Self::Int4 => 1,
            Self::Mxfp4 => 2,
            Self::Nvfp4 => 3,
            Self::Ggml(GgmlType::Q8_0) => 4,
            Self::Ggml(GgmlType::Q4_0) => 5,
            Self::Ggml(GgmlType::Q4_1) => 6,
            Self::Ggml(GgmlType::Q5_0) => 7,
            Self::Ggml(GgmlType::Q5_1) => 8,
            Self::Ggml(GgmlType::Q4_K) => 9,
            Self::Ggml(GgmlType::Q5_K) => 10,
            Self::Ggml(GgmlType::Q6_K) => 11,
            Self::Ggml(GgmlType::IQ4_NL) => 12,
            Self::Ggml(GgmlType::IQ4_XS) => 13,
            Self::Lut4 => 14,
            Self::Ggml(other) => unreachable!("no kernel reads blocks of {other:?}"),
        }
    }

    /// Bytes of the scales of a row with so many groups.
    #[must_use]
    pub const fn scale_bytes(self, groups: usize) -> usize {
        match self {
            Self::Fp8 | Self::Int4 => 4 * groups,
            Self::Mxfp4 => groups,
            Self::Nvfp4 => 4 + groups.next_multiple_of(4),
            Self::Lut4 => 16,
            _ => 0,
        }
    }
}

/// A quantised matrix on the device, or those of several experts one after another.
#[derive(Clone, Copy, Debug)]
pub struct PackedMatrix {
    /// Of `codes` and `scales`.
    pub format: PackedFormat,
    /// `[matrices, outputs, columns]`.
    pub shape: [usize; 3],
    /// Row after row.
    pub codes: OnDevice<u8>,
    /// Row after row; none for GGUF's blocks.
    pub scales: OnDevice<u8>,
    /// Groups of a row.
    pub groups: usize,
    /// Neighbouring columns that make a group, unless there is a `table`.
    pub group_columns: usize,
    /// `[matrices, columns]`: the group of each column.
    pub table: Option<OnDevice<u16>>,
}

/// `Packed` of `quantized.cu`.
#[repr(C)]
struct PackedArgument {
    addresses: [u64; 3],
    numbers: [u32; 6],
}

// SAFETY: plain numbers, laid out as the kernel's struct.
unsafe impl DeviceRepr for PackedArgument {}

impl PackedMatrix {
    /// Without scales of its own, as GGUF's blocks are.
    #[must_use]
    pub fn new(format: PackedFormat, shape: [usize; 3], codes: OnDevice<u8>) -> Self {
        Self { format, shape, codes, scales: OnDevice::new(0, 0), groups: 1, group_columns: shape[2], table: None }
    }

    fn checked(&self) -> Result<PackedArgument, GpuError> {
        let Self { format, shape: [matrices, outputs, columns], groups, group_columns, .. } = *self;
        let (numbers, bytes) = format.block();
        multiple_of("columns of a packed matrix", columns, numbers)?;
        let table = match self.table {
            Some(table) => table.at_least("groups of columns", matrices * columns)?,
            None => {
                multiple_of("columns of a group", group_columns, PackedFormat::UNIT)?;
                OnDevice::<u16>::new(0, groups).at_least("groups of a row", columns.div_ceil(group_columns))?
            }
        };
        let (code_bytes, scale_bytes) = (columns / numbers * bytes, format.scale_bytes(groups));
        let codes = self.codes.at_least("bytes of codes", matrices * outputs * code_bytes)?;
        let scales = self.scales.at_least("bytes of scales", matrices * outputs * scale_bytes)?;
        let numbers = [format.number(), outputs, columns, code_bytes, scale_bytes, group_columns].map(|number| number as u32);
        Ok(PackedArgument { addresses: [codes, scales, table], numbers })
    }
}

/// Which rows of a packed matrix, counted through all experts.
#[derive(Clone, Debug)]
pub enum PackedRows {
    /// Neighbours.
    Range(Range<usize>),
    /// So many, by their indices on the device.
    Chosen(OnDevice<i64>, usize),
}

/// The kernels on one device. Activations are of its element type, as bytes.
pub struct PackedOps {
    element: Element,
    capability: (i32, i32),
    stream: Compute,
    matvec: CudaFunction,
    dequantize: CudaFunction,
    quantize_fp8: CudaFunction,
}

impl PackedOps {
    /// Columns of activations that share a scale, unless a whole row does.
    pub const FP8_GROUP: usize = 128;

    /// The kernels as NVRTC takes them. None for int8.
    #[must_use]
    pub fn text(element: Element) -> Option<String> {
        let kernels = [include_str!("../../cuda/fp8.cuh"), include_str!("../../cuda/quantized.cu")].concat();
        Some(format!("#define PACKED\n{}{kernels}", common(element)?))
    }

    /// Compiles the kernels for device `ordinal`, in the context that LibTorch has there.
    ///
    /// # Errors
    /// [`GpuError`]: no driver, no NVRTC, no such device, or int8.
    pub fn open(ordinal: usize, element: Element) -> Result<Self, GpuError> {
        let context = open_context(ordinal)?;
        let capability = doing("asking for the compute capability", context.compute_capability())?;
        let module = load_module(&context, &Self::text(element).ok_or(GpuError::Element)?)?;
        let function = |name| doing("finding a kernel", module.load_function(name));
        let (matvec, dequantize, quantize_fp8) = (function("packed_matvec")?, function("dequantize")?, function("quantize_fp8")?);
        Ok(Self { element, capability, stream: Compute::of(&context), matvec, dequantize, quantize_fp8 })
    }

    /// The device's compute capability, major and minor.
    #[must_use]
    pub fn capability(&self) -> (i32, i32) {
        self.capability
    }

    /// `out = x W^T` for `rows` rows. `experts` names the matrix of each row; the output of a negative one is not written.
    ///
    /// # Errors
    /// [`GpuError`] when sizes do not fit or the driver refuses.
    pub fn matvec(
        &self,
        matrix: &PackedMatrix,
        (x, rows): (OnDevice<u8>, usize),
        experts: Option<OnDevice<i64>>,
        out: OnDevice<u8>,
    ) -> Result<(), GpuError> {
        let ([_, outputs, columns], matrix) = (matrix.shape, matrix.checked()?);
        let x = x.at_least("bytes of activations", self.element.vector_bytes(rows * columns))?;
        let experts = experts.map_or(Ok(0), |experts| experts.at_least("expert indices", rows))?;
        let out = out.at_least("bytes for outputs", self.element.vector_bytes(rows * outputs))?;
        let (grid, rows) = (config((rows.div_ceil(TILE) * outputs).div_ceil(THREADS / WARP)), rows as u32);
        let mut launch = self.stream.launch_builder(&self.matvec);
        launch.arg(&matrix).arg(&x).arg(&experts).arg(&rows).arg(&out);
        // SAFETY: the arguments are those of `packed_matvec`; the lengths are checked, the experts come from a sort over those of this
        // matrix, and the checkpoint's reader has checked the table.
        doing("packed_matvec", unsafe { launch.launch(grid) }).map(drop)
    }

    /// Writes rows of a matrix to `out`, one after another.
    ///
    /// # Errors
    /// As [`Self::matvec`].
    pub fn dequantize(&self, matrix: &PackedMatrix, rows: PackedRows, out: OnDevice<u8>) -> Result<(), GpuError> {
        let ([matrices, outputs, columns], matrix) = (matrix.shape, matrix.checked()?);
        let (chosen, rows) = match rows {
            PackedRows::Range(rows) => (OnDevice::<u8>::new(0, matrices * outputs).at_least("rows of a matrix", rows.end)?, rows),
            PackedRows::Chosen(chosen, count) => (chosen.at_least("row indices", count)?, 0..count),
        };
        let out = out.at_least("bytes for weights", self.element.vector_bytes(rows.len() * columns))?;
        let grid = config((rows.len() * columns / PackedFormat::UNIT).div_ceil(THREADS).min(DEQUANTIZE_BLOCKS_MAX));
        let (first, count) = (rows.start as u32, rows.len() as u32);
        let mut launch = self.stream.launch_builder(&self.dequantize);
        launch.arg(&matrix).arg(&chosen).arg(&first).arg(&count).arg(&out);
        // SAFETY: the arguments are those of `dequantize`; the lengths are checked, and chosen rows are the engine's checked token ids.
        doing("dequantize", unsafe { launch.launch(grid) }).map(drop)
    }

    /// Quantises `x`, `[rows, columns]`, to `codes`, `[padded, columns]`, and `scales`, `[groups, padded]`. There is one group, or
    /// one for every [`Self::FP8_GROUP`] columns.
    ///
    /// # Errors
    /// As [`Self::matvec`].
    pub fn quantize_fp8(
        &self,
        (x, [rows, columns]): (OnDevice<u8>, [usize; 2]),
        (codes, padded): (OnDevice<u8>, usize),
        (scales, groups): (OnDevice<f32>, usize),
    ) -> Result<(), GpuError> {
        multiple_of("columns of activations", columns, PackedFormat::UNIT)?;
        let x = x.at_least("bytes of activations", self.element.vector_bytes(rows * columns))?;
        let codes = codes.at_least("bytes for codes", padded * columns)?;
        let scales = scales.at_least("scales", padded * if groups == 1 { 1 } else { columns.div_ceil(Self::FP8_GROUP) })?;
        let (rows, columns, whole) = (rows as u32, columns as u32, u32::from(groups == 1));
        let mut launch = self.stream.launch_builder(&self.quantize_fp8);
        launch.arg(&x).arg(&rows).arg(&columns).arg(&whole).arg(&codes).arg(&scales);
        // SAFETY: the arguments are those of `quantize_fp8`, and the lengths are checked.
        doing("quantize_fp8", unsafe { launch.launch(config(padded)) }).map(drop)
    }
}

fn multiple_of(what: &'static str, got: usize, unit: usize) -> Result<(), GpuError> {
    let expected = got.next_multiple_of(unit).max(unit);
    if got == expected { Ok(()) } else { Err(GpuError::Shape { what, got, expected }) }
}

fn config(blocks: usize) -> LaunchConfig {
    LaunchConfig { grid_dim: (blocks as u32, 1, 1), block_dim: (THREADS as u32, 1, 1), shared_mem_bytes: 0 }
}
