//! Rank 0's record of the recurrent states that are only on the ranks' devices (`cuda::pool::states`), and when they are due on the host.
//!
//! Only rank 0 can lock host pages, so no rank writes a state back by itself, and none evicts one. Rank 0 has states written back before
//! a pass that would not fit beside them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use millrace_types::device::DeviceMemory;

use crate::backend::Row;
use crate::backend::recurrent::{segments, written_states};

/// After so many passes without its sequence, which has probably ended, a state makes room for cached KV.
const IDLE_PASSES_MAX: u64 = 64;

pub(super) struct DeferredStates {
    /// Of the devices that have states.
    memories: Vec<DeviceMemory>,
    block_tokens: usize,
    /// By host slot.
    states: BTreeMap<usize, State>,
    /// Passes so far.
    passes: u64,
    /// The last pass that named each host block.
    last_pass: Vec<u64>,
}

#[derive(Clone, Copy)]
struct State {
    /// The host block's write count. Once that changes, the block belongs to another sequence.
    version: u64,
    /// The pass that last wrote it.
    pass: u64,
}

/// A block whose states must leave the devices: to the host if its write count is still `version`, and otherwise to nowhere.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Due {
    pub(super) slot: usize,
    pub(super) version: u64,
}

impl DeferredStates {
    pub(super) fn new(host_blocks: usize, memories: &[DeviceMemory], block_tokens: usize) -> Self {
        let memories = memories.iter().filter(|memory| memory.has_states).copied().collect();
        Self { memories, block_tokens, states: BTreeMap::new(), passes: 0, last_pass: vec![0; host_blocks] }
    }

    /// Begins a pass. Returns and forgets the oldest states that do not fit beside it, the idle ones, and those that a row reads which
    /// does not defer its own, since its step may be undone from the host's copy.
    pub(super) fn begin(&mut self, rows: &[Row]) -> Vec<Due> {
        self.passes += 1;
        let (block_tokens, blocks) = (self.block_tokens, self.count_blocks(rows));
        let own: BTreeSet<usize> =
            segments(rows, block_tokens).iter().flat_map(|own| own.from.into_iter().chain([own.slot])).collect();
        let room = self.states_beside(blocks).saturating_sub(own.len());
        let mut others: Vec<_> = self.states.iter().filter(|(slot, _)| !own.contains(slot)).collect();
        others.sort_by_key(|(_, state)| Reverse(state.pass));
        let kept = others.iter().take(room).take_while(|(_, state)| state.pass + IDLE_PASSES_MAX > self.passes).count();
        let reading = rows.iter().filter(|row| !row.defers_state && !(row.start as usize).is_multiple_of(block_tokens));
        let reading = reading.map(|row| row.table[row.start as usize / block_tokens].0 as usize);
        let due: Vec<usize> = others[kept..].iter().map(|(slot, _)| **slot).chain(reading).collect();
        due.into_iter().filter_map(|slot| Some(Due { slot, version: self.states.remove(&slot)?.version })).collect()
    }

    /// Notes which states the pass leaves on the devices. `versions` has the write count at which the ranks know each block.
    pub(super) fn note(&mut self, rows: &[Row], versions: &[u64]) {
        for (slot, is_kept) in written_states(rows, self.block_tokens) {
            match is_kept {
                true => self.states.insert(slot, State { version: versions[slot], pass: self.passes }),
                false => self.states.remove(&slot),
            };
        }
    }

    pub(super) fn has(&self, slot: usize) -> bool {
        self.states.contains_key(&slot)
    }

    /// The distinct blocks of this pass.
    fn count_blocks(&mut self, rows: &[Row]) -> usize {
        let (block_tokens, pass) = (self.block_tokens, self.passes);
        let all = rows.iter().flat_map(|row| &row.table[..(row.end() as usize).div_ceil(block_tokens)]);
        all.filter(|slot| std::mem::replace(&mut self.last_pass[slot.0 as usize], pass) != pass).count()
    }

    /// The states that every device holds beside the KV of so many blocks. None has slots for more states than for whole blocks.
    fn states_beside(&self, blocks: usize) -> usize {
        let of = |&DeviceMemory { total_bytes, block_bytes, window_bytes, .. }: &DeviceMemory| {
            (total_bytes.saturating_sub(blocks * block_bytes) / window_bytes).min(total_bytes / (block_bytes + window_bytes))
        };
        self.memories.iter().map(of).min().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use millrace_types::ids::Slot;

    use super::*;

    /// Room for four whole blocks, whose states take three times as much as their KV.
    fn deferred() -> DeferredStates {
        let memory = DeviceMemory { total_bytes: 16, block_bytes: 1, window_bytes: 3, has_states: true };
        DeferredStates::new(16, &[memory], 4)
    }

    /// One token in the last block of each table. Returns the slots that are due.
    fn pass(deferred: &mut DeferredStates, tables: &[&[u32]]) -> Vec<usize> {
        let tables: Vec<Vec<Slot>> = tables.iter().map(|table| table.iter().copied().map(Slot).collect()).collect();
        let rows: Vec<Row> =
            tables.iter().map(|table| Row { defers_state: true, ..Row::of(&[1], 4 * table.len() as u32 - 3, table) }).collect();
        let due = deferred.begin(&rows);
        deferred.note(&rows, &[0; 16]);
        due.iter().map(|due| due.slot).collect()
    }

    #[test]
    fn batches_that_take_turns_keep_their_states_until_they_outgrow_the_device() {
        let mut deferred = deferred();
        assert!((0..100).all(|turn| pass(&mut deferred, [&[&[0][..], &[1]], &[&[2], &[3]]][turn % 2]).is_empty()));
        assert_eq!(pass(&mut deferred, &[&[1], &[4]]), [0]);
        // The KV of seven blocks leaves room for three states.
        assert_eq!(pass(&mut deferred, &[&[5, 6, 7, 8, 9, 10, 11]]), [2, 3]);
        assert_eq!([0, 1, 2, 11].map(|slot| deferred.has(slot)), [false, true, false, true]);
    }

    #[test]
    fn the_state_of_a_sequence_that_has_ended_does_not_stay() {
        let mut deferred = deferred();
        pass(&mut deferred, &[&[0]]);
        assert!((1..IDLE_PASSES_MAX).all(|_| pass(&mut deferred, &[&[1]]).is_empty()));
        assert_eq!(pass(&mut deferred, &[&[1]]), [0]);
    }
}
