//! Files as bytes: large ones mapped, small ones read up to a limit.
//!
//! The one place outside `kernels` that needs `unsafe`, because every way to map a file does.

use crate::CheckpointError;
use crate::misplaced::refuse_lfs_pointer;
use std::fs::File;
use std::io::Read;
use std::ops::{Deref, Range};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

/// The coarsest timestamps of a file system.
const TIMESTAMP_STEP_MAX: Duration = Duration::from_secs(2);

static READS: AtomicU64 = AtomicU64::new(0);

/// How many parts of weight files this process has read. While that grows, a load makes progress.
pub fn weight_reads() -> u64 {
    READS.load(Ordering::Relaxed)
}

/// A regular file, mapped read-only for as long as this value lives.
pub(crate) struct MappedFile {
    path: PathBuf,
    map: memmap2::Mmap,
    metadata: std::fs::Metadata,
}

impl MappedFile {
    /// Maps `path`. Nothing is read until it is touched.
    pub(crate) fn open(path: &Path) -> Result<Self, CheckpointError> {
        let file = open_regular(path)?;
        // SAFETY: the map is read-only and private to this value. Its bytes can change only if somebody writes the file in
        // place while it is served; the operator guarantees that they do not (docs: replace a model's files, never edit them).
        // Every reader here treats the bytes as untrusted, so a change can spoil results but breaks no invariant.
        #[allow(unsafe_code)]
        let map = unsafe { memmap2::Mmap::map(&file) }.map_err(|e| CheckpointError::io(path, e))?;
        refuse_lfs_pointer(path, &map)?;
        Ok(Self { path: path.into(), map, metadata: file.metadata().map_err(|e| CheckpointError::io(path, e))? })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// What changes whenever its bytes do. `None` for a file so new that another write could get the same timestamp.
    pub(crate) fn stamp(&self) -> Option<String> {
        let Self { path, metadata: own, .. } = self;
        let changed = SystemTime::UNIX_EPOCH + Duration::new(own.ctime().try_into().ok()?, own.ctime_nsec() as u32);
        let stamp = (path.canonicalize().ok()?, own.ino(), own.len(), own.modified().ok()?, changed);
        (changed.elapsed().ok()? > TIMESTAMP_STEP_MAX).then(|| format!("{stamp:?}"))
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.map
    }

    /// Some of its bytes, which are resident no longer than they are held.
    pub(crate) fn lend(&self, range: Range<usize>) -> TensorBytes<'_> {
        assert!(self.map.get(range.clone()).is_some(), "places in a file are checked when it is opened");
        READS.fetch_add(1, Ordering::Relaxed);
        TensorBytes(Place::Mapped(&self.map, range))
    }
}

/// Bytes of weights: a part of a mapped file, or a copy. Pages of a file leave the process when this is dropped, and stay in the system's cache.
/// Else whoever has read a model once would have all of it resident, beside what was made of it.
#[derive(Debug, Clone)]
pub struct TensorBytes<'a>(Place<'a>);

#[derive(Debug, Clone)]
enum Place<'a> {
    Mapped(&'a memmap2::Mmap, Range<usize>),
    Copied(Vec<u8>),
}

impl From<Vec<u8>> for TensorBytes<'_> {
    fn from(bytes: Vec<u8>) -> Self {
        Self(Place::Copied(bytes))
    }
}

impl Deref for TensorBytes<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match &self.0 {
            Place::Mapped(map, range) => &map[range.clone()],
            Place::Copied(bytes) => bytes,
        }
    }
}

impl PartialEq for TensorBytes<'_> {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Drop for TensorBytes<'_> {
    fn drop(&mut self) {
        /// With a page the system maps its neighbours, up to a huge page.
        const AROUND_BYTES: usize = 2 << 20;
        let Place::Mapped(map, range) = &self.0 else { return };
        let (start, end) = (range.start.saturating_sub(AROUND_BYTES), map.len().min(range.end + AROUND_BYTES));
        // SAFETY: the range is within a map of a file that nothing was written to, so whoever reads there later or meanwhile gets the same bytes
        // from the file again. A refusal costs only memory.
        #[allow(unsafe_code)]
        let _ = unsafe { map.unchecked_advise_range(memmap2::UncheckedAdvice::DontNeed, start, end - start) };
    }
}

/// The bytes of a small file, or `None` if there is no such file. Refuses more than `bytes_max`.
pub(crate) fn read_small(path: &Path, bytes_max: u64) -> Result<Option<Vec<u8>>, CheckpointError> {
    if !path.try_exists().map_err(|e| CheckpointError::io(path, e))? {
        return Ok(None);
    }
    let mut bytes = Vec::new();
    open_regular(path)?.take(bytes_max + 1).read_to_end(&mut bytes).map_err(|e| CheckpointError::io(path, e))?;
    if bytes.len() as u64 > bytes_max {
        return Err(CheckpointError::limit(path, "file size in bytes", bytes.len() as u64, bytes_max));
    }
    refuse_lfs_pointer(path, &bytes)?;
    Ok(Some(bytes))
}

/// Opening a pipe or a device would hang or never end: only regular files are models.
fn open_regular(path: &Path) -> Result<File, CheckpointError> {
    let metadata = std::fs::metadata(path).map_err(|e| CheckpointError::io(path, e))?;
    if !metadata.is_file() {
        return Err(CheckpointError::NotAModel { file: path.into(), reason: "not a regular file".into() });
    }
    File::open(path).map_err(|e| CheckpointError::io(path, e))
}
