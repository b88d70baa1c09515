//! The runs of an index, and where each block is among them. A block takes its hash and about eight bytes of a hash table.

use alloc::vec::Vec;
use core::ops::{Index, RangeInclusive};

use hashbrown::HashTable;
use millrace_types::identity::Owner;
use millrace_types::ids::BlockHash;
use millrace_types::sampling::mix;

use crate::tier::Key;
use crate::tier::run::{BLOCKS_MAX, Location};

pub(super) type RunId = u32;

const AT_BITS: u32 = BLOCKS_MAX.ilog2();
pub(super) const RUNS_MAX: usize = 1 << (u32::BITS - AT_BITS);
/// A table that grows moves only its own entries.
const SHARDS: usize = 4096;

/// A block's run, and its position there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place(u32);

impl Place {
    pub const fn new(run: RunId, at: usize) -> Self {
        Self(run << AT_BITS | at as u32)
    }

    pub const fn run(self) -> RunId {
        self.0 >> AT_BITS
    }

    pub const fn at(self) -> usize {
        self.0 as usize % BLOCKS_MAX
    }

    /// In a set of [`Run`].
    pub const fn bit(self) -> u128 {
        1 << self.at()
    }

    /// The links to the runs that continue this block.
    pub const fn links(self) -> RangeInclusive<(Self, RunId)> {
        (self, 0)..=(self, RunId::MAX)
    }

    /// The links to the runs that continue this block or a later one of its run.
    pub const fn links_onward(self) -> RangeInclusive<(Self, RunId)> {
        (self, 0)..=(Self::new(self.run(), BLOCKS_MAX - 1), RunId::MAX)
    }
}

#[derive(Clone, Debug)]
pub(super) struct Run {
    pub owner: Owner,
    pub parent: Option<BlockHash>,
    /// Empty while its id is free.
    pub names: Vec<BlockHash>,
    pub record_bytes: u64,
    /// Blocks of its chain before it.
    pub depth: u32,
    pub used: u64,
    /// The blocks that are retained, and those that have a window record.
    pub retained: u128,
    pub windows: u128,
    /// The blocks whose records cannot be read.
    pub damaged: u128,
}

impl Run {
    /// Without blocks.
    pub const fn new(first: Key, record_bytes: u64, used: u64) -> Self {
        Self {
            owner: first.owner,
            parent: first.parent,
            names: Vec::new(),
            record_bytes,
            depth: 0,
            used,
            retained: 0,
            windows: 0,
            damaged: 0,
        }
    }

    pub fn key(&self, at: usize) -> Key {
        Key::new(self.owner, at.checked_sub(1).map(|before| self.names[before]).or(self.parent), self.names[at])
    }

    /// Where the record at a position is, and whether it has a window record too.
    pub fn locate(&self, at: usize) -> (Location, bool) {
        (Location { run: self.key(0), index: at as u32, record_bytes: self.record_bytes }, self.windows >> at & 1 == 1)
    }

    pub const fn is_damaged(&self, at: usize) -> bool {
        self.damaged >> at & 1 == 1
    }

    /// The blocks from position `from` on that have a window record.
    pub fn window_keys(&self, from: usize) -> Vec<Key> {
        (from..self.names.len()).filter(|at| self.windows >> at & 1 == 1).map(|at| self.key(at)).collect()
    }

    pub const fn bytes(&self, window_bytes: u64) -> u64 {
        self.names.len() as u64 * self.record_bytes + self.windows.count_ones() as u64 * window_bytes
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Runs {
    runs: Vec<Run>,
    free: Vec<RunId>,
    /// Empty until the first block comes.
    shards: Vec<HashTable<Place>>,
}

impl Runs {
    /// With room for these blocks.
    pub fn with_room_for<'a>(names: impl Iterator<Item = &'a BlockHash>) -> Self {
        let mut counts = alloc::vec![0; SHARDS];
        names.for_each(|name| counts[shard_of(hash(name))] += 1);
        let shards = if counts.iter().any(|count| *count > 0) {
            counts.into_iter().map(HashTable::with_capacity).collect()
        } else {
            Vec::new()
        };
        Self { shards, ..Self::default() }
    }

    pub fn find(&self, name: &BlockHash) -> Option<Place> {
        let hash = hash(name);
        self.shards.get(shard_of(hash))?.find(hash, |place| self[*place] == *name).copied()
    }

    /// The ids that have been used. Some may be free.
    pub const fn ids(&self) -> core::ops::Range<RunId> {
        0..self.runs.len() as RunId
    }

    pub fn iter(&self) -> impl Iterator<Item = (RunId, &Run)> {
        (0..).zip(&self.runs).filter(|(_, run)| !run.names.is_empty())
    }

    pub const fn len(&self) -> usize {
        self.runs.len() - self.free.len()
    }

    /// The caller leaves its names alone.
    pub fn get_mut(&mut self, id: RunId) -> &mut Run {
        &mut self.runs[id as usize]
    }

    /// Adds a run, without those of its blocks that follow one which is here already. Those are returned.
    pub fn add(&mut self, run: Run, names: Vec<BlockHash>) -> (RunId, Vec<BlockHash>) {
        let id = self.free.pop().unwrap_or_else(|| {
            self.runs.push(run.clone());
            self.runs.len() as RunId - 1
        });
        let blocks = names.len();
        self.runs[id as usize] = Run { names, ..run };
        let added = (0..blocks).take_while(|at| self.enter(Place::new(id, *at))).count();
        (id, self.runs[id as usize].names.split_off(added))
    }

    /// Appends a block that is not here yet.
    pub fn push(&mut self, id: RunId, name: BlockHash) {
        self.runs[id as usize].names.push(name);
        self.enter(Place::new(id, self[id].names.len() - 1));
    }

    /// Removes the blocks of a run from `from` on, and returns them.
    pub fn cut(&mut self, from: Place) -> Vec<BlockHash> {
        let names = &mut self.runs[from.run() as usize].names;
        let gone = names.split_off(from.at());
        if names.is_empty() {
            *names = Vec::new();
            self.free.push(from.run());
        }
        for (at, name) in (from.at()..).zip(&gone) {
            let entry = self.shards[shard_of(hash(name))].find_entry(hash(name), |place| *place == Place::new(from.run(), at));
            entry.expect("every block has its place").remove();
        }
        gone
    }

    /// False if the block has another place already.
    fn enter(&mut self, place: Place) -> bool {
        let Self { runs, shards, .. } = self;
        let name_at = |place: &Place| &runs[place.run() as usize].names[place.at()];
        let name = name_at(&place);
        shards.resize_with(SHARDS, HashTable::new);
        let entry = shards[shard_of(hash(name))].entry(hash(name), |other| name_at(other) == name, |other| hash(name_at(other)));
        *entry.or_insert(place).get() == place
    }
}

impl Index<RunId> for Runs {
    type Output = Run;

    fn index(&self, id: RunId) -> &Run {
        &self.runs[id as usize]
    }
}

impl Index<Place> for Runs {
    type Output = BlockHash;

    fn index(&self, place: Place) -> &BlockHash {
        &self[place.run()].names[place.at()]
    }
}

const fn hash(name: &BlockHash) -> u64 {
    let bits = u128::from_le_bytes(name.0);
    mix(bits as u64 ^ (bits >> 64) as u64)
}

/// The shards differ in size, so that they do not all double at once.
const fn shard_of(hash: u64) -> usize {
    let part = hash >> 32 & 0xf_ffff;
    (((part + ((part * part) >> 20)) * SHARDS as u64) >> 21) as usize
}
