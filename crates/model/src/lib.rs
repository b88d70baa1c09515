//! `millrace-model` computes: it turns a step of rows into KV cells and sampled tokens. The only crate that reaches LibTorch.
//!
//! Which rows make a step and which slots they own is decided by `millrace-scheduler`; how a model file is read by `millrace-checkpoint`.
//! Two engines stand behind [`millrace_types::engine::Engine`]: [`ModelEngine`], with one forward pass over a CPU and a CUDA backend, and
//! [`checksum::ChecksumEngine`] for tests.

// Unlike the standard ones, these macros do not panic on a closed pipe.
#[allow(unused_imports)]
#[macro_use(eprint, eprintln, print, println)]
extern crate anstream;

pub mod args;
mod backend;
pub mod bench;
mod check;
pub mod checksum;
pub mod compute;
mod cpu;
mod cuda;
pub mod device;
mod engine;
mod error;
mod fast_paths;
mod forward;
mod gated_streams;
mod hyper_connections;
mod lora;
mod memory;
mod ngrams;
pub mod open;
pub mod ranks;
mod sampling;
mod sparse;
pub mod startup;
mod tensors;
#[cfg(test)]
#[path = "../../../tests/data/tiny.rs"]
mod tiny;
mod vision;
mod warm_up;

pub use compute::Compute;
pub use device::DeviceChoice;
pub use engine::{ModelEngine, Settings};
pub use error::ModelError;
pub use memory::pool_size;
pub use sampling::sampler;
