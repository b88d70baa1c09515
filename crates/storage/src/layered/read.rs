//! Reads a slice of several blocks from a run that is stored by layer: one call for each layer.

use std::io::{self, ErrorKind, IoSliceMut};
use std::path::Path;
use std::sync::Arc;

use millrace_scheduler::tier::record::ALIGN;
use millrace_scheduler::tier::run::{BatchRead, Slice};

use super::{Shape, read_range, stored_pages};
use crate::buffer::Buffer;
use crate::read::Failure;
use crate::{Driver, File, PageRow, Pool};

/// Pages that cannot go straight into their slots are read in calls of about this size.
const BUFFER_BYTES: usize = (2 << 20) - ALIGN;

/// The headers of a run's records, which have the checksums of all pages. A load reads them once.
pub(crate) struct Headers {
    shape: Shape,
    bytes: Vec<u8>,
}

impl Headers {
    fn of(&self, index: usize) -> &[u8] {
        &self.bytes[index * self.shape.header_bytes..][..self.shape.header_bytes]
    }
}

struct RunReader<'a> {
    driver: &'a Driver,
    pool: &'a dyn Pool,
    batch: &'a BatchRead,
    slice: Slice,
    buffer: Buffer,
    /// Whether the drive can write this model's pages into their slots.
    is_direct: bool,
}

impl Driver {
    /// Reads the model's pages of each block of a batch, and returns their slice. `None` if no drive has the run by layer.
    pub(crate) fn read_layered(&self, batch: &BatchRead, pool: &dyn Pool) -> Option<Vec<Result<Slice, Failure>>> {
        let kind = self.formats.layered.as_ref()?;
        let first = &batch.first;
        let slice = if first.window { Slice::WHOLE } else { first.slice };
        let buffer = self.buffers.take(self.formats.buffer_bytes(BUFFER_BYTES));
        let mut reader = RunReader { driver: self, pool, batch, slice, buffer, is_direct: false };

        let mut results = None;
        for drive in self.drives.working_for(&first.location.run.name) {
            let directory = &self.drives[drive];
            let path = directory.file(kind, &first.location.run);
            reader.is_direct = !batch.slots.is_empty() && directory.can_move(kind.format.page(0).len());
            results = match self.judge(reader.read(&path, &|| directory.open_records(&path)).map(Some), drive, &path) {
                Ok(intact) => Some(Vec::from_iter(
                    intact.into_iter().map(|is_intact| self.judge(Ok(is_intact.then_some(slice)), drive, &path)),
                )),
                Err(Failure::Missing) => continue,
                Err(failure) => Some(vec![Err(failure); batch.hashes.len()]),
            };
            break;
        }
        self.buffers.give_back(reader.buffer);
        results
    }
}

impl RunReader<'_> {
    /// Says which blocks are intact. What the load has kept of the file may be out of date, so only a fresh look finds damage.
    fn read(&mut self, path: &Path, open: &dyn Fn() -> io::Result<Box<dyn File>>) -> io::Result<Vec<bool>> {
        let gate = self.batch.first.gate;
        let open_files = &self.driver.open_files;
        if let Some(lookups) = open_files.lookups(gate) {
            let file = open_files.get(gate, path, open)?;
            let headers = lookups.headers.get(path.to_owned(), || self.read_headers(&*file).ok().map(Arc::new));
            if let Some(Ok(intact)) = headers.map(|headers| self.read_rows(&*file, &headers))
                && !intact.contains(&false)
            {
                return Ok(intact);
            }
            open_files.forget(gate, path);
        }

        let file = open()?;
        let headers = self.read_headers(&*file)?;
        self.read_rows(&*file, &headers)
    }

    fn read_headers(&mut self, file: &(dyn File + 'static)) -> io::Result<Headers> {
        let shape = Shape::of_file(&self.driver.formats, file.metadata()?.bytes)?;
        let per_call = self.fitting(shape.rest_bytes());
        let mut bytes = Vec::with_capacity(shape.blocks * shape.header_bytes);
        for first in (0..shape.blocks).step_by(per_call) {
            let count = per_call.min(shape.blocks - first);
            let rests = read_range(file, shape.header_offset(first), count * shape.rest_bytes(), &mut self.buffer)?;
            for rest in rests.chunks(shape.rest_bytes()) {
                bytes.extend_from_slice(&rest[..shape.header_bytes]);
            }
        }
        Ok(Headers { shape, bytes })
    }

    fn read_rows(&mut self, file: &(dyn File + 'static), headers: &Headers) -> io::Result<Vec<bool>> {
        let (batch, formats) = (self.batch, &*self.driver.formats);
        let format = &formats.run.format;
        let first_index = batch.first.location.index as usize;
        if first_index + batch.hashes.len() > headers.shape.blocks {
            return Err(ErrorKind::UnexpectedEof.into());
        }

        // A page's checksum covers its block's hash, but only the header names the model and the tenant.
        let is_own = |at: usize| format.is_header_of(&batch.read_at(at).key, headers.of(first_index + at));
        let mut intact = Vec::from_iter((0..batch.hashes.len()).map(is_own));

        let pages = self.slice.pages(format.layers());
        for (number, page) in stored_pages(formats).enumerate().filter(|(_, page)| pages.contains(page)) {
            let checksum = |at: usize| format.checksum(headers.of(first_index + at), page);
            let expected = Vec::from_iter(batch.hashes.iter().enumerate().map(|(at, hash)| (*hash, checksum(at))));
            // No page of a block that has failed is placed, so the row may fall into several.
            let mut start = 0;
            for alike in intact.clone().chunk_by(|one, other| one == other) {
                let blocks = start..start + alike.len();
                start = blocks.end;
                if !alike[0] {
                    continue;
                }
                let first_block = batch.first.block + blocks.start as u32;
                let expected = &expected[blocks.clone()];
                let row = PageRow { gate: batch.first.gate, generation: batch.first.generation, page, first_block, expected };
                let offset = headers.shape.page_offset(number, first_index + blocks.start);
                intact[blocks].copy_from_slice(&self.read_row(file, row, offset, headers.shape.page_bytes)?);
            }
        }
        Ok(intact)
    }

    fn read_row(&mut self, file: &(dyn File + 'static), row: PageRow<'_>, offset: u64, page_bytes: usize) -> io::Result<Vec<bool>> {
        // A short or interrupted call is repeated through the buffer, which tells why it was.
        let fill = |pages: &mut [IoSliceMut<'_>]| match file.read_vectored_at(pages, offset) {
            Err(error) if error.kind() == ErrorKind::Interrupted => Ok(false),
            read => Ok(read? == row.expected.len() * page_bytes),
        };
        if self.is_direct
            && let Some(intact) = self.pool.fill_row(&row, &fill)
        {
            return intact;
        }

        let mut intact = Vec::with_capacity(row.expected.len());
        for expected in row.expected.chunks(self.fitting(page_bytes)) {
            let done = intact.len();
            let bytes = read_range(file, offset + (done * page_bytes) as u64, expected.len() * page_bytes, &mut self.buffer)?;
            intact.extend(self.pool.place_row(&PageRow { first_block: row.first_block + done as u32, expected, ..row }, bytes));
        }
        Ok(intact)
    }

    /// How many items of this size one call reads into the buffer, wherever they begin within a page.
    fn fitting(&self, item_bytes: usize) -> usize {
        (self.buffer.len() - ALIGN) / item_bytes
    }
}
