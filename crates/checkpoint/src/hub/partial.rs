//! The file of an unfinished download. It has a name of this process's own, because `flock` is missing or local to one machine on some
//! NFS, Lustre and GPFS mounts.
//!
//! A download resumes by renaming a partial file that has stopped growing. Its owner may only have stalled, so every write goes to an
//! offset and follows a check of the name: the old owner then writes the right bytes or none.

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use data_encoding::HEXLOWER;
use ring::digest::{Context, SHA256};

/// A partial file that does not grow for this long is taken over.
const QUIET: Duration = Duration::from_secs(1);
/// Tells our names from those of `huggingface_hub`.
const MARK: &str = "millrace-";
const READ_BYTES: u64 = 1 << 20;

pub(super) struct Partial {
    path: PathBuf,
    /// Of the download, without any process's mark.
    common: PathBuf,
    file: File,
    bytes: u64,
    /// Of the first `hashed_bytes`. It stays one byte behind the writes, because a download resumes one byte back.
    digest: Context,
    hashed_bytes: u64,
}

/// A name beside `path` that no other process uses: `STEM.millrace-RANDOM.EXTENSION`.
pub(super) fn unique(path: &Path) -> PathBuf {
    let extension = path.extension().unwrap_or_default().display();
    path.with_extension(format!("{MARK}{:016x}.{extension}", RandomState::new().hash_one(std::process::id())))
}

impl Partial {
    /// Takes over the longest abandoned file of this download that is within `bytes_max`, or begins one. Earlier releases wrote to
    /// `common` itself.
    pub(super) fn open(common: &Path, bytes_max: u64) -> io::Result<Self> {
        // Opening a file makes NFS ask the server for its length.
        let length = |path: &Path| File::open(path).and_then(|file| file.metadata()).map(|metadata| metadata.len()).ok();
        let found = marked(common).into_iter().chain([common.to_owned()]).filter_map(|path| Some((length(&path)?, path)));
        let path = unique(common);
        if let Some((bytes, longest)) = found.filter(|(bytes, _)| (1..=bytes_max).contains(bytes)).max() {
            std::thread::sleep(QUIET);
            if length(&longest) == Some(bytes) && File::options().write(true).open(&longest).is_ok() {
                // Another process may be faster.
                let _ = fs::rename(longest, &path);
            }
        }
        Self::at(path, common.to_owned())
    }

    fn at(path: PathBuf, common: PathBuf) -> io::Result<Self> {
        let file = File::options().read(true).write(true).create(true).truncate(false).open(&path)?;
        Ok(Self { bytes: file.metadata()?.len(), path, common, file, digest: Context::new(&SHA256), hashed_bytes: 0 })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether another process has taken the file over, or has finished the download and deleted it.
    pub(super) fn is_lost(&self) -> bool {
        !self.path.exists()
    }

    /// Begins again with an empty file if this one is lost.
    pub(super) fn renew(&mut self) -> io::Result<()> {
        if self.is_lost() {
            *self = Self::at(unique(&self.common), self.common.clone())?;
        }
        Ok(())
    }

    /// The next write goes to this offset, which is at most the length.
    pub(super) fn rewind(&mut self, offset_bytes: u64) {
        self.bytes = offset_bytes;
        if offset_bytes < self.hashed_bytes {
            (self.digest, self.hashed_bytes) = (Context::new(&SHA256), 0);
        }
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.check_owner()?;
        self.file.write_all_at(bytes, self.bytes)?;
        self.hash_up_to(self.bytes)?;
        let hashed = &bytes[..bytes.len().saturating_sub(1)];
        self.digest.update(hashed);
        self.hashed_bytes += hashed.len() as u64;
        self.bytes += bytes.len() as u64;
        Ok(())
    }

    /// Reads what the digest lacks before this offset, such as an earlier process's bytes.
    pub(super) fn hash_up_to(&mut self, offset_bytes: u64) -> io::Result<()> {
        while self.hashed_bytes < offset_bytes {
            let mut buffer = vec![0; READ_BYTES.min(offset_bytes - self.hashed_bytes) as usize];
            self.file.read_exact_at(&mut buffer, self.hashed_bytes)?;
            self.digest.update(&buffer);
            self.hashed_bytes += buffer.len() as u64;
        }
        Ok(())
    }

    /// Of all its bytes, in hexadecimal.
    pub(super) fn sha256(&mut self) -> io::Result<String> {
        self.hash_up_to(self.bytes)?;
        Ok(HEXLOWER.encode(self.digest.clone().finish().as_ref()))
    }

    /// Cuts off what an earlier attempt left beyond the end, and syncs.
    pub(super) fn flush(&self) -> io::Result<()> {
        self.check_owner()?;
        self.file.set_len(self.bytes)?;
        self.file.sync_all()
    }

    /// Deletes the partial files of all processes, once the complete file is there.
    pub(super) fn remove_all(&self) {
        marked(&self.common).iter().for_each(|path| drop(fs::remove_file(path)));
    }

    fn check_owner(&self) -> io::Result<()> {
        if self.is_lost() { Err(io::Error::other("another process took the partial file")) } else { Ok(()) }
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        if self.file.metadata().is_ok_and(|metadata| metadata.len() == 0) {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// The files that [`unique`] has named after `common`.
fn marked(common: &Path) -> Vec<PathBuf> {
    let prefix = format!("{}.{MARK}", common.file_stem().unwrap_or_default().display());
    let entries = common.parent().and_then(|directory| fs::read_dir(directory).ok()).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(&prefix)).map(|entry| entry.path()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stalled_owner_cannot_spoil_the_file_that_was_taken_from_it() {
        let scratch = tempfile::tempdir().unwrap();
        let (common, foreign) = (scratch.path().join("etag.incomplete"), scratch.path().join("etag.0123abcd.incomplete"));
        fs::write(&foreign, "huggingface_hub's").unwrap();
        let mut stalled = Partial::open(&common, 99).unwrap();
        stalled.write(b"abc").unwrap();
        let mut next = Partial::open(&common, 99).unwrap();
        next.write(b"def").unwrap();
        assert!(stalled.write(b"d").is_err() && stalled.flush().is_err());
        stalled.renew().unwrap();
        stalled.write(b"a").unwrap();
        assert_eq!([&stalled, &next].map(|partial| fs::read_to_string(partial.path()).unwrap()), ["a", "abcdef"]);
        assert_eq!(next.sha256().unwrap(), HEXLOWER.encode(ring::digest::digest(&SHA256, b"abcdef").as_ref()));
        next.remove_all();
        assert!(stalled.is_lost() && foreign.exists());
    }
}
