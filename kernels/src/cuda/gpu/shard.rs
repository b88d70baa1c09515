//! A pool whose slots differ from the host's (`cuda/shard.cu`): it has some of the host's cells, and of those some runs of bytes. Its layers
//! may differ in shape.
//!
//! Uploads are kernels here, like spills. A recurrent state has too many runs for a copy call each.

use std::ops::Range;
use std::sync::Arc;

use cudarc::driver::{CudaContext, CudaStream, PushKernelArg};

use super::{Gpu, GpuError, LayerCells, Mapped, Pool, config, doing};
use crate::attention::DecodeShape;
use crate::cuda::CellShape;
use crate::element::Element;
use crate::piece::Piece;
use crate::slab::{CELL_ALIGN, KvSlab};

/// Blocks of threads that upload a slot.
const LOAD_BLOCKS: usize = 32;

/// The kernels that copy runs come with those of any shape. This one has no others that take long to compile.
const COPIES_ONLY: DecodeShape =
    DecodeShape { heads: 1, kv_heads: 1, head_dim: 2, latent: None, block_tokens: 1, element: Element::F32, scale: 1.0 };

/// `Run` of `shard.cu`.
type Run = [u64; 6];

/// Bytes of a device's slot, and their place in the host's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CellRun {
    device: usize,
    cell: usize,
    host: usize,
    bytes: usize,
    entry_bytes: usize,
    first_entry: usize,
    tokens_per_entry: usize,
}

/// One layer of a [`Shard`].
#[derive(Clone, Debug)]
pub struct ShardLayer {
    attends: Option<(CellShape, usize)>,
    runs: Vec<CellRun>,
}

/// What each slot of a pool holds.
#[derive(Clone, Debug)]
pub struct Shard {
    slot_bytes: usize,
    cells: Range<usize>,
    layers: Vec<ShardLayer>,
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
        Self { attends, runs }
    }
}

impl Shard {
    /// Slots of `slot_bytes` bytes, with runs of these cells of the host's.
    #[must_use]
    pub fn new(slot_bytes: usize, cells: Range<usize>, layers: Vec<ShardLayer>) -> Self {
        Self { slot_bytes, cells, layers }
    }

    fn check(&self, slab: &KvSlab) -> Result<(), GpuError> {
        let of_run = |run: &CellRun| {
            [
                ("end of a run on the device", run.device + run.bytes, self.slot_bytes),
                ("end of a run on the host", run.host + run.bytes, slab.cell_bytes()),
                ("cell of a run", run.cell + 1, self.cells.end),
            ]
        };
        let of_cell = |(shape, offset): (CellShape, usize)| ("end of a layer's cell", offset + shape.cell_bytes(), self.slot_bytes);
        let ends = self.layers.iter().flat_map(|layer| layer.runs.iter().flat_map(of_run).chain(layer.attends.map(of_cell)));
        let over = [("layers", self.cells.end, slab.layers())].into_iter().chain(ends).find(|(_, got, most)| got > most);
        over.map_or(Ok(()), |(what, got, expected)| Err(GpuError::Shape { what, got, expected }))
    }
}

/// The runs of a slot, in page-locked memory that the kernels read.
pub(super) struct RunTable {
    mapped: Mapped,
    /// The index of each layer's first run, then their number.
    starts: Vec<usize>,
    host_slot_bytes: usize,
    /// Where the first of the host's cells that the pool has begins in a slot, and how many it has.
    first_cell: usize,
    pub(super) cells: usize,
}

impl RunTable {
    fn new(shard: &Shard, slab: &KvSlab, context: &Arc<CudaContext>) -> Result<Self, GpuError> {
        let (mut runs, mut starts, stride) = (Vec::<Run>::new(), vec![0], slab.cell_bytes().next_multiple_of(CELL_ALIGN));
        let numbers = |&CellRun { device, cell, host, bytes, entry_bytes, first_entry, tokens_per_entry }: &CellRun| {
            [device, cell * stride + host, bytes, entry_bytes, first_entry, tokens_per_entry].map(|n| n as u64)
        };
        for layer in &shard.layers {
            runs.extend(layer.runs.iter().map(numbers));
            starts.push(runs.len());
        }
        let bytes = runs.len().max(1) * size_of::<Run>();
        let no_memory = |_| GpuError::Shape { what: "bytes for the table of runs", got: 0, expected: bytes };
        let (piece, mut parts) = Piece::zeroed(bytes, bytes, 1).map_err(no_memory)?;
        let mut table = parts.next().expect("one part was asked for");
        bytemuck::cast_slice_mut::<u8, Run>(&mut table)[..runs.len()].copy_from_slice(&runs);
        let (mapped, host_slot_bytes) = (Mapped::new(&piece, context)?, slab.layers() * stride);
        Ok(Self { mapped, starts, host_slot_bytes, first_cell: shard.cells.start * stride, cells: shard.cells.len() })
    }

    /// The address and the number of the runs of some layers.
    fn of(&self, layers: Range<usize>) -> (u64, u32) {
        let (first, end) = (self.starts[layers.start], self.starts[layers.end]);
        (self.mapped.address + (first * size_of::<Run>()) as u64, (end - first) as u32)
    }

    /// Where the pool's first cell is in the host's memory.
    pub(super) fn first_cell(&self, host_slot: usize) -> usize {
        host_slot * self.host_slot_bytes + self.first_cell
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
        let mut cells_of = |(shape, offset): (CellShape, usize)| {
            if !shapes.contains(&shape) {
                shapes.push(shape);
            }
            LayerCells { kind: shapes.iter().take_while(|known| **known != shape).count(), offset }
        };
        let layers = shard.layers.iter().map(|layer| layer.attends.map(&mut cells_of)).collect();
        if shapes.is_empty() {
            shapes.push(COPIES_ONLY.into());
        }
        let gpu = Self::open_checked(ordinal, (&shapes, layers), (pool, shard.slot_bytes), slab)?;
        let runs = RunTable::new(shard, slab, gpu.compute.context())?;
        Ok(Self { runs: Some(runs), ..gpu })
    }

    /// Launches [`Gpu::spill`] for `count` spans at `spans`, with at most `blocks_max` blocks of threads.
    pub(super) fn spill_runs(
        &self,
        table: &RunTable,
        layers: Range<usize>,
        (spans, count): (u64, u32),
        (stream, blocks_max): (&CudaStream, usize),
    ) -> Result<(), GpuError> {
        let ((cells, slot_bytes), host_slot_bytes) = (self.slots(), table.host_slot_bytes as u64);
        let (runs, run_count) = table.of(layers);
        let mut launch = stream.launch_builder(&self.kinds[0].spill_runs);
        launch.arg(&cells).arg(&self.mapped.address).arg(&slot_bytes).arg(&host_slot_bytes).arg(&spans).arg(&count);
        launch.arg(&self.homes.mapped.address).arg(&runs).arg(&run_count);
        let grid = config([((count * run_count) as usize).clamp(1, blocks_max), 1, 1]);
        // SAFETY: the arguments are those of `spill_runs` in shard.cu; `open_shard` keeps runs within their cells, and the caller holds
        // the locks of those that are written.
        doing("spill", unsafe { launch.launch(grid) }).map(drop)
    }

    /// Launches the upload of a slot.
    pub(super) fn load_runs(&self, table: &RunTable, slot: usize, stream: &CudaStream) -> Result<(), GpuError> {
        let ((cells, slot_bytes), (runs, run_count)) = (self.slots(), table.of(0..self.pool.layers));
        let to = cells + slot as u64 * slot_bytes;
        let from = self.mapped.address + (self.homes.of(slot) * table.host_slot_bytes) as u64;
        let mut launch = stream.launch_builder(&self.kinds[0].load_runs);
        launch.arg(&to).arg(&from).arg(&runs).arg(&run_count);
        let grid = config([(run_count as usize).clamp(1, LOAD_BLOCKS), 1, 1]);
        // SAFETY: the arguments are those of `load_runs` in shard.cu; `assign` keeps slots within their pools, and `open_shard` runs
        // within their cells.
        doing("copying a block to the device", unsafe { launch.launch(grid) }).map(drop)
    }
}
