//! A node's storage tiers: runs the driver of `millrace_storage` on [threads](threads), over the [real file system](files).
//!
//! The event loop at most copies a block out of the pool. It never waits for storage, so storage that hangs cannot stop the node.

mod files;
pub(super) mod metrics;
mod mounts;
mod options;
mod pool;
#[cfg(test)]
mod tests;
mod threads;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use anyhow::{Context, Result, ensure};
use millrace_scheduler::node::{Node, NodeInput};
use millrace_scheduler::tier::record::Format;
use millrace_scheduler::tier::{Job, Limits, Medium, NodeSizes, TierConfig};
use millrace_storage::{Config, Driver};
use millrace_types::engine::EngineInfo;
use millrace_types::identity::Owner;
use millrace_types::layout::Windows;
use millrace_types::message::{ModelIdentity, StoredKv};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::sync::mpsc;

use self::files::SystemFiles;
use self::pool::NodePool;
use self::threads::Threads;
use super::event::Event;
use super::receiving::StreamContext;
use millrace_options::TierOptions;

/// The files that the loads of one tier keep open. A history of 100,000 tokens of Llama 70B has about 530.
const OPEN_FILES_MAX: u64 = 8192;
/// The tenants whose stored KV a node reports.
const STORED_TENANTS_MAX: usize = 1024;

/// A node's tiers before their threads start.
#[derive(Default)]
pub(super) struct Setup {
    pub(super) config: TierConfig,
    drivers: Vec<Driver>,
    /// The queue of the event loop, which does not exist yet when the drivers are made.
    events: Arc<OnceLock<mpsc::Sender<Event>>>,
}

impl Setup {
    /// Checks the flags and locks the disk. Any other trouble with storage only takes its drive or its tier down.
    pub(super) fn new(options: &TierOptions, model: &ModelIdentity, engine: &EngineInfo, pool_blocks: usize) -> Result<Self> {
        let format = Format::new(model.fingerprint(), model.layout.layers, model.layout.cell_bytes());
        let windows = engine.windows.clone();
        let format = if windows.is_some() || engine.has_mixed_pages { format.packed() } else { format };
        let head = engine.head_kv.as_ref().map(|head| format.of_head(head.pages));
        let head_bytes = head.map_or(0, |head| head.bytes() as u64);
        let bare = windows.as_ref().map(|windows| bare_bytes(&format, windows));
        let sizes = NodeSizes { layout: model.layout, pool_blocks, bare_bytes: bare.unwrap_or(format.bytes() as u64), head_bytes };
        let defaults = TierConfig::of_node(&sizes, windows.as_ref());
        let mut config = options::config(options, format.bytes() as u64 + head_bytes, defaults)?;
        config.bare_record_bytes = bare.map(|bytes| bytes + head_bytes);
        config.window_record_bytes = windows.as_ref().map_or(0, |windows| format.bytes_with(windows.window_pages() as u16) as u64);
        let driver_config = |medium: Medium, paths: Vec<PathBuf>, limits: Limits| Config {
            head,
            windows: windows.clone(),
            weight_format: engine.weight_format.clone(),
            group_blocks: config.shared_run_blocks,
            bytes_max: limits.bytes,
            stores_by_layer: config.reads_into_slots,
            open_files_max: open_files_max(),
            ..Config::new(medium, paths, format, rand::random())
        };
        let mut setup = Self { config, ..Self::default() };
        if let Some(limits) = config.disk {
            let paths = options.kv_disk.iter().chain(&options.kv_extra_disk).cloned().collect();
            let disk = setup.driver(Config { slots: options.kv_disk_slots, ..driver_config(Medium::Disk, paths, limits) });
            claim(&disk)?;
            setup.drivers.push(disk);
        }
        if let Some(limits) = config.shared {
            let paths = options.kv_shared.iter().cloned().collect();
            setup.drivers.push(setup.driver(driver_config(Medium::Shared, paths, limits)));
        }
        Ok(setup)
    }

    /// Starts the threads. They end when the result is dropped.
    pub(super) fn start(self, context: &StreamContext) -> Result<Storage> {
        self.events.get_or_init(|| context.events.clone());
        let pool = Arc::new(NodePool::new(context.clone(), self.config.read_bytes_per_s));
        let mut tiers = Vec::new();
        for driver in self.drivers {
            tiers.push(Threads::start(driver, pool.clone()).context("starting the storage threads")?);
        }
        Ok(Storage(tiers))
    }

    fn driver(&self, config: Config) -> Driver {
        let medium = config.medium;
        let events = self.events.clone();
        let report = move |done| {
            if let Some(events) = events.get() {
                // Sending fails only when the node has stopped.
                let _ = events.blocking_send(Event::Node(NodeInput::StorageDone(medium, done)));
            }
        };
        Driver::new(config, Arc::new(SystemFiles), Box::new(report))
    }
}

/// The running tiers.
pub(super) struct Storage(Vec<Threads>);

impl Storage {
    /// Hands a job to its tier's threads. A block to be written may be copied first, while the pool still has it.
    pub(super) fn submit(&self, medium: Medium, job: Job) {
        if let Some(tier) = self.0.iter().find(|tier| tier.medium() == medium) {
            tier.submit(job);
        }
    }

    /// The tenants that have the most KV in the tiers.
    pub(super) fn stored_kv(&self, node: &Node) -> Vec<StoredKv> {
        let mut tenants = BTreeMap::<Owner, StoredKv>::new();
        for (owner, bytes) in node.disk_bytes_by_tenant() {
            tenants.entry(owner).or_default().disk_bytes = bytes;
        }
        for (owner, bytes) in self.0.iter().flat_map(|tier| tier.driver().swept_bytes()) {
            tenants.entry(owner).or_default().shared_bytes = bytes;
        }
        for (owner, stored) in &mut tenants {
            stored.owner = *owner;
        }

        let mut largest = Vec::from_iter(tenants.into_values());
        largest.sort_by_key(|stored| Reverse(stored.disk_bytes + stored.shared_bytes));
        largest.truncate(STORED_TENANTS_MAX);
        largest
    }
}

/// Locks a disk's drives. A drive that another process has is an error, unless the node can wait for a slot there.
fn claim(disk: &Driver) -> Result<()> {
    for busy in disk.claim() {
        let flag = if busy.drive == 0 { "--kv-disk" } else { "--kv-extra-disk" };
        let message = busy.message;
        ensure!(
            disk.config().slots.is_some(),
            "{flag} {message}; give each node its own directory, or use --kv-shared or --kv-disk-slots"
        );
        tracing::info!("{flag} {message}");
    }
    Ok(())
}

/// Raises the limit of open files as far as allowed. Each tier may use a quarter of it.
fn open_files_max() -> usize {
    let limit = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    (files / 4).min(OPEN_FILES_MAX) as usize
}

/// The size of a record without window pages.
fn bare_bytes(format: &Format, windows: &Windows) -> u64 {
    format.bytes_with(windows.full_pages() as u16) as u64
}
