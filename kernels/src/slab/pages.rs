//! A slab's memory, with a lock of eight bytes for each page. A pool of terabytes has hundreds of millions of pages.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::ops::{Deref, DerefMut, Range};
use std::ptr::slice_from_raw_parts_mut;
use std::sync::Arc;

use parking_lot::lock_api::GuardSend;
use parking_lot::{RecursiveRwLock, RecursiveRwLockReadGuard, RecursiveRwLockWriteGuard};
use rustix::mm::{Advice, madvise};

use super::{CELL_ALIGN, CellMut};
use millrace_simd::piece::Piece;
use millrace_simd::slab::CellRef;

pub(super) struct Pages {
    piece: Arc<Piece>,
    locks: Box<[RecursiveRwLock<()>]>,
    page_bytes: usize,
    is_shared: bool,
}

impl Pages {
    pub fn map(page_bytes: usize, count: usize, file: Option<&File>) -> io::Result<Arc<Self>> {
        // No part is made, so the locks alone give access to the bytes.
        let (piece, _) = Piece::map(page_bytes, page_bytes.next_multiple_of(CELL_ALIGN), count, file)?;
        // A core dump would have every tenant's KV, and take as long to write as the pool is large.
        // SAFETY: this advice changes nothing in the memory, which is the piece's own.
        unsafe { madvise(piece.start().as_ptr().cast(), piece.bytes(), Advice::LinuxDontDump) }?;
        let locks = (0..count).map(|_| RecursiveRwLock::new(())).collect();
        Ok(Arc::new(Self { piece, locks, page_bytes, is_shared: file.is_some() }))
    }

    pub const fn is_shared(&self) -> bool {
        self.is_shared
    }

    /// Faults in these bytes of the piece, and keeps their contents.
    pub fn populate(&self, bytes: Range<usize>) -> io::Result<()> {
        assert!(bytes.end <= self.piece.bytes(), "bytes {bytes:?} of {}", self.piece.bytes());
        let start = self.piece.start().as_ptr().wrapping_add(bytes.start);
        // SAFETY: the range is within the piece, and this advice changes none of its bytes.
        Ok(unsafe { madvise(start.cast(), bytes.len(), Advice::LinuxPopulateWrite) }?)
    }

    pub const fn piece(&self) -> &Arc<Piece> {
        &self.piece
    }

    /// Within the piece for each page that has a lock, and apart from all others.
    pub fn bytes(&self, page: usize) -> *mut [u8] {
        let start = self.piece.start().as_ptr().wrapping_add(page * self.page_bytes.next_multiple_of(CELL_ALIGN));
        slice_from_raw_parts_mut(start, self.page_bytes)
    }

    pub fn read(&self, page: usize) -> CellRef<'_> {
        // SAFETY: the guard keeps writers out for as long as the reference lives.
        RecursiveRwLockReadGuard::map(self.locks[page].read(), |()| unsafe { &*self.bytes(page) })
    }

    pub fn write(&self, page: usize) -> CellMut<'_> {
        // SAFETY: the guard keeps all others out for as long as the reference lives.
        RecursiveRwLockWriteGuard::map(self.locks[page].write(), |()| unsafe { &mut *self.bytes(page) })
    }

    pub fn share(self: &Arc<Self>, page: usize) -> SharedCell {
        std::mem::forget(self.locks[page].read());
        SharedCell { pages: self.clone(), page }
    }

    pub fn seize(self: &Arc<Self>, page: usize) -> SeizedCell {
        std::mem::forget(self.locks[page].write());
        SeizedCell { pages: self.clone(), page }
    }

    pub fn try_seize(self: &Arc<Self>, page: usize) -> Option<SeizedCell> {
        std::mem::forget(self.locks[page].try_write()?);
        Some(SeizedCell { pages: self.clone(), page })
    }
}

/// A cell that stays readable and unwritten until this is dropped, on whichever thread.
pub struct SharedCell {
    pages: Arc<Pages>,
    page: usize,
}

impl AsRef<[u8]> for SharedCell {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: this value holds the page's read lock.
        unsafe { &*self.pages.bytes(self.page) }
    }
}

impl Drop for SharedCell {
    fn drop(&mut self) {
        // SAFETY: the guard was forgotten when this value was made. With `send_guard`, it has no state, and any thread may unlock.
        unsafe { self.pages.locks[self.page].force_unlock_read(GuardSend::new()) }
    }
}

/// A cell that nobody else reads or writes until this is dropped, on whichever thread.
pub struct SeizedCell {
    pages: Arc<Pages>,
    page: usize,
}

impl Deref for SeizedCell {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: this value holds the page's write lock.
        unsafe { &*self.pages.bytes(self.page) }
    }
}

impl DerefMut for SeizedCell {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as above, and `self` is borrowed mutably.
        unsafe { &mut *self.pages.bytes(self.page) }
    }
}

impl Drop for SeizedCell {
    fn drop(&mut self) {
        // SAFETY: as for a shared cell.
        unsafe { self.pages.locks[self.page].force_unlock_write(GuardSend::new()) }
    }
}
