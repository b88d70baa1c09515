//! Disks and shared storage: which records exist, and a bandwidth for each node's reads and writes. Nothing fails.

use std::collections::{BTreeMap, BTreeSet};

use millrace_core::ids::{BlockHash, Time};
use millrace_core::layout::{KvLayout, Windows};
use millrace_core::node::NodeInput;
use millrace_core::tier::run::RunPages;
use millrace_core::tier::{Done, Found, Job, Key, Medium, Opened, Read, Step, Sweep, Usage, Want};

use crate::events::NodeEvent;
use crate::node::Host;
use crate::{Setup, Simulator};

/// Of a job that moves no record.
const METADATA_US: u64 = 20;

/// The records of shared storage.
pub(crate) type Records = BTreeMap<Key, Record>;

pub(crate) struct Record {
    stamp: Time,
    /// It has no window pages.
    is_bare: bool,
}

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
    pub fn new(setup: &Setup) -> Self {
        let bytes = RecordBytes::new(setup, setup.model.layout);
        Self { busy_until: BTreeMap::new(), windows: setup.windows(), bytes, disk_windows: BTreeSet::new() }
    }

    pub const fn has_windows(&self) -> bool {
        self.windows.is_some()
    }

    pub fn disk_window_bytes(&self) -> u64 {
        self.disk_windows.len() as u64 * self.bytes.window
    }

    /// The pages of a record, as layer and block.
    fn pages(&self, layers: u16, block: u32, is_bare: bool) -> Vec<(u16, u32)> {
        let is_windowed = |layer: u16| self.windows.as_ref().is_some_and(|windows| windows.layers()[usize::from(layer)]);
        (0..layers).filter(|layer| !is_bare || !is_windowed(*layer)).map(|layer| (layer, block)).collect()
    }
}

impl Simulator {
    pub(crate) fn begin_job(&mut self, host: usize, medium: Medium, job: Job) {
        let Some(process) = &mut self.hosts[host].process else { return };
        let bytes = process.storage.bytes;
        let us = |bytes: u64| (bytes as f64 * 1e6 / self.setup.storage_bytes_per_s) as u64;
        let takes_us = match &job {
            Job::Read { key, .. } => us(bytes.of_record(self.shared.get(key).is_some_and(|record| record.is_bare))),
            Job::ReadRun(read) => us(bytes.of_record(!read.window)),
            Job::Write { .. } => us(bytes.of_record(false)),
            Job::WriteBare { .. } => us(bytes.bare),
            Job::WriteRun(run) => us(bytes.of_run(run.pages)) * run.blocks.len() as u64,
            _ => METADATA_US,
        };
        let busy_until = process.storage.busy_until.entry((medium, job.is_read())).or_default();
        let done = (*busy_until).max(self.now).after(takes_us);
        *busy_until = done;
        self.schedule(done, host, NodeEvent::Storage(medium, Box::new(job)));
    }

    pub(crate) fn finish_job(&mut self, host: usize, medium: Medium, job: Job) {
        let (now, layout, writers) = (self.now, self.setup.nominal_layout(), self.hosts.len() as u32);
        let Host { process: Some(process), stats, .. } = &mut self.hosts[host] else { return };
        let bytes = process.storage.bytes;
        // A disk has what its node has written, so only shared storage has records here.
        let records = &mut self.shared;
        let done = match job {
            Job::Open => {
                let mut opened = Opened::default();
                opened.id = u64::from(medium == Medium::Shared);
                Done::Opened(Ok(opened))
            }
            Job::Mark(_) => Done::Touched(Ok(())),
            Job::WriteRun(run) => {
                let blocks = (0..run.blocks.len()).take_while(|at| run.is_valid(*at)).count();
                stats.disk_written_bytes += blocks as u64 * bytes.of_run(run.pages);
                if run.pages == RunPages::Window && blocks > 0 {
                    process.storage.disk_windows.insert(run.key.name);
                }
                Done::WrittenRun(Ok(blocks))
            }
            Job::ReadRun(read) => {
                let is_bare = process.storage.windows.is_some() && !read.window;
                let pages = process.storage.pages(layout.layers, read.block, is_bare);
                process.place(read.gate, read.generation, pages.into_iter());
                Done::Read(read.key, read.gate, read.block, if is_bare { Read::Bare } else { Read::Hit })
            }
            Job::Remove(keys) => Done::Removed(keys, Ok(())),
            Job::RemoveWindows(keys) => {
                for key in &keys {
                    process.storage.disk_windows.remove(&key.name);
                }
                Done::Removed(keys, Ok(()))
            }
            Job::Truncate(key, _) => Done::Removed(vec![key], Ok(())),
            Job::Touch(..) if medium == Medium::Disk => Done::Touched(Ok(())),
            Job::Read { key, gate, block, .. } if medium == Medium::Disk => Done::Read(key, gate, block, Read::Missing),
            Job::Write { key, keep_us, .. } | Job::WriteBare { key, keep_us, .. } => {
                let is_bare = matches!(job, Job::WriteBare { .. });
                let done = write(records, key, Record { stamp: now.after(keep_us), is_bare });
                if !matches!(done, Done::Written(_, Ok(false))) {
                    stats.shared_written_bytes += bytes.of_record(is_bare);
                }
                done
            }
            Job::Touch(key, keep_us) => {
                records.entry(key).and_modify(|record| record.stamp = now.after(keep_us).max(record.stamp));
                Done::Touched(Ok(()))
            }

            Job::Read { key, gate, block, .. } if !records.contains_key(&key) => Done::Read(key, gate, block, Read::Missing),
            Job::Read { key, gate, generation, block } => {
                let is_bare = records[&key].is_bare;
                let pages = process.storage.pages(layout.layers, block, is_bare);
                process.place(gate, generation, pages.into_iter());
                Done::Read(key, gate, block, if is_bare { Read::Bare } else { Read::Hit })
            }
            Job::Probe(load, keys) => Done::Probed(load, keys.iter().take_while(|key| records.contains_key(key)).count() as u32),
            Job::ProbeHit(load, keys) => {
                let stored = keys.iter().take_while(|key| records.contains_key(key)).count();
                let has_window = |block: usize| !records[&keys[block]].is_bare;
                let usable = process.storage.windows.as_ref().map_or(stored, |windows| windows.longest_hit(stored, has_window));
                Done::Probed(load, usable as u32)
            }
            Job::Sweep(bytes_max, quotas, evictions) => {
                let nominal = RecordBytes::new(&self.setup, layout);
                let mut usage = sweep(now, Sweep::new(bytes_max, quotas, &evictions), records, nominal);
                usage.writers = writers;
                Done::Swept(Ok(usage))
            }
            other => unreachable!("no simulated storage does {other:?}"),
        };
        self.feed(host, NodeInput::StorageDone(medium, done));
    }
}

/// A whole record replaces a bare one, and a bare one replaces nothing.
fn write(records: &mut Records, key: Key, record: Record) -> Done {
    let Some(stored) = records.get_mut(&key) else {
        records.insert(key, record);
        return Done::Written(key, Ok(true));
    };
    stored.stamp = record.stamp;
    if stored.is_bare && !record.is_bare {
        stored.is_bare = false;
        return Done::Extended(key);
    }
    Done::Written(key, Ok(false))
}

fn sweep(now: Time, mut sweep: Sweep, records: &mut Records, bytes: RecordBytes) -> Usage {
    loop {
        match sweep.poll() {
            Step::List => records.retain(|key, record| {
                let want = sweep.listed(key);
                if matches!(want, Want::Metadata) {
                    sweep.found(0, &Found::new(*key, bytes.of_record(record.is_bare), record.stamp.0 as i64 - now.0 as i64));
                }
                !matches!(want, Want::Removal)
            }),
            Step::Remove(_, key, _) => _ = records.remove(&key),
            Step::Stamp(_, key, stamp_us) => {
                records
                    .entry(key)
                    .and_modify(|record| record.stamp = Time(now.0.saturating_add_signed(stamp_us)).max(record.stamp));
            }
            Step::Done(usage) => return usage,
            other => unreachable!("no simulated sweep does {other:?}"),
        }
    }
}
