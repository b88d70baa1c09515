//! Writes a run by layer, from the pool's own memory if the pool and the drive allow that.

use std::io;

use millrace_core::identity::cell_digest;
use millrace_core::tier::run::RunWrite;

use super::{Shape, stored_pages};
use crate::buffer::Buffer;
use crate::directory::Appender;
use crate::{Driver, Pool};

/// The state of such a write.
#[derive(Default)]
pub(crate) struct LayeredWrite {
    /// The checksums of the pages that are written, in the file's order.
    checksums: Vec<u64>,
}

impl LayeredWrite {
    /// Writes the next few rows, and the headers after the last. Returns whether only the trailer is left.
    ///
    /// The file is of no use unless all blocks are still valid afterwards. `is_direct` says that a row is a valid size for a write call.
    pub fn write_some(
        &mut self,
        (driver, pool): (&Driver, &dyn Pool),
        run: &RunWrite,
        (appender, buffer): (&mut Appender, &mut Buffer),
        is_direct: bool,
    ) -> io::Result<bool> {
        let shape = Shape::new(&driver.formats, run.blocks.len());
        let slots = Vec::from_iter(run.blocks.iter().map(|(_, slot)| *slot));
        let rows = driver.config.write_bytes_min.div_ceil(shape.blocks * shape.page_bytes).max(1);
        for page in stored_pages(&driver.formats).skip(self.checksums.len() / shape.blocks).take(rows) {
            let appended = is_direct.then(|| appender.append_row(pool, &slots, page, shape.page_bytes)).flatten().transpose()?;
            for (hash, slot) in &run.blocks {
                // No page is locked while the file is written, because that may hang.
                let mut copy = if appended.is_none() { Some(appender.reserve(buffer, shape.page_bytes)?) } else { None };
                let bytes = pool.page(*slot, page);
                if let Some(copy) = &mut copy {
                    copy.copy_from_slice(&bytes);
                }
                self.checksums.push(cell_digest(hash, page, &bytes));
            }
        }
        if self.checksums.len() < shape.rows * shape.blocks {
            return Ok(false);
        }

        let pages = Vec::from_iter(stored_pages(&driver.formats));
        for at in 0..shape.blocks {
            let checksum_of = |page: u16| pages.binary_search(&page).ok().map(|row| self.checksums[row * shape.blocks + at]);
            driver.formats.run.format.write_header(&run.key_at(at), appender.reserve(buffer, shape.rest_bytes())?, checksum_of);
        }
        Ok(true)
    }
}
