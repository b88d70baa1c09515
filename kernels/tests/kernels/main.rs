//! Integration tests of `millrace-kernels`. `../gpu.rs` is a separate executable because it loads a mock CUDA driver and a mock
//! NVRTC into its process.
#![allow(clippy::unwrap_used, reason = "tests")]

mod attention;
mod cascade;
mod chunk;
mod cuda;
mod grouped;
mod isa;
mod product;
mod support;
