//! The paged KV memory of a node: `slots x layers` cells of equal size, shared by the engine thread and the hand-over tasks.
//!
//! Each cell has its own lock, so a cell in flight to another node cannot be overwritten, and a cell being received cannot be read
//! half. Which slot belongs to which sequence is decided by `core::pool`; the slab only refuses what would tear bytes.
//! Its memory is one piece, slot by slot, in huge pages where the system has them, so that a cell's place is known without its lock and may be
//! prefetched. It is taken as it is first touched: a large pool costs nothing until it is used. Core dumps leave it out.
//!
//! A *paged* slab has more cells than memory. A cell then has bytes only while it is mapped to one of the slab's pages, which lets
//! sliding-window layers do without most of theirs.

mod pages;
mod shared;
mod table;

use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use millrace_simd::slab::{CellRef, Place};
use parking_lot::MappedRecursiveRwLockWriteGuard;

use self::pages::Pages;
pub use self::pages::{SeizedCell, SharedCell};
pub use self::shared::SharedSlab;
pub(crate) use self::table::PageTable;
use millrace_simd::piece::Piece;

/// Most cells of one slab.
pub const SLAB_CELLS_MAX: usize = 1 << 31;
/// Most bytes of one slab.
pub(crate) const SLAB_BYTES_MAX: usize = 1 << 42;
/// Every cell begins on such a boundary: a cache line, and the widest vector.
pub const CELL_ALIGN: usize = 64;

/// Why a slab cannot be made.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum SlabError {
    /// A size is zero.
    #[error("a KV slab needs at least one byte, layer and slot (got {cell_bytes} bytes, {layers} layers, {slots} slots)")]
    Empty {
        /// Bytes of one cell.
        cell_bytes: usize,
        /// Layers.
        layers: usize,
        /// Slots.
        slots: usize,
    },
    /// More than [`SLAB_CELLS_MAX`] cells or [`SLAB_BYTES_MAX`] bytes.
    #[error("a KV slab of {layers} x {slots} cells of {cell_bytes} bytes is over the limit")]
    TooLarge {
        /// Bytes of one cell.
        cell_bytes: usize,
        /// Layers.
        layers: usize,
        /// Slots.
        slots: usize,
    },
    /// The system does not map so much.
    #[error("no room for a KV slab of {bytes} bytes: {error}")]
    NoMemory {
        /// Bytes of all cells.
        bytes: usize,
        /// What it says.
        error: String,
    },
}

/// The sizes of a slab.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlabShape {
    cell_bytes: usize,
    layers: usize,
    slots: usize,
    /// `None` if every cell has its own page.
    pages: Option<usize>,
}

impl SlabShape {
    /// That of [`KvSlab::new`].
    #[must_use]
    pub const fn new(cell_bytes: usize, layers: usize, slots: usize) -> Self {
        Self { cell_bytes, layers, slots, pages: None }
    }

    /// The same cells, none of them [mapped](KvSlab::set_mapped), with memory for only so many.
    #[must_use]
    pub const fn paged(self, pages: usize) -> Self {
        Self { pages: Some(pages), ..self }
    }

    fn table(self) -> Result<PageTable, SlabError> {
        let Self { cell_bytes, layers, slots, pages } = self;
        check(cell_bytes, layers, pages.map_or(slots, |pages| pages / layers.max(1)))?;
        Ok(pages.map_or_else(|| PageTable::fixed(layers, slots), |pages| PageTable::paged(layers, slots, pages)))
    }
}

/// The cells of a node. See the module text.
pub struct KvSlab {
    pages: Arc<Pages>,
    table: Arc<PageTable>,
    /// Of each slot how often one of its cells was borrowed for writing.
    writes: Arc<[AtomicU64]>,
    /// How often this view was [halved](KvSlab::halved). The halves of a slot share its counts.
    halvings: u32,
    cell_bytes: usize,
    layers: usize,
}

impl KvSlab {
    /// A slab of `slots x layers` cells of `cell_bytes` bytes, all zero: the cell of `(slot, layer)` begins at
    /// `(slot * layers + layer) * cell_bytes`, where `cell_bytes` is rounded up to [`CELL_ALIGN`].
    ///
    /// # Errors
    /// [`SlabError`] when a size is zero, the whole is over the limits, or the system has no room for it.
    pub fn new(cell_bytes: usize, layers: usize, slots: usize) -> Result<Arc<Self>, SlabError> {
        Self::of(SlabShape::new(cell_bytes, layers, slots))
    }

    /// A slab of `slots x layers` cells, none of them [mapped](Self::set_mapped), with memory for `whole_slots x layers`.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn paged(cell_bytes: usize, layers: usize, whole_slots: usize, slots: usize) -> Result<Arc<Self>, SlabError> {
        Self::of(SlabShape::new(cell_bytes, layers, slots).paged(layers.saturating_mul(whole_slots)))
    }

    /// A slab of either kind.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn of(shape: SlabShape) -> Result<Arc<Self>, SlabError> {
        Self::over(shape, None)
    }

    fn over(shape: SlabShape, file: Option<&File>) -> Result<Arc<Self>, SlabError> {
        let (SlabShape { cell_bytes, layers, .. }, table) = (shape, shape.table()?);
        let pages = Pages::map(cell_bytes, table.pages_with_spares(), file)
            .map_err(|error| SlabError::NoMemory { bytes: cell_bytes * table.pages(), error: error.to_string() })?;

        let writes = (0..table.cells() / layers).map(|_| AtomicU64::new(0)).collect();
        Ok(Arc::new(Self { pages, table: Arc::new(table), writes, halvings: 0, cell_bytes, layers }))
    }

    /// The same cells and locks as twice the slots of half the layers: slot `s` is slots `2 s` and `2 s + 1` there.
    ///
    /// # Panics
    /// When the number of layers is odd.
    #[must_use]
    pub fn halved(&self) -> Arc<Self> {
        assert!(self.layers.is_multiple_of(2), "{} layers have no halves", self.layers);
        let (pages, table, writes) = (self.pages.clone(), self.table.clone(), self.writes.clone());
        let (halvings, layers) = (self.halvings + 1, self.layers / 2);
        Arc::new(Self { pages, table, writes, halvings, cell_bytes: self.cell_bytes, layers })
    }

    /// Takes all of its memory now, so that nobody who writes a cell later waits for a page.
    ///
    /// # Errors
    /// [`SlabError::NoMemory`] when the system has not so much, or gives memory only as it is touched.
    pub fn populate(&self) -> Result<(), SlabError> {
        self.piece().populate().map_err(|error| SlabError::NoMemory { bytes: self.piece().bytes(), error: error.to_string() })
    }

    /// As [`Self::populate`], for a range of its [`Self::bytes`]. Several threads may call it at once.
    ///
    /// # Errors
    /// The range does not begin on a page of the system, or as [`Self::populate`].
    ///
    /// # Panics
    /// When the range ends beyond the memory.
    pub fn populate_range(&self, bytes: Range<usize>) -> io::Result<()> {
        self.pages.populate(bytes)
    }

    /// The size of its memory.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.piece().bytes()
    }

    /// Whether it is a view of a [`SharedSlab`].
    #[must_use]
    pub fn is_shared(&self) -> bool {
        self.pages.is_shared()
    }

    /// Its memory.
    pub(crate) fn piece(&self) -> &Arc<Piece> {
        self.pages.piece()
    }

    /// Bytes of one cell.
    #[must_use]
    pub fn cell_bytes(&self) -> usize {
        self.cell_bytes
    }

    /// Layers of each slot.
    #[must_use]
    pub fn layers(&self) -> usize {
        self.layers
    }

    /// Slots, numbered from 0.
    #[must_use]
    pub fn slots(&self) -> usize {
        self.table.cells() / self.layers
    }

    /// The slots that it has memory for with all their cells. Only a paged slab has fewer than [`Self::slots`].
    #[must_use]
    pub fn whole_slots(&self) -> usize {
        self.table.pages() / self.layers
    }

    /// The pages that it has beyond those of [`Self::whole_slots`].
    #[must_use]
    pub fn extra_pages(&self) -> usize {
        self.table.pages() % self.layers
    }

    /// The page of each cell of a slot, for another view of the same memory.
    ///
    /// # Panics
    /// When `slot` is out of range.
    #[must_use]
    pub fn mapping(&self, slot: usize) -> Vec<Option<u32>> {
        (0..self.layers).map(|layer| self.table.page(self.index(slot, layer)).map(|page| page as u32)).collect()
    }

    /// Adopts another view's [`Self::mapping`] of a slot. Such a view must not [map](Self::set_mapped) cells itself.
    ///
    /// # Panics
    /// When `slot` or a page is out of range.
    pub fn follow_mapping(&self, slot: usize, pages: &[Option<u32>]) {
        pages.iter().enumerate().for_each(|(layer, page)| self.table.follow(self.index(slot, layer), *page));
    }

    /// How often the [`Self::mapping`] of a slot has changed. Read it before the mapping.
    ///
    /// # Panics
    /// When `slot` is out of range.
    #[must_use]
    #[inline]
    pub fn remaps(&self, slot: usize) -> u64 {
        self.table.remaps(slot >> self.halvings)
    }

    /// Which page each cell has, where the cell of `(slot, layer)` is `slot * layers + layer`.
    pub(crate) fn table(&self) -> &Arc<PageTable> {
        &self.table
    }

    /// Whether a cell holds anything. Reading an unmapped cell gives bytes without meaning, and what is written to it is lost.
    ///
    /// # Panics
    /// When `slot` or `layer` is out of range.
    #[must_use]
    pub fn is_mapped(&self, slot: usize, layer: usize) -> bool {
        self.table.is_mapped(self.index(slot, layer))
    }

    /// Gives a cell a page if it has none, with whatever stands there, or takes its page away. Only one thread may change the mapping.
    ///
    /// # Panics
    /// When `slot` or `layer` is out of range, or no page is free.
    pub fn set_mapped(&self, slot: usize, layer: usize, mapped: bool) {
        self.table.set_mapped(self.index(slot, layer), mapped);
    }

    /// Moves the bytes of a layer's cell to the unmapped cell of another slot, and unmaps the first. A paged slab copies nothing.
    ///
    /// # Panics
    /// When a slot or `layer` is out of range.
    pub fn move_cell(&self, from: usize, to: usize, layer: usize) {
        if self.table.transfer(self.index(from, layer), self.index(to, layer)) {
            self.writes[to >> self.halvings].fetch_add(1, Ordering::Release);
        } else {
            self.write(to, layer).copy_from_slice(&self.read(from, layer));
        }
    }

    /// Counts as a [write](Self::writes) of a slot, so that an engine gives up its copy.
    ///
    /// # Panics
    /// When `slot` is out of range.
    pub fn invalidate(&self, slot: usize) {
        self.writes[slot >> self.halvings].fetch_add(1, Ordering::SeqCst);
    }

    /// Borrows a cell for reading. Waits only for a writer that holds it, never for one that waits, so one thread may hold
    /// several read guards.
    ///
    /// # Panics
    /// When `slot` or `layer` is out of range.
    pub fn read(&self, slot: usize, layer: usize) -> CellRef<'_> {
        self.pages.read(self.page(slot, layer))
    }

    /// Borrows a cell for writing; waits until no reader and no share is left.
    ///
    /// # Panics
    /// When `slot` or `layer` is out of range.
    pub fn write(&self, slot: usize, layer: usize) -> CellMut<'_> {
        let guard = self.pages.write(self.page_to_write(slot, layer));
        self.writes[slot >> self.halvings].fetch_add(1, Ordering::Release);
        guard
    }

    /// An owned read guard: whoever holds it sees these bytes unchanged, on any thread, without a copy.
    ///
    /// # Panics
    /// When `slot` or `layer` is out of range.
    #[must_use]
    pub fn share(&self, slot: usize, layer: usize) -> SharedCell {
        self.pages.share(self.page(slot, layer))
    }

    /// An owned write guard, for an engine that brings a cell up to what it holds itself: not counted by [`KvSlab::writes`].
    /// Waits as [`KvSlab::write`] does.
    ///
    /// # Panics
    /// When `slot` or `layer` is out of range.
    #[must_use]
    pub fn seize(&self, slot: usize, layer: usize) -> SeizedCell {
        self.pages.seize(self.page_to_write(slot, layer))
    }

    /// As [`KvSlab::seize`], but `None` instead of waiting.
    ///
    /// # Panics
    /// When `slot` or `layer` is out of range.
    #[must_use]
    pub fn try_seize(&self, slot: usize, layer: usize) -> Option<SeizedCell> {
        self.pages.try_seize(self.page_to_write(slot, layer))
    }

    /// How often a cell of this slot was borrowed by [`KvSlab::write`]. An engine that keeps a copy of its own reads this before it copies, and
    /// copies again when it has changed.
    ///
    /// # Panics
    /// When `slot` is out of range.
    #[must_use]
    #[inline]
    pub fn writes(&self, slot: usize) -> u64 {
        self.writes[slot >> self.halvings].load(Ordering::Acquire)
    }

    /// Where a cell stands, whoever holds it.
    ///
    /// # Panics
    /// When `slot` or `layer` is out of range.
    #[must_use]
    pub fn place(&self, slot: usize, layer: usize) -> Place {
        Place::at(self.pages.bytes(self.page(slot, layer)).cast_const().cast())
    }

    fn page(&self, slot: usize, layer: usize) -> usize {
        self.table.to_read(self.index(slot, layer))
    }

    fn page_to_write(&self, slot: usize, layer: usize) -> usize {
        self.table.to_write(self.index(slot, layer))
    }

    fn index(&self, slot: usize, layer: usize) -> usize {
        assert!(layer < self.layers && slot < self.slots(), "cell ({slot}, {layer}) of {} x {}", self.slots(), self.layers);
        slot * self.layers + layer
    }
}

fn check(cell_bytes: usize, layers: usize, slots: usize) -> Result<(), SlabError> {
    if cell_bytes == 0 || layers == 0 || slots == 0 {
        return Err(SlabError::Empty { cell_bytes, layers, slots });
    }
    let too_large = SlabError::TooLarge { cell_bytes, layers, slots };
    let Some(count) = layers.checked_mul(slots).filter(|&count| count <= SLAB_CELLS_MAX) else { return Err(too_large) };
    if count.checked_mul(cell_bytes).is_none_or(|bytes| bytes > SLAB_BYTES_MAX) {
        return Err(too_large);
    }
    Ok(())
}

/// A cell borrowed for writing.
pub type CellMut<'a> = MappedRecursiveRwLockWriteGuard<'a, [u8]>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_bounded() {
        assert!(matches!(KvSlab::new(0, 1, 1), Err(SlabError::Empty { .. })));
        assert!(matches!(KvSlab::new(64, 1 << 16, 1 << 16), Err(SlabError::TooLarge { .. })));
        assert!(matches!(KvSlab::new(usize::MAX, 2, 2), Err(SlabError::TooLarge { .. })));
        assert!(matches!(KvSlab::new(1, usize::MAX, 2), Err(SlabError::TooLarge { .. })));
    }

    #[test]
    fn cells_are_apart_aligned_and_zero_at_first() {
        let slab = KvSlab::new(100, 3, 5).unwrap();
        assert_eq!((slab.cell_bytes(), slab.layers(), slab.slots()), (100, 3, 5));
        for slot in 0..5 {
            for layer in 0..3 {
                assert!(slab.read(slot, layer).iter().all(|&b| b == 0));
                slab.write(slot, layer).fill((slot * 3 + layer + 1) as u8);
            }
        }
        for slot in 0..5 {
            for layer in 0..3 {
                let cell = slab.read(slot, layer);
                assert_eq!((cell.len(), cell.as_ptr() as usize % CELL_ALIGN), (100, 0));
                assert!(cell.iter().all(|&b| b == (slot * 3 + layer + 1) as u8));
            }
        }
    }

    #[test]
    fn a_shared_cell_cannot_be_written_and_travels_between_threads() {
        let slab = KvSlab::new(64, 1, 2).unwrap();
        slab.write(1, 0).fill(7);
        let shared = slab.share(1, 0);
        assert!(slab.try_seize(1, 0).is_none());
        assert!(slab.try_seize(0, 0).is_some());
        assert!(slab.read(1, 0).iter().all(|&b| b == 7));
        std::thread::spawn(move || assert!(shared.as_ref().iter().all(|&b| b == 7))).join().unwrap();
        assert!(slab.try_seize(1, 0).is_some());
    }

    #[test]
    fn a_slab_lies_slot_by_slot() {
        let slab = KvSlab::new(100, 3, 5).unwrap();
        let start = slab.piece().start().as_ptr() as usize;
        for (slot, layer) in [(0, 0), (0, 2), (4, 1)] {
            assert_eq!(slab.read(slot, layer).as_ptr() as usize - start, (slot * 3 + layer) * 128);
        }
        let shared = slab.share(4, 2);
        drop(slab);
        assert!(shared.as_ref().iter().all(|&b| b == 0), "a cell keeps the piece that it is of");
    }

    #[test]
    fn a_slab_costs_nothing_until_it_is_used() {
        // More than the memory of most machines, and of every one that this is likely to be tested on.
        let slab = KvSlab::new(1 << 20, 1, 1 << 18).unwrap();
        slab.write((1 << 18) - 1, 0)[0] = 5;
        assert_eq!((slab.read((1 << 18) - 1, 0)[0], slab.read(7, 0)[0]), (5, 0));
    }

    #[test]
    fn a_populated_slab_has_its_memory_and_what_stood_there() {
        let slab = KvSlab::new(1 << 20, 1, 64).unwrap();
        slab.write(63, 0)[5] = 7;
        let start = slab.piece().start().as_ptr() as usize;
        // Kilobytes of the slab's mapping that are there.
        let resident = || -> usize {
            let maps = std::fs::read_to_string("/proc/self/smaps").unwrap();
            let mut of_slab = maps.lines().skip_while(|line| {
                let range = line.split(' ').next().and_then(|range| range.split_once('-'));
                let ends = range.map(|(from, to)| (usize::from_str_radix(from, 16), usize::from_str_radix(to, 16)));
                !matches!(ends, Some((Ok(from), Ok(to))) if (from..to).contains(&start))
            });
            let line = of_slab.find_map(|line| line.strip_prefix("Rss:")).unwrap();
            line.trim().trim_end_matches(" kB").parse().unwrap()
        };
        assert!(resident() < 32 << 10);
        slab.populate().unwrap();
        assert!(resident() >= 64 << 10);
        assert_eq!((slab.read(63, 0)[5], slab.read(3, 0)[0]), (7, 0));
    }

    #[test]
    fn others_writes_are_counted_slot_by_slot() {
        let slab = KvSlab::new(64, 2, 2).unwrap();
        drop(slab.write(1, 0));
        drop(slab.write(1, 1));
        slab.seize(1, 0).fill(9);
        let _ = (slab.read(0, 0), slab.share(0, 1));
        assert_eq!([slab.writes(0), slab.writes(1)], [0, 2]);
        assert!(slab.read(1, 0).iter().all(|&b| b == 9));
        let held = slab.seize(0, 0);
        assert!(slab.try_seize(0, 0).is_none() && slab.writes(0) == 0);
        drop(held);
    }

    #[test]
    fn a_paged_slab_lends_its_pages_to_any_cell() {
        let slab = KvSlab::paged(64, 2, 1, 4).unwrap();
        assert_eq!((slab.slots(), slab.whole_slots()), (4, 1));
        for slot in 0..4 {
            slab.write(slot, 1).fill(9);
            assert!(!slab.is_mapped(slot, 1) && slab.read(slot, 1)[0] == 0, "a late write lands nowhere");
            slab.set_mapped(slot, 1, true);
            slab.write(slot, 1).fill(slot as u8 + 1);
            if slot > 0 {
                assert_eq!(slab.read(slot - 1, 1)[0], slot as u8);
                slab.set_mapped(slot - 1, 1, false);
            }
        }
        assert_eq!(slab.halved().read(7, 0)[0], 4);
    }

    #[test]
    fn a_cell_moves_with_its_bytes() {
        for slab in [KvSlab::new(64, 1, 3).unwrap(), KvSlab::paged(64, 1, 1, 3).unwrap()] {
            slab.set_mapped(0, 0, false);
            slab.set_mapped(2, 0, true);
            slab.write(2, 0).fill(7);
            slab.move_cell(2, 0, 0);
            assert_eq!((slab.is_mapped(0, 0), slab.is_mapped(2, 0), slab.read(0, 0)[63], slab.writes(0)), (true, false, 7, 1));
        }
    }

    #[test]
    #[should_panic(expected = "cell (2, 0) of 2 x 1")]
    fn a_slot_out_of_range_stops() {
        let _ = KvSlab::new(64, 1, 2).unwrap().read(2, 0);
    }
}
