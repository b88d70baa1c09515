//! The receiver's side. Pieces go into a directory beside the snapshots, which a later process resumes. The files move into the
//! snapshot only when they open as the model that the cluster has agreed on.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::super::cache::Store;
use super::super::commit::CONFIG;
use super::super::gguf::files_below;
use super::super::{Hub, HubError, ModelId};
use super::PeerError;
use super::holder::layout;
use super::manifest::{Layout, Manifest, ModelFile, Place, root};
use crate::{Checkpoint, HfOverrides, WeightFiles};

/// A model that is being received.
pub struct Assembly {
    manifest: Manifest,
    dir: PathBuf,
    snapshot: PathBuf,
    files: Vec<File>,
    /// An earlier attempt may have left pieces.
    resumes: bool,
    _lock: Option<File>,
}

impl Assembly {
    /// Begins or resumes `id`, which names a commit. Waits for another process that does the same, and gives `None` if the model is
    /// then in the cache.
    ///
    /// # Errors
    /// The cache cannot be written.
    pub fn open(hub: &Hub, id: &ModelId, manifest: Manifest) -> Result<Option<Self>, HubError> {
        let store = Store::new(&hub.root()?, id);
        let name = format!("peers-{}-{}", id.revision, id.quantization.as_deref().unwrap_or_default().to_ascii_lowercase());
        let (dir, snapshot) = (store.blob(&format!("{name}.incomplete")), store.snapshot(&id.revision));
        fs::create_dir_all(&store.locks).map_err(HubError::io(&store.locks))?;
        // Some file systems have no locks.
        let lock = File::create(store.locks.join(format!("{name}.lock"))).and_then(|file| file.lock().map(|()| file)).ok();
        if hub.cached(id).is_some() {
            return Ok(None);
        }
        let resumes = dir.exists();
        let files = create(&dir, &manifest.listed.layout).map_err(HubError::io(&dir))?;
        Ok(Some(Self { manifest, dir, snapshot, files, resumes, _lock: lock }))
    }

    /// The size of all files.
    pub fn bytes(&self) -> u64 {
        self.manifest.listed.layout.files.iter().map(|file| file.bytes).sum()
    }

    /// The pieces that are no weights. Only the source of the manifest has them, and [`Self::finish`] checks them.
    pub fn other_pieces(&self) -> Vec<u32> {
        self.manifest.pieces.others().collect()
    }

    /// The pieces of the weights that are not there yet. Any source has them. Reads what an earlier attempt has left.
    pub fn missing_weights(&self) -> Vec<u32> {
        let pieces = &self.manifest.pieces;
        let is_there = |piece: u32| pieces.read(&self.files, piece).is_ok_and(|bytes| self.is_right(piece, &bytes));
        pieces.weights().filter(|piece| !(self.resumes && is_there(*piece))).collect()
    }

    /// Verifies a piece and writes it.
    ///
    /// # Errors
    /// [`PeerError`].
    pub fn store(&self, piece: u32, bytes: &[u8]) -> Result<(), PeerError> {
        let places = self.manifest.pieces.places(piece);
        let fits = places.last().is_some_and(|(last, _)| last.end == bytes.len())
            && places.iter().all(|(range, place)| !matches!(place, Place::Literal(literal) if **literal != bytes[range.clone()]));
        if !fits || self.manifest.pieces.weights().contains(&piece) && !self.is_right(piece, bytes) {
            return Err(PeerError::Wrong(format!("piece {piece} does not match its checksum")));
        }
        for (range, place) in places {
            if let Place::File { index, offset } = place {
                self.files[index].write_all_at(&bytes[range], offset).map_err(HubError::io(&self.dir))?;
            }
        }
        Ok(())
    }

    /// Call it when every piece is stored. Checks the config and the tokenizer, and gives what to open.
    ///
    /// # Errors
    /// [`PeerError`].
    pub fn finish(&self, overrides: &HfOverrides) -> Result<PathBuf, PeerError> {
        let Manifest { listed, agreed, .. } = &self.manifest;
        let model_in = |dir: &Path| listed.layout.gguf().map_or_else(|| dir.to_owned(), |name| dir.join(name));
        let model = Checkpoint::open_with(&model_in(&self.dir), WeightFiles::Required, overrides)
            .map_err(|error| PeerError::Wrong(format!("its files do not open: {error}")))?;
        let weights = crate::identity::with_config(&root(self.manifest.digests()), &model.config_digest());
        for (part, differs) in [
            ("list of files", !is_same_but_for_directories(&layout(&model).0, &listed.layout)),
            ("config, with this node's --hf-overrides,", weights != agreed.weights),
            ("tokenizer", model.tokenizer_digest() != agreed.tokenizer),
        ] {
            if differs {
                return Err(PeerError::Wrong(format!("its {part} is not the cluster's")));
            }
        }
        self.publish().map_err(HubError::io(&self.snapshot))?;
        Ok(model_in(&self.snapshot))
    }

    fn is_right(&self, piece: u32, bytes: &[u8]) -> bool {
        self.manifest.pieces.digest(piece, bytes) == self.manifest.digests()[piece as usize]
    }

    /// The config comes last, as in a download from the Hub.
    fn publish(&self) -> io::Result<()> {
        self.files.iter().try_for_each(File::sync_all)?;
        let mut files: Vec<&ModelFile> = self.manifest.listed.layout.files.iter().collect();
        files.sort_by_key(|file| file.name == CONFIG);
        for ModelFile { name, bytes, .. } in files {
            let path = self.snapshot.join(name);
            // One that came from the Hub stays.
            if !path.metadata().is_ok_and(|found| found.len() == *bytes) {
                path.parent().map_or(Ok(()), fs::create_dir_all)?;
                fs::rename(self.dir.join(name), path)?;
            }
        }
        fs::remove_dir_all(&self.dir)
    }
}

/// Opens each file at its full length, and deletes those of another manifest.
fn create(dir: &Path, layout: &Layout) -> io::Result<Vec<File>> {
    let paths: Vec<PathBuf> = layout.files.iter().map(|file| dir.join(&file.name)).collect();
    files_below(dir).iter().filter(|found| !paths.contains(found)).try_for_each(fs::remove_file)?;
    let open = |(path, listed): (&PathBuf, &ModelFile)| {
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        let file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
        file.set_len(listed.bytes).map(|()| file)
    };
    paths.iter().zip(&layout.files).map(open).collect()
}

/// Outside a snapshot, the name of a GGUF file lacks its directory.
fn is_same_but_for_directories(found: &Layout, listed: &Layout) -> bool {
    let key = |file: &ModelFile| (file.name.rsplit('/').next().map(str::to_owned), file.bytes, file.weights_from);
    found.settings == listed.settings && found.files.iter().map(key).eq(listed.files.iter().map(key))
}
