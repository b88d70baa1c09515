//! The arguments by which an operator chooses how a node computes. Both kinds of node share them.

#[cfg_attr(clippy, deprecated = "kept for programs written against a release")]
mod compat;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use millrace_core::layout::KvDtype;

use crate::compute::{Compute, Switch, Weights};
use crate::device::DeviceChoice;
use crate::open::{EngineKind, ModelOptions, Opened, Placement, open};
use crate::pool_size::{DeviceSize, PoolError, PoolSize, StepLimits};
use crate::sampling::draft::DRAFT_TOKENS_MAX;

/// How the engine multiplies.
#[derive(Args, Clone, Debug)]
pub struct ComputeArgs {
    /// Tokens of a step above which LibTorch multiplies in place of the own kernels: a number, `never`, or `measured` at the start
    #[arg(long, env = "MILLRACE_LIBTORCH_ABOVE", default_value = "measured", value_parser = parse_switch)]
    libtorch_above: Switch,
    /// Give a sequence the same bits whatever else is computed with it; slower
    #[arg(long, env = "MILLRACE_BATCH_INVARIANT")]
    batch_invariant: bool,
    /// What the weights are kept as: `file`, or with --dtype bf16 `bf16` or `q8_0`
    #[arg(long, env = "MILLRACE_WEIGHTS", default_value = "file", value_parser = parse_weights)]
    weights: Weights,
    /// What keys and values are cached as, the same on every node: `bf16`, `int8` or `f32`; as --dtype says if absent
    #[arg(long, env = "MILLRACE_KV_DTYPE", value_name = "TYPE")]
    kv_dtype: Option<KvDtype>,
    /// What computes: `cpu`, or `cuda:N`, which needs the libraries from `make setup-cuda`
    #[arg(long, env = "MILLRACE_DEVICE", default_value_t)]
    device: DeviceChoice,
    #[command(flatten)]
    device_size: DeviceSize,
    /// Run the CUDA decoder, with its device and host pools, on the CPU: for tests
    #[arg(long, hide = true, env = "MILLRACE_LIBTORCH_DECODER")]
    libtorch_decoder: bool,
    /// Most draft tokens that speculative decoding verifies for a sequence in one step; 0 turns it off
    #[arg(long, env = "MILLRACE_SPECULATIVE_TOKENS", default_value_t = 15, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u8).range(..=DRAFT_TOKENS_MAX as i64))]
    speculative_tokens: u8,
    /// A small model with the same tokenizer that drafts tokens, beside the lookup in the request's context: directory, GGUF file or Hugging Face id
    #[arg(long, env = "MILLRACE_DRAFT_MODEL", value_name = "MODEL")]
    draft_model: Option<PathBuf>,
    /// Compute checksums of the KV instead of the model, with this delay for each token: for tests of the cluster
    #[arg(long, hide = true, value_name = "MICROSECONDS")]
    checksum_engine: Option<u64>,
}

impl ComputeArgs {
    /// Opens a model on `threads` threads, with a KV pool of `size` that is checked against the memory limit first. A GPU is warmed up
    /// with `steps`.
    /// On a CPU, the slab of a model with sliding windows is [paged](millrace_kernels::KvSlab::paged).
    ///
    /// # Errors
    /// [`PoolError`].
    pub fn open_sized(
        &self,
        model: &ModelOptions<'_>,
        threads: usize,
        size: PoolSize,
        steps: StepLimits,
    ) -> Result<Opened, PoolError> {
        open(model, self.compute(threads), self.placement(Some((size, self.device_size, steps))), self.engine())
    }

    fn compute(&self, threads: usize) -> Compute {
        let Self { libtorch_above: switch, batch_invariant, weights, kv_dtype, .. } = *self;
        Compute { threads, switch, batch_invariant, weights, kv_dtype }
    }

    fn placement(&self, sizing: Option<(PoolSize, DeviceSize, StepLimits)>) -> Placement {
        Placement { device: self.device, libtorch_decoder: self.libtorch_decoder, sizing }
    }

    fn engine(&self) -> EngineKind<'_> {
        match self.checksum_engine {
            Some(us) => EngineKind::Checksum { token_delay: Duration::from_micros(us) },
            None => EngineKind::Model { draft_tokens: self.speculative_tokens.into(), draft_model: self.draft_model.as_deref() },
        }
    }
}

fn parse_switch(text: &str) -> Result<Switch, String> {
    match text {
        "measured" => Ok(Switch::Measured),
        "never" => Ok(Switch::Never),
        rows => rows.parse().map(Switch::Above).map_err(|_| "expected a number, `never` or `measured`".into()),
    }
}

fn parse_weights(text: &str) -> Result<Weights, String> {
    match text {
        "file" => Ok(Weights::Kept),
        "bf16" => Ok(Weights::Bf16),
        "q8_0" => Ok(Weights::Q8_0),
        _ => Err("expected `file`, `bf16` or `q8_0`".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn switches_are_read() {
        assert_eq!(parse_switch("measured"), Ok(Switch::Measured));
        assert_eq!(parse_switch("never"), Ok(Switch::Never));
        assert_eq!(parse_switch("64"), Ok(Switch::Above(64)));
        assert!(parse_switch("-1").is_err());
    }
}
