//! Memory that is aligned for direct I/O.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};

use millrace_core::tier::record::ALIGN;
use parking_lot::Mutex;

pub(crate) struct Buffer {
    memory: Vec<u8>,
    start: usize,
    len: usize,
}

impl Buffer {
    pub fn new(bytes: usize) -> Self {
        let memory = vec![0; bytes.next_multiple_of(ALIGN) + ALIGN];
        let start = memory.as_ptr().addr().wrapping_neg() % ALIGN;
        Self { memory, start, len: bytes }
    }

    /// The bytes, and zeros up to a multiple of [`ALIGN`].
    pub fn padded(&self) -> &[u8] {
        &self.memory[self.start..][..self.len.next_multiple_of(ALIGN)]
    }
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[self.start..][..self.len]
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.start..][..self.len]
    }
}

/// Unused buffers, by their length. There are never more of one length than were in use at once.
#[derive(Default)]
pub(crate) struct Buffers(Mutex<BTreeMap<usize, Vec<Buffer>>>);

impl Buffers {
    /// A buffer whose contents are undefined.
    pub fn take(&self, bytes: usize) -> Buffer {
        let spare = self.0.lock().get_mut(&bytes).and_then(Vec::pop);
        spare.unwrap_or_else(|| Buffer::new(bytes))
    }

    pub fn give_back(&self, buffer: Buffer) {
        self.0.lock().entry(buffer.len()).or_default().push(buffer);
    }
}
