//! A disk's runs that are stored by layer (`crates/types/PROTOCOL.md`), so that one call reads a layer of many blocks into their slots.
//!
//! Such a file has the bytes of an ordinary run in another order: the first page of every record, then the second, and so on; then the
//! rest of each record, which begins with its header; then the trailer. It has no use without its end, and cannot be shortened in place.

mod read;
mod write;

use std::io::{self, ErrorKind};
use std::ops::Range;

use millrace_scheduler::tier::record::ALIGN;
use millrace_scheduler::tier::run;
use millrace_types::ids::BlockHash;

pub(crate) use self::read::Headers;
pub(crate) use self::write::LayeredWrite;
use crate::File;
use crate::buffer::Buffer;
use crate::formats::Formats;

/// Where the parts of a run are in its file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shape {
    pub blocks: usize,
    pub record_bytes: usize,
    /// The pages of each record. Those of windows are not among them.
    pub rows: usize,
    pub page_bytes: usize,
    /// The bytes before the first page of an ordinary record.
    pub header_bytes: usize,
}

impl Shape {
    pub fn new(formats: &Formats, blocks: usize) -> Self {
        let format = &formats.run.format;
        let first_page = format.page(0);
        let rows = stored_pages(formats).count();
        Self {
            blocks,
            record_bytes: formats.bare_bytes(format),
            rows,
            page_bytes: first_page.len(),
            header_bytes: first_page.start,
        }
    }

    /// The shape of a file of this length. Any other length means that the file was cut.
    pub fn of_file(formats: &Formats, file_bytes: u64) -> io::Result<Self> {
        let record_bytes = formats.bare_bytes(&formats.run.format);
        let blocks = file_bytes as usize / (record_bytes + size_of::<BlockHash>());
        let is_whole =
            (2..=run::BLOCKS_MAX).contains(&blocks) && blocks * record_bytes + run::trailer_bytes(blocks) == file_bytes as usize;
        if is_whole { Ok(Self::new(formats, blocks)) } else { Err(ErrorKind::UnexpectedEof.into()) }
    }

    /// The size of a record without its pages: the header and any padding.
    pub const fn rest_bytes(&self) -> usize {
        self.record_bytes - self.rows * self.page_bytes
    }

    pub const fn page_offset(&self, row: usize, index: usize) -> u64 {
        ((row * self.blocks + index) * self.page_bytes) as u64
    }

    pub const fn header_offset(&self, index: usize) -> u64 {
        self.page_offset(self.rows, 0) + (index * self.rest_bytes()) as u64
    }

    /// Each part of the ordinary record `index`, and where the file has it.
    pub fn parts(&self, index: usize) -> impl Iterator<Item = (Range<usize>, u64)> {
        let page = move |row: usize| self.header_bytes + row * self.page_bytes..self.header_bytes + (row + 1) * self.page_bytes;
        let pages = (0..self.rows).map(move |row| (page(row), self.page_offset(row, index)));
        pages.chain([(0..self.header_bytes, self.header_offset(index))])
    }
}

/// The page of a block that each row has.
fn stored_pages(formats: &Formats) -> impl Iterator<Item = u16> {
    (0..formats.run.format.layers()).filter(|page| !formats.is_window_page(*page))
}

/// Reads so many bytes from `offset` on, in the whole pages that direct I/O needs.
fn read_range<'a>(file: &(dyn File + 'static), offset: u64, bytes: usize, buffer: &'a mut Buffer) -> io::Result<&'a [u8]> {
    let skipped = offset as usize % ALIGN;
    let pages = &mut buffer[..(skipped + bytes).next_multiple_of(ALIGN)];
    file.read_at_least(pages, offset - skipped as u64, skipped + bytes, ALIGN)?;
    Ok(&buffer[skipped..][..bytes])
}
