//! Which page of a slab's memory each cell has.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use parking_lot::Mutex;

const UNMAPPED: u32 = u32::MAX;

/// A page for each cell, or none.
pub(crate) struct PageTable {
    of_cell: Vec<AtomicU32>,
    pages: usize,
    /// For each slot of `layers` cells, how often one of them got or lost a page.
    remaps: Vec<AtomicU64>,
    layers: usize,
    /// The last one is used first, so that memory is touched only when it is needed. `None` where page `i` belongs to cell `i`,
    /// mapped or not.
    free: Option<Mutex<Vec<u32>>>,
}

impl PageTable {
    /// Every cell has its own page, and is mapped.
    pub(super) fn fixed(layers: usize, slots: usize) -> Self {
        let (pages, remaps) = (layers * slots, (0..slots).map(|_| AtomicU64::new(0)).collect());
        Self { of_cell: (0..pages as u32).map(AtomicU32::new).collect(), pages, remaps, layers, free: None }
    }

    /// No cell is mapped.
    pub(super) fn paged(layers: usize, slots: usize, pages: usize) -> Self {
        let free = Some(Mutex::new((0..pages as u32).rev().collect()));
        let remaps = (0..slots).map(|_| AtomicU64::new(0)).collect();
        Self { of_cell: (0..layers * slots).map(|_| AtomicU32::new(UNMAPPED)).collect(), pages, remaps, layers, free }
    }

    pub(super) fn cells(&self) -> usize {
        self.of_cell.len()
    }

    pub(super) fn pages(&self) -> usize {
        self.pages
    }

    /// Unmapped cells share two more pages: one that is read and stays zero, and one that is written.
    pub(super) fn pages_with_spares(&self) -> usize {
        self.pages + if self.free.is_some() { 2 } else { 0 }
    }

    pub(super) fn to_read(&self, cell: usize) -> usize {
        self.page(cell).unwrap_or(self.pages)
    }

    pub(crate) fn to_write(&self, cell: usize) -> usize {
        self.page(cell).unwrap_or(self.pages + 1)
    }

    pub(super) fn is_mapped(&self, cell: usize) -> bool {
        self.of_cell[cell].load(Ordering::Acquire) != UNMAPPED
    }

    pub(super) fn set_mapped(&self, cell: usize, mapped: bool) {
        if mapped == self.is_mapped(cell) {
            return;
        }
        if mapped {
            let free = |free: &Mutex<Vec<u32>>| free.lock().pop().expect("the pool maps no more cells than there are pages");
            self.of_cell[cell].store(self.free.as_ref().map_or(cell as u32, free), Ordering::Release);
        } else {
            let page = self.of_cell[cell].swap(UNMAPPED, Ordering::AcqRel);
            self.free.iter().for_each(|free| free.lock().push(page));
        }
        if self.free.is_some() {
            self.remaps[cell / self.layers].fetch_add(1, Ordering::Release);
        }
    }

    #[inline]
    pub(super) fn remaps(&self, slot: usize) -> u64 {
        self.remaps[slot].load(Ordering::Acquire)
    }

    /// Gives a cell the page that it has in another table.
    pub(super) fn follow(&self, cell: usize, page: Option<u32>) {
        assert!(page.is_none_or(|page| (page as usize) < self.pages), "page {page:?} of {}", self.pages);
        self.of_cell[cell].store(page.unwrap_or(UNMAPPED), Ordering::Release);
    }

    /// Unmaps one cell and maps another. Returns whether the page went along.
    pub(super) fn transfer(&self, from: usize, to: usize) -> bool {
        assert!(self.is_mapped(from) && !self.is_mapped(to), "a page moves from a mapped cell to an unmapped one");
        // The page that is freed last is the one that is taken next.
        self.set_mapped(from, false);
        self.set_mapped(to, true);
        self.free.is_some()
    }

    pub(super) fn page(&self, cell: usize) -> Option<usize> {
        if self.free.is_none() {
            return Some(cell);
        }
        Some(self.of_cell[cell].load(Ordering::Acquire)).filter(|page| *page != UNMAPPED).map(|page| page as usize)
    }
}
