//! Which session a shared prefix counts for, so that the working set has it once.
//!
//! Prompts are compared at four lengths in each doubling, so at most a fifth of a shared prefix is counted again.

use std::collections::BTreeMap;

use millrace_types::ids::BlockHash;

/// The list is not pruned while it has fewer entries.
const PRUNED_MIN: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct Sharing {
    /// The last block of a prefix, and the session that it counts for.
    owners: BTreeMap<BlockHash, u64>,
    /// The entries that the last pruning left.
    pruned: usize,
}

impl Sharing {
    /// The leading blocks of a session's prompt that count for other active sessions. The rest counts for this one from now on.
    pub fn shared_blocks(&mut self, session: u64, hashes: &[BlockHash], is_active: impl Fn(u64) -> bool) -> u32 {
        if self.owners.len() > PRUNED_MIN.max(2 * self.pruned) {
            self.owners.retain(|_, owner| is_active(*owner));
            self.pruned = self.owners.len();
        }
        let mut shared_blocks = 0;
        let mut length = 1;
        while length <= hashes.len() {
            let owner = self.owners.entry(hashes[length - 1]).or_insert(session);
            if *owner != session && is_active(*owner) {
                shared_blocks = length;
            } else {
                *owner = session;
            }
            length += 1 << length.ilog2().saturating_sub(2);
        }
        shared_blocks as u32
    }
}
