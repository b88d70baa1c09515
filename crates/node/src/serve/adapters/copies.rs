//! A node's own copies of the adapters that were added at run time.
//!
//! The engine loads an adapter when a request needs it, and again after each eviction or restart. By then a trainer may have deleted
//! its directory, or saved the next step into it. A copy is a directory that is named after the adapter's digest. It appears whole or
//! not at all, so the nodes of a machine can share the folder.

use std::fs::{self, DirBuilder};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytesize::ByteSize;
use millrace_checkpoint::lora::LoraAdapter;
use millrace_core::adapter_copies::is_removed;
use millrace_core::message::{Adapter, AdapterCopy, AdapterDigest};
use parking_lot::Mutex;

/// The files that a copy may have, by their number in [`Frame::AdapterRead`](millrace_core::message::Frame::AdapterRead).
pub(super) const FILES: [&str; 3] = ["adapter_config.json", "adapter_model.safetensors", "adapter_model.bin"];
/// Holds the highest log index at which a coordinator has wanted the copy.
const WANTED_AT: &str = "log-index";
const PIECE_BYTES: u64 = 1 << 20;
const PARTIAL_PREFIX: &str = "partial-";
/// A partial copy of this age was left by a node that died.
const PARTIAL_AGE_MAX: Duration = Duration::from_secs(3600);

#[derive(Debug, Default)]
pub(in crate::serve) struct Copies {
    /// `None` if the node has no place for them.
    dir: Option<PathBuf>,
    bytes_max: u64,
    /// Held while a copy is made or deleted.
    changing: Mutex<()>,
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
    /// The default folder has the cluster's name, because a removal in one cluster must not take another's copy.
    pub(in crate::serve) fn new(dir: Option<PathBuf>, size: ByteSize, cluster: &str) -> Self {
        let named = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
        let caches = named.or_else(|| Some(std::env::home_dir()?.join(".cache")));
        let dir = dir.or_else(|| Some(caches?.join("millrace/adapters").join(cluster)));
        Self { dir: dir.and_then(|dir| std::path::absolute(dir).ok()), bytes_max: size.as_u64(), changing: Mutex::new(()) }
    }

    /// The adapter with its copy as its source, if it has one. Loading it checks the digest.
    pub(super) fn find(&self, adapter: &Adapter) -> Option<Adapter> {
        let copy = self.path(adapter.digest).filter(|copy| copy.is_dir())?;
        Some(Adapter::new(adapter.name.clone(), copy.to_str()?.to_owned(), adapter.digest))
    }

    /// Copies the adapter's files, unless that has been done. No removal from before the log index `wanted_at` deletes them. Blocks.
    pub(super) fn keep(&self, adapter: &Adapter, wanted_at: u64) -> AdapterCopy {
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
    pub(super) fn remove(&self, digests: &[AdapterDigest], removed_at: u64) {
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
        created.with_context(|| format!("--lora-cache-dir {}", dir.display()))?;
        Ok(partial)
    }

    /// Fails unless so many more bytes fit. Blocks.
    pub(super) fn check_room(&self, bytes: u64) -> Result<()> {
        let dir = self.dir()?;
        ensure!(sweep(dir).saturating_add(bytes) <= self.bytes_max, "{} is full; raise --lora-cache-size", dir.display());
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

    fn path(&self, digest: AdapterDigest) -> Option<PathBuf> {
        let name: String = digest.0.iter().map(|byte| format!("{byte:02x}")).collect();
        Some(self.dir.as_ref()?.join(name))
    }

    fn copy(&self, adapter: &Adapter, wanted_at: u64) -> Result<()> {
        let files = LoraAdapter::files_in(Path::new(&adapter.source));
        let mut bytes = 0;
        for file in &files {
            bytes += fs::metadata(file).with_context(|| file.display().to_string())?.len();
        }

        self.remove_damaged(adapter.digest);
        self.check_room(bytes)?;
        let partial = self.begin()?;
        let written = write(&files, &partial.0).and_then(|()| self.commit(&partial, adapter.digest, wanted_at));
        written.with_context(|| format!("--lora-cache-dir {}", self.dir().unwrap_or(&partial.0).display()))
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
        (Adapter::new("a".into(), source.display().to_string(), digest), Copies::new(Some(scratch.join("copies")), size, "c"))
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
    fn a_full_folder_and_other_files_are_told_apart() {
        let scratch = tempfile::tempdir().unwrap();
        let (adapter, small) = adapter_and_copies(scratch.path(), ByteSize::b(100));
        assert!(matches!(small.keep(&adapter, 9), AdapterCopy::NotKept(reason) if reason.contains("--lora-cache-size")));

        let large = Copies { bytes_max: u64::MAX, ..small };
        let other = Adapter::new(adapter.name, adapter.source, AdapterDigest([7; 32]));
        assert!(matches!(large.keep(&other, 9), AdapterCopy::Unreadable(reason) if reason.contains("are not those")));
        assert_eq!(fs::read_dir(scratch.path().join("copies")).unwrap().count(), 0);
    }
}
