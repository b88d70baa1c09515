//! What the driver needs of the operating system, and the operations that it builds from that.
//!
//! Several processes and users may change a directory at once, so a file can vanish between any two calls.

use std::ffi::OsString;
use std::fs::TryLockError;
use std::io::{self, ErrorKind, IoSliceMut};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// A file system with the semantics of POSIX, and this machine's clock.
pub trait FileSystem: Send + Sync {
    /// Opens a file or, for [`Access::Read`], a directory. With `is_direct`, reads and writes bypass the page cache and must be aligned.
    fn open(&self, path: &Path, access: Access, is_direct: bool) -> io::Result<Box<dyn File>>;
    /// The metadata of a file. Symbolic links are followed.
    fn metadata(&self, path: &Path) -> io::Result<Metadata>;
    /// When a file was created, if the file system records that. Symbolic links are followed.
    fn created(&self, _path: &Path) -> Option<SystemTime> {
        None
    }
    /// The entries of a directory, in any order. Entries that come or go meanwhile may be shown or not.
    fn list(&self, directory: &Path) -> io::Result<Listing>;
    /// Makes a directory and its parents, unless they exist.
    fn make_directory(&self, path: &Path) -> io::Result<()>;
    /// Gives the group write access to a directory that an earlier release made under the usual umask.
    fn repair_mode(&self, directory: &Path);
    /// Renames a file over another, or a directory over an empty one.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Deletes a file or a symbolic link.
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    /// Deletes a directory with all that is in it.
    fn remove_directory(&self, path: &Path) -> io::Result<()>;
    /// Makes a symbolic link to the file `target` of the same directory.
    fn symlink(&self, target: &str, link: &Path) -> io::Result<()>;
    /// The size of the file system that has `path`, if it states one.
    fn space(&self, path: &Path) -> Option<Space>;
    /// The innermost mount point at or above `path`, which need not exist. `None` for the root file system.
    fn mount_point(&self, _path: &Path) -> io::Result<Option<PathBuf>> {
        Ok(None)
    }
    /// What an earlier process on this machine has passed to [`Self::note_mount_point`] for `path`.
    fn noted_mount_point(&self, _path: &Path) -> Option<MountNote> {
        None
    }
    /// Keeps the mount point of `path` for later processes, if that is possible.
    fn note_mount_point(&self, _path: &Path, _mount_point: &Path) {}
    /// The wall clock.
    fn now(&self) -> SystemTime;
    /// Blocks the caller.
    fn sleep(&self, duration: Duration);
    /// Calls `work` with each number below `parts`, concurrently if possible, and waits for all calls.
    fn run_parallel(&self, parts: usize, work: &(dyn Fn(usize) + Sync)) -> io::Result<()>;
}

/// The mount point that a directory had in an earlier process.
#[derive(Clone, Debug)]
pub struct MountNote {
    /// The mount point.
    pub mount_point: PathBuf,
    /// The file that has the note. An operator deletes it if nothing will be mounted there again.
    pub file: PathBuf,
}

/// An open file.
pub trait File: Send + Sync {
    /// The file's metadata.
    fn metadata(&self) -> io::Result<Metadata>;
    /// Reads into `buffer` from `offset` on, and returns the number of bytes. It is 0 at the end of the file.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;
    /// As [`Self::read_at`], into one buffer after the other.
    fn read_vectored_at(&self, buffers: &mut [IoSliceMut<'_>], offset: u64) -> io::Result<usize> {
        let mut filled = 0;
        for buffer in buffers {
            let read = self.read_at(buffer, offset + filled as u64)?;
            filled += read;
            if read < buffer.len() {
                break;
            }
        }
        Ok(filled)
    }
    /// Writes all of `bytes` after those of the previous call.
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;
    /// Writes all of `bytes` at `offset`.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Truncates the file.
    fn set_len(&self, bytes: u64) -> io::Result<()>;
    /// Makes the contents and the length durable.
    fn sync_data(&self) -> io::Result<()>;
    /// Makes the metadata durable too, and the entries of a directory.
    fn sync_all(&self) -> io::Result<()>;
    /// Sets the modification time. Only the file's owner may.
    fn set_modified(&self, time: SystemTime) -> io::Result<()>;
    /// Sets the modification time to the present. Whoever may write the file may.
    fn touch(&self) -> io::Result<()>;
    /// Takes an exclusive lock, which lasts until the file is closed.
    fn try_lock(&self) -> Result<(), TryLockError>;
}

/// How a file is opened. All but [`Self::Read`] allow reading and writing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// The file must exist, and is only read.
    Read,
    /// The file must exist.
    Update,
    /// The file is made if it is absent.
    Create,
    /// The file is made if it is absent, and emptied otherwise.
    Truncate,
}

/// What a directory entry is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileKind {
    /// A regular file, or any kind that has no variant.
    File,
    /// A directory.
    Directory,
    /// A symbolic link.
    Symlink,
}

/// What `stat` says about a file.
#[derive(Clone, Copy, Debug)]
pub struct Metadata {
    /// The file's kind.
    pub kind: FileKind,
    /// The file's length.
    pub bytes: u64,
    /// The modification time.
    pub modified: SystemTime,
    /// The file system that has the file.
    pub device: u64,
    /// The file's number there.
    pub inode: u64,
}

/// An entry of a directory.
#[derive(Clone, Debug)]
pub struct Entry {
    /// The name within the directory.
    pub name: OsString,
    /// The entry's kind. Symbolic links are not followed.
    pub kind: FileKind,
}

/// A directory that is being read.
pub type Listing = Box<dyn Iterator<Item = io::Result<Entry>> + Send>;

/// The size of a file system.
#[derive(Clone, Copy, Debug)]
pub struct Space {
    /// Used and free bytes together.
    pub total_bytes: u64,
    /// The bytes that this user can still write.
    pub available_bytes: u64,
}

impl dyn FileSystem {
    pub(crate) fn exists(&self, path: &Path) -> bool {
        self.metadata(path).is_ok()
    }

    /// As [`FileSystem::list`], but a directory that does not exist is empty.
    pub(crate) fn listing(&self, directory: &Path) -> io::Result<Listing> {
        match self.list(directory) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Box::new(std::iter::empty())),
            listing => listing,
        }
    }

    /// The paths of all entries. Directories of records are too large for this.
    pub(crate) fn entries(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        self.listing(directory)?.map(|entry| Ok(directory.join(entry?.name))).collect()
    }

    /// The paths of the entries that are directories, or links to directories.
    pub(crate) fn subdirectories(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        let mut paths = Vec::new();
        for entry in self.listing(directory)? {
            let entry = entry?;
            let path = directory.join(entry.name);
            let kind = match entry.kind {
                FileKind::Symlink => self.metadata(&path).map_or(FileKind::Symlink, |metadata| metadata.kind),
                kind => kind,
            };
            if kind == FileKind::Directory {
                paths.push(path);
            }
        }
        Ok(paths)
    }

    /// Deletes a file, or a directory that has taken its place. Returns false if there is none.
    pub(crate) fn remove(&self, path: &Path) -> io::Result<bool> {
        match self.remove_file(path) {
            Ok(()) => Ok(true),
            Err(error) if is_gone(&error) => Ok(false),
            Err(error) if error.kind() == ErrorKind::IsADirectory => self.remove_directory(path).map(|()| true),
            Err(error) => Err(error),
        }
    }

    /// Puts an entry `name` into `directory` unless that has an entry, and returns the names there. Of several processes, only the
    /// first succeeds. `staged` is an unused path on the same file system.
    pub(crate) fn name_once(&self, directory: &Path, name: &str, staged: &Path) -> io::Result<Vec<String>> {
        if needed("list a directory", self.entries(directory))?.is_empty() {
            needed("create a directory", self.make_directory(&staged.join(name)))?;
            // Renaming a directory fails if another process was faster.
            if let Err(error) = self.rename(staged, directory) {
                let removed = needed("delete a directory", self.remove_directory(staged));
                if self.entries(directory)?.is_empty() {
                    return needed("rename a directory", Err(error));
                }
                removed?;
            }
        }
        Ok(self.entries(directory)?.iter().map(|path| file_name(path).to_owned()).collect())
    }

    /// Moves a file's modification time forward. It never moves back, because another node may have retained the file for longer.
    pub(crate) fn stamp(&self, path: &Path, time: SystemTime, now: SystemTime) -> io::Result<()> {
        match self.try_stamp(path, time, now) {
            Err(error) if is_gone(&error) || is_full(&error) || is_refused(&error) => Ok(()),
            stamped => stamped,
        }
    }

    fn try_stamp(&self, path: &Path, time: SystemTime, now: SystemTime) -> io::Result<()> {
        let file = self.open(path, Access::Read, false)?;
        let old = file.metadata()?.modified;
        if old >= time {
            return Ok(());
        }
        match file.set_modified(time) {
            Err(error) if is_refused(&error) && old < now => file.touch(),
            stamped => stamped,
        }
    }
}

impl dyn File {
    /// Reads at least `bytes_min` into `buffer`, and returns the number of bytes. Fails with [`ErrorKind::UnexpectedEof`] if the file
    /// ends first. `unit` is the alignment that the file's reads need.
    pub(crate) fn read_at_least(&self, buffer: &mut [u8], offset: u64, bytes_min: usize, unit: usize) -> io::Result<usize> {
        let mut filled = 0;
        while filled < bytes_min {
            let read = match self.read_at(&mut buffer[filled..], offset + filled as u64) {
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                read => read?,
            };
            filled += read;
            // A direct read that ends within a page has reached the end of the file.
            if filled < bytes_min && (read == 0 || !read.is_multiple_of(unit)) {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(filled)
    }

    /// Fills `buffer` from a file that was not opened for direct I/O.
    pub(crate) fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_at_least(buffer, offset, buffer.len(), 1).map(drop)
    }
}

pub(crate) fn file_name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

pub(crate) fn is_gone(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::StaleNetworkFileHandle)
}

/// Whether the error is `ENOSPC` or `EDQUOT`.
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// Whether the file system lacks an operation, or does not let this user do it.
pub(crate) fn is_refused(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::Unsupported | ErrorKind::InvalidInput)
}

/// Has the error of an operation that the tier needs name that operation.
pub(crate) fn needed<T>(operation: &str, result: io::Result<T>) -> io::Result<T> {
    result.map_err(|error| io::Error::new(error.kind(), format!("cannot {operation}: {error}")))
}

/// Ignores a lack of space. Full storage must still open and be swept, because deleting its records may be what makes room.
pub(crate) fn unless_full(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if is_full(&error) => Ok(()),
        result => result,
    }
}

/// Ignores that a file does not exist.
pub(crate) fn unless_gone(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if is_gone(&error) => Ok(()),
        result => result,
    }
}
