//! Writes files under temporary names, and gives them their real ones.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use millrace_scheduler::tier::record::ALIGN;
use millrace_scheduler::tier::{Key, Medium};

use super::{Directory, names};
use crate::buffer::Buffer;
use crate::formats::Kind;
use crate::{Access, File, FileSystem};

/// A file under a temporary name. It is deleted unless it is [renamed](Directory::commit).
pub(crate) struct Temporary {
    fs: Arc<dyn FileSystem>,
    pub(super) path: PathBuf,
    is_renamed: bool,
}

impl Drop for Temporary {
    fn drop(&mut self) {
        if !self.is_renamed {
            let _ = self.fs.remove_file(&self.path);
        }
    }
}

/// Appends records of any length to a file, in the whole pages that direct I/O needs.
pub(crate) struct Appender {
    file: Box<dyn File>,
    temporary: Temporary,
    /// The bytes at the start of the caller's buffer that are not written yet.
    buffered: usize,
    written: u64,
}

impl Appender {
    /// The place of the next so many bytes in `buffer`, or `None` if [`Self::flush`] must come first.
    pub fn space<'a>(&self, buffer: &'a mut Buffer, bytes: usize) -> Option<&'a mut [u8]> {
        buffer.get_mut(self.buffered..self.buffered + bytes)
    }

    /// The caller has filled so many bytes of [`Self::space`].
    pub const fn advance(&mut self, bytes: usize) {
        self.buffered += bytes;
    }

    /// The place of the next so many bytes in `buffer`, which the caller fills at once. A buffer holds a record and a page more.
    pub fn reserve<'a>(&mut self, buffer: &'a mut Buffer, bytes: usize) -> io::Result<&'a mut [u8]> {
        if self.buffered + bytes > buffer.len() {
            self.flush(buffer)?;
        }
        self.buffered += bytes;
        Ok(&mut buffer[self.buffered - bytes..self.buffered])
    }

    /// Writes the buffer's whole pages. Less than a page stays.
    pub fn flush(&mut self, buffer: &mut Buffer) -> io::Result<()> {
        let whole = self.buffered / ALIGN * ALIGN;
        self.file.append(&buffer[..whole])?;
        buffer.copy_within(whole..self.buffered, 0);
        self.buffered -= whole;
        self.written += whole as u64;
        Ok(())
    }
}

impl Directory {
    /// Begins a file of such records. `serial` tells it from the others that are being written.
    pub fn begin_file(&self, kind: &Kind, serial: u64) -> io::Result<Appender> {
        self.create(&format!("-{serial}-{}", kind.directory))
    }

    /// Writes the rest of a file, and stamps it with this long from now.
    pub fn finish_file(&self, mut appender: Appender, buffer: &mut Buffer, keep_us: u64) -> io::Result<Temporary> {
        let padded = appender.buffered.next_multiple_of(ALIGN);
        // The buffer's earlier contents may be another tenant's.
        buffer[appender.buffered..padded].fill(0);
        appender.file.append(&buffer[..padded])?;
        self.close(appender, keep_us)
    }

    /// Stores one sealed record, or a whole run, as a file of its own.
    pub fn write_record(&self, kind: &Kind, key: &Key, record: &Buffer, keep_us: u64) -> io::Result<()> {
        let mut appender = self.create("")?;
        appender.buffered = record.len();
        appender.file.append(record.padded())?;
        let temporary = self.close(appender, keep_us)?;
        self.commit(temporary, kind, key)
    }

    /// Names a finished file after `key`, in place of whatever has that name.
    pub fn commit(&self, mut temporary: Temporary, kind: &Kind, key: &Key) -> io::Result<()> {
        if self.medium == Medium::Shared {
            // An earlier release may have left a tier below the mount point.
            self.check_claim()?;
        }
        let path = self.own_file(kind, key);
        if let Err(error) = self.fs.rename(&temporary.path, &path) {
            self.make_way(&path, &names::tenant_path(&self.model(kind), key.owner), error)?;
            self.fs.rename(&temporary.path, &path)?;
        }
        temporary.is_renamed = true;
        self.reporter.progress();
        Ok(())
    }

    pub(super) fn temporary_path(&self, suffix: &str) -> PathBuf {
        self.root().join(format!("tmp/{}{suffix}", self.writer))
    }

    /// Removes the cause of a failed rename to `path`, or returns the error.
    fn make_way(&self, path: &Path, tenant: &Path, error: io::Error) -> io::Result<()> {
        match error.kind() {
            ErrorKind::NotFound => {
                // No directory must be made under the mount point of a drive that is gone.
                self.check_claim()?;
                self.fs.make_directory(tenant)
            }
            ErrorKind::IsADirectory => self.fs.remove_directory(path),
            _ => Err(error),
        }
    }

    fn create(&self, suffix: &str) -> io::Result<Appender> {
        let temporary = Temporary { fs: self.fs.clone(), path: self.temporary_path(suffix), is_renamed: false };
        let file = self.fs.open(&temporary.path, Access::Truncate, self.is_direct.load(Relaxed))?;
        Ok(Appender { file, temporary, buffered: 0, written: 0 })
    }

    /// Completes a file whose buffered bytes have been written with their padding.
    fn close(&self, appender: Appender, keep_us: u64) -> io::Result<Temporary> {
        if !appender.buffered.is_multiple_of(ALIGN) {
            appender.file.set_len(appender.written + appender.buffered as u64)?;
        }
        // A network file system reports a lack of space only when the data leaves the page cache.
        if self.medium == Medium::Shared && !self.is_direct.load(Relaxed) {
            appender.file.sync_data()?;
        }
        if keep_us > 0 {
            // Some mounts let no user set times. The file is then only evicted sooner.
            let _ = appender.file.set_modified(self.time_in(keep_us));
        }
        Ok(appender.temporary)
    }
}
