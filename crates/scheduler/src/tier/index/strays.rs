//! Runs whose chain has a gap, because a listing found the file before them cut or did not find it.
//!
//! Only a prompt's own chain says where they belong, so they are not in the KV index and are the first to make room. They return to the
//! index when the gap has been written again.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::ops::RangeInclusive;

use millrace_types::identity::Owner;
use millrace_types::ids::BlockHash;
use millrace_types::message::{Evict, LossReason};

use super::runs::{RUNS_MAX, Run};
use super::{Cut, Index};
use crate::tier::Key;

#[derive(Clone, Debug, Default)]
pub(super) struct Strays {
    /// By their parent and their first block.
    runs: BTreeMap<(BlockHash, BlockHash), Run>,
    pub blocks: usize,
    pub bytes: u64,
    /// Blocks that have come to the index and have strays.
    parents: Vec<BlockHash>,
    regained: Vec<BlockHash>,
}

const fn children(parent: BlockHash) -> RangeInclusive<(BlockHash, BlockHash)> {
    (parent, BlockHash([0; 16]))..=(parent, BlockHash([u8::MAX; 16]))
}

impl Strays {
    pub fn add(&mut self, run: Run, window_bytes: u64) {
        (self.blocks, self.bytes) = (self.blocks + run.names.len(), self.bytes + run.bytes(window_bytes));
        self.runs.insert((run.parent.unwrap_or_default(), run.names[0]), run);
    }

    pub fn owners(&self) -> impl Iterator<Item = Owner> + use<> {
        BTreeSet::from_iter(self.runs.values().map(|run| run.owner)).into_iter()
    }

    /// The run that begins with the block `first`.
    pub fn get(&self, parent: BlockHash, first: BlockHash) -> Option<&Run> {
        self.runs.get(&(parent, first))
    }

    /// The caller leaves its blocks and its size alone.
    pub fn get_mut(&mut self, parent: BlockHash, first: BlockHash) -> Option<&mut Run> {
        self.runs.get_mut(&(parent, first))
    }

    pub const fn is_due(&self) -> bool {
        !self.parents.is_empty()
    }

    /// A block is being added to the index.
    pub fn note_parent(&mut self, name: BlockHash) {
        self.parents.extend(self.runs.range(children(name)).next().map(|_| name));
    }

    fn take(&mut self, key: (BlockHash, BlockHash), window_bytes: u64) -> Run {
        let run = self.runs.remove(&key).expect("it is taken once");
        (self.blocks, self.bytes) = (self.blocks - run.names.len(), self.bytes - run.bytes(window_bytes));
        run
    }
}

impl Index {
    /// Whether strays wait for this block.
    pub(crate) fn has_strays_after(&self, name: BlockHash) -> bool {
        self.strays.runs.range(children(name)).next().is_some()
    }

    /// Removes the strays that an eviction may concern: those of its tenant, or all if that is unknown. O(strays).
    pub(crate) fn drop_strays(&mut self, what: &Evict) {
        let owner = match what {
            Evict::All => None,
            Evict::Owner(owner) => Some(*owner),
            Evict::Prompt(chain) => (0..chain.len()).find_map(|at| self.run_from_block(chain, at)).map(|(run, _)| run.owner),
        };
        let own = self.strays.runs.iter().filter(|(_, run)| owner.is_none_or(|owner| run.owner == owner));
        for key in Vec::from_iter(own.map(|(key, _)| *key)) {
            self.cuts.push(Cut::of(self.strays.take(key, self.window_bytes)));
        }
    }

    /// Removes a record whose deletion had failed, with all that continue it.
    pub(crate) fn remove_again(&mut self, key: &Key) {
        match key.parent.filter(|parent| self.strays.get(*parent, key.name).is_some()) {
            Some(parent) => self.cuts.push(Cut::of(self.strays.take((parent, key.name), self.window_bytes))),
            None => _ = self.doom(self.subtree(&key.name), LossReason::Evicted),
        }
    }

    /// The blocks that have returned since the last call.
    pub(crate) fn take_regained(&mut self) -> Vec<BlockHash> {
        core::mem::take(&mut self.strays.regained)
    }

    /// False if there is none.
    pub(super) fn displace_stray(&mut self) -> bool {
        let Some(key) = self.strays.runs.keys().next().copied() else { return false };
        let run = self.strays.take(key, self.window_bytes);
        self.displaced += run.names.len() as u64;
        self.cuts.push(Cut::of(run));
        true
    }

    /// Returns about so many blocks to the index.
    pub(super) fn adopt_strays(&mut self, blocks_max: usize) {
        while self.strays.regained.len() < blocks_max
            && let Some(name) = self.strays.parents.pop()
        {
            let child = self.strays.runs.range(children(name)).next().map(|(key, _)| *key);
            let Some((parent, key)) = self.runs.find(&name).zip(child) else { continue };
            let mut run = self.strays.take(key, self.window_bytes);
            self.strays.parents.push(name);
            if self.runs.len() == RUNS_MAX {
                self.cuts.push(Cut::of(run));
                continue;
            }
            let names = core::mem::take(&mut run.names);
            names.iter().for_each(|name| self.strays.note_parent(*name));
            self.strays.regained.extend(&names);
            let depth = self.runs[parent.run()].depth + parent.at() as u32 + 1;
            let (id, _) = self.runs.add(Run { depth, used: self.clock, ..run }, names);
            self.count(id, true);
            self.update(parent.run(), |index| _ = index.links.insert((parent, id)));
            self.may_exceed = true;
        }
    }
}
