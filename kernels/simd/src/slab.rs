//! How the kernels see the KV slab of `millrace-kernels`: borrowed pages, and addresses to prefetch.

use parking_lot::MappedRecursiveRwLockReadGuard;

use crate::lanes::prefetch_line;

/// Where a cell stands: only to be prefetched, nobody's to read or write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place(*const u8);

impl Place {
    /// For the slab, which knows a cell's address without its lock.
    #[must_use]
    pub const fn at(address: *const u8) -> Self {
        Self(address)
    }

    /// Where `what` stands.
    #[inline(always)]
    pub(crate) fn of<T>(what: &[T]) -> Self {
        Self(what.as_ptr().cast())
    }

    /// What stands so many bytes behind it.
    #[inline(always)]
    pub(crate) fn behind(self, bytes: usize) -> Self {
        Self(self.0.wrapping_add(bytes))
    }

    /// [`prefetch_line`] for what stands here.
    #[inline(always)]
    pub(crate) fn prefetch(self) -> Self {
        prefetch_line(self.0);
        self
    }
}

/// A cell borrowed for reading.
pub type CellRef<'a> = MappedRecursiveRwLockReadGuard<'a, [u8]>;
