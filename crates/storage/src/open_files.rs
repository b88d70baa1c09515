//! What a load has found and opened. It reads each file once for every block and slice, and NFS asks its server at every open.
//!
//! All of this may be out of date, so a read that fails with it is repeated without it.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use millrace_scheduler::tier::Key;
use millrace_types::ids::{AttemptId, BlockHash};
use parking_lot::Mutex;

use crate::File;
use crate::layered::Headers;

/// The place of an open file. The thread that opens it holds the lock, so that the others wait for the result.
type Slot = Arc<Mutex<Option<Arc<dyn File>>>>;

/// The answers to one kind of lookup. Each is asked for once.
pub(crate) struct Answers<K, V>(Mutex<BTreeMap<K, Arc<OnceLock<V>>>>);

impl<K: Ord, V: Clone> Answers<K, V> {
    pub fn get(&self, key: K, look_up: impl FnOnce() -> V) -> V {
        let answer = self.0.lock().entry(key).or_default().clone();
        answer.get_or_init(look_up).clone()
    }
}

/// What a load has looked up: the files and links of shared storage, and the headers of a disk's runs.
pub(crate) struct Lookups {
    pub files: Answers<Key, bool>,
    pub links: Answers<BlockHash, Option<Vec<BlockHash>>>,
    pub headers: Answers<PathBuf, Option<Arc<Headers>>>,
}

impl Default for Lookups {
    fn default() -> Self {
        Self { files: Answers(Mutex::default()), links: Answers(Mutex::default()), headers: Answers(Mutex::default()) }
    }
}

#[derive(Default)]
struct Load {
    lookups: Arc<Lookups>,
    slots: BTreeMap<PathBuf, Slot>,
    /// The paths of the slots, oldest first.
    order: VecDeque<PathBuf>,
}

/// The files of all loads, by their gates. No file is opened or closed under the lock.
pub(crate) struct OpenFiles {
    files_max: usize,
    loads: Mutex<BTreeMap<AttemptId, Load>>,
}

impl OpenFiles {
    pub fn new(files_max: usize) -> Self {
        Self { files_max, loads: Mutex::default() }
    }

    /// `None` if nothing is kept for loads.
    pub fn lookups(&self, gate: AttemptId) -> Option<Arc<Lookups>> {
        (self.files_max > 0).then(|| self.loads.lock().entry(gate).or_default().lookups.clone())
    }

    /// The file that a load has opened at `path`, or else the result of `open`.
    pub fn get(&self, gate: AttemptId, path: &Path, open: impl FnOnce() -> io::Result<Box<dyn File>>) -> io::Result<Arc<dyn File>> {
        if self.files_max == 0 {
            return open().map(Arc::from);
        }
        let slot = self.slot(gate, path);
        let mut kept = slot.lock();
        if let Some(file) = &*kept {
            return Ok(file.clone());
        }
        Ok(kept.insert(Arc::from(open()?)).clone())
    }

    /// Closes one file of a load. Returns whether loads keep files at all, so that this one may have been replaced.
    pub fn forget(&self, gate: AttemptId, path: &Path) -> bool {
        let slot = self.loads.lock().get(&gate).and_then(|load| load.slots.get(path).cloned());
        if let Some(slot) = slot {
            *slot.lock() = None;
        }
        self.files_max > 0
    }

    pub fn close(&self, gate: AttemptId) {
        let load = self.loads.lock().remove(&gate);
        drop(load);
    }

    /// At the limit, the load with the most files gives up its oldest.
    fn slot(&self, gate: AttemptId, path: &Path) -> Slot {
        let mut loads = self.loads.lock();
        if let Some(slot) = loads.get(&gate).and_then(|load| load.slots.get(path)) {
            return slot.clone();
        }
        let mut displaced = None;
        if loads.values().map(|load| load.order.len()).sum::<usize>() >= self.files_max
            && let Some(largest) = loads.values_mut().max_by_key(|load| load.order.len())
            && let Some(oldest) = largest.order.pop_front()
        {
            displaced = largest.slots.remove(&oldest);
        }
        let load = loads.entry(gate).or_default();
        load.order.push_back(path.to_owned());
        let slot = load.slots.entry(path.to_owned()).or_default().clone();
        drop(loads);
        drop(displaced);
        slot
    }
}
