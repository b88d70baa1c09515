//! The operating system's files, for the storage driver.
//!
//! KV reveals its prompt, so other users get no access. The group gets all, whatever the umask: nodes may run as different users.

use std::fs::{self, DirBuilder, DirEntry, FileType, Permissions, TryLockError};
use std::io::{self, ErrorKind, IoSliceMut, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use millrace_storage::{Access, Entry, File, FileKind, FileSystem, Listing, Metadata, MountNote, Space};
use rustix::fs::{OFlags, Timespec, Timestamps, UTIME_NOW};

use super::mounts;

const FILE_MODE: u32 = 0o660;
const DIRECTORY_MODE: u32 = 0o770;
/// What umask 022 leaves of a directory's mode.
const MASKED_DIRECTORY_MODE: u32 = 0o750;
/// Set-group-ID, which a directory inherits and which gives new files the volume's group, and its neighbours.
const SPECIAL_BITS: u32 = 0o7000;

pub(super) struct SystemFiles;

impl FileSystem for SystemFiles {
    fn open(&self, path: &Path, access: Access, is_direct: bool) -> io::Result<Box<dyn File>> {
        let creates = matches!(access, Access::Create | Access::Truncate);
        let mut options = fs::File::options();
        options.read(true).write(access != Access::Read).create(creates).truncate(access == Access::Truncate).mode(FILE_MODE);
        if is_direct {
            options.custom_flags(OFlags::DIRECT.bits() as i32);
        }
        let file = options.open(path)?;
        if creates && file.metadata()?.mode() & 0o777 != FILE_MODE {
            // Some file systems have no modes, and the file may be another user's.
            let _ = file.set_permissions(Permissions::from_mode(FILE_MODE));
        }
        Ok(Box::new(SystemFile(file)))
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        metadata_of(&fs::metadata(path)?)
    }

    fn created(&self, path: &Path) -> Option<SystemTime> {
        // Some file systems report 0 for a time that they do not have.
        fs::metadata(path).ok()?.created().ok().filter(|time| *time > SystemTime::UNIX_EPOCH)
    }

    fn list(&self, directory: &Path) -> io::Result<Listing> {
        Ok(Box::new(fs::read_dir(directory)?.map(|entry| Ok(entry_of(&entry?)))))
    }

    /// Directories that exist keep their modes.
    fn make_directory(&self, path: &Path) -> io::Result<()> {
        let make = || DirBuilder::new().mode(DIRECTORY_MODE).create(path);
        let mut made = make();
        if let Some(parent) = path.parent()
            && made.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound)
        {
            made = self.make_directory(parent).and_then(|()| make());
        }
        match made {
            Ok(()) => set_directory_mode(path),
            Err(_) if path.is_dir() => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn repair_mode(&self, directory: &Path) {
        if fs::symlink_metadata(directory).is_ok_and(|metadata| metadata.mode() & 0o777 == MASKED_DIRECTORY_MODE) {
            set_directory_mode(directory);
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir_all(path)
    }

    fn symlink(&self, target: &str, link: &Path) -> io::Result<()> {
        std::os::unix::fs::symlink(target, link)
    }

    fn space(&self, path: &Path) -> Option<Space> {
        let system = rustix::fs::statvfs(path).ok()?;
        let bytes = |blocks: u64| system.f_frsize.saturating_mul(blocks);
        (system.f_blocks > 0).then(|| Space { total_bytes: bytes(system.f_blocks), available_bytes: bytes(system.f_bavail) })
    }

    fn mount_point(&self, path: &Path) -> io::Result<Option<PathBuf>> {
        mounts::mount_point(path)
    }

    fn noted_mount_point(&self, path: &Path) -> Option<MountNote> {
        mounts::read_note(path)
    }

    fn note_mount_point(&self, path: &Path, mount_point: &Path) {
        if let Err(error) = mounts::write_note(path, mount_point) {
            tracing::info!(path = %path.display(), %error, "cannot note the mount point, so a restart will not notice its loss");
        }
    }

    fn now(&self) -> SystemTime {
        SystemTime::now()
    }

    fn sleep(&self, duration: Duration) {
        std::thread::sleep(duration);
    }

    fn run_parallel(&self, parts: usize, work: &(dyn Fn(usize) + Sync)) -> io::Result<()> {
        std::thread::scope(|scope| {
            for part in 0..parts {
                std::thread::Builder::new().name("kv-list".into()).spawn_scoped(scope, move || work(part))?;
            }
            Ok(())
        })
    }
}

struct SystemFile(fs::File);

impl File for SystemFile {
    fn metadata(&self) -> io::Result<Metadata> {
        metadata_of(&self.0.metadata()?)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.0.read_at(buffer, offset)
    }

    fn read_vectored_at(&self, buffers: &mut [IoSliceMut<'_>], offset: u64) -> io::Result<usize> {
        Ok(nix::sys::uio::preadv(&self.0, buffers, offset.cast_signed())?)
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all(bytes)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.0.set_len(bytes)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.0.sync_all()
    }

    fn set_modified(&self, time: SystemTime) -> io::Result<()> {
        self.0.set_modified(time)
    }

    fn touch(&self) -> io::Result<()> {
        let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
        Ok(rustix::fs::futimens(&self.0, &Timestamps { last_access: now, last_modification: now })?)
    }

    fn try_lock(&self) -> Result<(), TryLockError> {
        self.0.try_lock()
    }
}

fn metadata_of(metadata: &fs::Metadata) -> io::Result<Metadata> {
    Ok(Metadata {
        kind: kind_of(metadata.file_type()),
        bytes: metadata.len(),
        modified: metadata.modified()?,
        device: metadata.dev(),
        inode: metadata.ino(),
    })
}

/// An entry whose kind cannot be read counts as a file. The driver meets the error again when it uses the file.
fn entry_of(entry: &DirEntry) -> Entry {
    Entry { name: entry.file_name(), kind: entry.file_type().map_or(FileKind::File, kind_of) }
}

fn kind_of(kind: FileType) -> FileKind {
    if kind.is_dir() {
        FileKind::Directory
    } else if kind.is_symlink() {
        FileKind::Symlink
    } else {
        FileKind::File
    }
}

fn set_directory_mode(path: &Path) {
    if let Ok(metadata) = fs::metadata(path) {
        // Some file systems have no modes, and the directory may be another user's.
        let _ = fs::set_permissions(path, Permissions::from_mode(metadata.mode() & SPECIAL_BITS | DIRECTORY_MODE));
    }
}
