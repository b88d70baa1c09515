//! A model's files in pieces, for nodes that get them from each other. No network here: a [`Holder`] reads pieces, and an [`Assembly`]
//! verifies them and fills the Hugging Face cache.
//!
//! The digest of the weights that a cluster has agreed on is the root of a BLAKE3 tree, and a piece is a subtree of it. So a
//! [`Manifest`] is checked against that digest before any weight moves, and each piece against the manifest, whoever sent it.

mod assembly;
mod holder;
mod manifest;

use std::path::{Path, PathBuf};

pub use self::assembly::Assembly;
pub use self::holder::Holder;
pub use self::manifest::{Agreed, MANIFEST_BYTES_MAX, Manifest, PIECE_BYTES};
use super::cache::Store;
use super::{Files, Hub, HubError, ModelId, gguf, only_gguf, snapshot_of};

/// The organisation under which the cache keeps models that have no Hugging Face id.
const UNNAMED: &str = "millrace-peers/";
const COMMIT_DIGITS: usize = 40;

/// Why a model could not be assembled.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    /// What the source sent is not the cluster's model.
    #[error("{0}")]
    Wrong(String),
    /// The cache cannot be written.
    #[error(transparent)]
    Local(#[from] HubError),
}

impl ModelId {
    /// The id of the model at `path`, at its commit, if that is in the cache.
    pub fn of_cached(path: &Path) -> Option<Self> {
        let (repository, revision) = path.ancestors().take(if path.is_dir() { 1 } else { usize::MAX }).find_map(snapshot_of)?;
        let quantization = path.file_name().filter(|_| !path.is_dir()).map(|name| gguf::stem(&name.to_string_lossy()).to_owned());
        Some(Self { repository, revision, quantization })
    }

    /// The place in the cache for a cluster's model that is known only by its name and digests.
    pub fn of_cluster(name: &str, agreed: &Agreed) -> Self {
        let name = super::plain(name.rsplit('/').find(|part| !part.is_empty()).unwrap_or("model"));
        let digest = blake3::Hasher::new().update(&agreed.weights).update(&agreed.tokenizer).finalize();
        Self { repository: format!("{UNNAMED}{name:.96}"), revision: digest.to_hex()[..COMMIT_DIGITS].into(), quantization: None }
    }

    /// Whether its revision is a commit, and so cannot move.
    pub fn is_pinned(&self) -> bool {
        self.revision.len() == COMMIT_DIGITS && self.revision.bytes().all(|digit| digit.is_ascii_hexdigit())
    }

    /// Whether `held`, from [`Self::of_cached`], is this model at some commit.
    pub fn is_model_of(&self, held: &Self) -> bool {
        let has_quantization = match (&self.quantization, &held.quantization) {
            (Some(wanted), Some(name)) => gguf::before_quantization(name, wanted).is_some(),
            (wanted, name) => wanted == name,
        };
        self.repository == held.repository && has_quantization && held.is_pinned()
    }
}

impl Hub {
    /// What to open, if the cache has all of the model.
    pub fn cached(&self, id: &ModelId) -> Option<PathBuf> {
        let store = Store::new(&self.root().ok()?, id);
        let unnamed_gguf = || only_gguf(&store.snapshot(&id.revision)).filter(|_| id.repository.starts_with(UNNAMED));
        store.cached(Files::All).and_then(|dir| id.path_in(&dir).ok()).or_else(unnamed_gguf)
    }

    /// The commit that `id` names now. Asks once.
    ///
    /// # Errors
    /// As [`Self::commit`].
    pub fn current_commit(&self, id: &ModelId) -> Result<String, HubError> {
        Ok(self.list(id, Files::All, None)?.hash().into())
    }

    /// Lets [`Self::cached`] find `commit` under the branch or tag of `id`.
    ///
    /// # Errors
    /// The cache cannot be written.
    pub fn record(&self, id: &ModelId, commit: &str) -> Result<(), HubError> {
        let root = self.root()?;
        Store::new(&root, id).record(commit).map_err(HubError::io(&root))
    }
}

#[cfg(test)]
mod tests;
