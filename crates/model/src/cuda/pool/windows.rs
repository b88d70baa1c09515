//! Slots for the sliding windows that a step reads. A block without its window takes only a *full slot*.
//!
//! Both kinds share one allocation: window slots fill it from the start, and full slots from the end. Where they meet follows the
//! steps. Moving that boundary only evicts, because the host has every block. Kernels see two ordinary pools with a block table each.
//!
//! A block's recurrent states count as its window, which only the next token reads (`states`).
//!
//! Tables count window slots from 0. Uploads count them after the full slots, as [`millrace_kernels::cuda::Shard`] does.

#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::ops::Range;

use millrace_checkpoint::ModelSpec;
use millrace_checkpoint::spec::KvShard;
use millrace_kernels::KvSlab;
use millrace_types::device::{DeviceMemory, Prefetch};
use millrace_types::ids::Slot;
use millrace_types::layout::Windows;
use tch::{Device, Kind, Tensor};

use super::{Kernels, Pool};
use crate::ModelError;
use crate::backend::Row;
use crate::backend::recurrent::{self, Segment};
use crate::cuda::slot_map::{Full, Need, Placed, SlotMap};

/// The window slot that padding rows write to. It also stands in for windows that a row has passed.
pub(in crate::cuda) const SPARE_WINDOW: usize = 0;
/// Every slot begins at a multiple of this.
const SLOT_ALIGN: usize = 64;
/// The bits of a NaN in FP8, without its sign.
const FP8_NAN: i64 = 0x7f;

/// The slots of one kind.
pub(super) struct Slots {
    /// `[slots, bytes]`, the spare one included.
    pub(super) cells: Tensor,
    pub(super) map: SlotMap,
}

pub(super) struct WindowSlots {
    pub(super) slots: Slots,
    /// `None` if the slots hold only recurrent states.
    windows: Option<Windows>,
    /// The blocks whose states the last step wrote only for the host.
    passed: Vec<usize>,
    /// The model's context. A window as long counts as none.
    positions: usize,
    /// With slots for blocks.
    memory: DeviceMemory,
    /// The full slots from this one on hold no remains of states.
    first_clean: usize,
    /// In a model with states, the full slots that have had an upload since a step last wrote them.
    uploaded: HashSet<usize>,
}

/// What a device with this `shard` of `spec` has, if it holds `blocks` whole blocks and the same extra pages as `slab`.
pub(crate) fn device_memory(spec: &ModelSpec, shard: &KvShard, blocks: usize, slab: &KvSlab) -> DeviceMemory {
    let (mut memory, bytes) = (DeviceMemory::default(), shard.slot_bytes());
    let extra_bytes = if spec.long_rope().is_some() { 0 } else { slab.extra_pages() * bytes / slab.layers() };
    (memory.total_bytes, memory.block_bytes, memory.window_bytes) = match shard.window_bytes() {
        0 => (blocks, 1, 0),
        window_bytes => (blocks * bytes + extra_bytes.next_multiple_of(SLOT_ALIGN), bytes - window_bytes, window_bytes),
    };
    memory.has_states = recurrent::is_recurrent(spec);
    memory
}

impl WindowSlots {
    /// Allocates `memory`, divided at first as in whole blocks. Also returns the full slots.
    pub(super) fn new(
        (windows, positions): (Option<Windows>, usize),
        memory: DeviceMemory,
        host_slots: usize,
        device: Device,
    ) -> Result<(Slots, Self), ModelError> {
        let DeviceMemory { total_bytes, block_bytes, window_bytes, .. } = memory;
        let all = Tensor::f_zeros([(total_bytes + block_bytes + window_bytes) as i64], (Kind::Uint8, device))?;
        let view = |start: usize, slots: usize, bytes: usize| {
            all.f_narrow(0, start as i64, (slots * bytes) as i64)?.f_view([slots as i64, bytes as i64])
        };
        // A step has no more windows than blocks.
        let (whole, capacity) = (total_bytes / (block_bytes + window_bytes), full_slots(memory, 0, host_slots));
        let full = Slots {
            cells: view(all.numel() - (capacity + 1) * block_bytes, capacity + 1, block_bytes)?,
            map: SlotMap::with_active(capacity - full_slots(memory, whole, capacity)..capacity, capacity, host_slots),
        };
        let slots =
            Slots { cells: view(0, whole + 1, window_bytes)?, map: SlotMap::with_active(1..whole + 1, whole + 1, host_slots) };
        let first_clean = capacity - full.map.slots();
        Ok((full, Self { slots, windows, passed: Vec::new(), positions, memory, first_clean, uploaded: HashSet::new() }))
    }

    /// The entries of a table whose windows the tokens at `positions` use.
    fn blocks(&self, positions: Range<usize>, block_tokens: usize) -> Range<usize> {
        self.first_needed(positions.start, block_tokens)..positions.end.div_ceil(block_tokens)
    }

    /// The first of those for the token at `position`.
    fn first_needed(&self, position: usize, block_tokens: usize) -> usize {
        self.windows.as_ref().map_or(position.saturating_sub(1) / block_tokens, |windows| windows.first_needed(position))
    }

    /// The states that `rows` read and write. It gives up the checkpoints that the step before wrote in the middle of a chunk: a later
    /// prompt seldom resumes there, and the host has them.
    fn needed_states(&mut self, rows: &[Row], block_tokens: usize) -> Vec<Need> {
        std::mem::take(&mut self.passed).into_iter().for_each(|host| self.slots.map.forget(host));
        let segments = recurrent::joined_segments(rows, block_tokens);
        for sequence in segments.chunk_by(|before, next| next.follows(before)) {
            self.passed
                .extend(sequence.iter().rev().filter(|own| !own.is_draft).skip(DeviceMemory::SEQUENCE_STATES).map(|own| own.slot));
        }
        let needs = |own: &Segment| {
            own.from.map(|host| Need { host, read: true }).into_iter().chain([Need { host: own.slot, read: false }])
        };
        segments.iter().flat_map(needs).collect()
    }

    /// How many window slots there should be if these many blocks and windows are wanted, and at least `held` of each are needed.
    fn divide(&self, wanted: [usize; 2], held: [usize; 2]) -> Option<usize> {
        let DeviceMemory { total_bytes, block_bytes, window_bytes, .. } = self.memory;
        let most = (total_bytes.checked_sub(held[0] * block_bytes)? / window_bytes).min(self.slots.map.capacity() - 1);
        let wanted_bytes = (wanted[0] * block_bytes + wanted[1] * window_bytes).max(1);
        let share = (total_bytes as u128 * wanted[1] as u128 / wanted_bytes as u128) as usize;
        (held[1] <= most).then(|| share.clamp(held[1], most))
    }
}

/// The full slots, up to `most`, that so many window slots leave.
fn full_slots(memory: DeviceMemory, window_slots: usize, most: usize) -> usize {
    (memory.total_bytes - window_slots * memory.window_bytes).checked_div(memory.block_bytes).map_or(most, |slots| slots.min(most))
}

impl Pool {
    /// Whether layers with this window use window slots.
    pub(in crate::cuda) fn slides(&self, window: Option<usize>) -> bool {
        self.windows.as_ref().zip(window).is_some_and(|(own, window)| window < own.positions)
    }

    pub(in crate::cuda) fn has_windows(&self) -> bool {
        self.windows.as_ref().is_some_and(|own| own.windows.is_some())
    }

    /// Rows that have the device's full slots, with its window slots instead. `None` if there are none.
    pub(in crate::cuda) fn window_rows<'a>(&self, rows: &[Row<'a>]) -> Option<Vec<Row<'a>>> {
        let windows = self.windows.as_ref()?.windows.as_ref()?;
        let with_windows = |row: &Row<'a>| {
            let mut table = vec![Slot(SPARE_WINDOW as u32); windows.first_needed(row.start as usize)];
            table.extend(row.table.iter().skip(table.len()).map(|slot| Slot(self.window_slot(slot.0 as usize) as u32)));
            Row { table: table.into(), ..*row }
        };
        Some(rows.iter().map(with_windows).collect())
    }

    /// That of the block in a full slot, whose window the step uses.
    pub(in crate::cuda) fn window_slot(&self, slot: usize) -> usize {
        let found = self.windows.as_ref().zip(self.map.host_of(slot)).and_then(|(own, host)| own.slots.map.slot_of(host));
        found.expect("the step's windows are placed")
    }

    /// Begins a step of the window slots, and claims those of `rows`.
    pub(super) fn claim_windows(&mut self, rows: &[Row]) -> Vec<Need> {
        let (block_tokens, pinned, Some(own)) = (self.block_tokens(), self.pinned_states(), &mut self.windows) else {
            return Vec::new();
        };
        let of_row = |row: &Row| {
            let (read, blocks) =
                ((row.start as usize).div_ceil(block_tokens), own.blocks(row.start as usize..row.end() as usize, block_tokens));
            blocks.map(|block| Need { host: row.table[block].0 as usize, read: block < read }).collect::<Vec<_>>()
        };
        let needs: Vec<Need> = match own.windows {
            Some(_) => rows.iter().flat_map(of_row).collect(),
            None => own.needed_states(rows, block_tokens),
        };
        own.slots.map.begin_step();
        own.slots.map.claim(needs.into_iter().chain(pinned))
    }

    /// Gives claimed windows their slots, which are counted as uploads count them.
    pub(super) fn fill_windows(&mut self, claimed: &[Need]) -> Result<Vec<Placed>, Full> {
        let Some(own) = &mut self.windows else { return Ok(Vec::new()) };
        let placed = own.slots.map.fill(claimed, |host| self.slab.writes(host))?;
        Ok(placed.into_iter().map(|placed| Placed { slot: self.map.capacity() + placed.slot, ..placed }).collect())
    }

    /// The host slots whose windows a sequence reads wherever it stands in its last block.
    pub(super) fn prefetched_windows(&self, prefetch: &Prefetch) -> Vec<usize> {
        let (blocks, Some(own)) = (prefetch.table.len(), &self.windows) else { return Vec::new() };
        self.host_slots(&prefetch.table[own.first_needed(blocks * self.block_tokens(), self.block_tokens()).min(blocks)..])
            .collect()
    }

    /// Moves the boundary if one kind would otherwise evict a block that is not idle. Each then gets the same share of what it wants.
    /// Returns whether it moved, which may evict blocks that the step has claimed.
    pub(super) fn rebalance(&mut self, claimed: &[Vec<Need>; 2], prefetches: &[Prefetch]) -> Result<bool, ModelError> {
        let Some(own) = &self.windows else { return Ok(false) };
        let later: [Vec<usize>; 2] = [
            prefetches.iter().flat_map(|prefetch| self.host_slots(&prefetch.table)).collect(),
            prefetches.iter().flat_map(|prefetch| self.prefetched_windows(prefetch)).collect(),
        ];
        let maps = [&self.map, &own.slots.map];
        let hosts = |kind: usize| claimed[kind].iter().map(|need| need.host).chain(later[kind].iter().copied());
        let new = [0, 1].map(|kind| hosts(kind).filter(|host| maps[kind].slot_of(*host).is_none()).count());
        if (0..2).all(|kind| maps[kind].idle(new[kind]) == new[kind]) {
            return Ok(false);
        }
        let wanted = [0, 1].map(|kind| maps[kind].slots() - maps[kind].idle(usize::MAX) + new[kind]);
        let [blocks, windows] = maps.map(SlotMap::held);
        let what = || {
            format!("the step needs {blocks} blocks and {windows} windows at once, the device holds {} of each", self.report.blocks)
        };
        let count = own.divide(wanted, [blocks, windows]).ok_or_else(|| ModelError::Row { row: 0, what: what() })?;
        if count == own.slots.map.slots() {
            return Ok(false);
        }
        self.set_window_slots(count).map(|()| true)
    }

    fn set_window_slots(&mut self, count: usize) -> Result<(), ModelError> {
        self.land_mirror()?;
        let (own, capacity) = (self.windows.as_mut().expect("the pool has windows"), self.map.capacity());
        // A prefetch may still write to the memory that changes hands.
        if let Kernels::Gpu(gpu) = &mut self.kernels {
            gpu.order_after_prefetch(0..capacity + own.slots.map.capacity())?;
        }
        own.slots.map.resize(1..count + 1);
        self.map.resize(capacity - full_slots(own.memory, count, capacity)..capacity);
        Ok(())
    }

    /// Zeroes the full slots that have taken over memory of states, once those are evicted. Read as KV, some of their bytes are NaN,
    /// and FlashAttention 3 masks the unused end of a block by multiplying it with zero (Dao-AILab/flash-attention, issue 1974).
    pub(super) fn clear_former_states(&mut self) -> Result<(), ModelError> {
        let Some(own) = self.windows.as_mut().filter(|own| own.memory.has_states) else { return Ok(()) };
        let first = self.map.capacity() - self.map.slots();
        if first < own.first_clean {
            let _ = self.cells.f_slice(0, first as i64, own.first_clean as i64, 1)?.f_zero_()?;
        }
        own.first_clean = first;
        Ok(())
    }

    /// Call with all uploads. See [`Self::clear_unused_ends`].
    pub(super) fn note_uploads(&mut self, uploads: &[Placed]) {
        // A pipeline stage may have only recurrent layers.
        if let Some(own) = self.windows.as_mut().filter(|own| own.memory.has_states && own.memory.block_bytes > 0) {
            own.uploaded.extend(uploads.iter().map(|upload| upload.slot).filter(|slot| *slot < self.map.capacity()));
        }
    }

    /// The unused end of an uploaded block may be the remains of a state, because the host's pages hold both. Read as KV, that has NaNs,
    /// and FlashAttention 3 weighs the end of a row's last block with zero. So this clears what is not finite in the slots that `rows`
    /// write. They have the device's slots, and their uploads have been launched.
    pub(super) fn clear_unused_ends(&mut self, rows: &[Row]) -> Result<(), ModelError> {
        let block_tokens = self.block_tokens();
        let Some(own) = self.windows.as_mut().filter(|own| !own.uploaded.is_empty()) else { return Ok(()) };
        let written =
            rows.iter().flat_map(|row| row.by_block(block_tokens).map(move |positions| row.table[positions.start / block_tokens]));
        let slots = Vec::from_iter(written.map(|slot| slot.0 as usize).filter(|slot| own.uploaded.remove(slot)));
        for slot in slots {
            let mut bytes = self.slot(slot)?;
            let _ = match self.is_fp8() {
                true => bytes.f_masked_fill_(&bytes.f_bitwise_and(FP8_NAN)?.f_eq(FP8_NAN)?, 0)?,
                false => bytes.f_view_dtype(self.kind)?.f_nan_to_num_(0.0, 0.0, 0.0)?,
            };
        }
        Ok(())
    }

    /// Tells the kernels where the blocks are that `rows` write. A new block may have other pages on the host than the last in its slot.
    pub(super) fn assign_written(&mut self, rows: &[Row]) -> Result<(), ModelError> {
        let (block_tokens, Kernels::Gpu(gpu)) = (self.block_tokens(), &mut self.kernels) else { return Ok(()) };
        for (row, positions) in rows.iter().flat_map(|row| row.by_block(block_tokens).map(move |positions| (row, positions))) {
            let slot = row.table[positions.start / block_tokens].0 as usize;
            let host = self.map.host_of(slot).expect("the step's blocks are placed");
            let window = self.windows.as_ref().and_then(|own| own.slots.map.slot_of(host));
            window.map_or(Ok(()), |window| gpu.pair(slot, window))?;
            if positions.start.is_multiple_of(block_tokens) {
                let mut slots = [slot].into_iter().chain(window.map(|window| self.map.capacity() + window));
                slots.try_for_each(|slot| gpu.assign(slot, host))?;
            }
        }
        Ok(())
    }

    /// The slots that uploads count for the windows of these host slots, as far as the device has them.
    pub(super) fn uploaded_windows(&self, hosts: impl Iterator<Item = usize>) -> impl Iterator<Item = usize> {
        hosts.filter_map(|host| Some(self.map.capacity() + self.windows.as_ref()?.slots.map.slot_of(host)?))
    }
}
