//! Runs the driver without a node, for a model with sliding windows and a draft head. Tasks interleave step by step, by a seed.

use std::cell::RefCell;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};

use millrace_scheduler::tier::record::Format;
use millrace_scheduler::tier::run::{BatchRead, Location, RunPages, RunRead, RunWrite};
use millrace_scheduler::tier::shared::Group;
use millrace_scheduler::tier::{Done, Job, Key, Medium, Opened, PlainWrite, Probe, Read};
use millrace_storage::{Config, Driver, Order, Page, PageRow, Pool, Record};
use millrace_types::identity::{Fingerprint, Owner, cell_digest};
use millrace_types::ids::{AttemptId, BlockHash, Generation, Slot};
use millrace_types::layout::{HeadPages, KvDtype, KvLayout, KvParts, Windows};
use millrace_types::sampling::mix;

use super::mount::{Machine, Mount, Trouble};
use super::records::{ModelFormats, RecordFile, record_files};
use crate::random::Random;

/// The blocks of a run on shared storage.
pub const GROUP_BLOCKS: u32 = 4;
/// The first page is that of a window, and the draft head's one page follows the last.
const MODEL_PAGES: u16 = 3;
/// Records begin within pages of the file, and a run of six takes several write calls.
const PAGE_BYTES: usize = 700;
const FORMAT: Format = Format::new(Fingerprint([1; 32]), MODEL_PAGES, PAGE_BYTES).packed();

/// A chain of blocks, which is a tenant's only one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Chain(pub u32);

impl Chain {
    pub fn key(self, at: u32) -> Key {
        Key::new(Owner(self.0.into()), at.checked_sub(1).map(|before| self.hash(before)), self.hash(at))
    }

    pub fn hash(self, at: u32) -> BlockHash {
        let number = u64::from(self.slot(at).0);
        BlockHash((u128::from(number) << 64 | u128::from(mix(number))).to_le_bytes())
    }

    pub const fn slot(self, at: u32) -> Slot {
        Slot(self.0 << 16 | at)
    }

    pub fn write(self, blocks: Range<u32>, pages: RunPages) -> RunWrite {
        RunWrite::new(self.key(blocks.start), blocks.map(|at| (self.hash(at), self.slot(at))).collect(), pages, 0)
    }

    /// The job that writes these blocks as a run of a disk.
    pub fn write_run(self, blocks: Range<u32>) -> Job {
        Job::WriteRun(Arc::new(self.write(blocks, RunPages::Bare)))
    }

    /// The job that writes the leading blocks of a group to shared storage.
    pub fn write_group(self, blocks: Range<u32>) -> Job {
        Job::WriteShared(Arc::new(self.write(blocks, RunPages::Bare)))
    }

    /// The place of block `at` in the run of a disk that begins with block `first`.
    pub fn location(self, first: u32, at: u32) -> Location {
        Location {
            run: self.key(first),
            index: at - first,
            record_bytes: (FORMAT.bytes_with(MODEL_PAGES - 1) + head_format().bytes()) as u64,
        }
    }

    pub fn read(self, first: u32, at: u32) -> RunRead {
        RunRead::new(self.key(at), self.location(first, at), AttemptId::default(), Generation(0))
    }

    /// The job that reads block `at` from shared storage, for a prompt of so many `blocks`.
    pub fn read_shared(self, at: u32, blocks: u32, window: bool) -> Job {
        let first = at - at % GROUP_BLOCKS;
        let hashes = (first..blocks.min(first + GROUP_BLOCKS)).map(|at| self.hash(at)).collect();
        let mut read = self.read(first, at);
        read.window = window;
        let group = Group::new(self.key(first), hashes, GROUP_BLOCKS as usize);
        Job::ReadBatch(Arc::new(BatchRead::single(read, Some(group))))
    }

    /// The write of block `at` as a plain record with all pages.
    pub fn plain(self, at: u32) -> PlainWrite {
        PlainWrite { key: self.key(at), slot: self.slot(at), keep_us: 0, is_bare: false }
    }

    /// The job that probes for a prompt of so many `blocks`, of which the node has the first `known_blocks`.
    pub fn probe(self, known_blocks: u32, blocks: u32) -> Job {
        let keys = (0..blocks).map(|at| self.key(at)).collect();
        Job::Probe(Probe { load: AttemptId::default(), keys, known_blocks: known_blocks as usize, needs_windows: false })
    }
}

/// The job that reads one record of a disk.
pub fn read_job(read: RunRead) -> Job {
    Job::ReadBatch(Arc::new(BatchRead::single(read, None)))
}

/// The volumes of one tier, and the process that uses them.
pub struct Bench {
    pub machine: Machine,
    pub volumes: Vec<String>,
    pub random: Random,
    pub mount: Mount,
    /// The time that each step takes, microseconds.
    pub step_us: u64,
    /// What the driver has reported beside the results of jobs.
    pub notes: Vec<Done>,
    pub medium: Medium,
    /// For the next process.
    pub open_files_max: usize,
    /// For the next process. A node stores by record only if its pages are small.
    pub stores_by_layer: bool,
    process: Option<(Driver, Receiver<Done>)>,
    pool: Pages,
}

impl Bench {
    pub fn new(medium: Medium, drives: usize, seed: u64) -> Self {
        let machine = Machine::default();
        let volumes = Vec::from_iter((0..drives).map(|drive| format!("/drive-{drive}")));
        for volume in &volumes {
            machine.add_volume(volume).has_direct_io = seed.is_multiple_of(2);
        }
        let mount = Mount::new(&machine, 0);
        let random = Random::new(seed);
        let mut bench = Self {
            machine,
            volumes,
            random,
            mount,
            step_us: 1,
            notes: Vec::new(),
            medium,
            open_files_max: 0,
            stores_by_layer: true,
            process: None,
            pool: Pages::default(),
        };
        bench.restart();
        bench
    }

    /// Kills the process, and starts another that has not opened the tier.
    pub fn restart(&mut self) {
        self.mount.set_trouble(Trouble::Dead);
        self.process = None;
        self.mount = Mount::new(&self.machine, 0);
        let paths = self.volumes.iter().map(|volume| Path::new(volume).join("kv")).collect();
        let mut config = Config::new(self.medium, paths, FORMAT, self.random.word());
        config.head = Some(head_format());
        config.windows = windows();
        config.weight_format = Some("bf16".into());
        config.group_blocks = GROUP_BLOCKS as usize;
        config.write_bytes_min = 0;
        config.open_files_max = self.open_files_max;
        config.copied_at_once_bytes_max = 5_000;
        config.stores_by_layer = self.stores_by_layer;
        let (sender, reports) = channel();
        let report = move |done| sender.send(done).expect("the bench outlives its driver's steps");
        self.process = Some((Driver::new(config, Arc::new(self.mount.clone()), Box::new(report)), reports));
    }

    /// Submits all jobs at once, and returns their results in the order in which they come. A dead process reports nothing.
    pub fn run_all(&mut self, jobs: Vec<Job>) -> Vec<Done> {
        self.run_with(jobs, |_, _| {})
    }

    /// As [`Self::run_all`]. Calls `before_step` with the number of each step.
    pub fn run_with(&mut self, jobs: Vec<Job>, mut before_step: impl FnMut(&Machine, u64)) -> Vec<Done> {
        let (driver, reports) = self.process.as_ref().expect("a process runs");
        let mut order = Order::default();
        for job in jobs {
            order.submit(driver.prepare(job, &self.pool));
        }
        let mut running = Vec::new();
        let mut results = Vec::new();
        for step in 0.. {
            running.extend(std::iter::from_fn(|| order.poll()));
            if running.is_empty() {
                break;
            }
            self.machine.set_time(self.machine.now().after(self.step_us));
            before_step(&self.machine, step);
            let at = self.random.below(running.len() as u64) as usize;
            if running[at].step(driver, &self.pool) {
                order.finish(running.swap_remove(at));
            }
            if self.mount.trouble() == Trouble::Dead {
                break;
            }
            for done in reports.try_iter() {
                if matches!(done, Done::Progress | Done::DriveLost(_) | Done::Gone(_)) {
                    self.notes.push(done)
                } else {
                    results.push(done)
                }
            }
        }
        results
    }

    pub fn run(&mut self, job: Job) -> Done {
        self.run_all(vec![job]).pop().expect("every job has a result")
    }

    pub fn open(&mut self) -> Opened {
        match self.run(Job::Open) {
            Done::Opened(Ok(opened)) => opened,
            other => panic!("the tier does not open: {other:?}"),
        }
    }

    /// Runs the read of one block. Whatever its result, every page that it places is checked.
    pub fn read(&mut self, job: Job) -> Read {
        self.pool.placed.borrow_mut().clear();
        let Done::ReadBatch(_, mut reads) = self.run(job) else { panic!("a read ends as one") };
        let read = reads.remove(0);
        if read.is_intact() {
            let first = u16::from(read != Read::Hit);
            assert!((first..MODEL_PAGES).all(|page| self.pool.placed.borrow().contains(&page)), "{read:?} lacks a page");
        }
        read
    }

    /// Whether the last read has placed the page of the draft head.
    pub fn has_read_head(&self) -> bool {
        self.pool.placed.borrow().contains(&MODEL_PAGES)
    }

    /// The files of every kind of record.
    pub fn all_files(&self) -> Vec<RecordFile> {
        self.volumes.iter().flat_map(|volume| record_files(&self.machine.volume(volume))).collect()
    }

    /// The file of the model's records that is named after `key`.
    pub fn file(&self, key: &Key) -> RecordFile {
        let formats = ModelFormats::new(FORMAT);
        let mut files = self.all_files();
        files.retain(|file| file.key == *key && formats.of(file).is_some());
        assert_eq!(files.len(), 1, "files of {key:?}");
        files.remove(0)
    }

    /// Where the last page of a file's last record ends. A run that is stored by layer has its headers after that.
    pub fn end_of_pages(file: &RecordFile) -> usize {
        if file.is_layered(&FORMAT) {
            file.records(&FORMAT) as usize * usize::from(MODEL_PAGES - 1) * PAGE_BYTES
        } else {
            file.record_bytes() as usize
        }
    }

    /// The blocks that have an intact record of the model.
    pub fn intact_blocks(&self) -> Vec<BlockHash> {
        let formats = ModelFormats::new(FORMAT);
        self.all_files().iter().filter_map(|file| Some(file.intact_blocks(formats.of(file)?))).flatten().collect()
    }

    /// Whether any file, of whatever kind, has a page of this block.
    pub fn has_any_page(&self, chain: Chain, at: u32) -> bool {
        let starts = Vec::from_iter((0..=MODEL_PAGES).map(|page| page_word(chain.slot(at), page)));
        // Pages and headers have even lengths.
        let has = |bytes: &[u8]| bytes.windows(8).step_by(2).any(|word| starts.iter().any(|start| start == word));
        self.all_files().iter().any(|file| has(&file.inode.lock().bytes))
    }
}

/// A pool that has every block of every chain.
#[derive(Default)]
struct Pages {
    placed: RefCell<Vec<u16>>,
}

impl Pool for Pages {
    fn has_page(&self, _: Slot, _: u16) -> bool {
        true
    }

    fn page(&self, slot: Slot, page: u16) -> Page<'_> {
        Page::new(page_bytes(slot, page))
    }

    fn place(&self, record: &Record<'_>) -> bool {
        record.format.verify_some(&record.key, record.bytes, record.pages.clone(), |layer, bytes| {
            self.place_page(&record.key.name, record.first_page + layer, bytes);
        })
    }

    fn place_row(&self, row: &PageRow<'_>, bytes: &[u8]) -> Vec<bool> {
        let mut intact = Vec::new();
        for ((hash, stated), page) in row.expected.iter().zip(bytes.chunks(PAGE_BYTES)) {
            let is_intact = cell_digest(hash, row.page, page) == *stated;
            if is_intact {
                self.place_page(hash, row.page, page);
            }
            intact.push(is_intact);
        }
        intact
    }
}

impl Pages {
    fn place_page(&self, hash: &BlockHash, page: u16, bytes: &[u8]) {
        let slot = Slot((u128::from_le_bytes(hash.0) >> 64) as u32);
        assert!(bytes == page_bytes(slot, page), "I2: page {page} of {slot:?} is served with another's bytes");
        self.placed.borrow_mut().push(page);
    }
}

fn page_word(slot: Slot, page: u16) -> [u8; 8] {
    mix(!(u64::from(slot.0) << 16 | u64::from(page))).to_le_bytes()
}

fn page_bytes(slot: Slot, page: u16) -> Vec<u8> {
    page_word(slot, page).into_iter().cycle().take(PAGE_BYTES).collect()
}

fn head_format() -> Format {
    FORMAT.of_head(HeadPages { id: [2; 16], count: 1 })
}

fn windows() -> Option<Windows> {
    let layout = KvLayout {
        layers: MODEL_PAGES,
        parts: KvParts::KeysValues,
        kv_heads: 1,
        head_dim: 1,
        block_tokens: 4,
        dtype: KvDtype::F32,
    };
    Windows::new(&layout, &[Some(4), None, None], usize::MAX)
}
