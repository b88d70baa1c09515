//! What a node counts as it works. `health` adds what it reads from the scheduler, and serves both.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use millrace_net::lane::{PathStats, Paths};
use millrace_types::message::{Load, LoadEnd, LoadSource, ModelIdentity};
use parking_lot::Mutex;
use prometheus::{Histogram, HistogramOpts, IntCounter, IntCounterVec, IntGaugeVec, Opts, Registry, exponential_buckets};

use super::observe::steps::StepTimes;
use millrace_telemetry::vllm::{Pool, Vllm};

#[derive(Debug)]
pub(super) struct Metrics {
    pub(super) vllm: Vllm,
    pub(super) step_seconds: Histogram,
    pub(super) step_tokens: Histogram,
    pub(super) step_times: Mutex<StepTimes>,
    pub(super) transfer_seconds: Histogram,
    pub(super) load_seconds: Histogram,
    pub(super) sent_bytes: IntCounter,
    pub(super) received_bytes: IntCounter,
    pub(super) overlapped_steps: IntCounter,
    pub(super) stopped_steps: IntCounter,
    pub(super) failures: IntCounterVec,
    pub(super) short_load_tokens: IntCounterVec,
    pub(super) adapters: parking_lot::Mutex<millrace_types::message::AdapterLoad>,
    /// The data connections, once the node has its endpoint.
    pub(super) paths: OnceLock<Arc<Paths>>,
    /// Unlike [`Load::running`], this includes sequences in prefill.
    running: AtomicU32,
}

impl Metrics {
    pub(super) fn new(model: &ModelIdentity) -> Self {
        Self::build(model).expect("the names are valid")
    }

    fn build(model: &ModelIdentity) -> prometheus::Result<Self> {
        let histogram =
            |name, help, least| Histogram::with_opts(HistogramOpts::new(name, help).buckets(exponential_buckets(least, 2.0, 16)?));
        let failures =
            IntCounterVec::new(Opts::new("attempts_failed_total", "Attempts that failed or were declined here"), &["cause"])?;
        // A series that begins at 1 shows no increase.
        millrace_telemetry::CAUSES.iter().for_each(|(_, cause)| failures.with_label_values(&[cause]).reset());
        Ok(Self {
            vllm: Vllm::new(&model.name, model.layout.block_tokens),
            step_seconds: histogram("step_seconds", "Duration of an engine step", 0.001)?,
            step_tokens: histogram("step_tokens", "Tokens computed in an engine step", 1.0)?,
            step_times: Mutex::default(),
            transfer_seconds: histogram("kv_transfer_seconds", "Duration of a KV transfer from this node", 0.001)?,
            load_seconds: histogram("cache_load_seconds", "Time that a prompt waited for KV from storage or another node", 0.001)?,
            sent_bytes: IntCounter::new("kv_sent_bytes_total", "KV sent in completed transfers")?,
            received_bytes: IntCounter::new("kv_received_bytes_total", "KV received in completed transfers")?,
            overlapped_steps: IntCounter::new(
                "fetch_overlapped_steps_total",
                "Steps that began while their history was being fetched",
            )?,
            stopped_steps: IntCounter::new("fetch_stopped_steps_total", "Those of them that were discarded")?,
            failures,
            short_load_tokens: short_load_tokens()?,
            paths: OnceLock::new(),
            adapters: parking_lot::Mutex::default(),
            running: AtomicU32::new(0),
        })
    }

    pub(super) fn set_running(&self, sequences: u32) {
        self.running.store(sequences, Relaxed);
    }

    /// `registry` gives the prefix and the node's label.
    pub(super) fn register(&self, registry: &Registry) -> prometheus::Result<()> {
        for histogram in [&self.step_seconds, &self.step_tokens, &self.transfer_seconds, &self.load_seconds] {
            registry.register(Box::new(histogram.clone()))?;
        }
        for counter in [&self.sent_bytes, &self.received_bytes, &self.overlapped_steps, &self.stopped_steps] {
            registry.register(Box::new(counter.clone()))?;
        }
        self.paths.get().into_iter().try_for_each(|paths| register_paths(registry, &paths.stats()))?;
        registry.register(Box::new(self.short_load_tokens.clone()))?;
        registry.register(Box::new(self.failures.clone()))
    }

    pub(super) fn register_vllm(&self, registry: &Registry, load: &Load) -> prometheus::Result<()> {
        let mut pool = Pool::default();
        pool.add(&Load { running: self.running.load(Relaxed), ..*load });
        millrace_telemetry::vllm::register_adapters(registry, &[self.adapters.lock().clone()])?;
        self.vllm.register(registry, &pool)
    }
}

/// Every series exists from the start, so that its first increase shows.
fn short_load_tokens() -> prometheus::Result<IntCounterVec> {
    let help = "Prompt tokens that were computed because a load did not deliver them";
    let tokens = IntCounterVec::new(Opts::new("cache_short_load_tokens_total", help), &["reason", "source"])?;
    for end in LoadEnd::ALL {
        for source in LoadSource::ALL {
            tokens.with_label_values(&[end.as_str(), source.as_str()]).reset();
        }
    }
    Ok(tokens)
}

fn register_paths(registry: &Registry, stats: &PathStats) -> prometheus::Result<()> {
    for (name, help, value) in [
        ("kv_sent_packets_total", "QUIC packets sent on data connections", stats.sent_packets),
        ("kv_lost_packets_total", "Those of them that were lost", stats.lost_packets),
        ("kv_congestion_events_total", "Times that a data connection slowed down for loss or ECN", stats.congestion_events),
        ("kv_mtu_black_holes_total", "Times that a path stopped carrying its packet size", stats.black_holes),
    ] {
        let counter = IntCounter::new(name, help)?;
        counter.inc_by(value);
        registry.register(Box::new(counter))?;
    }
    let mtu =
        Opts::new("kv_path_mtu_bytes", "Largest QUIC packet that all data connections to a peer carry, whole or in fragments");
    let mtu = IntGaugeVec::new(mtu, &["peer"])?;
    stats.mtu_bytes.iter().for_each(|(peer, bytes)| mtu.with_label_values(&[peer]).set((*bytes).into()));
    registry.register(Box::new(mtu))
}
