//! The threads that load LoRA adapters beside the engine, and the record of those that fail to load.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use millrace_adapters::Copies;
pub(super) use millrace_adapters::Keeping;
use millrace_types::engine::{AdapterCache, AdapterJob, AdapterLoader};
use millrace_types::message::{Adapter, AdapterDigest, AdapterFailure, Hello};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::event::Event;
use millrace_net::endpoint::Endpoint;

/// Loads at a time, so that one download does not hold up all others.
const THREADS: usize = 4;
/// How long gateways keep requests for an adapter from a node that failed to load it. The files may be back after that.
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// Failures that a node reports, and characters of each reason.
const FAILURES_MAX: usize = 64;
const REASON_CHARS_MAX: usize = 512;

/// Gets the copies that the node lacks, until the node stops.
pub(super) async fn fetch_copies(keeping: Arc<Keeping>, endpoint: Endpoint, hello: Hello, events: mpsc::Sender<Event>) {
    while !events.is_closed() {
        let copied = keeping.fetch_next(&endpoint, &hello).await;
        let _ = events.send(Event::AdapterCopies(copied)).await;
    }
}

/// The adapters whose last load failed, oldest first.
#[derive(Default)]
pub(super) struct Failures(Vec<(Instant, AdapterFailure)>);

impl Failures {
    /// A load has ended.
    pub(super) fn loaded(&mut self, now: Instant, digest: AdapterDigest, failure: Option<AdapterFailure>) {
        self.0.retain(|(_, failure)| failure.adapter.digest != digest);
        self.0.extend(failure.map(|failure| (now, failure)));
        self.0.drain(..self.0.len().saturating_sub(FAILURES_MAX));
    }

    /// For the coordinators.
    pub(super) fn report(&self, now: Instant) -> Vec<AdapterFailure> {
        let aged = |(at, failure): &(Instant, AdapterFailure)| {
            let mut failure = failure.clone();
            failure.is_recent = now.saturating_duration_since(*at) < RETRY_AFTER;
            failure
        };
        self.0.iter().map(aged).collect()
    }
}

/// Takes jobs, and reports each one's end as an event. The threads start with the first job, and end when this is dropped.
pub(super) struct AdapterWorkers {
    /// The scheduler has at most one job for each place in its cache.
    jobs: Sender<AdapterJob>,
    worker: Worker,
    is_started: bool,
}

#[derive(Clone)]
struct Worker {
    jobs: Arc<Mutex<Receiver<AdapterJob>>>,
    loader: Arc<dyn AdapterLoader>,
    /// The adapters of `--lora-modules`. They are never removed, so they get no copies.
    declared: Arc<[Adapter]>,
    copies: Arc<Copies>,
    events: mpsc::Sender<Event>,
}

impl AdapterWorkers {
    pub(super) fn new(cache: AdapterCache, copies: Arc<Copies>, events: mpsc::Sender<Event>) -> Self {
        let (jobs, queue) = channel();
        let worker =
            Worker { jobs: Arc::new(Mutex::new(queue)), loader: cache.loader, declared: cache.declared.into(), copies, events };
        Self { jobs, worker, is_started: false }
    }

    pub(super) fn submit(&mut self, job: AdapterJob) -> std::io::Result<()> {
        if !std::mem::replace(&mut self.is_started, true) {
            for worker in std::iter::repeat_n(self.worker.clone(), THREADS) {
                std::thread::Builder::new().name("adapters".into()).spawn(move || while worker.work().is_some() {})?;
            }
        }
        self.jobs.send(job).map_err(std::io::Error::other)
    }
}

impl Worker {
    /// Does one job. `None` when the node has stopped.
    fn work(&self) -> Option<()> {
        // The eviction happens under the lock, so it cannot follow a later job's load of the same adapter.
        let jobs = self.jobs.lock();
        let AdapterJob { evict, load, .. } = jobs.recv().ok()?;
        evict.into_iter().for_each(|digest| self.loader.evict(digest));
        drop(jobs);
        let began = Instant::now();
        let result = catch_unwind(AssertUnwindSafe(|| self.load(&load))).unwrap_or_else(|_| Err("the loader panicked".into()));
        match &result {
            Ok(()) => tracing::info!(adapter = load.name, elapsed_ms = began.elapsed().as_millis() as u64, "LoRA adapter loaded"),
            Err(error) => tracing::warn!(adapter = load.name, error, "LoRA adapter cannot be loaded"),
        }
        let failure = result.err().map(|error| {
            let rank = catch_unwind(AssertUnwindSafe(|| self.loader.rank(&load))).ok().flatten();
            AdapterFailure::new(load.clone(), rank.map(|rank| rank as u32), error.chars().take(REASON_CHARS_MAX).collect())
        });
        self.events.blocking_send(Event::AdapterLoaded(load.digest, failure)).ok()
    }

    /// Prefers the node's copy. Ranks on other hosts may not see that, so the adapter's own directory is tried next.
    fn load(&self, adapter: &Adapter) -> Result<(), String> {
        let is_declared = self.declared.iter().any(|own| own.digest == adapter.digest);
        if is_declared || !Path::new(&adapter.source).is_absolute() {
            return self.loader.load(adapter);
        }

        // A node that joined after the adapter was added may not have copied it yet.
        if self.copies.find(adapter).is_none() {
            self.copies.keep(adapter, 0);
        }
        let Some(copy) = self.copies.find(adapter) else { return self.loader.load(adapter) };
        let Err(of_copy) = self.loader.load(&copy) else { return Ok(()) };
        self.loader.load(adapter).map_err(|of_source| if Path::new(&adapter.source).exists() { of_source } else { of_copy })
    }
}
