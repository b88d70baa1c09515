//! Memory that is aligned for direct I/O. It holds KV, so core dumps leave it out.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};

use memmap2::{Advice, MmapMut};
use millrace_scheduler::tier::record::ALIGN;
use parking_lot::Mutex;

pub(crate) struct Buffer {
    /// A mapping begins on a page, whose size is a multiple of [`ALIGN`].
    memory: MmapMut,
    len: usize,
}

impl Buffer {
    pub fn new(bytes: usize) -> Self {
        let memory = MmapMut::map_anon(bytes.next_multiple_of(ALIGN)).expect("the process has memory for an I/O buffer");
        if let Err(error) = memory.advise(Advice::DontDump) {
            tracing::warn!(%error, "a core dump would contain a buffer of KV");
        }
        // A drive gets fewer and larger requests for memory that is contiguous. A system without huge pages does without.
        let _ = memory.advise(Advice::HugePage);
        Self { memory, len: bytes }
    }

    /// The bytes, and zeros up to a multiple of [`ALIGN`].
    pub fn padded(&self) -> &[u8] {
        &self.memory
    }
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[..self.len]
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[..self.len]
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
