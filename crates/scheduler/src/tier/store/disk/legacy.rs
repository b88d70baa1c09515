//! Runs that no node writes any more, but that a disk may have: those with window pages inside their records, and unpacked ones of a
//! model whose records are packed. The driver reads them like any other, and only the size of their records tells them apart.

use millrace_types::ids::{BlockHash, Time};
use millrace_types::message::LossReason;

use super::Disk;
use crate::tier::run::Location;
use crate::tier::store::base::Base;

/// Whether a record has all pages of its block, so that it needs no window record.
pub(super) fn is_whole(base: &Base, location: &Location) -> bool {
    Some(location.record_bytes) != base.sizes.bare_bytes
}

impl Disk {
    /// Whether a block's record is in such a run, where no write can repair it.
    pub(super) fn is_legacy(&self, base: &Base, hash: &BlockHash) -> bool {
        self.index.locate(hash).is_some_and(|(location, _)| location.record_bytes != base.sizes.bare())
    }

    /// Deletes such a record with all that continue it, and queues its block to begin a new run.
    pub(super) fn replace_legacy(&mut self, base: &mut Base, now: Time, hash: BlockHash) {
        self.remove_subtree(base, now, &hash, LossReason::Damaged);
        base.pending.push_front(hash);
    }
}
