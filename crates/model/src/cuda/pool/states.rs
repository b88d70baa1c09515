//! Recurrent states that stay on the device, and the copy of a whole step to the host.
//!
//! States are in window slots (`windows`), so the device has those of the running sequences and of recent checkpoints, not of all blocks.
//!
//! A state is megabytes and changes with every token. Prefix hits, storage and migration read only full blocks, so a sequence that is not
//! transferred ([`Row::defers_state`]) writes its state to the host when a block fills, or when the device evicts the state.
//! A rank of several evicts none: rank 0 has states written back when their slots are needed (`ranks::deferred`).

#[cfg(test)]
mod tests;

use millrace_types::ids::Slot;

use super::{Kernels, Pool, Seized};
use crate::ModelError;
use crate::backend::Row;
use crate::backend::recurrent::{Segment, joined_segments, written_states};
use crate::cuda::plan::{Spans, Written};
use crate::cuda::reference;
use crate::cuda::slot_map::Need;
use crate::tensors::on_device;

/// Spans name full slots. This one is paired with a window slot for as long as that is copied alone.
const CARRIER: usize = 0;

/// States that are newer on the device than in their block on the host.
#[derive(Clone, Copy)]
pub(super) struct Deferred {
    /// Their window slot.
    slot: usize,
    /// The host block's write count. Once that changes, the block belongs to another sequence.
    version: u64,
    /// Whether only rank 0 can lock the host block, and says when the states are written back.
    is_led: bool,
}

impl Pool {
    /// The segments of `rows`, which have the host's slots and have arrived, with the window slots of their states.
    pub(in crate::cuda) fn state_segments(&self, rows: &[Row]) -> Vec<Segment> {
        let segments = joined_segments(rows, self.block_tokens());
        segments.into_iter().map(|own| own.moved(|host| self.state_slot(host).expect("the step's states are placed"))).collect()
    }

    /// Notes which states of `rows`, which have the host's slots, stay on the device after this step.
    pub(in crate::cuda) fn defer_states(&mut self, rows: &[Row], is_led: bool) {
        let Some(mut deferred) = self.deferred.take() else { return };
        for (host, is_kept) in written_states(rows, self.block_tokens()) {
            let slot = self.state_slot(host).expect("the step's states are placed");
            match is_kept {
                true => deferred.insert(host, Deferred { slot, version: self.slab.writes(host), is_led }),
                false => deferred.remove(&host),
            };
        }
        self.deferred = Some(deferred);
    }

    /// What a recurrent layer spills of rows with the device's slots: the whole blocks whose states are due.
    pub(in crate::cuda) fn state_spans(&self, rows: &[Row]) -> Result<Spans, ModelError> {
        let (count, written) = (self.block_tokens(), written_states(rows, self.block_tokens()));
        let due = written.into_iter().filter(|(_, is_kept)| !is_kept || self.deferred.is_none());
        Spans::new(due.map(|(slot, _)| Written { slot, first: 0, count }).collect(), self.cells.device())
    }

    /// Brings the states that are due after `rows`, which have the host's slots, to the host. Their KV is there already.
    pub(in crate::cuda) fn spill_states(&mut self, rows: &[Row]) -> Result<(), ModelError> {
        for (host, _) in written_states(rows, self.block_tokens()).into_iter().filter(|(_, is_kept)| !is_kept) {
            let slot = self.state_slot(host).expect("the step's states are placed");
            self.copy_state_out(slot, self.seize_states(host))?;
        }
        Ok(())
    }

    /// What [`Self::spill_step`] copies for one-token rows with the device's slots: the token, or the whole block if states are due.
    pub(in crate::cuda) fn step_spans(&self, rows: &[Row], is_recurrent: bool) -> Vec<Written> {
        let block = usize::from(self.layout.block_tokens);
        let span = |row: &Row| {
            let slot = row.table[row.start as usize / block].0 as usize;
            match is_recurrent && !row.is_draft && !(self.deferred.is_some() && row.keeps_state(row.end() as usize, block)) {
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

    /// The deferred states that only rank 0 may take off the device. Every step holds their slots.
    pub(super) fn pinned_states(&self) -> Vec<Need> {
        let pinned = self.deferred.iter().flatten().filter(|(host, state)| state.is_led && self.is_live(**host, state));
        pinned.map(|(host, _)| Need { host: *host, read: true }).collect()
    }

    /// Writes back the deferred states that have lost their slots, and moves those that have got others, before anything overwrites
    /// them. Returns the new slots of the latter, as uploads count them.
    pub(super) fn evict_states(&mut self) -> Result<Vec<usize>, ModelError> {
        let is_displaced =
            |(host, state): &(&usize, &Deferred)| !self.is_live(**host, state) || self.state_slot(**host) != Some(state.slot);
        let displaced: Vec<_> = self.deferred.iter().flatten().filter(is_displaced).map(|(host, state)| (*host, *state)).collect();
        let mut moves = Vec::new();
        for (host, state) in displaced {
            match self.state_slot(host).filter(|_| self.is_live(host, &state)) {
                Some(slot) => moves.push((host, state.slot, Deferred { slot, ..state })),
                None => self.release_state(host)?,
            }
        }
        // Only a move of the boundary takes a slot from a state that the step holds, so no move overwrites the source of another.
        // The boundary has also waited for all prefetches.
        let (first, mut moved) = (self.map.capacity(), Vec::new());
        for (host, from, state) in moves {
            self.slot(first + state.slot)?.f_copy_(&self.slot(first + from)?)?;
            self.deferred.get_or_insert_default().insert(host, state);
            moved.push(first + state.slot);
        }
        Ok(moved)
    }

    /// Writes back the states that rows read which do not defer theirs, since their step may be undone from the host's copy. The rows have
    /// the device's slots.
    pub(super) fn write_back_read_states(&mut self, rows: &[Row]) -> Result<(), ModelError> {
        let block = usize::from(self.layout.block_tokens);
        for row in rows.iter().filter(|row| !row.defers_state && !(row.start as usize).is_multiple_of(block)) {
            let host = self.map.host_of(row.table[row.start as usize / block].0 as usize);
            self.release_state(host.expect("the step's blocks are placed"))?;
        }
        Ok(())
    }

    /// Forgets what the device holds, after an upload has failed.
    pub(super) fn forget_all(&mut self) {
        // A rank's failure ends the node.
        let hosts: Vec<usize> = self.deferred.iter().flatten().filter(|(_, state)| !state.is_led).map(|(host, _)| *host).collect();
        for host in hosts {
            if let Err(error) = self.write_back_state(host) {
                tracing::error!(%error, "a recurrent state could not be copied to the host");
            }
        }
        self.map.clear();
        self.windows.iter_mut().for_each(|own| own.slots.map.clear());
    }

    /// See [`crate::backend::Backend::write_back_states`].
    pub(in crate::cuda) fn write_back_states(&mut self, blocks: &[Slot]) -> Result<(), ModelError> {
        self.host_slots(blocks).try_for_each(|host| self.write_back_state(host))
    }

    /// The window slot that has the states of a host block.
    fn state_slot(&self, host: usize) -> Option<usize> {
        self.windows.as_ref()?.slots.map.slot_of(host)
    }

    /// Whether its block still belongs to the sequence that wrote it.
    fn is_live(&self, host: usize, state: &Deferred) -> bool {
        self.slab.writes(host) == state.version
    }

    /// From now on the host has the states of this block, unless it belongs to another sequence.
    fn release_state(&mut self, host: usize) -> Result<(), ModelError> {
        let state = self.deferred.as_ref().and_then(|deferred| deferred.get(&host));
        let is_due = state.is_some_and(|state| state.is_led && self.is_live(host, state));
        assert!(!is_due, "rank 0 has a state written back before the pass that needs that");
        self.write_back_state(host)
    }

    fn write_back_state(&mut self, host: usize) -> Result<(), ModelError> {
        let Some(state) = self.deferred.as_mut().and_then(|deferred| deferred.remove(&host)) else { return Ok(()) };
        // Asked again under the locks, and before them so as not to wait for the new owner.
        while self.is_live(host, &state) {
            match self.try_seize(&[(CARRIER, host)].into(), self.shard.own_pages()) {
                Ok(cells) if self.is_live(host, &state) => return self.copy_state_out(state.slot, cells),
                Ok(_) => {}
                Err((host, page)) => drop(self.slab.seize(host, page)),
            }
        }
        Ok(())
    }

    /// The rank's pages of a host block, for [`Self::copy_state_out`].
    fn seize_states(&self, host: usize) -> Seized {
        self.seize(&[(CARRIER, host)].into(), self.shard.own_pages())
    }

    /// Copies the states in a window slot to the block that it was last assigned, and waits for that. The device need not have its KV.
    fn copy_state_out(&mut self, slot: usize, mut cells: Seized) -> Result<(), ModelError> {
        let (block, partner) = (self.block_tokens(), self.map.host_of(CARRIER).and_then(|host| self.state_slot(host)));
        if let Kernels::Gpu(gpu) = &mut self.kernels {
            // A span past the end of its block has all states and no entry.
            let spans = Spans::new(vec![Written { slot: CARRIER, first: block, count: block }], self.cells.device())?;
            gpu.wait()?;
            gpu.pair(CARRIER, slot)?;
            gpu.spill_step((on_device(&spans.numbers), 1), true, cells.into_values().collect())?;
            return Ok(partner.map_or(Ok(()), |partner| gpu.pair(CARRIER, partner))?);
        }
        let (bytes, runs) = (self.slot(self.map.capacity() + slot)?, self.layers.iter().flat_map(|layer| layer.runs(&self.shard)));
        for (page, cache, run) in runs.filter(|(.., run)| run.entries.is_none()) {
            let cell = cells.get_mut(&(CARRIER, page)).expect("the block's cells are seized");
            reference::spill(&bytes, (cache.offset, run), &(0..block), cell)?;
        }
        Ok(())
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
