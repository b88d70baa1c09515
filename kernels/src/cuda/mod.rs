//! Kernels for CUDA devices: their text, and what compiles and launches it. No toolkit is needed to build: the driver and NVRTC are
//! opened when a device is, and everything else in this crate works without either.
//!
//! The text (`kernels/cuda/*.cu`) is compiled by NVRTC for the shape of one model ([`text`]), launched by [`Gpu`] and [`Ops`]. LibTorch is not linked here: its
//! tensors come as addresses ([`OnDevice`], [`TorchTensor`]). Which cells are read and written is decided by the engine.

mod cells;
mod compile;
mod delta_net;
mod flash;
mod gpu;
mod library;
mod long_call;
mod ops;
mod quantized;
pub mod sparse;
mod stream;
mod text;

pub use cells::CellShape;
pub use compile::machine_code;
pub use delta_net::{DeltaCall, DeltaKernels, DeltaShape, SEGMENT_NUMBERS};
pub use flash::{Flash, FlashCall, FlashError, TorchTensor};
pub use gpu::MappedRows;
pub use gpu::{
    CellRun, Gpu, GpuError, Landing, LayerBlock, OnDevice, Pool, Scores, Shard, ShardLayer, Singles, Split, Staging, WindowPool,
    device_capability, device_is_integrated, device_memory, device_name, device_pci_address,
};
pub use library::{
    LibraryError, driver_version, leave_cudnn_attention, libtorch_version, open_library, open_nvrtc, runtime_version,
};
pub use long_call::is_in_long_call;
pub use ops::SoftplusRouter;
pub use ops::{
    AddNorm, Addend, EditRow, EditedRows, ExpertMatvec, GateKind, GatedActivation, LatentNorm, LatentRope, Ops, SampleRow,
};
pub use quantized::{PackedFormat, PackedMatrix, PackedOps, PackedRows};
pub use stream::{OwnStream, StreamUse};
pub use text::{
    CONTEXT_NUMBERS, SPAN_NUMBERS, THREADS, attend_grid, attention_kernel, can_attend, context_numbers, draft_kernel, ops_text,
    part_tokens, part_tokens_within, parts, parts_limit, text,
};
