//! The shell of a node, the same for prefill and decode: links, engine thread, drive loop. The binaries bring the engine.
//!
//! [`process::run_node`] introduces the parts to one another and runs until shutdown. The life of an attempt, seen from here:
//! `Assign` -> batch -> engine, layer by layer -> streams to the decoder -> first token to the gateway -> `Received` -> release;
//! or, on the other side, `Open` -> slots reserved -> cells verified one by one -> batch -> tokens to the gateway.

mod adapters;
pub mod args;
mod compute;
mod cpu_wait;
mod drive;
mod engine_time;
mod event;
pub mod follower;
mod group;
mod health;
pub mod hosts;
mod images;
mod links;
mod masks;
mod metrics;
mod observe;
mod pages;
mod priority;
mod probes;
pub mod process;
mod receiving;
mod replicas;
mod sending;
mod stalls;
mod storage;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod warnings;
mod weights;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context, Result};
use millrace_kernels::slab::KvSlab;
use millrace_scheduler::batch::BatchConfig;
use millrace_scheduler::node::{Node, NodeSetup, RoleSetup};
use millrace_types::address::HostPort;
use millrace_types::engine::{Engine, EngineInfo, MemoryLimits};
use millrace_types::ids::{Epoch, NodeId, ReplicaId, Time};
use millrace_types::message::{Capabilities, Hello, Join, LinkPurpose, ModelIdentity, NodeDetails};
use tokio::sync::{mpsc, watch};

use self::compute::{Compute, Overlap};
use millrace_net::endpoint::Endpoint;
use millrace_net::pki::PeerIdentity;
use millrace_net::shutdown::Shutdown;

/// What a node serves, and whom.
struct Config {
    /// Where other nodes reach it, when that is another address than its endpoint's.
    advertise: Option<HostPort>,
    coordinators: Vec<(ReplicaId, HostPort)>,
    model: ModelIdentity,
    batch: BatchConfig,
    /// Whether KV leaves as soon as a layer has it; else when the prompt is computed.
    by_layer: bool,
    /// The shortest step deadline; 0 for none.
    step_timeout_us: u64,
    shutdown_timeout_us: u64,
    roles: RoleSetup,
    /// Empty for none.
    zone: String,
    /// Empty for none.
    rollout: String,
    adapter_copies: Arc<millrace_adapters::Copies>,
    placement: millrace_options::placement::Report,
}

/// What a node runs on.
struct Parts {
    /// Its certificate says who the node is.
    endpoint: Endpoint,
    engine: Box<dyn Engine>,
    info: EngineInfo,
    slab: Arc<KvSlab>,
    storage: storage::Setup,
    offer: Option<Arc<weights::Offer>>,
    shutdown: Shutdown,
    status: watch::Sender<health::Status>,
}

impl Config {
    /// Serves until shutdown. Fails if the cluster refuses the node, or its device or one of its threads is gone.
    async fn serve(mut self, parts: Parts) -> Result<()> {
        let Parts { endpoint, mut engine, info, slab, storage, offer, shutdown, status } = parts;
        let overlap = Overlap::of(&info);
        let limits = info.memory_limits;
        self.lower_steps(&limits);
        let (hello, join) = self.introduction(&endpoint)?;

        let (events_tx, events) = mpsc::channel(event::EVENTS_MAX);
        let pages = pages::Pages::new(slab).with_head(info.head_kv.clone())?;
        let streams = receiving::StreamContext { gates: receiving::Gates::default(), pages, events: events_tx.clone() };
        self.adapter_copies.move_from_cache()?;
        let keeping = Arc::new(adapters::Keeping::new(self.adapter_copies.clone()));
        tokio::spawn(adapters::fetch_copies(keeping.clone(), endpoint.clone(), hello.clone(), events_tx.clone()));
        let dialer = links::Links::new(endpoint.clone(), hello, streams.clone(), keeping.clone());
        if let Some(digest) = info.config_digest {
            dialer.report_config(digest);
        }
        let group = group::Group::watch(info.group);
        let (replicas, told) = mpsc::channel(links::LISTS_MAX);
        tokio::spawn(dialer.clone().keep_uplinks(self.coordinators, told));
        tokio::spawn(dialer.clone().accept(offer.clone()));

        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let masks = info.masker.map(|masker| masks::MaskWorkers::start(&masker, &events_tx, cores));
        let masks = masks.transpose().context("starting the threads for grammars")?;
        let images = info.image_encoder.map(|encoder| images::ImageWorkers::start(&encoder, &events_tx)).transpose()?;
        let cache = info.adapters;

        let name = join.name.clone();
        let windows = info.windows;
        let slab = &streams.pages.model;
        // A paged slab has more physical blocks than whole ones, since a block outside the windows lacks their pages.
        let slots = if slab.whole_slots() < slab.slots() { slab.slots() as u32 } else { self.batch.slots };
        let node = Node::from_setup(NodeSetup {
            join,
            batch: self.batch,
            windows: windows.clone().map(|windows| (windows, slots)),
            extra_pages: slab.extra_pages(),
            head: info.head_kv.map(|head| head.pages),
            tiers: Some(storage.config),
            speculation: info.speculation,
            device: engine.device_report(),
            reads_by_layer: info.reads_by_layer,
            layer_pages_max: info.layer_pages_max,
            offloads_masks: masks.is_some(),
            encodes_images: images.is_some(),
            adapters_max: cache.as_ref().map_or(0, |cache| cache.capacity),
            max_lora_rank: cache.as_ref().map_or(0, |cache| u32::try_from(cache.rank_max).unwrap_or(u32::MAX)),
            pipeline_depth: info.pipeline_depth,
            async_scheduling: info.schedules_async,
            takes_late_masks: info.takes_late_masks,
            step_timeout_us: self.step_timeout_us,
            shutdown_timeout_us: self.shutdown_timeout_us,
            checks_engine: true,
            roles: self.roles,
            zone: self.zone,
        });

        let mut details = node.details();
        details.offers_model = offer.as_ref().map(|offer| offer.origin());
        details.ranks = info.ranks;
        details.sampling_defaults = info.sampling_defaults;
        details.tokenizer_content = info.tokenizer_content;
        details.tokenizer_parts = info.tokenizer_parts;
        details.rollout = self.rollout;
        let remote_weights = warnings::of_remote_weights(&self.placement);
        details.cpu_placement = self.placement.summary;
        let lasting = info.warnings.into_iter().chain(self.placement.warning).chain(remote_weights).collect();
        let warnings = warnings::Warnings::new(lasting, slab, self.model.layout.block_tokens);
        details.gpu = engine.gpu();
        details.warnings = warnings.current(Time(0));
        details.image_pixels_max = limits.image_pixels_max;
        details.context_flags = limits.context_flags;
        warn_of_short_context(&node, &details);
        details.data_parallel = group.ranks.as_ref().map(|ranks| ranks.details());
        details.adapters = cache.iter().flat_map(|cache| cache.declared.clone()).collect();
        details.adapter_copies = cache.is_some().then(Default::default);

        let adapters = cache.map(|cache| adapters::AdapterWorkers::new(cache, self.adapter_copies, events_tx.clone()));
        let compute = Compute::start(engine, overlap, events_tx, self.by_layer).context("starting the engine's thread")?;
        let drive = drive::Drive {
            name,
            began: Instant::now(),
            node,
            record_bytes: storage.config.bare_record_bytes.unwrap_or(storage.config.record_bytes),
            storage: storage.start(&streams)?,
            events,
            links: HashMap::new(),
            dialer,
            compute,
            group: group.clone(),
            masks,
            images,
            adapters,
            keeping,
            engine_time: engine_time::EngineTime::default(),
            stalls: stalls::Stalls::default(),
            adapter_failures: adapters::Failures::default(),
            spans: sending::Spans::new(streams.clone(), offer.map(|offer| offer.kv.clone()).unwrap_or_default()),
            streams,
            windows,
            details,
            warnings,
            replicas,
            status,
            over: false,
            observer: observe::Observer::new(&self.model),
        };
        drive.observer.metrics.paths.get_or_init(|| endpoint.data_paths().unwrap_or_default());
        let result = drive.run(shutdown).await;
        endpoint.close("the node has stopped").await;
        group.close().await;
        result
    }

    fn lower_steps(&mut self, limits: &MemoryLimits) {
        let batch = &mut self.batch;
        batch.step_tokens_max = batch.step_tokens_max.min(limits.step_tokens.unwrap_or(u32::MAX));
        batch.rows_max = batch.rows_max.min(limits.sequences.unwrap_or(u32::MAX));
        if limits.bounds_prompts {
            batch.prompt_step_us = 0;
        }
    }

    /// What the node says of itself: to everybody, and to the cluster.
    fn introduction(&self, endpoint: &Endpoint) -> Result<(Hello, Join)> {
        let PeerIdentity { cluster, role, name } = endpoint.me().clone();
        let local = endpoint.local_addr().context("the node's own address")?;
        let address = self.advertise.clone().unwrap_or(local.into()).to_string();
        let (instance, model, slots) = (rand::random(), self.model.clone(), self.batch.slots);
        let (node, epoch) = (NodeId::default(), Epoch::default());
        let hello =
            Hello { cluster, name: name.clone(), instance, node, epoch, model: Some(model.clone()), purpose: LinkPurpose::Main };
        Ok((hello, Join { name, role, address, instance, pid: std::process::id(), model, slots }))
    }
}

/// Says so if a GPU's pool holds less than the context that the node is to serve.
fn warn_of_short_context(node: &Node, details: &NodeDetails) {
    let is_cut = |own: &Capabilities| own.context_tokens < own.max_model_len && node.batch().device_stats().is_some();
    let Some(Capabilities { context_tokens, max_model_len, .. }) = details.capabilities.filter(is_cut) else { return };
    let longer = details.context_flags.iter().map(|flags| format!("{flags} or ")).collect::<String>();
    tracing::warn!(
        "the KV pool limits the context to {context_tokens} of {max_model_len} tokens; {longer}more GPU memory for the pool would \
         lengthen it, and --max-model-len {context_tokens} accepts it"
    );
}
