//! `millrace-model` computes: it turns a step of rows into KV cells and sampled tokens. The only crate that reaches LibTorch.
//!
//! Which rows make a step and which slots they own is decided by `millrace-core`; how a model file is read by `millrace-checkpoint`.
//! Two engines stand behind `core::engine::Engine`: [`ModelEngine`], with one decoder for processors and one for CUDA devices, and
//! [`checksum::ChecksumEngine`] for tests.

mod angles;
pub mod args;
mod attend;
pub mod bench;
mod cgroup;
mod check;
pub mod checksum;
pub mod compute;
mod decoder;
mod delta;
pub mod device;
mod draft;
mod engine;
mod error;
mod experts;
mod feed;
mod heads;
mod latent;
mod linear;
mod long_rope;
pub mod open;
mod options;
pub mod pool_size;
mod processors;
mod quantized;
mod room;
pub mod sampler;
mod tail;
mod tensor;
mod tensors;
mod warm_up;

pub use compute::{Compute, Switch};
pub use device::DeviceChoice;
pub use engine::{ModelEngine, Settings};
pub use error::ModelError;
pub use millrace_core::layout::{Dtype, KvDtype};
