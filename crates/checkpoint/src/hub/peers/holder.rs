//! The source's side: the files that Millrace reads of one model, and no others. A peer names a piece by its number, never a path.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use super::super::commit::small_files;
use super::super::{is_plain, snapshot_of};
use super::manifest::{Digest, Layout, Listed, ModelFile, Pieces};
use crate::Checkpoint;

/// A model's files, open for reading pieces.
pub struct Holder {
    layout: Layout,
    pieces: Pieces,
    files: Vec<File>,
    config: Digest,
}

impl Holder {
    /// Reads no weights.
    ///
    /// # Errors
    /// A file cannot be opened, or has a name that peers would refuse.
    pub fn open(model: &Checkpoint) -> io::Result<Self> {
        let (layout, paths) = layout(model);
        layout.check().map_err(|reason| io::Error::other(format!("the manifest {reason}")))?;
        let files = paths.iter().map(File::open).collect::<io::Result<_>>()?;
        Ok(Self { pieces: Pieces::of(&layout), layout, files, config: model.config_digest() })
    }

    /// For [`Manifest::parse`](super::Manifest::parse). Reads all weights, on so many `threads`.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn manifest(&self, threads: usize) -> io::Result<Vec<u8>> {
        let all: Vec<u32> = self.pieces.weights().collect();
        let digest = |piece: &u32| Ok(self.pieces.digest(*piece, &self.read(*piece)?));
        let shares: Vec<io::Result<Vec<Digest>>> = std::thread::scope(|scope| {
            let shares = all.chunks(all.len().div_ceil(threads.max(1)));
            let running: Vec<_> = shares.map(|share| scope.spawn(move || share.iter().map(digest).collect())).collect();
            running.into_iter().map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
        });
        let digests = shares.into_iter().collect::<io::Result<Vec<_>>>()?.concat().concat();
        Ok(serde_json::to_vec(&Listed { layout: self.layout.clone(), config: self.config, digests })?)
    }

    /// At most [`PIECE_BYTES`](super::PIECE_BYTES).
    ///
    /// # Errors
    /// There is no such piece, or a file cannot be read.
    pub fn read(&self, piece: u32) -> io::Result<Vec<u8>> {
        self.pieces.read(&self.files, piece)
    }
}

/// With the path of each file.
pub(super) fn layout(model: &Checkpoint) -> (Layout, Vec<PathBuf>) {
    let (mut files, mut paths, is_directory) = (Vec::new(), Vec::new(), model.path().is_dir());
    for (file, digested) in model.weights.files.iter().zip(&model.weights.digested) {
        let name = if is_directory { file_name(file.path()) } else { gguf_name(file.path()) };
        files.push(ModelFile { name, bytes: digested.end as u64, weights_from: Some(digested.start as u64) });
        paths.push(file.path().to_owned());
    }
    for name in small_files().filter(|_| is_directory) {
        let path = model.path().join(name);
        if let Some(metadata) = path.metadata().ok().filter(std::fs::Metadata::is_file) {
            files.push(ModelFile { name: name.into(), bytes: metadata.len(), weights_from: None });
            paths.push(path);
        }
    }
    (Layout { files, settings: model.weights.settings().collect() }, paths)
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Its name in the repository. Outside the cache a GGUF file may have any name, so it gets a plain one.
fn gguf_name(path: &Path) -> String {
    let snapshot = path.ancestors().skip(1).find(|dir| snapshot_of(dir).is_some());
    let in_snapshot = snapshot.and_then(|dir| path.strip_prefix(dir).ok()?.to_str()).filter(|name| name.split('/').all(is_plain));
    let name = in_snapshot.map_or_else(|| super::super::plain(&file_name(path)), str::to_owned);
    if name.ends_with(".gguf") { name } else { format!("{name}.gguf") }
}
