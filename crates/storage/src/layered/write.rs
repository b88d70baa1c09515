//! Writes a run by layer.
//!
//! Each page is copied into the driver's buffer as its checksum is taken. The pool may give a slot away at any time, and ZFS, btrfs and
//! drives with protection information fail a direct write whose memory changes before it returns.

use std::io;

use millrace_scheduler::tier::run::RunWrite;
use millrace_types::identity::cell_digest;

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
    /// Whether some rows are written, and just one is left.
    pub fn is_at_last_row(&self, driver: &Driver, run: &RunWrite) -> bool {
        let shape = Shape::new(&driver.formats, run.blocks.len());
        !self.checksums.is_empty() && self.checksums.len() == (shape.rows - 1) * shape.blocks
    }

    /// Writes the next few rows, and the headers after the last. Returns whether only the trailer is left.
    ///
    /// The file is of no use unless all blocks are still valid afterwards.
    pub fn write_some(
        &mut self,
        (driver, pool): (&Driver, &dyn Pool),
        run: &RunWrite,
        (appender, buffer): (&mut Appender, &mut Buffer),
    ) -> io::Result<bool> {
        let shape = Shape::new(&driver.formats, run.blocks.len());
        let rows = driver.config.write_bytes_min.div_ceil(shape.blocks * shape.page_bytes).max(1);
        for page in stored_pages(&driver.formats).skip(self.checksums.len() / shape.blocks).take(rows) {
            for (hash, slot) in &run.blocks {
                // Reserving may write the buffer out, which may hang, so the page is locked only afterwards.
                let copy = appender.reserve(buffer, shape.page_bytes)?;
                copy.copy_from_slice(&pool.page(*slot, page));
                self.checksums.push(cell_digest(hash, page, copy));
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
