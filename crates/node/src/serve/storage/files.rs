//! File operations for directories that several processes and users change at once.
//!
//! KV reveals its prompt, so other users get no access. The group gets all, whatever the umask: nodes may run as different users.

use std::fs::{self, DirBuilder, DirEntry, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{Timespec, Timestamps, UTIME_NOW};

const FILE_MODE: u32 = 0o660;
const DIRECTORY_MODE: u32 = 0o770;
/// What umask 022 leaves of that.
const MASKED_DIRECTORY_MODE: u32 = 0o750;
/// Set-group-ID, which a directory inherits and which gives new files the volume's group, and its neighbours.
const SPECIAL_BITS: u32 = 0o7000;

/// Opens a file, which is made if it is absent.
pub(super) fn create(options: &mut OpenOptions, path: &Path) -> io::Result<File> {
    let file = options.create(true).mode(FILE_MODE).open(path)?;
    if file.metadata()?.mode() & 0o777 != FILE_MODE {
        // Some file systems have no modes, and the file may be another user's.
        let _ = file.set_permissions(Permissions::from_mode(FILE_MODE));
    }
    Ok(file)
}

/// Makes a directory and its parents. Those that exist keep their modes.
pub(super) fn make_directory(path: &Path) -> io::Result<()> {
    let make = || DirBuilder::new().mode(DIRECTORY_MODE).create(path);
    let made = match (make(), path.parent()) {
        (Err(error), Some(parent)) if error.kind() == ErrorKind::NotFound => make_directory(parent).and_then(|()| make()),
        (made, _) => made,
    };
    made.map(|()| set_directory_mode(path)).or_else(|error| if path.is_dir() { Ok(()) } else { Err(error) })
}

pub(super) fn repair_mode(directory: &Path) {
    if fs::symlink_metadata(directory).is_ok_and(|metadata| metadata.mode() & 0o777 == MASKED_DIRECTORY_MODE) {
        set_directory_mode(directory);
    }
}

fn set_directory_mode(path: &Path) {
    let mode = fs::metadata(path).map(|metadata| metadata.mode() & SPECIAL_BITS | DIRECTORY_MODE);
    let _ = mode.and_then(|mode| fs::set_permissions(path, Permissions::from_mode(mode)));
}

/// Sets a file's times to the present.
pub(super) fn touch_now(file: &File) -> io::Result<()> {
    let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
    Ok(rustix::fs::futimens(file, &Timestamps { last_access: now, last_modification: now })?)
}

/// A directory that does not exist is empty.
pub(super) fn listing(directory: &Path) -> io::Result<impl Iterator<Item = io::Result<DirEntry>> + use<>> {
    match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None.into_iter().flatten()),
        listing => Ok(Some(listing?).into_iter().flatten()),
    }
}

/// A whole listing; not for directories of records.
pub(super) fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    listing(directory)?.map(|entry| Ok(entry?.path())).collect()
}

pub(super) fn file_name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

/// Puts an entry `name` into `directory` unless it has one, and returns the names there. Of several processes, only the first succeeds.
/// `staged` is an unused path on the same file system.
pub(super) fn name_once(directory: &Path, name: &str, staged: &Path) -> io::Result<Vec<String>> {
    if entries(directory)?.is_empty() {
        make_directory(&staged.join(name))?;
        // Renaming a directory fails if another process was faster.
        if let Err(error) = fs::rename(staged, directory) {
            fs::remove_dir_all(staged)?;
            if entries(directory)?.is_empty() {
                return Err(error);
            }
        }
    }
    Ok(entries(directory)?.iter().map(|path| file_name(path).to_owned()).collect())
}

/// False if another process was faster.
pub(super) fn remove(path: &Path) -> io::Result<bool> {
    fs::remove_file(path).map(|()| true).or_else(|error| if is_gone(&error) { Ok(false) } else { Err(error) })
}

pub(super) fn is_gone(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::StaleNetworkFileHandle)
}

/// `ENOSPC` or `EDQUOT`.
pub(super) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// Full storage must still open and be swept: deleting its records may be what makes room.
pub(super) fn unless_full(written: io::Result<()>) -> io::Result<()> {
    written.or_else(|error| if is_full(&error) { Ok(()) } else { Err(error) })
}
