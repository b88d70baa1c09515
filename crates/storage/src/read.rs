//! Reads records into the pool, and tells apart the reasons why that fails.
//!
//! A damaged record of the model is reported and not logged, because only the store knows whether it still needed the record.

use std::io::{self, ErrorKind};
use std::path::Path;

use millrace_scheduler::tier::run::{BatchRead, RunRead, Slice};
use millrace_scheduler::tier::{Done, Job, Key, Read};
use millrace_types::ids::{AttemptId, Generation};
use millrace_types::message::{FaultKind, StorageFault};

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
    pub key: Key,
    pub gate: AttemptId,
    generation: Generation,
    block: u32,
}

impl Driver {
    /// Executes a job that waits for no update.
    pub(crate) fn read(&self, job: &Job, pool: &dyn Pool) -> Done {
        match job {
            Job::ReadBatch(batch) => Done::ReadBatch(batch.clone(), self.read_batch(batch, pool)),
            Job::Probe(probe) => self.probe(probe),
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
                (_, Some(group)) => self.reader(pool, &read).run(|reader| reader.read_shared(&read, group)),
                (_, None) => self.reader(pool, &read).run(|reader| reader.read_run(&read, layered.next())),
            });
        }
        results
    }

    fn reader<'a>(&'a self, pool: &'a dyn Pool, read: &RunRead) -> Reader<'a> {
        let RunRead { key, gate, generation, block, .. } = *read;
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

    /// Reads the pages that `read` needs now, from the bare record after `index` others in a run. Returns the slice that was read.
    pub fn load_bare(&mut self, read: &RunRead, file: Key, index: u32) -> Result<Slice, Failure> {
        let formats = &*self.driver.formats;
        let stored = StoredRecord { kind: &formats.run, file, index, bytes: formats.bare_bytes(&formats.run.format) };
        let slice = if read.window { Slice::WHOLE } else { read.slice };
        self.load(&stored, slice, 0)?;
        Ok(slice)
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
        let slice = match layered.unwrap_or_else(|| self.load_from_any_run(read)) {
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
        result_of(slice, formats.is_bare(formats.model_bytes(&read.location) as u64))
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

    /// Verifies a slice of a record, and copies it through the gate as the block's pages from `first_page` on.
    /// Only a bare record can be read in several slices.
    pub fn load(&mut self, stored: &StoredRecord, slice: Slice, first_page: u16) -> Result<(), Failure> {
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
    pub fn place(
        &mut self,
        file: &(dyn crate::File + 'static),
        stored: &StoredRecord,
        slice: Slice,
        first_page: u16,
    ) -> io::Result<bool> {
        let format = &stored.kind.format;
        let pages = slice.pages(format.layers());
        let is_stored = |page: &u16| !self.driver.formats.is_window_page(*page);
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
