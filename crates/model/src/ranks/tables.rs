//! The block tables that ranks already have, so that a pass brings only the entries that are new.
//!
//! Sender and receiver each keep a [`KnownTables`]. Both see the same passes in the same order, so both keep and drop the same tables.

use std::collections::HashMap;

use millrace_types::ids::{AttemptId, Slot};
use rkyv::{Archive, Deserialize, Serialize};

use crate::backend::begins_with;

/// A table is dropped after so many passes without its sequence. Batches that take turns in a pipeline come back sooner.
const IDLE_PASSES_MAX: u64 = 64;

/// A sequence's block table, or its end.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub(super) struct Table {
    pub(super) attempt: AttemptId,
    /// So many entries are left out. They are the first of the sequence's last table.
    known: u32,
    pub(super) slots: Vec<Slot>,
}

impl Table {
    pub(super) const fn whole(attempt: AttemptId, slots: Vec<Slot>) -> Self {
        Self { attempt, known: 0, slots }
    }
}

#[derive(Default)]
pub(super) struct KnownTables {
    tables: HashMap<AttemptId, Known>,
    passes: u64,
}

#[derive(Default)]
struct Known {
    slots: Vec<Slot>,
    /// The last pass that had it.
    pass: u64,
}

impl KnownTables {
    /// Leaves out of a pass's whole tables what the receiver has.
    pub(super) fn shorten<'a>(&mut self, tables: impl Iterator<Item = &'a mut Table>) {
        self.begin_pass();
        for table in tables {
            let last = self.last_of(table.attempt);
            let known = if begins_with(&table.slots, last) {
                last.len()
            } else {
                last.iter().zip(&table.slots).take_while(|(old, new)| old == new).count()
            };
            let new = table.slots[known..].to_vec();
            *last = std::mem::replace(&mut table.slots, new);
            table.known = known as u32;
        }
    }

    /// The reverse of [`Self::shorten`].
    pub(super) fn complete<'a>(&mut self, tables: impl Iterator<Item = &'a mut Table>) -> Result<(), String> {
        self.begin_pass();
        for table in tables {
            let last = self.last_of(table.attempt);
            let known = std::mem::take(&mut table.known) as usize;
            if known > last.len() {
                return Err(format!("the leader left out {known} entries of a block table, of which {} are known", last.len()));
            }
            last.truncate(known);
            last.append(&mut table.slots);
            table.slots.clone_from(last);
        }
        Ok(())
    }

    fn begin_pass(&mut self) {
        self.passes += 1;
        self.tables.retain(|_, known| known.pass + IDLE_PASSES_MAX >= self.passes);
    }

    fn last_of(&mut self, attempt: AttemptId) -> &mut Vec<Slot> {
        let known = self.tables.entry(attempt).or_default();
        known.pass = self.passes;
        &mut known.slots
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_entries_travel_and_the_receiver_gets_whole_tables() {
        let (mut sender, mut receiver) = (KnownTables::default(), KnownTables::default());
        let mut send = |tables: &[(u16, &[u32])]| {
            let table = |(attempt, slots): &(u16, &[u32])| {
                Table::whole(AttemptId { attempt: *attempt, ..AttemptId::default() }, slots.iter().copied().map(Slot).collect())
            };
            let whole: Vec<Table> = tables.iter().map(table).collect();
            let mut sent = whole.clone();
            sender.shorten(sent.iter_mut());
            let entries: Vec<usize> = sent.iter().map(|table| table.slots.len()).collect();
            receiver.complete(sent.iter_mut()).unwrap();
            assert_eq!(sent, whole);
            entries
        };
        assert_eq!(send(&[(0, &[5, 6, 7]), (1, &[5, 8])]), [3, 2]);
        // A new block, and a draft row that begins another.
        assert_eq!(send(&[(0, &[5, 6, 7, 9]), (1, &[5, 8]), (1, &[5, 8, 3])]), [1, 0, 1]);
        // A preemption, and a rejected draft.
        assert_eq!(send(&[(0, &[5, 2, 7, 9]), (1, &[5, 8])]), [3, 0]);
        for _ in 0..IDLE_PASSES_MAX {
            assert_eq!(send(&[(1, &[5, 8])]), [0]);
        }
        assert_eq!(send(&[(0, &[5, 2, 7, 9])]), [4]);
        let mut unknown = Table { known: 1, ..Table::whole(AttemptId::default(), Vec::new()) };
        assert!(KnownTables::default().complete(std::iter::once(&mut unknown)).is_err());
    }
}
