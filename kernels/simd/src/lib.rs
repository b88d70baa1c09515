//! `millrace-simd` is the CPU kernels and their thread pool.
//!
//! Every kernel has one body, which is compiled for each instruction set and chosen at run time ([`isa::Isa`]). That takes
//! minutes, so this crate holds nothing else and depends on no other crate of the workspace.

pub mod attention;
mod buffer;
pub mod chunk;
pub mod convert;
pub mod delta;
pub mod element;
pub mod elementwise;
mod gated;
pub mod indexer;
mod int16;
pub mod isa;
mod lanes;
pub mod logits;
pub mod low_rank;
pub mod mamba;
pub mod matrix;
mod multiply;
pub mod numa;
pub mod peak;
pub mod piece;
pub mod product;
pub mod rope;
mod rows;
pub mod slab;
pub mod team;
#[cfg(target_arch = "x86_64")]
mod tiles;

pub use rows::Norm;
