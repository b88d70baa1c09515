//! Runs: consecutive records of one chain in one file, which is named after the first (`crates/types/PROTOCOL.md`).
//!
//! A run of one record is that record alone. A longer one ends with a trailer that lists its blocks, so that opening reads one page
//! of each file. The records say the same, so a run that has lost its trailer can still be listed.

use alloc::vec::Vec;
use core::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use millrace_types::ids::{AttemptId, BlockHash, Generation, Slot};
use xxhash_rust::xxh3::xxh3_64;

use super::shared::Group;
use super::{Found, Key};

/// The most records of a run.
pub const BLOCKS_MAX: usize = 128;
/// The longest trailer.
pub const TRAILER_BYTES_MAX: usize = trailer_bytes(BLOCKS_MAX);
const MAGIC: [u8; 8] = *b"MILLRUN\x01";

/// The length is odd, so that no run is as long as a single record.
#[must_use]
pub const fn trailer_bytes(blocks: usize) -> usize {
    blocks * size_of::<BlockHash>() + 25
}

/// What follows the records of these blocks, which have `record_bytes` each.
#[must_use]
pub fn trailer(names: &[BlockHash], record_bytes: u64) -> Vec<u8> {
    if names.len() < 2 {
        return Vec::new();
    }
    let mut bytes = Vec::from_iter(names.iter().flat_map(|name| name.0).chain(record_bytes.to_le_bytes()).chain(MAGIC));
    bytes.push(names.len() as u8);
    bytes.extend(xxh3_64(&bytes).to_le_bytes());
    bytes
}

/// The blocks and the record size of a file of `file_bytes` that ends with `end`, if its trailer is intact.
#[must_use]
pub fn read_trailer(end: &[u8], file_bytes: u64) -> Option<(Vec<BlockHash>, u64)> {
    let blocks = usize::from(end[end.len().checked_sub(9)?]);
    let stored = &end[end.len().checked_sub(trailer_bytes(blocks))?..];
    let (names, rest) = stored.split_at(blocks * size_of::<BlockHash>());
    let (names, record_bytes) =
        (Vec::from_iter(names.as_chunks().0.iter().copied().map(BlockHash)), u64::from_le_bytes(*rest.first_chunk()?));
    let is_whole = record_bytes.checked_mul(blocks as u64)?.checked_add(stored.len() as u64) == Some(file_bytes);
    (is_whole && blocks <= BLOCKS_MAX && trailer(&names, record_bytes) == stored).then_some((names, record_bytes))
}

/// A run that a listing found.
#[derive(Clone, Debug)]
pub struct FoundRun {
    /// Its first record, with the size of each and the file's stamp.
    pub first: Found,
    /// All its blocks.
    pub names: Vec<BlockHash>,
    /// Whether it has lost its end, or even all its blocks.
    pub is_cut: bool,
}

impl FoundRun {
    /// See the fields.
    #[must_use]
    pub const fn new(first: Found, names: Vec<BlockHash>) -> Self {
        Self { first, names, is_cut: false }
    }
}

/// Where a record is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Location {
    /// The first record of its run.
    pub run: Key,
    /// Records before it there.
    pub index: u32,
    /// The size of each.
    pub record_bytes: u64,
}

/// Which pages of a block a record has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunPages {
    /// All but those of sliding windows.
    Bare,
    /// Only those. Such a record is a file of its own, beside the run that has the block's other pages.
    Window,
}

/// Blocks that the driver copies from the pool and stores.
///
/// The pool does not keep them for it, so that slow storage cannot keep memory from a request. A copy counts if the block
/// [is valid](Self::is_valid) after it was made, or if it was made before the node's next output.
#[derive(Debug)]
pub struct RunWrite {
    /// The first block.
    pub key: Key,
    /// All blocks, and where the pool has them.
    pub blocks: Vec<(BlockHash, Slot)>,
    /// What is stored of each.
    pub pages: RunPages,
    /// The file's stamp, from now.
    pub keep_us: u64,
    /// The damaged record that its one block overwrites, instead of making a file. If that is not there, no block is stored.
    pub replaces: Option<Location>,
    /// On shared storage, the run that the first block continues.
    pub previous_run: Option<Key>,
    /// Leading blocks that the pool still has.
    valid: AtomicUsize,
    /// The positions of the blocks, sorted by their hashes.
    by_hash: Vec<usize>,
}

impl RunWrite {
    /// A write of blocks that are all valid.
    #[must_use]
    pub fn new(key: Key, blocks: Vec<(BlockHash, Slot)>, pages: RunPages, keep_us: u64) -> Self {
        let mut by_hash = Vec::from_iter(0..blocks.len());
        by_hash.sort_unstable_by_key(|at| blocks[*at].0);
        Self { key, valid: AtomicUsize::new(blocks.len()), by_hash, blocks, pages, keep_us, replaces: None, previous_run: None }
    }

    /// The same write, with [`Self::replaces`] set.
    #[must_use]
    pub fn replacing(self, replaces: Option<Location>) -> Self {
        Self { replaces, ..self }
    }

    /// The key of block `at`.
    #[must_use]
    pub fn key_at(&self, at: usize) -> Key {
        Key::new(self.key.owner, at.checked_sub(1).map(|before| self.blocks[before].0).or(self.key.parent), self.blocks[at].0)
    }

    /// Whether the slot of block `at` has held that block until now.
    #[must_use]
    pub fn is_valid(&self, at: usize) -> bool {
        at < self.valid.load(SeqCst)
    }

    /// The leading blocks that the pool still has.
    pub(crate) fn valid_blocks(&self) -> &[(BlockHash, Slot)] {
        &self.blocks[..self.valid.load(SeqCst)]
    }

    /// Gives up a block that the pool has evicted, if the write has it. O(log blocks).
    pub(crate) fn revoke(&self, hash: &BlockHash) {
        if let Ok(found) = self.by_hash.binary_search_by_key(hash, |at| self.blocks[*at].0) {
            self.revoke_at(self.by_hash[found]);
        }
    }

    /// Gives up the block that `is_gone`, if the write has one. O(blocks), and the write of a window has one block.
    pub(crate) fn revoke_if(&self, is_gone: impl FnMut(&(BlockHash, Slot)) -> bool) {
        if let Some(at) = self.blocks.iter().position(is_gone) {
            self.revoke_at(at);
        }
    }

    /// The writer checksums its own copy, so a copy of a reused slot would pass verification. Only this keeps it off the storage.
    fn revoke_at(&self, at: usize) {
        let valid = self.valid.load(SeqCst);
        if at < valid {
            self.valid.store(at, SeqCst);
            assert!(
                at + 1 == valid,
                "the pool evicts a chain from its end, but gave up block {at} of {valid} that are being written"
            );
        }
    }
}

/// The read of one record through a gate.
#[derive(Clone, Copy, Debug)]
pub struct RunRead {
    /// The record.
    pub key: Key,
    /// Where it is. On shared storage, that is its place in its group.
    pub location: Location,
    /// Whether to read the block's window record too.
    pub window: bool,
    /// The gate.
    pub gate: AttemptId,
    /// The gate's generation.
    pub generation: Generation,
    /// The block's position in its sequence.
    pub block: u32,
    /// The pages that are needed now. A driver that reads only those reports [`Read::Part`](super::Read::Part).
    pub slice: Slice,
}

impl RunRead {
    /// A read of all pages but those of windows, as the first block behind the gate.
    #[must_use]
    pub const fn new(key: Key, location: Location, gate: AttemptId, generation: Generation) -> Self {
        Self { key, location, window: false, gate, generation, block: 0, slice: Slice::WHOLE }
    }
}

/// The same slice of consecutive records of one run. One job for each would cost the event loop more than the reads.
#[derive(Debug)]
pub struct BatchRead {
    /// The read of the first block. Only a batch of one block reads a window.
    pub first: RunRead,
    /// The hash of each block.
    pub hashes: Vec<BlockHash>,
    /// On shared storage, the blocks' group.
    pub group: Option<Group>,
    /// The slot of each block, if the drive may write there. A read that began while the gate was open cannot be stopped, so these
    /// slots have no other use until the job has ended. Without them, pages are copied through the gate from a buffer.
    pub slots: Vec<Slot>,
}

impl BatchRead {
    /// The read of one block through a buffer. On shared storage, the block has a `group`.
    #[must_use]
    pub fn single(read: RunRead, group: Option<Group>) -> Self {
        Self { first: read, hashes: alloc::vec![read.key.name], group, slots: Vec::new() }
    }

    /// The read of the batch's block `at`.
    #[must_use]
    pub fn read_at(&self, at: usize) -> RunRead {
        let mut read = self.first;
        if at > 0 {
            read.key = Key::of(read.key.owner, &self.hashes, at);
            read.location.index += at as u32;
            read.block += at as u32;
        }
        read
    }
}

/// One of some nearly equal ranges of a record's pages. Reading all blocks slice by slice lets the first layers compute early.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slice {
    pub(crate) index: u8,
    pub(crate) of: u8,
}

impl Slice {
    /// All pages.
    pub const WHOLE: Self = Self { index: 0, of: 1 };

    /// Slice `index` of so many.
    #[must_use]
    pub const fn new(index: u8, of: u8) -> Self {
        Self { index, of }
    }

    /// Its pages in a record of so many.
    #[must_use]
    pub fn pages(self, all: u16) -> core::ops::Range<u16> {
        let start = |index: u8| (u32::from(index) * u32::from(all) / u32::from(self.of)) as u16;
        start(self.index)..start(self.index + 1)
    }

    /// Whether it has the record's last page.
    #[must_use]
    pub const fn is_last(self) -> bool {
        self.index + 1 == self.of
    }
}

#[cfg(test)]
mod tests {
    use millrace_types::identity::Owner;

    use super::*;

    /// The order of the hashes is not that of the chain.
    const HASHES: [BlockHash; 4] = [BlockHash([7; 16]), BlockHash([2; 16]), BlockHash([9; 16]), BlockHash([4; 16])];

    fn write() -> RunWrite {
        let blocks = HASHES.into_iter().zip((0..).map(Slot)).collect();
        RunWrite::new(Key::new(Owner(1), None, HASHES[0]), blocks, RunPages::Bare, 0)
    }

    fn valid_blocks(write: &RunWrite) -> usize {
        (0..HASHES.len()).filter(|at| write.is_valid(*at)).count()
    }

    #[test]
    fn a_write_loses_its_blocks_from_its_end() {
        let write = write();
        write.revoke(&BlockHash([5; 16]));
        assert_eq!(valid_blocks(&write), 4);
        write.revoke(&HASHES[3]);
        write.revoke_if(|(_, slot)| *slot == Slot(2));
        assert_eq!(valid_blocks(&write), 2);
        // The pool may cache a block again, and evict it again.
        write.revoke(&HASHES[3]);
        assert_eq!(valid_blocks(&write), 2);
    }

    #[test]
    #[should_panic(expected = "evicts a chain from its end")]
    fn an_eviction_inside_a_write_is_a_broken_invariant() {
        write().revoke(&HASHES[1]);
    }

    #[test]
    #[should_panic(expected = "evicts a chain from its end")]
    fn a_remapped_slot_inside_a_write_is_a_broken_invariant() {
        write().revoke_if(|(_, slot)| *slot == Slot(0));
    }
}
