//! Lists and deletes the models in the Hugging Face cache.

use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};

use super::commit::has_weights;
use super::gguf::{GgufModels, files_below, parts};
use super::shared_blobs::SharedBlob;
use super::{Hub, HubError, HubErrorKind, ModelId, Result};

/// One commit of a repository in the cache, or one GGUF model of that commit.
#[derive(Clone, Debug)]
pub struct CachedModel {
    /// With the commit as its revision.
    pub id: ModelId,
    /// The branches and tags that named this commit when they were last downloaded.
    pub refs: Vec<String>,
    /// What `--model` would open.
    pub path: PathBuf,
    /// The size of its files. Commits may share some.
    pub bytes: u64,
    /// Whether all safetensors or GGUF files of a model or an adapter are there.
    pub has_weights: bool,
    files: Vec<PathBuf>,
}

/// What [`Hub::removal`] has found to delete.
#[derive(Debug)]
pub struct Removal {
    /// The models that go.
    pub models: Vec<CachedModel>,
    /// The disk space that this frees.
    pub bytes: u64,
    paths: Vec<PathBuf>,
    shared: Vec<SharedBlob>,
}

impl Hub {
    /// Every model in the cache, whichever program downloaded it, by name.
    ///
    /// # Errors
    /// There is no cache directory to look in.
    pub fn cached_models(&self) -> Result<Vec<CachedModel>> {
        let of_folder = |dir: PathBuf| {
            let repository = dir.file_name()?.to_str()?.strip_prefix("models--")?.replacen("--", "/", 1);
            Some(with_partial_files(&dir, &repository))
        };
        Ok(entries(&self.root()?).into_iter().filter_map(of_folder).flatten().collect())
    }

    /// The files of `id`: of its quantization if it has one, and of every commit unless `one_revision`. A commit may be abbreviated.
    ///
    /// # Errors
    /// The cache has no such model, or another process is downloading files of the repository.
    pub fn removal(&self, id: &ModelId, one_revision: bool) -> Result<Removal> {
        let root = self.root()?;
        let dir = root.join(id.folder());
        let (mut models, kept): (Vec<_>, Vec<_>) =
            models_in(&dir, &id.repository).into_iter().partition(|model| model.is_named(id, one_revision));
        let is_all = id.quantization.is_none() && !one_revision;
        if models.is_empty() && !(is_all && dir.is_dir()) {
            return Err(HubError::new(HubErrorKind::NotFound, format_args!("it is not in {}", root.display())));
        }
        if one_revision && models.iter().any(|model| model.id.revision != models[0].id.revision) {
            return Err(HubError::failed(format_args!("several commits begin with {}", id.revision)));
        }
        if entries(&root.join(".locks").join(id.folder())).iter().any(|lock| is_held(lock)) {
            return Err(HubError::new(HubErrorKind::Busy, "another process is downloading it"));
        }
        let paths = if kept.is_empty() && (is_all || id.quantization.is_none() || partial_files(&dir).is_empty()) {
            vec![dir]
        } else {
            paths_of(&dir, &models, &kept)
        };
        let files: BTreeSet<PathBuf> =
            paths.iter().flat_map(|path| if path.is_dir() { all_files(path) } else { vec![path.clone()] }).collect();
        let shared = SharedBlob::freed_by(&root, &files);
        let own = files.iter().filter_map(|file| file.symlink_metadata().ok()).filter(fs::Metadata::is_file).map(|file| file.len());
        let bytes = own.chain(shared.iter().map(SharedBlob::bytes)).sum();
        models.sort_by_key(|model| model.id.name());
        Ok(Removal { models, bytes, paths, shared })
    }
}

impl Removal {
    /// Deletes the files. A process that has them open keeps them until it ends.
    ///
    /// # Errors
    /// A file cannot be deleted.
    pub fn apply(&self) -> Result<()> {
        let remove = |path: &Path| if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
        self.paths.iter().try_for_each(|path| remove(path).map_err(HubError::io(path)))?;
        self.shared.iter().try_for_each(|blob| blob.remove().map_err(HubError::io(blob.path())))
    }
}

impl CachedModel {
    fn is_named(&self, id: &ModelId, one_revision: bool) -> bool {
        let is_commit = id.revision.len() >= 7 && self.id.revision.starts_with(&id.revision);
        let is_selected = |quantization: &String| {
            let snapshot = self.snapshot();
            GgufModels::in_cache(snapshot).select(quantization).is_ok_and(|name| snapshot.join(name) == self.path)
        };
        (!one_revision || is_commit || self.refs.contains(&id.revision)) && id.quantization.as_ref().is_none_or(is_selected)
    }

    fn snapshot(&self) -> &Path {
        let is_snapshot = |dir: &&Path| dir.parent().is_some_and(|parent| parent.ends_with("snapshots"));
        self.path.ancestors().find(is_snapshot).unwrap_or(&self.path)
    }
}

fn models_in(dir: &Path, repository: &str) -> Vec<CachedModel> {
    let mut models = Vec::new();
    for snapshot in entries(&dir.join("snapshots")) {
        let revision = snapshot.file_name().unwrap_or_default().display().to_string();
        let refs = refs_of(dir, &revision);
        let model = |quantization: Option<&str>, path: PathBuf, files: Vec<PathBuf>| CachedModel {
            id: ModelId {
                repository: repository.into(),
                revision: revision.clone(),
                quantization: quantization.map(str::to_owned),
            },
            refs: refs.clone(),
            bytes: files.iter().filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum(),
            has_weights: quantization.is_some() || has_weights(&path) || path.join(crate::lora::WEIGHTS[0]).exists(),
            path,
            files,
        };
        let (ggufs, mut rest) = (GgufModels::in_cache(&snapshot), all_files(&snapshot));
        for first in ggufs.names() {
            let files: Vec<PathBuf> = parts(first).iter().map(|part| snapshot.join(part)).collect();
            rest.retain(|file| !files.contains(file));
            models.push(model(Some(ggufs.label(first)), snapshot.join(first), files));
        }
        models.extend((!rest.is_empty()).then(|| model(None, snapshot, rest)));
    }
    models
}

fn refs_of(dir: &Path, commit: &str) -> Vec<String> {
    let refs = dir.join("refs");
    let named = files_below(&refs).into_iter().filter(|path| fs::read_to_string(path).is_ok_and(|held| held.trim() == commit));
    let names: BTreeSet<String> = named.filter_map(|path| Some(path.strip_prefix(&refs).ok()?.to_str()?.into())).collect();
    names.into_iter().collect()
}

/// What only `models` use of the repository in `dir`: links, then blobs.
fn paths_of(dir: &Path, models: &[CachedModel], kept: &[CachedModel]) -> Vec<PathBuf> {
    let blobs = |models: &[CachedModel]| -> BTreeSet<PathBuf> {
        let targets = models.iter().flat_map(|model| &model.files).filter_map(|file| fs::read_link(file).ok());
        targets.filter_map(|target| Some(dir.join("blobs").join(target.file_name()?))).filter(|blob| blob.is_file()).collect()
    };
    let mut paths = BTreeSet::new();
    for model in models {
        if kept.iter().any(|other| other.id.revision == model.id.revision) {
            paths.extend(model.files.iter().cloned());
        } else {
            paths.extend(model.refs.iter().map(|name| dir.join("refs").join(name)).chain([model.snapshot().into()]));
        }
    }
    paths.into_iter().chain(&blobs(models) - &blobs(kept)).collect()
}

/// Those from which a download could resume.
fn partial_files(dir: &Path) -> Vec<PathBuf> {
    entries(&dir.join("blobs")).into_iter().filter(|blob| blob.extension().is_some_and(|ending| ending == "incomplete")).collect()
}

/// [`models_in`], where interrupted downloads count for a model without weights.
fn with_partial_files(dir: &Path, repository: &str) -> Vec<CachedModel> {
    let mut models = models_in(dir, repository);
    let bytes = partial_files(dir).iter().filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum();
    if let Some(model) = models.iter_mut().find(|model| !model.has_weights) {
        model.bytes += bytes;
    } else if let Some(path) = entries(&dir.join("snapshots")).pop().filter(|_| bytes > 0) {
        let revision = path.file_name().unwrap_or_default().display().to_string();
        let id = ModelId { repository: repository.into(), revision, quantization: None };
        models.push(CachedModel { id, refs: Vec::new(), path, bytes, has_weights: false, files: Vec::new() });
    }
    models
}

fn is_held(lock: &Path) -> bool {
    File::open(lock).is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

fn all_files(dir: &Path) -> Vec<PathBuf> {
    let below = |path: PathBuf| if path.symlink_metadata().is_ok_and(|own| own.is_dir()) { all_files(&path) } else { vec![path] };
    entries(dir).into_iter().flat_map(below).collect()
}

/// Sorted, and none if `dir` is missing.
fn entries(dir: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<PathBuf> = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    paths.sort();
    paths
}
