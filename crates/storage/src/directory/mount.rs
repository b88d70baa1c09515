//! Notices that a directory's file system has been unmounted.
//!
//! Its mount point is then an empty directory. A tier there would fill the file system below, and every deletion would succeed
//! while the records wait to come back with the mount.

use std::io::{self, ErrorKind};
use std::path::PathBuf;

use millrace_scheduler::tier::Medium;

use super::Directory;
use crate::file_system::is_gone;

impl Directory {
    /// Fails if nothing is mounted where this process or an earlier one found the directory's file system. Returns the mount point.
    pub(super) fn check_mount_point(&self) -> io::Result<Option<PathBuf>> {
        let present = self.fs.mount_point(&self.roots[0])?;
        let own = self.mount_point.lock().clone();
        let note = if own.is_none() { self.fs.noted_mount_point(&self.path) } else { None };
        let Some(known) = own.or_else(|| Some(note.as_ref()?.mount_point.clone())) else { return Ok(present) };
        let is_uncovered = present.as_ref().is_none_or(|present| *present != known && known.starts_with(present));
        if !is_uncovered {
            return Ok(present);
        }
        let cure = note.map(|note| format!("; if that is intended, delete {}", note.file.display())).unwrap_or_default();
        Err(io::Error::other(format!("nothing is mounted at {}{cure}", known.display())))
    }

    /// The directory has been claimed below this mount point.
    pub(super) fn keep_mount_point(&self, mount_point: Option<PathBuf>) {
        let Some(mount_point) = mount_point else { return };
        let earlier = self.mount_point.lock().replace(mount_point.clone());
        if earlier.as_ref() != Some(&mount_point) {
            self.fs.note_mount_point(&self.path, &mount_point);
        }
    }

    /// Fails with [`ErrorKind::NotFound`] if the directory is not the one that this process has opened.
    pub fn check_claim(&self) -> io::Result<()> {
        let is_same = if self.medium == Medium::Shared { self.has_own_id() } else { self.has_own_lock() };
        match is_same {
            Ok(true) => Ok(()),
            Err(error) if !is_gone(&error) => Err(error),
            _ => Err(io::Error::new(ErrorKind::NotFound, "the directory has been unmounted, deleted or replaced")),
        }
    }

    /// The number that tells this shared storage from others. The first process to mount the storage chooses it.
    pub fn storage_id(&self) -> io::Result<u64> {
        let directory = self.root().join("id");
        let staged = self.root().join("tmp").join(format!("id-{}", self.writer));
        let names = self.fs.name_once(&directory, &self.writer, &staged)?;
        let first = names.iter().filter_map(|name| Some((u64::from_str_radix(name, 16).ok()?, name))).min();
        let (id, name) = first.ok_or_else(|| io::Error::other("the directory `id` holds no id"))?;
        *self.id_entry.lock() = Some(directory.join(name));
        Ok(id)
    }

    fn has_own_id(&self) -> io::Result<bool> {
        let Some(entry) = self.id_entry.lock().clone() else { return Ok(false) };
        self.fs.metadata(&entry).map(|_| true)
    }
}
