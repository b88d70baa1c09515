//! Where the records of a chain are on shared storage, which has no index (`docs/design/kv-tiers.md`).
//!
//! A chain is divided into *groups* of equal length, so all writers agree on them. A full group is one run, named after its last block
//! and the block before its first. A sweep therefore sees an ordinary tree of files. The blocks of a group that is not full are
//! single records. A prompt that has only the start of a run finds it by a *link*, named after the first block in which the run differs
//! from those that were linked before it.

use alloc::vec::Vec;

use super::Key;
use crate::identity::Owner;
use crate::ids::BlockHash;
use crate::layout::Windows;
use crate::message::Evict;

/// What a driver can look up.
pub trait Files {
    /// Whether the directory of runs has this run or single record.
    fn has(&self, file: &Key) -> bool;
    /// Whether a block has a record of the kind that earlier releases read, and if so, whether with its window.
    fn plain(&self, key: &Key) -> Option<bool>;
    /// Whether a block has a window record.
    fn has_window(&self, key: &Key) -> bool;
    /// The blocks of the run that a block's link leads to.
    fn linked(&self, owner: Owner, name: &BlockHash) -> Option<Vec<BlockHash>>;
}

/// The blocks that a chain has of a group.
#[derive(Clone, Debug)]
#[non_exhaustive]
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
#[non_exhaustive]
pub enum Plan {
    /// Its run, which replaces its single records.
    Run,
    /// Single records of the blocks at these positions, which may be none.
    Singles(Vec<usize>),
}

/// What a write has done.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Added {
    /// Records that it wrote.
    pub records: usize,
    /// Single records that it replaced.
    pub replaced: usize,
    /// Blocks that the pool evicted first.
    pub dropped: usize,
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

    /// Leading blocks that are stored, if the first `from` are.
    fn stored_from(&self, files: &impl Files, from: usize) -> usize {
        from + crate::pool::largest(self.names.len() - from, |more| more == 0 || self.has_single(files, from + more - 1))
    }

    fn is_stored(&self, files: &impl Files) -> bool {
        self.stored_from(files, self.in_run(files)) == self.names.len()
    }

    fn has_first(&self, files: &impl Files) -> bool {
        self.in_run(files) > 0 || self.has_single(files, 0)
    }

    /// The position after the group's last stored block, looking past single records that are missing.
    fn stored_end(&self, files: &impl Files) -> usize {
        let mut end = self.stored_from(files, self.in_run(files));
        while end + 1 < self.names.len() && self.has_single(files, end + 1) {
            end = self.stored_from(files, end + 2);
        }
        end
    }

    fn has_single(&self, files: &impl Files, at: usize) -> bool {
        files.has(&self.key(at)) || files.plain(&self.key(at)).is_some()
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

/// The leading blocks of a chain that are stored, and before whose end these `windows` are too.
///
/// One missing run or record does not end them if the chain goes on right after it. A load computes such a gap.
pub fn probe(files: &impl Files, keys: &[Key], run_blocks: usize, windows: Option<&Windows>) -> usize {
    let blocks = stored_end(files, keys, run_blocks);
    let has_window = |block: usize| files.has_window(&keys[block]) || files.plain(&keys[block]) == Some(true);
    windows.map_or(blocks, |windows| windows.longest_hit(blocks, has_window))
}

/// The position after the last stored block of a chain. O(log blocks) lookups, and as many again for each gap.
fn stored_end(files: &impl Files, keys: &[Key], run_blocks: usize) -> usize {
    let groups = Vec::from_iter(keys.chunks(run_blocks));
    let group = |keys: &[Key]| Group::new(keys[0], keys.iter().map(|key| key.name).collect(), run_blocks);
    let mut at = 0;
    loop {
        at += groups[at..].partition_point(|keys| group(keys).is_stored(files));
        let Some(incomplete) = groups.get(at) else { return keys.len() };
        let continues = groups.get(at + 1).is_some_and(|next| group(next).has_first(files));
        if !continues {
            return at * run_blocks + group(incomplete).stored_end(files);
        }
        at += 1;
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
