//! Uploads of many blocks one layer at a time, beside the layer before.
//!
//! Two events order each upload: it starts after all that was launched before it, which may read the memory that it overwrites, and the
//! layer's first reader waits for its end.
//!
//! Where all layers of a slot have one size, the pool is also an array of *pages*. A block is given the page of its first layer, and
//! layer `l` goes `l` pages further. Any other [`Shard`](super::Shard) uploads the slots that were [assigned](Gpu::assign), run by run.

use std::collections::VecDeque;
use std::sync::Arc;

use cudarc::driver::{CudaEvent, CudaStream, PushKernelArg};

use super::shard::SlotList;
use super::upload::below;
use super::{Functions, Gpu, GpuError, Numbers, Pool, ShardLayer, config, doing};
use crate::slab::{CELL_ALIGN, KvSlab};

/// Blocks of threads: enough to fill the bus, few enough to leave the multiprocessors to the layer that computes.
const LOAD_BLOCKS: usize = 32;

/// A block that is uploaded by layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LayerBlock {
    /// Where the host has it.
    pub host_slot: usize,
    /// The device's page for its first layer.
    pub first_page: usize,
}

impl LayerBlock {
    /// See the fields.
    #[must_use]
    pub const fn new(host_slot: usize, first_page: usize) -> Self {
        Self { host_slot, first_page }
    }
}

pub(super) struct LayerUploads {
    stream: Arc<CudaStream>,
    targets: Targets,
    /// Whether the stream may have work.
    is_busy: bool,
    /// Of the uploads that nothing waits for yet, oldest first.
    ends: VecDeque<CudaEvent>,
    /// Whether block tables name pages instead of slots.
    tables_name_pages: bool,
}

/// Where the uploads go.
enum Targets {
    Pages(PageList),
    Slots(SlotList),
}

/// The tables of `load_layer`.
struct PageList {
    /// The runs of all layers, and the index of each layer's first.
    runs: Numbers<[u64; 3]>,
    starts: Vec<usize>,
    blocks: Numbers<[u32; 2]>,
    count: usize,
    host_slots: usize,
    host_slot_bytes: u64,
}

/// The arguments of `load_layer`. Its two lists are an address and a length each.
pub(super) struct PageUpload {
    pub(super) page_bytes: u64,
    pub(super) host_slot_bytes: u64,
    pub(super) blocks: (u64, usize),
    pub(super) runs: (u64, usize),
}

impl Gpu {
    /// Prepares uploads of up to `blocks_max` blocks by layer. Each layer has its runs within its own page of a slot.
    ///
    /// # Errors
    /// [`GpuError`] when a run is outside its pages, the slab is paged, or the driver refuses.
    pub fn allow_layer_uploads(&mut self, layers: &[ShardLayer], slab: &KvSlab, blocks_max: usize) -> Result<(), GpuError> {
        below("slot of the host", slab.slots() - 1, slab.whole_slots())?;
        below("layer", layers.len() - 1, self.pool.layers)?;
        let (host_page_bytes, page_bytes) = (slab.cell_bytes().next_multiple_of(CELL_ALIGN), self.page_bytes());
        let (mut all, mut starts) = (Vec::new(), vec![0]);
        for (index, layer) in layers.iter().enumerate() {
            for run in &layer.runs {
                below("cell of a run", run.cell, slab.layers())?;
                below("end of a run on the host", run.host + run.bytes, slab.cell_bytes() + 1)?;
                below("start of a layer's page", index * page_bytes, run.device + 1)?;
                below("end of a run on the device", run.device + run.bytes, (index + 1) * page_bytes + 1)?;
                all.push([run.cell * host_page_bytes + run.host, run.device, run.bytes].map(|number| number as u64));
            }
            starts.push(all.len());
        }
        let context = self.compute.context();
        let mut runs = Numbers::zeroed(all.len(), context)?;
        runs.copy_from_slice(&all);
        let pages = PageList {
            runs,
            starts,
            blocks: Numbers::zeroed(blocks_max, context)?,
            count: 0,
            host_slots: slab.slots(),
            host_slot_bytes: (slab.layers() * host_page_bytes) as u64,
        };
        self.open_layer_uploads(Targets::Pages(pages))
    }

    /// Prepares uploads by layer to the slots of a [`Shard`](super::Shard), whose layers may differ and whose slab may be paged.
    ///
    /// # Errors
    /// [`GpuError`] when the pool holds whole blocks, or the driver refuses.
    pub fn allow_slot_layer_uploads(&mut self) -> Result<(), GpuError> {
        let slots = SlotList::new(self.runs.as_ref().ok_or(NOT_ALLOWED)?, self.compute.context())?;
        self.open_layer_uploads(Targets::Slots(slots))
    }

    /// Ends the uploads by layer so far, and names the blocks of the next. With `tables_name_pages`, [`Gpu::gather`] and
    /// [`Gpu::attend_with`] take a block's [first page](LayerBlock::first_page) for its slot until the next call.
    ///
    /// # Errors
    /// [`GpuError`] when a block is out of range, such uploads are not allowed, or the device failed.
    pub fn set_layer_blocks(&mut self, blocks: &[LayerBlock], tables_name_pages: bool) -> Result<(), GpuError> {
        let Pool { slots, layers, .. } = self.pool;
        let own = self.layer_uploads.as_mut().ok_or(NOT_ALLOWED)?;
        own.end()?;
        let Targets::Pages(list) = &mut own.targets else { return Err(NOT_ALLOWED) };
        list.count = 0;
        below("blocks of an upload", blocks.len(), list.blocks.len() + 1)?;
        for (block, numbers) in blocks.iter().zip(list.blocks.iter_mut()) {
            below("slot of the host", block.host_slot, list.host_slots)?;
            below("page of the device", block.first_page + layers - 1, slots * layers)?;
            *numbers = [block.host_slot as u32, block.first_page as u32];
        }
        list.count = blocks.len();
        own.tables_name_pages = tables_name_pages;
        Ok(())
    }

    /// [`Gpu::set_layer_blocks`] after [`Gpu::allow_slot_layer_uploads`]. Window slots count after the others. None of `slots` may be
    /// assigned again before the next call.
    ///
    /// # Errors
    /// As [`Gpu::set_layer_blocks`].
    pub fn set_layer_slots(&mut self, slots: &[usize]) -> Result<(), GpuError> {
        let own = self.layer_uploads.as_mut().ok_or(NOT_ALLOWED)?;
        own.end()?;
        match (&mut own.targets, &self.runs) {
            (Targets::Slots(list), Some(table)) => list.set(table, slots),
            _ => Err(NOT_ALLOWED),
        }
    }

    /// Starts to upload a layer of those blocks or slots, after all that was launched so far. The launches do not grow with their
    /// number. Nobody may write these pages of the host until it has ended.
    ///
    /// # Errors
    /// As [`Gpu::set_layer_blocks`].
    pub fn upload_layer(&mut self, layer: usize) -> Result<(), GpuError> {
        self.layer_uploads.as_mut().ok_or(NOT_ALLOWED)?.is_busy = true;
        below("layer", layer, self.pool.layers)?;
        let own = self.layer_uploads.as_ref().ok_or(NOT_ALLOWED)?;
        doing("ordering streams", own.stream.join(&self.compute))?;
        match &own.targets {
            Targets::Pages(list) => self.load_layer(list, layer, &own.stream)?,
            Targets::Slots(list) => self.load_listed_runs(list.by_kind(), layer..layer + 1, &own.stream)?,
        }
        let end = doing("recording an event", own.stream.record_event(None))?;
        self.layer_uploads.as_mut().ok_or(NOT_ALLOWED)?.ends.push_back(end);
        Ok(())
    }

    /// Makes what is launched from now on wait for the oldest such upload that nothing waits for yet. The host does not wait.
    ///
    /// # Errors
    /// [`GpuError`] when the driver refuses.
    pub fn order_after_layer(&mut self) -> Result<(), GpuError> {
        let end = self.layer_uploads.as_mut().and_then(|own| own.ends.pop_front());
        end.map_or(Ok(()), |end| doing("ordering streams", self.compute.wait(&end)))
    }

    /// [`Gpu::cells`] for kernels that follow block tables.
    pub(super) fn cells_to_read(&self, layer: usize) -> Result<(&Functions, (u64, u64)), GpuError> {
        let (kind, (cells, slot_bytes)) = self.cells(layer)?;
        let is_paged = self.layer_uploads.as_ref().is_some_and(|own| own.tables_name_pages);
        Ok((kind, (cells, if is_paged { self.page_bytes() as u64 } else { slot_bytes })))
    }

    fn page_bytes(&self) -> usize {
        self.slot_bytes / self.pool.layers
    }

    fn open_layer_uploads(&mut self, targets: Targets) -> Result<(), GpuError> {
        let stream = doing("making a stream", self.compute.context().new_stream())?;
        self.layer_uploads =
            Some(LayerUploads { stream, targets, is_busy: false, ends: VecDeque::new(), tables_name_pages: false });
        Ok(())
    }

    fn load_layer(&self, list: &PageList, layer: usize, stream: &CudaStream) -> Result<(), GpuError> {
        below("layer", layer, list.starts.len() - 1)?;
        let first = list.starts[layer];
        let runs = list.runs.address() + (first * size_of::<[u64; 3]>()) as u64;
        let upload = PageUpload {
            page_bytes: self.page_bytes() as u64,
            host_slot_bytes: list.host_slot_bytes,
            blocks: (list.blocks.address(), list.count),
            runs: (runs, list.starts[layer + 1] - first),
        };
        self.load_pages(&upload, stream)
    }

    /// The caller has checked that the blocks and their runs are within both pools.
    pub(super) fn load_pages(&self, upload: &PageUpload, stream: &CudaStream) -> Result<(), GpuError> {
        let (blocks, count) = (upload.blocks.0, upload.blocks.1 as u32);
        let (runs, run_count) = (upload.runs.0, upload.runs.1 as u32);
        let mut launch = stream.launch_builder(&self.kinds[0].load_layer);
        launch.arg(&self.pool.cells.address).arg(&upload.page_bytes).arg(&self.mapped.address).arg(&upload.host_slot_bytes);
        launch.arg(&blocks).arg(&count).arg(&runs).arg(&run_count);
        let grid = config([(upload.blocks.1 * upload.runs.1).clamp(1, LOAD_BLOCKS), 1, 1]);
        // SAFETY: the arguments are those of `load_layer` in shard.cu; runs and blocks were checked when they were set.
        doing("uploading a layer", unsafe { launch.launch(grid) }).map(drop)
    }
}

impl LayerUploads {
    /// Waits for the uploads so far, whose kernels read the targets.
    fn end(&mut self) -> Result<(), GpuError> {
        self.tables_name_pages = false;
        if std::mem::take(&mut self.is_busy) {
            doing("waiting for uploads", self.stream.synchronize())?;
        }
        self.ends.clear();
        Ok(())
    }
}

const NOT_ALLOWED: GpuError = GpuError::Shape { what: "layers that are uploaded one by one", got: 0, expected: 1 };
