//! The exclusive lock of a state directory, which also holds between machines.
//!
//! `flock` is missing on some network file systems, and local to each machine on others. So a process also writes a record into `owners/`,
//! and then reads the other records. Of two processes that start at once, at least one sees the other and gives up. A record is removed
//! only when its process is known to have ended.

use std::fs::{self, File, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::exit::Exit;
use crate::host::{Host, line_of};

const LOCK: &str = "lock";
const OWNERS: &str = "owners";
/// How often an owner changes its record, which shows other machines that it runs.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a record is watched for a heartbeat.
const SILENCE_MAX: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The statfs(2) types that only one kernel mounts at a time: ext4, XFS, Btrfs, ZFS, F2FS, tmpfs and overlayfs.
const LOCAL_FILE_SYSTEMS: [u32; 7] = [0xef53, 0x5846_5342, 0x9123_683e, 0x2fc1_2fc1, 0xf2f5_2010, 0x0102_1994, 0x794c_7630];

/// Released when dropped.
#[derive(Debug)]
pub struct DirLock {
    record: PathBuf,
    /// `None` on a file system without `flock`.
    flock: Option<File>,
    /// Dropping it ends the heartbeat.
    _heartbeat: mpsc::Sender<()>,
}

/// The process that holds a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    pub host: String,
    /// It runs on this kernel and in this network namespace.
    pub is_here: bool,
    /// Otherwise it has left a record, and may have ended since.
    pub is_running: bool,
}

/// The first line of a record. The second counts heartbeats.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Owner {
    host: Host,
    boot_id: String,
    network_namespace: PathBuf,
    pid_namespace: PathBuf,
    pid: u32,
    /// Tells the process from a later one with the same id.
    start_ticks: Option<u64>,
    /// Tells the record from a copy of it, as in a backup of a running server.
    inode: Option<u64>,
}

enum Flock {
    Taken(File),
    Held,
    Unsupported,
}

impl DirLock {
    /// Fails with [`Exit::Conflict`] if another process holds `dir`. May block for [`SILENCE_MAX`].
    pub fn take(dir: &Path) -> Result<Self> {
        let path = dir.join(LOCK);
        let file = File::options().create(true).truncate(false).write(true).open(&path);
        let flock = match file.and_then(try_flock).with_context(|| path.display().to_string())? {
            Flock::Taken(file) => Some(file),
            Flock::Unsupported => None,
            Flock::Held => return Err(holder(dir).unwrap_or_else(Holder::unnamed).conflict(dir)),
        };
        let record = dir.join(OWNERS).join(format!("{:016x}", rand::random::<u64>()));
        let heartbeat = start_heartbeat(&record).with_context(|| record.display().to_string())?;
        let lock = Self { record, flock, _heartbeat: heartbeat };
        match remove_ended(dir, Some(&lock.record), lock.has_flock()) {
            Some(holder) => Err(holder.conflict(dir)),
            None => Ok(lock),
        }
    }

    pub(crate) const fn has_flock(&self) -> bool {
        self.flock.is_some()
    }
}

impl Drop for DirLock {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.record);
    }
}

impl Holder {
    /// A process of a release before 0.5.0, which writes no record.
    fn unnamed() -> Self {
        Self { host: Host::this().name, is_here: true, is_running: true }
    }

    pub fn conflict(&self, dir: &Path) -> anyhow::Error {
        let dir = dir.display();
        let host = &self.host;
        if !self.is_running {
            let message = format!("{dir} is locked by the host {host}, which does not show that it still runs");
            return Exit::Conflict.hinted(
                message,
                format!("if it has stopped there, run `millctl state unlock {}`", millrace_files::escape::shell(&dir)),
            );
        }
        let place = if self.is_here { String::new() } else { format!(", on the host {host}") };
        Exit::Conflict.hinted(format!("a cluster runs in {dir} already{place}"), "stop it, or give another --dir")
    }
}

/// Whether a process has ever locked `dir`.
pub(crate) fn was_locked(dir: &Path) -> bool {
    dir.join(LOCK).is_file()
}

/// The holder of `dir`, as far as that is known without waiting.
pub fn holder(dir: &Path) -> Option<Holder> {
    let is_held = matches!(test_flock(dir), Some(Flock::Held));
    let this = Owner::this();
    for record in records(dir) {
        let owner = Owner::read(&record);
        let is_alive = owner.is_alive(&this);
        if is_alive != Some(false) {
            return Some(owner.as_holder(&this, is_held || is_alive == Some(true)));
        }
    }
    is_held.then(Holder::unnamed)
}

/// The holder of `dir`, after waiting for its heartbeat if nothing else shows that it runs.
pub(crate) fn confirmed_holder(dir: &Path) -> Option<Holder> {
    let holder = holder(dir)?;
    if holder.is_running {
        return Some(holder);
    }
    let has_flock = matches!(test_flock(dir), Some(Flock::Taken(_)));
    remove_ended(dir, None, has_flock)
}

/// Removes the records of silent owners, which the user knows to have ended.
pub fn unlock(dir: &Path) -> Result<()> {
    let before = records(dir);
    if let Some(holder) = confirmed_holder(dir).filter(|holder| holder.is_running) {
        return Err(Exit::Conflict.error(format!("the server in {} still runs, on the host {}", dir.display(), holder.host)));
    }
    for record in before.iter().filter(|record| record.exists()) {
        fs::remove_file(record).with_context(|| record.display().to_string())?;
    }
    Ok(())
}

fn try_flock(file: File) -> std::io::Result<Flock> {
    let lacks_locks = |error: &std::io::Error| {
        error.kind() == ErrorKind::Unsupported || error.raw_os_error() == Some(rustix::io::Errno::NOLCK.raw_os_error())
    };
    match file.try_lock() {
        Ok(()) => Ok(Flock::Taken(file)),
        Err(TryLockError::WouldBlock) => Ok(Flock::Held),
        Err(TryLockError::Error(error)) if lacks_locks(&error) => Ok(Flock::Unsupported),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

fn test_flock(dir: &Path) -> Option<Flock> {
    File::options().write(true).open(dir.join(LOCK)).and_then(try_flock).ok()
}

fn records(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir.join(OWNERS)).into_iter().flatten().flatten();
    // NFS renames an open file to `.nfsNUMBER` when it is removed.
    entries.filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b".")).map(|entry| entry.path()).collect()
}

/// Writes this process's record, and changes it until the result is dropped.
fn start_heartbeat(record: &Path) -> Result<mpsc::Sender<()>> {
    fs::create_dir_all(record.parent().context("a record is in a directory")?)?;
    let file = File::create_new(record)?;
    let owner = Owner { inode: Some(file.metadata()?.ino()), ..Owner::this() };
    let line = serde_json::to_string(&owner)? + "\n";
    file.write_all_at(line.as_bytes(), 0)?;
    drop(file);
    let record = record.to_owned();
    let (sender, stop) = mpsc::channel();
    std::thread::Builder::new().name("heartbeat".into()).spawn(move || {
        let mut beats = 0u64;
        while stop.recv_timeout(HEARTBEAT_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            beats += 1;
            // NFS shows a write to other machines when the file is closed.
            let file = File::options().write(true).open(&record);
            let _ = file.and_then(|file| file.write_all_at(beats.to_string().as_bytes(), line.len() as u64));
        }
    })?;
    Ok(sender)
}

/// Removes the records of processes that have ended, and returns the first other one. `has_flock` says that `flock` found no holder.
fn remove_ended(dir: &Path, own: Option<&Path>, has_flock: bool) -> Option<Holder> {
    let this = Owner::this();
    for record in records(dir) {
        if Some(record.as_path()) == own {
            continue;
        }
        let is_alive = Owner::read(&record).is_alive(&this);
        let is_running = is_alive.unwrap_or_else(|| has_heartbeat(&record));
        let owner = Owner::read(&record);
        if is_running {
            return Some(owner.as_holder(&this, true));
        }
        // Silence alone proves nothing: the other machine may be suspended, or cut off from the file server.
        let is_same_boot = owner.boot_id == this.boot_id;
        let flock_is_shared = has_flock && (is_same_boot || is_local_file_system(dir));
        let has_rebooted = !is_same_boot && owner.host == this.host;
        let has_ended = is_alive == Some(false) || flock_is_shared || has_rebooted || !record.exists();
        if !has_ended {
            return Some(owner.as_holder(&this, false));
        }
        let _ = fs::remove_file(&record);
    }
    None
}

fn has_heartbeat(record: &Path) -> bool {
    let Ok(first) = fs::read(record) else { return false };
    let until = Instant::now() + SILENCE_MAX;
    while Instant::now() < until {
        std::thread::sleep(POLL_INTERVAL);
        match fs::read(record) {
            Ok(now) if now == first => {}
            Ok(_) => return true,
            Err(_) => return false,
        }
    }
    false
}

fn is_local_file_system(dir: &Path) -> bool {
    rustix::fs::statfs(dir).is_ok_and(|stats| LOCAL_FILE_SYSTEMS.contains(&(stats.f_type as u32)))
}

impl Owner {
    fn this() -> Self {
        let pid = std::process::id();
        Self {
            host: Host::this(),
            boot_id: line_of("/proc/sys/kernel/random/boot_id"),
            network_namespace: fs::read_link("/proc/self/ns/net").unwrap_or_default(),
            pid_namespace: fs::read_link("/proc/self/ns/pid").unwrap_or_default(),
            pid,
            // `/proc` may be that of another PID namespace.
            start_ticks: start_ticks(&pid.to_string()).filter(|ticks| start_ticks("self") == Some(*ticks)),
            inode: None,
        }
    }

    /// A record that cannot be read is that of an unknown host.
    fn read(record: &Path) -> Self {
        let text = fs::read_to_string(record).unwrap_or_default();
        let mut owner: Self = serde_json::from_str(text.lines().next().unwrap_or_default()).unwrap_or_default();
        if owner.inode.is_some_and(|inode| record.metadata().is_ok_and(|metadata| metadata.ino() != inode)) {
            owner.start_ticks = None;
        }
        owner
    }

    /// `None` if `this` process cannot see the owner's processes.
    fn is_alive(&self, this: &Self) -> Option<bool> {
        if self.boot_id != this.boot_id || self.pid_namespace != this.pid_namespace || this.start_ticks.is_none() {
            return None;
        }
        Some(start_ticks(&self.pid.to_string()) == Some(self.start_ticks?))
    }

    fn as_holder(&self, this: &Self, is_running: bool) -> Holder {
        let is_here = self.boot_id == this.boot_id && self.network_namespace == this.network_namespace;
        Holder { host: self.host.name.clone(), is_here, is_running }
    }
}

/// When a living process started: field 22 in proc_pid_stat(5).
fn start_ticks(pid: &str) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let mut fields = stat.rsplit_once(") ")?.1.split(' ');
    if fields.next()? == "Z" {
        return None;
    }
    fields.nth(18)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leave_record(dir: &Path, owner: &Owner) -> PathBuf {
        let record = dir.join(OWNERS).join("left");
        fs::create_dir_all(dir.join(OWNERS)).unwrap();
        fs::write(&record, serde_json::to_string(owner).unwrap() + "\n").unwrap();
        record
    }

    fn of_another_machine() -> Owner {
        Owner { host: Host { name: "other".into(), machine_id: "1".into() }, boot_id: "2".into(), ..Owner::this() }
    }

    #[test]
    fn a_record_excludes_others_without_flock_until_its_process_has_ended() {
        let dir = tempfile::tempdir().unwrap();
        leave_record(dir.path(), &Owner::this());
        assert_eq!(Exit::of(&DirLock::take(dir.path()).unwrap_err()), Exit::Conflict);
        assert_eq!(Exit::of(&unlock(dir.path()).unwrap_err()), Exit::Conflict);
        leave_record(dir.path(), &Owner { start_ticks: Some(u64::MAX), ..Owner::this() });
        assert_eq!(holder(dir.path()), None);
        let lock = DirLock::take(dir.path()).unwrap();
        assert_eq!(records(dir.path()), std::slice::from_ref(&lock.record));
    }

    #[test]
    fn the_heartbeat_of_another_machine_excludes_this_one() {
        let dir = tempfile::tempdir().unwrap();
        let record = leave_record(dir.path(), &of_another_machine());
        let mut file = File::options().append(true).open(record).unwrap();
        let error = std::thread::scope(|scope| {
            let taking = scope.spawn(|| DirLock::take(dir.path()));
            while !taking.is_finished() {
                std::io::Write::write_all(&mut file, b"1").unwrap();
                std::thread::sleep(POLL_INTERVAL);
            }
            taking.join().unwrap().unwrap_err()
        });
        assert!(error.to_string().contains("on the host other"), "{error}");
    }

    #[test]
    fn a_silent_machine_keeps_a_directory_whose_locks_prove_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let record = leave_record(dir.path(), &of_another_machine());
        let silent = Holder { host: "other".into(), is_here: false, is_running: false };
        assert_eq!(remove_ended(dir.path(), None, false), Some(silent));
        assert!(record.exists());
    }

    #[test]
    fn a_record_from_before_a_reboot_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let record = leave_record(dir.path(), &Owner { boot_id: "earlier".into(), ..Owner::this() });
        assert_eq!(remove_ended(dir.path(), None, false), None);
        assert!(!record.exists());
    }
}
