//! Every copy that each block has had, and the event that ended it. All of it is read from pools and files, and none from what
//! nodes say.
//!
//! Places are read before each check and at intervals, so a copy's times may be late, but never later than a check.

use std::collections::{BTreeMap, HashMap};

use millrace_scheduler::pool::PoolStats;
use millrace_scheduler::tier::Key;
use millrace_types::ids::{BlockHash, Time};

use crate::event::Host;
use crate::tiers::{HOSTS, World};

/// The longest time between two readings of a pool that changes, and of a volume.
const POOL_INTERVAL_US: u64 = 50_000;
const VOLUME_INTERVAL_US: u64 = 500_000;

/// Where a copy of a block can be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// The pool of the node on this host.
    Pool(Host),
    /// Its disk.
    Disk(Host),
    /// Shared storage.
    Shared,
}

impl Place {
    pub(super) const VOLUMES: [Self; HOSTS.len() + 1] = [Self::Disk(0), Self::Disk(1), Self::Disk(2), Self::Shared];

    pub(super) const fn host(self) -> Option<Host> {
        match self {
            Self::Pool(host) | Self::Disk(host) => Some(host),
            Self::Shared => None,
        }
    }

    pub(super) const fn is_pool(self) -> bool {
        matches!(self, Self::Pool(_))
    }

    const fn index(self) -> usize {
        match self {
            Self::Pool(host) => host,
            Self::Disk(host) => HOSTS.len() + host,
            Self::Shared => 2 * HOSTS.len(),
        }
    }
}

/// How a copy has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Exit {
    /// Its node gave it up, although storage had room.
    Dropped,
    /// Its volume was over half full. For a pool: so was each volume of its node, or there is none.
    NoRoom,
    Killed,
    Damaged,
    Deleted,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct BlockCopy {
    pub place: Place,
    pub from: Time,
    /// `None` while it exists.
    pub until: Option<Time>,
    /// A copy that exists has one too if its file is damaged or its tenant was evicted. Nobody has to use it then.
    pub exit: Option<Exit>,
}

impl BlockCopy {
    pub fn existed_at(&self, time: Time) -> bool {
        self.from <= time && self.until.is_none_or(|until| until > time)
    }

    pub const fn is_usable(&self) -> bool {
        self.exit.is_none()
    }
}

#[derive(Debug, Default)]
pub(super) struct Block {
    pub tenant: usize,
    /// Oldest first.
    pub copies: Vec<BlockCopy>,
    /// When it last got a copy while it had none.
    pub born: Time,
    /// When the last attempt with it was placed that has been answered.
    pub used: Option<Time>,
    /// The last prompt with it that a gateway has explained.
    pub last_prompt: Option<Prompted>,
    pub was_computed: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Prompted {
    pub began: Time,
    pub first_token: Time,
}

impl Block {
    pub fn copies_in(&self, place: Place) -> impl Iterator<Item = &BlockCopy> {
        self.copies.iter().filter(move |copy| copy.place == place)
    }

    /// Since when a place has had the usable copy that it has now.
    pub fn usable_since(&self, place: Place) -> Option<Time> {
        self.copies_in(place).find(|copy| copy.is_usable()).map(|copy| copy.from)
    }

    pub fn was_in(&self, place: Place, time: Time) -> bool {
        self.copies_in(place).any(|copy| copy.existed_at(time))
    }

    /// Whether a place has had a copy at any time from `since` on.
    pub fn was_in_since(&self, place: Place, since: Time) -> bool {
        self.copies_in(place).any(|copy| copy.until.is_none_or(|until| until >= since))
    }

    /// Whether its file on a volume was damaged, and had not been written again by `time`.
    pub fn was_damaged(&self, place: Place, time: Time) -> bool {
        let is_repaired = |damaged: &BlockCopy| self.copies_in(place).any(|later| damaged.from < later.from && later.from < time);
        self.copies_in(place).any(|copy| copy.exit == Some(Exit::Damaged) && !is_repaired(copy))
    }

    fn current(&mut self, place: Place) -> Option<&mut BlockCopy> {
        self.copies.iter_mut().find(|copy| copy.place == place && copy.until.is_none())
    }
}

/// What was last read of a place.
#[derive(Default)]
struct Reading {
    at: Time,
    /// Something has happened there since.
    is_stale: bool,
    /// A pool's blocks by their slot.
    slots: Vec<Option<BlockHash>>,
    pool_stats: Option<PoolStats>,
    /// The blocks of a volume's files, by each file's name and length.
    files: BTreeMap<(Key, usize), Vec<BlockHash>>,
    /// For each of those blocks, how many files have it.
    blocks: HashMap<BlockHash, u32>,
    /// When a volume was last over half full.
    crowded: Option<Time>,
}

/// No result may depend on the order of its maps.
#[derive(Default)]
pub(super) struct Ledger {
    pub blocks: HashMap<BlockHash, Block>,
    readings: [Reading; 2 * HOSTS.len() + 1],
    /// The tenant that an operator is evicting.
    deleting: Option<usize>,
}

impl Ledger {
    /// Something has happened in a place. It is read if that is due.
    pub fn touch(&mut self, world: &World, place: Place) {
        let reading = &mut self.readings[place.index()];
        reading.is_stale = true;
        let is_due = match place {
            Place::Pool(host) => world.now.since(reading.at) >= POOL_INTERVAL_US && reading.pool_stats != pool_stats(world, host),
            _ => world.now.since(reading.at) >= VOLUME_INTERVAL_US,
        };
        if is_due {
            self.read(world, place);
        }
    }

    pub fn read_all(&mut self, world: &World) {
        for place in Place::VOLUMES.into_iter().chain((0..HOSTS.len()).map(Place::Pool)) {
            self.read(world, place);
        }
    }

    /// Brings the copies in a place up to date.
    pub fn read(&mut self, world: &World, place: Place) {
        if !std::mem::take(&mut self.readings[place.index()].is_stale) {
            return;
        }
        match place {
            Place::Pool(host) => self.read_pool(world, host, None),
            _ => self.read_volume(world, place),
        }
    }

    /// The node on a host was killed, and its pool is gone.
    pub fn lose_pool(&mut self, world: &World, host: Host) {
        self.read_pool(world, host, Some(Exit::Killed));
    }

    /// The file of these blocks is about to be damaged.
    pub fn damage(&mut self, place: Place, blocks: &[BlockHash]) {
        for block in blocks {
            if let Some(copy) = self.blocks.get_mut(block).and_then(|block| block.current(place)) {
                copy.exit = Some(Exit::Damaged);
            }
        }
        self.readings[place.index()].is_stale = true;
    }

    /// An operator evicts a tenant, until this is called with `None`.
    pub fn set_deleting(&mut self, tenant: Option<usize>) {
        self.deleting = tenant;
        for block in self.blocks.values_mut().filter(|block| Some(block.tenant) == tenant) {
            for copy in block.copies.iter_mut().filter(|copy| copy.until.is_none()) {
                copy.exit = Some(Exit::Deleted);
            }
        }
    }

    /// Whether a volume has been over half full at any time from `since` on.
    pub fn was_crowded(&self, place: Place, since: Time) -> bool {
        let reading = &self.readings[place.index()];
        reading.crowded >= Some(since.min(reading.at))
    }

    /// Whether a node has had storage with room all the time from `since` on.
    pub fn had_room(&self, world: &World, host: Host, since: Time) -> bool {
        [Place::Disk(host), Place::Shared]
            .iter()
            .any(|place| capacity_blocks(world, *place) > 0 && !self.was_crowded(*place, since))
    }

    /// The blocks of a tenant on a volume.
    pub fn count(&self, place: Place, tenant: usize) -> usize {
        self.readings[place.index()].blocks.keys().filter(|block| self.blocks[*block].tenant == tenant).count()
    }

    fn read_pool(&mut self, world: &World, host: Host, exit: Option<Exit>) {
        let place = Place::Pool(host);
        let has_room = self.had_room(world, host, world.now);
        let exit = exit.unwrap_or(if has_room { Exit::Dropped } else { Exit::NoRoom });
        let reading = &mut self.readings[place.index()];
        let before = std::mem::take(&mut reading.slots);
        let mut slots = vec![None; before.len()];
        for resident in world.hosts[host].node.iter().flat_map(|node| node.machine.batch().residents()) {
            let slot = resident.at.slot.0 as usize;
            slots.resize(slots.len().max(slot + 1), None);
            slots[slot] = Some(resident.name);
        }
        reading.at = world.now;
        reading.pool_stats = pool_stats(world, host);
        let mut added = Vec::new();
        for (slot, block) in slots.iter().enumerate() {
            let earlier = before.get(slot).copied().flatten();
            if earlier != *block {
                added.extend(*block);
                if let Some(earlier) = earlier {
                    self.end_copy(world.now, place, earlier, exit);
                }
            }
        }
        for block in added {
            self.add_copy(world.now, place, block);
        }
        self.readings[place.index()].slots = slots;
    }

    fn read_volume(&mut self, world: &World, place: Place) {
        let mut reading = std::mem::take(&mut self.readings[place.index()]);
        let files = files(world, place);
        let mut most_blocks = reading.blocks.len();

        // A file may have been replaced by another of its name.
        for block in files.iter().filter(|(file, blocks)| reading.files.get(file) != Some(blocks)).flat_map(|(_, blocks)| blocks) {
            let count = reading.blocks.entry(*block).or_default();
            *count += 1;
            if *count == 1 {
                self.add_copy(world.now, place, *block);
            }
        }
        let mut lost = Vec::new();
        for block in reading.files.iter().filter(|(file, blocks)| files.get(file) != Some(blocks)).flat_map(|(_, blocks)| blocks) {
            let count = reading.blocks.get_mut(block).expect("the blocks of each file are counted");
            *count -= 1;
            if *count == 0 {
                reading.blocks.remove(block);
                lost.push(*block);
            }
        }
        most_blocks = most_blocks.max(reading.blocks.len());
        let is_crowded = 2 * most_blocks as u64 > capacity_blocks(world, place);
        for block in lost {
            self.end_copy(world.now, place, block, if is_crowded { Exit::NoRoom } else { Exit::Dropped });
        }
        let crowded = if is_crowded { Some(world.now) } else { reading.crowded };
        self.readings[place.index()] = Reading { at: world.now, files, crowded, ..reading };
    }

    fn add_copy(&mut self, now: Time, place: Place, name: BlockHash) {
        let block = self.blocks.entry(name).or_default();
        if block.copies.iter().all(|copy| copy.until.is_some_and(|until| until < now)) {
            block.born = now;
        }
        let exit = (self.deleting == Some(block.tenant)).then_some(Exit::Deleted);
        block.copies.push(BlockCopy { place, from: now, until: None, exit });
    }

    fn end_copy(&mut self, now: Time, place: Place, name: BlockHash, exit: Exit) {
        let copy = self.blocks.get_mut(&name).and_then(|block| block.current(place)).expect("the last reading has added it");
        copy.until = Some(now);
        copy.exit.get_or_insert(exit);
    }
}

fn pool_stats(world: &World, host: Host) -> Option<PoolStats> {
    world.hosts[host].node.as_ref().map(|node| node.machine.batch().pool_stats())
}

/// The files of a volume. A record that waits for its deletion does not count, because behind slow writes that wait is long.
fn files(world: &World, volume: Place) -> BTreeMap<(Key, usize), Vec<BlockHash>> {
    let removed = volume.host().map(|host| world.storage.pending_removals(host)).unwrap_or_default();
    let mut files = BTreeMap::new();
    for (key, mut blocks) in world.storage.files(volume.host()) {
        if !removed.is_empty() {
            blocks.truncate(blocks.iter().take_while(|block| !removed.contains(block)).count());
        }
        files.insert((key, blocks.len()), blocks);
    }
    files
}

/// The size of a volume in whole records; 0 if nodes have none.
fn capacity_blocks(world: &World, place: Place) -> u64 {
    let config = &world.storage.config;
    let limits = if place == Place::Shared { config.shared } else { config.disk };
    limits.map_or(0, |limits| limits.bytes / config.record_bytes)
}
