//! A node's own copies of the adapters that were added at run time.
//!
//! The engine loads an adapter when a request needs it, and again after each eviction or restart. By then a trainer may have deleted
//! its directory, or saved the next step into it. A copy is a directory that is named after the adapter's digest. It appears whole or
//! not at all, so the nodes of a machine can share the folder.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytesize::ByteSize;
use millrace_checkpoint::lora::LoraAdapter;
use millrace_core::message::{Adapter, AdapterCopy, AdapterDigest};
use parking_lot::Mutex;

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

    /// Copies the adapter's files, unless that has been done. Blocks.
    pub(in crate::serve) fn keep(&self, adapter: &Adapter) -> AdapterCopy {
        let _changing = self.changing.lock();
        if self.find(adapter).is_some_and(|copy| verify(&copy.source, adapter.digest).is_ok()) {
            return AdapterCopy::Kept;
        }
        let Err(failure) = self.copy(adapter) else { return AdapterCopy::Kept };

        match verify(&adapter.source, adapter.digest) {
            Ok(()) => AdapterCopy::NotKept(format!("{failure:#}")),
            Err(error) => AdapterCopy::Unreadable(format!("{error:#}")),
        }
    }

    /// Blocks.
    pub(in crate::serve) fn remove(&self, digests: &[AdapterDigest]) {
        let _changing = self.changing.lock();
        for copy in digests.iter().filter_map(|digest| self.path(*digest)) {
            // Most adapters have no copy here.
            let _ = fs::remove_dir_all(copy);
        }
    }

    fn path(&self, digest: AdapterDigest) -> Option<PathBuf> {
        let name: String = digest.0.iter().map(|byte| format!("{byte:02x}")).collect();
        Some(self.dir.as_ref()?.join(name))
    }

    fn copy(&self, adapter: &Adapter) -> Result<()> {
        let (dir, target) = self.dir.as_ref().zip(self.path(adapter.digest)).context("HOME is not set; give --lora-cache-dir")?;
        let files = LoraAdapter::files_in(Path::new(&adapter.source));
        let mut bytes = 0;
        for file in &files {
            bytes += fs::metadata(file).with_context(|| file.display().to_string())?.len();
        }

        // What is there already is damaged.
        let _ = fs::remove_dir_all(&target);
        ensure!(sweep(dir) + bytes <= self.bytes_max, "{} is full; raise --lora-cache-size", dir.display());

        let partial = dir.join(format!("{PARTIAL_PREFIX}{:016x}", rand::random::<u64>()));
        let written = write(&files, &partial, adapter.digest).and_then(|()| {
            // Another node of this machine may have been faster.
            fs::rename(&partial, &target).or_else(|error| if target.is_dir() { Ok(()) } else { Err(error.into()) })
        });
        let _ = fs::remove_dir_all(&partial);
        written.with_context(|| format!("--lora-cache-dir {}", dir.display()))
    }
}

fn write(files: &[PathBuf], to: &Path, digest: AdapterDigest) -> Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(to)?;
    for file in files {
        let copy = to.join(file.file_name().context("an adapter's files have names")?);
        fs::copy(file, &copy)?;
        fs::File::open(&copy)?.sync_all()?;
    }
    verify(to.to_str().context("the path is not UTF-8")?, digest)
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
        write(&LoraAdapter::files_in(&fixture), &source, digest).unwrap();
        (Adapter::new("a".into(), source.display().to_string(), digest), Copies::new(Some(scratch.join("copies")), size, "c"))
    }

    #[test]
    fn a_copy_outlives_its_source_until_the_adapter_is_removed() {
        let scratch = tempfile::tempdir().unwrap();
        let (adapter, copies) = adapter_and_copies(scratch.path(), ByteSize::gib(1));
        assert_eq!(copies.keep(&adapter), AdapterCopy::Kept);

        let copy = copies.find(&adapter).unwrap();
        let [config, _] = LoraAdapter::files_in(Path::new(&copy.source));
        fs::remove_file(config).unwrap();
        assert_eq!(copies.keep(&adapter), AdapterCopy::Kept, "a damaged copy is made again");

        fs::remove_dir_all(&adapter.source).unwrap();
        assert_eq!(copies.keep(&adapter), AdapterCopy::Kept);
        verify(&copy.source, adapter.digest).unwrap();

        copies.remove(&[adapter.digest]);
        assert_eq!(copies.find(&adapter), None);
        assert!(matches!(copies.keep(&adapter), AdapterCopy::Unreadable(_)));
    }

    #[test]
    fn a_full_folder_and_other_files_are_told_apart() {
        let scratch = tempfile::tempdir().unwrap();
        let (adapter, small) = adapter_and_copies(scratch.path(), ByteSize::b(100));
        assert!(matches!(small.keep(&adapter), AdapterCopy::NotKept(reason) if reason.contains("--lora-cache-size")));

        let large = Copies { bytes_max: u64::MAX, ..small };
        let other = Adapter::new(adapter.name, adapter.source, AdapterDigest([7; 32]));
        assert!(matches!(large.keep(&other), AdapterCopy::Unreadable(reason) if reason.contains("are not those")));
        assert_eq!(fs::read_dir(scratch.path().join("copies")).unwrap().count(), 0);
    }
}
