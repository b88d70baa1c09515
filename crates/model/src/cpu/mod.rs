//! The CPU backend.

mod angles;
mod attend;
mod decoder;
mod delta;
pub(crate) mod experts;
mod feed;
mod heads;
mod latent;
pub(crate) mod linear;
pub(crate) mod matmul;
mod quantized;

pub(crate) use decoder::Cpu;

/// Elements of a step that are not worth waking a second thread for.
const ALONE_MAX: usize = 8192;
