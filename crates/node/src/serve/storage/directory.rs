//! A tier's files: one for each block, at `MODEL/TENANT/HASH-PARENT.kv` (`docs/protocol.md`).
//!
//! A record is written under a temporary name and then renamed, so concurrent writers need no lock. Nothing is synced: a record that a
//! power cut has torn fails its checksums. A file's modification time is its last use, or the end of its retention.

use std::collections::HashMap;
use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind, Read, Write};
use std::ops::{Deref, DerefMut};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, SystemTime};

use data_encoding::HEXLOWER;
use millrace_core::identity::Owner;
use millrace_core::ids::BlockHash;
use millrace_core::message::Evict;
use millrace_core::tier::record::{ALIGN, Format, VERSION};
use millrace_core::tier::{Found, Key, Medium, Opened, Quotas, Usage, trim};
use parking_lot::Mutex;
use rustix::fs::OFlags;

/// A writer's mark, or a temporary file, on shared storage belongs to a dead process once it is this old.
const ABANDONED: Duration = Duration::from_secs(900);

/// The file in a model's directory that says which evictions its records have seen.
const MARK: &str = "evicted";

/// Memory that is aligned for direct I/O.
pub(super) struct Buffer {
    memory: Vec<u8>,
    start: usize,
}

impl Buffer {
    pub(super) fn new(bytes: usize) -> Self {
        let mut memory = vec![0; bytes + ALIGN];
        let start = memory.as_ptr().addr().wrapping_neg() % ALIGN;
        memory.truncate(start + bytes);
        Self { memory, start }
    }
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[self.start..]
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.start..]
    }
}

/// The directory of one tier, as one process sees it.
pub(super) struct Directory {
    medium: Medium,
    root: PathBuf,
    format: Format,
    /// Names this process among the writers.
    writer: String,
    /// Whether the file system can bypass the page cache.
    direct: AtomicBool,
    lock: Mutex<Option<File>>,
}

impl Directory {
    pub(super) fn new(medium: Medium, path: &Path, format: Format) -> Self {
        let (root, writer) = (path.join(format!("{}-v{VERSION}", medium.as_str())), format!("{:016x}", rand::random::<u64>()));
        Self { medium, root, format, writer, direct: AtomicBool::new(true), lock: Mutex::new(None) }
    }

    pub(super) const fn format(&self) -> &Format {
        &self.format
    }

    /// An error's message, with the place.
    pub(super) fn explain(&self, error: &io::Error) -> String {
        format!("{}: {error}", self.root.display())
    }

    /// Makes the directory and, for a disk, locks it. [`ErrorKind::WouldBlock`] if another process has it.
    pub(super) fn claim(&self) -> io::Result<()> {
        make_directory(&self.root.join("tmp"))?;
        let (mut lock, path) = (self.lock.lock(), self.root.join("lock"));
        let inode = fs::metadata(&path).map(|metadata| metadata.ino()).ok();
        if self.medium == Medium::Shared || lock.as_ref().is_some_and(|file| file.metadata().map(|m| m.ino()).ok() == inode) {
            return Ok(());
        }
        let file = File::options().create(true).append(true).open(path)?;
        match file.try_lock() {
            Ok(()) => *lock = Some(file),
            Err(TryLockError::WouldBlock) => return Err(io::Error::new(ErrorKind::WouldBlock, "another process is using it")),
            Err(TryLockError::Error(error)) => return Err(error),
        }
        Ok(())
    }

    /// Checks that records can be written. A disk's records of other models are deleted.
    pub(super) fn open(&self) -> io::Result<Opened> {
        self.claim()?;
        let trial = Buffer::new(ALIGN);
        self.direct.store(true, Relaxed);
        if unless_full(self.write_temporary(&trial, 0)).is_err() {
            self.direct.store(false, Relaxed);
            unless_full(self.write_temporary(&trial, 0))?;
        }
        remove(&self.temporary())?;
        let mut opened = Opened::default();
        // A mark that cannot be read only repeats evictions.
        opened.mark = fs::read_to_string(self.model().join(MARK)).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0);
        if self.medium == Medium::Shared {
            opened.id = self.id()?;
            return Ok(opened);
        }
        entries(&self.root.join("tmp"))?.iter().try_for_each(|path| remove(path))?;
        let own = self.model();
        self.models()?.iter().filter(|model| **model != own).try_for_each(fs::remove_dir_all)?;
        let (whole, torn): (Vec<_>, Vec<_>) = list(&own)?.into_iter().partition(|found| found.bytes == self.format.bytes() as u64);
        self.remove(&torn.iter().map(|found| found.key).collect::<Vec<_>>())?;
        opened.found = whole;
        Ok(opened)
    }

    /// Notes that all evictions up to a log index have been carried out. Their deletions are synced first.
    pub(super) fn mark(&self, index: u64) -> io::Result<()> {
        let model = self.model();
        make_directory(&model)?;
        entries(&model)?.iter().filter(|path| path.is_dir()).try_for_each(|tenant| File::open(tenant)?.sync_all())?;
        let mut file = File::options().write(true).create(true).truncate(true).mode(0o660).open(self.temporary())?;
        writeln!(file, "{index}")?;
        fs::rename(self.temporary(), model.join(MARK))
    }

    pub(super) fn has(&self, key: &Key) -> bool {
        path(&self.model(), key).exists()
    }

    /// Stores a sealed record.
    pub(super) fn write(&self, key: &Key, record: &Buffer, keep_us: u64) -> io::Result<()> {
        let (from, to) = (self.temporary(), path(&self.model(), key));
        let written = self.write_temporary(record, keep_us).and_then(|()| match fs::rename(&from, &to) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                make_directory(&tenant(&self.model(), key.owner)).and_then(|()| fs::rename(&from, &to))
            }
            renamed => renamed,
        });
        written.inspect_err(|_| drop(fs::remove_file(&from)))
    }

    /// Reads a record. False if the file has another length.
    pub(super) fn read(&self, key: &Key, record: &mut Buffer) -> io::Result<bool> {
        let mut file = self.options().read(true).open(path(&self.model(), key))?;
        let whole = file.metadata()?.len() == record.len() as u64;
        if whole {
            file.read_exact(record)?;
        }
        Ok(whole)
    }

    /// Moves a record's stamp forward; never back, because another node may have retained it for longer.
    pub(super) fn touch(&self, key: &Key, keep_us: u64) -> io::Result<()> {
        let stamp = SystemTime::now() + Duration::from_micros(keep_us);
        let touched = File::open(path(&self.model(), key))
            .and_then(|file| if file.metadata()?.modified()? < stamp { file.set_modified(stamp) } else { Ok(()) });
        // Only a file's owner may set its time.
        touched.or_else(
            |error| if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) { Ok(()) } else { Err(error) },
        )
    }

    pub(super) fn remove(&self, keys: &[Key]) -> io::Result<()> {
        let model = self.model();
        keys.iter().try_for_each(|key| remove(&path(&model, key)))
    }

    /// Trims shared storage, whichever model wrote there, and marks this process as one of its writers.
    pub(super) fn sweep(&self, bytes_max: u64, quotas: Quotas, evictions: &[Evict]) -> io::Result<Usage> {
        let writers = self.root.join("writers");
        make_directory(&writers)?;
        unless_full(fs::write(writers.join(&self.writer), "\n"))?;
        let (models, mut found, mut model_of) = (self.models()?, Vec::new(), HashMap::new());
        for model in &models {
            let records = list(model)?;
            model_of.extend(records.iter().map(|record| (record.key.name, model)));
            found.extend(records);
        }
        let (keys, mut usage) = trim(found, bytes_max, quotas, evictions);
        keys.iter().try_for_each(|key| remove(&path(model_of[&key.name], key)))?;
        remove_abandoned(&self.root.join("tmp"))?;
        usage.writers = remove_abandoned(&writers)?;
        Ok(usage)
    }

    /// The first process to mount the storage gives it its id.
    fn id(&self) -> io::Result<u64> {
        let ids = self.root.join("id");
        if entries(&ids)?.is_empty() {
            // Renaming a directory fails if another process was faster.
            let own = self.root.join("tmp").join(format!("id-{}", self.writer));
            make_directory(&own.join(&self.writer))?;
            if fs::rename(&own, &ids).is_err() {
                fs::remove_dir_all(&own)?;
            }
        }
        let id = entries(&ids)?.iter().filter_map(|path| u64::from_str_radix(file_name(path), 16).ok()).min();
        id.ok_or_else(|| io::Error::other("the directory `id` holds no id"))
    }

    fn write_temporary(&self, record: &Buffer, keep_us: u64) -> io::Result<()> {
        let mut file = self.options().write(true).create(true).truncate(true).mode(0o660).open(self.temporary())?;
        file.write_all(record)?;
        if keep_us > 0 { file.set_modified(SystemTime::now() + Duration::from_micros(keep_us)) } else { Ok(()) }
    }

    fn options(&self) -> OpenOptions {
        let mut options = File::options();
        options.custom_flags(if self.direct.load(Relaxed) { OFlags::DIRECT.bits() as i32 } else { 0 });
        options
    }

    fn temporary(&self) -> PathBuf {
        self.root.join("tmp").join(&self.writer)
    }

    fn model(&self) -> PathBuf {
        self.root.join(HEXLOWER.encode(&self.format.fingerprint().0[..16]))
    }

    fn models(&self) -> io::Result<Vec<PathBuf>> {
        Ok(entries(&self.root)?.into_iter().filter(|path| hash(file_name(path)).is_some() && path.is_dir()).collect())
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        if self.medium == Medium::Shared {
            let _ = fs::remove_file(self.root.join("writers").join(&self.writer));
        }
    }
}

/// Full storage must still open and be swept: deleting its records may be what makes room.
fn unless_full(written: io::Result<()>) -> io::Result<()> {
    written.or_else(
        |error| if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) { Ok(()) } else { Err(error) },
    )
}

fn tenant(model: &Path, owner: Owner) -> PathBuf {
    model.join(format!("{:016x}", owner.0))
}

fn path(model: &Path, key: &Key) -> PathBuf {
    tenant(model, key.owner).join(format!("{}-{}.kv", key.name, key.parent.unwrap_or_default()))
}

fn hash(text: &str) -> Option<BlockHash> {
    HEXLOWER.decode(text.as_bytes()).ok()?.try_into().ok().map(BlockHash)
}

fn key(owner: Owner, file: &str) -> Option<Key> {
    let (name, parent) = file.strip_suffix(".kv")?.split_once('-')?;
    Some(Key::new(owner, Some(hash(parent)?).filter(|parent| *parent != BlockHash::default()), hash(name)?))
}

/// A model's records, from names and metadata alone. Other files are ignored, and so are files that vanish meanwhile.
fn list(model: &Path) -> io::Result<Vec<Found>> {
    let (mut found, now) = (Vec::new(), SystemTime::now());
    for tenant in entries(model)?.into_iter().filter(|path| path.is_dir()) {
        let Ok(owner) = u64::from_str_radix(file_name(&tenant), 16) else { continue };
        for path in entries(&tenant)? {
            let (Some(key), Ok(metadata)) = (key(Owner(owner), file_name(&path)), path.metadata()) else { continue };
            let ahead = metadata.modified()?.duration_since(now);
            let stamp_us = ahead.map_or_else(|behind| -(behind.duration().as_micros() as i64), |ahead| ahead.as_micros() as i64);
            found.extend(metadata.is_file().then(|| Found::new(key, metadata.len().max(1), stamp_us)));
        }
    }
    Ok(found)
}

/// Returns how many files are left.
fn remove_abandoned(directory: &Path) -> io::Result<u32> {
    let mut left = 0;
    for path in entries(directory)? {
        let age = path.metadata().and_then(|metadata| metadata.modified()).ok().and_then(|time| time.elapsed().ok());
        if age.is_some_and(|age| age > ABANDONED) && path.is_file() {
            remove(&path)?;
        } else {
            left += 1;
        }
    }
    Ok(left)
}

/// A directory that does not exist is empty.
fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        listing => listing?.map(|entry| Ok(entry?.path())).collect(),
    }
}

fn file_name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

fn remove(path: &Path) -> io::Result<()> {
    fs::remove_file(path).or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// KV reveals its prompt, so other users get no access.
fn make_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o770).create(path)
}
