//! Where the records of a chain are on shared storage, which has no index (`docs/design/kv-tiers.md`).
//!
//! A chain is divided into *groups* of equal length, so all writers agree on them. A full group is one run, named after its last block
//! and the block before its first. A sweep therefore sees an ordinary tree of files. The blocks of a group that is not full are
//! single records. A prompt that has only the start of a run finds it by a *link*, named after the first block in which the run differs
//! from those that were linked before it.

use alloc::vec::Vec;

use millrace_types::identity::Owner;
use millrace_types::ids::BlockHash;
use millrace_types::layout::Windows;
use millrace_types::message::Evict;

use super::Key;

/// A search looks for single records in so many last blocks of its chain, where the history of a turn ends.
const TAIL_BLOCKS: usize = 256;

/// What a driver can look up.
pub trait Files {
    /// Whether the directory of runs has this run or single record.
    fn has(&self, file: &Key) -> bool;
    /// Whether a block has a [plain record](super::PlainWrite), and if so, whether with its window.
    fn plain(&self, key: &Key) -> Option<bool>;
    /// Whether a block has a window record.
    fn has_window(&self, key: &Key) -> bool;
    /// The blocks of the run that a block's link leads to.
    fn linked(&self, owner: Owner, name: &BlockHash) -> Option<Vec<BlockHash>>;

    /// The highest number below `count` for which a lookup succeeds. A driver may run several at once.
    fn last_found(&self, count: usize, look_up: impl Fn(&Self, usize) -> bool + Sync) -> Option<usize>
    where
        Self: Sized,
    {
        (0..count).rfind(|at| look_up(self, *at))
    }
}

/// The blocks that a chain has of a group.
#[derive(Clone, Debug)]
pub struct Group {
    /// The first.
    pub first: Key,
    /// All.
    pub names: Vec<BlockHash>,
    /// Whether they are the whole group.
    pub is_full: bool,
}

/// What has to be written of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Plan {
    /// Its run, which replaces its single records.
    Run,
    /// Single records of the blocks at these positions, which may be none.
    Singles(Vec<usize>),
}

/// What a write has done.
#[derive(Clone, Copy, Debug, Default)]
pub struct Added {
    /// Records that it wrote.
    pub records: usize,
    /// Single records that it replaced.
    pub replaced: usize,
    /// Blocks that the pool evicted first.
    pub dropped: usize,
    /// Whether its records follow a run that is missing.
    pub follows_gap: bool,
}

impl Group {
    /// Of these blocks, where a full group has `run_blocks`.
    #[must_use]
    pub fn new(first: Key, names: Vec<BlockHash>, run_blocks: usize) -> Self {
        Self { first, is_full: names.len() == run_blocks, names }
    }

    /// That of block `at` of a chain.
    pub(crate) fn of(owner: Owner, chain: &[BlockHash], at: usize, run_blocks: usize) -> Self {
        let start = at - at % run_blocks;
        Self::new(Key::of(owner, chain, start), chain[start..chain.len().min(start + run_blocks)].to_vec(), run_blocks)
    }

    /// The block at a position.
    #[must_use]
    pub fn key(&self, at: usize) -> Key {
        Key::new(self.first.owner, at.checked_sub(1).map(|before| self.names[before]).or(self.first.parent), self.names[at])
    }

    /// The name of its run, if it is full.
    #[must_use]
    pub fn run(&self) -> Option<Key> {
        self.names.last().filter(|_| self.is_full).map(|last| Key { name: *last, ..self.first })
    }

    /// The file in the directory of runs that has the block at a position, and the number of records before it there.
    pub fn locate(&self, files: &impl Files, at: usize) -> Option<(Key, u32)> {
        let own = self.run().filter(|run| files.has(run)).map(|run| (run, at as u32));
        let single = || Some((self.key(at), 0)).filter(|(key, _)| files.has(key));
        own.or_else(single).or_else(|| self.follow(files).filter(|(_, blocks)| at < *blocks).map(|(run, _)| (run, at as u32)))
    }

    /// What the storage lacks of it.
    pub fn plan(&self, files: &impl Files) -> Plan {
        let (blocks, linked) = (self.names.len(), self.in_run(files));
        // Bisection would overlook a record that was lost between two others.
        let stored = (linked..blocks).find(|at| !self.has_single(files, *at)).unwrap_or(blocks);
        match stored {
            _ if stored == blocks => Plan::Singles(Vec::new()),
            _ if self.is_full => Plan::Run,
            // A sweep takes a record for an orphan unless its parent names a file.
            _ if linked > 0 => Plan::Singles((0..blocks).filter(|at| !self.has_single(files, *at)).collect()),
            _ => Plan::Singles((stored..blocks).filter(|at| !self.has_single(files, *at)).collect()),
        }
    }

    /// The block that gets the link to its run, unless a link leads there already.
    pub fn link(&self, files: &impl Files) -> Option<BlockHash> {
        self.names.get(self.follow(files).map_or(0, |(_, blocks)| blocks)).filter(|_| self.names.len() > 1).copied()
    }

    fn in_run(&self, files: &impl Files) -> usize {
        if self.run().is_some_and(|run| files.has(&run)) {
            self.names.len()
        } else {
            self.follow(files).map_or(0, |(_, blocks)| blocks)
        }
    }

    /// The end of the group's leading blocks that are stored. Bisection may pass over a missing record.
    fn stored_end(&self, files: &impl Files) -> usize {
        let from = self.in_run(files);
        from + millrace_types::search::largest(self.names.len() - from, |more| more == 0 || self.has_single(files, from + more - 1))
    }

    fn is_stored(&self, files: &impl Files) -> bool {
        self.stored_end(files) == self.names.len()
    }

    fn has_first(&self, files: &impl Files) -> bool {
        self.in_run(files) > 0 || self.has_single(files, 0)
    }

    fn has_single(&self, files: &impl Files, at: usize) -> bool {
        has_single(files, &self.key(at))
    }

    /// The linked run that begins with the most of its blocks, and their number.
    fn follow(&self, files: &impl Files) -> Option<(Key, usize)> {
        let next = |found: usize| {
            let run = files.linked(self.first.owner, self.names.get(found)?)?;
            let blocks = run.iter().zip(&self.names).take_while(|(stored, own)| stored == own).count();
            (blocks > found).then(|| (Key { name: run[run.len() - 1], ..self.first }, blocks))
        };
        core::iter::successors(next(0), |(_, found)| next(*found)).last()
    }
}

/// The name of a block's window record. It has no parent, so a sweep evicts it by its own age.
#[must_use]
pub fn window_file(key: &Key) -> Key {
    Key::new(key.owner, None, BlockHash(key.name.0.map(|byte| !byte)))
}

fn has_single(files: &impl Files, key: &Key) -> bool {
    files.has(key) || files.plain(key).is_some()
}

/// The search for the stored part of a chain.
#[derive(Clone, Copy, Debug)]
pub struct Search<'a> {
    /// The chain.
    pub keys: &'a [Key],
    /// The leading blocks that the node has already.
    pub known_blocks: usize,
    /// The blocks of a full group.
    pub run_blocks: usize,
    /// The windows that a hit needs before its end.
    pub windows: Option<&'a Windows>,
}

impl Search<'_> {
    /// The position after the last stored block, however many files are missing before it. A load computes such gaps.
    ///
    /// If nothing after the known blocks is stored, this is the position of a gap among them, so that the node fills it.
    /// O(log blocks) lookups for the stored blocks, and O(groups + 256) for the others.
    pub fn stored_blocks(&self, files: &impl Files) -> usize {
        let gap = self.first_gap(files);
        let blocks = self.stored_end_after(files, self.known_blocks.max(gap + 1)).unwrap_or(gap);
        let has_window = |block: usize| files.has_window(&self.keys[block]) || files.plain(&self.keys[block]) == Some(true);
        self.windows.map_or(blocks, |windows| windows.longest_hit(blocks, has_window))
    }

    /// The first missing block that bisection finds, or the chain's end.
    fn first_gap(&self, files: &impl Files) -> usize {
        let is_stored = |groups: usize| groups == 0 || self.group(groups - 1).is_stored(files);
        let has_start = self.groups() > 0 && is_stored(1);
        let stored = if has_start { millrace_types::search::largest(self.groups(), is_stored) } else { 0 };
        if stored == self.groups() { self.keys.len() } else { self.end_in_group(files, stored) }
    }

    /// The position after the last stored block, if that block is at `from` or later.
    fn stored_end_after(&self, files: &impl Files, from: usize) -> Option<usize> {
        if from >= self.keys.len() {
            return None;
        }
        let first = from / self.run_blocks;
        let later = files.last_found(self.groups() - first - 1, |files, at| self.group(first + 1 + at).has_first(files));
        let last = later.map_or(first, |at| first + 1 + at);
        let end = self.end_in_group(files, last).max(from);
        let may_be_single = |at: &usize| at / self.run_blocks == last || at + TAIL_BLOCKS >= self.keys.len();
        let positions = Vec::from_iter((end..self.keys.len()).filter(may_be_single));
        match files.last_found(positions.len(), |files, at| has_single(files, &self.keys[positions[at]])) {
            Some(at) => Some(positions[at] + 1),
            None => (end > from).then_some(end),
        }
    }

    fn end_in_group(&self, files: &impl Files, group: usize) -> usize {
        group * self.run_blocks + self.group(group).stored_end(files)
    }

    const fn groups(&self) -> usize {
        self.keys.len().div_ceil(self.run_blocks)
    }

    fn group(&self, number: usize) -> Group {
        let keys = &self.keys[number * self.run_blocks..];
        Group::new(keys[0], keys.iter().take(self.run_blocks).map(|key| key.name).collect(), self.run_blocks)
    }
}

/// A sweep knows a run only by its last block. Returns the evictions that also name this `file`, if a prompt ends inside it.
pub fn widen(evictions: &[Evict], file: &Key, blocks_of: impl Fn() -> Option<Vec<BlockHash>>) -> Vec<Evict> {
    let widened = |what: &Evict| {
        let Evict::Prompt(chain) = what else { return None };
        let (last, mut before) = (chain.last()?, chain.iter().rev().take(super::run::BLOCKS_MAX));
        let may_hold = file.parent.map_or(chain.len() < super::run::BLOCKS_MAX, |parent| before.any(|name| *name == parent));
        (may_hold && file.name != *last && blocks_of()?.contains(last)).then(|| Evict::Prompt([&chain[..], &[file.name]].concat()))
    };
    evictions.iter().filter_map(widened).collect()
}
