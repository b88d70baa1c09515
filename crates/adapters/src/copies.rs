//! A process's own copies of the adapters that were added at run time.
//!
//! The engine loads an adapter when a request needs it, and again after each eviction or restart. By then a trainer may have deleted
//! its directory, or saved the next step into it. A copy is a directory that is named after the adapter's digest. It appears whole or
//! not at all, so the nodes of a machine can share the folder.

use std::fs::{self, DirBuilder};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::keeper::is_removed;
use anyhow::{Context, Result, ensure};
use bytesize::ByteSize;
use data_encoding::HEXLOWER;
use etcetera::base_strategy::{BaseStrategy, Xdg};
use millrace_checkpoint::lora::LoraAdapter;
use millrace_types::message::{Adapter, AdapterDigest};
use parking_lot::Mutex;

/// The files that a copy may have, by their number in [`Frame::AdapterRead`](millrace_types::message::Frame::AdapterRead).
pub(super) const FILES: [&str; 3] = ["adapter_config.json", "adapter_model.safetensors", "adapter_model.bin"];
/// Holds the highest log index at which a coordinator has wanted the copy.
const WANTED_AT: &str = "log-index";
const PIECE_BYTES: u64 = 1 << 20;
const PARTIAL_PREFIX: &str = "partial-";
/// A partial copy of this age was left by a node that died.
const PARTIAL_AGE_MAX: Duration = Duration::from_secs(3600);
/// A coordinator's copies leave this much of their volume to its Raft log.
const LOG_RESERVE: ByteSize = ByteSize::gib(1);

/// A folder of copies.
#[derive(Debug, Default)]
pub struct Copies {
    /// `None` if the process has no place for them.
    dir: Option<PathBuf>,
    /// Where releases up to 0.8 had the default folder.
    cache_dir: Option<PathBuf>,
    limit: Limit,
    /// Held while a copy is made or deleted.
    changing: Mutex<()>,
}

/// What bounds a folder of copies.
#[derive(Clone, Copy, Debug, Default)]
enum Limit {
    /// A node's `--lora-cache-size`.
    Size(ByteSize),
    /// The free space of a coordinator's `--dir`, less [`LOG_RESERVE`].
    #[default]
    FreeSpace,
}

/// What became of an attempt to copy an adapter's directory. The reasons are for operators, and may contain paths.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdapterCopy {
    /// The process no longer needs the directory.
    Kept,
    /// It can read the directory, but has no place for a copy.
    NotKept(String),
    /// It cannot read the directory, or found other files in it.
    Unreadable(String),
}

/// A copy that is being written. It is deleted when it is dropped.
pub(super) struct Partial(PathBuf);

impl Partial {
    /// Blocks.
    pub(super) fn append(&self, file: usize, bytes: &[u8]) -> io::Result<()> {
        fs::File::options().create(true).append(true).open(self.0.join(FILES[file]))?.write_all(bytes)
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

impl Copies {
    /// A node's folder. The default one has the cluster's name, because a removal in one cluster must not take another's copy.
    #[must_use]
    pub fn of_node(dir: Option<PathBuf>, size: ByteSize, cluster: &str) -> Self {
        let mut copies = Self { limit: Limit::Size(size), ..Self::default() };
        if let Some(dir) = dir {
            copies.dir = std::path::absolute(dir).ok();
        } else if let Ok(bases) = Xdg::new() {
            let folder = Path::new("millrace/adapters").join(cluster);
            copies.dir = bases.state_dir().map(|state| state.join(&folder));
            copies.cache_dir = Some(bases.cache_dir().join(&folder));
            copies.stay_in_cache_if_read_only();
        }
        copies
    }

    /// A container may have a volume for its cache and no other place to write. Copies that are in that cache then stay there.
    fn stay_in_cache_if_read_only(&mut self) {
        let Some(cache_dir) = self.cache_dir.as_ref().filter(|dir| !digests_in(dir).is_empty()) else { return };
        let Some(Err(error)) = self.dir.as_ref().map(|dir| DirBuilder::new().recursive(true).mode(0o700).create(dir)) else {
            return;
        };
        if matches!(error.kind(), io::ErrorKind::ReadOnlyFilesystem | io::ErrorKind::PermissionDenied) {
            tracing::warn!(dir = %cache_dir.display(), "LoRA adapters stay in the cache, because $XDG_STATE_HOME is not writable");
            self.dir = self.cache_dir.take();
        }
    }

    /// A coordinator's folder, beside the Raft log in `log_dir`.
    #[must_use]
    pub fn of_coordinator(log_dir: &Path) -> Self {
        Self { dir: std::path::absolute(log_dir.join("adapters")).ok(), limit: Limit::FreeSpace, ..Self::default() }
    }

    /// Moves the copies that an older release has left in the user's cache, where a cleanup would delete them. Blocks.
    ///
    /// # Errors
    /// A copy cannot be moved. It then stays where it is.
    pub fn move_from_cache(&self) -> Result<()> {
        let Some((cache_dir, dir)) = self.cache_dir.as_ref().zip(self.dir.as_ref()) else { return Ok(()) };
        // The user may have one directory for both caches and state.
        if fs::canonicalize(cache_dir).ok() == fs::canonicalize(dir).ok() {
            return Ok(());
        }

        for digest in digests_in(cache_dir) {
            let old = cache_dir.join(HEXLOWER.encode(&digest.0));
            // A damaged copy is of no use, and one that has vanished was moved by another node of this machine.
            let is_whole = || verify(&old.to_string_lossy(), digest).is_ok();
            if !is_whole() {
                continue;
            }

            // The two folders may be on different file systems, so the old copy goes only once the new one is durable.
            if let Err(error) = self.copy_files(&LoraAdapter::files_in(&old), digest, wanted_at(&old))
                && is_whole()
            {
                let (from, to) = (cache_dir.display(), dir.display());
                return Err(error.context(format!("moving adapters to {to}; `--lora-cache-dir {from}` keeps them where they are")));
            }
            let _ = fs::remove_dir_all(&old);
            tracing::info!(from = %old.display(), to = %dir.display(), "moved the copy of a LoRA adapter");
        }
        Ok(())
    }

    /// The adapters that have a copy here. Blocks.
    #[must_use]
    pub fn digests(&self) -> Vec<AdapterDigest> {
        self.dir.as_deref().map(digests_in).unwrap_or_default()
    }

    /// The adapter with its copy as its source, if it has one. Loading it checks the digest.
    pub fn find(&self, adapter: &Adapter) -> Option<Adapter> {
        let copy = self.path(adapter.digest).filter(|copy| copy.is_dir())?;
        Some(Adapter::new(adapter.name.clone(), copy.to_str()?.to_owned(), adapter.digest))
    }

    /// Copies the adapter's files, unless that has been done. No removal from before the log index `wanted_at` deletes them. Blocks.
    pub fn keep(&self, adapter: &Adapter, wanted_at: u64) -> AdapterCopy {
        let _changing = self.changing.lock();
        let kept = match self.find(adapter).filter(|copy| verify(&copy.source, adapter.digest).is_ok()) {
            Some(copy) => stamp(Path::new(&copy.source), wanted_at).context("marking the copy"),
            None => self.copy(adapter, wanted_at),
        };
        let Err(failure) = kept else { return AdapterCopy::Kept };

        match verify(&adapter.source, adapter.digest) {
            Ok(()) => AdapterCopy::NotKept(format!("{failure:#}")),
            Err(error) => AdapterCopy::Unreadable(format!("{error:#}")),
        }
    }

    /// Deletes the copies that nobody has wanted since the log index `removed_at`. Blocks.
    pub fn remove(&self, digests: &[AdapterDigest], removed_at: u64) {
        let _changing = self.changing.lock();
        for copy in digests.iter().filter_map(|digest| self.path(*digest)) {
            if is_removed(removed_at, wanted_at(&copy)) {
                // Most adapters have no copy here.
                let _ = fs::remove_dir_all(copy);
            }
        }
    }

    /// The size of a file of a copy, and its bytes from `offset` on, up to a limit. `None` if there is no such file. Blocks.
    pub(super) fn read(&self, digest: AdapterDigest, file: u8, offset: u64) -> io::Result<Option<(u64, Vec<u8>)>> {
        let Some((copy, name)) = self.path(digest).zip(FILES.get(usize::from(file))) else { return Ok(None) };
        let file = match fs::File::open(copy.join(name)) {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => return Ok(None),
            file => file?,
        };
        let size = file.metadata()?.len();
        let mut bytes = vec![0; size.saturating_sub(offset).min(PIECE_BYTES) as usize];
        file.read_exact_at(&mut bytes, offset.min(size))?;
        Ok(Some((size, bytes)))
    }

    /// Begins a copy. Blocks.
    pub(super) fn begin(&self) -> Result<Partial> {
        let dir = self.dir()?;
        let partial = Partial(dir.join(format!("{PARTIAL_PREFIX}{:016x}", rand::random::<u64>())));
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&partial.0);
        created.with_context(|| self.describe())?;
        Ok(partial)
    }

    /// Fails unless so many more bytes fit. Blocks.
    pub(super) fn check_room(&self, bytes: u64) -> Result<()> {
        let dir = self.dir()?;
        let used_bytes = sweep(dir);
        match self.limit {
            Limit::Size(size) => {
                ensure!(used_bytes.saturating_add(bytes) <= size.as_u64(), "{} is full; raise --lora-cache-size", dir.display());
            }
            Limit::FreeSpace => {
                let log_dir = dir.parent().context("a coordinator's copies are in its --dir")?;
                let volume = rustix::fs::statvfs(log_dir).with_context(|| self.describe())?;
                let spare_bytes = volume.f_bavail.saturating_mul(volume.f_frsize).saturating_sub(LOG_RESERVE.as_u64());
                ensure!(bytes <= spare_bytes, "{} would have less than {LOG_RESERVE} free; enlarge its volume", log_dir.display());
            }
        }
        Ok(())
    }

    /// Verifies a copy that another node has sent, and keeps it. Blocks.
    pub(super) fn finish(&self, partial: &Partial, digest: AdapterDigest, wanted_at: u64) -> Result<()> {
        let _changing = self.changing.lock();
        self.commit(partial, digest, wanted_at)
    }

    fn dir(&self) -> Result<&Path> {
        self.dir.as_deref().context("HOME is not set; give --lora-cache-dir")
    }

    /// The folder in an error, with the flag that sets it.
    fn describe(&self) -> String {
        let dir = self.dir.clone().unwrap_or_default();
        match self.limit {
            Limit::Size(_) => format!("--lora-cache-dir {}", dir.display()),
            Limit::FreeSpace => format!("{} in --dir", dir.display()),
        }
    }

    fn path(&self, digest: AdapterDigest) -> Option<PathBuf> {
        Some(self.dir.as_ref()?.join(HEXLOWER.encode(&digest.0)))
    }

    fn copy(&self, adapter: &Adapter, wanted_at: u64) -> Result<()> {
        let files = LoraAdapter::files_in(Path::new(&adapter.source));
        let mut bytes = 0;
        for file in &files {
            bytes += fs::metadata(file).with_context(|| file.display().to_string())?.len();
        }

        self.remove_damaged(adapter.digest);
        self.check_room(bytes)?;
        self.copy_files(&files, adapter.digest, wanted_at)
    }

    fn copy_files(&self, files: &[PathBuf], digest: AdapterDigest, wanted_at: u64) -> Result<()> {
        let partial = self.begin()?;
        let written = write(files, &partial.0).and_then(|()| self.commit(&partial, digest, wanted_at));
        written.with_context(|| self.describe())
    }

    fn remove_damaged(&self, digest: AdapterDigest) {
        if let Some(copy) = self.path(digest).filter(|copy| verify(&copy.to_string_lossy(), digest).is_err()) {
            let _ = fs::remove_dir_all(copy);
        }
    }

    /// Gives a copy its name. It survives a power loss once this returns.
    fn commit(&self, partial: &Partial, digest: AdapterDigest, wanted_at: u64) -> Result<()> {
        let target = self.path(digest).context("a partial copy has a folder")?;
        verify(partial.0.to_str().context("the path is not UTF-8")?, digest)?;
        stamp(&partial.0, wanted_at)?;
        for file in fs::read_dir(&partial.0)? {
            sync(&file?.path())?;
        }
        sync(&partial.0)?;

        self.remove_damaged(digest);
        // Another node of this machine may have been faster.
        fs::rename(&partial.0, &target).or_else(|error| if target.is_dir() { stamp(&target, wanted_at) } else { Err(error) })?;

        // The folder and its parents may be new too. One that this user cannot open is not.
        sync(self.dir()?)?;
        for parent in self.dir()?.ancestors().skip(1) {
            let _ = sync(parent);
        }
        Ok(())
    }
}

fn digests_in(dir: &Path) -> Vec<AdapterDigest> {
    let digest = |entry: fs::DirEntry| {
        let bytes = HEXLOWER.decode(entry.file_name().as_encoded_bytes()).ok()?;
        Some(AdapterDigest(bytes.try_into().ok()?))
    };
    fs::read_dir(dir).into_iter().flatten().flatten().filter_map(digest).collect()
}

fn write(files: &[PathBuf], to: &Path) -> Result<()> {
    for file in files {
        fs::copy(file, to.join(file.file_name().context("an adapter's files have names")?))?;
    }
    Ok(())
}

fn sync(path: &Path) -> io::Result<()> {
    fs::File::open(path)?.sync_all()
}

/// A copy that release 0.8 made has no index.
fn wanted_at(copy: &Path) -> u64 {
    fs::read_to_string(copy.join(WANTED_AT)).ok().and_then(|text| text.parse().ok()).unwrap_or(0)
}

fn stamp(copy: &Path, index: u64) -> io::Result<()> {
    if index <= wanted_at(copy) {
        return Ok(());
    }
    let new = copy.join(format!("{WANTED_AT}.{}", std::process::id()));
    fs::write(&new, index.to_string())?;
    sync(&new)?;
    fs::rename(&new, copy.join(WANTED_AT))?;
    sync(copy)
}

fn verify(directory: &str, digest: AdapterDigest) -> Result<()> {
    let files = LoraAdapter::open(directory, &|_| {})?;
    ensure!(files.digest() == digest, "the files at {directory} are not those that the coordinator has read");
    Ok(())
}

/// Deletes abandoned partial copies, and returns the bytes of the whole ones.
fn sweep(dir: &Path) -> u64 {
    let entries = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten();
    let mut bytes = 0;
    for copy in entries(dir) {
        if !copy.file_name().to_string_lossy().starts_with(PARTIAL_PREFIX) {
            bytes += entries(&copy.path()).filter_map(|file| Some(file.metadata().ok()?.len())).sum::<u64>();
            continue;
        }
        let age = copy.metadata().and_then(|data| data.modified()).ok().and_then(|modified| modified.elapsed().ok());
        if age.is_some_and(|age| age > PARTIAL_AGE_MAX) {
            let _ = fs::remove_dir_all(copy.path());
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An adapter in `scratch`, and copies of at most `size` beside it.
    fn adapter_and_copies(scratch: &Path, size: ByteSize) -> (Adapter, Copies) {
        let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/lora/tiny-qwen2");
        let digest = LoraAdapter::open(fixture.to_str().unwrap(), &|_| {}).unwrap().digest();
        let source = scratch.join("trainer");
        fs::create_dir(&source).unwrap();
        write(&LoraAdapter::files_in(&fixture), &source).unwrap();
        (Adapter::new("a".into(), source.display().to_string(), digest), Copies::of_node(Some(scratch.join("copies")), size, "c"))
    }

    #[test]
    fn a_copy_outlives_its_source_until_the_adapter_is_removed() {
        let scratch = tempfile::tempdir().unwrap();
        let (adapter, copies) = adapter_and_copies(scratch.path(), ByteSize::gib(1));
        assert_eq!(copies.keep(&adapter, 9), AdapterCopy::Kept);

        let copy = copies.find(&adapter).unwrap();
        let [config, _] = LoraAdapter::files_in(Path::new(&copy.source));
        fs::remove_file(config).unwrap();
        assert_eq!(copies.keep(&adapter, 9), AdapterCopy::Kept, "a damaged copy is made again");

        fs::remove_dir_all(&adapter.source).unwrap();
        assert_eq!(copies.keep(&adapter, 9), AdapterCopy::Kept);
        verify(&copy.source, adapter.digest).unwrap();

        copies.remove(&[adapter.digest], 8);
        assert!(copies.find(&adapter).is_some(), "a removal from before the order is ignored");
        copies.remove(&[adapter.digest], 9);
        assert_eq!(copies.find(&adapter), None);
        assert!(matches!(copies.keep(&adapter, 9), AdapterCopy::Unreadable(_)));
    }

    #[test]
    fn old_copies_leave_the_cache_whatever_the_limit_and_never_before_they_have_arrived() {
        let scratch = tempfile::tempdir().unwrap();
        let (adapter, old) = adapter_and_copies(scratch.path(), ByteSize::gib(1));
        assert_eq!(old.keep(&adapter, 9), AdapterCopy::Kept);
        let upgraded = |dir: &str| Copies {
            cache_dir: old.dir.clone(),
            ..Copies::of_node(Some(scratch.path().join(dir)), ByteSize::b(1), "c")
        };

        upgraded("copies").move_from_cache().unwrap();
        fs::write(scratch.path().join("file"), "").unwrap();
        let refusal = upgraded("file/state").move_from_cache().unwrap_err();
        assert!(refusal.to_string().contains("--lora-cache-dir"), "{refusal}");
        assert_eq!(old.digests(), [adapter.digest]);

        let new = upgraded("state");
        new.move_from_cache().unwrap();
        assert_eq!((old.digests(), new.digests()), (vec![], vec![adapter.digest]));
        assert_eq!(wanted_at(&new.path(adapter.digest).unwrap()), 9);
    }

    #[test]
    fn a_coordinators_copies_leave_space_for_its_log() {
        let scratch = tempfile::tempdir().unwrap();
        let refusal = Copies::of_coordinator(scratch.path()).check_room(u64::MAX).unwrap_err();
        assert!(refusal.to_string().contains("enlarge its volume"), "{refusal}");
    }

    #[test]
    fn a_full_folder_and_other_files_are_told_apart() {
        let scratch = tempfile::tempdir().unwrap();
        let (adapter, small) = adapter_and_copies(scratch.path(), ByteSize::b(100));
        assert!(matches!(small.keep(&adapter, 9), AdapterCopy::NotKept(reason) if reason.contains("--lora-cache-size")));

        let large = Copies { limit: Limit::Size(ByteSize::gib(1)), ..small };
        let other = Adapter::new(adapter.name, adapter.source, AdapterDigest([7; 32]));
        assert!(matches!(large.keep(&other, 9), AdapterCopy::Unreadable(reason) if reason.contains("are not those")));
        assert_eq!(fs::read_dir(scratch.path().join("copies")).unwrap().count(), 0);
    }
}
