//! Copies of the recurrent states that a step advances in place, so that a cancelled step can be computed again.
//!
//! A row that starts at a block boundary reads the state of the block before and leaves it as it is. Only a row that starts inside a
//! block overwrites its own input.

use std::collections::BTreeMap;

use millrace_kernels::KvSlab;

use crate::backend::Row;

/// Pages as they were before the step, by physical block and page.
#[derive(Default)]
pub(crate) struct StateBackup(BTreeMap<(usize, usize), Vec<u8>>);

impl StateBackup {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Call before a recurrent layer computes `rows`. A device writes through, so the host's page is current on both backends.
    pub(super) fn save(&mut self, rows: &[Row], index: usize, slab: &KvSlab, block_tokens: usize) {
        for row in rows.iter().filter(|row| !(row.start as usize).is_multiple_of(block_tokens)) {
            let slot = row.table[row.start as usize / block_tokens].0 as usize;
            self.0.entry((slot, index)).or_insert_with(|| slab.read(slot, index).to_vec());
        }
    }

    /// These count as external writes, so a device uploads the blocks again.
    pub(super) fn restore(self, slab: &KvSlab) {
        for ((slot, index), page) in self.0 {
            slab.write(slot, index).copy_from_slice(&page);
        }
    }
}
