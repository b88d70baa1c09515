//! A node's readiness and metrics. The drive loop publishes a [`Status`], so a probe never waits for it.
//!
//! A node that has become ready stays ready when it loses its coordinators: their outage must not make an orchestrator replace nodes.

use std::collections::HashMap;
use std::sync::Arc;

use bytesize::ByteSize;
use millrace_probes::Probe;
use millrace_scheduler::batch::{BackgroundEnd, BackgroundStats, FlexStats};
use millrace_scheduler::pool::PoolStats;
use millrace_types::device::DeviceReport;
use millrace_types::message::{Load, TierLoad};
use millrace_types::speculate::SpeculationStats;
use prometheus::proto::MetricFamily;
use prometheus::{Gauge, IntCounter, IntCounterVec, IntGaugeVec, Opts, Registry, TextEncoder};
use tokio::sync::watch;

use super::metrics::Metrics;
use millrace_net::endpoint::Endpoint;

use super::process::resident_bytes_max;
use millrace_net::shutdown::Shutdown;

const STANDING_BY: &str = "standing by: other weights serve, until the coordinators and each role have these or until \
                           `millctl model switch`";

#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Phase {
    #[default]
    Loading,
    /// It lacks the model, and asks who has it or waits for another node's download.
    AwaitingWeights,
    FetchingWeights {
        bytes: u64,
        total_bytes: u64,
    },
    Joining,
    /// It has joined, and the KV index does not list its stored blocks yet.
    Indexing,
    /// Its weights wait for a switch. `millctl join` knows this by the first words of its reason.
    Standby,
    /// Another node may have the only copy of an adapter.
    CopyingAdapters,
    Ready,
    /// A step takes far longer than it should.
    Stalled {
        seconds: u32,
    },
    /// The drive loop has ended with an error, and the process is about to exit.
    Failed,
}

impl Phase {
    /// `millctl join` knows this in the log by its first words.
    pub(super) fn weights_progress(self) -> Option<String> {
        match self {
            Self::AwaitingWeights => Some("fetching weights: waiting for a source".into()),
            Self::FetchingWeights { bytes, total_bytes } => {
                Some(format!("fetching weights: {} of {}", ByteSize(bytes), ByteSize(total_bytes)))
            }
            _ => None,
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Status {
    /// `None` until the model has loaded.
    pub(super) metrics: Option<Arc<Metrics>>,
    pub(super) phase: Phase,
    /// What the engine does while it loads, if it says so.
    pub(super) engine_phase: Option<&'static str>,
    /// The reason for [`Phase::CopyingAdapters`].
    pub(super) adapters_wait: Option<String>,
    pub(super) load: Load,
    pub(super) tiers: TierLoad,
    /// On a GPU: its pool, and the blocks that admitted sequences need there.
    pub(super) device: Option<(DeviceReport, u32)>,
    pub(super) tokens_late_by_offload: u64,
    pub(super) tokens_slowed_by_offload: u64,
    /// The host pool. On a GPU, `load` describes the device's.
    pub(super) pool: PoolStats,
    pub(super) speculation: SpeculationStats,
    pub(super) background: BackgroundStats,
    pub(super) flex: FlexStats,
}

impl Status {
    /// Why a process whose engine loads is not ready.
    pub(super) fn with_engine_phase(&self, reason: &str) -> String {
        self.engine_phase.map_or_else(|| reason.to_owned(), |phase| format!("{reason}: {phase}"))
    }
}

pub(super) struct NodeProbe {
    pub(super) name: String,
    pub(super) endpoint: Endpoint,
    pub(super) status: watch::Receiver<Status>,
    pub(super) shutdown: Shutdown,
}

impl Probe for NodeProbe {
    fn ready(&self) -> Result<(), String> {
        let status = self.status.borrow();
        match status.phase {
            _ if self.shutdown.has_begun() => Err("draining".into()),
            Phase::Loading => Err(status.with_engine_phase("loading the model")),
            phase @ (Phase::AwaitingWeights | Phase::FetchingWeights { .. }) => Err(phase.weights_progress().unwrap_or_default()),
            Phase::Joining => Err("not joined to the cluster yet".into()),
            Phase::Indexing => Err("indexing the stored KV".into()),
            Phase::Standby => Err(STANDING_BY.into()),
            Phase::CopyingAdapters => Err(status.adapters_wait.clone().unwrap_or_default()),
            Phase::Failed => Err("exiting after a fatal error".into()),
            Phase::Stalled { seconds } => Err(format!("the engine has made no progress for {seconds} s")),
            Phase::Ready => Ok(()),
        }
    }

    fn metrics(&self) -> Result<String, String> {
        self.encode().map_err(|error| error.to_string())
    }

    fn steps(&self) -> Option<String> {
        let metrics = self.status.borrow().metrics.clone()?;
        Some(metrics.step_times.lock().json())
    }
}

impl NodeProbe {
    fn encode(&self) -> prometheus::Result<String> {
        let (status, vllm) = (self.status.borrow().clone(), Registry::new());
        status.metrics.iter().try_for_each(|metrics| metrics.register_vllm(&vllm, &status.load))?;
        TextEncoder::new().encode_to_string(&[self.gather()?, vllm.gather()].concat())
    }

    /// A metric that gateways also export for each node has the same name and labels here.
    pub(super) fn gather(&self) -> prometheus::Result<Vec<MetricFamily>> {
        let load = self.status.borrow().load;
        let labels = HashMap::from([("node".to_owned(), self.name.clone())]);
        let registry = Registry::new_custom(Some("millrace_node".into()), Some(labels))?;
        self.status.borrow().metrics.iter().try_for_each(|metrics| metrics.register(&registry))?;
        let Status { device, pool, tokens_late_by_offload: late, tokens_slowed_by_offload: slowed, .. } =
            self.status.borrow().clone();
        device.iter().try_for_each(|(report, active_blocks)| register_device(&registry, report, *active_blocks, &pool))?;
        for (name, help, value) in [
            ("kv_offload_late_tokens_total", "Tokens of other sequences that --kv-offload delayed beyond the TPOT SLO", late),
            ("kv_offload_slowed_tokens_total", "Tokens of other sequences that waited 20 ms or more for --kv-offload", slowed),
        ] {
            let counter = IntCounter::new(name, help)?;
            counter.inc_by(value);
            registry.register(Box::new(counter))?;
        }
        for (name, help, value) in gauges(&load, self.ready().is_ok()) {
            let gauge = Gauge::new(name, help)?;
            gauge.set(value);
            registry.register(Box::new(gauge))?;
        }
        for (name, help, value) in counters(&load, self.status.borrow().speculation) {
            let counter = IntCounter::new(name, help)?;
            counter.inc_by(value);
            registry.register(Box::new(counter))?;
        }
        let blocks = IntGaugeVec::new(Opts::new("blocks", "Blocks of the KV pool, by state"), &["state"])?;
        let in_use = held_blocks(&load).saturating_sub(load.pinned_blocks);
        for (state, count) in
            [("free", load.free_blocks), ("evictable", load.evictable_blocks), ("pinned", load.pinned_blocks), ("in_use", in_use)]
        {
            blocks.with_label_values(&[state]).set(count.into());
        }
        registry.register(Box::new(blocks))?;
        if let Some(expiry_s) = self.endpoint.certificate_expiry_s() {
            let expiry = Gauge::new("certificate_expiry_timestamp_seconds", "When the node's certificate expires")?;
            expiry.set(expiry_s as f64);
            registry.register(Box::new(expiry))?;
        }
        register_background(&registry, &self.status.borrow().background)?;
        register_flex(&registry, &self.status.borrow().flex, f64::from(in_use) / f64::from(load.total_blocks.max(1)))?;
        let tiers = self.status.borrow().tiers.clone();
        super::storage::metrics::register(&registry, &tiers)?;
        Ok(registry.gather())
    }
}

fn gauges(load: &Load, ready: bool) -> [(&'static str, &'static str, f64); 6] {
    let usage = f64::from(held_blocks(load)) / f64::from(load.total_blocks.max(1));
    [
        ("ready", "1 when the node has joined, its stored KV is indexed and it is not draining", ready.into()),
        ("queued_tokens", "Prompt tokens waiting for or in prefill", load.queued_tokens as f64),
        ("waiting", "Sequences waiting to be scheduled", load.waiting.into()),
        ("running", "Sequences in decode", load.running.into()),
        ("kv_cache_usage_ratio", "Share of the KV pool that is in use or pinned", usage),
        ("resident_bytes_max", "Peak resident memory of the process", resident_bytes_max() as f64),
    ]
}

fn counters(load: &Load, speculation: SpeculationStats) -> [(&'static str, &'static str, u64); 6] {
    [
        ("spec_decode_drafts_total", "Drafts verified by speculative decoding", speculation.drafts),
        ("spec_decode_draft_tokens_total", "Draft tokens verified", speculation.draft_tokens),
        ("spec_decode_accepted_tokens_total", "Draft tokens accepted", speculation.accepted_tokens),
        ("preemptions_total", "Sequences preempted and recomputed", load.preemptions),
        ("handovers_resumed_total", "KV transfers resumed after a lost connection", load.resumes),
        ("stale_frames_total", "Frames ignored because their KV transfer had ended", load.stale_frames),
    ]
}

/// `in_use` is the share of the pool that all sequences hold.
fn register_flex(registry: &Registry, stats: &FlexStats, in_use: f64) -> prometheus::Result<()> {
    let preemptions = IntCounter::new("flex_preemptions_total", "The flex tier's part of the preemptions")?;
    preemptions.inc_by(stats.preemptions);
    registry.register(Box::new(preemptions))?;

    let usage = Gauge::new("flex_kv_cache_usage_ratio", "Share of the KV pool that the flex tier uses")?;
    usage.set(in_use * f64::from(stats.blocks_permille) / 1e3);
    registry.register(Box::new(usage))
}

fn register_background(registry: &Registry, stats: &BackgroundStats) -> prometheus::Result<()> {
    for (name, help, value) in [
        ("pause_prefill_tokens_total", "Tokens computed during pauses, for the next question", stats.computed_tokens),
        ("pause_prefill_used_tokens_total", "Those of them that a later prompt hit", stats.used_tokens),
    ] {
        let counter = IntCounter::new(name, help)?;
        counter.inc_by(value);
        registry.register(Box::new(counter))?;
    }
    let ends = IntCounterVec::new(Opts::new("pause_prefills_total", "Prefills during a pause that ended"), &["outcome"])?;
    for end in BackgroundEnd::ALL {
        ends.with_label_values(&[end.as_str()]).inc_by(stats.ended(*end));
    }
    registry.register(Box::new(ends))
}

fn register_device(registry: &Registry, report: &DeviceReport, active_blocks: u32, host: &PoolStats) -> prometheus::Result<()> {
    let blocks = IntGaugeVec::new(Opts::new("host_blocks", "Blocks of a GPU node's KV pool in host memory, by state"), &["state"])?;
    for (state, count) in [("free", host.free), ("evictable", host.evictable), ("pinned", host.pinned), ("in_use", host.in_use)] {
        blocks.with_label_values(&[state]).set(count.into());
    }
    registry.register(Box::new(blocks))?;
    for (name, help, value) in [
        ("device_blocks", "Blocks of the GPU's KV pool", report.blocks),
        ("device_active_blocks", "Blocks that admitted sequences need on the GPU", active_blocks),
    ] {
        let gauge = Gauge::new(name, help)?;
        gauge.set(value.into());
        registry.register(Box::new(gauge))?;
    }
    for (name, help, value) in [
        ("host_hit_tokens_total", "Tokens that the GPU had evicted and took back from host memory", report.host_hit_tokens),
        ("device_uploaded_bytes_total", "KV copied from host memory to the GPU", report.uploaded_bytes),
        ("kv_offload_streamed_bytes_total", "KV that --kv-offload copied to the GPU for one step only", report.streamed_bytes),
    ] {
        let counter = IntCounter::new(name, help)?;
        counter.inc_by(value);
        registry.register(Box::new(counter))?;
    }
    Ok(())
}

/// Evictable blocks do not count: a warm prefix cache fills the pool of an idle node, and an autoscaler would never scale down.
fn held_blocks(load: &Load) -> u32 {
    load.total_blocks.saturating_sub(load.free_blocks).saturating_sub(load.evictable_blocks)
}
