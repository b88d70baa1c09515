//! The mark: a file that has the log index up to which a directory's records have seen all evictions.
//!
//! The deletions are synced before the mark moves, so that a power cut cannot bring their records back. The mark itself is not
//! synced, because a mark that is old or unreadable only repeats evictions.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use millrace_scheduler::tier::Medium;

use super::Directory;
use crate::Access;
use crate::file_system::{unless_full, unless_gone};

/// Truncated files that wait for the next mark. A further one is synced at once.
const TRUNCATED_MAX: usize = 1024;
/// A mark has at most 20 digits and a line feed.
const MARK_BYTES_MAX: usize = 32;
const MARK_FILE: &str = "evicted";

impl Directory {
    /// The index in the mark, or 0 if that cannot be read.
    pub fn read_mark(&self) -> u64 {
        let mut path = self.mark_path();
        if self.medium == Medium::Shared && !self.fs.exists(&path) {
            // A sweep evicts from all directories. Repeating old evictions for a new weight format would cost every format its records.
            path = self.usual_model(self.formats.home()).join(MARK_FILE);
        }
        let mut text = [0; MARK_BYTES_MAX];
        let read = self.fs.open(&path, Access::Read, false).and_then(|file| file.read_at(&mut text, 0));
        String::from_utf8_lossy(&text[..read.unwrap_or(0)]).trim().parse().unwrap_or(0)
    }

    /// Notes that all evictions up to a log index have been carried out. Without space for the mark, a restart repeats them.
    pub fn mark(&self, index: u64) -> io::Result<()> {
        self.check_claim()?;
        unless_full(self.sync_deletions().and_then(|()| self.write_mark(index)))
    }

    /// Has the next mark sync a file that was truncated.
    pub(super) fn note_truncation(&self, path: &Path) -> io::Result<()> {
        let mut truncated = self.truncated.lock();
        truncated.insert(path.to_owned());
        let overflow = if truncated.len() > TRUNCATED_MAX { truncated.pop_first() } else { None };
        drop(truncated);
        overflow.map_or(Ok(()), |path| self.sync_truncation(&path))
    }

    fn sync_deletions(&self) -> io::Result<()> {
        let truncated = self.truncated.lock().clone();
        for path in truncated {
            self.sync_truncation(&path)?;
            self.truncated.lock().remove(&path);
        }
        for model in BTreeSet::from_iter(self.formats.all().map(|kind| self.model(kind))) {
            for tenant in self.fs.subdirectories(&model)? {
                self.sync_directory(&tenant)?;
            }
        }
        Ok(())
    }

    /// Makes the deletions in a directory durable. Network file systems that cannot sync one have no deletion in a cache.
    pub(super) fn sync_directory(&self, path: &Path) -> io::Result<()> {
        match self.sync(path) {
            Err(error) if matches!(error.kind(), ErrorKind::Unsupported | ErrorKind::InvalidInput) => Ok(()),
            synced => synced,
        }
    }

    /// A file that cannot be synced is deleted.
    fn sync_truncation(&self, path: &Path) -> io::Result<()> {
        if unless_gone(self.sync(path)).is_err() {
            self.fs.remove(path)?;
        }
        Ok(())
    }

    fn sync(&self, path: &Path) -> io::Result<()> {
        self.fs.open(path, Access::Read, false)?.sync_all()?;
        self.reporter.progress();
        Ok(())
    }

    fn write_mark(&self, index: u64) -> io::Result<()> {
        self.fs.make_directory(&self.model(self.formats.home()))?;
        let temporary = self.temporary_path("");
        self.fs.open(&temporary, Access::Truncate, false)?.append(format!("{index}\n").as_bytes())?;
        // The mark must not reach other storage, which has not seen the deletions.
        self.check_claim()?;
        self.fs.rename(&temporary, &self.mark_path())
    }

    fn mark_path(&self) -> PathBuf {
        self.model(self.formats.home()).join(MARK_FILE)
    }
}
