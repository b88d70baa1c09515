//! Each host's disk and the shared storage, with the jobs of `millrace_core::tier` carried out on real records.

mod runs;
mod shared;
mod sweeps;

use std::collections::{BTreeMap, BTreeSet};

use millrace_core::ids::{AttemptId, BlockHash, Generation, Time};
use millrace_core::layout::Windows;
use millrace_core::node::NodeInput;
use millrace_core::tier::record::Format;
use millrace_core::tier::run::{RunRead, Slice};
use millrace_core::tier::{Done, Found, Job, Key, Medium, Opened, Read, Sweep};
use millrace_core::tier::{Limits, TierConfig};

use crate::event::Host;
use crate::memory::{Memory, digest};
use crate::node::{Cell, Node};
use crate::plan::Plan;
use crate::random::Random;
use sweeps::Sweeping;

/// Work of one node's storage.
pub enum Task {
    /// A job; a write has its block's pages.
    Job(Medium, Job, Vec<Vec<u64>>),
    /// The rest of a sweep.
    Sweep(Box<Sweeping>),
}

impl std::fmt::Debug for Task {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Job(medium, job, _) => write!(f, "{medium:?}, {job:?}"),
            Self::Sweep(_) => f.write_str("Sweep"),
        }
    }
}

/// Where and when a task runs.
pub struct Access<'a> {
    pub host: Host,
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
pub enum Progress {
    /// The result is in the node's inbox.
    Done,
    /// It goes on after so many microseconds.
    Paused(u64, Task),
    /// The host lost power during a write.
    PowerFailed,
}

/// A record's bytes and its stamp.
type Records = BTreeMap<Key, (Vec<u8>, Time)>;

/// How a host's storage is doing.
#[derive(Clone, Copy, Default)]
struct Health {
    /// When the jobs submitted so far have taken effect.
    ordered: Time,
    failing_until: Time,
    hanging_until: Time,
}

pub struct Storage {
    /// The tiers of every node.
    pub config: TierConfig,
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
    /// How long a job takes, microseconds.
    job_us: (u64, u64),
    /// Nodes that write to shared storage.
    writers: u32,
    format: Format,
    /// Where records may be bare.
    windows: Option<Windows>,
    /// Disks of single records, and those of runs. Only one kind is used.
    disks: Vec<Records>,
    run_disks: Vec<runs::Disk>,
    shared: Records,
    /// Those of them that belong to the directories of runs and windows, and the links to runs.
    packed: BTreeSet<Key>,
    links: BTreeMap<BlockHash, Key>,
    /// When each record last came into being on shared storage, as a serial number.
    births: BTreeMap<BlockHash, (u64, Key)>,
    serial: u64,
    /// What each file system has room for.
    records_max: usize,
    /// Each disk's, then that of shared storage.
    marks: Vec<u64>,
    health: Vec<Health>,
}

impl Storage {
    /// Empty storage with tiers and sizes drawn from `random`, for nodes on these hosts.
    pub fn draw(plan: &Plan, hosts: std::ops::Range<Host>, random: &mut Random) -> Self {
        let layout = &plan.model.layout;
        let format = Format::new(plan.model.fingerprint(), layout.layers, usize::from(layout.block_tokens) * size_of::<u64>());
        let (records_max, mut config) = (random.pick(&[16, 60, usize::MAX, usize::MAX, usize::MAX]), TierConfig::default());
        (config.record_bytes, config.forwards) = (format.bytes() as u64, true);
        let mut limits = |one_in: u64| {
            let bytes = random.pick(&[24, 200]) * format.bytes() as u64;
            (random.below(one_in) > 0).then(|| Limits::new(bytes, random.chance(500).then_some(bytes / 4)))
        };
        (config.disk, config.shared) = (limits(4), limits(2));
        config.run_blocks = random.pick(&[0, 1, 3, 8, 128]);
        config.shared_run_blocks = random.pick(&[0, 1, 2, 2, 3]);
        config.slice_bytes_min = u64::from(config.run_blocks != 3);
        config.plain_blocks = random.pick(&[0, config.shared_run_blocks]);
        config.write_delay_us = random.pick(&[0, 0, 2_000, 100_000]);
        config.index_share = random.pick(&[None, None, Some(16), Some(64), Some(1000)]);
        Self {
            config,
            damaged: 0,
            full_writes: 0,
            cut_runs: 0,
            repairs: 0,
            run_disks: vec![runs::Disk::default(); hosts.end],
            job_us: plan.layer_us,
            writers: hosts.len() as u32,
            format,
            windows: None,
            disks: vec![Records::new(); hosts.end],
            shared: Records::new(),
            packed: BTreeSet::new(),
            links: BTreeMap::new(),
            shared_run_reads: 0,
            births: BTreeMap::new(),
            serial: 0,
            records_max,
            marks: vec![0; hosts.end + 1],
            health: vec![Health::default(); hosts.end],
        }
    }

    /// Packs the records of a model with sliding windows. The tiers keep their size in whole records.
    pub fn pack(&mut self, plan: &Plan) {
        let mut config = self.config;
        let (layout, memory) = (&plan.model.layout, Memory::new(plan.model.layout.block_tokens).with_window(plan.window));
        self.windows = Windows::new(layout, &(0..layout.layers).map(|layer| memory.window(layer)).collect::<Vec<_>>(), usize::MAX);
        self.format = self.format.packed();
        for limits in config.disk.iter_mut().chain(&mut config.shared) {
            let scaled = |bytes: u64| bytes / config.record_bytes * self.record_bytes();
            *limits = Limits::new(scaled(limits.bytes), Some(scaled(limits.tenant_bytes)));
        }
        (config.record_bytes, config.bare_record_bytes) = (self.record_bytes(), self.bare_bytes().map(|bytes| bytes as u64));
        config.window_record_bytes =
            self.windows.as_ref().map_or(0, |windows| self.format.bytes_with(windows.window_pages() as u16) as u64);
        config.hit_window_blocks = self.windows.as_ref().map_or(0, Windows::hit_blocks);
        self.config = config;
    }

    fn bare_bytes(&self) -> Option<usize> {
        self.windows.as_ref().map(|windows| self.format.bytes_with(windows.full_pages() as u16))
    }

    /// See [`Job::ProbeHit`].
    fn longest_hit(&self, keys: &[Key]) -> usize {
        let has_window =
            |block: usize| self.shared.get(&keys[block]).is_some_and(|(bytes, _)| Some(bytes.len()) != self.bare_bytes());
        let stored = keys.partition_point(|key| self.shared.contains_key(key));
        self.windows.as_ref().map_or(stored, |windows| windows.longest_hit(stored, has_window))
    }

    fn without_windows(&self, pages: &[Vec<u64>]) -> Vec<Vec<u64>> {
        let windowed = self.windows.as_ref().expect("only a model with windows has bare records").layers();
        pages.iter().zip(windowed).map(|(page, windowed)| if *windowed { Vec::new() } else { page.clone() }).collect()
    }

    fn record_bytes(&self) -> u64 {
        self.format.bytes() as u64
    }

    pub fn records(&self, host: Host) -> u64 {
        (self.disks[host].len() + self.run_disks[host].records()) as u64
    }

    pub fn is_empty(&self) -> bool {
        self.shared.is_empty() && self.disks.iter().all(Records::is_empty) && self.run_disks.iter().all(runs::Disk::is_empty)
    }

    /// Whether all records before this one have been on shared storage since before it was written.
    fn was_always_whole(&self, key: &Key) -> bool {
        let birth = |name: &BlockHash| self.births.get(name).filter(|(_, key)| self.shared.contains_key(key));
        let Some(&(born, _)) = birth(&key.name) else { return false };
        let earlier = |key: &Key| birth(&key.parent?).filter(|(at, _)| *at < born).map(|(_, key)| *key);
        std::iter::successors(Some(*key), earlier).any(|key| key.parent.is_none())
    }

    fn is_full(&mut self, host: Host, medium: Medium, key: &Key) -> bool {
        let (records_max, records) = (self.records_max, self.of(host, medium));
        records.len() >= records_max && !records.contains_key(key)
    }

    /// Flips a bit of a record, or puts another record's bytes in its place.
    pub fn rot(&mut self, host: Host, random: &mut Random) {
        let page = self.format.page(random.below(self.format.layers().into()) as u16);
        let medium = random.pick(&[Medium::Disk, Medium::Shared]);
        if self.has_runs(medium) {
            return self.run_disks[host].rot(random, page);
        }
        let records = self.of(host, medium);
        let other = records.values().next().map(|(bytes, _)| bytes.clone()).filter(|_| random.chance(300));
        let at = random.below(records.len().max(1) as u64) as usize;
        match (records.values_mut().nth(at), other) {
            (Some((bytes, _)), Some(other)) if other.len() == bytes.len() => *bytes = other,
            (Some((bytes, _)), _) => {
                let (at, len) = (page.start + random.below(page.len() as u64) as usize, bytes.len());
                bytes[at % len] ^= 1;
            }
            (None, _) => {}
        }
    }

    pub fn break_for_a_while(&mut self, now: Time, host: Host, random: &mut Random) {
        let (until, health) = (now.after(random.pick(&[10_000, 1_000_000, 12_000_000])), &mut self.health[host]);
        *if random.chance(500) { &mut health.failing_until } else { &mut health.hanging_until } = until;
    }

    fn has_runs(&self, medium: Medium) -> bool {
        medium == Medium::Disk && self.config.run_blocks > 0
    }

    fn of(&mut self, host: Host, medium: Medium) -> &mut Records {
        if medium == Medium::Disk { &mut self.disks[host] } else { &mut self.shared }
    }

    fn mark(&mut self, host: Host, medium: Medium) -> &mut u64 {
        &mut self.marks[if medium == Medium::Disk { host } else { self.disks.len() }]
    }

    fn open(&mut self, now: Time, host: Host, medium: Medium) -> Opened {
        let mut opened = Opened::default();
        (opened.id, opened.mark) = (u64::from(medium == Medium::Shared), *self.mark(host, medium));
        if self.has_runs(medium) {
            self.run_disks[host].open(now, self.config.window_record_bytes, &mut opened);
        } else if medium == Medium::Disk {
            opened.found = self.list(now, host, medium);
        }
        opened
    }

    fn list(&mut self, now: Time, host: Host, medium: Medium) -> Vec<Found> {
        let found =
            |(key, (bytes, stamp)): (&Key, &(Vec<u8>, Time))| Found::new(*key, bytes.len() as u64, stamp.0 as i64 - now.0 as i64);
        self.of(host, medium).iter().map(found).collect()
    }

    fn seal(&self, key: &Key, pages: &[Vec<u64>]) -> Vec<u8> {
        let mut record = vec![0; self.format.bytes_with(pages.iter().filter(|words| !words.is_empty()).count() as u16)];
        let page = |layer: u16| pages[usize::from(layer)].iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<u8>>();
        self.format.fill(&key.name, &mut record, |layer| Some(page(layer)).filter(|page| !page.is_empty()));
        self.format.seal(key, &mut record);
        record
    }

    fn cells(&self, key: &Key, record: &[u8], block: u32) -> Vec<Cell> {
        let words = |page: &[u8]| page.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect();
        let cell = |(layer, page)| Cell { layer, block, words: words(&record[page]), digest: self.format.checksum(record, layer) };
        self.format.pages(&key.name, record).map(cell).collect()
    }
}

impl Storage {
    /// The time until a job runs, microseconds. Reads wait for the writes before them, and then end in any order.
    pub fn submit(&mut self, now: Time, host: Host, job: &Job, random: &mut Random) -> u64 {
        let health = &mut self.health[host];
        let done = health.ordered.max(health.hanging_until).max(now).after(random.between(self.job_us));
        if !job.is_read() {
            health.ordered = done;
        }
        done.since(now)
    }

    pub fn run(&mut self, access: &mut Access<'_>, task: Task) -> Progress {
        match task {
            Task::Job(medium, job, pages) => self.run_job(access, medium, job, &pages),
            Task::Sweep(run) => self.sweep(access, run),
        }
    }

    fn run_job(&mut self, access: &mut Access<'_>, medium: Medium, job: Job, pages: &[Vec<u64>]) -> Progress {
        let (now, host) = (access.now, access.host);
        let failing = now < self.health[host].failing_until || access.fault(3);
        let result = if failing { Err("I/O error".to_owned()) } else { Ok(()) };
        let done = match job {
            Job::Open => Done::Opened(result.map(|()| self.open(now, host, medium))),
            Job::Mark(index) => Done::Touched(result.map(|()| *self.mark(host, medium) = index)),
            Job::WriteShared(_) | Job::ReadShared(..) | Job::TouchShared(..) | Job::RemoveWindows(_)
                if medium == Medium::Shared =>
            {
                return self.run_on_shared(access, job, result);
            }
            Job::Probe(load, keys) if self.config.shared_run_blocks > 0 => Done::Probed(load, self.probe(&keys, false)),
            Job::ProbeHit(load, keys) if self.config.shared_run_blocks > 0 => Done::Probed(load, self.probe(&keys, true)),
            job if self.has_runs(medium) => return self.run_on_disk(access, job, result),
            Job::Write { key, .. } | Job::WriteBare { key, .. } if self.is_full(host, medium, &key) => {
                self.full_writes += 1;
                Done::Full(key, "no space left".into())
            }
            Job::Write { key, .. } | Job::WriteBare { key, .. } if failing => Done::Written(key, result.map(|()| false)),
            Job::Write { key, keep_us, .. } => {
                return self.write(access, medium, key, (self.seal(&key, pages), now.after(keep_us)));
            }
            Job::WriteBare { key, keep_us, .. } => {
                return self.write(access, medium, key, (self.seal(&key, &self.without_windows(pages)), now.after(keep_us)));
            }
            Job::ProbeHit(load, keys) => Done::Probed(load, self.longest_hit(&keys) as u32),
            Job::Touch(key, keep_us) => {
                self.of(host, medium).entry(key).and_modify(|(_, stamp)| *stamp = now.after(keep_us).max(*stamp));
                Done::Touched(Ok(()))
            }
            Job::Remove(keys) => {
                Done::Removed(keys.clone(), result.map(|()| self.of(host, medium).retain(|key, _| !keys.contains(key))))
            }
            Job::Read { key, gate, block, .. } if failing => Done::Read(key, gate, block, Read::Failed("I/O error".into())),
            Job::Read { key, gate, generation, block } => {
                let record = self.of(host, medium).get(&key).map(|(bytes, _)| bytes.clone());
                let read = record.map_or(Read::Missing, |record| self.load(access, &key, (gate, generation, block), &record));
                if read == Read::Damaged {
                    self.of(host, medium).remove(&key);
                }
                Done::Read(key, gate, block, read)
            }
            Job::Probe(load, keys) => Done::Probed(load, keys.partition_point(|key| self.shared.contains_key(key)) as u32),
            Job::Sweep(..) if failing => Done::Swept(Err("I/O error".into())),
            Job::Sweep(bytes, quotas, evictions) => {
                return self.begin_sweep(access, Sweep::new(bytes, quotas, &self.widen(evictions)));
            }
            other => panic!("{other:?} is not simulated"),
        };
        access.node.push(NodeInput::StorageDone(medium, done));
        Progress::Done
    }

    /// Verifies a record, and copies it through a gate.
    fn load(
        &mut self,
        access: &mut Access<'_>,
        key: &Key,
        (gate, generation, block): (AttemptId, Generation, u32),
        record: &[u8],
    ) -> Read {
        if !self.format.verify(key, record) {
            self.damaged += 1;
            return Read::Damaged;
        }
        let cells = self.cells(key, record, block);
        let intact = cells.iter().all(|cell| digest(&key.name, cell.layer, &cell.words) == cell.digest);
        assert!(intact, "I2: a damaged record is copied into the pool");
        access.node.record_arrives(gate, generation, &cells);
        if Some(record.len()) == self.bare_bytes() { Read::Bare } else { Read::Hit }
    }

    /// The same for a record of a run, of which only a slice may be needed.
    fn load_slice(&mut self, access: &mut Access<'_>, read: &RunRead, record: &[u8]) -> Read {
        if read.slice == Slice::WHOLE {
            return self.load(access, &read.key, (read.gate, read.generation, read.block), record);
        }
        let pages = read.slice.pages(self.format.layers());
        if !self.format.verify_some(&read.key, record, pages.clone(), |_, _| ()) {
            self.damaged += 1;
            return Read::Damaged;
        }
        let mut cells = self.cells(&read.key, record, read.block);
        cells.retain(|cell| pages.contains(&cell.layer));
        let intact = cells.iter().all(|cell| digest(&read.key.name, cell.layer, &cell.words) == cell.digest);
        assert!(intact, "I2: a damaged page is copied into the pool");
        access.node.record_arrives(read.gate, read.generation, &cells);
        Read::Part(read.slice)
    }

    /// A file has been written to shared storage.
    fn note_shared(&mut self, key: Key, is_new: bool, is_packed: bool) {
        if is_new {
            self.serial += 1;
            self.births.insert(key.name, (self.serial, key));
        }
        _ = if is_packed { self.packed.insert(key) } else { self.packed.remove(&key) };
        let (shared_bytes, limits) = (self.shared.values().map(|(bytes, _)| bytes.len() as u64).sum::<u64>(), self.config.shared);
        // A sweep leaves an eighth free for all writers, but each may write at least one record before its next sweep.
        let bytes_max = |bytes: u64| bytes.max(bytes - bytes / 8 + u64::from(self.writers) * self.record_bytes());
        assert!(
            limits.is_none_or(|limits| shared_bytes <= bytes_max(limits.bytes)),
            "I7: shared storage holds {shared_bytes} bytes"
        );
    }

    /// Now and then the power fails before all of a record is on the disk.
    fn write(&mut self, access: &mut Access<'_>, medium: Medium, key: Key, (mut record, stamp): (Vec<u8>, Time)) -> Progress {
        let (host, is_torn) = (access.host, access.fault(2));
        if is_torn {
            let intact = access.random.below(self.format.page(0).end.min(record.len()) as u64) as usize;
            record[intact..].fill(0);
        }
        let (before, len) = (self.of(host, medium).get(&key).map(|(bytes, _)| bytes.len()), record.len());
        if medium == Medium::Disk || before.is_none_or(|before| before <= len) {
            self.of(host, medium).insert(key, (record, stamp));
        }
        let new = before.is_none();
        if medium == Medium::Shared {
            self.note_shared(key, new, false);
        }
        let done = if before.is_some_and(|before| before < len) { Done::Extended(key) } else { Done::Written(key, Ok(new)) };
        access.node.push(NodeInput::StorageDone(medium, done));
        if is_torn { Progress::PowerFailed } else { Progress::Done }
    }
}
