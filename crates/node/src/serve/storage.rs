//! The threads that carry out a storage tier's jobs. Several read. Several [write runs](runs), one renames and
//! deletes in order, and one sweeps shared storage.
//!
//! The event loop at most copies a block out of the pool. It never waits for storage, so storage that hangs cannot stop the node.
//! The queues here are bounded by the jobs that `millrace_core::tier` keeps in flight.

mod directory;
mod files;
pub(super) mod metrics;
mod options;
mod runs;
mod shared;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap};
use std::convert::identity;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Once};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytesize::ByteSize;
use millrace_core::engine::Engine;
use millrace_core::ids::{AttemptId, BlockHash, Generation};
use millrace_core::layout::Windows;
use millrace_core::message::ModelIdentity;
use millrace_core::node::NodeInput;
use millrace_core::tier::record::Format;
use millrace_core::tier::{Done, Job, Key, Medium, Opened, Read, Sweep, TierConfig};
use parking_lot::{Condvar, Mutex};

use self::directory::{Buffer, Directory};
use self::runs::Update;
use super::args::TierOptions;
use super::event::Event;
use super::receiving::StreamContext;

/// Reads at a time, for each directory of a tier.
const READERS: usize = 8;
/// Runs that are written at a time, for each of a disk's drives.
const WRITERS: usize = 4;

/// Plain records keep every window that was ever valuable, so only chains up to this length get them.
const PLAIN_WINDOWED_TOKENS_MAX: usize = 512;

/// A node's tiers before their threads start.
#[derive(Default)]
pub(super) struct Setup {
    pub(super) config: TierConfig,
    directories: Vec<(Medium, Vec<Directory>)>,
    windows: Option<Windows>,
    whole_format: Option<Format>,
}

impl Setup {
    /// Checks the flags and locks the disk. Any other trouble with storage only takes its tier down.
    pub(super) fn new(options: &TierOptions, model: &ModelIdentity, engine: &dyn Engine, pool_blocks: usize) -> Result<Self> {
        let format = Format::new(model.fingerprint(), model.layout.layers, model.layout.cell_bytes());
        // Other models keep the records that nodes of release 9a27f77 read.
        let windows = engine.windows();
        let has_states = windows.as_ref().is_some_and(Windows::are_states);
        let whole_format = if windows.is_some() && !has_states || engine.has_mixed_pages() { format.packed() } else { format };
        let format = if has_states { format.packed() } else { whole_format };
        let head = engine.head_kv().map(|head| format.of_head(head.pages));
        let head_bytes = head.map_or(0, |head| head.bytes() as u64);
        let bare = windows.as_ref().map(|windows| bare_bytes(&format, windows));
        let pool_bytes = (pool_blocks * model.layout.block_bytes()) as u64;
        let mut config =
            options::config(options, whole_format.bytes() as u64 + head_bytes, bare.map(|bytes| bytes + head_bytes), pool_bytes)?;
        config.use_shared_runs(bare.unwrap_or(format.bytes() as u64));
        if windows.is_some() {
            config.plain_blocks = config.plain_blocks.min(model.layout.blocks(PLAIN_WINDOWED_TOKENS_MAX) + 1);
        }
        config.window_record_bytes = windows.as_ref().map_or(0, |windows| format.bytes_with(windows.window_pages() as u16) as u64);
        (config.hit_window_blocks, config.has_states) = (windows.as_ref().map_or(0, Windows::hit_blocks), has_states);
        let own = |directory: Directory| {
            directory.with_head(head).with_windows(windows.is_some()).with_weight_format(engine.weight_format())
        };
        let drive = |path: &PathBuf| match options.kv_disk_slots {
            Some(slots) => own(Directory::with_slots(path, format, slots)),
            None => own(Directory::new(Medium::Disk, path, format)),
        };
        let drives = Vec::from_iter(options.kv_disk.iter().chain(&options.kv_extra_disk).map(drive));
        for (drive, flag) in drives.iter().zip(["--kv-disk"].into_iter().chain(std::iter::repeat("--kv-extra-disk"))) {
            let Some(error) = drive.claim().err().filter(|error| error.kind() == ErrorKind::WouldBlock) else { continue };
            let busy = drive.explain(&error);
            ensure!(
                options.kv_disk_slots.is_some(),
                "{flag} {busy}; give each node its own directory, or use --kv-shared or --kv-disk-slots"
            );
            tracing::info!("{flag} {busy}");
        }
        let shared = Vec::from_iter(options.kv_shared.iter().map(|path| own(Directory::new(Medium::Shared, path, format))));
        let directories =
            [(Medium::Disk, drives), (Medium::Shared, shared)].into_iter().filter(|(_, own)| !own.is_empty()).collect();
        Ok(Self { config, directories, windows, whole_format: Some(whole_format) })
    }

    /// Starts the threads. They end when the result is dropped.
    pub(super) fn start(self, context: &StreamContext) -> Result<Storage> {
        let throttle =
            self.config.read_bytes_per_s.map(|bytes_per_s| Arc::new(Throttle { bytes_per_s, free: Mutex::new(Instant::now()) }));
        let mut tiers = Vec::new();
        for (medium, directories) in self.directories {
            let (context, throttle) = (context.clone(), throttle.clone());
            let limits = if medium == Medium::Disk { self.config.disk } else { self.config.shared };
            let tier = Tier {
                medium,
                bytes_max: limits.map_or(0, |limits| limits.bytes),
                size_checked: Once::new(),
                told_full: Once::new(),
                whole_format: self.whole_format.unwrap_or(*directories[0].format()),
                group_blocks: self.config.shared_run_blocks,
                damaged: Mutex::default(),
                directories,
                window_record_bytes: self.config.window_record_bytes,
                windows: self.windows.clone(),
                context,
                throttle,
                writing: Mutex::default(),
                written: Condvar::new(),
                spare: Mutex::default(),
            };
            tiers.push(Queues::start(Arc::new(tier)).context("starting the storage threads")?);
        }
        Ok(Storage(tiers))
    }
}

/// Of a record without window pages.
fn bare_bytes(format: &Format, windows: &Windows) -> u64 {
    format.bytes_with(windows.full_pages() as u16) as u64
}

/// The running tiers.
pub(super) struct Storage(Vec<Queues>);

impl Storage {
    /// Hands a job to its thread. A block to be written is copied first, while the pool still has it.
    pub(super) fn submit(&self, medium: Medium, job: Job) {
        let Some(Queues { tier, reads, updates }) = self.0.iter().find(|queues| queues.tier.medium == medium) else { return };
        // The threads outlive their queues.
        let update = match job {
            _ if job.is_read() => return drop(reads.send(job)),
            Job::WriteRun(run) | Job::WriteShared(run) => Update::Write(tier.begin_run(run, updates.clone())),
            Job::Write { key, slot, .. } => Update::Job(job, Some(tier.copy(&key, slot.0 as usize, None))),
            Job::WriteBare { key, slot, .. } => Update::Job(job, Some(tier.copy(&key, slot.0 as usize, tier.windows.as_ref()))),
            job => Update::Job(job, None),
        };
        drop(updates.send(update));
    }
}

/// What is written of a block.
struct Records {
    format: Format,
    model: Buffer,
    head: Option<Buffer>,
}

struct Queues {
    tier: Arc<Tier>,
    reads: Sender<Job>,
    updates: Sender<Update>,
}

impl Queues {
    fn start(tier: Arc<Tier>) -> io::Result<Self> {
        let (reads, read_jobs) = channel();
        let read_jobs = Arc::new(Mutex::new(read_jobs));
        let spawn = |name: &str, run: Box<dyn FnOnce(&Tier) + Send>| {
            let tier = tier.clone();
            std::thread::Builder::new().name(format!("kv-{name}")).spawn(move || run(&tier))
        };
        for _ in 0..READERS * tier.directories.len() {
            let jobs = read_jobs.clone();
            spawn("read", Box::new(move |tier| tier.run_reads(&jobs)))?;
        }
        let ((updates, update_jobs), (writes, write_jobs), (sweeps, sweep_jobs)) = (channel(), channel(), channel());
        for jobs in std::iter::repeat_n(Arc::new(Mutex::new(write_jobs)), WRITERS * tier.directories.len()) {
            spawn("write", Box::new(move |tier| tier.run_writes(&jobs)))?;
        }
        spawn("order", Box::new(move |tier| tier.run_in_order(&update_jobs, &writes, &sweeps)))?;
        if tier.medium == Medium::Shared {
            spawn("sweep", Box::new(move |tier| sweep_jobs.into_iter().for_each(|job| tier.report(tier.update(job, None)))))?;
        }
        Ok(Self { tier, reads, updates })
    }
}

/// Holds a node's reads to a rate.
struct Throttle {
    bytes_per_s: u64,
    /// When the reads so far are paid for.
    free: Mutex<Instant>,
}

impl Throttle {
    fn wait(&self, bytes: usize) {
        let (now, mut free) = (Instant::now(), self.free.lock());
        *free = now.max(*free) + Duration::from_secs_f64(bytes as f64 / self.bytes_per_s as f64);
        let pause = *free - now;
        drop(free);
        std::thread::sleep(pause);
    }
}

/// What the threads of one tier share.
struct Tier {
    medium: Medium,
    bytes_max: u64,
    size_checked: Once,
    told_full: Once,
    /// One for each drive. All have the same formats.
    directories: Vec<Directory>,
    windows: Option<Windows>,
    window_record_bytes: u64,
    /// That of a plain record with all pages, which earlier releases read.
    whole_format: Format,
    /// Of a run on shared storage.
    group_blocks: usize,
    /// The runs there that the next write replaces.
    damaged: Mutex<BTreeSet<Key>>,
    context: StreamContext,
    throttle: Option<Arc<Throttle>>,
    /// Writes that have been submitted and have not ended, by the block that names their file. A read waits for them.
    writing: Mutex<HashMap<BlockHash, u32>>,
    written: Condvar,
    /// Buffers by their length.
    spare: Mutex<HashMap<usize, Vec<Buffer>>>,
}

impl Tier {
    /// The records of the pages that the block in `slot` has, but for those of the windows `without`.
    fn copy(&self, key: &Key, slot: usize, without: Option<&Windows>) -> Records {
        let (format, slab) =
            (if without.is_none() { &self.whole_format } else { self.directory().format() }, &self.context.pages.model);
        let takes = |page: usize| slab.is_mapped(slot, page) && without.is_none_or(|windows| !windows.layers()[page]);
        let bytes = format.bytes_with((0..slab.layers()).filter(|page| takes(*page)).count() as u16);
        let mut model = self.buffer(bytes);
        format.fill(&key.name, &mut model, |page| takes(page.into()).then(|| slab.read(slot, page.into())));
        let head = self.directory().head().map(|head| {
            let (mut record, find) = (self.buffer(head.bytes()), |page| self.context.pages.find(format.layers() + page));
            head.fill(&key.name, &mut record, |page| Some(find(page)).map(|(slab, index)| slab.read(slot, index)));
            record
        });
        self.begin_writing(key.name);
        Records { format: *format, model, head }
    }

    fn directory(&self) -> &Directory {
        &self.directories[0]
    }

    fn on_each(&self, act: impl Fn(&Directory) -> io::Result<()>) -> Result<(), String> {
        self.directories.iter().try_for_each(|directory| act(directory).map_err(|error| directory.explain(&error)))
    }

    fn begin_writing(&self, file: BlockHash) {
        *self.writing.lock().entry(file).or_default() += 1;
    }

    fn end_writing(&self, file: BlockHash) {
        let mut writing = self.writing.lock();
        if let Some(more) = writing.remove(&file).filter(|writes| *writes > 1) {
            writing.insert(file, more - 1);
        }
        self.written.notify_all();
    }

    fn await_writes(&self, file: &BlockHash) {
        self.written.wait_while(&mut self.writing.lock(), |writing| writing.contains_key(file));
    }

    fn buffer(&self, bytes: usize) -> Buffer {
        self.spare.lock().get_mut(&bytes).and_then(Vec::pop).unwrap_or_else(|| Buffer::new(bytes))
    }

    fn report(&self, done: Option<Done>) {
        // Fails only when the node has stopped.
        let _ = done.map(|done| self.context.events.blocking_send(Event::Node(NodeInput::StorageDone(self.medium, done))).is_ok());
    }

    fn update(&self, job: Job, record: Option<Records>) -> Option<Done> {
        let (directory, explain) = (self.directory(), |error| self.directory().explain(&error));
        Some(match job {
            Job::Open => {
                let opened = if self.medium == Medium::Disk { self.open_disk() } else { directory.open().map_err(explain) };
                Done::Opened(opened.inspect(|opened| self.check_size(opened)))
            }
            Job::Write { key, keep_us, .. } | Job::WriteBare { key, keep_us, .. } => match self.write(&key, record?, keep_us) {
                Err(error) if files::is_full(&error) => self.full(key, explain(error)),
                written => written.unwrap_or_else(|error| Done::Written(key, Err(explain(error)))),
            },
            Job::Touch(key, keep_us) => Done::Touched(self.on_each(|directory| directory.touch(&key, keep_us))),
            Job::TouchShared(group, at, windows, keep_us) => {
                Done::Touched(self.touch_in(&group, at, &windows, keep_us).map_err(explain))
            }
            Job::Remove(keys) => Done::Removed(keys.clone(), self.on_each(|directory| directory.remove(&keys))),
            Job::RemoveWindows(keys) => Done::Removed(keys.clone(), self.on_each(|directory| directory.remove_windows(&keys))),
            Job::Truncate(key, location) => Done::Removed(vec![key], self.on_each(|directory| directory.truncate(location))),
            Job::Sweep(bytes, quotas, evictions) => {
                let sweep = |evictions: Vec<_>| directory.sweep(Sweep::new(bytes, quotas, &evictions));
                Done::Swept(directory.widen(evictions).and_then(sweep).map_err(explain))
            }
            Job::Mark(index) => Done::Touched(self.on_each(|directory| directory.mark(index))),
            _ => return None,
        })
    }

    /// Warns at the first opening if the tier cannot reach its size.
    fn check_size(&self, opened: &Opened) {
        self.size_checked.call_once(|| {
            // Each drive gets an equal part.
            let least = self.directories.iter().filter_map(Directory::capacity_bytes).min();
            let capacity = least.map(|bytes| bytes.saturating_mul(self.directories.len() as u64).saturating_add(opened.bytes()));
            if let Some(bytes) = capacity.filter(|bytes| *bytes < self.bytes_max) {
                let (tier, size, room) = (self.medium.as_str(), ByteSize(self.bytes_max), ByteSize(bytes));
                tracing::warn!(
                    "--kv-{tier}-size is {size}, but its file system has room for only {room}; the tier will stay smaller"
                );
            }
        });
    }

    fn full(&self, key: Key, error: String) -> Done {
        let tier = self.medium.as_str();
        self.told_full.call_once(|| tracing::warn!(tier, %error, "the file system is full; evicting the oldest KV records"));
        Done::Full(key, error)
    }

    fn write(&self, key: &Key, Records { format, model: mut record, mut head }: Records, keep_us: u64) -> io::Result<Done> {
        let stored = self.directory().stored_bytes(key);
        let is_extended = stored.is_some_and(|bytes| self.is_bare(bytes) && bytes < record.len() as u64);
        let result = if stored.is_some() && !is_extended {
            self.directory().touch(key, keep_us).map(|()| Done::Written(*key, Ok(false)))
        } else {
            format.seal(key, &mut record);
            let keep_us = if is_extended { keep_us.max(self.directory().retained_us(key)) } else { keep_us };
            let done = if is_extended { Done::Extended(*key) } else { Done::Written(*key, Ok(true)) };
            self.directory().write(&format, key, &record, keep_us).map(|()| done)
        };
        let result = result
            .and_then(|done| head.iter_mut().try_for_each(|head| self.directory().write_head(key, head, keep_us)).map(|()| done));
        [record].into_iter().chain(head).for_each(|record| self.spare.lock().entry(record.len()).or_default().push(record));
        self.end_writing(key.name);
        result
    }

    fn run_reads(&self, jobs: &Mutex<Receiver<Job>>) {
        let (model, head) = (self.directory().read_buffer(), self.directory().head().map(|format| Buffer::new(format.bytes())));
        let (mut plain, mut run) = (Records { format: self.whole_format, model, head }, self.run_buffer(0));
        for job in std::iter::from_fn(|| jobs.lock().recv().ok()) {
            self.report(match job {
                Job::Read { key, gate, generation, block } => {
                    Some(Done::Read(key, gate, block, self.read_plain(&key, (gate, generation, block), &mut plain)))
                }
                Job::ReadRun(read) => Some(Done::Read(read.key, read.gate, read.block, self.read_run(&read, &mut run))),
                Job::ReadShared(read, group) => {
                    Some(Done::Read(read.key, read.gate, read.block, self.read_shared(&read, &group, &mut plain, &mut run)))
                }
                Job::Probe(load, keys) => Some(Done::Probed(load, self.probe(&keys, None) as u32)),
                Job::ProbeHit(load, keys) => Some(Done::Probed(load, self.probe(&keys, self.windows.as_ref()) as u32)),
                _ => None,
            });
        }
    }

    /// Copies a record that is a file of its own through a gate, with the head's.
    fn read_plain(&self, key: &Key, to: (AttemptId, Generation, u32), Records { model, head, .. }: &mut Records) -> Read {
        let place = |format: &Format, record: &[u8]| self.context.place_record(to, (format, 0), (key, record, 0..format.layers()));
        self.read(key, model, place).map_or_else(identity, |format| {
            if let Some((own, record)) = self.directory().head().zip(head.as_mut())
                && self.directory().read_head(key, record)
            {
                self.throttle.iter().for_each(|throttle| throttle.wait(record.len()));
                self.context.place_record(to, (own, format.layers()), (key, record, 0..own.layers()));
            }
            if self.is_bare(model.len() as u64) { Read::Bare } else { Read::Hit }
        })
    }

    fn is_bare(&self, record_bytes: u64) -> bool {
        self.windows.as_ref().is_some_and(|windows| record_bytes == bare_bytes(self.directory().format(), windows))
    }

    /// Reads a record, has `place` verify it, and gives its format.
    fn read(&self, key: &Key, record: &mut Buffer, place: impl Fn(&Format, &[u8]) -> bool) -> Result<&Format, Read> {
        self.await_writes(&key.name);
        let read = self.directory().read(key, record);
        self.throttle.iter().filter(|_| read.is_ok()).for_each(|throttle| throttle.wait(record.len()));
        match read {
            Ok(Some(format)) if place(format, record) => Ok(format),
            Ok(_) => {
                tracing::warn!(tier = self.medium.as_str(), block = %key.name, "deleting a damaged KV record");
                Err(self
                    .directory()
                    .remove(&[*key])
                    .map_or_else(|error| Read::Failed(self.directory().explain(&error)), |()| Read::Damaged))
            }
            Err(error) if files::is_gone(&error) => Err(Read::Missing),
            Err(error) => Err(Read::Failed(self.directory().explain(&error))),
        }
    }
}
