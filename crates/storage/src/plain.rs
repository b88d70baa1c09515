//! Plain records: files of shared storage that have one block, with or without its window pages.

use std::io::{self, ErrorKind};

use millrace_scheduler::tier::run::Slice;
use millrace_scheduler::tier::{Done, PlainWrite, Read};

use crate::buffer::Buffer;
use crate::directory::StoredRecord;
use crate::file_system::is_full;
use crate::formats::Kind;
use crate::read::{Failure, Reader};
use crate::{Driver, Pool};

/// The copy of a block, on its way to a file.
pub(crate) struct PlainWriter {
    pub write: PlainWrite,
    /// The model's record, and then the head's if there is one. They are not sealed yet.
    records: Vec<Buffer>,
}

impl PlainWriter {
    /// Copies the block's pages.
    pub fn new(driver: &Driver, write: PlainWrite, pool: &dyn Pool) -> Self {
        let PlainWrite { key, slot, is_bare, .. } = write;
        let format = &driver.formats.model.format;
        let is_copied = |page: u16| pool.has_page(slot, page) && !(is_bare && driver.formats.is_window_page(page));
        let pages = (0..format.layers()).filter(|page| is_copied(*page)).count();
        let mut record = driver.buffers.take(format.bytes_with(pages as u16));
        format.fill(&key.name, &mut record, |page| is_copied(page).then(|| pool.page(slot, page)));
        let mut records = vec![record];

        if let Some(head) = &driver.formats.head {
            let mut record = driver.buffers.take(head.format.bytes());
            head.format.fill(&key.name, &mut record, |page| Some(pool.page(slot, format.layers() + page)));
            records.push(record);
        }
        Self { write, records }
    }

    pub fn store(&mut self, driver: &Driver) -> Done {
        let key = self.write.key;
        let done = match self.store_records(driver) {
            Ok(done) => done,
            Err(error) if is_full(&error) => driver.full(key, driver.shared().explain(&error)),
            Err(error) => Done::Written(key, Err(driver.shared().explain(&error))),
        };
        for record in self.records.drain(..) {
            driver.buffers.give_back(record);
        }
        done
    }

    fn store_records(&mut self, driver: &Driver) -> io::Result<Done> {
        let PlainWrite { key, keep_us, .. } = self.write;
        let directory = driver.shared();
        let kind = &driver.formats.model;
        let done = match directory.plain_bytes(&key) {
            None => {
                self.store_record(driver, kind, 0, keep_us)?;
                Done::Written(key, Ok(true))
            }
            Some(bytes) if driver.formats.is_bare(bytes) && bytes < self.records[0].len() as u64 => {
                self.store_record(driver, kind, 0, keep_us.max(directory.retained_us(&key)))?;
                Done::Extended(key)
            }
            Some(_) => {
                // A file that cannot be stamped is damaged, and the next read deletes it.
                let _ = directory.touch(&key, keep_us);
                Done::Written(key, Ok(false))
            }
        };

        if let Some(head) = &driver.formats.head
            && !directory.fs.exists(&directory.file(head, &key))
        {
            self.store_record(driver, head, 1, keep_us)?;
        }
        Ok(done)
    }

    fn store_record(&mut self, driver: &Driver, kind: &Kind, record: usize, keep_us: u64) -> io::Result<()> {
        kind.format.seal(&self.write.key, &mut self.records[record]);
        driver.shared().write_record(kind, &self.write.key, &self.records[record], keep_us)
    }
}

impl Reader<'_> {
    /// Reads the block's plain record, with the head's. A damaged file is deleted, so that the next write replaces it.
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

    /// Returns the size of the record.
    fn load_plain(&mut self) -> Result<usize, Failure> {
        let driver = self.driver;
        for kind in driver.formats.models() {
            let path = driver.shared().file(kind, &self.key);
            let result = driver.shared().open_records(&path).and_then(|file| {
                let bytes = file.metadata()?.bytes;
                if !kind.format.allows(bytes) {
                    return Err(ErrorKind::UnexpectedEof.into());
                }
                let stored = StoredRecord { kind, file: self.key, index: 0, bytes: bytes as usize };
                Ok(self.place(&*file, &stored, Slice::WHOLE, 0)?.then_some(stored.bytes))
            });
            match driver.judge(result, 0, &path) {
                Err(Failure::Missing) => {}
                result => return result,
            }
        }
        Err(Failure::Missing)
    }
}
