//! The stored form of one block (`docs/protocol.md`). A record is accepted only under the model, tenant and hash it was written for.

use core::ops::Range;

use super::Key;
use crate::identity::{Fingerprint, cell_digest};
use crate::ids::BlockHash;
use crate::planted::{TierBug, planted_tier};

/// The format's version. Records of another version are misses.
pub const VERSION: u32 = 1;
/// Records are padded to this, for direct I/O.
pub const ALIGN: usize = 4096;

const MAGIC: [u8; 8] = *b"MILLRKV\0";
const HEADER_BYTES: usize = 96;
const CHECKSUM_BYTES: usize = 8;

/// The layout of one model's records: a header, a checksum for each layer, each layer's page, padding.
#[derive(Clone, Copy, Debug)]
pub struct Format {
    fingerprint: Fingerprint,
    layers: u16,
    page_bytes: usize,
}

impl Format {
    /// For blocks of `layers` opaque pages.
    #[must_use]
    pub const fn new(fingerprint: Fingerprint, layers: u16, page_bytes: usize) -> Self {
        Self { fingerprint, layers, page_bytes }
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

    /// Bytes of a record.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.page(self.layers).start.next_multiple_of(ALIGN)
    }

    /// Where a layer's page is in a record.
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

    /// Puts a layer's page into a record. A sliding-window layer may have none; zeros then take its place.
    pub fn set_page(&self, name: &BlockHash, record: &mut [u8], layer: u16, page: Option<&[u8]>) {
        match page {
            Some(page) => record[self.page(layer)].copy_from_slice(page),
            None => record[self.page(layer)].fill(0),
        }
        let absent = absent_checksum(name, layer);
        self.set_checksum(record, layer, if page.is_some() { !absent } else { absent });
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
        record[self.page(self.layers).start..].fill(0);
        for layer in 0..self.layers {
            if self.has_page(&key.name, record, layer) {
                let checksum = cell_digest(&key.name, layer, &record[self.page(layer)]);
                self.set_checksum(record, layer, checksum);
            }
        }
    }

    /// Whether these bytes are the intact record of `key`.
    #[must_use]
    pub fn verify(&self, key: &Key, record: &[u8]) -> bool {
        let intact = |layer| {
            !self.has_page(&key.name, record, layer)
                || cell_digest(&key.name, layer, &record[self.page(layer)]) == self.checksum(record, layer)
        };
        record.len() == self.bytes()
            && record[..HEADER_BYTES] == self.header(key)
            && (planted_tier(TierBug::RecordUnverified) || (0..self.layers).all(intact))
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
            &VERSION.to_le_bytes(),
            &u32::from(self.layers).to_le_bytes(),
            &(self.page_bytes as u64).to_le_bytes(),
            &self.fingerprint.0,
            &key.owner.0.to_le_bytes(),
            &key.name.0,
            &key.parent.unwrap_or_default().0,
        ];
        fields.concat().try_into().expect("the fields fill the header")
    }
}

/// What a record states for a page that it lacks: the checksum of no bytes.
fn absent_checksum(name: &BlockHash, layer: u16) -> u64 {
    cell_digest(name, layer, &[])
}
