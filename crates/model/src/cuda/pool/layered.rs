//! Blocks that a step uploads one layer at a time, each layer during the one before.
//!
//! There are two kinds. A history gets slots as usual, also window slots. It is in the host pool, or beside a load the host has each
//! layer only just in time. And with `--kv-offload`, blocks that get no slot are streamed through a staging area, which borrows the first slots
//! ([`KvOffload`]).
//!
//! A streamed block counts as a slot after the last. Attention then gets tables of pages, which name both kinds for all layers. That
//! needs layers of one size ([`LayerBlock`]).

#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};
use std::time::Instant;

use millrace_checkpoint::ModelSpec;
use millrace_kernels::cuda::LayerBlock;
use millrace_types::device::KvOffload;
use millrace_types::ids::Slot;
use tch::Tensor;

use super::{Kernels, Pool, caches};
use crate::ModelError;
use crate::backend::Row;
use crate::cuda::slot_map::{Fill, Placed, SlotMap};
use crate::cuda::{plan, reference};

/// What is uploaded to measure the bus.
const TIMED_BYTES: usize = 256 << 20;

/// A step uploads up to so many blocks one by one. More go in a number of launches that does not grow with them.
pub(super) const SINGLE_UPLOADS_MAX: usize = 16;

/// When a step's blocks may be uploaded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::cuda) enum Uploads {
    /// All before its first layer.
    #[default]
    Before,
    /// Each layer during the one before, if the blocks are many.
    ByLayer,
    /// Only so: the step may touch a layer's pages on the host only once it has reported the layer before.
    BesideLoad,
}

/// How the kernels are told where a layer goes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LayerTargets {
    /// All layers have one size, so a block is a run of pages. Only such blocks can be streamed.
    Pages,
    /// Full slots and window slots, whose layers may differ.
    Slots,
}

/// The uploads by layer of the current step.
#[derive(Default)]
pub(super) struct Layered {
    uploads: Uploads,
    /// The blocks and windows that have slots.
    placed: Vec<Placed>,
    /// The index in the staging area of each streamed block, by host slot.
    streamed: HashMap<usize, usize>,
    /// The layers whose uploads have been launched.
    launched: usize,
    /// Those of them that the compute stream waits for.
    awaited: usize,
}

impl Pool {
    /// Prepares uploads by layer, if the model has them. The pool must be empty.
    pub(super) fn allow_layers(&mut self, spec: &ModelSpec, kv_offload: bool) -> Result<(), ModelError> {
        if spec.kv_offload_obstacle().is_none() {
            return self.allow_pages(kv_offload);
        }
        // LongRoPE's two versions of a layer are far apart in a load. Kernels have no table of runs for whole blocks.
        if spec.long_rope().is_some() || self.shard.is_whole() {
            return Ok(());
        }
        if let Kernels::Gpu(gpu) = &mut self.kernels {
            gpu.allow_slot_layer_uploads()?;
        }
        self.layer_targets = Some(LayerTargets::Slots);
        Ok(())
    }

    fn allow_pages(&mut self, kv_offload: bool) -> Result<(), ModelError> {
        let mut offload = KvOffload::new(self.report.blocks, self.layers.len() as u16, 0);
        if let Kernels::Gpu(gpu) = &mut self.kernels {
            let blocks_max = self.map.capacity() * if kv_offload { self.layers.len() } else { 1 };
            gpu.allow_layer_uploads(&caches::for_kernels(&self.layers, &self.shard), &self.slab, blocks_max)?;
        }
        self.layer_targets = Some(LayerTargets::Pages);
        if kv_offload {
            offload.block_upload_ns = self.time_upload()?.min(self.time_upload()?);
            self.report.offload = Some(offload);
        }
        Ok(())
    }

    /// Of one block, in nanoseconds.
    fn time_upload(&mut self) -> Result<u64, ModelError> {
        let blocks = (TIMED_BYTES / self.shard.slot_bytes()).clamp(1, self.map.capacity());
        let placed: Vec<Placed> = (0..blocks).map(|slot| Placed { slot, host: slot, fill: Fill::Arrival }).collect();
        self.wait()?;
        let began = Instant::now();
        self.begin_layers(placed)?;
        for layer in 0..self.layers.len() {
            self.upload_next_layer()?;
            self.await_layer(layer)?;
        }
        self.end_layers()?;
        Ok(began.elapsed().as_nanos() as u64 / blocks as u64)
    }

    /// Whether a step can run beside a load.
    pub(in crate::cuda) fn has_layers(&self) -> bool {
        self.layer_targets.is_some()
    }

    /// Whether the current step does.
    pub(in crate::cuda) fn is_beside_load(&self) -> bool {
        self.layered.uploads == Uploads::BesideLoad
    }

    /// How many blocks `rows` must stream. Their slots may be the host's or the device's.
    pub(in crate::cuda) fn overflow(&self, rows: &[Row]) -> usize {
        let Some(offload) = self.report.offload else { return 0 };
        let tables = Vec::from_iter(
            rows.chunk_by(|row, next| next.follows(row))
                .flat_map(<[Row]>::last)
                .map(|row| &row.table[..self.layout.blocks(row.end() as usize)]),
        );
        if tables.iter().map(|table| table.len()).sum::<usize>() <= self.map.capacity() {
            return 0;
        }
        let slots = || tables.iter().copied().flatten().map(|slot| slot.0 as usize);
        let mut is_counted = vec![false; slots().max().unwrap_or(0) + 1];
        offload
            .streamed_blocks(slots().filter(|slot| !std::mem::replace(&mut is_counted[*slot], true)).count(), self.map.capacity())
    }

    /// Call first in a step. Sizes the staging area and chooses the streamed blocks: those that the device lacks anyway, then the
    /// oldest of the longest sequence. If too few can be streamed, the step will find no room.
    pub(super) fn choose_streamed(&mut self, rows: &[Row], uploads: Uploads) -> Result<(), ModelError> {
        self.end_layers()?;
        self.layered.uploads = if self.has_layers() { uploads } else { Uploads::Before };
        let (count, Some(offload)) = (self.overflow(rows), self.report.offload) else { return Ok(()) };
        let staging = offload.staging_blocks(count).min(self.map.capacity());
        self.map.resize(staging..self.map.capacity());
        if count == 0 {
            return Ok(());
        }
        // A prefetch may still write to the staging area. A mirror that reads it is on the compute stream, which uploads wait for.
        if let Kernels::Gpu(gpu) = &mut self.kernels {
            gpu.order_after_prefetch(0..staging)?;
        }
        let mut longest_first: Vec<&Row> = rows.chunk_by(|row, next| next.follows(row)).map(|rows| &rows[0]).collect();
        longest_first.sort_by_key(|row| std::cmp::Reverse(row.start));
        let mut taken = self.written_hosts(rows);
        let read = longest_first.iter().flat_map(|row| &row.table[..row.start as usize / self.block_tokens()]);
        let mut hosts: Vec<usize> = read.map(|slot| slot.0 as usize).filter(|host| taken.insert(*host)).collect();
        hosts.sort_by_key(|host| self.map.has(*host, self.slab.writes(*host)));
        self.prepared = None;
        self.layered.streamed = hosts.into_iter().zip(0..count).collect();
        Ok(())
    }

    /// The slot that a host's block counts as, if the step streams it.
    pub(super) fn streamed_slot(&self, host: usize) -> Option<usize> {
        let streamed = &self.layered.streamed;
        if streamed.is_empty() { None } else { Some(self.map.capacity() + streamed.get(&host)?) }
    }

    /// Takes the uploads that go by layer out of `uploads`, and starts the first layer. A block that the step also writes stays.
    pub(super) fn take_layered(&mut self, rows: &[Row], uploads: &mut Vec<Placed>) -> Result<(), ModelError> {
        let mut own = Vec::new();
        if self.is_beside_load() {
            own = self.take_read_only(rows, uploads);
        } else if self.layered.uploads == Uploads::ByLayer && uploads.len() > SINGLE_UPLOADS_MAX {
            own = self.take_read_only(rows, uploads);
            self.await_writers(&own);
        }
        self.begin_layers(own)
    }

    /// Takes the blocks that `rows` do not write out of `uploads`.
    pub(super) fn take_read_only(&self, rows: &[Row], uploads: &mut Vec<Placed>) -> Vec<Placed> {
        let written = self.written_hosts(rows);
        uploads.extract_if(.., |upload| !written.contains(&upload.host)).collect()
    }

    fn written_hosts(&self, rows: &[Row]) -> HashSet<usize> {
        let block_tokens = self.block_tokens();
        let written =
            rows.iter().flat_map(|row| &row.table[row.start as usize / block_tokens..self.layout.blocks(row.end() as usize)]);
        written.map(|slot| slot.0 as usize).collect()
    }

    fn begin_layers(&mut self, placed: Vec<Placed>) -> Result<(), ModelError> {
        self.layered.placed = placed;
        if self.layered.is_empty() {
            return Ok(());
        }
        let bytes = (self.layered.streamed.len() * self.layout.block_bytes()) as u64;
        self.report.uploaded_bytes += bytes;
        self.report.streamed_bytes += bytes;
        self.name_layer_targets()?;
        self.upload_next_layer()
    }

    /// Waits for the uploads by layer so far, and tells the kernels those of [`Self::layered`].
    fn name_layer_targets(&mut self) -> Result<(), ModelError> {
        let (own, Kernels::Gpu(gpu)) = (&self.layered, &mut self.kernels) else { return Ok(()) };
        if self.layer_targets == Some(LayerTargets::Slots) {
            return Ok(gpu.set_layer_slots(&Vec::from_iter(own.placed.iter().map(|placed| placed.slot)))?);
        }
        let placed = own.placed.iter().map(|placed| LayerBlock::new(placed.host, placed.slot * self.layers.len()));
        let blocks = Vec::from_iter(placed.chain(own.streamed_blocks()));
        Ok(gpu.set_layer_blocks(&blocks, !own.streamed.is_empty())?)
    }

    /// Starts to upload the next layer. Beside a load, the layer before it must have been reported, and the step not be cancelled.
    pub(in crate::cuda) fn upload_next_layer(&mut self) -> Result<(), ModelError> {
        let (layer, end) = (self.layered.launched, self.cached_layers());
        if self.layered.is_empty() || layer == end {
            return Ok(());
        }
        if layer + 1 == end && self.is_beside_load() {
            // The load has written the later layers since the step began, and has now ended.
            for Placed { slot, host, .. } in self.layered.placed.clone() {
                let version = self.slab.writes(host);
                self.map_of(slot).renew(host, version);
            }
        }
        match &mut self.kernels {
            Kernels::Gpu(gpu) => gpu.upload_layer(layer)?,
            Kernels::Reference => self.upload_layer_by_libtorch(layer)?,
        }
        self.layered.launched += 1;
        Ok(())
    }

    fn upload_layer_by_libtorch(&self, layer: usize) -> Result<(), ModelError> {
        let streamed = self.layered.streamed_blocks();
        let page_bytes = self.shard.slot_bytes() / self.layers.len();
        for (page, cache, run) in self.layers[layer].runs(&self.shard) {
            for placed in self.layered.placed.iter().filter(|placed| self.kind_of(placed.slot) == usize::from(cache.is_windowed)) {
                reference::load(&self.slot(placed.slot)?, (cache.offset, run), &self.slab.read(placed.host, page))?;
            }
            for block in &streamed {
                let offset = block.first_page * page_bytes + cache.offset;
                reference::load(&self.cells.f_view([-1])?, (offset, run), &self.slab.read(block.host_slot, page))?;
            }
        }
        Ok(())
    }

    /// Makes what is launched from now on wait for the uploads of this layer and of those before it.
    pub(in crate::cuda) fn await_layer(&mut self, layer: usize) -> Result<(), ModelError> {
        while self.layered.awaited < self.layered.launched.min(layer + 1) {
            if let Kernels::Gpu(gpu) = &mut self.kernels {
                gpu.order_after_layer()?;
            }
            self.layered.awaited += 1;
        }
        Ok(())
    }

    /// Waits for the step's uploads. If it has ended early, the device forgets the blocks of which it has only some layers.
    pub(in crate::cuda) fn end_layers(&mut self) -> Result<(), ModelError> {
        let own = std::mem::take(&mut self.layered);
        if own.is_empty() {
            return Ok(());
        }
        if own.launched < self.cached_layers() {
            for placed in own.placed {
                self.map_of(placed.slot).forget(placed.host);
            }
        }
        self.name_layer_targets()
    }

    /// See [`crate::backend::Backend::discard_blocks`]. A host page may have held a state before, so their full slots may hold NaNs,
    /// which no later block may find there (see [`Self::clear_former_states`]).
    pub(in crate::cuda) fn discard_blocks(&mut self, blocks: &[Slot]) -> Result<(), ModelError> {
        let hosts = Vec::from_iter(self.host_slots(blocks));
        let slots = Vec::from_iter(hosts.iter().filter_map(|host| self.map.slot_of(*host)).map(|slot| slot as i64));
        let _ = self.cells.f_index_fill_(0, &plan::whole(&slots, self.cells.device())?, 0)?;
        for host in hosts {
            self.map.forget(host);
        }
        Ok(())
    }

    /// The layers up to the last one that has pages. Those after it share the KV of earlier ones, or have no mixer.
    fn cached_layers(&self) -> usize {
        self.layers.iter().rposition(|layer| !layer.pages.is_empty()).map_or(0, |last| last + 1)
    }

    /// The map of a slot's kind.
    fn map_of(&mut self, slot: usize) -> &mut SlotMap {
        match &mut self.windows {
            Some(own) if slot >= self.map.capacity() => &mut own.slots.map,
            _ => &mut self.map,
        }
    }

    fn streams(&self) -> bool {
        !self.layered.streamed.is_empty()
    }

    /// Rows that have the device's slots, with each block's first page instead. `None` if the step streams nothing.
    pub(in crate::cuda) fn page_rows<'a>(&self, rows: &[Row<'a>]) -> Option<Vec<Row<'a>>> {
        let (slots, layers) = (self.map.capacity() as u32, self.layers.len() as u32);
        let page = |&Slot(slot): &Slot| Slot(slot.checked_sub(slots).map_or_else(|| slot * layers, |index| 2 * index));
        self.streams().then(|| rows.iter().map(|row| Row { table: row.table.iter().map(page).collect(), ..*row }).collect())
    }

    /// [`Self::layer`] as the step's block tables index it.
    pub(in crate::cuda) fn layer_to_read(&self, layer: usize) -> Result<Tensor, ModelError> {
        let view = self.layer(layer);
        if !self.streams() {
            return Ok(view.shallow_clone());
        }
        let (mut sizes, mut strides, layers) = (view.size(), view.stride(), self.layers.len() as i64);
        (sizes[0], strides[0]) = (self.map.capacity() as i64 * layers, strides[0] / layers);
        Ok(view.f_as_strided(sizes, strides, None)?)
    }
}

impl Layered {
    fn is_empty(&self) -> bool {
        self.placed.is_empty() && self.streamed.is_empty()
    }

    /// In the order of the staging area.
    fn streamed_blocks(&self) -> Vec<LayerBlock> {
        let mut blocks = Vec::from_iter(self.streamed.iter().map(|(host, index)| LayerBlock::new(*host, 2 * index)));
        blocks.sort_unstable_by_key(|block| block.first_page);
        blocks
    }
}
