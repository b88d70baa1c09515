//! Recurrent states that stay on the device, and the copy of a whole step to the host.
//!
//! A state is megabytes and changes with every token. Prefix hits, storage and migration read only full blocks, so a sequence that is not
//! transferred ([`Row::defers_state`]) writes its state to the host when a block fills, or when the device evicts the block.
//! With several ranks, rank 0 foresees the evictions and has the states written back before them (`ranks::deferred`).

#[cfg(test)]
mod tests;

use millrace_core::ids::Slot;

use super::{Kernels, Pool, Seized};
use crate::ModelError;
use crate::backend::Row;
use crate::cuda::plan::{Spans, Written};
use crate::cuda::slot_map::Placed;
use crate::tensors::on_device;

/// A block whose states are newer on the device than on the host.
#[derive(Clone, Copy)]
pub(super) struct Deferred {
    host: usize,
    /// The host block's write count. Once that changes, the block belongs to another sequence.
    version: u64,
    /// Whether only rank 0 can lock the host block, and says when the states are written back.
    is_led: bool,
}

impl Pool {
    /// Notes which states of `rows`, which have the device's slots, stay on the device after this step.
    pub(in crate::cuda) fn defer_states(&mut self, rows: &[Row], is_led: bool) {
        let (Some(deferred), block) = (&mut self.deferred, usize::from(self.layout.block_tokens)) else { return };
        for (row, positions) in rows.iter().flat_map(|row| row.by_block(block).map(move |positions| (row, positions))) {
            let slot = row.table[positions.start / block].0 as usize;
            let host = self.map.host_of(slot).expect("the step's blocks are placed");
            match row.keeps_state(positions.end, block) {
                true => deferred.insert(slot, Deferred { host, version: self.slab.writes(host), is_led }),
                false => deferred.remove(&slot),
            };
        }
    }

    /// Whether this step leaves the states of a slot on the device.
    pub(in crate::cuda) fn is_deferred(&self, slot: usize) -> bool {
        self.deferred.as_ref().is_some_and(|deferred| deferred.contains_key(&slot))
    }

    /// What [`Self::spill_step`] copies for one-token rows with the device's slots: the token, or the whole block if states are due.
    pub(in crate::cuda) fn step_spans(&self, rows: &[Row], is_recurrent: bool) -> Vec<Written> {
        let block = usize::from(self.layout.block_tokens);
        let span = |row: &Row| {
            let slot = row.table[row.start as usize / block].0 as usize;
            match is_recurrent && !(self.deferred.is_some() && row.keeps_state(row.end() as usize, block)) {
                true => Written { slot, first: 0, count: block },
                false => Written { slot, first: row.start as usize % block, count: 1 },
            }
        };
        rows.iter().map(span).collect()
    }

    /// Brings `spans` of all layers to the host in one launch, and waits for the device. The caller holds no page.
    pub(in crate::cuda) fn spill_step(&self, spans: &Spans) -> Result<(), ModelError> {
        self.copy_step_out(spans, self.seize(&self.homes(&spans.written), self.shard.own_pages()))
    }

    /// Writes back the states in the slots that `placed` gives to other blocks, before anything overwrites them.
    pub(super) fn evict_states(&mut self, placed: &[Placed]) -> Result<(), ModelError> {
        placed.iter().try_for_each(|placed| self.release_state(placed.slot))
    }

    /// Writes back the states that rows read which do not defer theirs, since their step may be undone from the host's copy.
    pub(super) fn write_back_read_states(&mut self, rows: &[Row]) -> Result<(), ModelError> {
        let block = usize::from(self.layout.block_tokens);
        let mut reading = rows.iter().filter(|row| !row.defers_state && !(row.start as usize).is_multiple_of(block));
        reading.try_for_each(|row| self.release_state(row.table[row.start as usize / block].0 as usize))
    }

    /// Forgets what the device holds, after an upload has failed.
    pub(super) fn forget_all(&mut self) {
        // A rank's failure ends the node.
        let slots: Vec<usize> = self.deferred.iter().flatten().filter(|(_, state)| !state.is_led).map(|(slot, _)| *slot).collect();
        for slot in slots {
            if let Err(error) = self.write_back_state(slot) {
                tracing::error!(%error, "a recurrent state could not be copied to the host");
            }
        }
        self.map.clear();
        self.windows.iter_mut().for_each(|own| own.slots.map.clear());
    }

    /// See [`crate::backend::Backend::write_back_states`].
    pub(in crate::cuda) fn write_back_states(&mut self, blocks: &[Slot]) -> Result<(), ModelError> {
        let slots: Vec<usize> = self.host_slots(blocks).filter_map(|host| self.map.slot_of(host)).collect();
        slots.into_iter().try_for_each(|slot| self.write_back_state(slot))
    }

    /// From now on only the host has the states of this slot, unless their block belongs to another sequence.
    fn release_state(&mut self, slot: usize) -> Result<(), ModelError> {
        let is_live = |state: &Deferred| state.is_led && self.slab.writes(state.host) == state.version;
        let is_due = self.deferred.as_ref().and_then(|deferred| deferred.get(&slot)).is_some_and(is_live);
        assert!(!is_due, "rank 0 has a state written back before the pass that needs that");
        self.write_back_state(slot)
    }

    fn write_back_state(&mut self, slot: usize) -> Result<(), ModelError> {
        let Some(Deferred { host, version, .. }) = self.deferred.as_mut().and_then(|deferred| deferred.remove(&slot)) else {
            return Ok(());
        };
        let is_ours = || self.slab.writes(host) == version;
        // Asked again under the locks, and before them so as not to wait for the new owner.
        let Some(cells) = is_ours().then(|| self.seize(&[(slot, host)].into(), self.shard.own_pages())).filter(|_| is_ours())
        else {
            return Ok(());
        };
        let whole = Written { slot, first: 0, count: self.layout.block_tokens.into() };
        self.copy_step_out(&Spans::new(vec![whole], self.cells.device())?, cells)
    }

    /// `cells` are the rank's pages of the spans' blocks.
    fn copy_step_out(&self, spans: &Spans, mut cells: Seized) -> Result<(), ModelError> {
        match &self.kernels {
            Kernels::Gpu(gpu) => {
                let has_pages = spans.written.iter().any(|span| span.count > 1);
                Ok(gpu.spill_step((on_device(&spans.numbers), spans.written.len()), has_pages, cells.into_values().collect())?)
            }
            Kernels::Reference => {
                (0..self.layers.len()).try_for_each(|layer| self.copy_out_by_libtorch(layer, &spans.written, &mut cells))
            }
        }
    }
}
