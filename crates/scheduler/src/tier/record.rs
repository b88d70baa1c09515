//! The stored form of one block (`crates/types/PROTOCOL.md`). A record is accepted only under the model, tenant and hash it was written for.

use alloc::vec::Vec;
use core::ops::{Deref, Range};

use millrace_types::identity::{Fingerprint, Owner, cell_digest};
use millrace_types::ids::BlockHash;
use millrace_types::planted::{Bug, planted};

use super::Key;

/// The version of the directories, and of records that have room for every page.
pub const VERSION: u32 = 1;
/// Records of that version are padded to this, for direct I/O.
pub const ALIGN: usize = 4096;

/// The version of [packed](Format::packed) records.
const PACKED_VERSION: u32 = 2;
const MAGIC: [u8; 8] = *b"MILLRKV\0";
const HEADER_BYTES: usize = 96;
const CHECKSUM_BYTES: usize = 8;

/// The layout of one model's records: a header, a checksum for each layer, each layer's page, padding.
#[derive(Clone, Copy, Debug)]
pub struct Format {
    fingerprint: Fingerprint,
    layers: u16,
    page_bytes: usize,
    is_packed: bool,
}

impl Format {
    /// For blocks of `layers` opaque pages.
    #[must_use]
    pub const fn new(fingerprint: Fingerprint, layers: u16, page_bytes: usize) -> Self {
        Self { fingerprint, layers, page_bytes, is_packed: false }
    }

    /// The same blocks in records that have neither absent pages nor padding at their end.
    #[must_use]
    pub const fn packed(self) -> Self {
        Self { is_packed: true, ..self }
    }

    /// That of the records of a draft head's pages. Nodes without this head take them for those of another model.
    #[must_use]
    pub fn of_head(&self, head: millrace_types::layout::HeadPages) -> Self {
        let fingerprint = blake3::derive_key("millrace draft head records 1", &[&self.fingerprint.0[..], &head.id].concat());
        Self::new(Fingerprint(fingerprint), head.count, self.page_bytes).packed()
    }

    /// That of records with only the window pages of a block.
    #[must_use]
    pub fn of_windows(&self) -> Self {
        Self { fingerprint: Fingerprint(blake3::derive_key("millrace window records 1", &self.fingerprint.0)), ..self.packed() }
    }

    /// That of the same records in the runs of shared storage.
    #[must_use]
    pub fn of_shared_runs(&self) -> Self {
        Self { fingerprint: Fingerprint(blake3::derive_key("millrace shared runs 1", &self.fingerprint.0)), ..self.packed() }
    }

    /// The block and the length of a record that begins with these bytes, if it has this tenant and parent. They reach to its first page.
    #[must_use]
    pub fn stated(&self, owner: Owner, parent: Option<BlockHash>, start: &[u8]) -> Option<(BlockHash, usize)> {
        let name = BlockHash(*start.get(..self.page(0).start)?[HEADER_BYTES - 2 * size_of::<BlockHash>()..].first_chunk()?);
        let is_own = start[..HEADER_BYTES] == self.header(&Key::new(owner, parent, name));
        is_own.then(|| (name, self.bytes_with(self.pages(&name, start).count() as u16)))
    }

    /// The name of the directory of such records. Release 9a27f77 takes that of packed ones for another model's: it trims and
    /// evicts there, but does not read them, which would delete them as damaged.
    #[must_use]
    pub fn directory(&self) -> [u8; 16] {
        let packed = || blake3::derive_key("millrace KV records 2", &self.fingerprint.0);
        *if self.is_packed { packed() } else { self.fingerprint.0 }.first_chunk().expect("a fingerprint has 32 bytes")
    }

    /// The name of the directory of runs that have these records' pages by layer.
    #[must_use]
    pub fn layered_directory(&self) -> [u8; 16] {
        *blake3::derive_key("millrace layered runs 1", &self.directory()).first_chunk().expect("a key has 32 bytes")
    }

    /// The model.
    #[must_use]
    pub const fn fingerprint(&self) -> &Fingerprint {
        &self.fingerprint
    }

    /// Pages of a block.
    #[must_use]
    pub const fn layers(&self) -> u16 {
        self.layers
    }

    /// Bytes of a record that has all pages.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes_with(self.layers)
    }

    /// Bytes of a record that has so many.
    #[must_use]
    pub const fn bytes_with(&self, pages: u16) -> usize {
        if self.is_packed { self.page(pages).start } else { self.page(self.layers).start.next_multiple_of(ALIGN) }
    }

    /// Whether a record can have this length.
    #[must_use]
    pub fn allows(&self, bytes: u64) -> bool {
        let pages = bytes.saturating_sub(self.page(0).start as u64) / self.page_bytes.max(1) as u64;
        bytes == self.bytes_with(pages.min(self.layers.into()) as u16) as u64
    }

    /// Where a layer's page is in a record that has all pages before it, or is not packed.
    #[must_use]
    pub const fn page(&self, layer: u16) -> Range<usize> {
        let start = self.checksum_at(self.layers).next_multiple_of(64) + layer as usize * self.page_bytes;
        start..start + self.page_bytes
    }

    /// The checksum that a record states for a layer.
    #[must_use]
    pub fn checksum(&self, record: &[u8], layer: u16) -> u64 {
        u64::from_le_bytes(*record[self.checksum_at(layer)..].first_chunk().expect("a record holds its checksums"))
    }

    /// Each page that a record has, and where it is.
    pub fn pages<'a>(&'a self, name: &'a BlockHash, record: &'a [u8]) -> impl Iterator<Item = (u16, Range<usize>)> + 'a {
        let present = (0..self.layers).filter(|layer| self.has_page(name, record, *layer));
        present.enumerate().map(|(index, layer)| (layer, self.page(if self.is_packed { index as u16 } else { layer })))
    }

    /// Puts the pages that a block has into a record of [`Self::bytes_with`] so many.
    pub fn fill<P: Deref<Target = [u8]>>(&self, name: &BlockHash, record: &mut [u8], page_of: impl Fn(u16) -> Option<P>) {
        let mut next = 0;
        for layer in 0..self.layers {
            let page = page_of(layer);
            if !self.is_packed {
                self.set_page(name, record, layer, page.as_deref());
                continue;
            }
            self.set_present(name, record, layer, page.is_some());
            if let Some(page) = page {
                record[self.page(next)].copy_from_slice(&page);
                next += 1;
            }
        }
    }

    /// Puts a layer's page into a record that is not packed. A sliding-window layer may have none; zeros then take its place.
    pub fn set_page(&self, name: &BlockHash, record: &mut [u8], layer: u16, page: Option<&[u8]>) {
        match page {
            Some(page) => record[self.page(layer)].copy_from_slice(page),
            None => record[self.page(layer)].fill(0),
        }
        self.set_present(name, record, layer, page.is_some());
    }

    /// Whether a record has a page for a layer.
    #[must_use]
    pub fn has_page(&self, name: &BlockHash, record: &[u8], layer: u16) -> bool {
        self.checksum(record, layer) != absent_checksum(name, layer)
    }

    /// Completes a record whose pages are in place.
    pub fn seal(&self, key: &Key, record: &mut [u8]) {
        record[..HEADER_BYTES].copy_from_slice(&self.header(key));
        record[self.checksum_at(self.layers)..self.page(0).start].fill(0);
        if !self.is_packed {
            record[self.page(self.layers).start..].fill(0);
        }
        for (layer, page) in self.pages(&key.name, record).collect::<Vec<_>>() {
            self.set_checksum(record, layer, cell_digest(&key.name, layer, &record[page]));
        }
    }

    /// Writes what precedes a record's pages, given the checksum of each page that it has. The rest of `start` is zeroed.
    pub fn write_header(&self, key: &Key, start: &mut [u8], checksum_of: impl Fn(u16) -> Option<u64>) {
        start.fill(0);
        start[..HEADER_BYTES].copy_from_slice(&self.header(key));
        for layer in 0..self.layers {
            self.set_checksum(start, layer, checksum_of(layer).unwrap_or_else(|| absent_checksum(&key.name, layer)));
        }
    }

    /// Whether a record that begins with these bytes says that it is of `key`.
    #[must_use]
    pub fn is_header_of(&self, key: &Key, start: &[u8]) -> bool {
        start.len() >= self.page(0).start && start[..HEADER_BYTES] == self.header(key)
    }

    /// Whether these bytes are the intact record of `key`.
    #[must_use]
    pub fn verify(&self, key: &Key, record: &[u8]) -> bool {
        self.verify_pages(key, record, |_, _| ())
    }

    /// The same, passing on each page as soon as it is verified, while the processor's cache still has it.
    pub fn verify_pages(&self, key: &Key, record: &[u8], each: impl FnMut(u16, &[u8])) -> bool {
        self.verify_some(key, record, 0..self.layers, each)
    }

    /// The same for the header and the pages of some layers. The other pages need not have been read.
    pub fn verify_some(&self, key: &Key, record: &[u8], layers: Range<u16>, mut each: impl FnMut(u16, &[u8])) -> bool {
        let intact = |(layer, page): (u16, Range<usize>)| {
            let page = &record[page];
            (cell_digest(&key.name, layer, page) == self.checksum(record, layer)).then(|| each(layer, page)).is_some()
        };
        self.is_header_of(key, record)
            && record.len() == self.bytes_with(self.pages(&key.name, record).count() as u16)
            && (planted(Bug::RecordUnverified)
                || self.pages(&key.name, record).filter(|(layer, _)| layers.contains(layer)).all(intact))
    }

    fn set_present(&self, name: &BlockHash, record: &mut [u8], layer: u16, is_present: bool) {
        let absent = absent_checksum(name, layer);
        self.set_checksum(record, layer, if is_present { !absent } else { absent });
    }

    fn set_checksum(&self, record: &mut [u8], layer: u16, checksum: u64) {
        record[self.checksum_at(layer)..][..CHECKSUM_BYTES].copy_from_slice(&checksum.to_le_bytes());
    }

    const fn checksum_at(&self, layer: u16) -> usize {
        HEADER_BYTES + layer as usize * CHECKSUM_BYTES
    }

    fn header(&self, key: &Key) -> [u8; HEADER_BYTES] {
        let fields: [&[u8]; 8] = [
            &MAGIC,
            &if self.is_packed { PACKED_VERSION } else { VERSION }.to_le_bytes(),
            &u32::from(self.layers).to_le_bytes(),
            &(self.page_bytes as u64).to_le_bytes(),
            &self.fingerprint.0,
            &key.owner.0.to_le_bytes(),
            &key.name.0,
            &key.parent.unwrap_or_default().0,
        ];
        let mut header = [0; HEADER_BYTES];
        let mut rest = &mut header[..];
        for field in fields {
            rest.split_off_mut(..field.len()).expect("the fields fill the header").copy_from_slice(field);
        }
        header
    }
}

/// What a record states for a page that it lacks: the checksum of no bytes.
fn absent_checksum(name: &BlockHash, layer: u16) -> u64 {
    cell_digest(name, layer, &[])
}
