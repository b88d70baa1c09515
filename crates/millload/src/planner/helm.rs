//! The Helm values that deploy a simulated layout. They name no model, so they apply to the one in the user's own values.

use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter};

use millrace_checkpoint::gpu::GpuLimits;
use millrace_files::escape::terminal;
use millrace_simulator::{Pool, Setup};
use millrace_timing::{Precision, Work};
use serde_json::json;

use super::control_plane::{ControlPlane, Demand};
use super::flags::NodeArgs;
use super::layouts::{Family, Mode};

/// What one data connection carries with one core at either end, and how many a node may have (docs/tuning.md).
const CONNECTION_BYTES_PER_S: f64 = 0.5e9;
const CONNECTIONS_MAX: u32 = 32;
/// What one core loads from a storage tier into a nearly full pool (docs/tuning.md).
const STORAGE_BYTES_PER_CORE_S: f64 = 2e9;
/// As in the chart's default for a GPU pool.
const CPUS_PER_GPU: usize = 2;
const GPUS_PER_HOST: usize = 8;
/// The label that NVIDIA's GPU feature discovery gives a machine.
const PRODUCT_LABEL: &str = "nvidia.com/gpu.product";
/// A coordinator's memory (docs/tuning.md): the chart's default, the KV index, and the large prompts that it parses at a time.
const COORDINATOR_BYTES: u64 = 1 << 30;
const INDEX_BYTES_PER_BLOCK: u64 = 48;
const INDEX_BLOCKS_MAX: u64 = 1 << 25;
/// A node lists so many blocks, and beyond those one for so many tokens.
const LISTED_BLOCKS: u64 = 1 << 14;
const GRID_TOKENS: u64 = 1024;
const PARSING_CORES: u64 = 8;
const PARSING_BYTES: u64 = 250 << 20;
const PARSING_BYTES_PER_TOKEN: u64 = 2 << 10;

/// Displays as YAML.
pub struct Values<'a> {
    layout: &'a Family,
    nodes: &'a NodeArgs,
    setup: Setup,
    demand: Demand,
}

impl Display for Values<'_> {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        let nodes = self.nodes;
        if nodes.weights == Precision::Fp8 {
            writeln!(out, "# The model must be an FP8 checkpoint.")?;
        }
        if let Some(drafts) = &self.setup.drafts {
            writeln!(out, "# The model needs speculativeConfig: {}", terminal(&drafts.config.to_string()))?;
        }
        writeln!(
            out,
            "modelDefaults: {{blockTokens: {}, kvDtype: {}}}",
            self.setup.model.layout.block_tokens,
            nodes.kv_dtype.as_str()
        )?;
        // The last value of a key wins, and YAML allows it only one.
        let settings: BTreeMap<_, _> = self.setup.settings.iter().map(|(key, value)| (key, value)).collect();
        if !settings.is_empty() {
            writeln!(out, "settings:")?;
        }
        settings.iter().try_for_each(|(key, value)| writeln!(out, "  {key}: {}", json!(value)))?;
        self.coordinator(out)?;
        self.pool(out, "prefill", &self.layout.prefill)?;
        self.pool(out, "decode", &self.layout.decode)?;
        if let Some(size) = nodes.kv_shared_size.filter(|size| size.as_u64() > 0) {
            writeln!(out, "kvShared:\n  size: {}", mib(size.as_u64()))?;
            writeln!(out, "  volume: {{persistentVolumeClaim: {{claimName: millrace-kv-shared}}}}  # create it, as ReadWriteMany")?;
        }
        Ok(())
    }
}

impl<'a> Values<'a> {
    pub fn new(layout: &'a Family, base: &Setup, nodes: &'a NodeArgs) -> Self {
        Self { layout, nodes, setup: layout.setup(base), demand: Demand::default() }
    }

    pub fn under(self, demand: Demand) -> Self {
        Self { demand, ..self }
    }

    pub fn control_plane(&self) -> ControlPlane {
        let Self { layout, setup, .. } = self;
        let cached_blocks = |pool: &Pool| (self.host_bytes(pool) + setup.disk_bytes) / setup.bare_block_bytes();
        let blocks: u64 = [&layout.prefill, &layout.decode]
            .map(|pool| u64::from(pool.nodes()) * listed_blocks(setup, cached_blocks(pool)))
            .iter()
            .sum();
        let parsing = PARSING_CORES * (PARSING_BYTES + PARSING_BYTES_PER_TOKEN * setup.model.spec.max_positions as u64);
        let idle_bytes = COORDINATOR_BYTES + INDEX_BYTES_PER_BLOCK * blocks.min(INDEX_BLOCKS_MAX) + parsing;
        ControlPlane::new(self.demand, setup.gateways, layout.prefill.nodes() + layout.decode.nodes(), idle_bytes)
    }

    fn coordinator(&self, out: &mut Formatter<'_>) -> fmt::Result {
        let Self { layout, setup, .. } = self;
        let ControlPlane { gateways, voters, proxies } = self.control_plane();
        writeln!(out, "coordinator:\n  replicas: {voters}\n  resources: {}", gateways.resources())?;
        if gateways.count > voters {
            writeln!(out, "  learners: {}", gateways.count - voters)?;
        }
        if setup.serves_late {
            writeln!(out, "  serveLate: true")?;
        }
        if layout.mode == Mode::Disaggregated {
            writeln!(out, "  extraArgs: [--route=split]")?;
        }
        writeln!(out, "proxy:\n  replicas: {}\n  resources: {}", proxies.count, proxies.resources())
    }

    fn pool(&self, out: &mut Formatter<'_>, role: &str, pool: &Pool) -> fmt::Result {
        let (tensor, stages) = (pool.parallel.tensor, pool.parallel.pipeline);
        writeln!(out, "{role}:\n  replicas: {}\n  gpu: true\n  tensorParallelSize: {tensor}", pool.replicas)?;
        let (data, pod_nodes) = (pool.parallel.data, pod_nodes(pool));
        writeln!(out, "  pipelineParallelSize: {stages}\n  nnodes: {}", stages * data / pod_nodes)?;
        if data > 1 {
            writeln!(out, "  dataParallelSize: {data}\n  enableExpertParallel: true")?;
        }
        writeln!(out, "  pinRole: {}", self.layout.mode != Mode::Elastic)?;
        let limits = self.setup.limits(pool).unwrap_or(GpuLimits::new(pool.step_tokens, self.setup.sequences_of(pool)));
        let GpuLimits { step_tokens: tokens, sequences, .. } = limits;
        match limits.long_prompts {
            false => writeln!(out, "  maxNumBatchedTokens: {tokens}\n  extraArgs: [--max-num-seqs={sequences}]")?,
            true => writeln!(out, "  extraArgs: [--step-tokens={tokens}, --max-num-seqs={sequences}]")?,
        }
        self.memory(out, pool)?;
        let wanted = self.data_connections();
        let connections = wanted.min(CONNECTIONS_MAX);
        write!(out, "  dataConnections: {connections}")?;
        if wanted > connections {
            write!(
                out,
                "  # the limit; each must carry {:.1} times the measured rate",
                f64::from(wanted) / f64::from(connections)
            )?;
        }
        let node_cpus = CPUS_PER_GPU * tensor + connections as usize + self.storage_cpus();
        writeln!(out, "\n  resources: {{requests: {{cpu: {}}}}}", pod_nodes * node_cpus)?;
        if !self.setup.other_devices.is_empty() {
            let product = json!(gpu_product(&self.setup.device_of(pool).name));
            writeln!(out, "  nodeSelector: {{{PRODUCT_LABEL}: {product}}}  # compare with: kubectl get nodes -L {PRODUCT_LABEL}")?;
        }
        writeln!(out, "  tolerations: [{{key: nvidia.com/gpu, operator: Exists}}]")?;
        writeln!(out, "  rollingUpdate: {{maxSurge: 0, maxUnavailable: 1}}  # no spare GPUs, so an upgrade runs one node short")
    }

    fn memory(&self, out: &mut Formatter<'_>, pool: &Pool) -> fmt::Result {
        writeln!(out, "  gpuMemoryUtilization: {}", self.setup.gpu_memory_utilization)?;
        writeln!(out, "  kvHostSize: {}  # the chart derives the memory limit from it", mib(self.host_bytes(pool)))?;
        if pool.device_blocks.or(self.nodes.kv_blocks).is_some() {
            writeln!(out, "  kvCacheSize: {}", mib(self.device_bytes(pool)))?;
        }
        if self.setup.kv_offload {
            writeln!(out, "  kvOffload: true")?;
        }
        if self.setup.disk_bytes > 0 {
            writeln!(out, "  kvDisk: {{size: {}}}", mib(self.setup.disk_bytes * pod_nodes(pool) as u64))?;
        }
        Ok(())
    }

    /// Enough for the KV that a prefill node computes at full speed, as far as its link carries it.
    fn data_connections(&self) -> u32 {
        let pool = self.layout.prefill;
        let device = self.setup.device_of(&pool);
        let (shape, mut work) = (self.setup.shape(&pool), Work::default());
        work.prefill(&shape, 0.0, pool.step_tokens.into(), true);
        let step_bytes = self.setup.history_bytes(pool.step_tokens.into()) as f64;
        let bytes_per_s =
            (step_bytes * 1e6 * pool.parallel.pipeline as f64 / shape.step_us(device, &work)).min(self.setup.link_rate(&pool));
        ((bytes_per_s / CONNECTION_BYTES_PER_S).ceil() as u32).max(1)
    }

    /// Enough to load KV at the rate that was simulated.
    fn storage_cpus(&self) -> usize {
        let has_storage = self.setup.disk_bytes > 0 || self.setup.shared_bytes > 0;
        if has_storage { (self.setup.storage_bytes_per_s / STORAGE_BYTES_PER_CORE_S).ceil() as usize } else { 0 }
    }

    /// The KV pool on the GPUs of one node.
    pub fn device_bytes(&self, pool: &Pool) -> u64 {
        self.setup.pool_bytes(pool).unwrap_or_default().device
    }

    /// The one in its host memory.
    pub fn host_bytes(&self, pool: &Pool) -> u64 {
        self.setup.pool_bytes(pool).unwrap_or_default().host
    }
}

/// About the entries that a node with so many cached blocks has in the KV index.
pub fn listed_blocks(setup: &Setup, cached_blocks: u64) -> u64 {
    cached_blocks.min(LISTED_BLOCKS + cached_blocks * u64::from(setup.model.layout.block_tokens) / GRID_TOKENS)
}

/// The usual value of [`PRODUCT_LABEL`] for a kind of GPU. That of a user's own device file is taken from its name.
fn gpu_product(device: &str) -> String {
    match device {
        "h100" => "NVIDIA-H100-80GB-HBM3".into(),
        "h200" => "NVIDIA-H200".into(),
        "a100" => "NVIDIA-A100-SXM4-80GB".into(),
        "rtx-pro-6000" => "NVIDIA-RTX-PRO-6000-Blackwell-Server-Edition".into(),
        "rtx-4090" => "NVIDIA-GeForce-RTX-4090".into(),
        name => name.replace(' ', "-"),
    }
}

/// The data-parallel ranks of one pod.
fn pod_nodes(pool: &Pool) -> usize {
    (1..=GPUS_PER_HOST / pool.parallel.tensor).rfind(|nodes| pool.parallel.data.is_multiple_of(*nodes)).unwrap_or(1)
}

fn mib(bytes: u64) -> String {
    format!("{}MiB", bytes.div_ceil(1 << 20))
}
