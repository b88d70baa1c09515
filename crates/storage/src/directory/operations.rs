//! Tries the operations that a tier uses, so that a file system which lacks one fails at the opening and by its name.
//!
//! `docs/caching.md` lists them. Directories are renamed only to set the storage up, which names that operation itself.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;

use millrace_scheduler::tier::Medium;
use millrace_scheduler::tier::record::ALIGN;

use super::Directory;
use crate::Access;
use crate::buffer::Buffer;
use crate::file_system::{file_name, is_refused, needed, unless_full};

impl Directory {
    /// Checks that a new file can be written and read here. A full file system counts as working.
    pub fn probe(&self) -> io::Result<()> {
        self.check_claim()?;
        self.try_page(self.is_direct.load(Relaxed))
    }

    /// Fails unless the file system has all that the tier needs. Also finds out whether it has direct I/O.
    pub fn check_operations(&self) -> io::Result<()> {
        let is_direct = self.try_page(true).is_ok();
        if !is_direct {
            self.try_page(false)?;
        }
        self.is_direct.store(is_direct, Relaxed);
        let first = self.probe_path();
        let second = self.probe_path();
        let tried = self.try_changes(&first, &second);
        let removed = [first, second].map(|path| needed("delete a file", self.fs.remove(&path).map(drop)));
        unless_full(tried)?;
        removed.into_iter().collect()
    }

    /// Writes one page to a new file, reads it, and deletes the file.
    fn try_page(&self, is_direct: bool) -> io::Result<()> {
        let path = self.probe_path();
        let mut page = Buffer::new(ALIGN);
        let tried = needed("create a file", self.fs.open(&path, Access::Truncate, is_direct)).and_then(|mut file| {
            needed("write a file", file.append(&page))?;
            // The page cache would hide a drive that fails.
            if !is_direct {
                needed("sync a file", file.sync_data())?;
            }
            needed("read a file", file.read_at(&mut page, 0).map(drop))
        });
        let removed = self.fs.remove(&path);
        unless_full(tried)?;
        needed("delete a file", removed.map(drop))
    }

    /// Takes a file through the life of a record. Both paths may be left over.
    fn try_changes(&self, first: &Path, second: &Path) -> io::Result<()> {
        let began = self.fs.now();
        needed("create a file", self.fs.open(second, Access::Truncate, false))?;
        self.read_clock(second, began);
        let mut file = needed("create a file", self.fs.open(first, Access::Truncate, false))?;
        needed("write a file", file.append(b"probe"))?;
        needed("truncate a file", file.set_len(1))?;
        self.warn_if_lacking(file.set_modified(self.now()), "set file times, so retained KV is evicted like any other");
        drop(file);
        needed("rename a file over another", self.fs.rename(first, second))?;
        let temporaries = self.root().join("tmp");
        needed("list a directory", self.fs.entries(&temporaries))?;
        needed("sync a directory", self.sync_directory(&temporaries))?;
        if self.medium == Medium::Shared {
            let linked = self.fs.symlink(file_name(second), first);
            self.warn_if_lacking(linked, "make symbolic links, so a prompt that ends inside a run misses that run");
        }
        Ok(())
    }

    fn warn_if_lacking(&self, result: io::Result<()>, consequence: &str) {
        if let Some(error) = result.err().filter(is_refused) {
            tracing::warn!(tier = self.medium.as_str(), path = %self.path.display(), %error, "cannot {consequence}");
        }
    }

    fn probe_path(&self) -> PathBuf {
        self.temporary_path(&format!("-probe-{}", self.probes.fetch_add(1, Relaxed)))
    }
}
