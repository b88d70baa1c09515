//! KV memory that the processes of one host share. It is an anonymous file, so it is gone with the last of them however they end.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{CELL_ALIGN, KvSlab, SlabError, SlabShape};
use crate::shared_file;

/// The memory of a [`KvSlab`], without its locks.
pub struct SharedSlab {
    file: File,
    shape: SlabShape,
}

impl SharedSlab {
    /// Memory as for [`KvSlab::of`].
    ///
    /// # Errors
    /// As [`KvSlab::new`].
    pub fn new(shape: SlabShape) -> Result<Self, SlabError> {
        Self::with_file(shape, |bytes| shared_file::create("millrace-kv", bytes))
    }

    /// Opens the memory at another process's [`Self::path`].
    ///
    /// # Errors
    /// As [`KvSlab::new`], or the path is no such memory.
    pub fn open(path: &Path, shape: SlabShape) -> Result<Self, SlabError> {
        Self::with_file(shape, |_| shared_file::open(path))
    }

    /// Where processes of the same user can open it while this value lives.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        shared_file::path(&self.file)
    }

    /// Maps the memory as a slab with its own locks, write counts and page table. These do not exclude other views: as for a device, the owner of
    /// one view must hold the locks of the cells that the users of the others write.
    ///
    /// # Errors
    /// [`SlabError::NoMemory`].
    pub fn view(&self) -> Result<Arc<KvSlab>, SlabError> {
        KvSlab::over(self.shape, Some(&self.file))
    }

    fn with_file(shape: SlabShape, open: impl FnOnce(usize) -> io::Result<File>) -> Result<Self, SlabError> {
        let bytes = shape.cell_bytes.next_multiple_of(CELL_ALIGN) * shape.table()?.pages_with_spares();
        let file = open(bytes).map_err(|error| SlabError::NoMemory { bytes, error: error.to_string() })?;
        Ok(Self { file, shape })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn views_share_bytes_but_not_locks_or_counts() {
        let shape = SlabShape::new(100, 3, 5);
        let memory = SharedSlab::new(shape).unwrap();
        let (first, second) = (memory.view().unwrap(), SharedSlab::open(&memory.path(), shape).unwrap().view().unwrap());
        let held = first.seize(4, 2);
        second.write(4, 2).fill(7);
        drop(held);
        assert_eq!((&*first.read(4, 2), &*first.read(4, 1)), (&[7; 100][..], &[0; 100][..]));
        assert_eq!((first.writes(4), second.writes(4)), (0, 1));
        assert!(SharedSlab::open(&memory.path(), SlabShape::new(100, 3, 6)).unwrap().view().is_err());
    }

    #[test]
    fn a_view_finds_a_page_once_it_follows_the_mapping() {
        let memory = SharedSlab::new(SlabShape::new(64, 2, 4).paged(3)).unwrap();
        let (first, second) = (memory.view().unwrap(), memory.view().unwrap());
        first.set_mapped(3, 1, true);
        first.write(3, 1).fill(7);
        first.move_cell(3, 2, 1);
        assert_eq!((first.extra_pages(), [1, 2, 3].map(|slot| first.remaps(slot)), second.read(2, 1)[0]), (1, [0, 1, 2], 0));
        second.follow_mapping(2, &first.mapping(2));
        assert_eq!((second.is_mapped(2, 0), second.read(2, 1)[0]), (false, 7));
    }
}
