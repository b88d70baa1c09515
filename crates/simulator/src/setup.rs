//! What is simulated: the model, the GPUs, the two pools and the flags of their nodes.

use millrace_checkpoint::spec::Parallel;
use millrace_cluster::cluster::REPLICAS_MAX;
use millrace_control::route::policy::Policy;
use millrace_options::{StepFlags, StepSize, defaults};
use millrace_scheduler::batch::BatchConfig;
use millrace_scheduler::tier::{Limits, NodeSizes, TierConfig};
use millrace_timing::{Device, Model, Shape};
use millrace_types::layout::KvLayout;
use millrace_types::limits::NODES_MAX;
use millrace_types::message::ModelIdentity;

use crate::Drafts;
use crate::memory::BLOCKS_MAX;
use crate::node::Host;
use crate::storage::RecordBytes;

/// See [`Setup::nominal_layout`]. A span then has 32 MiB, which take 2.7 ms at 100 Gb/s.
const COARSENESS: u16 = 16;
/// The link that is assumed for each default data connection. A slower core needs more connections to fill it (docs/tuning.md).
const CONNECTION_BYTES_PER_S: f64 = 1.25e9;

/// A cluster that cannot be simulated. The text names the cause.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SetupError(pub(crate) String);

/// The nodes of one role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pool {
    /// How many. A data-parallel group counts as one.
    pub replicas: u32,
    /// The ranks of each.
    pub parallel: Parallel,
    /// `--step-tokens`.
    pub step_tokens: u32,
    /// Their kind of GPU: 0 for [`Setup::device`], and from 1 on one of [`Setup::other_devices`].
    pub device: usize,
    /// In place of [`Setup::device_blocks`].
    pub device_blocks: Option<u32>,
}

impl Pool {
    /// So many nodes, each with these ranks and this token budget.
    #[must_use]
    pub const fn new(replicas: u32, parallel: Parallel, step_tokens: u32) -> Self {
        Self { replicas, parallel, step_tokens, device: 0, device_blocks: None }
    }

    /// Its nodes as the cluster lists them: one for each data-parallel rank.
    #[must_use]
    pub const fn nodes(&self) -> u32 {
        self.replicas * self.parallel.data as u32
    }

    /// GPUs of all its nodes.
    #[must_use]
    pub const fn devices(&self) -> u32 {
        self.replicas * self.parallel.world() as u32
    }
}

/// A cluster.
#[derive(Clone, Debug)]
pub struct Setup {
    /// What it serves.
    pub model: Model,
    /// The model's draft head, if nodes speculate.
    pub drafts: Option<Drafts>,
    /// The GPUs of a pool that names no other kind.
    pub device: Device,
    /// Further kinds of GPU; see [`Pool::device`].
    pub other_devices: Vec<Device>,
    /// The prefill nodes.
    pub prefill: Pool,
    /// The decode nodes.
    pub decode: Pool,
    /// Coordinators. Each is a gateway with its own queue and its own view of the nodes' loads.
    pub gateways: u32,
    /// The coordinator's `--route`.
    pub policy: Policy,
    /// Its `--serve-late`.
    pub serves_late: bool,
    /// Prefill nodes do not decode, and all decode nodes do.
    pub pins_roles: bool,
    /// Decode nodes read shared storage for prefill nodes too.
    pub has_dual_path: bool,
    /// Keys and values, as for `millctl config set`. A later one wins.
    pub settings: Vec<(String, String)>,
    /// Tenants beside the default one, with their weights.
    pub tenants: Vec<(String, u32)>,
    /// Their other settings.
    pub tenant_settings: Vec<(String, millrace_cluster::cluster::TenantSetting, u64)>,
    /// `--max-num-seqs` on [`Self::device`]. Other kinds of GPU take it from [`Self::size_steps`].
    pub sequences_max: u32,
    /// The flags that state a limit of the steps. A node may lower the others.
    pub(crate) step_flags: StepFlags,
    /// `--gpu-memory-utilization`.
    pub gpu_memory_utilization: f64,
    /// `--num-gpu-blocks-override`.
    pub device_blocks: Option<u32>,
    /// `--kv-host-size`, which includes a copy of the device's pool. By default twice that pool, or more if that would not
    /// hold each of the device's blocks with its recurrent states.
    pub host_bytes: Option<u64>,
    /// `--kv-offload`.
    pub kv_offload: bool,
    /// `--kv-disk-size`; 0 for no disk.
    pub disk_bytes: u64,
    /// `--kv-shared-size`; 0 for no shared storage.
    pub shared_bytes: u64,
    /// `--kv-write-delay`, in microseconds; `None` for the default.
    pub write_delay_us: Option<u64>,
    /// `--kv-index-share`; `None` for the default.
    pub index_share: Option<u32>,
    /// At which a node reads each of the two, and at which it writes.
    pub storage_bytes_per_s: f64,
    /// Steps take so many times what the timing model says.
    pub step_time_factor: f64,
    /// Of a node's network interface, in each direction.
    pub link_bytes_per_s: f64,
    /// In place of that rate, a node has what its default data connections carry on a host with enough cores.
    pub has_default_connections: bool,
    /// Nodes at other sites than the coordinators.
    pub zones: crate::Zones,
}

impl Setup {
    /// One decode node on one GPU, with that GPU's default step, a 100 Gb/s network and no storage tier.
    #[must_use]
    pub fn new(model: Model, device: Device) -> Self {
        let step = default_step(&device);
        let pool = |replicas| Pool::new(replicas, Parallel::new(1, 1, false), step.tokens);
        Self {
            model,
            drafts: None,
            device,
            other_devices: Vec::new(),
            prefill: pool(0),
            decode: pool(1),
            gateways: 1,
            policy: Policy::Auto,
            serves_late: false,
            pins_roles: false,
            has_dual_path: true,
            settings: Vec::new(),
            tenants: Vec::new(),
            tenant_settings: Vec::new(),
            sequences_max: step.sequences,
            step_flags: StepFlags::default(),
            gpu_memory_utilization: defaults::GPU_MEMORY_UTILIZATION,
            device_blocks: None,
            host_bytes: None,
            kv_offload: false,
            disk_bytes: 0,
            shared_bytes: 0,
            write_delay_us: None,
            index_share: None,
            storage_bytes_per_s: 5e9,
            step_time_factor: 1.0,
            link_bytes_per_s: 12.5e9,
            has_default_connections: false,
            zones: crate::Zones::default(),
        }
    }

    /// Gives both pools the step that a node with these flags has on their GPUs.
    pub fn size_steps(&mut self, flags: StepFlags) {
        self.step_flags = flags;
        self.sequences_max = self.step_on(0).sequences;
        self.prefill.step_tokens = self.step_on(self.prefill.device).tokens;
        self.decode.step_tokens = self.step_on(self.decode.device).tokens;
    }

    /// Every kind of GPU, in the order of [`Pool::device`].
    pub fn kinds(&self) -> impl Iterator<Item = &Device> {
        std::iter::once(&self.device).chain(&self.other_devices)
    }

    /// The GPUs of `pool`.
    ///
    /// # Panics
    /// The pool names a kind that [`Self::other_devices`] lacks.
    #[must_use]
    pub fn device_of(&self, pool: &Pool) -> &Device {
        self.kind(pool.device)
    }

    /// So many nodes with these ranks on a kind of GPU, with the token budget that they have there.
    #[must_use]
    pub fn pool_on(&self, device: usize, replicas: u32, parallel: Parallel) -> Pool {
        Pool { device, ..Pool::new(replicas, parallel, self.step_on(device).tokens) }
    }

    /// The `--max-num-seqs` of a node of `pool`, before it lowers that for lack of memory.
    #[must_use]
    pub fn sequences_of(&self, pool: &Pool) -> u32 {
        if pool.device == 0 { self.sequences_max } else { self.step_on(pool.device).sequences }
    }

    fn kind(&self, device: usize) -> &Device {
        device.checked_sub(1).map_or(&self.device, |other| &self.other_devices[other])
    }

    fn step_on(&self, device: usize) -> StepSize {
        self.step_flags.on_device(default_step(self.kind(device)))
    }

    /// GPUs of the cluster.
    #[must_use]
    pub const fn devices(&self) -> u32 {
        self.prefill.devices() + self.decode.devices()
    }

    /// Bytes of a KV block, with the draft head's layer.
    #[must_use]
    pub fn block_bytes(&self) -> u64 {
        self.with_head_kv(self.model.layout.block_bytes() as u64)
    }

    /// So many bytes of the model's KV, and those of the draft head for the same tokens.
    pub(crate) fn with_head_kv(&self, bytes: u64) -> u64 {
        bytes + self.drafts.as_ref().map_or(0, |_| bytes / u64::from(self.model.layout.layers))
    }

    /// The bytes a second that a node of `pool` sends, and that it receives.
    #[must_use]
    pub fn link_rate(&self, pool: &Pool) -> f64 {
        if !self.has_default_connections {
            return self.link_bytes_per_s;
        }
        CONNECTION_BYTES_PER_S * defaults::data_connections(usize::MAX, pool.parallel.node_ranks()) as f64
    }

    /// What one rank of `pool` computes.
    #[must_use]
    pub fn shape(&self, pool: &Pool) -> Shape {
        Shape::new(&self.model, pool.parallel.tensor).with_data(pool.parallel.data).with_step_tokens(pool.step_tokens)
    }

    pub(crate) fn check_size(&self, hosts: &[Host]) -> Result<(), SetupError> {
        if !(1..=NODES_MAX).contains(&hosts.len()) {
            return Err(SetupError(format!("a cluster has 1 to {NODES_MAX} nodes, not {}", hosts.len())));
        }
        if !(1..=REPLICAS_MAX).contains(&(self.gateways as usize)) {
            return Err(SetupError(format!("a cluster has 1 to {REPLICAS_MAX} gateways, not {}", self.gateways)));
        }
        if hosts.iter().map(|host| u64::from(host.blocks.slots)).sum::<u64>() > BLOCKS_MAX {
            return Err(SetupError(format!(
                "the KV pools have over {BLOCKS_MAX} blocks; raise --block-size or lower --kv-host-size"
            )));
        }
        let block_bytes = self.model.layout.block_bytes() as u64;
        match [self.disk_bytes, self.shared_bytes].into_iter().find(|bytes| (1..block_bytes).contains(bytes)) {
            Some(bytes) => Err(SetupError(format!("a storage tier has {bytes} bytes, but one KV block takes {block_bytes}"))),
            None => Ok(()),
        }
    }

    /// The layout that nodes and the gateway are told. Its pages are about [`COARSENESS`] times too small, so that a transfer has
    /// that many times fewer spans to simulate. Links and storage take the real pages' time, so the rates that nodes measure fit.
    pub(crate) fn nominal_layout(&self) -> KvLayout {
        KvLayout { head_dim: self.model.layout.head_dim.div_ceil(COARSENESS), ..self.model.layout }
    }

    /// The real bytes of pages that have so many in the nominal layout.
    pub(crate) fn real_bytes(&self, nominal_bytes: u64) -> u64 {
        nominal_bytes / self.nominal_layout().cell_bytes() as u64 * self.model.layout.cell_bytes() as u64
    }

    pub(crate) fn identity(&self) -> ModelIdentity {
        ModelIdentity { name: "simulated".into(), weights: [1; 32], tokenizer: [2; 32], layout: self.nominal_layout() }
    }

    pub(crate) fn batch(&self, host: &Host) -> BatchConfig {
        let limits = host.blocks.limits;
        BatchConfig {
            block_tokens: self.model.layout.block_tokens,
            slots: host.blocks.host,
            step_tokens_max: limits.step_tokens,
            prompt_step_us: if limits.long_prompts { u64::from(defaults::PROMPT_STEP_MS) * 1000 } else { 0 },
            rows_max: limits.sequences,
            context_max: u32::try_from(self.model.spec.max_positions).unwrap_or(u32::MAX),
            headroom_blocks: 1,
            waiting_max: defaults::WAITING,
            fingerprint: self.identity().fingerprint(),
        }
    }

    pub(crate) fn tiers(&self, pool_blocks: u32) -> TierConfig {
        let (real_bytes, record_bytes) = (self.model.layout.block_bytes() as u64, self.nominal_layout().block_bytes() as u64);
        let limits = |bytes: u64| (bytes > 0).then(|| Limits::new(bytes / real_bytes * record_bytes, None));
        let windows = self.windows();
        let bare_bytes = RecordBytes::new(self, self.model.layout).bare;
        let sizes = NodeSizes { layout: self.model.layout, pool_blocks: pool_blocks as usize, bare_bytes, head_bytes: 0 };
        let mut config = TierConfig::of_node(&sizes, windows.as_ref());
        (config.disk, config.shared) = (limits(self.disk_bytes), limits(self.shared_bytes));
        config.record_bytes = record_bytes;
        config.forwards = self.has_dual_path;
        // This storage reads whole records, so a batch must not be sized for slices of them.
        config.slice_bytes_min = 0;
        if windows.is_some() {
            let nominal = RecordBytes::new(self, self.nominal_layout());
            config.bare_record_bytes = Some(nominal.bare);
            config.window_record_bytes = nominal.window;
        }
        config.write_delay_us = self.write_delay_us.unwrap_or(config.write_delay_us);
        config.index_share = self.index_share.or(config.index_share);
        config
    }
}

fn default_step(device: &Device) -> StepSize {
    defaults::gpu_step(&device.name, (device.datasheet.memory_gib * f64::from(1 << 30)) as u64)
}
