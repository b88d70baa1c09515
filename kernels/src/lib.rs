//! `millrace-kernels` is the hand-written compute and the memory it runs on: the paged KV slab, attention over it, and
//! what stands between the matrix products of a layer.
//! No LibTorch here and no policy: which slot belongs to whom is decided by `millrace-core`. The system is Linux.
//!
//! This is the only crate that may use `unsafe`; each place says on what fact it rests. Every kernel has one body, compiled for the portable target,
//! for AVX2+FMA and for AVX-512, and picked at run time ([`isa::Isa`]). Kernels for CUDA devices are text, compiled when a device is opened ([`cuda`]).

mod all_reduce;
pub mod attention;
mod buffer;
pub mod chunk;
#[cfg_attr(clippy, deprecated = "kept for programs written against a release")]
mod compat;
pub mod convert;
pub mod cuda;
pub mod delta;
pub mod element;
pub mod elementwise;
mod gated;
pub mod heap;
pub mod indexer;
mod int16;
pub mod isa;
mod lanes;
pub mod logits;
pub mod low_rank;
pub mod mamba;
pub mod matrix;
mod multiply;
pub mod peak;
mod piece;
pub mod product;
pub mod rope;
mod rows;
mod shared_file;
pub mod slab;
pub mod team;
#[cfg(target_arch = "x86_64")]
mod tiles;

pub use all_reduce::SharedAllReduce;
pub use attention::{AttentionError, DecodeShape, RowPart, context_of, paged_part};
pub use chunk::{Chunk, ChunkAttention};
#[allow(deprecated)]
pub use compat::merge_parts;
pub use element::Element;
pub use isa::Isa;
pub use matrix::{BlockFormat, Format, GroupedSource, Matrix, MatrixError, Packer, Source};
pub use product::{Into, Precision, Products};
pub use rows::Norm;
pub use slab::{CellRef, KvSlab, Place, SlabError};
pub use team::Team;
