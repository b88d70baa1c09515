//! The arguments by which an operator chooses how a node computes. Both kinds of node share them.

#[cfg_attr(clippy, deprecated = "kept for programs written against a release")]
mod compat;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use millrace_core::engine::FailureHandler;
use millrace_core::layout::KvCacheDtype;

use crate::compute::{Compute, Switch, Weights};
use crate::device::DeviceChoice;
use crate::fast_paths::FastPathArgs;
use crate::open::{EngineKind, ModelOptions, Opened, Placement, Request};
use crate::pool_size::{DeviceSize, PoolError, PoolSize, StepLimits};
use crate::ranks::{Hosts, ParallelArgs, Topology, child_rank, follower};
use crate::sampling::draft::DRAFT_TOKENS_MAX;

/// How the engine multiplies.
#[derive(Args, Clone, Debug)]
pub struct ComputeArgs {
    /// Tokens in a step above which LibTorch's matmul replaces the built-in kernels: a number, `never`, or `measured` at startup
    #[arg(long, env = "MILLRACE_LIBTORCH_ABOVE", default_value = "measured", value_parser = parse_switch)]
    libtorch_above: Switch,
    /// Make a sequence's logits bitwise independent of its batch; slower
    #[arg(long, env = "MILLRACE_BATCH_INVARIANT")]
    batch_invariant: bool,
    /// Format of the weights in memory: `file`, or with --dtype bf16, `bf16` or `q8_0`
    #[arg(long, env = "MILLRACE_WEIGHTS", default_value = "file", value_parser = parse_weights)]
    weights: Weights,
    /// Data type of the KV cache, the same on every node: `auto` (as --dtype), `bf16`, `f32`, `int8` (CPU) or `fp8` (GPU)
    #[arg(long, visible_alias = "kv-cache-dtype", env = "MILLRACE_KV_DTYPE", value_name = "TYPE")]
    kv_dtype: Option<KvCacheDtype>,
    /// The device: `cpu`, or `cuda:N`, which needs the libraries from `make setup-cuda`
    #[arg(long, env = "MILLRACE_DEVICE", default_value_t)]
    device: DeviceChoice,
    #[command(flatten)]
    device_size: DeviceSize,
    #[command(flatten)]
    fast_paths: FastPathArgs,
    #[command(flatten)]
    parallel: ParallelArgs,
    #[command(flatten)]
    lora: crate::lora::LoraArgs,
    #[arg(skip)]
    hosts: Hosts,
    #[arg(skip)]
    pages_device_pool: bool,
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
    /// Do not load the model's vision encoder; a request whose image this node would have to encode fails
    #[arg(long, env = "MILLRACE_LANGUAGE_MODEL_ONLY")]
    language_model_only: bool,
    /// Compute checksums of the KV instead of the model, with this delay for each token: for tests of the cluster
    #[arg(long, hide = true, value_name = "MICROSECONDS")]
    checksum_engine: Option<u64>,
}

impl ComputeArgs {
    /// Opens a model on `threads` threads, with a KV pool of `size` that is checked against the memory limit first. A GPU is warmed up
    /// with `steps`.
    /// On a CPU, the slab of a model with sliding windows is [paged](millrace_kernels::KvSlab::paged). See also [`Self::paged_on_gpu`].
    ///
    /// With several ranks this starts the program again for each, so its `main` must check [`crate::ranks::child_rank`] first.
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
        self.request(model, threads, Some((size, self.device_size, steps))).open()
    }

    /// The GPU's default `(step tokens, sequences)`. `None` on a CPU, and in a rank that another started, which is told the node's.
    #[must_use]
    pub fn gpu_step_defaults(&self) -> Option<(u32, u32)> {
        match self.device {
            DeviceChoice::Cuda(ordinal) if child_rank().is_none() => crate::device::step_defaults(ordinal),
            _ => None,
        }
    }

    /// Spreads the ranks over `hosts`.
    #[must_use]
    pub fn on_hosts(self, hosts: Hosts) -> Self {
        Self { hosts, ..self }
    }

    /// Has [`Self::open_sized`] page the slab on a GPU too, so that KV outside a sliding window takes no memory. The caller must map
    /// the cells of a step before it runs, as a node does.
    #[must_use]
    pub fn paged_on_gpu(self) -> Self {
        Self { pages_device_pool: true, ..self }
    }

    /// Runs a rank other than 0, and returns why the node has ended. `on_serving` is called once all ranks have loaded. `on_end` hears
    /// the cause first and should end the process, because the rank may be blocked in a collective.
    pub fn follow(&self, model: &ModelOptions<'_>, threads: usize, on_serving: &dyn Fn(), on_end: FailureHandler) -> String {
        let request = self.request(model, threads, None);
        match &request.topology {
            Some(topology) => follower::follow(&request, topology, on_serving, on_end),
            None => "a node with one rank has no followers".into(),
        }
    }

    /// `threads` are for all ranks of the host.
    fn request<'a>(
        &'a self,
        model: &'a ModelOptions<'a>,
        threads: usize,
        sizing: Option<(PoolSize, DeviceSize, StepLimits)>,
    ) -> Request<'a> {
        let Self { libtorch_above, batch_invariant, weights, kv_dtype, device, libtorch_decoder, .. } = *self;
        let topology = self.parallel.topology(&self.hosts);
        let threads = (threads / topology.as_ref().map_or(1, Topology::ranks_per_host)).max(1);
        // Ranks would measure while they compete for processors, and each would count all free memory as its own.
        let switch = if topology.is_some() && libtorch_above == Switch::Measured { Switch::Never } else { libtorch_above };
        let compute = Compute { threads, switch, batch_invariant, weights, kv_dtype: kv_dtype.map(KvCacheDtype::in_layout) };
        let (libtorch_decoder, paths) = (libtorch_decoder || self.fast_paths.mock_driver, self.fast_paths.paths());
        let (checks_paths, pages_device_pool) = (!self.fast_paths.skip_fast_path_check, self.pages_device_pool);
        Request {
            model,
            compute,
            kv_dtype: kv_dtype.unwrap_or(model.dtype.into()),
            placement: Placement { device, libtorch_decoder, paths, checks_paths, pages_device_pool, sizing },
            engine: self.engine(),
            lora: &self.lora,
            topology,
        }
    }

    fn engine(&self) -> EngineKind<'_> {
        match self.checksum_engine {
            Some(us) => EngineKind::Checksum { token_delay: Duration::from_micros(us) },
            None => EngineKind::Model {
                draft_tokens: self.speculative_tokens.into(),
                images: !self.language_model_only,
                draft_model: self.draft_model.as_deref(),
            },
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
