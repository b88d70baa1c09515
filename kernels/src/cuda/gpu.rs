//! One CUDA device with one model's KV pool: compiles the kernels, launches them, and copies cells between the pool and the node's memory.
//!
//! Streams and their order. LibTorch computes on the thread's current stream (`stream`), in the primary context, which is the one that
//! is opened here. The kernels that LibTorch's work depends on are launched on that very stream, so the order of calls is the order of
//! work. Spilling has a stream of its own; an event makes it wait for the layer that it spills, and its [`Landing`] says when the cells
//! stand. Prefetches have a third (`upload`), and uploads by layer a fourth (`layers`).

#![allow(unsafe_code)]

mod layers;
mod mapped;
mod numbers;
mod rows;
mod shard;
mod step;
mod upload;

use std::marker::PhantomData;
use std::panic::UnwindSafe;
use std::sync::Arc;

use cudarc::driver::{
    CudaContext, CudaEvent, CudaFunction, CudaModule, CudaStream, DriverError, LaunchConfig, PushKernelArg, result,
};

pub use self::layers::LayerBlock;
use self::layers::LayerUploads;
use self::mapped::Mapped;
use self::numbers::Numbers;
pub use self::rows::MappedRows;
use self::shard::RunTable;
pub use self::shard::{CellRun, Shard, ShardLayer, WindowPool};
pub use self::step::Staging;
use self::upload::{Homes, Prefetches};
use super::cells::CellShape;
use super::compile::load_module;
use super::stream::Compute;
use super::text::{CONTEXT_NUMBERS, SPAN_NUMBERS, THREADS, attend_grid, attention_kernel, draft_kernel};
use crate::slab::{CELL_ALIGN, KvSlab, SeizedCell, SharedCell};
use millrace_simd::attention::DecodeShape;

/// Blocks of threads that spill: enough to fill the bus, few enough to leave the multiprocessors to the next layer.
const SPILL_BLOCKS: usize = 16;
/// Threads that the device runs in step.
const WARP: usize = 32;
/// Blocks of threads that copy within the device, at most.
const COPY_BLOCKS_MAX: usize = 4096;

/// Why a device cannot be used, or what it refused.
#[derive(Debug, thiserror::Error)]
pub enum GpuError {
    /// Neither in the system's folders nor on the loader's path, or too old to have what is needed.
    #[error("NVIDIA's library {0} cannot be opened, or is too old")]
    Library(&'static str),
    /// The driver refused.
    #[error("{doing}: {error}")]
    Driver {
        /// What was asked of it.
        doing: &'static str,
        /// What it said.
        error: DriverError,
    },
    /// NVRTC refused the kernels.
    #[error("compiling the kernels: {0}")]
    Compile(String),
    /// Cells of 8-bit numbers.
    #[error("a device does not keep 8-bit cells")]
    Element,
    /// Numbers that do not fit one another.
    #[error("{what}: {got}, expected {expected}")]
    Shape {
        /// Which.
        what: &'static str,
        /// What it was.
        got: usize,
        /// What it should be, or at least be.
        expected: usize,
    },
}

/// Gives a refusal of the driver the name of what was asked.
pub(super) fn doing<T>(doing: &'static str, result: Result<T, DriverError>) -> Result<T, GpuError> {
    result.map_err(|error| GpuError::Driver { doing, error })
}

/// Numbers of `T` in the memory of a device: the address and the length of a tensor. Whoever makes one keeps the tensor, on the device that the
/// [`Gpu`] is of, until what was launched with it is through; LibTorch keeps memory that was let go for work on the same stream.
#[derive(Debug)]
pub struct OnDevice<T> {
    address: u64,
    len: usize,
    numbers: PhantomData<T>,
}

impl<T> Clone for OnDevice<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for OnDevice<T> {}

impl<T> Default for OnDevice<T> {
    fn default() -> Self {
        Self::new(0, 0)
    }
}

impl<T> OnDevice<T> {
    /// `len` numbers from `address` on.
    #[must_use]
    pub fn new(address: u64, len: usize) -> Self {
        Self { address, len, numbers: PhantomData }
    }

    pub(super) fn at_least(self, what: &'static str, expected: usize) -> Result<u64, GpuError> {
        if self.len < expected { Err(GpuError::Shape { what, got: self.len, expected }) } else { Ok(self.address) }
    }
}

/// The device's pool: a cell for each slot and layer, slot by slot, as in the node's memory, which may have more slots.
#[derive(Clone, Copy, Debug)]
pub struct Pool {
    /// Its bytes.
    pub cells: OnDevice<u8>,
    /// Layers of a slot.
    pub layers: usize,
    /// Slots.
    pub slots: usize,
}

/// What a layer's product becomes, token by token.
#[derive(Clone, Copy, Debug)]
pub struct Split {
    /// How many tokens.
    pub tokens: usize,
    /// `[tokens, heads + 2 * kv_heads, head_dim]` in the cells' type, as bytes.
    pub product: OnDevice<u8>,
    /// Weights of the RMS norms of queries and keys, `[2, head_dim]`, and what is added to their mean squares.
    pub norms: Option<(OnDevice<f32>, f32)>,
    /// Cosines and sines, `[tokens, head_dim / 2]` each.
    pub angles: Option<[OnDevice<f32>; 2]>,
    /// A place for each token.
    pub places: OnDevice<i32>,
    /// Room for `[tokens, heads, head_dim]` in the cells' type, as bytes.
    pub queries: OnDevice<u8>,
}

/// Tokens that attend alone.
#[derive(Clone, Copy, Debug)]
pub struct Singles {
    /// How many.
    pub count: usize,
    /// `[count, heads, head_dim]` in the cells' type, as bytes.
    pub queries: OnDevice<u8>,
    /// `[count, table_len]`: each token's slots.
    pub tables: OnDevice<i32>,
    /// Slots of each. With 0, `tables` starts with the index in it of each token's first slot, and tables have any length.
    pub table_len: usize,
    /// The [`context_numbers`](super::context_numbers) of each.
    pub contexts: OnDevice<i32>,
    /// Whether the tokens of each run are to load their KV together.
    pub has_drafts: bool,
    /// Parts of the longest context.
    pub parts_max: usize,
    /// Room for `[count, parts_max, heads, value_dim + 2]`.
    pub parts: OnDevice<f32>,
    /// `[count, heads, value_dim]` in the cells' type, as bytes.
    pub out: OnDevice<u8>,
}

/// What a model does to attention scores beside scaling them.
#[derive(Clone, Copy, Debug, Default)]
pub struct Scores {
    /// `[heads]`: a score without a value that joins each head's softmax.
    pub sinks: Option<OnDevice<f32>>,
    /// A score becomes `cap * tanh(score / cap)`.
    pub softcap: Option<f32>,
}

/// Where the cell that a layer's kernels use begins in a slot, and the index of its shape.
#[derive(Clone, Copy)]
struct LayerCells {
    kind: usize,
    offset: usize,
    is_windowed: bool,
}

/// The kernels of one shape.
struct Functions {
    shape: CellShape,
    scatter: CudaFunction,
    split: CudaFunction,
    gather: CudaFunction,
    spill: CudaFunction,
    spill_runs: CudaFunction,
    load_runs: CudaFunction,
    load_layer: CudaFunction,
    load_layer_runs: CudaFunction,
    /// `attend` and `merge`, for shapes that they are for.
    attention: Option<(CudaFunction, CudaFunction)>,
    attend_drafts: Option<CudaFunction>,
}

/// A device, its kernels, and the two places where a cell is kept. See the module text.
pub struct Gpu {
    pool: Pool,
    slot_bytes: usize,
    /// `None` for a layer that only spills.
    layers: Vec<Option<LayerCells>>,
    compute: Compute,
    copies: Arc<CudaStream>,
    /// For each shape, at least one.
    kinds: Vec<Functions>,
    mapped: Mapped,
    homes: Homes,
    prefetches: Prefetches,
    /// `None` where the pool holds whole blocks.
    runs: Option<RunTable>,
    layer_uploads: Option<LayerUploads>,
}

/// Cells on their way, locked until they have landed.
pub struct Landing {
    event: CudaEvent,
    _written: Vec<SeizedCell>,
    _read: Vec<SharedCell>,
}

impl Landing {
    /// Whether they stand.
    #[must_use]
    pub fn done(&self) -> bool {
        self.event.is_complete()
    }

    /// Waits until they stand.
    ///
    /// # Errors
    /// [`GpuError`] when the device failed.
    pub fn wait(&self) -> Result<(), GpuError> {
        doing("waiting for cells", self.event.synchronize())
    }
}

impl Drop for Landing {
    /// The locks go only when the device is through with the cells.
    fn drop(&mut self) {
        let _ = self.event.synchronize();
    }
}

impl Gpu {
    /// Opens device `ordinal` in the context that LibTorch has there, compiles the kernels of `shape` and maps `slab`.
    ///
    /// # Errors
    /// [`GpuError`]: no driver, no NVRTC, no such device, or the slab cannot be page-locked.
    pub fn open(ordinal: usize, shape: impl Into<CellShape>, pool: Pool, slab: &KvSlab) -> Result<Self, GpuError> {
        let shape = shape.into();
        let sizes = [
            ("bytes of a cell", slab.cell_bytes(), shape.cell_bytes()),
            ("layers", slab.layers(), pool.layers),
            ("slots with memory", slab.whole_slots(), slab.slots()),
        ];
        if let Some((what, got, expected)) = sizes.into_iter().find(|(_, got, expected)| got != expected) {
            return Err(GpuError::Shape { what, got, expected });
        }
        if !shape.cell_bytes().is_multiple_of(CELL_ALIGN) {
            return Err(GpuError::Shape { what: "bytes of a cell", got: shape.cell_bytes(), expected: CELL_ALIGN });
        }
        let layers = (0..pool.layers)
            .map(|layer| Some(LayerCells { kind: 0, offset: layer * shape.cell_bytes(), is_windowed: false }))
            .collect();
        Self::open_checked(ordinal, (&[shape], layers), (pool, pool.layers * shape.cell_bytes(), 0), slab)
    }

    /// The caller has checked that the pool's cells have their places in those of `slab`.
    fn open_checked(
        ordinal: usize,
        (shapes, layers): (&[CellShape], Vec<Option<LayerCells>>),
        (pool, slot_bytes, window_slots): (Pool, usize, usize),
        slab: &KvSlab,
    ) -> Result<Self, GpuError> {
        pool.cells.at_least("bytes of the device's pool", pool.slots * slot_bytes)?;
        if slab.slots() < pool.slots {
            return Err(GpuError::Shape { what: "slots", got: slab.slots(), expected: pool.slots });
        }
        let context = open_context(ordinal)?;
        let kinds = shapes.iter().map(|shape| Functions::load(&context, shape)).collect::<Result<_, _>>()?;
        let compute = Compute::of(&context);
        let copies = doing("making a stream", context.new_stream())?;
        let piece = slab.piece();
        let mapped = Mapped::new(piece, &context)?;
        let slots = pool.slots + window_slots;
        let (homes, prefetches) = (Homes::new(slots, slab.slots(), &context)?, Prefetches::new(slots, slot_bytes, &context)?);
        Ok(Self { pool, slot_bytes, layers, compute, copies, kinds, mapped, homes, prefetches, runs: None, layer_uploads: None })
    }

    /// Waits for all that was launched, by LibTorch too.
    ///
    /// # Errors
    /// [`GpuError`] when the device failed.
    pub fn wait(&self) -> Result<(), GpuError> {
        doing("waiting for the device", self.compute.synchronize())
    }

    /// Copies what a latent caches of new tokens to their cells: `from` has `tokens` rows of `row_bytes` bytes, `places` a place for each.
    ///
    /// # Errors
    /// [`GpuError`] when sizes do not fit or the driver refuses.
    pub fn scatter(
        &self,
        layer: usize,
        from: OnDevice<u8>,
        row_bytes: usize,
        places: OnDevice<i32>,
        tokens: usize,
    ) -> Result<(), GpuError> {
        let (kind, (cells, slot_bytes)) = self.cells(layer)?;
        let token_bytes = kind.shape.dense_token_bytes();
        if row_bytes < token_bytes {
            return Err(GpuError::Shape { what: "bytes of a row", got: row_bytes, expected: token_bytes });
        }
        let from = from.at_least("bytes of new keys and values", tokens.saturating_sub(1) * row_bytes + token_bytes)?;
        let places = places.at_least("places", tokens)?;
        let (row_bytes, count) = (row_bytes as u64, tokens as u32);
        let mut launch = self.compute.launch_builder(&kind.scatter);
        launch.arg(&from).arg(&row_bytes).arg(&places).arg(&count).arg(&cells).arg(&slot_bytes);
        // SAFETY: the arguments are those of `scatter` in scatter.cu; the lengths are checked, the places are the engine's checked step.
        doing("scatter", unsafe { launch.launch(copying(tokens * token_bytes)) }).map(drop)
    }

    /// Takes queries out of a layer's product, and puts its keys and values into their cells.
    ///
    /// # Errors
    /// As [`Gpu::scatter`].
    pub fn split(&self, layer: usize, split: &Split) -> Result<(), GpuError> {
        let (kind, (cells, slot_bytes)) = self.cells(layer)?;
        let DecodeShape { heads, kv_heads, head_dim, element, .. } = *kind.shape;
        let (tokens, all) = (split.tokens, heads + 2 * kv_heads);
        let product = split.product.at_least("bytes of a product", element.vector_bytes(tokens * all * head_dim))?;
        let queries = split.queries.at_least("bytes for queries", element.vector_bytes(tokens * heads * head_dim))?;
        let places = split.places.at_least("places", tokens)?;
        let (norms, eps) = match split.norms {
            Some((norms, eps)) => (norms.at_least("numbers of norms", 2 * head_dim)?, eps),
            None => (0, 0.0),
        };
        let angle = |of: OnDevice<f32>| of.at_least("numbers of angles", tokens * (head_dim / 2));
        let (cosines, sines) = match split.angles {
            Some([cosines, sines]) => (angle(cosines)?, angle(sines)?),
            None => (0, 0),
        };
        let count = tokens as u32;
        let mut launch = self.compute.launch_builder(&kind.split);
        launch.arg(&product).arg(&norms).arg(&eps).arg(&cosines).arg(&sines).arg(&places).arg(&count).arg(&cells).arg(&slot_bytes);
        let grid = config([(tokens * all).div_ceil(THREADS / WARP).clamp(1, COPY_BLOCKS_MAX), 1, 1]);
        // SAFETY: the arguments are those of `split` in split.cu; the lengths are checked, the places are the engine's checked step.
        doing("split", unsafe { launch.arg(&queries).launch(grid) }).map(drop)
    }

    /// Copies `tokens` tokens of a sequence to `to`, `[parts, kv_heads, tokens, head_dim]`; `table`: its slots from the first token's block on.
    ///
    /// # Errors
    /// As [`Gpu::scatter`].
    pub fn gather(&self, layer: usize, table: OnDevice<i32>, tokens: usize, to: OnDevice<u8>) -> Result<(), GpuError> {
        let (kind, (cells, slot_bytes)) = self.cells_to_read(layer)?;
        let table = table.at_least("slots", tokens.div_ceil(kind.shape.block_tokens))?;
        let to = to.at_least("bytes for keys and values", tokens * kind.shape.dense_token_bytes())?;
        let count = tokens as u32;
        let mut launch = self.compute.launch_builder(&kind.gather);
        launch.arg(&cells).arg(&slot_bytes).arg(&table).arg(&count).arg(&to);
        // SAFETY: the arguments are those of `gather` in gather.cu; the lengths are checked, the slots are the engine's checked step.
        doing("gather", unsafe { launch.launch(copying(tokens * kind.shape.dense_token_bytes())) }).map(drop)
    }

    /// Attention of single tokens over their contexts.
    ///
    /// # Errors
    /// As [`Gpu::scatter`].
    pub fn attend_with(&self, layer: usize, singles: &Singles, scores: Scores) -> Result<(), GpuError> {
        let (kind @ Functions { shape, .. }, (cells, slot_bytes)) = self.cells_to_read(layer)?;
        let unfit = || GpuError::Shape { what: "numbers of a head", got: shape.head_dim, expected: 8 };
        let (attend, merge) = kind.attention.as_ref().ok_or_else(unfit)?;
        let attend = kind.attend_drafts.as_ref().filter(|_| singles.has_drafts).unwrap_or(attend);
        let Singles { count, table_len, parts_max, .. } = *singles;
        let width = count * shape.heads * shape.head_dim;
        let queries = singles.queries.at_least("bytes of queries", shape.element.vector_bytes(width))?;
        let tables = singles.tables.at_least("slots", count * table_len.max(1))?;
        let (sinks, cap) =
            (scores.sinks.map_or(Ok(0), |sinks| sinks.at_least("sinks", shape.heads))?, scores.softcap.unwrap_or(0.0));
        let contexts = singles.contexts.at_least("numbers of contexts", count * CONTEXT_NUMBERS)?;
        let left = count * parts_max * shape.part_numbers();
        let parts = singles.parts.at_least("numbers for parts", left)?;
        let attended = shape.element.vector_bytes(count * shape.heads * shape.value_dim());
        let out = singles.out.at_least("bytes for what was attended", attended)?;
        let (table_len, parts_of, scale) = (table_len as u32, parts_max as u32, shape.scale);
        let mut launch = self.compute.launch_builder(attend);
        launch
            .arg(&queries)
            .arg(&cells)
            .arg(&slot_bytes)
            .arg(&tables)
            .arg(&table_len)
            .arg(&contexts)
            .arg(&scale)
            .arg(&cap)
            .arg(&parts);
        // SAFETY: the arguments are those of `attend` in paged_attention.cu; the lengths are checked, contexts and slots are the engine's checked step.
        doing("attend", unsafe { launch.launch(config(attend_grid(shape, parts_max, count))) })?;
        let mut launch = self.compute.launch_builder(merge);
        launch.arg(&parts).arg(&parts_of).arg(&contexts).arg(&sinks).arg(&out);
        // SAFETY: as above, for `merge`.
        doing("merge", unsafe { launch.launch(config([shape.heads, count, 1])) }).map(drop)
    }

    /// Copies what a step wrote of a layer to the node's memory, beside what the device computes next: `spans` has `count` spans, `cells` are the cells
    /// that they go to ([`Gpu::assign`]).
    ///
    /// # Errors
    /// As [`Gpu::scatter`].
    pub fn spill(&self, layer: usize, spans: OnDevice<i32>, count: usize, cells: Vec<SeizedCell>) -> Result<Landing, GpuError> {
        let spans = spans.at_least("numbers of spans", count * SPAN_NUMBERS)?;
        self.layer(layer)?;
        doing("ordering streams", self.copies.join(&self.compute))?;
        match &self.runs {
            Some(table) => self.spill_runs(table, layer..layer + 1, (spans, count as u32), (&self.copies, SPILL_BLOCKS))?,
            None => self.spill_cells(layer, (spans, count as u32))?,
        }
        let event = doing("recording an event", self.copies.record_event(None))?;
        Ok(Landing { event, _written: cells, _read: Vec::new() })
    }

    /// Launches [`Gpu::spill`] for a pool of whole blocks.
    fn spill_cells(&self, layer: usize, (spans, count): (u64, u32)) -> Result<(), GpuError> {
        let (kind, (from, slot_bytes)) = self.cells(layer)?;
        let (to, homes) = (self.mapped.address + (layer * kind.shape.cell_bytes()) as u64, self.homes.table.address());
        let mut launch = self.copies.launch_builder(&kind.spill);
        launch.arg(&from).arg(&to).arg(&slot_bytes).arg(&spans).arg(&count).arg(&homes);
        let grid = config([SPILL_BLOCKS.min(count.max(1) as usize), 1, 1]);
        // SAFETY: the arguments are those of `spill` in spill.cu; slots of pool and mapped memory have one shape (`open`). The cells that are written are locked
        // by the caller's landing until the device is through; were it leaked, so would be the memory.
        doing("spill", unsafe { launch.launch(grid) }).map(drop)
    }

    /// Copies a slot's cells, all layers in order, from its host slot ([`Gpu::assign`]) to the pool, before anything that is launched later.
    ///
    /// # Errors
    /// As [`Gpu::scatter`].
    pub fn load(&self, slot: usize, cells: Vec<SharedCell>) -> Result<Landing, GpuError> {
        upload::below("slot of the device", slot, self.homes.table.len())?;
        let (layers, first_cell) = match &self.runs {
            Some(table) => (table.page_starts(slot).count(), table.page_starts(slot).next().unwrap_or(0)),
            None => (self.pool.layers, self.homes.of(slot) * self.slot_bytes),
        };
        if cells.len() != layers {
            return Err(GpuError::Shape { what: "cells of a slot", got: cells.len(), expected: layers });
        }
        let from = self.mapped.piece.start().as_ptr().wrapping_add(first_cell);
        assert!(cells.first().is_none_or(|cell| cell.as_ref().as_ptr() == from), "cells of another slot");
        self.upload(slot, 1, &self.compute)?;
        let event = doing("recording an event", self.compute.record_event(None))?;
        Ok(Landing { event, _written: Vec::new(), _read: cells })
    }

    /// Where slot 0 begins, and the bytes from slot to slot.
    fn slots(&self) -> (u64, u64) {
        (self.pool.cells.address, self.slot_bytes as u64)
    }

    fn layer(&self, layer: usize) -> Result<Option<LayerCells>, GpuError> {
        self.layers.get(layer).copied().ok_or(GpuError::Shape { what: "layer", got: layer, expected: self.pool.layers - 1 })
    }

    /// A layer's kernels, and [`Self::slots`] from its cell on.
    fn cells(&self, layer: usize) -> Result<(&Functions, (u64, u64)), GpuError> {
        let cells = self.layer(layer)?.ok_or(GpuError::Shape { what: "cells of the layer", got: 0, expected: 1 })?;
        let (first, slot_bytes) = self.runs.as_ref().filter(|_| cells.is_windowed).map_or(self.slots(), RunTable::window_slots);
        Ok((&self.kinds[cells.kind], (first + cells.offset as u64, slot_bytes)))
    }
}

impl Functions {
    fn load(context: &Arc<CudaContext>, shape: &CellShape) -> Result<Self, GpuError> {
        let module = load_module(context, &shape.text().ok_or(GpuError::Element)?)?;
        let function = |module: &Arc<CudaModule>, name| doing("finding a kernel", module.load_function(name));
        let attention = attention_kernel(shape).map(|name| Ok((function(&module, name)?, function(&module, "merge")?)));
        Ok(Self {
            shape: *shape,
            scatter: function(&module, "scatter")?,
            split: function(&module, "split")?,
            gather: function(&module, "gather")?,
            spill: function(&module, "spill")?,
            spill_runs: function(&module, "spill_runs")?,
            load_runs: function(&module, "load_runs")?,
            load_layer: function(&module, "load_layer")?,
            load_layer_runs: function(&module, "load_layer_runs")?,
            attention: attention.transpose()?,
            attend_drafts: draft_kernel(shape).map(|name| function(&module, name)).transpose()?,
        })
    }
}

/// A device's PCI address as sysfs names it, such as `0000:17:00.0`. It is asked without a context.
///
/// # Errors
/// [`GpuError`] when there is no driver, or no such device.
pub fn device_pci_address(ordinal: usize) -> Result<String, GpuError> {
    use cudarc::driver::sys::CUdevice_attribute as Attribute;
    let number = |attribute| device_attribute(ordinal, attribute);
    let domain = number(Attribute::CU_DEVICE_ATTRIBUTE_PCI_DOMAIN_ID)?;
    let bus = number(Attribute::CU_DEVICE_ATTRIBUTE_PCI_BUS_ID)?;
    let device = number(Attribute::CU_DEVICE_ATTRIBUTE_PCI_DEVICE_ID)?;
    Ok(format!("{domain:04x}:{bus:02x}:{device:02x}.0"))
}

/// Whether a device has no memory of its own, and uses the host's, as in a DGX Spark.
///
/// # Errors
/// [`GpuError`] when there is no driver, or no such device.
pub fn device_is_integrated(ordinal: usize) -> Result<bool, GpuError> {
    Ok(device_attribute(ordinal, cudarc::driver::sys::CUdevice_attribute::CU_DEVICE_ATTRIBUTE_INTEGRATED)? != 0)
}

fn device_attribute(ordinal: usize, attribute: cudarc::driver::sys::CUdevice_attribute) -> Result<i32, GpuError> {
    let value = with_driver(|| {
        result::init()?;
        let device = result::device::get(ordinal as i32)?;
        // SAFETY: the driver has just returned this device.
        unsafe { result::device::get_attribute(device, attribute) }
    })?;
    doing("asking for an attribute of the device", value)
}

/// What the driver calls a device. It is asked without a context: one that nobody else holds would be destroyed when this returns, and still be this
/// thread's when LibTorch begins.
///
/// # Errors
/// [`GpuError`] when there is no driver, or no such device.
pub fn device_name(ordinal: usize) -> Result<String, GpuError> {
    let name = with_driver(|| {
        result::init()?;
        result::device::get_name(result::device::get(ordinal as i32)?)
    });
    doing("asking for the device's name", name?)
}

/// The free and the total bytes of a device's memory, once this process has a context there. The context stays, for LibTorch.
///
/// # Errors
/// [`GpuError`] when there is no driver, or no such device.
pub fn device_memory(ordinal: usize) -> Result<(u64, u64), GpuError> {
    let context = open_context(ordinal)?;
    let memory = context.bind_to_thread().and_then(|()| result::mem_get_info());
    std::mem::forget(context);
    doing("asking for the device's memory", memory).map(|(free, total)| (free as u64, total as u64))
}

/// A device's compute capability, major and minor.
///
/// # Errors
/// [`GpuError`] when there is no driver, or no such device.
pub fn device_capability(ordinal: usize) -> Result<(i32, i32), GpuError> {
    doing("asking for the compute capability", open_context(ordinal)?.compute_capability())
}

/// The primary context of a device: LibTorch's own.
pub(super) fn open_context(ordinal: usize) -> Result<Arc<CudaContext>, GpuError> {
    doing("opening the device", with_driver(|| CudaContext::new(ordinal))?)
}

/// The first call of the driver: `cudarc` panics where there is none, or one that lacks a function.
fn with_driver<T>(call: impl FnOnce() -> T + UnwindSafe) -> Result<T, GpuError> {
    std::panic::catch_unwind(call).map_err(|_| GpuError::Library("libcuda.so.1"))
}

fn config(grid: [usize; 3]) -> LaunchConfig {
    let [x, y, z] = grid.map(|side| side as u32);
    LaunchConfig { grid_dim: (x, y, z), block_dim: (THREADS as u32, 1, 1), shared_mem_bytes: 0 }
}

/// For kernels that copy so many bytes, 16 by a thread.
fn copying(bytes: usize) -> LaunchConfig {
    config([bytes.div_ceil(16 * THREADS).clamp(1, COPY_BLOCKS_MAX), 1, 1])
}
