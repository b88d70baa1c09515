//! The KV pool on the device: a write-through cache of the slab, which may be much larger.
//!
//! Steps name slots of the slab, where KV transfers and storage work. `upload` gives their blocks slots here (`slot_map`), and from then
//! on the step knows only those. What it computes goes to both pools, layer by layer. The slab counts others' writes slot by slot, and a block
//! whose count has changed is uploaded again, so nobody has to tell the engine what arrived.
//!
//! A rank's pool holds only its [`KvShard`] of each block, and counts layers from the rank's first.

mod ahead;
mod caches;
mod check;
mod copies;
#[cfg(test)]
mod entries_tests;
#[cfg(test)]
mod fp8_tests;
mod layered;
mod mirror;
#[cfg(test)]
mod prefetch_tests;
mod states;
mod upload;
mod windows;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use millrace_checkpoint::ModelSpec;
use millrace_checkpoint::spec::KvShard;
use millrace_kernels::KvSlab;
use millrace_kernels::cuda::{CellShape, Gpu, OnDevice, Pool as GpuPool, SPAN_NUMBERS, Scores, Shard, Singles, Split, WindowPool};
use millrace_kernels::slab::SeizedCell;
use millrace_types::device::DeviceReport;
use millrace_types::layout::KvLayout;
use tch::{Kind, Tensor};

use self::ahead::Prepared;
pub(super) use self::caches::DeviceCache;
use self::caches::LayerCaches;
pub(crate) use self::copies::check_copies;
pub(super) use self::layered::Uploads;
use self::layered::{LayerTargets, Layered};
use self::states::Deferred;
pub(super) use self::windows::SPARE_WINDOW;
pub(crate) use self::windows::device_memory;
use self::windows::{Slots, WindowSlots};
use crate::backend::rope::Angles;
use crate::cuda::CudaSetup;
use crate::cuda::layer::HeadNorms;
use crate::cuda::plan::{Plan, SingleTokens, Spans, Written};
use crate::cuda::reference;
use crate::cuda::slot_map::SlotMap;
use crate::cuda::spills::{Landing, Spills};
use crate::memory::page_lock;
use crate::tensors::{self, on_device};
use crate::{ModelError, Settings};

/// The two places of a cell. See the module text.
pub(super) struct Pool {
    /// First, so that it lands before its memory is dropped.
    mirror: RefCell<Option<mirror::Mirror>>,
    kernels: Kernels,
    slab: Arc<KvSlab>,
    shard: KvShard,
    /// Of [`Self::cells`].
    layout: KvLayout,
    layers: Vec<LayerCaches>,
    /// Of activations. The cells have it too, unless they are bytes of FP8.
    kind: Kind,
    /// `[slots + 1, bytes]`. See [`Self::spare_slot`].
    cells: Tensor,
    map: SlotMap,
    /// `None` if the rank has no windowed cache and no recurrent state.
    windows: Option<WindowSlots>,
    /// The rank's pages of the host's block that a full slot holds, and those of a window slot.
    host_pages: [Vec<usize>; 2],
    /// Slots for each of the scheduler's blocks: two with LongRoPE (`long_rope`).
    halves: usize,
    report: DeviceReport,
    /// By host slot. `None` where all states are written through.
    deferred: Option<BTreeMap<usize, Deferred>>,
    prepared: Option<Prepared>,
    /// `None` if the model's layers cannot be uploaded one by one.
    layer_targets: Option<LayerTargets>,
    layered: Layered,
}

/// Cells of the slab, by the device's slot and the host's page.
type Seized = BTreeMap<(usize, usize), SeizedCell>;

/// Who copies and attends.
enum Kernels {
    /// Our own, on a CUDA device.
    Gpu(Box<Gpu>),
    /// LibTorch's operations, on any device.
    Reference,
}

impl Pool {
    pub(super) fn new(spec: &ModelSpec, setup: CudaSetup<'_>) -> Result<Self, ModelError> {
        let CudaSetup { layout: whole, slab, settings: Settings { device, dtype, .. }, blocks, paths } = setup;
        let (shard, halves) = (KvShard::on_device(spec, whole), 1 + usize::from(spec.long_rope().is_some()));
        let (slots, layout) = (blocks * halves, shard.layout());
        let mut report = DeviceReport { blocks: blocks as u32, ..DeviceReport::default() };
        let (Slots { cells, map }, windows) = match shard.window_bytes() {
            1.. => {
                let windows = spec.kv_windows(shard.whole_layout());
                let mut memory = device_memory(spec, &shard, blocks, slab);
                report.memories.push(memory);
                memory.total_bytes *= halves;
                WindowSlots::new((windows, spec.max_positions), memory, slab.slots(), device)
                    .map(|(full, own)| (full, Some(own)))?
            }
            0 => {
                let cells = Tensor::f_zeros([slots as i64 + 1, shard.slot_bytes() as i64], (Kind::Uint8, device))?;
                (Slots { cells, map: SlotMap::new(slots, slab.slots()) }, None)
            }
        };
        let window_cells = windows.as_ref().map_or(&cells, |own| &own.slots.cells);
        let layers = caches::layers(spec, &shard, [&cells, window_cells], dtype)?;
        let host_pages = [false, true].map(|is_windowed| caches::host_pages(&layers, is_windowed));
        let kernels = match paths.kernels_on(device) {
            Some(ordinal) => {
                let pool = GpuPool { cells: on_device(&cells), layers: layers.len(), slots: map.capacity() };
                let windows = WindowPool::new(on_device(window_cells), shard.window_bytes(), host_pages[1].clone());
                Kernels::Gpu(Box::new(open_gpu(ordinal, (&layers, pool, windows), slab, &shard)?))
            }
            None => Kernels::Reference,
        };
        let mut pool = Self {
            mirror: RefCell::default(),
            kernels,
            slab: slab.clone(),
            shard,
            layout,
            layers,
            kind: tensors::kind(dtype),
            cells,
            map,
            windows,
            host_pages,
            halves,
            report,
            deferred: None,
            prepared: None,
            layer_targets: None,
            layered: Layered::default(),
        };
        pool.allow_layers(spec, paths.kv_offload)?;
        Ok(pool)
    }

    /// Of the device's blocks.
    pub(super) fn layout(&self) -> KvLayout {
        self.layout
    }

    /// Lets recurrent states stay on the device (`states`).
    pub(super) fn deferring_states(self, defers: bool) -> Self {
        Self { deferred: defers.then(BTreeMap::new), ..self }
    }

    /// The slot after those that hold blocks, which padding rows write to.
    pub(super) fn spare_slot(&self) -> usize {
        self.map.capacity()
    }

    /// No sequence on the device has more of the scheduler's blocks.
    pub(super) fn blocks_max(&self) -> usize {
        self.map.capacity() / self.halves
    }

    /// `None` where LibTorch's operations stand in for our kernels.
    pub(super) fn gpu(&self) -> Option<&Gpu> {
        if let Kernels::Gpu(gpu) = &self.kernels { Some(gpu) } else { None }
    }

    /// The pool from a recurrent layer's state in window slot 0 on, and the bytes from slot to slot.
    pub(super) fn pages(&self, layer: usize) -> (OnDevice<u8>, usize) {
        let (offset, cells) =
            (self.first_cache(layer).offset, &self.windows.as_ref().expect("states have window slots").slots.cells);
        (OnDevice::new(cells.data_ptr() as u64 + offset as u64, cells.numel() - offset), cells.size()[1] as usize)
    }

    pub(super) fn block_tokens(&self) -> usize {
        self.layout.block_tokens.into()
    }

    /// The shape of a layer's attention.
    pub(super) fn shape(&self, layer: usize) -> &CellShape {
        self.layers[layer].shape.as_ref().expect("the layer attends")
    }

    /// Queries, `[tokens, heads, head_dim]`, of a layer's product, `[tokens, heads + 2 * kv_heads, head_dim]`, both in the engine's type. Its keys and
    /// values go to the device's cells.
    pub(super) fn split(
        &self,
        layer: usize,
        product: &Tensor,
        norms: Option<&HeadNorms>,
        angles: Option<&Angles>,
        plan: &Plan,
    ) -> Result<Tensor, ModelError> {
        let shape = self.shape(layer);
        // The CUDA kernel rotates whole heads only.
        let whole = angles.is_none_or(|angles| angles.dim() == shape.head_dim as i64);
        match &self.kernels {
            Kernels::Gpu(gpu) if whole => {
                let sides = [plan.tokens(), shape.heads as i64, shape.head_dim as i64];
                let queries = Tensor::f_empty(sides, (product.kind(), product.device()))?;
                let launched = Split {
                    tokens: plan.tokens() as usize,
                    product: on_device(product),
                    norms: norms.map(|norms| (on_device(&norms.weights), norms.eps as f32)),
                    angles: angles.map(|angles| [on_device(&angles.cos), on_device(&angles.sin)]),
                    places: on_device(self.places(layer, plan)),
                    queries: on_device(&queries),
                };
                gpu.split(layer, &launched)?;
                Ok(queries)
            }
            _ => {
                let [queries, cached] = reference::split(product, norms, angles, shape)?;
                self.store(layer, &cached, plan)?;
                Ok(queries.f_contiguous()?)
            }
        }
    }

    /// Writes what a layer caches of new tokens, `[tokens, parts * kv_heads, head_dim]` in the engine's type, to the device's cells.
    pub(super) fn store(&self, layer: usize, new: &Tensor, plan: &Plan) -> Result<(), ModelError> {
        match &self.kernels {
            Kernels::Gpu(gpu) => {
                let row_bytes = self.shape(layer).dense_token_bytes();
                Ok(gpu.scatter(layer, on_device(new), row_bytes, on_device(self.places(layer, plan)), plan.tokens() as usize)?)
            }
            Kernels::Reference => reference::scatter(self.layer(layer), new, self.places(layer, plan)),
        }
    }

    /// Brings what the step wrote of a layer to the slab; `spills` reports the layer when it stands there.
    pub(super) fn spill(
        &self,
        layer: usize,
        spans: &Spans,
        spills: &mut Spills,
        on_layer: &mut dyn FnMut(u16),
    ) -> Result<(), ModelError> {
        let pages = self.layers[layer].pages.clone();
        if spans.written.is_empty() || pages.is_empty() {
            spills.push(Landing::nothing());
            return Ok(());
        }
        if let Ok(cells) = self.try_seize(&self.homes(&spans.written), pages.clone()) {
            spills.push(self.copy_out(layer, spans, 0..spans.written.len(), cells)?);
            return Ok(());
        }
        // Somebody reads one of these cells. Who waits for it holds no other.
        spills.wait(on_layer)?;
        for (index, span) in spans.written.iter().enumerate() {
            let cells = self.seize(&self.homes(std::slice::from_ref(span)), pages.clone());
            self.copy_out(layer, spans, index..index + 1, cells)?.wait()?;
        }
        spills.push(Landing::nothing());
        Ok(())
    }

    /// The host's slot of each of the device's that a step has written.
    fn homes(&self, spans: &[Written]) -> BTreeMap<usize, usize> {
        spans.iter().map(|span| (span.slot, self.map.host_of(span.slot).expect("the step's blocks are placed"))).collect()
    }

    /// Locks some pages of the host's blocks, or names one that somebody holds.
    fn try_seize(&self, homes: &BTreeMap<usize, usize>, pages: Range<usize>) -> Result<Seized, (usize, usize)> {
        // Dropping it waits for it.
        drop(self.mirror.take());
        let cells = homes.iter().flat_map(|(&slot, &host)| pages.clone().map(move |page| (slot, host, page)));
        cells.map(|(slot, host, page)| Ok(((slot, page), self.slab.try_seize(host, page).ok_or((host, page))?))).collect()
    }

    /// Whoever holds one of them may be waiting for another, so this waits with none in hand.
    fn seize(&self, homes: &BTreeMap<usize, usize>, pages: Range<usize>) -> Seized {
        loop {
            match self.try_seize(homes, pages.clone()) {
                Ok(cells) => return cells,
                Err((host, page)) => drop(self.slab.seize(host, page)),
            }
        }
    }

    /// Copies some of the spans that a step wrote of a layer to the cells that they are in.
    fn copy_out(&self, layer: usize, all: &Spans, spans: Range<usize>, mut cells: Seized) -> Result<Landing, ModelError> {
        match &self.kernels {
            Kernels::Gpu(gpu) => {
                let at = all.numbers.f_slice(0, (spans.start * SPAN_NUMBERS) as i64, None, 1)?;
                Ok(Landing::Device(gpu.spill(layer, on_device(&at), spans.len(), cells.into_values().collect())?))
            }
            Kernels::Reference => {
                self.copy_out_by_libtorch(layer, &all.written[spans], &mut cells)?;
                Ok(Landing::Here { written: cells.into_values().collect(), _read: Vec::new() })
            }
        }
    }

    fn copy_out_by_libtorch(&self, layer: usize, spans: &[Written], cells: &mut Seized) -> Result<(), ModelError> {
        for span in spans {
            for (page, cache, run) in self.layers[layer].runs(&self.shard) {
                let slot = if cache.is_windowed { self.map.capacity() + self.window_slot(span.slot) } else { span.slot };
                let cell = cells.get_mut(&(span.slot, page)).expect("the cells of each span are seized");
                reference::spill(&self.slot(slot)?, (cache.offset, run), &(span.first..span.first + span.count), cell)?;
            }
        }
        Ok(())
    }

    /// What a sequence has cached at `tokens` positions, from the first slot of `table` on: `[parts, kv_heads, tokens, head_dim]`.
    pub(super) fn gather(&self, layer: usize, table: &Tensor, tokens: i64) -> Result<Tensor, ModelError> {
        match &self.kernels {
            Kernels::Reference => Ok(reference::gather(&self.layer_to_read(layer)?, table, tokens)?.f_to_kind(self.kind)?),
            Kernels::Gpu(gpu) => {
                let sides = self.layer(layer).size();
                let sides = [sides[1], sides[2], tokens, sides[4]];
                let to = Tensor::f_empty(sides, (self.kind, self.cells.device()))?;
                gpu.gather(layer, on_device(table), tokens as usize, on_device(&to))?;
                Ok(to)
            }
        }
    }

    /// Waits until the device is through with all that was launched.
    pub(super) fn wait(&self) -> Result<(), ModelError> {
        match &self.kernels {
            Kernels::Gpu(gpu) => Ok(gpu.wait()?),
            Kernels::Reference => Ok(()),
        }
    }

    /// Attention of single tokens: `[singles, heads, value_dim]` in the engine's type, as `queries` are. Only our kernel takes sinks
    /// and a soft cap.
    pub(super) fn attend(
        &self,
        layer: usize,
        queries: &Tensor,
        singles: &SingleTokens,
        (sinks, softcap): (Option<&Tensor>, Option<f64>),
    ) -> Result<Tensor, ModelError> {
        let shape = self.shape(layer);
        match &self.kernels {
            Kernels::Reference => reference::attend(&self.layer_to_read(layer)?, queries, singles, shape),
            Kernels::Gpu(gpu) => {
                let count = queries.size()[0];
                let sides = [count, shape.heads as i64, shape.value_dim() as i64];
                let out = Tensor::f_empty(sides, (self.kind, self.cells.device()))?;
                let numbers = count * (singles.parts_max * shape.part_numbers()) as i64;
                let parts = Tensor::f_empty([numbers], (Kind::Float, self.cells.device()))?;
                let launched = Singles {
                    count: count as usize,
                    queries: on_device(queries),
                    tables: on_device(&singles.tables),
                    table_len: singles.tables.size().get(1).map_or(0, |len| *len as usize),
                    contexts: on_device(&singles.contexts),
                    has_drafts: singles.has_drafts,
                    parts_max: singles.parts_max,
                    parts: on_device(&parts),
                    out: on_device(&out),
                };
                let scores = Scores { sinks: sinks.map(on_device), softcap: softcap.map(|cap| cap as f32) };
                gpu.attend_with(layer, &launched, scores)?;
                Ok(out)
            }
        }
    }

    /// A view of the first `bytes` of a recurrent layer's state, as f32.
    pub(super) fn state(&self, slot: usize, layer: usize, bytes: usize) -> Result<Tensor, ModelError> {
        Ok(self.layer(layer).f_select(0, slot as i64)?.f_narrow(0, 0, (bytes / size_of::<f32>()) as i64)?)
    }

    /// The first `len` numbers of a recurrent layer's state in every slot: `[slots, len]`.
    pub(super) fn states(&self, layer: usize, len: usize) -> Result<Tensor, ModelError> {
        Ok(self.layer(layer).f_narrow(1, 0, len as i64)?)
    }

    /// The bytes of a slot of either kind, counted as uploads count them.
    fn slot(&self, slot: usize) -> Result<Tensor, ModelError> {
        let window = self.windows.as_ref().zip(slot.checked_sub(self.map.capacity()));
        let (cells, index) = window.map_or((&self.cells, slot), |(own, index)| (&own.slots.cells, index));
        Ok(cells.f_select(0, index as i64)?)
    }

    /// Where the step's tokens go in a layer's first cache.
    fn places<'a>(&self, layer: usize, plan: &'a Plan) -> &'a Tensor {
        plan.window_places.as_ref().filter(|_| self.first_cache(layer).is_windowed).unwrap_or(&plan.places)
    }

    /// See [`caches::DeviceCache::view`].
    pub(super) fn layer(&self, layer: usize) -> &Tensor {
        &self.first_cache(layer).view
    }
}

fn open_gpu(
    ordinal: usize,
    (layers, pool, windows): (&[LayerCaches], GpuPool, WindowPool),
    slab: &KvSlab,
    shard: &KvShard,
) -> Result<Gpu, ModelError> {
    let mut shapes = layers.iter().filter_map(|layer| layer.shape);
    let only_shape = shapes.next().filter(|first| shapes.all(|shape| shape == *first));
    if let Some(shape) = only_shape.filter(|_| shard.is_whole()) {
        return Ok(page_lock::populated(slab, ordinal, || Gpu::open(ordinal, shape, pool, slab))?);
    }
    let own = Shard::new(shard.slot_bytes() - shard.window_bytes(), shard.own_pages(), caches::for_kernels(layers, shard));
    Ok(page_lock::populated(slab, ordinal, || Gpu::open_shard(ordinal, pool, slab, &own.with_windows(windows)))?)
}
