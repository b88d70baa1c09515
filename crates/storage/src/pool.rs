//! What the driver needs of a node's KV memory.

use std::io::{self, IoSliceMut};
use std::ops::{Deref, Range};

use millrace_scheduler::tier::Key;
use millrace_scheduler::tier::record::Format;
use millrace_types::ids::{AttemptId, BlockHash, Generation, Slot};

/// The pages of a node's blocks. Those of a draft head are numbered after the model's.
pub trait Pool {
    /// Whether the block in `slot` has this page of the model. It may lack those of sliding windows.
    fn has_page(&self, slot: Slot, page: u16) -> bool;
    /// Lends a page of the block in `slot`.
    fn page(&self, slot: Slot, page: u16) -> Page<'_>;
    /// Verifies a record with [`Format::verify_some`], and copies each verified page through the gate. Returns whether it is intact.
    fn place(&self, record: &Record<'_>) -> bool;
    /// Verifies the pages of a row, which follow one another in `bytes`, and copies the intact ones through the gate. Says which those are.
    /// Only a driver with `stores_by_layer` calls it. By default no page is placed, so the blocks are computed.
    fn place_row(&self, row: &PageRow<'_>, _bytes: &[u8]) -> Vec<bool> {
        vec![false; row.expected.len()]
    }
    /// As [`Self::place_row`], but has `fill` write the pages into their slots, and verifies them there. `None` if the gate does not want
    /// all of them, or if `fill` returns false.
    fn fill_row(&self, _row: &PageRow<'_>, _fill: FillPages<'_>) -> Option<io::Result<Vec<bool>>> {
        None
    }
}

/// Fills pages, and says whether it has filled all.
pub type FillPages<'a> = &'a dyn Fn(&mut [IoSliceMut<'_>]) -> io::Result<bool>;

/// The same page of consecutive blocks.
#[derive(Clone, Copy)]
pub struct PageRow<'a> {
    /// The gate through which the pages go.
    pub gate: AttemptId,
    /// The gate's generation.
    pub generation: Generation,
    /// Which page of each block it is.
    pub page: u16,
    /// The first block's position in its sequence.
    pub first_block: u32,
    /// Each block's hash, and the checksum that its page must have.
    pub expected: &'a [(BlockHash, u64)],
}

/// The bytes of a page, which nothing changes while this value exists.
pub struct Page<'a>(Box<dyn Deref<Target = [u8]> + 'a>);

impl<'a> Page<'a> {
    /// Wraps a lock guard or a copy.
    pub fn new(bytes: impl Deref<Target = [u8]> + 'a) -> Self {
        Self(Box::new(bytes))
    }
}

impl Deref for Page<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

/// A record that has been read, and is not verified yet.
pub struct Record<'a> {
    /// The block that the record must be of.
    pub key: Key,
    /// The record's format.
    pub format: &'a Format,
    /// The record. Only its header and its `pages` are defined.
    pub bytes: &'a [u8],
    /// The pages that were read.
    pub pages: Range<u16>,
    /// How many bytes were read.
    pub read_bytes: usize,
    /// The page of the block that the record's page 0 is.
    pub first_page: u16,
    /// The gate through which the pages go.
    pub gate: AttemptId,
    /// The gate's generation.
    pub generation: Generation,
    /// The block's position in its sequence.
    pub block: u32,
}
