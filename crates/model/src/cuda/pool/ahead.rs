//! Prepares the next decode step while the device computes this one.
//!
//! Holding a step's blocks in the slot map and translating its tables takes time in proportion to all contexts. The next step nearly always
//! has the same sequences, so that is done once and ahead. Each step only checks it and adds the blocks that are new.

use millrace_types::device::Prefetch;
use millrace_types::ids::Slot;

use super::Pool;
use crate::backend::{Row, Sample, begins_with};

/// A row's table, with the host's slots and with the device's.
type Tables = [Vec<Slot>; 2];

pub(super) enum Prepared {
    /// Those of each expected row. The slot map's current step holds their blocks.
    Tables(Vec<Tables>),
    /// The current step has taken them. They are kept for the next step, unless this one also holds the blocks of prefetches.
    Taken(Option<Vec<Tables>>),
}

impl Pool {
    /// Begins the next step with the blocks of `rows`, which have arrived. No block moves.
    pub(in crate::cuda) fn prepare_next(&mut self, rows: &[Row]) {
        let tables = match self.prepared.take() {
            Some(Prepared::Taken(Some(tables))) => self.hold_new_blocks(rows, tables),
            _ => self.hold_all_blocks(rows),
        };
        self.prepared = Some(Prepared::Tables(tables));
    }

    /// O(contexts).
    fn hold_all_blocks(&mut self, rows: &[Row]) -> Vec<Tables> {
        let own = |row: &Row| row.table[..self.layout.blocks(row.end() as usize)].to_vec();
        let tables: Vec<Tables> =
            rows.iter().map(|row| [own(row), self.row_on_device(row, Vec::new()).table.into_owned()]).collect();
        self.map.begin_step();
        self.map.hold(tables.iter().flat_map(|[host, _]| host).map(|slot| slot.0 as usize));
        tables
    }

    /// Extends the `tables` that this step has taken. O(rows).
    fn hold_new_blocks(&mut self, rows: &[Row], mut tables: Vec<Tables>) -> Vec<Tables> {
        for (row, [host, device]) in rows.iter().zip(&mut tables) {
            for block in host.len()..self.layout.blocks(row.end() as usize) {
                self.map.append(row.table[block].0 as usize, row.table[block - 1].0 as usize);
                host.push(row.table[block]);
            }
            *device = self.row_on_device(row, std::mem::take(device)).table.into_owned();
        }
        self.map.repeat_step();
        tables
    }

    /// The rows that follow the one-token `rows` of [`Self::prepare_next`], with the device's slots. Their tokens mean nothing, and
    /// their tables lack a block that they begin.
    pub(in crate::cuda) fn expected<'a>(&'a self, rows: &[Row<'a>]) -> Vec<Row<'a>> {
        let Some(Prepared::Tables(tables)) = &self.prepared else { return Vec::new() };
        let later = |sample| match sample {
            Sample::Token { sampling, position, edits } => Sample::Token { sampling, position: position + 1, edits },
            Sample::Logits | Sample::EachToken => sample,
        };
        let next = |(row, [_, table]): (&Row<'a>, &'a Tables)| Row {
            start: row.end(),
            table: table.into(),
            sample: row.sample.map(later),
            ..*row
        };
        rows.iter().zip(tables).map(next).collect()
    }

    /// Whether each table of the current step begins with the one that was prepared for its row.
    pub(in crate::cuda) fn continues_prepared(&self) -> bool {
        matches!(self.prepared, Some(Prepared::Taken(_)))
    }

    /// Begins a step. Returns for each row the device's slots of its first blocks, which the step holds already: none, unless every
    /// prepared table is the start of its row's and no block of it has been written since.
    pub(super) fn take_prepared(&mut self, rows: &[Row], prefetches: &[Prefetch]) -> Vec<Vec<Slot>> {
        let is_current = |slot: &Slot| self.map.has(slot.0 as usize, self.slab.writes(slot.0 as usize));
        let continues = |row: &Row, host: &[Slot]| {
            begins_with(&row.table[..self.layout.blocks(row.end() as usize)], host) && host.iter().all(is_current)
        };
        let fits =
            |tables: &[Tables]| tables.len() == rows.len() && rows.iter().zip(tables).all(|(row, [host, _])| continues(row, host));
        if let Some(Prepared::Tables(tables)) = self.prepared.take()
            && fits(&tables)
        {
            let known = tables.iter().map(|[_, device]| device.clone()).collect();
            self.prepared = Some(Prepared::Taken(prefetches.is_empty().then_some(tables)));
            return known;
        }
        self.map.begin_step();
        vec![Vec::new(); rows.len()]
    }
}
