//! The CPU backend.

pub(crate) mod attend;
pub(crate) mod decoder;
pub(crate) mod delta;
pub(crate) mod experts;
pub(crate) mod feed;
mod heads;
mod latent;
pub(crate) mod linear;
pub(crate) mod matmul;
mod quantized;
