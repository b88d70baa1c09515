//! The startup check of the kernels that copy KV between the host and the device: they must move the same bytes as LibTorch's operators.
//!
//! Which of them a pool takes depends on the rank's share of a block and on all its layers, which an excerpt of the model does not have.
//! A pool needs no weights, so this makes small ones of the rank's real layout.

use millrace_checkpoint::ModelSpec;
use millrace_kernels::KvSlab;
use millrace_types::device::Prefetch;
use millrace_types::layout::KvLayout;
use millrace_types::sampling::mix;

use super::{Pool, Uploads};
use crate::backend::Row;
use crate::bench::greedy_row;
use crate::cuda::plan::{Spans, Written};
use crate::cuda::spills::{Landing, Spills};
use crate::cuda::{CudaSetup, StepStream};
use crate::fast_paths::FastPaths;
use crate::{ModelError, Settings};

/// The host slots of the one sequence. Its step reads the first block, and continues the second.
const TABLE: [usize; 2] = [1, 0];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Upload {
    Whole,
    Prefetched,
    ByLayer,
}

#[derive(Clone, Copy)]
enum Spill {
    ByLayer,
    AtOnce,
}

/// `spec` is a rank's, and `whole` the layout of the node's host pool.
pub(crate) fn check_copies(spec: &ModelSpec, whole: KvLayout, settings: Settings, paths: FastPaths) -> Result<(), ModelError> {
    let _no_grad = tch::no_grad_guard();
    let _stream = StepStream::of(settings.device, paths).enter()?;
    let slab = KvSlab::new(whole.cell_bytes(), whole.layers.into(), TABLE.len())?;
    let (layout, slab) = match spec.long_rope() {
        Some(_) => (KvLayout { layers: whole.layers / 2, ..whole }, slab.halved()),
        None => (whole, slab),
    };
    let open = |paths| Pool::new(spec, CudaSetup { layout, slab: &slab, settings, blocks: TABLE.len(), paths });
    let paths = paths.offloading_kv(false);
    let mut own = open(paths)?;
    let mut plain = open(paths.plain())?;
    let differs = |what: &str| Err(ModelError::other(format!("{what} differs from LibTorch's copy")));

    let uploads = [
        (Upload::Whole, "an upload of KV"),
        (Upload::Prefetched, "a prefetch of KV"),
        (Upload::ByLayer, "an upload of KV by layer"),
    ];
    for (seed, (upload, name)) in (0..).zip(uploads) {
        own.fill_host(seed);
        own.upload_table(upload)?;
        plain.upload_table(upload)?;
        if !own.has_cells_of(&plain)? {
            return differs(name);
        }
    }
    for (spill, name) in [(Spill::ByLayer, "a layer's copy of KV to the host"), (Spill::AtOnce, "a step's copy of KV to the host")]
    {
        if own.spilled_block(spill)? != plain.spilled_block(spill)? {
            return differs(name);
        }
    }
    Ok(())
}

impl Pool {
    /// Writes random bytes to the rank's pages of the sequence.
    fn fill_host(&self, seed: u64) {
        for (slot, page) in TABLE.into_iter().flat_map(|slot| self.shard.own_pages().map(move |page| (slot, page))) {
            let first = mix((seed << 32) + (page * TABLE.len() + slot) as u64);
            for (at, bytes) in (0..).zip(self.slab.write(slot, page).chunks_mut(size_of::<u64>())) {
                bytes.copy_from_slice(&mix(first.wrapping_add(at)).to_le_bytes()[..bytes.len()]);
            }
        }
    }

    /// Brings the sequence to the device, as a step does.
    fn upload_table(&mut self, upload: Upload) -> Result<(), ModelError> {
        let row = greedy_row(&[0], self.block_tokens() + 1, TABLE);
        if upload == Upload::Prefetched {
            // With LongRoPE a prefetch names both versions of a block.
            let blocks = row.table.iter().filter(|slot| (slot.0 as usize) < TABLE.len() / self.halves);
            let prefetch = Prefetch::new(row.attempt, blocks.copied().collect());
            self.arrive(&[], &[prefetch], Uploads::Before)?;
        }
        let when = if upload == Upload::ByLayer { Uploads::BesideLoad } else { Uploads::Before };
        let (_, landings) = self.arrive(&[Row::new(&row, true)], &[], when)?;
        landings.iter().try_for_each(Landing::wait)?;
        for layer in 0..self.layers.len() {
            self.upload_next_layer()?;
            self.await_layer(layer)?;
        }
        self.end_layers()?;
        self.wait()
    }

    fn has_cells_of(&self, other: &Self) -> Result<bool, ModelError> {
        let windows = self.windows.as_ref().zip(other.windows.as_ref());
        let has_windows = windows.map_or(Ok(true), |(own, other)| own.slots.cells.f_equal(&other.slots.cells))?;
        Ok(has_windows && self.cells.f_equal(&other.cells)?)
    }

    /// Clears the sequence's last block on the host, copies it there from the device, and returns its pages.
    fn spilled_block(&self, spill: Spill) -> Result<Vec<Vec<u8>>, ModelError> {
        let host = TABLE[1];
        for page in self.shard.own_pages() {
            self.slab.seize(host, page).fill(0);
        }
        let slot = self.map.slot_of(host).expect("the sequence is on the device");
        let spans = Spans::new(vec![Written { slot, first: 0, count: self.block_tokens() }], self.cells.device())?;
        match spill {
            Spill::ByLayer => {
                let mut spills = Spills::default();
                for layer in 0..self.layers.len() {
                    self.spill(layer, &spans, &mut spills, &mut |_| ())?;
                }
                spills.wait(&mut |_| ())?;
            }
            Spill::AtOnce => self.spill_step(&spans)?,
        }
        Ok(self.shard.own_pages().map(|page| self.slab.read(host, page).to_vec()).collect())
    }
}
