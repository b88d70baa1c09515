//! Opens an engine as the flags say, which `millrace-options` declares. Both kinds of node share this.

use std::time::Duration;

use millrace_checkpoint::gpu::LimitRange;
use millrace_checkpoint::hub::Requirements;
use millrace_options::{EngineFlags, FastPath, StepSize, Weights};
use millrace_types::engine::FailureHandler;

use crate::compute::Compute;
use crate::device::DeviceChoice;
use crate::fast_paths::FastPaths;
use crate::lora::LoraArgs;
use crate::open::{EngineKind, ModelOptions, Opened, Placement, Request, Wanted};
use crate::pool_size::{DeviceSize, PoolError};
use crate::ranks::{Hosts, Topology, child_rank, follower};
use millrace_checkpoint::spec::GpuStep;
use millrace_options::PoolSize;
use millrace_options::Switch;

/// How the engine computes: a node's flags, and what its process adds to them.
#[derive(Clone, Debug)]
pub struct ComputeArgs {
    flags: EngineFlags,
    hosts: Hosts,
    pages_device_pool: bool,
    wanted: Wanted,
}

impl From<EngineFlags> for ComputeArgs {
    fn from(flags: EngineFlags) -> Self {
        Self { flags, hosts: Hosts::default(), pages_device_pool: false, wanted: Wanted::default() }
    }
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
        steps: GpuStep,
    ) -> Result<Opened, PoolError> {
        self.request(model, threads, Some((size, self.flags.gpu_memory.into(), steps))).open()
    }

    /// As [`Self::open_sized`], for tests that run steps without a node: exactly [`ModelOptions::slots`] blocks with all their pages,
    /// no check against the memory limit and no warm-up.
    ///
    /// # Errors
    /// [`PoolError`].
    pub fn open_unsized(&self, model: &ModelOptions<'_>, threads: usize) -> Result<Opened, PoolError> {
        self.request(model, threads, None).open()
    }

    /// The GPU's default step. `None` on a CPU, and in a rank that another started, which is told the node's.
    #[must_use]
    pub fn default_step(&self) -> Option<StepSize> {
        let (first, topology) = (self.flags.device.into(), Topology::new(self.flags.parallel, &self.hosts));
        match topology.map_or(first, |topology| topology.device(first, 0)) {
            DeviceChoice::Cuda(ordinal) if child_rank().is_none() => crate::device::default_step(ordinal),
            _ => None,
        }
    }

    /// Lets [`Self::open_sized`] lower a GPU's steps within `range`, for a context of `context_tokens` if that is stated. The caller must
    /// keep to the engine's `memory_limits`.
    #[must_use]
    pub fn within(self, range: LimitRange, context_tokens: Option<usize>) -> Self {
        Self { wanted: Wanted { range: Some(range), context_tokens, ..self.wanted }, ..self }
    }

    /// Spreads the ranks over `hosts`.
    #[must_use]
    pub fn on_hosts(self, hosts: Hosts) -> Self {
        Self { hosts, ..self }
    }

    /// Has [`Self::open_sized`] page the slab on a GPU too, so that KV outside a sliding window takes no memory. Old recurrent
    /// states then take none either, on any device. The caller must map the cells of a step before it runs, as a node does.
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
        sizing: Option<(PoolSize, DeviceSize, GpuStep)>,
    ) -> Request<'a> {
        let EngineFlags { libtorch_above, batch_invariant, weights, kv_dtype, libtorch_decoder, ref fast_paths, .. } = self.flags;
        let device = self.flags.device.into();
        let topology = Topology::new(self.flags.parallel, &self.hosts);
        let threads = (threads / topology.as_ref().map_or(1, |own| own.ranks_per_host() * own.nodes_per_host())).max(1);
        // Ranks would measure while they compete for processors, and each would count all free memory as its own.
        let switch = if topology.is_some() && libtorch_above == Switch::Measured { Switch::Never } else { libtorch_above };
        let compute = Compute { threads, switch, batch_invariant, weights, kv_dtype };
        let (libtorch_decoder, paths) = (
            libtorch_decoder || fast_paths.mock_driver,
            FastPaths::from(fast_paths).offloading_kv(self.flags.gpu_memory.kv_offload),
        );
        // Without packed matmuls, the CUDA backend dequantises weights as it loads them.
        let paths = if weights == Weights::Bf16 { paths.without(FastPath::PackedMatmul) } else { paths };
        let (checks_paths, pages_device_pool) = (!fast_paths.skip_fast_path_check, self.pages_device_pool);
        Request {
            model,
            requirements: self.requirements(topology.as_ref()),
            compute,
            placement: Placement { device, libtorch_decoder, paths, checks_paths, pages_device_pool, sizing },
            engine: self.engine(),
            wanted: Wanted { image_pixels: self.flags.max_image_pixels, ..self.wanted },
            async_scheduling: Some(self.flags.async_scheduling).filter(|is_on| *is_on || self.flags.no_async_scheduling),
            lora: LoraArgs(self.flags.lora.clone()),
            topology,
        }
    }

    fn requirements(&self, topology: Option<&Topology>) -> Requirements {
        let lora = &self.flags.lora;
        Requirements {
            overrides: self.flags.hf_overrides.clone().unwrap_or_default(),
            parallel: topology.map(|topology| topology.parallel).into_iter().collect(),
            adapters: lora.lora_modules.clone(),
            ignores_bundled_adapter: lora.ignore_bundled_adapter,
            lora_rank_max: Some(lora.max_lora_rank.into()),
            ..Requirements::default()
        }
    }

    fn engine(&self) -> EngineKind {
        let speculative = self.flags.speculative();
        match self.flags.checksum_engine {
            Some(us) => EngineKind::Checksum { token_delay: Duration::from_micros(us), speculative },
            None => EngineKind::Model { images: !self.flags.language_model_only, speculative },
        }
    }
}
