//! Blocks that a step uploads one layer at a time, each layer during the one before ([`millrace_kernels::cuda::LayerBlock`]).
//!
//! There are two kinds. A step beside a load gives its history slots as usual, but the host has each layer only just in time. And with
//! `--kv-offload`, blocks that get no slot are streamed through a staging area, which borrows the first slots ([`KvOffload`]).
//!
//! A streamed block counts as a slot after the last. Attention then gets tables of pages, which name both kinds for all layers.

use std::collections::{HashMap, HashSet};
use std::time::Instant;

use millrace_kernels::cuda::LayerBlock;
use millrace_types::device::KvOffload;
use millrace_types::ids::Slot;
use tch::Tensor;

use super::{Kernels, Pool, caches};
use crate::ModelError;
use crate::backend::Row;
use crate::cuda::reference;
use crate::cuda::slot_map::{Fill, Placed};

/// What is uploaded to measure the bus.
const TIMED_BYTES: usize = 256 << 20;

/// The uploads by layer of the current step.
#[derive(Default)]
pub(super) struct Layered {
    /// The step may touch a layer's pages on the host only once it has reported the layer before.
    is_beside_load: bool,
    /// The index in the staging area of each streamed block, by host slot.
    streamed: HashMap<usize, usize>,
    /// Those that have slots, and then the streamed ones.
    blocks: Vec<LayerBlock>,
    /// The layers that have been launched.
    layers: usize,
}

impl Pool {
    /// For a model without an [obstacle](millrace_checkpoint::ModelSpec::kv_offload_obstacle). The pool must be empty.
    pub(super) fn allow_layers(&mut self, kv_offload: bool) -> Result<(), ModelError> {
        let mut offload = KvOffload::new(self.report.blocks, self.layers.len() as u16, 0);
        if let Kernels::Gpu(gpu) = &mut self.kernels {
            let blocks_max = self.map.capacity() * if kv_offload { self.layers.len() } else { 1 };
            gpu.allow_layer_uploads(&caches::for_kernels(&self.layers, &self.shard), &self.slab, blocks_max)?;
        }
        self.layered = Some(Layered::default());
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
        self.begin_layers(&placed)?;
        (0..self.layers.len()).try_for_each(|layer| self.await_layer(layer))?;
        self.end_layers()?;
        Ok(began.elapsed().as_nanos() as u64 / blocks as u64)
    }

    /// Whether a step can run beside a load.
    pub(in crate::cuda) fn has_layers(&self) -> bool {
        self.layered.is_some()
    }

    /// Whether the current step does.
    pub(in crate::cuda) fn is_beside_load(&self) -> bool {
        self.layered.as_ref().is_some_and(|own| own.is_beside_load)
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
    pub(super) fn choose_streamed(&mut self, rows: &[Row], is_beside_load: bool) -> Result<(), ModelError> {
        self.end_layers()?;
        self.layered.iter_mut().for_each(|own| own.is_beside_load = is_beside_load);
        let (count, Some(offload)) = (self.overflow(rows), self.report.offload) else { return Ok(()) };
        let staging = offload.staging_blocks(count).min(self.map.capacity());
        self.map.resize(staging..self.map.capacity());
        if count == 0 {
            return Ok(());
        }
        self.land_mirror()?;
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
        self.layered.as_mut().expect("an offloading pool has layers").streamed = hosts.into_iter().zip(0..count).collect();
        Ok(())
    }

    /// The slot that a host's block counts as, if the step streams it.
    pub(super) fn streamed_slot(&self, host: usize) -> Option<usize> {
        let streamed = &self.layered.as_ref()?.streamed;
        if streamed.is_empty() { None } else { Some(self.map.capacity() + streamed.get(&host)?) }
    }

    /// Takes the uploads that go by layer out of `uploads`, and starts the first layer. A block that the step also writes stays.
    pub(super) fn take_layered(&mut self, rows: &[Row], uploads: &mut Vec<Placed>) -> Result<(), ModelError> {
        let mut own = Vec::new();
        if self.is_beside_load() {
            let written = self.written_hosts(rows);
            own.extend(uploads.extract_if(.., |upload| !written.contains(&upload.host)));
        }
        self.begin_layers(&own)
    }

    fn written_hosts(&self, rows: &[Row]) -> HashSet<usize> {
        let block_tokens = self.block_tokens();
        let written =
            rows.iter().flat_map(|row| &row.table[row.start as usize / block_tokens..self.layout.blocks(row.end() as usize)]);
        written.map(|slot| slot.0 as usize).collect()
    }

    fn begin_layers(&mut self, placed: &[Placed]) -> Result<(), ModelError> {
        let Some(own) = self.layered.as_mut().filter(|own| placed.len() + own.streamed.len() > 0) else { return Ok(()) };
        own.blocks.extend(placed.iter().map(|placed| LayerBlock::new(placed.host, placed.slot * self.layers.len())));
        own.blocks.extend(own.streamed.iter().map(|(host, index)| LayerBlock::new(*host, 2 * index)));
        own.blocks[placed.len()..].sort_unstable_by_key(|block| block.first_page);
        let bytes = (own.streamed.len() * self.layout.block_bytes()) as u64;
        (self.report.uploaded_bytes, self.report.streamed_bytes) =
            (self.report.uploaded_bytes + bytes, self.report.streamed_bytes + bytes);
        if let Kernels::Gpu(gpu) = &mut self.kernels {
            gpu.set_layer_blocks(&own.blocks, !own.streamed.is_empty())?;
        }
        self.upload_next_layer()
    }

    /// Call before each layer's attention, in order. It starts the next layer's upload.
    pub(in crate::cuda) fn await_layer(&mut self, layer: usize) -> Result<(), ModelError> {
        if self.layered.as_ref().is_none_or(|own| own.blocks.is_empty()) {
            return Ok(());
        }
        if layer + 1 < self.layers.len() {
            self.upload_next_layer()?;
        }
        if let Kernels::Gpu(gpu) = &mut self.kernels {
            gpu.order_after_layer()?;
        }
        Ok(())
    }

    fn upload_next_layer(&mut self) -> Result<(), ModelError> {
        let own = self.layered.as_mut().expect("the step uploads by layer");
        if own.layers + 1 == self.layers.len() {
            // A load has written the later layers since the step began, and has now ended.
            own.placed().for_each(|host| self.map.renew(host, self.slab.writes(host)));
        }
        match &mut self.kernels {
            Kernels::Gpu(gpu) => gpu.upload_layer(own.layers)?,
            Kernels::Reference => {
                let (all, page_bytes) = (self.cells.f_view([-1])?, self.shard.slot_bytes() / self.layers.len());
                for (page, cache, run) in self.layers[own.layers].runs(&self.shard) {
                    let load = |block: &LayerBlock| {
                        reference::load(
                            &all,
                            (block.first_page * page_bytes + cache.offset, run),
                            &self.slab.read(block.host_slot, page),
                        )
                    };
                    own.blocks.iter().try_for_each(load)?;
                }
            }
        }
        own.layers += 1;
        Ok(())
    }

    /// Waits for the step's uploads. If it has ended early, the device forgets the blocks of which it has only some layers.
    pub(in crate::cuda) fn end_layers(&mut self) -> Result<(), ModelError> {
        let Some(own) = self.layered.as_mut().map(std::mem::take).filter(|own| !own.blocks.is_empty()) else { return Ok(()) };
        if own.layers < self.layers.len() {
            own.placed().for_each(|host| self.map.forget(host));
        }
        if let Kernels::Gpu(gpu) = &mut self.kernels {
            gpu.set_layer_blocks(&[], false)?;
        }
        Ok(())
    }

    fn streams(&self) -> bool {
        self.layered.as_ref().is_some_and(|own| !own.streamed.is_empty())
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
    /// The host slots of the blocks that have slots.
    fn placed(&self) -> impl Iterator<Item = usize> {
        self.blocks[..self.blocks.len() - self.streamed.len()].iter().map(|block| block.host_slot)
    }
}
