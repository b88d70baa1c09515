//! What the driver needs of a node's KV memory.

use std::ops::{Deref, Range};

use millrace_core::ids::{AttemptId, Generation, Slot};
use millrace_core::tier::Key;
use millrace_core::tier::record::Format;

/// The pages of a node's blocks. Those of a draft head are numbered after the model's.
pub trait Pool {
    /// Whether the block in `slot` has this page of the model. It may lack those of sliding windows.
    fn has_page(&self, slot: Slot, page: u16) -> bool;
    /// Lends a page of the block in `slot`.
    fn page(&self, slot: Slot, page: u16) -> Page<'_>;
    /// Verifies a record with [`Format::verify_some`], and copies each verified page through the gate. Returns whether it is intact.
    fn place(&self, record: &Record<'_>) -> bool;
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
#[non_exhaustive]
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
