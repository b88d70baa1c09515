//! Takes a directory into use.

use std::fs::TryLockError;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use millrace_scheduler::tier::Medium;

use super::Directory;
use crate::file_system::{is_full, needed};
use crate::{Access, File, Metadata};

/// An opening waits for a slot for a minute. The node serves meanwhile, and opens the tier again after an error.
const SLOT_POLLS_MAX: u32 = 300;
const SLOT_POLL: Duration = Duration::from_millis(200);

/// A disk's lock file, which stays open.
pub(super) struct Lock {
    file: Box<dyn File>,
    metadata: Metadata,
}

impl Lock {
    fn is_file(&self, other: &Metadata) -> bool {
        self.metadata.device == other.device && self.metadata.inode == other.inode
    }
}

impl Directory {
    /// Makes the directory and, for a disk, locks it. Fails with [`ErrorKind::WouldBlock`] if another process has it.
    pub fn claim(&self) -> io::Result<()> {
        let mount_point = self.check_mount_point()?;
        self.claim_slot()?;
        self.keep_mount_point(mount_point);
        Ok(())
    }

    fn claim_slot(&self) -> io::Result<()> {
        if !self.has_slots || self.slot.get().is_some() {
            return self.claim_root(self.root());
        }
        for (slot, root) in self.roots.iter().enumerate() {
            match self.claim_root(root) {
                Ok(()) => {
                    self.slot.get_or_init(|| slot);
                    return Ok(());
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
        }
        let reason = format!("other processes are using all {} of --kv-disk-slots; waiting for one to exit", self.roots.len());
        Err(io::Error::new(ErrorKind::WouldBlock, reason))
    }

    /// As [`Self::claim`], but waits for a slot. In a rollout, that is the slot of a node that stops only once this one serves.
    pub fn claim_when_free(&self) -> io::Result<()> {
        for _ in 0..SLOT_POLLS_MAX {
            match self.claim() {
                Err(error) if self.has_slots && error.kind() == ErrorKind::WouldBlock => self.fs.sleep(SLOT_POLL),
                claimed => return claimed,
            }
        }
        self.claim()
    }

    /// Whether a disk's lock file is the one that this process holds.
    pub(super) fn has_own_lock(&self) -> io::Result<bool> {
        let metadata = self.fs.metadata(&self.root().join("lock"))?;
        Ok(self.lock.lock().as_ref().is_some_and(|lock| lock.is_file(&metadata)))
    }

    /// Prepares a claimed directory for jobs. A disk's records of other models and weight formats are deleted.
    pub fn prepare(&self) -> io::Result<()> {
        self.repair_modes();
        self.check_operations()?;
        self.choose_model_directories()?;
        if self.medium == Medium::Shared {
            return Ok(());
        }
        for path in self.fs.entries(&self.root().join("tmp"))? {
            self.fs.remove(&path)?;
        }
        for model in self.all_models()? {
            if self.formats.all().all(|kind| self.model(kind) != model) {
                self.fs.remove_directory(&model)?;
            }
        }
        Ok(())
    }

    fn claim_root(&self, root: &Path) -> io::Result<()> {
        needed("create a directory", self.fs.make_directory(&root.join("tmp")))?;
        if self.medium == Medium::Shared {
            return Ok(());
        }
        let path = root.join("lock");
        let file = needed("create a file", self.fs.open(&path, Access::Create, false))?;
        let metadata = self.fs.metadata(&path)?;
        let mut lock = self.lock.lock();
        if lock.as_ref().is_some_and(|lock| lock.is_file(&metadata) && lock.file.metadata().is_ok()) {
            return Ok(());
        }
        // The old lock may be on the same file, and would then keep this process out.
        *lock = None;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(io::Error::new(ErrorKind::WouldBlock, "another process is using it")),
            Err(TryLockError::Error(error)) if self.roots.len() > 1 => {
                return Err(io::Error::other(format!("--kv-disk-slots needs a file system with locks: {error}")));
            }
            // Every read is verified, so a second process here would cost hits and space, but no answer would be wrong.
            Err(TryLockError::Error(error)) => {
                tracing::warn!(path = %path.display(), %error, "cannot lock --kv-disk; make sure that no other node uses it");
            }
        }
        *lock = Some(Lock { file, metadata });
        Ok(())
    }

    /// Keeps apart the records of one model that were computed with different `--dtype` or `--weights`, which its fingerprint omits.
    ///
    /// The first weight format that opens a directory gets the usual directories, and is noted as `weights/MODEL/FORMAT`. Every other
    /// format has directories of its own, which look like another model's.
    fn choose_model_directories(&self) -> io::Result<()> {
        let Some(own) = &self.formats.weight_format else { return Ok(()) };
        let notes = self.root().join("weights");
        let note = notes.join(&self.formats.home().directory);
        let staged = notes.join(format!("new-{}", self.writer));
        self.note_if_fresh(&note)?;
        let first = match self.fs.make_directory(&notes).and_then(|()| self.fs.name_once(&note, own, &staged)) {
            Ok(names) => names,
            // A full file system must not cost the records. The next opening writes the note.
            Err(error) if is_full(&error) => vec![own.clone()],
            Err(error) => return Err(error),
        };
        let has_own_directories = !first.contains(own);
        if has_own_directories {
            let tier = self.medium.as_str();
            tracing::info!(tier, own, other = first.join(","), "KV that was stored with another --dtype or --weights is not used");
            self.use_legacy_records(&note, &first)?;
        }
        self.has_own_directories.store(has_own_directories, Relaxed);
        Ok(())
    }
}
