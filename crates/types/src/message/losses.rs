//! What nodes report about KV that they could not use: loads that ended early, blocks that left their cache, and damaged files.

use alloc::string::String;
use alloc::vec::Vec;

use rkyv::{Archive, Deserialize, Serialize};

use super::numbered::numbered;

numbered! {
    /// Why a load ended before the blocks that a source was expected to have.
    LoadEnd {
        /// At the measured read rate, computing the blocks is faster than reading them.
        SlowStorage = 1, "slow_storage";
        /// The tier went down, or its reads failed.
        StorageDown = 2, "storage_down";
        /// A record or its file is corrupt, cut, missing or unreadable.
        Damaged = 3, "damaged";
        /// An operator evicted the blocks, or deleted their tenant.
        Deleted = 4, "deleted";
        /// The source had evicted the blocks to make room.
        Evicted = 5, "evicted";
        /// The other node had no capacity to send the blocks.
        HolderBusy = 6, "holder_busy";
        /// The other node could not be reached.
        HolderLost = 7, "holder_lost";
        /// The source was silent for as long as computing the blocks takes, or a fetch took several times as long.
        Stalled = 8, "stalled";
        /// The KV streams failed, or their pages failed verification.
        TransferFailed = 9, "transfer_failed";
        /// The pool had no free capacity for the sliding windows or the state at the end of the prefix.
        NoCapacity = 10, "no_capacity";
        /// The other node sent fewer blocks, and its release does not say why.
        Unexplained = 11, "unexplained";
        /// At the measured rate of the link from the other node, computing the blocks is faster than fetching them.
        SlowLink = 12, "slow_link";
    }
}

numbered! {
    /// Where a load gets blocks.
    LoadSource {
        /// The node's own disk.
        Disk = 1, "disk";
        /// Shared storage.
        Shared = 2, "shared";
        /// Another node.
        Peer = 3, "peer";
    }
}

/// Blocks that a source was expected to deliver, and that had to be computed.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShortLoad {
    end: u8,
    source: u8,
    /// The position of the first such block in its sequence.
    pub first_block: u32,
    /// How many blocks there are.
    pub blocks: u32,
    /// Whether the source has blocks after these, so that the load can go on when they have been computed.
    pub is_gap: bool,
    /// For [`LoadEnd::SlowStorage`] and [`LoadEnd::SlowLink`], the measured rate.
    pub read_bytes_per_s: u64,
}

impl ShortLoad {
    /// `source` did not deliver the blocks at these positions.
    #[must_use]
    pub const fn new(end: LoadEnd, source: LoadSource, blocks: core::ops::Range<u32>) -> Self {
        let count = blocks.end.saturating_sub(blocks.start);
        Self { end: end as u8, source: source as u8, first_block: blocks.start, blocks: count, is_gap: false, read_bytes_per_s: 0 }
    }

    /// Why the blocks were not delivered.
    #[must_use]
    pub const fn end(&self) -> LoadEnd {
        LoadEnd::from_number(self.end)
    }

    /// The source that did not deliver them.
    #[must_use]
    pub const fn source(&self) -> LoadSource {
        LoadSource::from_number(self.source)
    }
}

numbered! {
    /// Why a block is no longer in a node's pool or on its disk.
    LossReason {
        /// It made room for other blocks.
        Evicted = 1, "evicted";
        /// An operator evicted it, or deleted its tenant.
        Deleted = 2, "deleted";
        /// It left the pool before storage that had room for it had written it.
        Unwritten = 3, "unwritten";
        /// It, or a block before it, failed verification.
        Damaged = 4, "damaged";
        /// It left the pool while storage was down.
        StorageDown = 5, "storage_down";
        /// It left the pool, and shared storage should have it.
        OnSharedStorage = 6, "on_shared_storage";
    }
}

/// Blocks that have left a node's cache for one reason.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct LostBlocks {
    reason: u8,
    /// Whether their last copy was on the disk. Otherwise it was in the pool.
    pub was_on_disk: bool,
    /// The first eight bytes of each block's hash, as a little-endian number.
    pub short_hashes: Vec<u64>,
}

impl LostBlocks {
    /// A group without blocks.
    #[must_use]
    pub const fn new(reason: LossReason, was_on_disk: bool) -> Self {
        Self { reason: reason as u8, was_on_disk, short_hashes: Vec::new() }
    }

    /// Adds a block.
    pub fn push(&mut self, hash: &crate::ids::BlockHash) {
        self.short_hashes.push(u128::from_le_bytes(hash.0) as u64);
    }

    /// Why the blocks have left.
    #[must_use]
    pub const fn reason(&self) -> LossReason {
        LossReason::from_number(self.reason)
    }
}

/// What a node has lost since its last report.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct LossReport {
    /// Oldest first.
    pub groups: Vec<LostBlocks>,
    /// Whether its storage has every block of its pool, so that a crash now would lose none.
    pub is_all_written: bool,
}

numbered! {
    /// What is wrong with a file or a drive.
    FaultKind {
        /// A record failed verification.
        Corrupt = 1, "corrupt";
        /// The file is shorter than it was written.
        Cut = 2, "cut";
        /// The file is gone.
        Missing = 3, "missing";
        /// Reading the file fails, although its drive works.
        Unreadable = 4, "unreadable";
        /// A whole drive of the disk tier cannot be used.
        LostDrive = 5, "lost_drive";
        /// The file system is full before the tier is. The fault has no path, and its blocks are those that the tier cannot hold.
        Full = 6, "full";
    }
}

/// A file or a drive of a storage tier that has lost KV records.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct StorageFault {
    kind: u8,
    /// Whether it is on shared storage. Otherwise it is on the node's disk.
    pub is_shared: bool,
    /// The file, or the drive's directory, on the node.
    pub path: String,
    /// The system's error, if there was one.
    pub error: String,
    /// The blocks that are known to be lost.
    pub blocks: u64,
    /// The time since the node noticed it.
    pub age_s: u32,
}

impl StorageFault {
    /// A fault of the file or drive at `path`.
    #[must_use]
    pub const fn new(kind: FaultKind, path: String, error: String) -> Self {
        Self { kind: kind as u8, is_shared: false, path, error, blocks: 0, age_s: 0 }
    }

    /// What is wrong.
    #[must_use]
    pub const fn kind(&self) -> FaultKind {
        FaultKind::from_number(self.kind)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_of_a_later_release_reads_as_other() {
        for end in LoadEnd::ALL {
            assert_eq!(ShortLoad::new(*end, LoadSource::Peer, 3..5).end(), *end);
        }
        let later = ShortLoad { end: 200, ..ShortLoad::new(LoadEnd::Damaged, LoadSource::Disk, 3..5) };
        assert_eq!(later.end(), LoadEnd::Other);
    }
}
