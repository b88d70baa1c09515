//! A tier's files: one for each block or [run](runs), at `MODEL/TENANT/HASH-PARENT.kv` (`docs/protocol.md`).
//! A model whose records are packed has a second directory for those, and still reads the first. The pages of a draft head are
//! records of the same names in a directory of their own, which a block may lack.
//!
//! A record is written under a temporary name and then renamed, so concurrent writers need no lock. Records are not synced for
//! durability: one that a power cut has torn fails its checksums. A file's modification time is its last use, or the end of its retention.

mod runs;
mod shared;
mod weights;

use std::fs::{self, DirEntry, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind, Read, Write};
use std::ops::{Deref, DerefMut};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant, SystemTime};

use data_encoding::HEXLOWER;
use millrace_core::identity::Owner;
use millrace_core::ids::BlockHash;
use millrace_core::tier::record::{ALIGN, Format, VERSION};
use millrace_core::tier::shared::window_file;
use millrace_core::tier::{Cause, Deleted, Found, Key, Medium, Opened, Step, Sweep, Usage, Want};
use parking_lot::Mutex;
use rustix::fs::OFlags;

pub(super) use self::runs::Temporary;
use super::files::{
    create, entries, file_name, is_full, is_gone, listing, make_directory, name_once, remove, repair_mode, touch_now, unless_full,
};

/// A writer's mark, or a temporary file, on shared storage belongs to a dead process once it is this old.
const ABANDONED: Duration = Duration::from_secs(900);

/// How long one opening waits for a slot. The node serves meanwhile, and opens the tier again after an error.
const SLOT_WAIT_MAX: Duration = Duration::from_secs(60);
const SLOT_POLL: Duration = Duration::from_millis(200);

/// The file in a model's directory that says which evictions its records have seen.
const MARK: &str = "evicted";

/// Memory that is aligned for direct I/O.
pub(super) struct Buffer {
    memory: Vec<u8>,
    start: usize,
    len: usize,
}

impl Buffer {
    pub(super) fn new(bytes: usize) -> Self {
        let padded = bytes.next_multiple_of(ALIGN);
        let mut memory = vec![0; padded + ALIGN];
        let start = memory.as_ptr().addr().wrapping_neg() % ALIGN;
        memory.truncate(start + padded);
        Self { memory, start, len: bytes }
    }

    /// With what follows it up to a multiple of [`ALIGN`].
    fn padded(&self) -> &[u8] {
        &self.memory[self.start..][..self.len.next_multiple_of(ALIGN)]
    }

    /// Becomes a file's `len` bytes, for which it has room. Direct I/O must ask for whole blocks, also at the end.
    fn read_from(&mut self, file: &mut File, len: usize) -> io::Result<()> {
        let (room, mut filled) = (&mut self.memory[self.start..][..len.next_multiple_of(ALIGN)], 0);
        while filled < len {
            filled += match file.read(&mut room[filled..]) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Err(error) if error.kind() == ErrorKind::Interrupted => 0,
                read => read?,
            };
        }
        self.len = len;
        Ok(())
    }
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[self.start..][..self.len]
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.start..][..self.len]
    }
}

/// The directory of one tier, as one process sees it.
pub(super) struct Directory {
    medium: Medium,
    /// One, or one for each slot of a disk.
    roots: Vec<PathBuf>,
    /// The slot that it has locked, which it never changes.
    slot: OnceLock<usize>,
    has_slots: bool,
    /// Those that it reads, in the order in which it looks for a record. It writes the last.
    formats: Vec<Format>,
    head: Option<Format>,
    /// That of window records.
    windows: Option<Format>,
    /// See [`weights`].
    weight_format: Option<String>,
    /// Whether another weight format has the model's released directories.
    is_apart: AtomicBool,
    /// Names this process among the writers.
    writer: String,
    /// Whether the file system can bypass the page cache.
    direct: AtomicBool,
    lock: Mutex<Option<File>>,
}

impl Directory {
    pub(super) fn new(medium: Medium, path: &Path, format: Format) -> Self {
        let (root, writer) = (path.join(format!("{}-v{VERSION}", medium.as_str())), format!("{:016x}", rand::random::<u64>()));
        let (roots, slot) = (vec![root], OnceLock::new());
        let mut formats = vec![Format::new(*format.fingerprint(), format.layers(), format.page(0).len()), format];
        formats.dedup_by_key(|format| format.directory());
        Self {
            medium,
            roots,
            slot,
            has_slots: false,
            formats,
            head: None,
            windows: None,
            weight_format: None,
            is_apart: AtomicBool::new(false),
            writer,
            direct: AtomicBool::new(true),
            lock: Mutex::new(None),
        }
    }

    /// A disk that takes the first of `slots` directories that no other process has: `path` itself, then `path/slot-1` and so on.
    pub(super) fn with_slots(path: &Path, format: Format, slots: u16) -> Self {
        let mut disk = Self::new(Medium::Disk, path, format);
        let name = file_name(disk.root()).to_owned();
        disk.roots.extend((1..slots).map(|slot| path.join(format!("slot-{slot}")).join(&name)));
        disk.has_slots = true;
        disk
    }

    /// With the format of a draft head's records.
    pub(super) fn with_head(mut self, head: Option<Format>) -> Self {
        self.head = head;
        self
    }

    /// With window records, if the model has sliding windows.
    pub(super) fn with_windows(mut self, has_windows: bool) -> Self {
        self.windows = has_windows.then(|| self.format().of_windows());
        self
    }

    pub(super) const fn window_format(&self) -> Option<&Format> {
        self.windows.as_ref()
    }

    pub(super) const fn head(&self) -> Option<&Format> {
        self.head.as_ref()
    }

    fn root(&self) -> &Path {
        &self.roots[self.slot.get().copied().unwrap_or(0)]
    }

    /// That of the records which it writes.
    pub(super) fn format(&self) -> &Format {
        &self.formats[self.formats.len() - 1]
    }

    /// Room for any record.
    pub(super) fn read_buffer(&self) -> Buffer {
        Buffer::new(self.formats[0].bytes())
    }

    /// An error's message, with the place.
    pub(super) fn explain(&self, error: &io::Error) -> String {
        format!("{}: {error}", self.root().display())
    }

    /// Makes the directory and, for a disk, locks it. [`ErrorKind::WouldBlock`] if another process has it.
    pub(super) fn claim(&self) -> io::Result<()> {
        if !self.has_slots || self.slot.get().is_some() {
            return self.claim_root(self.root());
        }
        for (slot, root) in self.roots.iter().enumerate() {
            match self.claim_root(root) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                claimed => return claimed.map(|()| _ = self.slot.set(slot)),
            }
        }
        let reason = format!("other processes are using all {} of --kv-disk-slots; waiting for one to exit", self.roots.len());
        Err(io::Error::new(ErrorKind::WouldBlock, reason))
    }

    /// In a rollout the slot is that of a node that stops only once this one serves.
    fn claim_when_free(&self) -> io::Result<()> {
        let until = Instant::now() + SLOT_WAIT_MAX;
        loop {
            match self.claim() {
                Err(error) if self.has_slots && error.kind() == ErrorKind::WouldBlock && Instant::now() < until => {
                    std::thread::sleep(SLOT_POLL);
                }
                claimed => return claimed,
            }
        }
    }

    fn claim_root(&self, root: &Path) -> io::Result<()> {
        make_directory(&root.join("tmp"))?;
        let (mut lock, path) = (self.lock.lock(), root.join("lock"));
        let inode = fs::metadata(&path).map(|metadata| metadata.ino()).ok();
        if self.medium == Medium::Shared || lock.as_ref().is_some_and(|file| file.metadata().map(|m| m.ino()).ok() == inode) {
            return Ok(());
        }
        let file = create(File::options().append(true), &path)?;
        match file.try_lock() {
            Ok(()) => *lock = Some(file),
            Err(TryLockError::WouldBlock) => return Err(io::Error::new(ErrorKind::WouldBlock, "another process is using it")),
            Err(TryLockError::Error(error)) if self.roots.len() > 1 => {
                return Err(io::Error::other(format!("--kv-disk-slots needs a file system with locks: {error}")));
            }
            // Every read is verified, so a second process here would cost hits and space, but no answer would be wrong.
            Err(TryLockError::Error(error)) => {
                tracing::warn!(path = %path.display(), %error, "cannot lock --kv-disk; make sure that no other node uses it");
                *lock = Some(file);
            }
        }
        Ok(())
    }

    /// Checks that records can be written. A disk's records of other models and weight formats are deleted.
    pub(super) fn open(&self) -> io::Result<Opened> {
        self.claim_when_free()?;
        self.repair_modes();
        let trial = Buffer::new(ALIGN);
        self.direct.store(true, Relaxed);
        if unless_full(self.write_temporary(&trial, 0)).is_err() {
            self.direct.store(false, Relaxed);
            unless_full(self.write_temporary(&trial, 0))?;
        }
        remove(&self.temporary())?;
        self.choose_model_directories()?;
        let mut opened = Opened::default();
        // A mark that cannot be read only repeats evictions.
        opened.mark = fs::read_to_string(self.model().join(MARK)).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0);
        if self.medium == Medium::Shared {
            opened.id = self.id()?;
            return Ok(opened);
        }
        entries(&self.root().join("tmp"))?.iter().try_for_each(|path| remove(path).map(drop))?;
        self.models()?.iter().filter(|model| self.all_models().all(|own| own != **model)).try_for_each(fs::remove_dir_all)?;
        Ok(opened)
    }

    /// Notes that all evictions up to a log index have been carried out. Their deletions are synced first.
    /// Without space for the mark, a restart repeats them.
    pub(super) fn mark(&self, index: u64) -> io::Result<()> {
        unless_full(self.write_mark(index))
    }

    fn write_mark(&self, index: u64) -> io::Result<()> {
        let model = self.model();
        make_directory(&model)?;
        for own in self.all_models().chain([self.model_of(&self.written_run_formats().0)]) {
            entries(&own)?.iter().filter(|path| path.is_dir()).try_for_each(|tenant| File::open(tenant)?.sync_all())?;
        }
        let mut file = create(File::options().write(true).truncate(true), &self.temporary())?;
        writeln!(file, "{index}")?;
        fs::rename(self.temporary(), model.join(MARK))
    }

    /// The size of a block's record, if it has one.
    pub(super) fn stored_bytes(&self, key: &Key) -> Option<u64> {
        self.own_models().find_map(|model| path(&model, key).metadata().ok()).map(|metadata| metadata.len())
    }

    /// How much longer the record that a write would replace is retained.
    pub(super) fn retained_us(&self, key: &Key) -> u64 {
        let stamp = path(&self.model_of(self.format()), key).metadata().and_then(|metadata| metadata.modified());
        stamp.ok().and_then(|stamp| stamp.duration_since(SystemTime::now()).ok()).map_or(0, |left| left.as_micros() as u64)
    }

    /// Seals and stores a head's record, after the model's. One that shared storage has already stays.
    pub(super) fn write_head(&self, key: &Key, record: &mut Buffer, keep_us: u64) -> io::Result<()> {
        let Some(format) = &self.head else { return Ok(()) };
        if self.medium == Medium::Shared && path(&self.model_of(format), key).exists() {
            return Ok(());
        }
        format.seal(key, record);
        self.write(format, key, record, keep_us)
    }

    /// Whether the block has an intact record of the head, which is then in `record`. A damaged one is deleted.
    pub(super) fn read_head(&self, key: &Key, record: &mut Buffer) -> bool {
        let Some(format) = &self.head else { return false };
        let Ok(mut file) = self.options().read(true).open(path(&self.model_of(format), key)) else { return false };
        let is_intact = record.read_from(&mut file, format.bytes()).is_ok() && format.verify(key, record);
        if !is_intact {
            tracing::warn!(tier = self.medium.as_str(), block = %key.name, "deleting a damaged KV record of the draft head");
            let _ = self.remove_head(key);
        }
        is_intact
    }

    fn remove_head(&self, key: &Key) -> io::Result<()> {
        self.head.iter().try_for_each(|format| remove(&path(&self.model_of(format), key)).map(drop))
    }

    /// Stores a sealed record.
    pub(super) fn write(&self, format: &Format, key: &Key, record: &Buffer, keep_us: u64) -> io::Result<()> {
        let written = self.write_temporary(record, keep_us).and_then(|()| self.rename(&self.temporary(), format, key));
        written.inspect_err(|_| drop(fs::remove_file(self.temporary())))
    }

    fn rename(&self, from: &Path, format: &Format, key: &Key) -> io::Result<()> {
        let model = self.model_of(format);
        match fs::rename(from, path(&model, key)) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                make_directory(&tenant(&model, key.owner)).and_then(|()| fs::rename(from, path(&model, key)))
            }
            renamed => renamed,
        }
    }

    /// Reads a record into a [`Self::read_buffer`], and gives its format. `None` if the file has a length that no record has.
    pub(super) fn read(&self, key: &Key, record: &mut Buffer) -> io::Result<Option<&Format>> {
        for format in &self.formats {
            let mut file = match self.options().read(true).open(path(&self.model_of(format), key)) {
                Err(error) if is_gone(&error) => continue,
                opened => opened?,
            };
            let len = file.metadata()?.len();
            return format.allows(len).then(|| record.read_from(&mut file, len as usize).map(|()| format)).transpose();
        }
        Err(ErrorKind::NotFound.into())
    }

    /// Moves a record's stamp forward to this long from now.
    pub(super) fn touch(&self, key: &Key, keep_us: u64) -> io::Result<()> {
        let until = SystemTime::now() + Duration::from_micros(keep_us);
        self.with_head_model().try_for_each(|model| stamp(&path(&model, key), until))
    }

    pub(super) fn remove(&self, keys: &[Key]) -> io::Result<()> {
        self.with_head_model().try_for_each(|model| keys.iter().try_for_each(|key| remove(&path(&model, key)).map(drop)))
    }

    /// The most that the tier could add here. For shared storage, whose records are not known yet, that is the whole file system.
    pub(super) fn capacity_bytes(&self) -> Option<u64> {
        let system = rustix::fs::statvfs(self.root()).ok().filter(|system| system.f_blocks > 0)?;
        Some(system.f_frsize.saturating_mul(if self.medium == Medium::Disk { system.f_bavail } else { system.f_blocks }))
    }

    /// Trims shared storage, whichever model wrote there, and marks this process as one of its writers.
    pub(super) fn sweep(&self, mut sweep: Sweep) -> io::Result<Usage> {
        let writers = self.root().join("writers");
        let create = || create(File::options().write(true).truncate(true), &writers.join(&self.writer));
        unless_full(make_directory(&writers).and_then(|()| create()?.write_all(b"\n")))?;
        let (models, start, mut deleted) = (self.models()?, SystemTime::now(), Deleted::default());
        let mut usage = loop {
            match sweep.poll() {
                Step::List => list_for(&mut sweep, &models, start, &mut deleted)?,
                Step::Remove(model, key, cause) => {
                    let names = shared::remove_blocks(&models[model as usize], &key)?;
                    deleted.count(cause, names.len() as u64);
                    // The block may have records in another format too, or of draft heads, and a sweep evicts each name once.
                    if cause == Cause::Operator && models.len() > 1 {
                        let windows = names.iter().map(|name| window_file(&Key::new(key.owner, None, *name)));
                        for file in windows.chain([key]) {
                            models.iter().try_for_each(|model| remove(&path(model, &file)).map(drop))?;
                        }
                    }
                }
                Step::Stamp(model, key, stamp_us) => {
                    let distance = Duration::from_micros(stamp_us.unsigned_abs());
                    let time = if stamp_us < 0 { start.checked_sub(distance) } else { start.checked_add(distance) };
                    stamp(&path(&models[model as usize], &key), time.unwrap_or(start))?;
                }
                Step::Done(usage) => break usage,
                _ => {}
            }
        };
        usage.blocks = self.tidy(&models, usage.blocks)?;
        remove_abandoned(&self.root().join("tmp"))?;
        (usage.writers, usage.deleted) = (remove_abandoned(&writers)?, deleted);
        Ok(usage)
    }

    /// Gives the group write access to the directories that earlier releases made under the usual umask.
    fn repair_modes(&self) {
        let children = |path: &Path| entries(path).unwrap_or_default().into_iter().filter(|path| path.is_dir());
        let own = [self.root().to_owned()].into_iter().chain(children(self.root()));
        own.chain(self.models().unwrap_or_default().iter().flat_map(|model| children(model))).for_each(|path| repair_mode(&path));
    }

    /// The first process to mount the storage gives it its id.
    fn id(&self) -> io::Result<u64> {
        let staged = self.root().join("tmp").join(format!("id-{}", self.writer));
        let ids = name_once(&self.root().join("id"), &self.writer, &staged)?;
        let id = ids.iter().filter_map(|id| u64::from_str_radix(id, 16).ok()).min();
        id.ok_or_else(|| io::Error::other("the directory `id` holds no id"))
    }

    fn write_temporary(&self, record: &Buffer, keep_us: u64) -> io::Result<()> {
        let mut file = create(self.options().write(true).truncate(true), &self.temporary())?;
        file.write_all(record.padded())?;
        if record.len() < record.padded().len() {
            file.set_len(record.len() as u64)?;
        }
        if self.syncs() {
            file.sync_data()?;
        }
        if keep_us > 0 { file.set_modified(SystemTime::now() + Duration::from_micros(keep_us)) } else { Ok(()) }
    }

    /// A network file system reports a lack of space only when the data leaves the page cache.
    fn syncs(&self) -> bool {
        self.medium == Medium::Shared && !self.direct.load(Relaxed)
    }

    fn options(&self) -> OpenOptions {
        let mut options = File::options();
        options.custom_flags(if self.direct.load(Relaxed) { OFlags::DIRECT.bits() as i32 } else { 0 });
        options
    }

    fn temporary(&self) -> PathBuf {
        self.root().join("tmp").join(&self.writer)
    }

    /// The directory with the mark, which all releases share.
    fn model(&self) -> PathBuf {
        self.model_of(&self.formats[0])
    }

    fn model_of(&self, format: &Format) -> PathBuf {
        self.root().join(self.directory_name(format))
    }

    fn own_models(&self) -> impl Iterator<Item = PathBuf> {
        self.formats.iter().map(|format| self.model_of(format))
    }

    /// The head's comes first, so that its record never outlives the model's.
    fn with_head_model(&self) -> impl Iterator<Item = PathBuf> {
        self.head.iter().map(|format| self.model_of(format)).chain(self.own_models())
    }

    fn all_models(&self) -> impl Iterator<Item = PathBuf> {
        self.with_head_model().chain(self.windows.iter().map(|format| self.model_of(format)))
    }

    fn models(&self) -> io::Result<Vec<PathBuf>> {
        Ok(entries(self.root())?.into_iter().filter(|path| hash(file_name(path)).is_some() && path.is_dir()).collect())
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        if self.medium == Medium::Shared {
            let _ = fs::remove_file(self.root().join("writers").join(&self.writer));
        }
    }
}

/// Gives a sweep one listing of all models.
fn list_for(sweep: &mut Sweep, models: &[PathBuf], start: SystemTime, deleted: &mut Deleted) -> io::Result<()> {
    (0..).zip(models).try_for_each(|(number, model)| {
        each_record(model, |key, entry| {
            match sweep.listed(&key) {
                Want::Metadata => found(key, entry, start).iter().for_each(|found| sweep.found(number, found)),
                Want::Removal => deleted.count(Cause::Operator, shared::remove_blocks(model, &key)?.len() as u64),
                _ => {}
            }
            Ok(())
        })
    })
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

/// Visits a model's records as the listing comes to them. Other files are ignored.
fn each_record(model: &Path, mut visit: impl FnMut(Key, &DirEntry) -> io::Result<()>) -> io::Result<()> {
    for tenant in entries(model)?.into_iter().filter(|path| path.is_dir()) {
        let Ok(owner) = u64::from_str_radix(file_name(&tenant), 16) else { continue };
        for entry in listing(&tenant)? {
            let entry = entry?;
            let key = entry.file_name().to_str().and_then(|name| key(Owner(owner), name));
            if let Some(key) = key.filter(|_| entry.file_type().is_ok_and(|kind| !kind.is_dir())) {
                visit(key, &entry)?;
            }
        }
    }
    Ok(())
}

/// A listed record's size and stamp, unless it has vanished.
fn found(key: Key, entry: &DirEntry, now: SystemTime) -> Option<Found> {
    let metadata = entry.metadata().ok()?;
    Some(Found::new(key, metadata.len().max(1), stamp_us(metadata.modified().ok()?, now)))
}

fn stamp_us(modified: SystemTime, now: SystemTime) -> i64 {
    let micros = |duration: Duration| i64::try_from(duration.as_micros()).unwrap_or(i64::MAX);
    modified.duration_since(now).map_or_else(|behind| -micros(behind.duration()), micros)
}

/// Moves a file's stamp forward; never back, because another node may have retained it for longer.
fn stamp(path: &Path, stamp: SystemTime) -> io::Result<()> {
    let stamped = File::open(path).and_then(|file| {
        let old = file.metadata()?.modified()?;
        match if old < stamp { file.set_modified(stamp) } else { Ok(()) } {
            // Only its owner may choose a file's time, but whoever may write it can set the present.
            Err(error) if error.kind() == ErrorKind::PermissionDenied && old < SystemTime::now() => touch_now(&file),
            stamped => stamped,
        }
    });
    let harmless = |error: &io::Error| is_gone(error) || is_full(error) || error.kind() == ErrorKind::PermissionDenied;
    stamped.or_else(|error| if harmless(&error) { Ok(()) } else { Err(error) })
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
