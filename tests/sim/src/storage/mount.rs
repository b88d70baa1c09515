//! The file system that one process sees: the simulated [volumes](Volume) behind the driver's trait.
//!
//! Listings are as weak as POSIX allows. They go on while the directory changes, so they may show a new file and miss its parent.

use std::collections::BTreeMap;
use std::fs::TryLockError;
use std::io::{self, ErrorKind};
use std::ops::Bound::{Excluded, Unbounded};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, SystemTime};

use millrace_scheduler::tier::record::ALIGN;
use millrace_storage::{Access, Entry, File, FileKind, FileSystem, Listing, Metadata, MountNote, Space};
use millrace_types::ids::Time;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use super::volume::{Inode, Node, Operation, Outage, Volume};
use crate::event::Host;

/// The wall clock at the start of a world.
const EPOCH: Duration = Duration::from_secs(1 << 30);

/// All drives of a world.
#[derive(Clone, Default)]
pub struct Machine(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    now: Time,
    /// By their mount point.
    volumes: BTreeMap<String, Volume>,
    inodes: u64,
    /// The mount point that each host has noted for a directory.
    mount_notes: BTreeMap<(Host, PathBuf), PathBuf>,
}

impl Machine {
    /// Mounts an empty volume at a path of one component, in place of the one that was there.
    pub fn add_volume(&self, mount_point: &str) -> MappedMutexGuard<'_, Volume> {
        let mut state = self.0.lock();
        let volume = Volume::new(mount_point, state.volumes.len() as u64 + 1);
        state.volumes.insert(mount_point.to_owned(), volume);
        drop(state);
        self.volume(mount_point)
    }

    /// The volume that has `path`. No file operation can run until the result is dropped.
    pub fn volume(&self, path: &str) -> MappedMutexGuard<'_, Volume> {
        MutexGuard::map(self.0.lock(), |state| state.volumes.get_mut(mount_point(path)).expect("the path is on a volume"))
    }

    pub fn now(&self) -> Time {
        self.0.lock().now
    }

    pub fn set_time(&self, now: Time) {
        self.0.lock().now = now;
    }
}

/// What goes wrong with a process's operations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Trouble {
    #[default]
    None,
    /// Every operation fails.
    Failing,
    /// One operation fails, after so many others.
    FailsAfter(u64),
    /// The process dies after so many operations.
    DiesAfter(u64),
    /// No operation has any effect.
    Dead,
}

/// What a process has done since this was last taken.
#[derive(Default)]
pub struct Trace {
    pub operations: u64,
    /// The path of each file that it has opened.
    pub opened: Vec<String>,
    /// The bytes that it has appended, without padding.
    pub appended_bytes: u64,
    /// Whether it has read records of a file with a trailer.
    pub has_read_run: bool,
    /// The paths and [births](super::volume::Entry::born) of the files whose metadata it has asked for.
    pub seen: Vec<(String, u64)>,
    /// The paths and births of the files that it has deleted.
    pub removed: Vec<(String, u64)>,
}

#[derive(Default)]
struct Process {
    trouble: Trouble,
    trace: Trace,
    /// By how much its clock is ahead of the volumes'.
    clock_skew_s: i64,
}

/// One process's way to the volumes.
#[derive(Clone)]
pub struct Mount {
    machine: Machine,
    host: Host,
    process: Arc<Mutex<Process>>,
}

impl Mount {
    pub fn new(machine: &Machine, host: Host) -> Self {
        Self { machine: machine.clone(), host, process: Arc::default() }
    }

    pub fn trouble(&self) -> Trouble {
        self.process.lock().trouble
    }

    pub fn set_trouble(&self, trouble: Trouble) {
        self.process.lock().trouble = trouble;
    }

    pub fn set_clock_skew(&self, ahead_s: i64) {
        self.process.lock().clock_skew_s = ahead_s;
    }

    pub fn take_trace(&self) -> Trace {
        std::mem::take(&mut self.process.lock().trace)
    }

    /// Counts an operation, and fails it if the process is in trouble.
    fn begin_operation(&self) -> io::Result<()> {
        let mut process = self.process.lock();
        process.trace.operations += 1;
        let fails = matches!(process.trouble, Trouble::Failing | Trouble::FailsAfter(0) | Trouble::DiesAfter(0) | Trouble::Dead);
        process.trouble = match process.trouble {
            Trouble::FailsAfter(0) => Trouble::None,
            Trouble::FailsAfter(operations) => Trouble::FailsAfter(operations - 1),
            Trouble::DiesAfter(0) => Trouble::Dead,
            Trouble::DiesAfter(operations) => Trouble::DiesAfter(operations - 1),
            other => other,
        };
        if fails { Err(io_error()) } else { Ok(()) }
    }

    /// Begins an operation on a path, and returns its volume.
    fn enter(&self, path: &str) -> io::Result<MappedMutexGuard<'_, Volume>> {
        self.begin_operation()?;
        let now = self.machine.now();
        let volume = self.machine.volume(path);
        match volume.outage_at(now) {
            None => Ok(volume),
            Some(Outage::Failing) => Err(io_error()),
            Some(Outage::Replaced) => Err(ErrorKind::NotADirectory.into()),
            Some(Outage::Unmounted) => Err(ErrorKind::NotFound.into()),
        }
    }

    fn is_unmounted(&self, path: &str) -> bool {
        let now = self.machine.now();
        self.machine.volume(path).outage_at(now) == Some(Outage::Unmounted)
    }

    fn new_inode(&self) -> Arc<Mutex<Inode>> {
        let mut state = self.machine.0.lock();
        state.inodes += 1;
        Arc::new(Mutex::new(Inode { number: state.inodes, modified: state.now, ..Inode::default() }))
    }

    fn next_entry(&self, directory: &str, last: &mut Option<String>) -> io::Result<Option<Entry>> {
        let volume = self.enter(directory)?;
        let after = (last.as_deref().map_or(Unbounded, Excluded), Unbounded);
        let Some((name, entry)) = volume.directories.get(directory).and_then(|entries| entries.range::<str, _>(after).next())
        else {
            return Ok(None);
        };
        *last = Some(name.clone());
        let kind = match entry.node {
            Node::File(_) => FileKind::File,
            Node::Directory => FileKind::Directory,
            Node::Symlink(_) => FileKind::Symlink,
        };
        Ok(Some(Entry { name: name.into(), kind }))
    }
}

impl FileSystem for Mount {
    fn open(&self, path: &Path, access: Access, is_direct: bool) -> io::Result<Box<dyn File>> {
        let path = text(path);
        let now = self.machine.now();
        let fresh = matches!(access, Access::Create | Access::Truncate).then(|| self.new_inode());
        let mut volume = self.enter(path)?;
        if is_direct && !volume.has_direct_io {
            return Err(ErrorKind::InvalidInput.into());
        }
        let inode = match (volume.resolve(path).map(|entry| entry.node.clone()), fresh) {
            (Ok(Node::File(inode)), _) => Some(inode),
            (Ok(_), _) => None,
            (Err(_), Some(fresh)) => {
                volume.set_unsynced(now, path, Some(Node::File(fresh.clone())))?;
                Some(fresh)
            }
            (Err(error), None) => return Err(error),
        };
        if let Some(inode) = &inode
            && access == Access::Truncate
        {
            inode.lock().change(self.host, now, now.after(volume.writeback_us)).clear();
        }
        self.process.lock().trace.opened.push(path.to_owned());
        let holds_lock = AtomicBool::new(false);
        Ok(Box::new(OpenFile { mount: self.clone(), path: path.to_owned(), inode, is_direct, position: 0, holds_lock }))
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        let path = text(path);
        if path == "/" || path == mount_point(path) && self.is_unmounted(path) {
            return Ok(directory_metadata(0));
        }
        let volume = self.enter(path)?;
        if volume.directories.contains_key(path) {
            return Ok(directory_metadata(volume.device));
        }
        let entry = volume.resolve(path)?;
        let Node::File(inode) = &entry.node else { unreachable!("links lead to files") };
        self.process.lock().trace.seen.push((path.to_owned(), entry.born));
        Ok(file_metadata(&inode.lock(), volume.device))
    }

    fn list(&self, directory: &Path) -> io::Result<Listing> {
        let directory = text(directory).to_owned();
        if !self.enter(&directory)?.directories.contains_key(&directory) {
            return Err(ErrorKind::NotFound.into());
        }
        let mount = self.clone();
        let mut last = None;
        Ok(Box::new(std::iter::from_fn(move || mount.next_entry(&directory, &mut last).transpose())))
    }

    fn make_directory(&self, path: &Path) -> io::Result<()> {
        let path = text(path);
        if self.is_unmounted(path) {
            self.machine.volume(path).refused_directories += 1;
            return Err(ErrorKind::PermissionDenied.into());
        }
        self.enter(path)?.make_directory(path)
    }

    fn repair_mode(&self, _: &Path) {}

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let from = text(from);
        let now = self.machine.now();
        let mut volume = self.enter(from)?;
        match volume.entry(from)?.node.clone() {
            Node::Directory => {
                volume.require(Operation::RenameDirectory)?;
                volume.move_directory(from, Some(text(to)))
            }
            node => {
                volume.require(Operation::RenameFile)?;
                volume.set_unsynced(now, text(to), Some(node))?;
                volume.set(from, None).map(drop)
            }
        }
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let path = text(path);
        let now = self.machine.now();
        let mut volume = self.enter(path)?;
        let entry = volume.entry(path)?;
        volume.require(Operation::Delete)?;
        if matches!(entry.node, Node::Directory) {
            return Err(ErrorKind::IsADirectory.into());
        }
        self.process.lock().trace.removed.push((path.to_owned(), entry.born));
        volume.set_unsynced(now, path, None)
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        self.enter(text(path))?.move_directory(text(path), None)
    }

    fn symlink(&self, target: &str, link: &Path) -> io::Result<()> {
        let now = self.machine.now();
        let mut volume = self.enter(text(link))?;
        volume.require(Operation::Symlink)?;
        volume.set_unsynced(now, text(link), Some(Node::Symlink(target.to_owned())))
    }

    fn space(&self, path: &Path) -> Option<Space> {
        let volume = self.enter(text(path)).ok()?;
        let total_bytes = volume.capacity_bytes?;
        Some(Space { total_bytes, available_bytes: total_bytes.saturating_sub(volume.used_bytes()) })
    }

    fn mount_point(&self, path: &Path) -> io::Result<Option<PathBuf>> {
        let path = text(path);
        Ok((!self.is_unmounted(path)).then(|| mount_point(path).into()))
    }

    fn noted_mount_point(&self, path: &Path) -> Option<MountNote> {
        let mount_point = self.machine.0.lock().mount_notes.get(&(self.host, path.to_owned()))?.clone();
        Some(MountNote { mount_point, file: "/note".into() })
    }

    fn note_mount_point(&self, path: &Path, mount_point: &Path) {
        self.machine.0.lock().mount_notes.insert((self.host, path.to_owned()), mount_point.to_owned());
    }

    fn now(&self) -> SystemTime {
        let skew_s = self.process.lock().clock_skew_s;
        let skew = Duration::from_secs(skew_s.unsigned_abs());
        let now = wall_clock(self.machine.now());
        if skew_s < 0 { now - skew } else { now + skew }
    }

    fn sleep(&self, _: Duration) {
        unreachable!("no simulated node waits for a slot");
    }

    fn run_parallel(&self, parts: usize, work: &(dyn Fn(usize) + Sync)) -> io::Result<()> {
        for part in (0..parts).rev() {
            work(part);
        }
        Ok(())
    }
}

struct OpenFile {
    mount: Mount,
    path: String,
    /// `None` for a directory.
    inode: Option<Arc<Mutex<Inode>>>,
    is_direct: bool,
    position: u64,
    holds_lock: AtomicBool,
}

impl OpenFile {
    /// Begins an operation, and returns the file's volume.
    fn enter(&self) -> io::Result<MappedMutexGuard<'_, Volume>> {
        self.mount.enter(&self.path).map_err(|_| io_error())
    }

    fn readable(&self) -> io::Result<MutexGuard<'_, Inode>> {
        let inode = self.inode.as_ref().ok_or(ErrorKind::IsADirectory)?.lock();
        if inode.is_unreadable { Err(io_error()) } else { Ok(inode) }
    }

    fn check_alignment(&self, bytes: &[u8], offset: u64) {
        let is_aligned = [bytes.as_ptr().addr(), bytes.len(), offset as usize].iter().all(|number| number.is_multiple_of(ALIGN));
        assert!(is_aligned || !self.is_direct, "direct I/O of {} is not aligned", self.path);
    }
}

impl File for OpenFile {
    fn metadata(&self) -> io::Result<Metadata> {
        let device = self.enter()?.device;
        Ok(self.inode.as_ref().map_or(directory_metadata(device), |inode| file_metadata(&inode.lock(), device)))
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.check_alignment(buffer, offset);
        drop(self.enter()?);
        let inode = self.readable()?;
        let rest = inode.bytes.get(offset as usize..).unwrap_or_default();
        let read = rest.len().min(buffer.len());
        buffer[..read].copy_from_slice(&rest[..read]);
        self.mount.process.lock().trace.has_read_run |= inode.bytes.len() % 2 == 1;
        Ok(read)
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.write_at(bytes, self.position)?;
        self.position += bytes.len() as u64;
        self.mount.process.lock().trace.appended_bytes += bytes.len() as u64;
        Ok(())
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.check_alignment(bytes, offset);
        let now = self.mount.machine.now();
        let mut volume = self.enter()?;
        let offset = offset as usize;
        if let Some(capacity) = volume.capacity_bytes {
            // Trailing zeros take no space, or one page of padding would outweigh many simulated records.
            let end = offset + bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
            let growth = end.saturating_sub(self.readable()?.bytes.len());
            if growth > 0 && volume.used_bytes() + growth as u64 > capacity {
                return Err(ErrorKind::StorageFull.into());
            }
        }
        let mut inode = self.readable()?;
        let contents = inode.change(self.mount.host, now, now.after(volume.writeback_us));
        contents.resize(contents.len().max(offset + bytes.len()), 0);
        contents[offset..][..bytes.len()].copy_from_slice(bytes);
        volume.written_bytes += bytes.len() as u64;
        Ok(())
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        let now = self.mount.machine.now();
        let volume = self.enter()?;
        volume.require(Operation::Truncate)?;
        let writeback_us = volume.writeback_us;
        drop(volume);
        self.readable()?.change(self.mount.host, now, now.after(writeback_us)).resize(bytes as usize, 0);
        let trace = &mut self.mount.process.lock().trace;
        trace.appended_bytes = trace.appended_bytes.saturating_sub(self.position.saturating_sub(bytes));
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        drop(self.enter()?);
        self.readable()?.unsynced = None;
        Ok(())
    }

    fn sync_all(&self) -> io::Result<()> {
        if self.inode.is_some() {
            return self.sync_data();
        }
        let mut volume = self.enter()?;
        volume.require(Operation::SyncDirectory)?;
        volume.sync_directory(&self.path);
        Ok(())
    }

    fn set_modified(&self, time: SystemTime) -> io::Result<()> {
        self.enter()?.require(Operation::SetTimes)?;
        self.readable()?.modified = Time(time.duration_since(wall_clock(Time(0))).unwrap_or_default().as_micros() as u64);
        Ok(())
    }

    fn touch(&self) -> io::Result<()> {
        self.set_modified(wall_clock(self.mount.machine.now()))
    }

    fn try_lock(&self) -> Result<(), TryLockError> {
        drop(self.enter().map_err(TryLockError::Error)?);
        if std::mem::replace(&mut self.readable().map_err(TryLockError::Error)?.is_locked, true) {
            return Err(TryLockError::WouldBlock);
        }
        self.holds_lock.store(true, Relaxed);
        Ok(())
    }
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        if let Some(inode) = &self.inode
            && self.holds_lock.load(Relaxed)
        {
            inode.lock().is_locked = false;
        }
    }
}

fn text(path: &Path) -> &str {
    path.to_str().expect("simulated paths are text")
}

/// The first component of a path.
fn mount_point(path: &str) -> &str {
    path[1..].find('/').map_or(path, |end| &path[..=end])
}

fn wall_clock(time: Time) -> SystemTime {
    SystemTime::UNIX_EPOCH + EPOCH + Duration::from_micros(time.0)
}

fn io_error() -> io::Error {
    io::Error::other("I/O error")
}

fn directory_metadata(device: u64) -> Metadata {
    Metadata { kind: FileKind::Directory, bytes: 0, modified: wall_clock(Time(0)), device, inode: 0 }
}

fn file_metadata(inode: &Inode, device: u64) -> Metadata {
    Metadata {
        kind: FileKind::File,
        bytes: inode.bytes.len() as u64,
        modified: wall_clock(inode.modified),
        device,
        inode: inode.number,
    }
}
