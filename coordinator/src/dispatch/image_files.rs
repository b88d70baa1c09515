//! The image files of running requests, from which nodes ask for pieces. Requests that have the same file share it.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};

use millrace_host::Hold;
use millrace_types::identity::Owner;
use millrace_types::message::ImageRequest;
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
    /// The newer generation first. A digest covers only its tenant's name, which a later tenant may have again.
    sound: [HashSet<(Owner, Digest)>; 2],
}

/// Nodes can get it for as long as this lives.
pub(crate) struct ImageFile {
    pub(crate) bytes: Vec<u8>,
    pub(crate) digest: Digest,
    tenant: String,
    files: ImageFiles,
    _memory: Arc<Hold>,
}

impl ImageFiles {
    /// `None` if the tenant holds too much already. `digest` is of the tenant and the bytes, and `memory` counts those.
    pub(crate) fn hold(&self, tenant: &str, digest: Digest, bytes: Vec<u8>, memory: Arc<Hold>) -> Option<Arc<ImageFile>> {
        let mut table = self.0.lock();
        if let Some(file) = table.files.get(&digest).and_then(Weak::upgrade) {
            return Some(file);
        }
        let held = table.tenant_bytes.get(tenant).copied().unwrap_or(0) + bytes.len();
        if held > TENANT_BYTES_MAX {
            return None;
        }
        let file = Arc::new(ImageFile { bytes, digest, tenant: tenant.into(), files: self.clone(), _memory: memory });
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
    pub(crate) fn is_known_sound(&self, owner: Owner) -> bool {
        self.files.0.lock().sound.iter().any(|sound| sound.contains(&(owner, self.digest)))
    }

    pub(crate) fn note_sound(&self, owner: Owner) {
        let sound = &mut self.files.0.lock().sound;
        if sound[0].len() >= SOUND_MAX {
            sound[1] = std::mem::take(&mut sound[0]);
        }
        sound[0].insert((owner, self.digest));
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
        let hold =
            |tenant, name, bytes| files.hold(tenant, [name; 32], bytes, millrace_host::Budget::default().hold(tenant).into());
        let mut held = Vec::from([1, 1, 2].map(|name| hold("a", name, half()).unwrap()));
        assert!(hold("a", 3, vec![0]).is_none() && hold("b", 4, vec![0]).is_some());
        held.pop();
        assert!(hold("a", 3, vec![0]).is_some());
        held[0].note_sound(Owner(1));
        assert_eq!([1, 2].map(|owner| held[0].is_known_sound(Owner(owner))), [true, false]);
        drop(held);
        let table = files.0.lock();
        assert!(table.files.is_empty() && table.tenant_bytes.is_empty());
    }
}
