//! The Hugging Face cache: files are in `blobs/ETAG`, `snapshots/COMMIT` links to them, and `refs/REVISION` names a commit.
//!
//! Lock files have the names that `huggingface_hub` gives them, so both can fill one cache at the same time.

use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};

use super::commit::{CONFIG, Lfs, has_weights};
use super::download::Download;
use super::partial::unique;
use super::{Files, Hub, HubError, HubErrorKind, ModelId, Progress, Result, is_plain};

const SHA256_DIGITS: usize = 64;

impl Hub {
    /// The directory of an adapter that has been downloaded.
    pub(crate) fn cached_adapter(&self, id: &ModelId) -> Option<PathBuf> {
        Store::new(self.cache.as_ref()?, id).cached(Files::Adapter)
    }

    /// The snapshot directory of `id` in the cache, after downloading what it lacks. If the Hub does not answer with a file list, a
    /// cached snapshot is used.
    ///
    /// # Errors
    /// When the files are not cached and cannot be downloaded.
    pub fn snapshot(&self, id: &ModelId, files: Files, progress: Progress<'_>) -> Result<PathBuf> {
        let root = self.root()?;
        let store = Store::new(&root, id);
        if self.offline {
            let message = format!(
                "TRANSFORMERS_OFFLINE or HF_HUB_OFFLINE is set, and the model is missing or incomplete in {}",
                root.display()
            );
            return store.cached(files).ok_or_else(|| HubError::new(HubErrorKind::NotFound, message));
        }
        // With a cached copy there is no reason to wait for the Hub.
        let commit = match self.list(id, files, store.cached(files).is_none().then_some(progress)) {
            Ok(commit) => commit,
            Err(error) => {
                let warning = format!("using the cached copy of {}: {error}", id.repository);
                return store.cached(files).inspect(|_| progress(&warning)).ok_or(error);
            }
        };
        let dir = store.snapshot(commit.hash());
        commit.each_missing(&dir, files, progress, |download, name| store.fetch(download, commit.hash(), name))?;
        // A read-only cache that already has the snapshot still serves.
        let names = if commit.id.quantization.is_some() { commit.ggufs().record(&dir) } else { Ok(()) };
        if let Err(error) = store.record(commit.hash()).and(names) {
            progress(&format!("{}@{} is not recorded for offline use: {error}", id.repository, id.revision));
        }
        Ok(dir)
    }
}

/// The repository and the commit of a path that ends in `models--ORG--NAME/snapshots/COMMIT`.
pub(crate) fn snapshot_of(path: &Path) -> Option<(String, String)> {
    let path = std::path::absolute(path).ok()?;
    let mut parts = path.iter().rev().map(|part| part.to_str());
    let (commit, snapshots, folder) = (parts.next()??, parts.next()??, parts.next()??);
    let repository = folder.strip_prefix("models--").filter(|name| snapshots == "snapshots" && !name.is_empty())?;
    Some((repository.replacen("--", "/", 1), commit.into()))
}

/// One repository's part of the cache.
pub(super) struct Store<'a> {
    id: &'a ModelId,
    dir: PathBuf,
    ref_path: PathBuf,
    pub(super) locks: PathBuf,
}

impl<'a> Store<'a> {
    pub(super) fn new(root: &Path, id: &'a ModelId) -> Self {
        let folder = id.folder();
        let dir = root.join(&folder);
        Self { id, ref_path: dir.join("refs").join(&id.revision), locks: root.join(".locks").join(&folder), dir }
    }

    pub(super) fn snapshot(&self, commit: &str) -> PathBuf {
        self.dir.join("snapshots").join(commit)
    }

    pub(super) fn blob(&self, name: &str) -> PathBuf {
        self.dir.join("blobs").join(name)
    }

    /// The snapshot of the revision, if it has the files. A revision without a ref may be a commit.
    pub(super) fn cached(&self, files: Files) -> Option<PathBuf> {
        let by_ref = fs::read_to_string(&self.ref_path).ok().map(|commit| self.snapshot(&commit));
        if self.id.quantization.is_some() {
            return by_ref.into_iter().chain([self.snapshot(&self.id.revision)]).find(|dir| self.id.path_in(dir).is_ok());
        }
        let is_gguf = |dir: &PathBuf| files != Files::Adapter && self.id.path_in(dir).is_ok_and(|path| path.is_file());
        if let Some(dir) = by_ref.iter().cloned().chain([self.snapshot(&self.id.revision)]).find(is_gguf) {
            return Some(dir);
        }
        let config = if files == Files::Adapter { crate::lora::CONFIG } else { CONFIG };
        let dir = by_ref.filter(|dir| dir.join(config).exists()).unwrap_or_else(|| self.snapshot(&self.id.revision));
        let has_rest = match files {
            Files::All => has_weights(&dir) || self.id.is_draft_head() && dir.join(crate::draft_head::PICKLED_WEIGHTS).exists(),
            Files::NoWeights => true,
            Files::Adapter => crate::lora::WEIGHTS.iter().any(|name| dir.join(name).exists()),
        };
        (dir.join(config).exists() && has_rest).then_some(dir)
    }

    /// Points the revision's ref at `commit`.
    pub(super) fn record(&self, commit: &str) -> std::io::Result<()> {
        let known = self.id.revision == commit || fs::read_to_string(&self.ref_path).is_ok_and(|held| held == commit);
        if known {
            return Ok(());
        }
        // A revision such as `refs/pr/1` has directories of its own.
        self.ref_path.parent().map_or(Ok(()), fs::create_dir_all)?;
        replace(&self.ref_path, &self.dir, |path| fs::write(path, commit))
    }

    /// Downloads a file's blob unless it is there, and links it into the snapshot as `name`.
    fn fetch(&self, mut download: Download<'_>, commit: &str, name: &str) -> Result<()> {
        let etag = blob_name(&mut download).unwrap_or_else(|| format!("{commit}-{}", download.file.name.replace('/', "-")));
        let (blob, link) = (self.blob(&etag), self.snapshot(commit).join(name));
        for dir in [Some(self.locks.as_path()), blob.parent(), link.parent()].into_iter().flatten() {
            fs::create_dir_all(dir).map_err(HubError::io(dir))?;
        }
        let _lock = lock(&self.locks.join(format!("{etag}.lock")), &download);
        if !download.file.is_at(&blob) {
            download.save(&self.blob(&format!("{etag}.incomplete")), &blob)?;
        }
        if download.file.is_at(&link) {
            return Ok(());
        }
        // A dangling link or a damaged copy may be in the way.
        let up = "../".repeat(1 + download.file.name.split('/').count());
        replace(&link, &self.dir, |path| std::os::unix::fs::symlink(format!("{up}blobs/{etag}"), path)).map_err(HubError::io(&link))
    }
}

/// A file's ETag, from the listing or else from the server. One that is a SHA-256 digest is verified as the listing's would be.
fn blob_name(download: &mut Download<'_>) -> Option<String> {
    let file = &mut download.file;
    let listed = file.lfs.as_ref().map(|lfs| lfs.sha256.clone()).or_else(|| file.git_hash.clone());
    let etag = listed.or_else(|| download.client.etag(&download.path)).filter(|etag| is_plain(etag))?;
    if etag.len() == SHA256_DIGITS && etag.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        file.lfs = Some(Lfs { sha256: etag.to_ascii_lowercase() });
    }
    Some(etag)
}

/// Waits for any other process that downloads the same blob. Its timeouts bound how long it can stall. The lock only saves a second
/// download, so a file system without locks is no error.
fn lock(path: &Path, download: &Download<'_>) -> Option<File> {
    let file = File::options().append(true).create(true).open(path).ok()?;
    if matches!(file.try_lock(), Err(TryLockError::WouldBlock)) {
        (download.progress)(&format!("waiting for another process to download {}", download.file.name));
        file.lock().ok()?;
    }
    Some(file)
}

/// Makes a file under another name and then renames it, so that `path` is never missing or half written.
fn replace(path: &Path, scratch: &Path, make: impl FnOnce(&Path) -> std::io::Result<()>) -> std::io::Result<()> {
    let temporary = unique(&scratch.join("new.tmp"));
    make(&temporary).and_then(|()| fs::rename(&temporary, path)).inspect_err(|_| drop(fs::remove_file(&temporary)))
}
