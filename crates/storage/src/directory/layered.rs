//! Lists, repairs and shortens the files of runs that are [stored by layer](crate::layered). Only damage and deletions need the last two.

use std::io::{self, ErrorKind};
use std::time::SystemTime;

use millrace_scheduler::tier::Key;
use millrace_scheduler::tier::run::{self, Location};

use super::Directory;
use crate::buffer::Buffer;
use crate::file_system::{is_full, is_gone};
use crate::formats::Kind;
use crate::layered::Shape;
use crate::run_file::read_trailer;
use crate::{Access, RunContents};

impl Directory {
    pub(super) fn is_layered(&self, kind: &Kind) -> bool {
        self.formats.layered.as_ref().is_some_and(|layered| layered.directory == kind.directory)
    }

    /// The records of a run. One that has lost its trailer has lost the last layer of every block, and is deleted.
    pub(super) fn list_layered(&self, kind: &Kind, key: &Key) -> io::Result<RunContents> {
        let path = self.file(kind, key);
        let file = self.fs.open(&path, Access::Read, false)?;
        let contents = read_trailer(file.metadata()?.bytes, &|buffer, offset| file.read_exact_at(buffer, offset))?;
        let record_bytes = self.formats.bare_bytes(&kind.format) as u64;
        if let Some(contents) = contents.filter(|contents| contents.hashes[0] == key.name && contents.record_bytes == record_bytes)
        {
            return Ok(contents);
        }
        self.fs.remove(&path)?;
        Ok(RunContents { is_cut: true, ..RunContents::default() })
    }

    /// As [`Self::patch`].
    pub fn patch_layered(&self, location: &Location, record: &[u8]) -> io::Result<bool> {
        let Some(kind) = &self.formats.layered else { return Ok(false) };
        let file = match self.fs.open(&self.file(kind, &location.run), Access::Update, false) {
            Err(error) if is_gone(&error) => return Ok(false),
            file => file?,
        };
        let metadata = file.metadata()?;
        let index = location.index as usize;
        let Some(shape) = Shape::of_file(&self.formats, metadata.bytes).ok().filter(|shape| index < shape.blocks) else {
            return Ok(false);
        };

        for (part, offset) in shape.parts(index) {
            file.write_at(&record[part], offset)?;
        }
        // Only a file's owner may set its time.
        let _ = file.set_modified(metadata.modified);
        self.reporter.progress();
        Ok(true)
    }

    /// Deletes the records of a run from this one on. The earlier ones become an ordinary run, unless they cannot be read.
    pub(super) fn truncate_layered(&self, location: &Location) -> io::Result<()> {
        let Some(kind) = &self.formats.layered else { return Ok(()) };
        let remove = || self.remove_file(kind, &location.run).map(drop);
        let (bytes, stamp) = match self.leading_records(kind, location) {
            Ok(Some(kept)) => kept,
            Ok(None) => return Ok(()),
            Err(_) => return remove(),
        };

        // Loads may be reading the kept records, so the old file goes first only if its space is needed.
        match self.write_run(&location.run, &bytes, stamp) {
            Err(error) if is_full(&error) => remove().and_then(|()| self.write_run(&location.run, &bytes, stamp)),
            written => remove().and(written),
        }
    }

    /// The records before this one as an ordinary run, and the file's stamp. `None` if the file has no others.
    fn leading_records(&self, kind: &Kind, location: &Location) -> io::Result<Option<(Buffer, SystemTime)>> {
        let kept = location.index as usize;
        let file = self.fs.open(&self.file(kind, &location.run), Access::Read, false)?;
        let metadata = file.metadata()?;
        let shape = Shape::of_file(&self.formats, metadata.bytes)?;
        if shape.blocks <= kept {
            return Ok(None);
        }
        let contents = read_trailer(metadata.bytes, &|buffer, offset| file.read_exact_at(buffer, offset))?;
        let trailer = run::trailer(&contents.ok_or(ErrorKind::UnexpectedEof)?.hashes[..kept], shape.record_bytes as u64);

        let mut bytes = Buffer::new(kept * shape.record_bytes + trailer.len());
        let (records, end) = bytes.split_at_mut(kept * shape.record_bytes);
        end.copy_from_slice(&trailer);
        for (index, record) in records.chunks_mut(shape.record_bytes).enumerate() {
            for (part, offset) in shape.parts(index) {
                file.read_exact_at(&mut record[part], offset)?;
            }
            self.reporter.progress();
        }
        Ok(Some((bytes, metadata.modified)))
    }

    fn write_run(&self, key: &Key, bytes: &Buffer, stamp: SystemTime) -> io::Result<()> {
        self.write_record(&self.formats.run, key, bytes, 0)?;
        // Only a file's owner may set its time.
        let _ = self.fs.open(&self.file(&self.formats.run, key), Access::Read, false).and_then(|file| file.set_modified(stamp));
        Ok(())
    }
}
