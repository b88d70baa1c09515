//! The image files of running requests, from which nodes ask for pieces. Requests that have the same file share it.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};

use millrace_core::message::ImageRequest;
use parking_lot::Mutex;

/// Bytes of files that one tenant's running requests hold on a gateway.
pub(crate) const TENANT_BYTES_MAX: usize = 1 << 30;
/// Files of which it is remembered that they decode, in each of two generations.
const SOUND_MAX: usize = 1 << 16;

type Digest = [u8; 32];

/// Clones share the files.
#[derive(Clone, Default)]
pub(crate) struct ImageFiles(Arc<Mutex<Table>>);

#[derive(Default)]
struct Table {
    files: HashMap<Digest, Weak<ImageFile>>,
    tenant_bytes: HashMap<String, usize>,
    /// The newer generation first.
    sound: [HashSet<Digest>; 2],
}

/// Nodes can get it for as long as this lives.
pub(crate) struct ImageFile {
    pub(crate) bytes: Vec<u8>,
    pub(crate) digest: Digest,
    tenant: String,
    files: ImageFiles,
}

impl ImageFiles {
    /// `None` if the tenant holds too much already. `digest` is of the tenant and the bytes.
    pub(crate) fn hold(&self, tenant: &str, digest: Digest, bytes: Vec<u8>) -> Option<Arc<ImageFile>> {
        let mut table = self.0.lock();
        if let Some(file) = table.files.get(&digest).and_then(Weak::upgrade) {
            return Some(file);
        }
        let held = table.tenant_bytes.get(tenant).copied().unwrap_or(0) + bytes.len();
        if held > TENANT_BYTES_MAX {
            return None;
        }
        let file = Arc::new(ImageFile { bytes, digest, tenant: tenant.into(), files: self.clone() });
        table.tenant_bytes.insert(tenant.into(), held);
        table.files.insert(digest, Arc::downgrade(&file));
        Some(file)
    }

    /// The answer to a node.
    pub(crate) fn piece(&self, asked: &ImageRequest) -> Vec<u8> {
        let file = self.0.lock().files.get(&asked.file).and_then(Weak::upgrade);
        asked.piece_of(file.as_ref().map(|file| file.bytes.as_slice()))
    }
}

impl ImageFile {
    /// Whether it has been decoded before. An agent sends all its screenshots again with each turn.
    pub(crate) fn is_known_sound(&self) -> bool {
        self.files.0.lock().sound.iter().any(|sound| sound.contains(&self.digest))
    }

    pub(crate) fn note_sound(&self) {
        let sound = &mut self.files.0.lock().sound;
        if sound[0].len() >= SOUND_MAX {
            sound[1] = std::mem::take(&mut sound[0]);
        }
        sound[0].insert(self.digest);
    }
}

impl Drop for ImageFile {
    fn drop(&mut self) {
        let mut table = self.files.0.lock();
        // Another request may have brought the same file since the last reference went.
        if table.files.get(&self.digest).is_some_and(|file| file.strong_count() == 0) {
            table.files.remove(&self.digest);
        }
        table.tenant_bytes.entry(self.tenant.clone()).and_modify(|held| *held -= self.bytes.len());
        table.tenant_bytes.retain(|_, held| *held > 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tenant_holds_a_bounded_amount_and_each_file_once() {
        let (files, half) = (ImageFiles::default(), || vec![0; TENANT_BYTES_MAX / 2]);
        let mut held = Vec::from([1, 1, 2].map(|name| files.hold("a", [name; 32], half()).unwrap()));
        assert!(files.hold("a", [3; 32], vec![0]).is_none() && files.hold("b", [4; 32], vec![0]).is_some());
        held.pop();
        assert!(files.hold("a", [3; 32], vec![0]).is_some());
        drop(held);
        let table = files.0.lock();
        assert!(table.files.is_empty() && table.tenant_bytes.is_empty());
    }
}
