//! Finds the KV of adapters that have been removed. No request can hit it again, so it goes before any other.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use millrace_types::ids::BlockHash;
use millrace_types::message::AdapterDigest;

use super::Sequences;

/// First blocks that are remembered. The KV behind any others is evicted by its age.
const ROOTS_MAX: usize = 1 << 16;

#[derive(Debug, Default)]
pub(super) struct AdapterBlocks {
    /// The first block of each prompt that was computed with an adapter.
    roots: BTreeMap<AdapterDigest, BTreeSet<BlockHash>>,
    count: usize,
    /// Removed adapters whose last sequence may not have ended.
    removed: BTreeSet<AdapterDigest>,
}

impl AdapterBlocks {
    pub fn note_root(&mut self, adapter: AdapterDigest, root: BlockHash) {
        self.count += usize::from(self.roots.entry(adapter).or_default().insert(root));
        if self.count > ROOTS_MAX
            && let Some((&largest, _)) = self.roots.iter().max_by_key(|(_, roots)| roots.len())
        {
            self.take(largest);
        }
    }

    pub fn note_removed(&mut self, adapters: Vec<AdapterDigest>) {
        self.removed.extend(adapters);
    }

    /// The first blocks of the removed adapters that no sequence uses any more.
    pub fn take_obsolete_roots(&mut self, sequences: &Sequences) -> Vec<BlockHash> {
        let in_use = || sequences.values().filter_map(|sequence| Some(sequence.adapter()?.digest));
        let unused: Vec<_> = self.removed.extract_if(.., |adapter| in_use().all(|used| used != *adapter)).collect();
        unused.into_iter().flat_map(|adapter| self.take(adapter)).collect()
    }

    fn take(&mut self, adapter: AdapterDigest) -> BTreeSet<BlockHash> {
        let roots = self.roots.remove(&adapter).unwrap_or_default();
        self.count -= roots.len();
        roots
    }
}
