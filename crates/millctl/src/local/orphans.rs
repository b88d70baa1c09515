//! What a killed `serve`, `local up` or `join` leaves behind: processes that are still stopping, and a temporary directory.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use millrace_telemetry::tell;

use super::stop_time;
use crate::dir_lock::DirLock;
use crate::exit::Exit;
use crate::running;

/// Time that the processes of a killed start have to end, beyond what a node's stop may take.
const EXTRA_WAIT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const TEMPORARY_PREFIX: &str = "millrace-";
/// The file that marks a directory as temporary. Its name cannot, since `--dir` may give any.
const TEMPORARY_MARK: &str = ".temporary";

/// A process that a launcher started with certificates from `dir`, which is canonical.
pub fn find(dir: &Path) -> Option<u32> {
    let certs = dir.join("certs");
    let is_started_there = |pid: &u32| {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let words = || line.split(|byte| *byte == 0);
        let mut paths = words().filter_map(|word| word.strip_prefix(b"--certs=")).map(|path| Path::new(OsStr::from_bytes(path)));
        words().any(|word| word == b"--exit-with-parent") && paths.any(|path| path.starts_with(&certs))
    };
    fs::read_dir("/proc").ok()?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok()).find(is_started_there)
}

/// Waits until `find` finds no process. They are about to end, since their pipe has broken, and two sets must not share a directory.
pub async fn wait(dir: &Path, find: impl Fn() -> Option<u32>) -> Result<()> {
    let Some(pid) = find() else { return Ok(()) };
    tell(&format!("waiting for process {pid} of an earlier start in {} to stop", dir.display()));
    let began = Instant::now();
    let mut wait_max = Duration::ZERO;
    while let Some(pid) = find() {
        // The process may have ended since it was found.
        wait_max = wait_max.max(stop_time::of_process(pid) + EXTRA_WAIT);
        if began.elapsed() > wait_max {
            return Err(Exit::Conflict.error(format!("process {pid} of an earlier start in {} is still running", dir.display())));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// A new name for a temporary directory in `parent`.
pub(crate) fn temporary_dir(parent: &Path) -> PathBuf {
    parent.join(format!("{TEMPORARY_PREFIX}{:016x}", rand::random::<u64>()))
}

/// Says whether a later start may remove `dir`. The caller holds its lock.
pub fn mark(dir: &Path, is_temporary: bool) -> Result<()> {
    let path = dir.join(TEMPORARY_MARK);
    let marked = match (is_temporary, path.exists()) {
        (true, _) => fs::write(&path, ""),
        (false, true) => fs::remove_file(&path),
        (false, false) => Ok(()),
    };
    marked.with_context(|| path.display().to_string())
}

pub fn is_temporary(dir: &Path) -> bool {
    dir.join(TEMPORARY_MARK).exists()
}

/// Removes this user's temporary directories in `parent` whose launcher is gone, once their processes have ended.
pub async fn sweep(parent: &Path) {
    // `DirEntry::metadata` follows no link.
    let is_own = |entry: &fs::DirEntry| {
        entry.file_name().as_bytes().starts_with(TEMPORARY_PREFIX.as_bytes())
            && entry.metadata().is_ok_and(|data| data.is_dir() && data.uid() == rustix::process::geteuid().as_raw())
    };
    let own = fs::read_dir(parent).into_iter().flatten().flatten().filter(is_own);
    let own: Vec<PathBuf> = own.filter_map(|entry| entry.path().canonicalize().ok()).collect();
    for dir in own {
        if is_temporary(&dir)
            && !running::runs(&dir)
            && wait(&dir, || find(&dir)).await.is_ok()
            && let Ok(lock) = DirLock::take(&dir)
            // A start with `--dir` may have taken it meanwhile.
            && is_temporary(&dir)
            && let Err(error) = remove(&dir, lock)
        {
            tell(&format!("note: cannot remove {}, which a killed start left: {error}", dir.display()));
        }
    }
}

fn remove(dir: &Path, lock: DirLock) -> std::io::Result<()> {
    let removed = set_aside(dir)?;
    drop(lock);
    fs::remove_dir_all(removed)
}

/// Renames a temporary directory for its removal. Another start's sweep would otherwise create the lock file again while it is being emptied.
pub(super) fn set_aside(dir: &Path) -> std::io::Result<PathBuf> {
    let removed = dir.with_file_name(format!("removed-{TEMPORARY_PREFIX}{:016x}", rand::random::<u64>()));
    fs::rename(dir, &removed)?;
    Ok(removed)
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use futures_util::FutureExt;

    use super::*;

    fn left_in(parent: &Path) -> PathBuf {
        let dir = temporary_dir(parent);
        fs::create_dir(&dir).unwrap();
        mark(&dir, true).unwrap();
        dir.canonicalize().unwrap()
    }

    #[tokio::test]
    async fn a_sweep_removes_only_temporary_directories_that_nobody_uses() {
        let (scratch, elsewhere) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let [killed, running, adopted] = [(); 3].map(|()| left_in(scratch.path()));
        let linked = left_in(elsewhere.path());
        std::os::unix::fs::symlink(&linked, temporary_dir(scratch.path())).unwrap();
        let _lock = DirLock::take(&running).unwrap();
        mark(&adopted, false).unwrap();
        sweep(scratch.path()).await;
        assert_eq!([killed, running, adopted, linked].map(|dir| dir.exists()), [false, true, true, true]);
        assert_eq!(fs::read_dir(scratch.path()).unwrap().count(), 3, "nothing is left under another name");
    }

    #[tokio::test]
    async fn a_directory_stays_until_its_last_process_has_ended() {
        let scratch = tempfile::tempdir().unwrap();
        let (dir, mut command) = (left_in(scratch.path()), Command::new("sh"));
        command.args(["-c", "echo; read _", "node", &format!("--certs={}/certs/decode-1", dir.display()), "--exit-with-parent"]);
        let mut node = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        std::io::Read::read_exact(node.stdout.as_mut().unwrap(), &mut [0]).unwrap();
        assert_eq!((find(&dir), find(scratch.path())), (Some(node.id()), None));
        let mut sweeping = Box::pin(sweep(scratch.path()));
        assert!((&mut sweeping).now_or_never().is_none() && dir.exists());
        // This closes its standard input first.
        node.wait().unwrap();
        sweeping.await;
        assert!(!dir.exists());
    }
}
