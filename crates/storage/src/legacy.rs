//! Reads the records of the model that no node writes any more, but that storage may have (`crates/types/PROTOCOL.md`).
//!
//! - A disk's run may have window pages inside its records. The size of its records tells it from a run of bare ones.
//! - A model whose records are packed may also have unpacked ones, of version 1. They are a [kind](crate::formats::Kind) of their own,
//!   which is listed, stamped and deleted like any other.
//!
//! Such a record is read whole, so its pages reach the pool as those of a bare record and its window record would.

use millrace_scheduler::tier::record::Format;
use millrace_scheduler::tier::run::{RunRead, Slice};

use crate::directory::StoredRecord;
use crate::formats::Kind;
use crate::read::{Failure, Reader};

/// The format of version 1 for a model whose records have `format`, unless that is it.
pub(crate) fn unpacked_format(format: &Format) -> Option<Format> {
    let unpacked = Format::new(*format.fingerprint(), format.layers(), format.page(0).len());
    (unpacked.directory() != format.directory()).then_some(unpacked)
}

impl Reader<'_> {
    /// Reads the model's pages from a disk's run, whichever release has written it. Returns the slice that was read.
    pub fn load_from_any_run(&mut self, read: &RunRead) -> Result<Slice, Failure> {
        let formats = &*self.driver.formats;
        let bytes = formats.model_bytes(&read.location);
        let result = if bytes == formats.bare_bytes(&formats.model.format) {
            self.load_bare(read, read.location.run, read.location.index)
        } else {
            self.load_whole(&formats.model, read)
        };

        // The index does not say which directory has a run. A file that is there explains a failure better than one that is not.
        match (result, &formats.legacy) {
            (Err(Failure::Missing), Some(legacy)) => self.load_whole(legacy, read),
            (Err(failure), Some(legacy)) => self.load_whole(legacy, read).map_err(|_| failure),
            (result, _) => result,
        }
    }

    fn load_whole(&mut self, kind: &Kind, read: &RunRead) -> Result<Slice, Failure> {
        let bytes = self.driver.formats.model_bytes(&read.location);
        if !kind.format.allows(bytes as u64) {
            return Err(Failure::Missing);
        }
        let stored = StoredRecord { kind, file: read.location.run, index: read.location.index, bytes };
        self.load(&stored, Slice::WHOLE, 0)?;
        Ok(Slice::WHOLE)
    }
}
