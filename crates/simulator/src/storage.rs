//! Disks and shared storage: which records exist, and a bandwidth for each node's reads and writes. Nothing fails.

mod shared;

use std::collections::{BTreeMap, BTreeSet};

use millrace_scheduler::node::NodeInput;
use millrace_scheduler::tier::run::{RunPages, RunRead, RunWrite};
use millrace_scheduler::tier::shared::{Group, Plan};
use millrace_scheduler::tier::{Done, Job, Medium, Opened, PlainWrite, Read, Sweep, TierConfig};
use millrace_types::ids::{BlockHash, Time};
use millrace_types::layout::{KvLayout, Windows};

pub(crate) use self::shared::SharedFiles;
use crate::events::NodeEvent;
use crate::node::{Host, Process};
use crate::{Setup, Simulator};

/// Of a job that moves no record.
const METADATA_US: u64 = 20;

/// The two parts of a block in storage. Without windows or states, the bare part is the whole block.
#[derive(Clone, Copy)]
pub(crate) struct RecordBytes {
    pub bare: u64,
    pub window: u64,
}

/// One node's storage.
pub(crate) struct Storage {
    /// When the queued jobs are done, by medium and by whether they only read.
    busy_until: BTreeMap<(Medium, bool), Time>,
    /// When the last unfinished write of each file is done.
    writes: BTreeMap<(Medium, BlockHash), Time>,
    /// The blocks of a full group on shared storage.
    group_blocks: usize,
    windows: Option<Windows>,
    bytes: RecordBytes,
    /// The blocks whose window records the disk holds.
    disk_windows: BTreeSet<BlockHash>,
}

impl RecordBytes {
    pub fn new(setup: &Setup, layout: KvLayout) -> Self {
        let window = setup.windows().map_or(0, |windows| windows.window_pages() * layout.cell_bytes());
        // If all layers have a window, a bare record is only a header.
        Self { bare: (layout.block_bytes() - window).max(1) as u64, window: window as u64 }
    }

    const fn of_record(self, is_bare: bool) -> u64 {
        if is_bare { self.bare } else { self.bare + self.window }
    }

    fn of_run(self, pages: RunPages) -> u64 {
        if pages == RunPages::Window { self.window } else { self.bare }
    }
}

impl Storage {
    pub fn new(setup: &Setup, tiers: &TierConfig) -> Self {
        let bytes = RecordBytes::new(setup, setup.model.layout);
        Self {
            busy_until: BTreeMap::new(),
            writes: BTreeMap::new(),
            group_blocks: tiers.shared_run_blocks,
            windows: setup.windows(),
            bytes,
            disk_windows: BTreeSet::new(),
        }
    }

    pub const fn has_windows(&self) -> bool {
        self.windows.is_some()
    }

    pub fn disk_window_bytes(&self) -> u64 {
        self.disk_windows.len() as u64 * self.bytes.window
    }

    fn group(&self, write: &RunWrite) -> Group {
        Group::new(write.key, write.blocks.iter().map(|(hash, _)| *hash).collect(), self.group_blocks)
    }

    fn moved_bytes(&self, job: &Job, shared: &SharedFiles) -> u64 {
        match job {
            Job::ReadBatch(batch) => self.bytes.of_record(!batch.first.window) * batch.hashes.len() as u64,
            Job::WritePlain(write) => self.bytes.of_record(write.is_bare),
            Job::WriteRun(run) => self.bytes.of_run(run.pages) * run.blocks.len() as u64,
            Job::WriteShared(run) => {
                let records = match shared.plan(run, &self.group(run)) {
                    Plan::Singles(positions) => positions.len(),
                    Plan::Run => run.blocks.len(),
                };
                self.bytes.of_run(run.pages) * records as u64
            }
            _ => 0,
        }
    }

    /// When the writes end for which a read waits, as in `millrace_storage::Order`.
    fn awaited_write(&self, medium: Medium, job: &Job) -> Option<Time> {
        let end = |file: BlockHash| self.writes.get(&(medium, file)).copied();
        match job {
            Job::ReadBatch(batch) => match &batch.group {
                Some(group) => batch.hashes.iter().chain([&group.first.name]).filter_map(|file| end(*file)).max(),
                None => end(batch.first.location.run.name),
            },
            Job::Probe(probe) => probe.keys.iter().skip(probe.known_blocks).filter_map(|key| end(key.name)).max(),
            _ => None,
        }
    }

    /// The pages of a record, as layer and block.
    fn pages(&self, layers: u16, block: u32, is_bare: bool) -> Vec<(u16, u32)> {
        let is_windowed = |layer: u16| self.windows.as_ref().is_some_and(|windows| windows.layers()[usize::from(layer)]);
        (0..layers).filter(|layer| !is_bare || !is_windowed(*layer)).map(|layer| (layer, block)).collect()
    }
}

/// The block that names the file which a job writes.
fn written_file(job: &Job) -> Option<BlockHash> {
    match job {
        Job::WritePlain(write) => Some(write.key.name),
        Job::WriteRun(run) | Job::WriteShared(run) => Some(run.key.name),
        _ => None,
    }
}

impl Process {
    /// Lets the pages that a read has found through its gate. A disk, which has no `group`, has all that its node asks for.
    fn finish_read(&mut self, read: &RunRead, group: Option<&Group>, files: &SharedFiles, layers: u16) -> Read {
        let mut found = match group {
            Some(group) => files.read(group, read.location.index as usize, read.window),
            None if read.window => Read::Hit,
            None => Read::Bare,
        };
        if found == Read::Bare && !self.storage.has_windows() {
            found = Read::Hit;
        }
        if found.is_intact() {
            let pages = self.storage.pages(layers, read.block, found == Read::Bare);
            self.place(read.gate, read.generation, pages.into_iter());
        }
        found
    }
}

impl Simulator {
    pub(crate) fn begin_job(&mut self, host: usize, medium: Medium, job: Job) {
        let Host { process: Some(process), stats, .. } = &mut self.hosts[host] else { return };
        let storage = &mut process.storage;
        let bytes = storage.moved_bytes(&job, &self.shared);
        let takes_us = if bytes > 0 { (bytes as f64 * 1e6 / self.setup.storage_bytes_per_s) as u64 } else { METADATA_US };
        let awaited = storage.awaited_write(medium, &job).unwrap_or_default();
        let busy_until = storage.busy_until.entry((medium, job.is_read())).or_default();
        *busy_until = (*busy_until).max(self.now).after(takes_us);
        let done = (*busy_until).max(awaited.after(takes_us));
        if let Some(file) = written_file(&job) {
            storage.writes.insert((medium, file), done);
        }
        // Idle storage is checked too, which is no reading.
        if job.is_read() && !matches!(job, Job::Check | Job::CloseFiles(_)) {
            stats.read_bytes += bytes;
            stats.read_us += takes_us;
        }
        self.schedule(done, host, NodeEvent::Storage(medium, Box::new(job)));
    }

    pub(crate) fn finish_job(&mut self, host: usize, medium: Medium, job: Job) {
        let (now, layout, writers) = (self.now, self.setup.nominal_layout(), self.hosts.len() as u32);
        let Host { process: Some(process), stats, .. } = &mut self.hosts[host] else { return };
        let bytes = process.storage.bytes;
        // A disk has what its node has written, so only shared storage has records here.
        let files = &mut self.shared;
        if let Some(file) = written_file(&job)
            && process.storage.writes.get(&(medium, file)) == Some(&now)
        {
            process.storage.writes.remove(&(medium, file));
        }
        let done = match job {
            Job::Open => {
                let mut opened = Opened::default();
                opened.id = u64::from(medium == Medium::Shared);
                Done::Opened(Ok(opened))
            }
            Job::Mark(_) | Job::Check => Done::Touched(Ok(())),
            Job::CloseFiles(_) => Done::FilesClosed,
            Job::WriteRun(run) => {
                let blocks = (0..run.blocks.len()).take_while(|at| run.is_valid(*at)).count();
                stats.disk_written_bytes += blocks as u64 * bytes.of_run(run.pages);
                if run.pages == RunPages::Window && blocks > 0 {
                    process.storage.disk_windows.insert(run.key.name);
                }
                Done::WrittenRun(Ok(blocks))
            }
            Job::ReadBatch(batch) => {
                let read_block = |at| process.finish_read(&batch.read_at(at), batch.group.as_ref(), files, layout.layers);
                let reads = (0..batch.hashes.len()).map(read_block).collect();
                Done::ReadBatch(batch, reads)
            }
            Job::Remove(keys) => Done::Removed(keys, Ok(())),
            Job::RemoveWindows(keys) => {
                for key in &keys {
                    if medium == Medium::Disk {
                        process.storage.disk_windows.remove(&key.name);
                    } else {
                        files.remove_window(key);
                    }
                }
                Done::Removed(keys, Ok(()))
            }
            Job::Truncate(key, _) => Done::Removed(vec![key], Ok(())),
            Job::Touch(..) => Done::Touched(Ok(())),
            Job::WritePlain(PlainWrite { key, keep_us, is_bare, .. }) => {
                let done = files.write_plain(key, now.after(keep_us), !is_bare);
                if !matches!(done, Done::Written(_, Ok(false))) {
                    stats.shared_written_bytes += bytes.of_record(is_bare);
                }
                done
            }
            Job::WriteShared(run) => {
                let added = files.write(&run, &process.storage.group(&run), now.after(run.keep_us));
                stats.shared_written_bytes += added.records as u64 * bytes.of_run(run.pages);
                Done::WrittenShared(Ok(added))
            }
            Job::TouchShared(group, at, windows, keep_us) => {
                files.touch(&group, at, &windows, now.after(keep_us));
                Done::Touched(Ok(()))
            }
            Job::Probe(probe) => {
                let search = probe.search(process.storage.group_blocks, process.storage.windows.as_ref());
                Done::Probed(probe.load, search.stored_blocks(&*files) as u32)
            }
            Job::Sweep(bytes_max, quotas, evictions) => {
                let nominal = RecordBytes::new(&self.setup, layout);
                let mut usage = files.sweep(now, Sweep::new(bytes_max, quotas, &evictions), nominal);
                usage.writers = writers;
                Done::Swept(Ok(usage))
            }
            Job::CheckDrives => unreachable!("no simulated drive is lost"),
        };
        self.feed(host, NodeInput::StorageDone(medium, done));
    }
}
