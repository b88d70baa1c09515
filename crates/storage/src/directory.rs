//! A tier's files on one drive: one for each block or run, at `MODEL/TENANT/HASH-PARENT.kv` (`crates/types/PROTOCOL.md`).
//!
//! Each [kind](Kind) of record has its own `MODEL` directory. A file is written under a temporary name and then renamed, so concurrent
//! writers need no lock. Records are not synced for durability: one that a power cut has torn fails its checksums. A file's
//! modification time is its last use, or the end of its retention.

mod claim;
mod clock;
mod layered;
mod legacy;
mod links;
mod listing;
mod mark;
mod mount;
pub(crate) mod names;
mod operations;
mod runs;
mod temporary;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use millrace_scheduler::tier::record::{ALIGN, VERSION};
use millrace_scheduler::tier::shared::window_file;
use millrace_scheduler::tier::{Key, Medium};
use millrace_types::message::{FaultKind, StorageFault};
use parking_lot::Mutex;

pub(crate) use self::clock::{shifted, stamp_us};
pub(crate) use self::links::{blocks_of, remove_blocks};
pub(crate) use self::listing::{Listed, RecordFiles};
pub(crate) use self::runs::StoredRecord;
pub(crate) use self::temporary::{Appender, Temporary};
use crate::file_system::file_name;
use crate::formats::{Formats, Kind};
use crate::report::Reporter;
use crate::{Access, Config, File, FileSystem};

/// The directory of one tier on one drive, as one process sees it.
pub(crate) struct Directory {
    pub fs: Arc<dyn FileSystem>,
    medium: Medium,
    formats: Arc<Formats>,
    reporter: Arc<Reporter>,
    /// The directory that the operator has named.
    path: PathBuf,
    /// The tier's root below that, or one root for each slot.
    roots: Vec<PathBuf>,
    has_slots: bool,
    /// The slot that this process has locked. It never changes.
    slot: OnceLock<usize>,
    lock: Mutex<Option<claim::Lock>>,
    /// The innermost mount point above the root when that was last claimed.
    mount_point: Mutex<Option<PathBuf>>,
    /// The entry of the directory `id` that shared storage had when it was last opened.
    id_entry: Mutex<Option<PathBuf>>,
    /// By how much the clock of shared storage is ahead of this machine's.
    clock_offset_us: AtomicI64,
    /// The name of this process among the writers.
    writer: String,
    /// Whether another weight format has the model's usual directories.
    has_own_directories: AtomicBool,
    /// Records in the usual directories from before this time are read too ([`legacy`]).
    legacy_before: OnceLock<SystemTime>,
    /// Whether the file system can bypass the page cache.
    is_direct: AtomicBool,
    /// Numbers the files of probes, which may run concurrently.
    probes: AtomicU64,
    /// The files that were truncated since the last mark.
    truncated: Mutex<BTreeSet<PathBuf>>,
}

impl Directory {
    pub fn new(path: &Path, config: &Config, fs: Arc<dyn FileSystem>, formats: &Arc<Formats>, reporter: &Arc<Reporter>) -> Self {
        let root = format!("{}-v{VERSION}", config.medium.as_str());
        let mut roots = vec![path.join(&root)];
        for slot in 1..config.slots.unwrap_or(1) {
            roots.push(path.join(format!("slot-{slot}")).join(&root));
        }
        Self {
            fs,
            medium: config.medium,
            formats: formats.clone(),
            reporter: reporter.clone(),
            path: path.to_owned(),
            roots,
            has_slots: config.slots.is_some(),
            slot: OnceLock::new(),
            lock: Mutex::new(None),
            mount_point: Mutex::new(None),
            id_entry: Mutex::new(None),
            clock_offset_us: AtomicI64::new(0),
            writer: format!("{:016x}", config.writer_id),
            has_own_directories: AtomicBool::new(false),
            legacy_before: OnceLock::new(),
            is_direct: AtomicBool::new(true),
            probes: AtomicU64::new(0),
            truncated: Mutex::default(),
        }
    }

    pub fn root(&self) -> &Path {
        &self.roots[self.slot.get().copied().unwrap_or(0)]
    }

    /// The file by which this process shows that it writes to shared storage.
    pub fn writer_file(&self) -> PathBuf {
        self.root().join("writers").join(&self.writer)
    }

    /// The path of the file that is named after `key`.
    pub fn file(&self, kind: &Kind, key: &Key) -> PathBuf {
        self.own_or_legacy(kind, |model| names::record_path(model, key))
    }

    /// The directory of a kind's records.
    pub fn model(&self, kind: &Kind) -> PathBuf {
        self.root().join(if self.has_own_directories.load(Relaxed) { &kind.own_directory } else { &kind.directory })
    }

    /// The directories of all models that have written here.
    pub fn all_models(&self) -> io::Result<Vec<PathBuf>> {
        let mut models = self.fs.subdirectories(self.root())?;
        models.retain(|path| names::parse_hash(file_name(path)).is_some());
        Ok(models)
    }

    /// An error's message, with the place.
    pub fn explain(&self, error: &io::Error) -> String {
        format!("{}: {error}", self.root().display())
    }

    /// The report of a damaged file.
    pub fn fault(&self, kind: FaultKind, path: &Path, error: Option<&io::Error>) -> StorageFault {
        let mut fault = StorageFault::new(kind, path.display().to_string(), error.map(ToString::to_string).unwrap_or_default());
        fault.is_shared = self.medium == Medium::Shared;
        fault
    }

    /// The report that this drive cannot be used.
    pub fn lost_drive(&self, error: &io::Error) -> StorageFault {
        self.fault(FaultKind::LostDrive, &self.path, Some(error))
    }

    /// Opens a file of records for reading, past the page cache if possible.
    pub fn open_records(&self, path: &Path) -> io::Result<Box<dyn File>> {
        self.fs.open(path, Access::Read, self.is_direct.load(Relaxed))
    }

    /// Whether pages of this size can move between a file and the pool without a buffer.
    pub fn can_move(&self, page_bytes: usize) -> bool {
        page_bytes.is_multiple_of(ALIGN) || !self.is_direct.load(Relaxed)
    }

    /// The size of a block's plain record, if it has one.
    pub fn plain_bytes(&self, key: &Key) -> Option<u64> {
        self.formats.models().find_map(|kind| Some(self.fs.metadata(&self.file(kind, key)).ok()?.bytes))
    }

    /// How much longer a block's bare plain record is retained.
    pub fn retained_us(&self, key: &Key) -> u64 {
        let Ok(metadata) = self.fs.metadata(&self.file(&self.formats.model, key)) else { return 0 };
        stamp_us(metadata.modified, self.now()).max(0).unsigned_abs()
    }

    /// Moves the stamp of a plain record, or of a disk's run, forward to this long from now.
    pub fn touch(&self, key: &Key, keep_us: u64) -> io::Result<()> {
        let until = self.time_in(keep_us);
        for kind in self.formats.head_and_models() {
            self.stamp(kind, key, until)?;
        }
        Ok(())
    }

    /// Deletes plain records, or a disk's runs.
    pub fn remove(&self, keys: &[Key]) -> io::Result<()> {
        for kind in self.formats.head_and_models() {
            for key in keys {
                self.remove_file(kind, key)?;
            }
        }
        Ok(())
    }

    /// Deletes the window records of these blocks.
    pub fn remove_windows(&self, keys: &[Key]) -> io::Result<()> {
        let Some(kind) = &self.formats.window else { return Ok(()) };
        for key in keys {
            self.remove_file(kind, &self.window_key(key))?;
        }
        Ok(())
    }

    /// Deletes one file. Returns false if there is none.
    pub fn remove_file(&self, kind: &Kind, key: &Key) -> io::Result<bool> {
        let path = self.file(kind, key);
        let was_there = self.fs.remove(&path)?;
        self.truncated.lock().remove(&path);
        self.reporter.progress();
        Ok(was_there)
    }

    /// The key that names the file of a block's window record.
    pub fn window_key(&self, key: &Key) -> Key {
        if self.medium == Medium::Shared { window_file(key) } else { *key }
    }

    /// The most that the tier could add here. For shared storage, whose records are not known yet, that is the whole file system.
    pub fn capacity_bytes(&self) -> Option<u64> {
        let space = self.fs.space(self.root())?;
        Some(if self.medium == Medium::Disk { space.available_bytes } else { space.total_bytes })
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        if self.medium == Medium::Shared {
            let _ = self.fs.remove_file(&self.writer_file());
        }
    }
}
