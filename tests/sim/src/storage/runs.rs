//! A disk that keeps runs. A write copies from the pool only when it runs, as a node's writers do.

use std::collections::BTreeMap;

use millrace_core::ids::Time;
use millrace_core::node::NodeInput;
use millrace_core::tier::run::{FoundRun, RunPages, RunRead, RunWrite};
use millrace_core::tier::{Done, Found, Job, Key, Medium, Opened, Read};

use super::{Access, Progress, Storage};
use crate::random::Random;

/// A file's records, and its stamp.
type File = (Vec<(Key, Vec<u8>)>, Time);
/// By their first record.
type Files = BTreeMap<Key, File>;

#[derive(Clone, Default)]
pub(super) struct Disk {
    runs: Files,
    windows: Files,
    /// The runs that a power cut has shortened since the last opening.
    cut: Vec<Key>,
}

impl Disk {
    pub fn records(&self) -> usize {
        self.runs.values().map(|(records, _)| records.len()).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.runs.is_empty() && self.windows.is_empty()
    }

    /// Flips a bit of a record.
    pub fn rot(&mut self, random: &mut Random, page: std::ops::Range<usize>) {
        let files = if !self.windows.is_empty() && random.chance(300) { &mut self.windows } else { &mut self.runs };
        let file = random.below(files.len().max(1) as u64) as usize;
        let Some((records, _)) = files.values_mut().nth(file) else { return };
        let at = random.below(records.len() as u64) as usize;
        let bytes = &mut records[at].1;
        let byte = (page.start + random.below(page.len() as u64) as usize) % bytes.len();
        bytes[byte] ^= 1;
    }

    pub fn open(&mut self, now: Time, window_bytes: u64, opened: &mut Opened) {
        let found = |(key, (records, stamp)): (&Key, &File)| {
            let first = Found::new(*key, records[0].1.len() as u64, stamp.0 as i64 - now.0 as i64);
            FoundRun::new(first, records.iter().map(|(key, _)| key.name).collect())
        };
        let cut = self.cut.drain(..).map(|key| {
            let mut run = FoundRun::new(Found::new(key, 0, 0), Vec::new());
            run.is_cut = true;
            run
        });
        opened.index_runs(self.runs.iter().map(found).chain(cut).collect(), self.windows.keys().copied().collect(), window_bytes);
    }
}

impl Storage {
    pub(super) fn run_on_disk(&mut self, access: &mut Access<'_>, job: Job, result: Result<(), String>) -> Progress {
        let disk = &mut self.run_disks[access.host];
        let done = match job {
            Job::WriteRun(run) if disk.records() + run.blocks.len() > self.records_max => {
                self.full_writes += 1;
                Done::Full(run.key, "no space left".into())
            }
            Job::WriteRun(run) if result.is_ok() => return self.write_run(access, &run),
            Job::WriteRun(_) => Done::WrittenRun(result.map(|()| 0)),
            Job::ReadRun(read) => {
                Done::Read(read.key, read.gate, read.block, result.map_or_else(Read::Failed, |()| self.read_run(access, &read)))
            }
            Job::Read { key, gate, block, .. } => Done::Read(key, gate, block, Read::Missing),
            Job::Touch(key, keep_us) => {
                disk.runs.entry(key).and_modify(|(_, stamp)| *stamp = access.now.after(keep_us).max(*stamp));
                Done::Touched(Ok(()))
            }
            Job::Remove(keys) => Done::Removed(keys.clone(), result.map(|()| disk.runs.retain(|key, _| !keys.contains(key)))),
            Job::RemoveWindows(keys) => {
                Done::Removed(keys.clone(), result.map(|()| disk.windows.retain(|key, _| !keys.contains(key))))
            }
            Job::Truncate(key, at) => {
                let truncate = |()| _ = disk.runs.entry(at.run).and_modify(|(records, _)| records.truncate(at.index as usize));
                Done::Removed(vec![key], result.map(truncate))
            }
            other => panic!("{other:?} is not simulated"),
        };
        access.node.push(NodeInput::StorageDone(Medium::Disk, done));
        Progress::Done
    }

    /// The records of the blocks that the pool still has.
    pub(super) fn copy_run(&mut self, access: &mut Access<'_>, run: &RunWrite) -> Vec<(Key, Vec<u8>)> {
        let (is_window, mut records) = (run.pages == RunPages::Window, Vec::new());
        for at in (0..run.blocks.len()).take_while(|at| run.is_valid(*at)) {
            let mut pages = access.node.memory.pages(run.blocks[at].1, self.format.layers());
            for (page, is_windowed) in pages.iter_mut().zip(self.windows.iter().flat_map(|windows| windows.layers())) {
                assert!(*is_windowed != is_window || !page.is_empty(), "I2: a page that the pool has given up is written");
                page.retain(|_| *is_windowed == is_window);
            }
            records.push((run.key_at(at), self.seal(&run.key_at(at), &pages)));
        }
        self.cut_runs += u64::from(records.len() < run.blocks.len());
        records
    }

    /// Now and then the power fails, and the file is cut short.
    fn write_run(&mut self, access: &mut Access<'_>, run: &RunWrite) -> Progress {
        let (is_window, is_torn, mut records) = (run.pages == RunPages::Window, access.fault(2), self.copy_run(access, run));
        if let Some(at) = run.replaces {
            let damaged = self.run_disks[access.host].runs.get_mut(&at.run).and_then(|(old, _)| old.get_mut(at.index as usize));
            let repaired = damaged.zip(records.pop()).map(|(old, new)| *old = new).iter().count();
            self.repairs += repaired as u64;
            access.node.push(NodeInput::StorageDone(Medium::Disk, Done::WrittenRun(Ok(repaired))));
            return Progress::Done;
        }
        access.node.push(NodeInput::StorageDone(Medium::Disk, Done::WrittenRun(Ok(records.len()))));
        if is_torn {
            records.truncate(access.random.below(run.blocks.len() as u64) as usize);
        }
        let disk = &mut self.run_disks[access.host];
        if is_torn && !is_window {
            // A run that was written earlier, and that others continue, may not have reached the disk either.
            let earlier = access.random.below(disk.runs.len() as u64 + 1) as usize;
            disk.runs.values_mut().nth(earlier).into_iter().for_each(|(records, _)| records.truncate(records.len().div_ceil(2)));
            disk.cut.push(run.key);
        }
        if !records.is_empty() {
            if is_window { &mut disk.windows } else { &mut disk.runs }.insert(run.key, (records, access.now.after(run.keep_us)));
        }
        if is_torn { Progress::PowerFailed } else { Progress::Done }
    }

    fn read_run(&mut self, access: &mut Access<'_>, read: &RunRead) -> Read {
        let disk = &self.run_disks[access.host];
        let record = |files: &Files, file, index| Some(files.get(file)?.0.get(index as usize)?.1.clone());
        let (main, window) = (record(&disk.runs, &read.location.run, read.location.index), record(&disk.windows, &read.key, 0));
        let mut load = |record: Option<Vec<u8>>| record.map_or(Read::Missing, |record| self.load_slice(access, read, &record));
        match load(main) {
            Read::Bare | Read::Hit if read.window => {
                if load(window).is_intact() {
                    Read::Hit
                } else {
                    Read::WindowLost
                }
            }
            other => other,
        }
    }
}
