//! A pool whose slots differ from the host's (`cuda/shard.cu`): it has some of the host's cells, and of those some runs of bytes. Its layers
//! may differ in shape.
//!
//! Uploads are kernels here, like spills. A recurrent state has too many runs for a copy call each.
//!
//! Windowed caches have slots of their own. Attention counts those from 0, and uploads after the other slots.

use std::ops::Range;
use std::sync::Arc;

use cudarc::driver::{CudaContext, CudaStream, DeviceRepr, PushKernelArg};

use super::upload::below;
use super::{Gpu, GpuError, LayerCells, Numbers, OnDevice, Pool, config, doing};
use crate::cuda::CellShape;
use crate::slab::{CELL_ALIGN, KvSlab, PageTable};
use millrace_simd::attention::DecodeShape;
use millrace_simd::element::Element;

/// Blocks of threads that upload a slot.
const LOAD_BLOCKS: usize = 32;

/// The kernels that copy runs come with those of any shape. This one has no others that take long to compile.
const COPIES_ONLY: DecodeShape =
    DecodeShape { heads: 1, kv_heads: 1, head_dim: 2, latent: None, block_tokens: 1, element: Element::F32, scale: 1.0 };

/// `Run` of `shard.cu`.
type Run = [u64; 8];
/// The index of its field `windowed`.
const RUN_KIND: usize = 7;

/// `Slots` of `shard.cu`.
#[derive(Clone, Copy)]
#[repr(C)]
struct Slots {
    cells: u64,
    slot_bytes: u64,
    pages: u64,
    page_count: u64,
}

// SAFETY: it is four numbers, laid out as the kernels declare them.
unsafe impl DeviceRepr for Slots {}

/// Bytes of a device's slot, and their place in the host's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CellRun {
    pub(super) device: usize,
    pub(super) cell: usize,
    pub(super) host: usize,
    pub(super) bytes: usize,
    entry_bytes: usize,
    first_entry: usize,
    tokens_per_entry: usize,
}

/// One layer of a [`Shard`].
#[derive(Clone, Debug)]
pub struct ShardLayer {
    attends: Option<(CellShape, usize)>,
    is_windowed: bool,
    pub(super) runs: Vec<CellRun>,
}

/// What each slot of a pool holds.
#[derive(Clone, Debug)]
pub struct Shard {
    slot_bytes: usize,
    cells: Range<usize>,
    layers: Vec<ShardLayer>,
    windows: WindowPool,
}

/// The slots of windowed caches. They may overlap the other slots, if no two that overlap are in use together.
#[derive(Clone, Debug, Default)]
pub struct WindowPool {
    memory: OnDevice<u8>,
    slot_bytes: usize,
    slots: usize,
    cells: Vec<usize>,
}

impl WindowPool {
    /// Slots of `slot_bytes` bytes in `memory`, for the runs of the host's `cells`, which ascend.
    #[must_use]
    pub fn new(memory: OnDevice<u8>, slot_bytes: usize, cells: Vec<usize>) -> Self {
        Self { memory, slot_bytes, slots: memory.len.checked_div(slot_bytes).unwrap_or(0), cells }
    }

    fn has(&self, cell: usize) -> bool {
        self.cells.binary_search(&cell).is_ok()
    }
}

impl CellRun {
    /// The bytes `host` of the host's cell `cell` begin at `device` in the device's slot. They are always copied whole.
    #[must_use]
    pub fn new(device: usize, cell: usize, host: Range<usize>) -> Self {
        Self { device, cell, host: host.start, bytes: host.len(), entry_bytes: 0, first_entry: 0, tokens_per_entry: 1 }
    }

    /// The same bytes as a part of a recurrent state. A spill copies it only for a span of all `block_tokens`.
    #[must_use]
    pub fn of_state(self, block_tokens: usize) -> Self {
        Self { tokens_per_entry: block_tokens.max(1), ..self }
    }

    /// The same bytes as a block's entries from `first_entry` on. A spill copies those that its tokens complete.
    #[must_use]
    pub fn of_entries(self, first_entry: usize, entry_bytes: usize, tokens_per_entry: usize) -> Self {
        Self { first_entry, entry_bytes, tokens_per_entry: tokens_per_entry.max(1), ..self }
    }
}

impl ShardLayer {
    /// `attends` has the shape of the cell that its kernels use, and where that begins in a slot. `runs` are what it spills.
    #[must_use]
    pub fn new(attends: Option<(CellShape, usize)>, runs: Vec<CellRun>) -> Self {
        Self { attends, is_windowed: false, runs }
    }

    /// Says whether the cell that its kernels use is in a window slot.
    #[must_use]
    pub fn windowed(self, is_windowed: bool) -> Self {
        Self { is_windowed, ..self }
    }
}

impl Shard {
    /// Slots of `slot_bytes` bytes, with runs of these cells of the host's.
    #[must_use]
    pub fn new(slot_bytes: usize, cells: Range<usize>, layers: Vec<ShardLayer>) -> Self {
        Self { slot_bytes, cells, layers, windows: WindowPool::default() }
    }

    /// With slots of their own for some of those cells.
    #[must_use]
    pub fn with_windows(self, windows: WindowPool) -> Self {
        Self { windows, ..self }
    }

    fn bytes(&self, is_windowed: bool) -> usize {
        if is_windowed { self.windows.slot_bytes } else { self.slot_bytes }
    }

    fn check(&self, slab: &KvSlab) -> Result<(), GpuError> {
        let of_run = |run: &CellRun| {
            [
                ("end of a run on the device", run.device + run.bytes, self.bytes(self.windows.has(run.cell))),
                ("end of a run on the host", run.host + run.bytes, slab.cell_bytes()),
                ("cell of a run", run.cell + 1, self.cells.end),
                ("first cell", self.cells.start, run.cell),
            ]
        };
        let of_cell = |layer: &ShardLayer| {
            let end = |(shape, offset): (CellShape, usize)| offset + shape.cell_bytes();
            ("end of a layer's cell", layer.attends.map_or(0, end), self.bytes(layer.is_windowed))
        };
        let ends = self.layers.iter().flat_map(|layer| layer.runs.iter().flat_map(of_run).chain([of_cell(layer)]));
        let over = [("layers", self.cells.end, slab.layers())].into_iter().chain(ends).find(|(_, got, most)| got > most);
        over.map_or(Ok(()), |(what, got, expected)| Err(GpuError::Shape { what, got, expected }))
    }
}

/// The runs of a block and the host's pages of each slot, in page-locked memory that the kernels read.
pub(super) struct RunTable {
    runs: Numbers<Run>,
    /// The index of each layer's first run, then their number.
    starts: Vec<usize>,
    /// Full slots, then window slots.
    kinds: [SlotKind; 2],
    /// By full slot.
    window_of: Numbers<u32>,
    host_pages: Arc<PageTable>,
    host_layers: usize,
    page_bytes: u64,
}

struct SlotKind {
    slots: Slots,
    count: usize,
    /// Those of the host's block that a slot holds.
    cells: Vec<usize>,
    /// Their pages, slot by slot.
    pages: Numbers<u32>,
}

/// Some slots of a [`RunTable`], in page-locked memory that the kernels read.
pub(super) struct SlotList {
    /// Full slots, then window slots. Each kind counts from 0.
    slots: [Numbers<u32>; 2],
    counts: [usize; 2],
}

impl SlotList {
    /// An empty list with room for all slots.
    pub(super) fn new(table: &RunTable, context: &Arc<CudaContext>) -> Result<Self, GpuError> {
        let slots = [Numbers::zeroed(table.kinds[0].count, context)?, Numbers::zeroed(table.kinds[1].count, context)?];
        Ok(Self { slots, counts: [0; 2] })
    }

    /// The address and the length of each kind's list.
    pub(super) fn by_kind(&self) -> [(u64, usize); 2] {
        [0, 1].map(|kind| (self.slots[kind].address(), self.counts[kind]))
    }

    /// No kernel may still read the list.
    pub(super) fn set(&mut self, table: &RunTable, slots: &[usize]) -> Result<(), GpuError> {
        self.counts = [0; 2];
        for slot in slots {
            let (kind, index) = table.find(*slot);
            below("slot of the device", index, table.kinds[kind].count)?;
            below("slots of an upload", self.counts[kind], table.kinds[kind].count)?;
            self.slots[kind][self.counts[kind]] = index as u32;
            self.counts[kind] += 1;
        }
        Ok(())
    }
}

impl SlotKind {
    fn new(of: WindowPool, context: &Arc<CudaContext>) -> Result<Self, GpuError> {
        let pages = Numbers::zeroed(of.slots * of.cells.len(), context)?;
        let (slot_bytes, page_count) = (of.slot_bytes as u64, of.cells.len() as u64);
        let slots = Slots { cells: of.memory.address, slot_bytes, pages: pages.address(), page_count };
        Ok(Self { slots, count: of.slots, cells: of.cells, pages })
    }
}

impl RunTable {
    fn new(shard: &Shard, pool: Pool, slab: &KvSlab, context: &Arc<CudaContext>) -> Result<Self, GpuError> {
        let cells = shard.cells.clone().filter(|cell| !shard.windows.has(*cell)).collect();
        let full = WindowPool { memory: pool.cells, slot_bytes: shard.slot_bytes, slots: pool.slots, cells };
        let kinds = [SlotKind::new(full, context)?, SlotKind::new(shard.windows.clone(), context)?];
        let numbers = |&CellRun { device, cell, host, bytes, entry_bytes, first_entry, tokens_per_entry }: &CellRun| {
            let kind = usize::from(shard.windows.has(cell));
            let page = kinds[kind].cells.partition_point(|earlier| *earlier < cell);
            [device, host, bytes, entry_bytes, first_entry, tokens_per_entry, page, kind].map(|n| n as u64)
        };
        let (mut all, mut starts) = (Vec::<Run>::new(), vec![0]);
        for layer in &shard.layers {
            all.extend(layer.runs.iter().map(numbers));
            starts.push(all.len());
        }
        let mut runs = Numbers::zeroed(all.len(), context)?;
        runs.copy_from_slice(&all);
        let (window_of, page_bytes) =
            (Numbers::zeroed(pool.slots, context)?, slab.cell_bytes().next_multiple_of(CELL_ALIGN) as u64);
        Ok(Self { runs, starts, kinds, window_of, host_pages: slab.table().clone(), host_layers: slab.layers(), page_bytes })
    }

    /// The address and the number of the runs of some layers.
    fn of(&self, layers: Range<usize>) -> (u64, u32) {
        let (first, end) = (self.starts[layers.start], self.starts[layers.end]);
        (self.runs.address() + (first * size_of::<Run>()) as u64, (end - first) as u32)
    }

    /// A slot's kind, and its index among those.
    fn find(&self, slot: usize) -> (usize, usize) {
        slot.checked_sub(self.kinds[0].count).map_or((0, slot), |window| (1, window))
    }

    /// The indices of the full slots among `slots`, and those of the window slots.
    pub(super) fn by_kind(&self, slots: &[usize]) -> [Vec<u32>; 2] {
        let mut lists = [Vec::new(), Vec::new()];
        for slot in slots {
            let (kind, index) = self.find(*slot);
            lists[kind].push(index as u32);
        }
        lists
    }

    /// Notes the pages that a host slot has now.
    pub(super) fn assign(&mut self, slot: usize, host_slot: usize) {
        let (kind, slot) = self.find(slot);
        let SlotKind { cells, pages, .. } = &mut self.kinds[kind];
        for (page, cell) in pages[slot * cells.len()..].iter_mut().zip(cells) {
            *page = self.host_pages.to_write(host_slot * self.host_layers + *cell) as u32;
        }
    }

    /// Where the pages of a slot begin in the host's memory.
    pub(super) fn page_starts(&self, slot: usize) -> impl Iterator<Item = usize> {
        let (kind, slot) = self.find(slot);
        let SlotKind { cells, pages, .. } = &self.kinds[kind];
        pages[slot * cells.len()..][..cells.len()].iter().map(|page| *page as usize * self.page_bytes as usize)
    }

    /// Where window slot 0 begins, and the bytes from slot to slot.
    pub(super) fn window_slots(&self) -> (u64, u64) {
        (self.kinds[1].slots.cells, self.kinds[1].slots.slot_bytes)
    }
}

impl Gpu {
    /// As [`Gpu::open`], for a pool whose slots hold a [`Shard`]. Every method counts layers from the shard's first.
    ///
    /// # Errors
    /// As [`Gpu::open`], or a run is outside its cell.
    pub fn open_shard(ordinal: usize, pool: Pool, slab: &KvSlab, shard: &Shard) -> Result<Self, GpuError> {
        if shard.layers.len() != pool.layers {
            return Err(GpuError::Shape { what: "layers", got: shard.layers.len(), expected: pool.layers });
        }
        shard.check(slab)?;
        let mut shapes = Vec::new();
        let mut cells_of = |(shape, offset): (CellShape, usize), is_windowed| {
            if !shapes.contains(&shape) {
                shapes.push(shape);
            }
            LayerCells { kind: shapes.iter().take_while(|known| **known != shape).count(), offset, is_windowed }
        };
        let layers = shard.layers.iter().map(|layer| layer.attends.map(|cell| cells_of(cell, layer.is_windowed))).collect();
        if shapes.is_empty() {
            shapes.push(COPIES_ONLY.into());
        }
        let gpu = Self::open_checked(ordinal, (&shapes, layers), (pool, shard.slot_bytes, shard.windows.slots), slab)?;
        let runs = RunTable::new(shard, pool, slab, gpu.compute.context())?;
        Ok(Self { runs: Some(runs), ..gpu })
    }

    /// From now on a span of `slot` also spills this window slot. No spill of `slot` may be under way.
    ///
    /// # Errors
    /// [`GpuError::Shape`] when either is out of range.
    pub fn pair(&mut self, slot: usize, window_slot: usize) -> Result<(), GpuError> {
        below("slot of the device", slot, self.pool.slots)?;
        below("window slot", window_slot, self.runs.as_ref().map_or(0, |table| table.kinds[1].count))?;
        self.runs.iter_mut().for_each(|table| table.window_of[slot] = window_slot as u32);
        Ok(())
    }

    /// Launches [`Gpu::spill`] for `count` spans at `spans`, with at most `blocks_max` blocks of threads.
    pub(super) fn spill_runs(
        &self,
        table: &RunTable,
        layers: Range<usize>,
        (spans, count): (u64, u32),
        (stream, blocks_max): (&CudaStream, usize),
    ) -> Result<(), GpuError> {
        let ((runs, run_count), window_of) = (table.of(layers), table.window_of.address());
        let mut launch = stream.launch_builder(&self.kinds[0].spill_runs);
        launch.arg(&table.kinds[0].slots).arg(&table.kinds[1].slots).arg(&window_of).arg(&self.mapped.address);
        launch.arg(&table.page_bytes).arg(&spans).arg(&count).arg(&runs).arg(&run_count);
        let grid = config([((count * run_count) as usize).clamp(1, blocks_max), 1, 1]);
        // SAFETY: the arguments are those of `spill_runs` in shard.cu; `open_shard` keeps runs within their cells, and the caller holds
        // the locks of those that are written.
        doing("spill", unsafe { launch.launch(grid) }).map(drop)
    }

    /// Launches the upload of some layers of the listed slots: one kernel for each kind of slot that has a part of them. `lists` has the
    /// address and the length of each kind's list.
    pub(super) fn load_listed_runs(
        &self,
        lists: [(u64, usize); 2],
        layers: Range<usize>,
        stream: &CudaStream,
    ) -> Result<(), GpuError> {
        let table = self.runs.as_ref().expect("only a shard has a list of slots");
        let (runs, run_count) = table.of(layers.clone());
        let own_runs = &table.runs[table.starts[layers.start]..table.starts[layers.end]];
        for (kind, (slots, count)) in lists.into_iter().enumerate() {
            if count == 0 || own_runs.iter().all(|run| run[RUN_KIND] != kind as u64) {
                continue;
            }
            let grid = config([(count * own_runs.len()).min(LOAD_BLOCKS), 1, 1]);
            let (count, windowed) = (count as u32, kind as u32);
            let mut launch = stream.launch_builder(&self.kinds[0].load_layer_runs);
            launch.arg(&table.kinds[kind].slots).arg(&slots).arg(&count).arg(&windowed).arg(&self.mapped.address);
            launch.arg(&table.page_bytes).arg(&runs).arg(&run_count);
            // SAFETY: the arguments are those of `load_layer_runs` in shard.cu; the callers keep slots within their pools, and
            // `open_shard` runs within their cells.
            doing("uploading a layer", unsafe { launch.launch(grid) })?;
        }
        Ok(())
    }

    /// Launches the upload of a slot.
    pub(super) fn load_runs(&self, table: &RunTable, slot: usize, stream: &CudaStream) -> Result<(), GpuError> {
        let ((kind, slot), (runs, run_count)) = (table.find(slot), table.of(0..self.pool.layers));
        if table.kinds[kind].cells.is_empty() {
            return Ok(());
        }
        let (slot, windowed) = (slot as u32, kind as u32);
        let mut launch = stream.launch_builder(&self.kinds[0].load_runs);
        launch.arg(&table.kinds[kind].slots).arg(&slot).arg(&windowed).arg(&self.mapped.address).arg(&table.page_bytes);
        launch.arg(&runs).arg(&run_count);
        let grid = config([(run_count as usize).clamp(1, LOAD_BLOCKS), 1, 1]);
        // SAFETY: the arguments are those of `load_runs` in shard.cu; `assign` keeps slots within their pools, and `open_shard` runs
        // within their cells.
        doing("copying a block to the device", unsafe { launch.launch(grid) }).map(drop)
    }
}
