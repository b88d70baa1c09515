//! All that these worlds need of the simulated storage: its sizes and rates, the blocks in its files, and ways to disturb it.

use std::collections::HashSet;

use millrace_core::ids::{BlockHash, Time};
use millrace_core::tier::Limits;

use super::Histories;
use super::shape::Shape;
use crate::event::Host;
use crate::plan::Plan;
use crate::random::Random;
use crate::storage::Storage;
use crate::tiers::HOSTS;

/// A place that has files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Volume {
    Disk(Host),
    Shared,
}

impl Volume {
    pub const ALL: [Self; HOSTS.len() + 1] = [Self::Disk(0), Self::Disk(1), Self::Disk(2), Self::Shared];

    pub const fn index(self) -> usize {
        match self {
            Self::Disk(host) => host,
            Self::Shared => HOSTS.len(),
        }
    }

    const fn host(self) -> Option<Host> {
        match self {
            Self::Disk(host) => Some(host),
            Self::Shared => None,
        }
    }
}

/// The blocks that had a record on each volume at one moment.
pub(super) struct Stored([HashSet<BlockHash>; Volume::ALL.len()]);

impl Stored {
    pub fn on(&self, volume: Volume) -> &HashSet<BlockHash> {
        &self.0[volume.index()]
    }
}

/// Empty storage of the shape's sizes and rates, with runs as nodes ship them.
pub(super) fn storage(shape: &Shape, plan: &Plan, random: &mut Random) -> Storage {
    let mut storage = Storage::draw(plan, 0..HOSTS.len(), random);
    storage.fix_rates(shape.read_block_us, shape.write_block_us);
    let config = &mut storage.config;
    let record_bytes = config.record_bytes;
    config.disk = shape.disk_blocks.map(|blocks| Limits::new(blocks * record_bytes, None));
    config.shared = shape.shared_blocks.map(|blocks| Limits::new(blocks * record_bytes, None));
    config.use_runs(record_bytes, 0);
    config.use_shared_runs(record_bytes);
    config.write_delay_us = shape.write_delay_us;
    config.slice_bytes_min = 0;
    storage
}

impl Histories {
    /// Reads all files.
    pub(super) fn stored(&self) -> Stored {
        Stored(Volume::ALL.map(|volume| self.blocks_on(volume)))
    }

    /// A record that waits for its deletion does not count. Behind slow writes, that wait is long.
    fn blocks_on(&self, volume: Volume) -> HashSet<BlockHash> {
        let storage = &self.world.storage;
        let removed = volume.host().map(|host| storage.pending_removals(host)).unwrap_or_default();
        let kept = |blocks: Vec<BlockHash>| blocks.into_iter().take_while(|block| !removed.contains(block));
        storage.files(volume.host()).into_iter().flat_map(|(_, blocks)| kept(blocks)).collect()
    }

    /// Cuts or deletes the file that has `block`. Returns the blocks of that file.
    pub(super) fn damage_file(&mut self, volume: Volume, block: &BlockHash, is_cut: bool) -> Vec<BlockHash> {
        let mut files = self.world.storage.files(volume.host()).into_iter();
        let Some((file, blocks)) = files.find(|(_, blocks)| blocks.contains(block)) else { return Vec::new() };
        self.world.storage.damage(volume.host(), &file, is_cut);
        blocks
    }

    /// A host's disk, and its way to shared storage, answer nothing before `until`.
    pub(super) fn pause_storage(&mut self, host: Host, until: Time) {
        self.world.storage.pause(host, until);
    }
}
