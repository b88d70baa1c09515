//! Prepares the next decode step while the device computes this one.
//!
//! Holding a step's blocks in the slot map and translating its tables takes time in proportion to all contexts. The next step nearly always
//! has the same sequences, so that is done ahead, and the step itself only checks it and adds the blocks that are new.

use millrace_types::ids::Slot;

use super::Pool;
use crate::backend::{Row, Sample};

pub(super) enum Prepared {
    /// The tables of each expected row, with the host's slots and with the device's. The slot map's current step holds their blocks.
    Tables(Vec<[Vec<Slot>; 2]>),
    /// The current step has taken them.
    Taken,
}

impl Pool {
    /// Begins the next step with the blocks of `rows`, which have arrived. No block moves.
    pub(in crate::cuda) fn prepare_next(&mut self, rows: &[Row]) {
        let own = |row: &Row| row.table[..self.layout.blocks(row.end() as usize)].to_vec();
        let tables: Vec<[Vec<Slot>; 2]> =
            rows.iter().map(|row| [own(row), self.row_on_device(row, Vec::new()).table.into_owned()]).collect();
        self.map.begin_step();
        self.map.hold(tables.iter().flat_map(|[host, _]| host).map(|slot| slot.0 as usize));
        self.prepared = Some(Prepared::Tables(tables));
    }

    /// The rows that follow the one-token `rows` of [`Self::prepare_next`], with the device's slots. Their tokens mean nothing, and
    /// their tables lack a block that they begin.
    pub(in crate::cuda) fn expected<'a>(&'a self, rows: &[Row<'a>]) -> Vec<Row<'a>> {
        let Some(Prepared::Tables(tables)) = &self.prepared else { return Vec::new() };
        let later = |sample| match sample {
            Sample::Token { sampling, position, edits } => Sample::Token { sampling, position: position + 1, edits },
            Sample::Logits => Sample::Logits,
        };
        let next = |(row, [_, table]): (&Row<'a>, &'a [Vec<Slot>; 2])| Row {
            start: row.end(),
            table: table.into(),
            sample: row.sample.map(later),
            ..*row
        };
        rows.iter().zip(tables).map(next).collect()
    }

    /// Whether each table of the current step begins with the one that was prepared for its row.
    pub(in crate::cuda) fn continues_prepared(&self) -> bool {
        matches!(self.prepared, Some(Prepared::Taken))
    }

    /// Begins a step. Returns for each row the device's slots of its first blocks, which the step holds already: none, unless every
    /// prepared table is the start of its row's and no block of it has been written since.
    pub(super) fn take_prepared(&mut self, rows: &[Row]) -> Vec<Vec<Slot>> {
        let is_current = |slot: &Slot| self.map.has(slot.0 as usize, self.slab.writes(slot.0 as usize));
        let continues = |row: &Row, host: &[Slot]| {
            row.table[..self.layout.blocks(row.end() as usize)].starts_with(host) && host.iter().all(is_current)
        };
        let fits = |tables: &[[Vec<Slot>; 2]]| {
            tables.len() == rows.len() && rows.iter().zip(tables).all(|(row, [host, _])| continues(row, host))
        };
        if let Some(Prepared::Tables(tables)) = self.prepared.take()
            && fits(&tables)
        {
            self.prepared = Some(Prepared::Taken);
            return tables.into_iter().map(|[_, device]| device).collect();
        }
        self.map.begin_step();
        vec![Vec::new(); rows.len()]
    }
}
