//! Which local clusters run. Which cluster a command is about is [`super::context`]'s.
//!
//! Each running `local up` keeps one file in the user's state folder that names its folder; whether it still runs is told by the lock
//! that it holds in that folder, which the system lets go of whatever ends it. A second cluster does not hide the first for good.

use std::fs;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result};

use super::dir_lock;

/// Notes looked at; more than this many clusters at a time are not expected.
const NOTES_MAX: usize = 1024;

/// The note that a cluster runs; removed when dropped.
#[derive(Debug)]
pub struct Note(PathBuf);

impl Drop for Note {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// Where notes are kept: in the user's state folder, or in the temporary one if that cannot be written, as on OpenShift.
fn note_dirs() -> impl Iterator<Item = PathBuf> {
    let user = rustix::process::geteuid().as_raw();
    let temporary = std::env::temp_dir().join(format!("millrace-clusters-{user}"));
    // Anybody can make a folder of that name first, and could then send this user's commands and keys to another server.
    let is_foreign =
        temporary.symlink_metadata().is_ok_and(|data| !data.is_dir() || data.uid() != user || data.mode() & 0o022 != 0);
    own_dir("clusters").into_iter().chain((!is_foreign).then_some(temporary))
}

/// Notes that the cluster in `dir` runs, in the first place that can be written.
pub fn announce(dir: &Path) -> Option<Note> {
    note_dirs().find_map(|state| note(&state, dir).ok())
}

/// The folders of this user's clusters that run on this machine, newest first.
pub fn clusters() -> Vec<PathBuf> {
    all(&note_dirs().collect::<Vec<_>>())
}

/// A directory for state that outlives a process.
pub(crate) fn own_dir(name: &str) -> Option<PathBuf> {
    millrace_files::dirs::state().map(|base| base.join("millrace").join(name))
}

/// All directories beside those of [`own_dir`], sorted.
pub(crate) fn own_dirs() -> Vec<PathBuf> {
    let entries = own_dir("").and_then(|root| fs::read_dir(root).ok()).into_iter().flatten().flatten();
    let mut dirs: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    dirs.sort();
    dirs
}

/// Notes that the cluster in `dir` runs.
fn note(state: &Path, dir: &Path) -> Result<Note> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(state).with_context(|| state.display().to_string())?;
    // Machines that share a home directory may have equal process ids.
    let path = state.join(format!("{}-{:08x}", std::process::id(), rand::random::<u32>()));
    fs::write(&path, dir.as_os_str().as_encoded_bytes()).with_context(|| path.display().to_string())?;
    Ok(Note(path))
}

/// Whether a process runs the cluster in `dir`, on any machine.
pub fn runs(dir: &Path) -> bool {
    dir_lock::holder(dir).is_some_and(|holder| holder.is_running)
}

/// The folders of the clusters that run on this machine, newest first. Notes of clusters that run nowhere are removed.
fn all(states: &[PathBuf]) -> Vec<PathBuf> {
    let entries = states.iter().filter_map(|state| fs::read_dir(state).ok()).flatten();
    let mut found: Vec<(SystemTime, PathBuf)> = Vec::new();
    for entry in entries.filter_map(|entry| entry.ok()).take(NOTES_MAX) {
        let (note, written) = (entry.path(), entry.metadata().and_then(|data| data.modified()));
        let (Ok(dir), Ok(written)) = (fs::read_to_string(&note).map(PathBuf::from), written) else { continue };
        match dir_lock::holder(&dir) {
            Some(holder) if holder.is_here && holder.is_running => found.push((written, dir)),
            Some(_) => {}
            None => drop(fs::remove_file(&note)),
        }
    }
    found.sort();
    let mut dirs = Vec::new();
    for (_, dir) in found.into_iter().rev() {
        // A killed start leaves a second note for its directory.
        if !dirs.contains(&dir) {
            dirs.push(dir);
        }
    }
    dirs
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dir_lock::DirLock;
    use crate::exit::Exit;

    #[test]
    fn only_clusters_that_run_are_found_and_the_lock_is_exclusive() {
        let scratch = tempfile::tempdir().unwrap();
        let (state, dir) = (scratch.path().join("state"), scratch.path().join("c"));
        fs::create_dir(&dir).unwrap();
        assert!(all(std::slice::from_ref(&state)).is_empty());
        let held = DirLock::take(&dir).unwrap();
        assert_eq!(Exit::of(&DirLock::take(&dir).unwrap_err()), Exit::Conflict);
        let noted = note(&state, &dir).unwrap();
        assert_eq!(all(std::slice::from_ref(&state)), std::slice::from_ref(&dir));
        drop(held);
        assert!(all(std::slice::from_ref(&state)).is_empty(), "it stopped without a word");
        assert!(!noted.0.exists(), "and its note is removed");
        DirLock::take(&dir).unwrap();
    }
}
