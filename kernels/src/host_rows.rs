//! A read-only table in host memory, which the processes of a host can share. The first process that opens it fills it.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::shared_file;
use millrace_simd::piece::{Part, Piece};

/// The page after the rows. Its first byte is 1 once they are filled.
const TRAILER_BYTES: usize = 4096;

/// Shared memory for [`HostRows`]. It takes no pages until it is filled.
pub struct SharedRows(File);

impl SharedRows {
    /// Room for a table of this size.
    ///
    /// # Errors
    /// The system gives no such file.
    pub fn new(rows: usize, row_bytes: usize) -> io::Result<Self> {
        shared_file::create("millrace-table", memory_bytes(rows, row_bytes)).map(Self)
    }

    /// Where processes of the same user can open it while this value lives.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        shared_file::path(&self.0)
    }
}

/// Rows of equal size.
pub struct HostRows {
    pub(crate) piece: Arc<Piece>,
    pub(crate) rows: usize,
    pub(crate) row_bytes: usize,
    bytes: Part,
}

impl HostRows {
    /// Opens the table at a [`SharedRows::path`], or makes a private one. `fill` gets zeroed rows, unless another process has filled
    /// them.
    ///
    /// # Errors
    /// The memory cannot be mapped, or `fill` fails.
    ///
    /// # Panics
    /// When a row is not whole 32-bit words.
    pub fn open(
        shared: Option<&Path>,
        rows: usize,
        row_bytes: usize,
        fill: impl FnOnce(&mut [u8]) -> io::Result<()>,
    ) -> io::Result<Self> {
        assert!(row_bytes.is_multiple_of(size_of::<u32>()), "a device gathers words");
        let file = shared.map(shared_file::open).transpose()?;
        let size = memory_bytes(rows, row_bytes);
        let (piece, mut parts) = Piece::map(size, size, 1, file.as_ref())?;
        let mut trailer = parts.next().expect("one part was asked for");
        let mut bytes = trailer.split_to(rows * row_bytes);

        file.iter().try_for_each(File::lock)?;
        if trailer[0] == 0 {
            fill(&mut bytes)?;
            trailer[0] = 1;
        }
        // The mapping keeps the file open, so closing it would not release the lock.
        file.iter().try_for_each(File::unlock)?;
        Ok(Self { piece, rows, row_bytes, bytes })
    }

    /// `None` for an index outside the table.
    #[must_use]
    pub fn row(&self, index: usize) -> Option<&[u8]> {
        self.bytes.chunks_exact(self.row_bytes).nth(index)
    }
}

fn memory_bytes(rows: usize, row_bytes: usize) -> usize {
    (rows * row_bytes).next_multiple_of(TRAILER_BYTES) + TRAILER_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_rows_are_filled_by_the_first_that_succeeds() {
        let memory = SharedRows::new(2, 4).unwrap();
        let open = |fill: fn(&mut [u8]) -> io::Result<()>| HostRows::open(Some(&memory.path()), 2, 4, fill);
        assert!(open(|_| Err(io::Error::other("unreadable"))).is_err());

        let first = open(|mut rows| io::Write::write_all(&mut rows, b"zeroones")).unwrap();
        let second = open(|_| panic!("the rows are filled")).unwrap();
        assert_eq!([first.row(0), second.row(1), second.row(2)], [Some(&b"zero"[..]), Some(b"ones"), None]);
    }
}
