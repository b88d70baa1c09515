//! What operators and the log may do to the cache of a batch's pool. Room that it makes is given out at once.

use alloc::vec::Vec;

use millrace_types::ids::BlockHash;
use millrace_types::message::{AdapterDigest, Evict, EvictCount, PinCount};

use super::Batch;
use crate::pool::Resident;

impl Batch {
    /// See [`crate::pool::Pool::set_pins`].
    pub fn set_pins(&mut self, names: &[BlockHash]) -> PinCount {
        let count = self.pool.set_pins(names);
        self.make_room();
        count
    }

    /// See [`crate::pool::Pool::drop_cached`].
    pub fn drop_cached(&mut self, what: &Evict, dry_run: bool) -> EvictCount {
        let count = self.pool.drop_cached(what, dry_run);
        self.make_room();
        count
    }

    /// See [`crate::pool::Pool::drop_damaged`].
    pub fn drop_damaged(&mut self, name: &BlockHash) -> EvictCount {
        let count = self.pool.drop_damaged(name);
        self.make_room();
        count
    }

    /// All cached blocks, in the order of their slots.
    pub fn residents(&self) -> impl Iterator<Item = Resident> + '_ {
        self.pool.residents()
    }

    /// The block of this name, if it is cached.
    #[must_use]
    pub fn resident(&self, name: &BlockHash) -> Option<Resident> {
        self.pool.resident(name)
    }

    pub(super) fn make_room(&mut self) {
        self.blocked = None;
        self.admit();
    }

    /// These adapters are gone for good, so their KV is [obsolete](Self::take_obsolete_roots) when their last sequence has ended.
    pub(crate) fn note_removed_adapters(&mut self, adapters: Vec<AdapterDigest>) {
        self.adapter_blocks.note_removed(adapters);
    }

    /// The first blocks of the removed adapters that no sequence uses any more.
    pub(crate) fn take_obsolete_roots(&mut self) -> Vec<BlockHash> {
        self.adapter_blocks.take_obsolete_roots(&self.sequences)
    }

    /// Drops these blocks from the cache, and all that follow them.
    pub(crate) fn drop_trees(&mut self, roots: &[BlockHash]) -> EvictCount {
        let dropped = roots.iter().map(|root| self.pool.drop_tree(root)).sum();
        self.make_room();
        EvictCount { dropped, ..EvictCount::default() }
    }
}
