//! An anonymous file that the processes of one host map. It is gone with the last of them, however they end.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, fcntl_get_seals, memfd_create};

/// A file of zeros that is sealed at its size, so that no mapping of it can fault.
pub(crate) fn create(name: &str, bytes: usize) -> io::Result<File> {
    let file = File::from(memfd_create(name, MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?);
    file.set_len(bytes as u64)?;
    fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW)?;
    Ok(file)
}

/// Opens the file at another process's [`path`].
pub(crate) fn open(path: &Path) -> io::Result<File> {
    let file = File::options().read(true).write(true).open(path)?;
    let is_sealed = fcntl_get_seals(&file)?.contains(SealFlags::SHRINK);
    if is_sealed { Ok(file) } else { Err(io::Error::other("the shared memory is not sealed")) }
}

/// Where processes of the same user can open `file` while it is open here.
pub(crate) fn path(file: &File) -> PathBuf {
    // /proc may belong to another PID namespace, where this process has another id.
    let process = fs::read_link("/proc/self").unwrap_or_else(|_| std::process::id().to_string().into());
    Path::new("/proc").join(process).join(format!("fd/{}", file.as_raw_fd()))
}
