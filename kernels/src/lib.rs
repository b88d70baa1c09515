//! `millrace-kernels` is the hand-written compute and the memory it runs on: the paged KV slab, attention over it, and
//! what stands between the matrix products of a layer.
//! No LibTorch here and no policy: which slot belongs to whom is decided by `millrace-scheduler`. The system is Linux.
//!
//! The CPU kernels are in `millrace-simd`. CUDA kernels are text, compiled when a device is opened ([`cuda`]).
//! Each use of `unsafe` says on what fact it rests.

mod all_reduce;
pub mod cuda;
pub mod heap;
pub mod host_rows;
mod shared_file;
pub mod slab;

pub use all_reduce::SharedAllReduce;
pub use slab::{KvSlab, SlabError};
