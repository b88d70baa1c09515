//! The pool of a rank that holds only part of each block: some layers, and of their cells some runs of bytes (`cuda/shard.cu`).
//!
//! Uploads are kernels here, like spills. A recurrent state has too many runs for a copy call each.

use std::ops::Range;
use std::sync::Arc;

use cudarc::driver::{CudaContext, CudaStream, PushKernelArg};

use super::{Gpu, GpuError, Mapped, Pool, config, doing};
use crate::cuda::CellShape;
use crate::piece::Piece;
use crate::slab::{CELL_ALIGN, KvSlab};

/// Blocks of threads that upload a slot.
const LOAD_BLOCKS: usize = 32;

/// `Run` of `shard.cu`.
type Run = [u64; 4];

/// Bytes of a device's cell, and their place in the host's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CellRun {
    device: usize,
    host: usize,
    bytes: usize,
    token_bytes: usize,
}

impl CellRun {
    /// The bytes `host` of the host's cell begin at `device` in the device's. They are a block's tokens of `token_bytes` each, or with
    /// `None` a part of a recurrent state, which is always copied whole.
    #[must_use]
    pub fn new(device: usize, host: Range<usize>, token_bytes: Option<usize>) -> Self {
        Self { device, host: host.start, bytes: host.len(), token_bytes: token_bytes.unwrap_or(0) }
    }

    fn check(&self, shape: &CellShape, slab: &KvSlab) -> Result<(), GpuError> {
        let ends = [
            ("end of a run on the device", self.device + self.bytes, shape.cell_bytes()),
            ("end of a run on the host", self.host + self.bytes, slab.cell_bytes()),
            ("bytes of a run's tokens", self.token_bytes * shape.block_tokens, self.bytes),
        ];
        let over = ends.into_iter().find(|(_, got, most)| got > most);
        over.map_or(Ok(()), |(what, got, expected)| Err(GpuError::Shape { what, got, expected }))
    }
}

/// The runs of a slot, in page-locked memory that the kernels read.
pub(super) struct RunTable {
    mapped: Mapped,
    /// The index of each layer's first run, then their number.
    starts: Vec<usize>,
    host_slot_bytes: usize,
    /// Where the host's cell of the pool's first layer begins in a slot.
    first_cell: usize,
}

impl RunTable {
    fn new(
        shape: &CellShape,
        slab: &KvSlab,
        (first_layer, layers): (usize, &[Vec<CellRun>]),
        context: &Arc<CudaContext>,
    ) -> Result<Self, GpuError> {
        let (mut runs, mut starts, stride) = (Vec::<Run>::new(), vec![0], slab.cell_bytes().next_multiple_of(CELL_ALIGN));
        for (layer, own) in layers.iter().enumerate() {
            let (device, host) = (layer * shape.cell_bytes(), (first_layer + layer) * stride);
            runs.extend(own.iter().map(|run| [device + run.device, host + run.host, run.bytes, run.token_bytes].map(|n| n as u64)));
            starts.push(runs.len());
        }
        let bytes = runs.len().max(1) * size_of::<Run>();
        let no_memory = |_| GpuError::Shape { what: "bytes for the table of runs", got: 0, expected: bytes };
        let (piece, mut parts) = Piece::zeroed(bytes, bytes, 1).map_err(no_memory)?;
        let mut table = parts.next().expect("one part was asked for");
        bytemuck::cast_slice_mut::<u8, Run>(&mut table)[..runs.len()].copy_from_slice(&runs);
        let mapped = Mapped::new(&piece, context)?;
        Ok(Self { mapped, starts, host_slot_bytes: slab.layers() * stride, first_cell: first_layer * stride })
    }

    /// The address and the number of the runs of some layers.
    fn of(&self, layers: Range<usize>) -> (u64, u32) {
        let (first, end) = (self.starts[layers.start], self.starts[layers.end]);
        (self.mapped.address + (first * size_of::<Run>()) as u64, (end - first) as u32)
    }

    /// Where the cell of the pool's first layer is in the host's memory.
    pub(super) fn first_cell(&self, host_slot: usize) -> usize {
        host_slot * self.host_slot_bytes + self.first_cell
    }
}

impl Gpu {
    /// As [`Gpu::open`], for a pool whose layers are those of `slab` from `first_layer` on, and hold the given runs of their cells.
    /// Every method counts layers from the pool's first.
    ///
    /// # Errors
    /// As [`Gpu::open`], or a run is outside its cell.
    pub fn open_shard(
        ordinal: usize,
        (shape, pool): (impl Into<CellShape>, Pool),
        slab: &KvSlab,
        (first_layer, layers): (usize, &[Vec<CellRun>]),
    ) -> Result<Self, GpuError> {
        let shape = shape.into();
        if layers.len() != pool.layers || first_layer + pool.layers > slab.layers() {
            return Err(GpuError::Shape { what: "layers", got: first_layer + layers.len(), expected: slab.layers() });
        }
        layers.iter().flatten().try_for_each(|run| run.check(&shape, slab))?;
        let gpu = Self::open_checked(ordinal, shape, pool, slab)?;
        let runs = RunTable::new(&shape, slab, (first_layer, layers), gpu.compute.context())?;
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
        let ((cells, slot_bytes), host_slot_bytes) = (self.cells(0)?, table.host_slot_bytes as u64);
        let (runs, run_count) = table.of(layers);
        let mut launch = stream.launch_builder(&self.functions.spill_runs);
        launch.arg(&cells).arg(&self.mapped.address).arg(&slot_bytes).arg(&host_slot_bytes).arg(&spans).arg(&count);
        launch.arg(&self.homes.mapped.address).arg(&runs).arg(&run_count);
        let grid = config([((count * run_count) as usize).clamp(1, blocks_max), 1, 1]);
        // SAFETY: the arguments are those of `spill_runs` in shard.cu; `open_shard` keeps runs within their cells, and the caller holds
        // the locks of those that are written.
        doing("spill", unsafe { launch.launch(grid) }).map(drop)
    }

    /// Launches the upload of a slot.
    pub(super) fn load_runs(&self, table: &RunTable, slot: usize, stream: &CudaStream) -> Result<(), GpuError> {
        let ((cells, slot_bytes), (runs, run_count)) = (self.cells(0)?, table.of(0..self.pool.layers));
        let to = cells + slot as u64 * slot_bytes;
        let from = self.mapped.address + (self.homes.of(slot) * table.host_slot_bytes) as u64;
        let mut launch = stream.launch_builder(&self.functions.load_runs);
        launch.arg(&to).arg(&from).arg(&runs).arg(&run_count);
        let grid = config([(run_count as usize).clamp(1, LOAD_BLOCKS), 1, 1]);
        // SAFETY: the arguments are those of `load_runs` in shard.cu; `assign` keeps slots within their pools, and `open_shard` runs
        // within their cells.
        doing("copying a block to the device", unsafe { launch.launch(grid) }).map(drop)
    }
}
