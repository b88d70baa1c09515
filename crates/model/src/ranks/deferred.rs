//! Rank 0's record of the recurrent states that are only on the ranks' devices (`cuda::pool::states`), and when they are due on the host.
//!
//! Only rank 0 can lock host pages, so no rank writes a state back by itself: rank 0 orders that before any device could evict the block.
//! Devices evict the least recently used, so a block is safe until its pass and the later ones have named more blocks than a device holds.

use std::collections::BTreeMap;

use millrace_core::ids::Slot;

use super::pages::Span;
use crate::backend::Row;

pub(super) struct DeferredStates {
    device_blocks: usize,
    block_tokens: usize,
    /// By host slot.
    states: BTreeMap<usize, State>,
    /// Passes so far.
    passes: u64,
    /// The last pass that named each host block.
    last_pass: Vec<u64>,
    /// For each pass whose blocks the devices still have, how many of those no later pass has named.
    resident: BTreeMap<u64, usize>,
    /// The sum of those.
    resident_blocks: usize,
    /// The last pass whose blocks a device may have evicted.
    horizon: u64,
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
    pub(super) fn new([host_blocks, device_blocks]: [usize; 2], block_tokens: usize) -> Self {
        let (states, resident) = (BTreeMap::new(), BTreeMap::new());
        Self {
            device_blocks,
            block_tokens,
            states,
            passes: 0,
            last_pass: vec![0; host_blocks],
            resident,
            resident_blocks: 0,
            horizon: 0,
        }
    }

    /// Begins a pass that names `blocks` and writes `spans`. Returns and forgets the states that it may evict, and those that a row reads
    /// which does not defer its own, since its step may be undone from the host's copy.
    pub(super) fn begin(&mut self, rows: &[Row], blocks: impl Iterator<Item = Slot>, spans: &[Span]) -> Vec<Due> {
        self.passes += 1;
        blocks.for_each(|slot| self.touch(slot.0 as usize));
        while self.resident_blocks > self.device_blocks {
            let (pass, blocks) = self.resident.pop_first().expect("the sum is of its entries");
            (self.horizon, self.resident_blocks) = (pass, self.resident_blocks - blocks);
        }
        let is_written = |slot: &usize| spans.binary_search_by_key(slot, |span| span.slot).is_ok();
        let evicted =
            self.states.iter().filter(|(slot, state)| state.pass <= self.horizon && !is_written(slot)).map(|(slot, _)| *slot);
        let reading = rows.iter().filter(|row| !row.defers_state && !(row.start as usize).is_multiple_of(self.block_tokens));
        let due: Vec<usize> =
            evicted.chain(reading.map(|row| row.table[row.start as usize / self.block_tokens].0 as usize)).collect();
        due.into_iter().filter_map(|slot| Some(Due { slot, version: self.states.remove(&slot)?.version })).collect()
    }

    /// Notes which states the pass leaves on the devices. `versions` has the write count at which the ranks know each block.
    pub(super) fn note(&mut self, spans: &[Span], versions: &[u64]) {
        for &Span { slot, has_states, .. } in spans {
            match has_states {
                true => self.states.remove(&slot),
                false => self.states.insert(slot, State { version: versions[slot], pass: self.passes }),
            };
        }
    }

    pub(super) fn has(&self, slot: usize) -> bool {
        self.states.contains_key(&slot)
    }

    fn touch(&mut self, slot: usize) {
        let before = std::mem::replace(&mut self.last_pass[slot], self.passes);
        match self.resident.get_mut(&before) {
            Some(1) => drop(self.resident.remove(&before)),
            Some(blocks) => *blocks -= 1,
            None => self.resident_blocks += 1,
        }
        *self.resident.entry(self.passes).or_default() += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::super::pages;
    use super::*;

    /// One token in the first block of each sequence, which has the slot of its number. Returns the slots that are due.
    fn pass(deferred: &mut DeferredStates, sequences: &[u32]) -> Vec<usize> {
        let tables: Vec<[Slot; 1]> = sequences.iter().map(|slot| [Slot(*slot)]).collect();
        let rows: Vec<Row> = tables.iter().map(|table| Row { defers_state: true, ..Row::of(&[1], 1, table) }).collect();
        let spans = pages::spans(&rows, 4);
        let due = deferred.begin(&rows, tables.iter().flatten().copied(), &spans);
        deferred.note(&spans, &[0; 8]);
        due.iter().map(|due| due.slot).collect()
    }

    #[test]
    fn batches_that_take_turns_keep_their_states_until_they_outgrow_the_device() {
        let mut deferred = DeferredStates::new([8, 4], 4);
        assert!((0..100).all(|turn| pass(&mut deferred, [&[0, 1], &[2, 3]][turn % 2]).is_empty()));
        assert_eq!(deferred.resident.len(), 2);
        assert_eq!(pass(&mut deferred, &[1, 4]), [0]);
        assert_eq!(pass(&mut deferred, &[5]), [2, 3]);
        assert_eq!([0, 1, 2, 5].map(|slot| deferred.has(slot)), [false, true, false, true]);
    }
}
