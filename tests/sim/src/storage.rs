//! Each host's disk and the shared storage. The shipped driver (`millrace_storage`) executes the jobs, over a simulated file system.
//!
//! `volume` and `mount` are that file system, `process` stands in for a node's threads, and `faults` damages files and drives.
//! `records` reads the files without the driver, for the `checks`. `crashes`, `losses` and `shares` test the driver without a node.

mod bench;
mod checks;
pub mod crashes;
mod faults;
pub mod losses;
mod mount;
mod pool;
mod process;
mod records;
pub mod shares;
mod volume;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;

use millrace_scheduler::tier::record::Format;
use millrace_scheduler::tier::{Job, Key, Limits, Medium, NodeSizes, TierConfig};
use millrace_storage::{Access as OpenAs, Config, FileSystem};
use millrace_types::ids::{BlockHash, Time};
use millrace_types::layout::Windows;

use self::faults::DamagedHeader;
use self::mount::{Machine, Mount};
pub use self::pool::copied_slots;
use self::process::Process;
use self::records::{ModelFormats, RecordFile, record_files};
use crate::event::{Host, Life};
use crate::memory::Memory;
use crate::node::Node;
use crate::plan::Plan;
use crate::random::Random;

const SHARED_VOLUME: &str = "/shared";

/// Work of one node's storage.
#[derive(Debug)]
pub enum Task {
    /// The node gives out a job, with the pages of its [`copied_slots`].
    Job(Medium, Job, Vec<Vec<u64>>),
    /// A thread goes on with the driver's task that has this serial number.
    Step(Medium, u64),
}

/// Where and when a task runs.
pub struct Access<'a> {
    pub host: Host,
    pub life: Life,
    pub node: &'a mut Node,
    pub now: Time,
    pub random: &'a mut Random,
    /// Nothing fails by chance.
    pub is_calm: bool,
}

impl Access<'_> {
    fn fault(&mut self, per_mille: u64) -> bool {
        !self.is_calm && self.random.chance(per_mille)
    }
}

/// What became of a task.
#[derive(Default)]
pub struct Progress {
    /// The tasks that follow, each after so many microseconds.
    pub next: Vec<(u64, Task)>,
    /// Whether the node's inbox has got something.
    pub has_reported: bool,
    /// Whether the host has lost power.
    pub has_crashed: bool,
}

/// What the driver has met.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// Reads of damaged records.
    pub damaged: u64,
    /// Writes that found their file system full.
    pub full_writes: u64,
    /// Runs of which the pool evicted a block before it was copied.
    pub cut_runs: u64,
    /// Damaged records that were written again.
    pub repairs: u64,
    /// Blocks that were read from a run on shared storage.
    pub shared_run_reads: u64,
    /// Files that a read or a listing found cut or unreadable.
    pub broken_files: u64,
    /// Drives that failed beside others that work.
    pub lost_drives: u64,
    /// Writes whose files were complete before those of an earlier write.
    pub overtaking_writes: u64,
    /// Reads that could go straight into their slots.
    pub direct_reads: u64,
    /// Those that still owned slots when their load was given up.
    pub abandoned_reads: u64,
}

/// The time for each block.
#[derive(Clone, Copy)]
struct Rates {
    read_us: u64,
    write_us: u64,
}

/// One host's side of the storage.
#[derive(Default)]
struct HostStorage {
    /// The mount point of each drive of its disk.
    drives: Vec<String>,
    /// The driver's state in the host's last process.
    process: Option<Process>,
    failing_until: Time,
    hanging_until: Time,
    /// Its own, in place of those of all hosts.
    rates: Option<Rates>,
    /// With [`Rates`]: when the reads so far end, and the writes.
    reading_until: Time,
    writing_until: Time,
    /// With [`Rates`]: the time of all its reads so far.
    total_read_us: u64,
    /// Its disk may have lost records of which its node does not know.
    has_silent_losses: bool,
    /// Each excuses the loss of some records of one file.
    damaged_headers: Vec<DamagedHeader>,
}

pub struct Storage {
    /// The tiers of every node. A node's driver is set up by this when the node starts.
    pub config: TierConfig,
    pub counts: Counts,
    machine: Machine,
    hosts: Vec<HostStorage>,
    /// The hosts that run nodes.
    nodes: Range<Host>,
    format: Format,
    model_formats: ModelFormats,
    windows: Option<Windows>,
    /// How long a step takes without [`Rates`], microseconds.
    job_us: (u64, u64),
    rates: Option<Rates>,
    /// The records that each volume has room for.
    records_max: Option<u64>,
    /// Whether files and drives get lost, beside the bits that flip.
    loses_files: bool,
}

impl Storage {
    /// Empty storage with tiers and sizes drawn from `random`, for nodes on these hosts.
    pub fn draw(plan: &Plan, hosts: Range<Host>, random: &mut Random) -> Self {
        let layout = &plan.model.layout;
        let format = Format::new(plan.model.fingerprint(), layout.layers, usize::from(layout.block_tokens) * size_of::<u64>());
        let mut storage = Self {
            config: draw_config(plan, format.bytes() as u64, random),
            counts: Counts::default(),
            machine: Machine::default(),
            hosts: Vec::from_iter((0..hosts.end).map(|_| HostStorage::default())),
            nodes: hosts,
            format,
            model_formats: ModelFormats::new(format),
            windows: None,
            job_us: plan.layer_us,
            rates: None,
            records_max: random.pick(&[Some(16), Some(60), None, None, None]),
            loses_files: random.chance(400),
        };
        storage.add_volumes(random);
        // An unpacked record is mostly padding here, and the runs of shared storage are always packed.
        storage.set_format(if random.chance(250) { format } else { format.packed() });
        if random.chance(100) {
            storage.fix_rates(random.pick(&[100, 2_000]), random.pick(&[1_000, 30_000]));
        }
        storage
    }

    /// Packs the records of a model with sliding windows. The tiers keep their size in whole records.
    pub fn pack(&mut self, plan: &Plan) {
        let layout = &plan.model.layout;
        let memory = Memory::new(layout.block_tokens).with_window(plan.window);
        self.windows = memory.windows(layout);
        self.set_format(self.format.packed());
        if let Some(windows) = &self.windows {
            self.config.bare_record_bytes = Some(self.format.bytes_with(windows.full_pages() as u16) as u64);
            self.config.window_record_bytes = self.format.bytes_with(windows.window_pages() as u16) as u64;
            self.config.hit_window_blocks = windows.hit_blocks();
        }
    }

    /// Each host reads and writes a block in so many microseconds, and no volume fills. Call it before the first job, and before
    /// reading [`TierConfig::record_bytes`].
    pub fn fix_rates(&mut self, read_us: u64, write_us: u64) {
        self.rates = Some(Rates { read_us, write_us });
        self.records_max = None;
        self.set_format(self.format.packed());
    }

    /// From now on one host reads and writes a block in so many microseconds. Call [`Self::fix_rates`] first.
    pub fn set_rates(&mut self, host: Host, read_us: u64, write_us: u64) {
        self.hosts[host].rates = Some(Rates { read_us, write_us });
    }

    /// The time that a host has spent reading at fixed rates.
    pub fn total_read_us(&self, host: Host) -> u64 {
        self.hosts[host].total_read_us
    }

    /// Each file of the model's records on a host's disk, or with `None` on shared storage, and the blocks that are intact in it.
    pub fn files(&self, host: Option<Host>) -> Vec<(Key, Vec<BlockHash>)> {
        let blocks = |file: RecordFile| Some((file.key, file.intact_blocks(self.model_formats.of(&file)?)));
        self.record_files(host).into_iter().filter_map(blocks).collect()
    }

    /// Whether a host's tier has an intact record of this block. O(blocks of the tier).
    pub fn holds(&self, host: Host, medium: Medium, key: &Key) -> bool {
        let files = self.files((medium == Medium::Disk).then_some(host));
        files.iter().any(|(file, blocks)| file.owner == key.owner && blocks.contains(&key.name))
    }

    /// Whether a host's disk has as many records as its node knows of, apart from losses that the node cannot have noticed.
    /// `held` are the blocks that the node has in its pool or on its disk.
    pub fn has_records(&self, host: Host, known: u64, held: &[BlockHash]) -> bool {
        let own = &self.hosts[host];
        let mut by_file = BTreeMap::<Key, u64>::new();
        for file in own.drives.iter().flat_map(|drive| record_files(&self.machine.volume(drive))) {
            if let Some(format) = self.model_formats.of(&file) {
                *by_file.entry(file.key).or_default() += file.records(format);
            }
        }
        let Some(lacking) = known.checked_sub(by_file.values().sum()) else { return false };

        let mut excused = BTreeSet::<&BlockHash>::new();
        for header in &own.damaged_headers {
            let records = by_file.get(&header.file).copied().unwrap_or(0);
            excused.extend(header.lost_blocks(records as usize).iter().filter(|block| held.contains(block)));
        }
        lacking <= excused.len() as u64 || own.has_silent_losses
    }

    /// Whether no volume has a record of any kind.
    pub fn is_empty(&self) -> bool {
        self.volumes().all(|volume| record_files(&self.machine.volume(volume)).is_empty())
    }

    /// The files on the drives of a host's disk that are there, or with `None` on shared storage.
    fn record_files(&self, host: Option<Host>) -> Vec<RecordFile> {
        let now = self.machine.now();
        let mut files = Vec::new();
        for volume in self.volumes_of(host) {
            let volume = self.machine.volume(volume);
            if volume.outage_at(now).is_none() {
                files.extend(record_files(&volume));
            }
        }
        files
    }

    fn volumes(&self) -> impl Iterator<Item = &str> {
        self.hosts.iter().flat_map(|host| &host.drives).map(String::as_str).chain([SHARED_VOLUME])
    }

    fn volumes_of(&self, host: Option<Host>) -> Vec<&str> {
        host.map_or(vec![SHARED_VOLUME], |host| self.hosts[host].drives.iter().map(String::as_str).collect())
    }

    fn add_volumes(&mut self, random: &mut Random) {
        let drives = if self.loses_files { random.between((1, 3)) } else { 1 };
        for host in self.nodes.clone() {
            self.hosts[host].drives = (0..drives).map(|drive| format!("/disk-{host}-{drive}")).collect();
        }
        for mount_point in self.volumes() {
            let mut volume = self.machine.add_volume(mount_point);
            volume.has_direct_io = random.chance(700);
            volume.writeback_us = random.pick(&[5_000, 100_000, 5_000_000]);
        }
        // A writer that the others have not noticed may exceed the size, so all are known from the start.
        for host in self.nodes.clone() {
            let mount = Mount::new(&self.machine, host);
            let writers = Path::new(SHARED_VOLUME).join("kv/shared-v1/writers");
            mount.make_directory(&writers).expect("a new volume works");
            mount.open(&writers.join(format!("{host:016x}")), OpenAs::Create, false).expect("a new volume works");
        }
    }

    /// The tiers and the volumes keep their size in whole records.
    fn set_format(&mut self, format: Format) {
        let old_bytes = self.config.record_bytes;
        let record_bytes = format.bytes() as u64;
        for limits in self.config.disk.iter_mut().chain(&mut self.config.shared) {
            *limits = Limits::new(limits.bytes / old_bytes * record_bytes, Some(limits.tenant_bytes / old_bytes * record_bytes));
        }
        self.config.record_bytes = record_bytes;
        self.format = format;
        self.model_formats = ModelFormats::new(format);
        for volume in self.volumes() {
            self.machine.volume(volume).capacity_bytes = self.records_max.map(|records| records * record_bytes);
        }
    }

    fn driver_config(&self, host: Host, medium: Medium, random: &mut Random) -> Config {
        let volumes = self.volumes_of((medium == Medium::Disk).then_some(host));
        let paths = volumes.into_iter().map(|volume| Path::new(volume).join("kv")).collect();
        // All processes of a host have one id, so that those which crashed do not count as writers for a quarter of an hour.
        let mut config = Config::new(medium, paths, self.format, host as u64);
        config.windows.clone_from(&self.windows);
        config.group_blocks = self.config.shared_run_blocks;
        config.write_bytes_min = 0;
        config.stores_by_layer = self.config.reads_into_slots;
        config.open_files_max = if host.is_multiple_of(2) { 2 } else { 1024 };
        let smallest =
            self.format.packed().bytes_with(self.windows.as_ref().map_or(self.format.layers().into(), Windows::full_pages) as u16);
        config.copied_at_once_bytes_max = smallest * random.below(pool::COPIED_AT_ONCE_BLOCKS_MAX as u64 + 1) as usize;
        config.sweep_window = random.chance(250).then(|| random.pick(&[16, 64]));
        config
    }
}

/// A node's tiers, with sizes so small that a few requests fill them and span several runs.
fn draw_config(plan: &Plan, record_bytes: u64, random: &mut Random) -> TierConfig {
    let sizes = NodeSizes { layout: plan.model.layout, pool_blocks: plan.slots as usize, bare_bytes: record_bytes, head_bytes: 0 };
    let mut config = TierConfig::of_node(&sizes, None);
    // A page has one word for each token here, so chance decides whether it stands for one that a drive can place.
    config.reads_into_slots = random.chance(875);

    let mut limits = |one_in: u64| {
        let bytes = random.pick(&[24, 200]) * record_bytes;
        (random.below(one_in) > 0).then(|| Limits::new(bytes, random.chance(500).then_some(bytes / 4)))
    };
    config.disk = limits(4);
    config.shared = limits(2);
    config.record_bytes = record_bytes;
    config.run_blocks = random.pick(&[1, 3, 8, 8, 128]);
    config.shared_run_blocks = random.pick(&[1, 2, 2, 3]);
    config.slice_bytes_min = u64::from(config.run_blocks != 3);
    config.plain_blocks = random.pick(&[0, config.shared_run_blocks]);
    config.write_delay_us = random.pick(&[0, 0, 2_000, 100_000]);
    config.index_share = random.pick(&[config.index_share, config.index_share, Some(16), Some(64), Some(1000)]);
    config
}
