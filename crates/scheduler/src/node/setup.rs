//! How a node is made.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::string::String;

use millrace_types::device::DeviceReport;
use millrace_types::ids::{Generation, Time};
use millrace_types::layout::{HeadPages, Windows};
use millrace_types::limits::DRAIN_MAX_US;
use millrace_types::message::Join;
use millrace_types::speculate::Speculation;

use super::geometry::Geometry;
use super::roles::{RoleSetup, Roles};
use super::{Counts, Node, Peers, Rates, Startup, Upkeep, Uplinks};
use crate::batch::{Batch, BatchConfig};
use crate::tier::TierConfig;
use crate::watchdog::Watchdog;

/// What a node is, and what its engine and its driver can do.
#[derive(Clone, Debug)]
pub struct NodeSetup {
    /// How it asks to be a member.
    pub join: Join,
    /// The scheduler's limits.
    pub batch: BatchConfig,
    /// The sliding-window layers, and the physical blocks of a pool that keeps only their windows ([`Batch::with_windows`]).
    pub windows: Option<(Windows, u32)>,
    /// With `windows`: the pages that the KV memory has beyond `batch.slots` whole blocks.
    pub extra_pages: usize,
    /// Of [`EngineInfo::head_kv`](millrace_types::engine::EngineInfo::head_kv). The driver then handles [`NodeOutput::ClearHead`](super::NodeOutput::ClearHead).
    pub head: Option<HeadPages>,
    /// Turns on storage tiers, retention and fetching.
    pub tiers: Option<TierConfig>,
    /// [`EngineInfo::speculation`](millrace_types::engine::EngineInfo::speculation).
    pub speculation: Speculation,
    /// [`Engine::device_report`](millrace_types::engine::Engine::device_report).
    pub device: Option<DeviceReport>,
    /// [`EngineInfo::reads_by_layer`](millrace_types::engine::EngineInfo::reads_by_layer): steps may then run beside the loads of `tiers`.
    pub reads_by_layer: bool,
    /// [`EngineInfo::layer_pages_max`](millrace_types::engine::EngineInfo::layer_pages_max).
    pub layer_pages_max: u16,
    /// The driver answers [`NodeOutput::Mask`](super::NodeOutput::Mask) with the engine's [masker](millrace_types::engine::EngineInfo::masker).
    pub offloads_masks: bool,
    /// The driver answers [`NodeOutput::Encode`](super::NodeOutput::Encode) with the engine's image encoder.
    pub encodes_images: bool,
    /// The capacity of the engine's [adapter cache](millrace_types::engine::EngineInfo::adapters); 0 without one.
    pub adapters_max: usize,
    /// The highest rank of an adapter in that cache; 0 without one.
    pub max_lora_rank: u32,
    /// [`EngineInfo::pipeline_depth`](millrace_types::engine::EngineInfo::pipeline_depth). With more than 1, no step runs beside a load.
    pub pipeline_depth: usize,
    /// [`EngineInfo::schedules_async`](millrace_types::engine::EngineInfo::schedules_async).
    pub async_scheduling: bool,
    /// [`EngineInfo::takes_late_masks`](millrace_types::engine::EngineInfo::takes_late_masks). The driver then handles
    /// [`NodeOutput::StepMasks`](super::NodeOutput::StepMasks).
    pub takes_late_masks: bool,
    /// The shortest [step deadline](crate::watchdog); 0 for none.
    pub step_timeout_us: u64,
    /// How long a stopping node drains.
    pub shutdown_timeout_us: u64,
    /// The node tests its engine after repeated failures, and the driver handles
    /// [`NodeOutput::EngineBroken`](super::NodeOutput::EngineBroken).
    pub checks_engine: bool,
    /// By default it keeps its role.
    pub roles: RoleSetup,
    /// Its `--zone`; empty for none.
    pub zone: String,
}

impl NodeSetup {
    /// A node with a KV pool in host memory and nothing else.
    #[must_use]
    pub fn new(join: Join, batch: BatchConfig) -> Self {
        Self {
            join,
            batch,
            windows: None,
            extra_pages: 0,
            head: None,
            tiers: None,
            speculation: Speculation::default(),
            device: None,
            reads_by_layer: false,
            layer_pages_max: 1,
            offloads_masks: false,
            encodes_images: false,
            adapters_max: 0,
            max_lora_rank: 0,
            pipeline_depth: 1,
            async_scheduling: false,
            takes_late_masks: false,
            step_timeout_us: 0,
            shutdown_timeout_us: DRAIN_MAX_US,
            checks_engine: false,
            roles: RoleSetup { pinned: true, core_group: 0 },
            zone: String::new(),
        }
    }
}

impl Node {
    /// A node that is not a member yet. Its first outputs open its storage.
    #[must_use]
    pub fn from_setup(setup: NodeSetup) -> Self {
        let details = super::details::of_setup(&setup);
        let NodeSetup {
            join,
            batch,
            windows,
            extra_pages,
            head,
            tiers,
            speculation,
            device,
            reads_by_layer,
            layer_pages_max,
            offloads_masks,
            encodes_images,
            adapters_max,
            pipeline_depth,
            async_scheduling,
            takes_late_masks,
            step_timeout_us,
            shutdown_timeout_us,
            checks_engine,
            roles,
            max_lora_rank: _,
            zone: _,
        } = setup;
        let roles = Roles::new(roles, join.role, batch.rows_max);
        let mut scheduler = match windows {
            Some((windows, slots)) => Batch::with_extra_pages(batch, windows, slots, extra_pages),
            None => Batch::new(batch),
        };
        scheduler.enable_pipeline(pipeline_depth);
        if async_scheduling {
            scheduler.enable_async_scheduling();
        }
        if takes_late_masks {
            scheduler.allow_late_masks();
        }
        scheduler.enable_speculation(speculation);
        scheduler.enable_adapters(adapters_max);
        if encodes_images {
            scheduler.encode_images();
        }
        if offloads_masks {
            scheduler.offload_masks();
        }
        device.into_iter().for_each(|report| scheduler.device_reported(report));
        let mut node = Self {
            name: join.name.clone(),
            details,
            is_standby: None,
            geometry: Geometry { layout: join.model.layout, head, windows: scheduler.pool().windows().cloned() },
            now: Time(0),
            batch: scheduler,
            uplinks: Uplinks::new(join),
            not_yet: String::new(),
            peers: Peers::default(),
            leaving: BTreeMap::new(),
            paces: BTreeMap::new(),
            paths: super::paths::Paths::default(),
            arriving: BTreeMap::new(),
            received: VecDeque::new(),
            cancelled: VecDeque::new(),
            unconfirmed: VecDeque::new(),
            startup: Startup::Ready,
            migrating: Default::default(),
            precopies: Default::default(),
            preloads: Default::default(),
            upkeep: Upkeep::default(),
            stores: Default::default(),
            loads: Default::default(),
            serving: Default::default(),
            copies: Default::default(),
            succession: Default::default(),
            hits: Default::default(),
            step_due: false,
            rates: Rates::default(),
            roles,
            reports: Default::default(),
            sharing: Default::default(),
            sessions: super::sessions::Sessions::default(),
            cache_use: super::cache_use::CacheUseReports::default(),
            watchdog: Watchdog::new(step_timeout_us),
            engine_failures: checks_engine.then_some(0),
            in_flight: VecDeque::new(),
            gateways: BTreeMap::new(),
            asking: BTreeMap::new(),
            splitting: BTreeMap::new(),
            ending: BTreeSet::new(),
            counts: Counts::default(),
            generation: Generation(0),
            stopping: None,
            group: None,
            shutdown_timeout_us,
            effects: VecDeque::new(),
        };
        tiers.into_iter().for_each(|config| node.open_tiers(config));
        if reads_by_layer && pipeline_depth <= 1 {
            node.loads.allow_overlap(node.geometry.layout.layers, layer_pages_max.saturating_sub(1));
        }
        if node.stores.is_opening() {
            node.startup = Startup::Scanning { until: None };
        }
        node
    }
}
