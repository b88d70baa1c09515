//! Writes plain records: those that are files of their own, which all releases read.

use std::io;

use millrace_core::ids::Slot;
use millrace_core::tier::{Done, Key, Medium};

use crate::buffer::Buffer;
use crate::directory::Directory;
use crate::drives::Diagnosis;
use crate::file_system::is_full;
use crate::formats::Kind;
use crate::{Driver, Pool};

/// The copy of a block, on its way to a file.
pub(crate) struct PlainWrite {
    pub key: Key,
    keep_us: u64,
    is_bare: bool,
    /// The model's record, and then the head's if there is one. They are not sealed yet.
    records: Vec<Buffer>,
}

impl PlainWrite {
    /// Copies all pages that the block in `slot` has.
    pub fn whole(driver: &Driver, key: Key, slot: Slot, pool: &dyn Pool) -> Self {
        Self { key, keep_us: 0, is_bare: false, records: Vec::new() }.copy(driver, slot, pool)
    }

    /// Copies the block in `slot` without its window pages.
    pub fn bare(driver: &Driver, key: Key, slot: Slot, pool: &dyn Pool) -> Self {
        Self { key, keep_us: 0, is_bare: driver.formats.windows.is_some(), records: Vec::new() }.copy(driver, slot, pool)
    }

    /// The same write, of a file that is stamped with this long after it is stored.
    pub fn kept_for(self, keep_us: u64) -> Self {
        Self { keep_us, ..self }
    }

    pub fn store(&mut self, driver: &Driver) -> Done {
        let done = loop {
            let drive = driver.drives.working_for(&self.key.name)[0];
            let directory = &driver.drives[drive];
            match self.store_in(driver, directory) {
                Ok(done) => break done,
                Err(error) if is_full(&error) => break driver.full(self.key, directory.explain(&error)),
                Err(_) if driver.drives.diagnose(drive) == Diagnosis::Lost => {}
                Err(error) => break Done::Written(self.key, Err(directory.explain(&error))),
            }
        };
        for record in self.records.drain(..) {
            driver.buffers.give_back(record);
        }
        done
    }

    fn kind<'a>(&self, driver: &'a Driver) -> &'a Kind {
        if self.is_bare { driver.formats.bare() } else { &driver.formats.whole }
    }

    fn copy(mut self, driver: &Driver, slot: Slot, pool: &dyn Pool) -> Self {
        let format = &self.kind(driver).format;
        let is_left_out = |page: u16| self.is_bare && driver.formats.is_window_page(page);
        let is_copied = |page: u16| pool.has_page(slot, page) && !is_left_out(page);
        let pages = (0..format.layers()).filter(|page| is_copied(*page)).count();
        let mut record = driver.buffers.take(format.bytes_with(pages as u16));
        format.fill(&self.key.name, &mut record, |page| is_copied(page).then(|| pool.page(slot, page)));
        self.records.push(record);
        if let Some(head) = &driver.formats.head {
            let mut record = driver.buffers.take(head.format.bytes());
            head.format.fill(&self.key.name, &mut record, |page| Some(pool.page(slot, format.layers() + page)));
            self.records.push(record);
        }
        self
    }

    fn store_in(&mut self, driver: &Driver, directory: &Directory) -> io::Result<Done> {
        let done = match directory.plain_bytes(&self.key) {
            None => {
                self.write(directory, self.kind(driver), 0, self.keep_us)?;
                Done::Written(self.key, Ok(true))
            }
            Some(bytes) if driver.formats.is_bare(bytes) && bytes < self.records[0].len() as u64 => {
                self.write(directory, self.kind(driver), 0, self.keep_us.max(directory.retained_us(&self.key)))?;
                Done::Extended(self.key)
            }
            Some(_) => {
                // A file that cannot be stamped is damaged, and the next read deletes it.
                let _ = directory.touch(&self.key, self.keep_us);
                Done::Written(self.key, Ok(false))
            }
        };
        if let Some(head) = &driver.formats.head {
            let is_stored = driver.config.medium == Medium::Shared && directory.fs.exists(&directory.file(head, &self.key));
            if !is_stored {
                self.write(directory, head, 1, self.keep_us)?;
            }
        }
        Ok(done)
    }

    fn write(&mut self, directory: &Directory, kind: &Kind, record: usize, keep_us: u64) -> io::Result<()> {
        kind.format.seal(&self.key, &mut self.records[record]);
        directory.write_record(kind, &self.key, &self.records[record], keep_us)
    }
}
