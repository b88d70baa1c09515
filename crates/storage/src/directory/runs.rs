//! Reads, repairs and shortens the files of runs. The run of a draft head's pages has the same name as the model's, and no trailer.

use std::io;
use std::ops::Range;
use std::path::Path;

use millrace_scheduler::tier::Key;
use millrace_scheduler::tier::record::{ALIGN, Format};
use millrace_scheduler::tier::run::{self, Location};

use super::{Directory, Temporary};
use crate::buffer::Buffer;
use crate::file_system::{is_gone, unless_full};
use crate::formats::Kind;
use crate::{Access, File, RunContents, list_run};

/// A record in a file.
pub(crate) struct StoredRecord<'a> {
    pub kind: &'a Kind,
    /// The key that names the file.
    pub file: Key,
    /// The number of records before it.
    pub index: u32,
    /// The size of each record of the file.
    pub bytes: usize,
}

impl StoredRecord<'_> {
    /// Reads some ascending `parts` of the record from its open file. The rest of the result is undefined.
    pub fn read<'a>(&self, file: &(dyn File + 'static), parts: &[Range<usize>], buffer: &'a mut Buffer) -> io::Result<&'a [u8]> {
        let offset = u64::from(self.index) * self.bytes as u64;
        // Direct I/O reads whole pages, so the buffer begins with the page in which the record begins.
        let skipped = offset as usize % ALIGN;
        let buffer_offset = offset - skipped as u64;
        let mut filled = 0;
        for part in parts {
            let end = skipped + part.end;
            if part.is_empty() || filled >= end {
                continue;
            }
            let start = filled.max(skipped + part.start) / ALIGN * ALIGN;
            let pages = &mut buffer[start..end.next_multiple_of(ALIGN)];
            filled = start + file.read_at_least(pages, buffer_offset + start as u64, end - start, ALIGN)?;
        }
        Ok(&buffer[skipped..][..self.bytes])
    }
}

impl Directory {
    /// The contents of a finished file.
    pub fn read_back(&self, temporary: &Temporary) -> io::Result<Vec<u8>> {
        let file = self.fs.open(&temporary.path, Access::Read, false)?;
        let mut contents = vec![0; file.metadata()?.bytes as usize];
        file.read_exact_at(&mut contents, 0)?;
        Ok(contents)
    }

    /// Overwrites one record of a run. Returns false if the run is not here, or is too short.
    pub fn patch(&self, kind: &Kind, location: &Location, record: &[u8]) -> io::Result<bool> {
        let file = match self.fs.open(&self.file(kind, &location.run), Access::Update, false) {
            Err(error) if is_gone(&error) => return Ok(false),
            file => file?,
        };
        let metadata = file.metadata()?;
        let offset = u64::from(location.index) * record.len() as u64;
        if offset + record.len() as u64 > metadata.bytes {
            return Ok(false);
        }
        file.write_at(record, offset)?;
        // Only a file's owner may set its time.
        let _ = file.set_modified(metadata.modified);
        self.reporter.progress();
        Ok(true)
    }

    /// Deletes the records of a run from this one on. A file that cannot be truncated is deleted.
    pub fn truncate(&self, location: &Location) -> io::Result<()> {
        if let Some(head) = &self.formats.head {
            let path = self.file(head, &location.run);
            let result = self.shorten(&path, u64::from(location.index) * head.format.bytes() as u64);
            self.after_truncation(&path, result)?;
        }
        self.truncate_layered(location)?;
        for kind in self.formats.models() {
            let path = self.file(kind, &location.run);
            let result = self.keep_records(&path, &kind.format, &location.run, location.index as usize);
            self.after_truncation(&path, result.map(drop))?;
        }
        Ok(())
    }

    /// Leaves at most so many records of a run, with their trailer and their stamp, and returns them. A file without any is deleted.
    pub(super) fn keep_records(&self, path: &Path, format: &Format, key: &Key, blocks_max: usize) -> io::Result<RunContents> {
        let file = self.fs.open(path, Access::Update, false)?;
        let metadata = file.metadata()?;
        let mut contents = list_run(format, key, metadata.bytes, &|buffer, offset| file.read_exact_at(buffer, offset))?;
        contents.hashes.truncate(blocks_max);
        if contents.hashes.is_empty() {
            self.fs.remove(path)?;
            return Ok(contents);
        }
        let end = contents.hashes.len() as u64 * contents.record_bytes;
        file.set_len(end)?;
        unless_full(file.write_at(&run::trailer(&contents.hashes, contents.record_bytes), end))?;
        // Only a file's owner may set its time.
        let _ = file.set_modified(metadata.modified);
        Ok(contents)
    }

    fn shorten(&self, path: &Path, bytes_max: u64) -> io::Result<()> {
        let file = self.fs.open(path, Access::Update, false)?;
        file.set_len(file.metadata()?.bytes.min(bytes_max))
    }

    fn after_truncation(&self, path: &Path, result: io::Result<()>) -> io::Result<()> {
        match result {
            Ok(()) => self.note_truncation(path)?,
            Err(error) if is_gone(&error) => {}
            Err(_) => _ = self.fs.remove(path)?,
        }
        self.reporter.progress();
        Ok(())
    }
}
