//! Reads records into the pool, and tells apart the reasons why that fails.
//!
//! A damaged record of the model is reported and not logged, because only the store knows whether it still needed the record.

use std::io::{self, ErrorKind};
use std::path::Path;

use millrace_core::ids::{AttemptId, Generation};
use millrace_core::message::{FaultKind, StorageFault};
use millrace_core::tier::run::{BatchRead, RunRead, Slice};
use millrace_core::tier::{Done, Job, Key, Medium, Read};

use crate::buffer::Buffer;
use crate::directory::StoredRecord;
use crate::drives::Diagnosis;
use crate::file_system::is_gone;
use crate::formats::Kind;
use crate::{Driver, Pool, Record};

/// Why a record was not read.
#[derive(Clone)]
pub(crate) enum Failure {
    /// No working drive has the file.
    Missing,
    /// The file is corrupt, cut or unreadable.
    Damaged(Box<StorageFault>),
    /// The storage does not work.
    Down(String),
}

impl From<Failure> for Read {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Missing => Self::Missing,
            Failure::Damaged(fault) => Self::Lost(fault),
            Failure::Down(error) => Self::Failed(error),
        }
    }
}

/// The read of one block, which may have a record of the model, of the head and of its window.
pub(crate) struct Reader<'a> {
    pub driver: &'a Driver,
    pool: &'a dyn Pool,
    buffer: Buffer,
    key: Key,
    pub gate: AttemptId,
    generation: Generation,
    block: u32,
}

impl Driver {
    /// Executes a job that waits for no update.
    pub(crate) fn read(&self, job: &Job, pool: &dyn Pool) -> Done {
        let done = |read: &RunRead, result| Done::Read(read.key, read.gate, read.block, result);
        match job {
            Job::Read { key, gate, generation, block } => {
                Done::Read(*key, *gate, *block, self.reader(pool, *key, (*gate, *generation, *block)).run(Reader::read_plain))
            }
            Job::ReadRun(read) => done(read, self.read_batch(&BatchRead::new(*read, vec![read.key.name]), pool).remove(0)),
            Job::ReadShared(read, group) => done(read, self.run_reader(pool, read).run(|reader| reader.read_shared(read, group))),
            Job::ReadBatch(batch) => Done::ReadBatch(batch.clone(), self.read_batch(batch, pool)),
            Job::Probe(..) | Job::ProbeHit(..) => self.probe(job, 0),
            Job::ProbeAhead(known_blocks, probe) => self.probe(probe, *known_blocks),
            Job::Check => Done::Touched(self.drives.on_each(|directory| directory.check_claim())),
            Job::CloseFiles(gate) => {
                self.open_files.close(*gate);
                Done::FilesClosed
            }
            other => unreachable!("{other:?} is no read"),
        }
    }

    fn read_batch(&self, batch: &BatchRead, pool: &dyn Pool) -> Vec<Read> {
        let mut layered = self.read_layered(batch, pool).into_iter().flatten();
        let mut results: Vec<Read> = Vec::with_capacity(batch.hashes.len());
        for read in (0..batch.hashes.len()).map(|at| batch.read_at(at)) {
            results.push(match (results.last(), &batch.group) {
                // Storage that has failed may take long to fail again.
                (Some(failed @ Read::Failed(_)), _) => failed.clone(),
                (_, Some(group)) => self.run_reader(pool, &read).run(|reader| reader.read_shared(&read, group)),
                (_, None) => self.run_reader(pool, &read).run(|reader| reader.read_run(&read, layered.next())),
            });
        }
        results
    }

    fn run_reader<'a>(&'a self, pool: &'a dyn Pool, read: &RunRead) -> Reader<'a> {
        self.reader(pool, read.key, (read.gate, read.generation, read.block))
    }

    fn reader<'a>(&'a self, pool: &'a dyn Pool, key: Key, (gate, generation, block): (AttemptId, Generation, u32)) -> Reader<'a> {
        Reader { driver: self, pool, buffer: self.buffers.take(self.formats.buffer_bytes(0)), key, gate, generation, block }
    }

    /// Finds the reason for a failed read of the file at `path`. `Ok(None)` is a record that failed verification.
    pub(crate) fn judge<T>(&self, result: io::Result<Option<T>>, drive: usize, path: &Path) -> Result<T, Failure> {
        let directory = &self.drives[drive];
        let damaged = |kind, error| Failure::Damaged(Box::new(directory.fault(kind, path, error)));
        match result {
            Ok(Some(value)) => Ok(value),
            Ok(None) => Err(damaged(FaultKind::Corrupt, None)),
            Err(error) if is_gone(&error) => Err(Failure::Missing),
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => Err(damaged(FaultKind::Cut, None)),
            Err(error) => Err(match self.drives.diagnose(drive) {
                Diagnosis::Works => Failure::Damaged(Box::new(directory.fault(FaultKind::Unreadable, path, Some(&error)))),
                Diagnosis::Lost => Failure::Missing,
                Diagnosis::Down => Failure::Down(directory.explain(&error)),
            }),
        }
    }
}

impl Reader<'_> {
    fn run(mut self, read: impl FnOnce(&mut Self) -> Read) -> Read {
        let result = read(&mut self);
        self.driver.buffers.give_back(self.buffer);
        result
    }

    /// Reads a record that is a file of its own, with the head's. A damaged file is deleted, so that the next write replaces it.
    pub fn read_plain(&mut self) -> Read {
        let driver = self.driver;
        let bytes = match self.load_plain() {
            Ok(bytes) => bytes,
            Err(Failure::Damaged(fault)) => {
                let removed = driver.drives.on_each(|directory| directory.remove(&[self.key]));
                return removed.map_or_else(Read::Failed, |()| Read::Lost(fault));
            }
            Err(failure) => return failure.into(),
        };
        if let Some(head) = &driver.formats.head
            && self.load_head(head, self.key, 0)
        {
            // The block can do without this file.
            let _ = driver.drives.on_each(|directory| directory.remove_file(head, &self.key).map(drop));
        }
        if driver.formats.is_bare(bytes as u64) { Read::Bare } else { Read::Hit }
    }

    /// Reads the pages that `read` needs now of a record of the model. Returns the slice that was read.
    pub fn load_model(&mut self, stored: &StoredRecord, read: &RunRead) -> Result<Slice, Failure> {
        // The pages of a slice are at known places only in a record that has all pages, or all but those of windows.
        let format = &stored.kind.format;
        let has_known_pages = [format.bytes(), self.driver.formats.bare_bytes(format)].contains(&stored.bytes);
        let slice = if has_known_pages && !read.window { read.slice } else { Slice::WHOLE };
        self.load(stored, slice, 0).map(|()| slice)
    }

    /// Reads a record of the draft head. Returns whether it is damaged. A block without it only drafts worse.
    pub fn load_head(&mut self, kind: &Kind, file: Key, index: u32) -> bool {
        let stored = StoredRecord { kind, file, index, bytes: kind.format.bytes() };
        let first_page = self.driver.formats.run.format.layers();
        let Err(Failure::Damaged(fault)) = self.load(&stored, Slice::WHOLE, first_page) else { return false };
        // The head's run is shorter than the model's if the pool evicted blocks between their writes.
        if fault.kind() != FaultKind::Cut {
            self.warn(&fault, "a KV record of the draft head is damaged");
        }
        true
    }

    /// Reads the block's window record.
    pub fn load_window(&mut self) -> Result<(), Failure> {
        let driver = self.driver;
        let kind = driver.formats.window.as_ref().ok_or(Failure::Missing)?;
        let file = driver.drives[0].window_key(&self.key);
        let result = self.load(&StoredRecord { kind, file, index: 0, bytes: driver.formats.window_bytes() }, Slice::WHOLE, 0);
        if let Err(Failure::Damaged(fault)) = &result {
            self.warn(fault, "a KV record of a window is damaged");
        }
        result
    }

    /// Reads a record of a disk's run. `layered` is the result for the model's pages, if the run is stored by layer.
    fn read_run(&mut self, read: &RunRead, layered: Option<Result<Slice, Failure>>) -> Read {
        let formats = &*self.driver.formats;
        let bytes = read.location.record_bytes as usize - formats.head_bytes();
        let slice = match layered.unwrap_or_else(|| self.load_in_any_format(read, bytes)) {
            Ok(slice) => slice,
            Err(Failure::Missing) => return self.explain_missing(&read.location.run),
            Err(failure) => return failure.into(),
        };
        if !slice.is_last() {
            return Read::Part(slice);
        }
        if let Some(head) = &formats.head {
            self.load_head(head, read.location.run, read.location.index);
        }
        if read.window && formats.window.is_some() {
            return if self.load_window().is_ok() { Read::Hit } else { Read::WindowLost };
        }
        result_of(slice, formats.is_bare(bytes as u64))
    }

    /// A disk may have runs in the format of an earlier release. The format that this node writes is the likeliest.
    fn load_in_any_format(&mut self, read: &RunRead, bytes: usize) -> Result<Slice, Failure> {
        let mut first_failure = Failure::Missing;
        for kind in self.driver.formats.models.iter().rev().filter(|kind| kind.format.allows(bytes as u64)) {
            match self.load_model(&StoredRecord { kind, file: read.location.run, index: read.location.index, bytes }, read) {
                Ok(slice) => return Ok(slice),
                Err(failure) if matches!(first_failure, Failure::Missing) => first_failure = failure,
                Err(_) => {}
            }
        }
        Err(first_failure)
    }

    /// The result of a read whose run is on no working drive. An unmounted drive looks like that too.
    fn explain_missing(&self, run: &Key) -> Read {
        let drives = &self.driver.drives;
        let working = drives.working();
        if let Err(error) = drives.on_each(|directory| directory.check_claim()) {
            return Read::Failed(error);
        }
        let home = drives.home(&run.name);
        if drives.is_lost(home) || drives.working() != working {
            return Read::Missing;
        }
        let path = drives[home].file(&self.driver.formats.run, run);
        Read::Lost(Box::new(drives[home].fault(FaultKind::Missing, &path, None)))
    }

    /// Returns the size of the record.
    fn load_plain(&mut self) -> Result<usize, Failure> {
        let driver = self.driver;
        for drive in driver.drives.working_for(&self.key.name) {
            let directory = &driver.drives[drive];
            for kind in &driver.formats.models {
                let path = directory.file(kind, &self.key);
                let result = directory.open_records(&path).and_then(|file| {
                    let bytes = file.metadata()?.bytes;
                    if !kind.format.allows(bytes) {
                        // A disk's run has the name of its first record and an odd length. It is not damaged.
                        let is_run = driver.config.medium == Medium::Disk && bytes % 2 == 1;
                        return Err(if is_run { ErrorKind::NotFound } else { ErrorKind::UnexpectedEof }.into());
                    }
                    let stored = StoredRecord { kind, file: self.key, index: 0, bytes: bytes as usize };
                    Ok(self.place(&*file, &stored, Slice::WHOLE, 0)?.then_some(stored.bytes))
                });
                match self.driver.judge(result, drive, &path) {
                    Err(Failure::Missing) => {}
                    result => return result,
                }
            }
        }
        Err(Failure::Missing)
    }

    /// Verifies a slice of a record, and copies it through the gate as the block's pages from `first_page` on.
    fn load(&mut self, stored: &StoredRecord, slice: Slice, first_page: u16) -> Result<(), Failure> {
        let drives = &self.driver.drives;
        let open_files = &self.driver.open_files;
        for drive in drives.working_for(&stored.file.name) {
            let path = drives[drive].file(stored.kind, &stored.file);
            let open = || drives[drive].open_records(&path);
            let is_intact = open_files.get(self.gate, &path, open).and_then(|file| {
                let is_intact = self.place(&*file, stored, slice, first_page);
                if matches!(is_intact, Ok(true)) || !open_files.forget(self.gate, &path) {
                    return is_intact;
                }
                self.place(&*open()?, stored, slice, first_page)
            });
            match self.driver.judge(is_intact.map(|is_intact| is_intact.then_some(())), drive, &path) {
                Err(Failure::Missing) => {}
                result => return result,
            }
        }
        Err(Failure::Missing)
    }

    /// Reads from an open file, and returns whether the record is intact.
    fn place(
        &mut self,
        file: &(dyn crate::File + 'static),
        stored: &StoredRecord,
        slice: Slice,
        first_page: u16,
    ) -> io::Result<bool> {
        let format = &stored.kind.format;
        let pages = slice.pages(format.layers());
        let is_bare = stored.bytes < format.bytes();
        let is_stored = |page: &u16| !is_bare || !self.driver.formats.is_window_page(*page);
        let offset = |page: u16| format.page((0..page).filter(is_stored).count() as u16).start;
        let end = if slice.is_last() { stored.bytes } else { offset(pages.end) };
        // Every slice needs the header, which has the checksums.
        let parts = if pages.start == 0 { [0..0, 0..end] } else { [0..format.page(0).start, offset(pages.start)..end] };
        let bytes = stored.read(file, &parts, &mut self.buffer)?;
        Ok(self.pool.place(&Record {
            key: self.key,
            format,
            bytes,
            pages,
            read_bytes: parts[0].len() + parts[1].len(),
            first_page,
            gate: self.gate,
            generation: self.generation,
            block: self.block,
        }))
    }

    fn warn(&self, fault: &StorageFault, message: &str) {
        let tier = self.driver.config.medium.as_str();
        tracing::warn!(tier, kind = fault.kind().as_str(), path = fault.path, error = fault.error, "{message}");
    }
}

/// The result of a read that has brought this slice of a record.
pub(crate) fn result_of(slice: Slice, is_bare: bool) -> Read {
    match slice {
        Slice::WHOLE if is_bare => Read::Bare,
        Slice::WHOLE => Read::Hit,
        _ => Read::Part(slice),
    }
}
