//! The blobs that `huggingface_hub` keeps once for the whole cache, as `blobs/XX/HASH`.
//!
//! A repository's blob is then a link to one. `HASH.refs` lists such links, and `HASH.lock` guards both files.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// A shared blob, and the cache that it is in.
#[derive(Debug)]
pub(super) struct SharedBlob {
    root: PathBuf,
    path: PathBuf,
}

impl SharedBlob {
    /// Those that no link but `links` leads to.
    pub(super) fn freed_by(root: &Path, links: &BTreeSet<PathBuf>) -> Vec<Self> {
        let Ok(store) = root.join("blobs").canonicalize() else { return Vec::new() };
        let targets = links.iter().filter_map(|link| link.canonicalize().ok());
        let targets: BTreeSet<PathBuf> = targets.filter(|target| target.ancestors().nth(2) == Some(&store)).collect();
        let blobs = targets.into_iter().map(|path| Self { root: root.into(), path });
        blobs.filter(|blob| blob.links().is_some_and(|all| all.is_subset(links))).collect()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.path.metadata().map_or(0, |data| data.len())
    }

    /// Deletes it, unless a link has come meanwhile.
    pub(super) fn remove(&self) -> io::Result<()> {
        let lock = File::options().append(true).create(true).open(self.path.with_extension("lock"))?;
        lock.lock()?;
        if self.links().is_some_and(|links| links.is_empty()) {
            fs::remove_file(&self.path)?;
            fs::remove_file(self.path.with_extension("refs"))?;
        }
        Ok(())
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// `None` without a list, since any repository may then need the blob.
    fn links(&self) -> Option<BTreeSet<PathBuf>> {
        let listed = fs::read_to_string(self.path.with_extension("refs")).ok()?;
        let leads_here = |link: &PathBuf| match link.canonicalize() {
            Ok(target) => target == self.path,
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        };
        Some(listed.lines().map(|line| self.root.join(line)).filter(leads_here).collect())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::super::Hub;
    use super::*;

    #[test]
    fn a_shared_blob_goes_with_its_last_link_and_partial_files_are_listed() {
        let cache = tempfile::tempdir().unwrap();
        let (root, hash) = (cache.path(), "ab".repeat(32));
        let blob = root.join("blobs/ab").join(&hash);
        fs::create_dir_all(root.join("blobs/ab")).unwrap();
        fs::write(&blob, [0; 1000]).unwrap();
        fs::write(blob.with_extension("refs"), "models--o--a/blobs/e\nmodels--o--b/blobs/e\nmodels--o--gone/blobs/e\n").unwrap();
        for dir in ["models--o--a", "models--o--b", "models--o--c"].map(|name| root.join(name)) {
            ["blobs", "snapshots/c0"].iter().for_each(|below| fs::create_dir_all(dir.join(below)).unwrap());
            if dir.ends_with("models--o--c") {
                fs::write(dir.join("blobs/e.millrace-01.incomplete"), [0; 64]).unwrap();
            } else {
                symlink(format!("../../blobs/ab/{hash}"), dir.join("blobs/e")).unwrap();
                symlink("../../blobs/e", dir.join("snapshots/c0/model.safetensors")).unwrap();
            }
        }
        let hub = Hub { cache: Some(root.into()), ..Hub::from_env() };
        assert_eq!(hub.cached_models().unwrap().iter().map(|model| model.bytes).collect::<Vec<_>>(), [1000, 1000, 64]);
        for (name, freed) in [("o/a", 0), ("o/c", 64), ("o/b", 1000)] {
            assert!(blob.exists());
            let removal = hub.removal(&name.parse().unwrap(), false).unwrap();
            removal.apply().unwrap();
            assert_eq!(removal.bytes, freed, "{name}");
        }
        assert!(!blob.exists() && hub.cached_models().unwrap().is_empty());
    }
}
