//! The CPU backend: activations are f32 slices, and KV is computed in the host's pool.
//!
//! Norms, SwiGLU and residual sums happen on the way into and out of the matmuls (`matmul`). Attention goes row by row (`attend`).

mod attend;
mod backend;
mod cascade;
mod delta;
mod entries;
mod experts;
mod feed;
mod heads;
mod kinds;
mod latent;
mod layer_inputs;
mod linear;
mod lora;
mod mamba;
mod matmul;
mod quantized;
mod recurrent;
mod rope;
mod short_conv;

pub(crate) use backend::Cpu;
#[cfg(test)]
pub(crate) use experts::{scores, tokens_of_experts};
pub(crate) use linear::{Loader, converts_weights, resident_bytes};
pub(crate) use matmul::libtorch_lacks_bf16;

/// Elements of a step that are not worth waking a second thread for.
const ALONE_MAX: usize = 8192;
