//! Writes runs: copies their blocks from the pool into temporary files, one write call at a time, and then renames the files.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use millrace_scheduler::tier::run::{self, Location, RunPages, RunWrite};
use millrace_scheduler::tier::{Done, Key, Medium};
use millrace_types::planted::{Bug, planted};

use crate::buffer::Buffer;
use crate::directory::{Appender, Temporary};
use crate::drives::Diagnosis;
use crate::file_system::is_full;
use crate::formats::{Formats, Kind};
use crate::layered::LayeredWrite;
use crate::{Driver, Pool};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    Writing,
    /// The temporary files are complete, or writing them has failed.
    Written,
    /// The result has been reported.
    Committed,
}

/// The execution of one [`RunWrite`].
pub(crate) struct RunWriter {
    pub run: Arc<RunWrite>,
    pub stage: Stage,
    serial: u64,
    /// The unsealed records of each [`Content`], if they were copied at once.
    copies: Option<Vec<Vec<u8>>>,
    /// `None` before the first step, and after the drive was lost.
    attempt: Option<Attempt>,
}

/// The part of a write that is repeated on another drive if its drive is lost.
struct Attempt {
    drive: usize,
    /// A disk gets one run. Shared storage may get several single records instead, or nothing.
    runs: Vec<WrittenRun>,
    /// The number of files that are finished. Each run has one for each [`Content`].
    finished_files: usize,
    /// The file that is being written, and the number of its records so far.
    appender: Option<Appender>,
    appended: usize,
    /// `Some` if the model's file is stored by layer.
    layered: Option<LayeredWrite>,
    buffer: Option<Buffer>,
    error: Option<io::Error>,
}

/// One run, under temporary names.
pub(crate) struct WrittenRun {
    /// The positions of the blocks that the run was to have, among those of the write.
    pub wanted: Range<usize>,
    /// How many of them it has. The pool evicted the others first.
    pub blocks: usize,
    /// The files, in the order of their [`contents`].
    pub files: Vec<Temporary>,
}

/// What the records of one file have.
pub(crate) struct Content<'a> {
    pub kind: &'a Kind,
    /// The page of the block that the record's page 0 is.
    first_page: u16,
    has_page: Vec<bool>,
}

impl Content<'_> {
    fn record_bytes(&self) -> usize {
        self.kind.format.bytes_with(self.has_page.iter().filter(|has| **has).count() as u16)
    }

    fn copy(&self, run: &RunWrite, at: usize, pool: &dyn Pool, record: &mut [u8]) {
        let (hash, slot) = run.blocks[at];
        self.kind
            .format
            .fill(&hash, record, |page| self.has_page[usize::from(page)].then(|| pool.page(slot, self.first_page + page)));
    }
}

/// The files of a run. The head's comes last, so that it never exists without the model's.
pub(crate) fn contents(formats: &Formats, pages: RunPages) -> Vec<Content<'_>> {
    let is_window = pages == RunPages::Window;
    let kind = if is_window { formats.window.as_ref().expect("only a model with windows writes them") } else { &formats.run };
    let layers = kind.format.layers();
    let has_page = (0..layers).map(|page| formats.is_window_page(page) == is_window).collect();
    let mut contents = vec![Content { kind, first_page: 0, has_page }];
    if let Some(head) = &formats.run_head
        && !is_window
    {
        contents.push(Content { kind: head, first_page: layers, has_page: vec![true; head.format.layers().into()] });
    }
    contents
}

/// The key that names the file which a write makes or changes. On shared storage it is the first of the group.
pub(crate) fn file_of(run: &RunWrite) -> Key {
    run.replaces.map_or(run.key, |location| location.run)
}

impl RunWriter {
    /// Copies the blocks now if they are few.
    pub fn new(driver: &Driver, run: Arc<RunWrite>, serial: u64, pool: &dyn Pool) -> Self {
        let contents = contents(&driver.formats, run.pages);
        let bytes = contents.iter().map(Content::record_bytes).sum::<usize>() * run.blocks.len();
        let copy = |content: &Content| {
            let mut records = vec![0; content.record_bytes() * run.blocks.len()];
            for (at, record) in records.chunks_mut(content.record_bytes()).enumerate() {
                content.copy(&run, at, pool, record);
            }
            records
        };
        let copies = (bytes <= driver.config.copied_at_once_bytes_max).then(|| contents.iter().map(copy).collect());
        Self { run, stage: Stage::Writing, serial, copies, attempt: None }
    }

    /// Makes the next write call. Returns true when [`Self::commit`] is next.
    pub fn write(&mut self, driver: &Driver, pool: &dyn Pool) -> bool {
        let mut attempt = self.attempt.take().unwrap_or_else(|| self.begin(driver));
        let contents = contents(&driver.formats, self.run.pages);
        let files = attempt.runs.len() * contents.len();
        let mut is_lost = false;
        if attempt.finished_files < files {
            match self.write_some(&mut attempt, &contents, driver, pool) {
                Ok(()) => driver.reporter.progress(),
                Err(error) => {
                    attempt.appender = None;
                    attempt.runs.clear();
                    is_lost = !is_full(&error) && driver.drives.diagnose(attempt.drive) == Diagnosis::Lost;
                    attempt.error = Some(error);
                }
            }
        }
        let is_over = attempt.error.is_some() || attempt.finished_files == files;
        if let Some(buffer) = attempt.buffer.take_if(|_| is_over) {
            driver.buffers.give_back(buffer);
        }
        if is_lost {
            return false;
        }
        if is_over {
            self.stage = Stage::Written;
        }
        self.attempt = Some(attempt);
        is_over
    }

    /// Renames the files, and returns the job's result. Returns `None` if their drive is lost, so that they must be written again.
    pub fn commit(&mut self, driver: &Driver) -> Option<Done> {
        let Attempt { drive, mut runs, error, layered, .. } =
            self.attempt.take().expect("files are written before they are renamed");
        self.stage = Stage::Writing;
        if driver.drives.is_lost(drive) {
            return None;
        }
        if self.run.pages == RunPages::Bare && self.run.replaces.is_none() {
            self.avoid_gap(driver, &mut runs);
        }
        let is_shared = driver.config.medium == Medium::Shared;
        let result = match error {
            Some(error) => Err(error),
            None if is_shared => driver.commit_shared(&self.run, runs).map(|added| Done::WrittenShared(Ok(added))),
            None => self.commit_to_disk(driver, drive, runs, layered.is_some()).map(|blocks| Done::WrittenRun(Ok(blocks))),
        };
        let directory = &driver.drives[drive];
        let done = match result {
            Ok(done) => done,
            Err(error) if is_full(&error) => driver.full(self.run.key, directory.explain(&error)),
            Err(error) if is_shared => Done::WrittenShared(Err(directory.explain(&error))),
            Err(_) if driver.drives.diagnose(drive) == Diagnosis::Lost => return None,
            Err(error) => Done::WrittenRun(Err(directory.explain(&error))),
        };
        self.stage = Stage::Committed;
        Some(done)
    }

    /// Runs are copied concurrently, so this one may be whole although the pool has cut the one before it short. It is then discarded,
    /// because a later load or listing would take the gap for a lost file.
    fn avoid_gap(&self, driver: &Driver, runs: &mut [WrittenRun]) {
        let mut left_out = driver.left_out.lock();
        left_out.retain(|_, first_later| self.serial < *first_later);
        let lacks_parent = self.run.key.parent.is_some_and(|parent| left_out.contains_key(&parent));
        let first_later = driver.next_serial.load(Relaxed);
        for written in runs {
            if lacks_parent {
                written.blocks = 0;
                written.files.clear();
            }
            let (stored, dropped) = self.run.blocks[written.wanted.clone()].split_at(written.blocks);
            for (hash, _) in stored {
                left_out.remove(hash);
            }
            left_out.extend(dropped.iter().map(|(hash, _)| (*hash, first_later)));
        }
    }

    fn begin(&self, driver: &Driver) -> Attempt {
        let run = |wanted: Range<usize>| WrittenRun { blocks: wanted.len(), wanted, files: Vec::new() };
        let runs = match driver.config.medium {
            Medium::Shared => driver.missing_on_shared(&self.run).into_iter().map(run).collect(),
            Medium::Disk => vec![run(0..self.run.blocks.len())],
        };
        let drive = driver.drives.working_for(&self.run.key.name)[0];
        // A run that was copied at once is small, and a repair is one record.
        let is_large = self.copies.is_none() && self.run.blocks.len() > 1 && self.run.pages == RunPages::Bare;
        let layered = (is_large && driver.formats.layered.is_some()).then(LayeredWrite::default);
        Attempt { drive, runs, finished_files: 0, appender: None, appended: 0, layered, buffer: None, error: None }
    }

    /// Fills the buffer with records and writes it. After a file's last record, finishes the file.
    fn write_some(&self, attempt: &mut Attempt, contents: &[Content], driver: &Driver, pool: &dyn Pool) -> io::Result<()> {
        let directory = &driver.drives[attempt.drive];
        let number = attempt.finished_files % contents.len();
        let content = &contents[number];
        let bytes = content.record_bytes();
        let written = &mut attempt.runs[attempt.finished_files / contents.len()];
        let first = written.wanted.start;
        let buffer_bytes = driver.formats.buffer_bytes(driver.config.write_bytes_min);
        let buffer = attempt.buffer.get_or_insert_with(|| driver.buffers.take(buffer_bytes));
        let mut appender = match attempt.appender.take() {
            Some(appender) => appender,
            None => directory.begin_file(content.kind, self.serial * run::BLOCKS_MAX as u64 + first as u64)?,
        };
        if let Some(layered) = attempt.layered.as_mut().filter(|_| number == 0) {
            let is_unchecked = planted(Bug::LastRowUnchecked) && layered.is_at_last_row(driver, &self.run);
            let is_whole = || is_unchecked || self.run.is_valid(written.blocks - 1);
            let is_done = is_whole() && layered.write_some((driver, pool), &self.run, (&mut appender, buffer))?;
            if !is_whole() {
                // The pool is evicting the run from its end. Record by record, the write keeps the blocks that it has reached.
                attempt.layered = None;
                return Ok(());
            }
            if !is_done {
                attempt.appender = Some(appender);
                return Ok(());
            }
            attempt.appended = written.blocks;
        }
        while attempt.appended < written.blocks {
            let Some(record) = appender.space(buffer, bytes) else {
                appender.flush(buffer)?;
                attempt.appender = Some(appender);
                return Ok(());
            };
            let at = first + attempt.appended;
            match &self.copies {
                Some(copies) => record.copy_from_slice(&copies[number][at * bytes..][..bytes]),
                None if self.copy_if_valid(content, at, pool, record) => {}
                None => break,
            }
            content.kind.format.seal(&self.run.key_at(at), record);
            appender.advance(bytes);
            attempt.appended += 1;
        }
        let blocks = std::mem::take(&mut attempt.appended);
        if number == 0 {
            written.blocks = blocks;
            let hashes = Vec::from_iter(self.run.blocks[first..][..blocks].iter().map(|(hash, _)| *hash));
            let trailer = run::trailer(&hashes, bytes as u64);
            appender.reserve(buffer, trailer.len())?.copy_from_slice(&trailer);
        }
        if blocks > 0 {
            written.files.push(directory.finish_file(appender, buffer, self.run.keep_us)?);
        }
        attempt.finished_files += 1;
        Ok(())
    }

    /// Copies a block from the pool. The copy counts only if the block is still valid afterwards.
    fn copy_if_valid(&self, content: &Content, at: usize, pool: &dyn Pool, record: &mut [u8]) -> bool {
        if self.run.is_valid(at) {
            content.copy(&self.run, at, pool, record);
        }
        self.run.is_valid(at)
    }

    /// Returns the number of blocks that are stored.
    fn commit_to_disk(&self, driver: &Driver, drive: usize, mut runs: Vec<WrittenRun>, is_layered: bool) -> io::Result<usize> {
        let written = runs.pop().expect("a disk gets one run");
        let mut blocks = written.blocks;
        for (number, (file, content)) in written.files.into_iter().zip(contents(&driver.formats, self.run.pages)).enumerate() {
            if let Some(location) = &self.run.replaces {
                let record = driver.drives[drive].read_back(&file)?;
                // A block counts as stored without its head's record.
                if !patch(driver, content.kind, location, &record)? && number == 0 {
                    blocks = 0;
                }
                continue;
            }
            let layered = driver.formats.layered.as_ref().filter(|_| number == 0 && self.run.pages == RunPages::Bare);
            let kind = layered.filter(|_| is_layered).unwrap_or(content.kind);
            driver.drives[drive].commit(file, kind, &self.run.key)?;

            // The damaged file that this one replaces may be on another drive, or in the other order. If it stays, it is deleted with
            // this one.
            for other in driver.drives.working() {
                for stale in [content.kind].into_iter().chain(layered) {
                    if other != drive || stale.directory != kind.directory {
                        let _ = driver.drives[other].remove_file(stale, &self.run.key);
                    }
                }
            }
        }
        Ok(blocks)
    }
}

/// Overwrites a record of a run, on whichever drive has it. Returns false if none has, or if the file cannot be written.
fn patch(driver: &Driver, kind: &Kind, location: &Location, record: &[u8]) -> io::Result<bool> {
    for drive in driver.drives.working_for(&location.run.name) {
        let directory = &driver.drives[drive];
        let is_model = kind.directory == driver.formats.run.directory;
        let in_layered = if is_model { directory.patch_layered(location, record) } else { Ok(false) };
        match in_layered.and_then(|is_patched| Ok(is_patched || directory.patch(kind, location, record)?)) {
            Ok(true) => return Ok(true),
            Err(error) if is_full(&error) || driver.drives.diagnose(drive) == Diagnosis::Down => return Err(error),
            Ok(false) | Err(_) => {}
        }
    }
    Ok(false)
}
