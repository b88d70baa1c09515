//! Builds an index from a listing. That is O(blocks), so a driver does it on a thread of its own.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::cmp::Reverse;

use millrace_types::ids::BlockHash;

use super::runs::{Place, RUNS_MAX, Run, RunId};
use super::{Cut, Index, Runs};
use crate::tier::run::FoundRun;
use crate::tier::{Found, Key, Quotas};

/// The leading blocks of a run that were retained when its tier was last open.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Kept {
    pub first: BlockHash,
    pub blocks: usize,
    pub left_us: u64,
}

/// An index without limits, before its tier uses it. What no request can use counts as cut.
#[derive(Clone, Debug)]
pub(crate) struct Listed {
    pub index: Index,
    /// Children first.
    pub kept: Vec<Kept>,
    /// Window records whose block is missing.
    pub stray_windows: Vec<Key>,
    /// The blocks that are missing although a run continues them.
    pub missing: BTreeSet<BlockHash>,
}

impl Listed {
    pub fn new(mut found: Vec<FoundRun>, mut windows: Vec<Key>, window_bytes: u64) -> Self {
        // The newer of two runs keeps a block that both have.
        found.sort_unstable_by_key(|run| Reverse((run.first.stamp_us, run.first.key)));
        found.retain(|run| !run.names.is_empty());
        let clock = found.len() as u64;
        let mut index = Index { clock, opened: clock, ..Index::new(u64::MAX, Quotas::default(), window_bytes) };
        index.runs = Runs::with_room_for(found.iter().flat_map(|run| &run.names));
        let mut stamps_us = Vec::new();
        for (used, run) in (0..index.clock).rev().zip(found) {
            let stamp_us = run.first.stamp_us;
            stamps_us.extend(index.enter(run, used).then_some(stamp_us));
        }

        windows.retain(|key| {
            index.runs.find(&key.name).inspect(|place| index.runs.get_mut(place.run()).windows |= place.bit()).is_none()
        });
        let parents = index.runs.iter().filter_map(|(_, run)| run.parent);
        let missing = parents.filter(|parent| !index.has(parent)).collect();
        let order = index.link_all();
        let kept = index.inherit(&order, &stamps_us);
        order.into_iter().for_each(|id| index.count(id, true));
        Self { index, kept, stray_windows: windows, missing }
    }
}

impl Index {
    /// False if nothing of the run is new.
    fn enter(&mut self, FoundRun { first: Found { key, bytes, .. }, names, .. }: FoundRun, used: u64) -> bool {
        let other = self.runs.find(&key.name);
        if other.is_some() || self.runs.len() == RUNS_MAX {
            // Two files of one name are deleted together, so this one stays until the other goes.
            self.cuts.extend(other.is_none_or(|other| other.at() > 0).then(|| Cut::whole(key, bytes, names)));
            return false;
        }
        let (id, rest) = self.runs.add(Run::new(key, bytes, used), names);
        if let Some(name) = rest.first().copied() {
            let mut cut = Cut::whole(key, bytes, rest);
            (cut.first, cut.location.index) =
                (Key::new(key.owner, self.runs[id].names.last().copied(), name), self.runs[id].names.len() as u32);
            self.cuts.push(cut);
        }
        true
    }

    /// Links the runs to their parents, and returns those that lead to a first block, parents first. The others become strays.
    fn link_all(&mut self) -> Vec<RunId> {
        let parent = |run: &Run| self.runs.find(&run.parent?).filter(|parent| self.runs[parent.run()].owner == run.owner);
        self.links = BTreeSet::from_iter(self.runs.iter().filter_map(|(id, run)| Some((parent(run)?, id))));
        self.roots = self.runs.iter().filter(|(_, run)| run.parent.is_none()).map(|(id, run)| (run.owner, id)).collect();
        let mut order = Vec::from_iter(self.roots.iter().map(|(_, id)| *id));
        let (mut is_reached, mut done) = (alloc::vec![false; self.runs.ids().len()], 0);
        while let Some(&id) = order.get(done) {
            for (parent, child) in self.links.range(Place::new(id, 0).links_onward()) {
                self.runs.get_mut(*child).depth = self.runs[id].depth + parent.at() as u32 + 1;
                order.push(*child);
            }
            (is_reached[id as usize], done) = (true, done + 1);
        }
        self.links.retain(|(_, child)| is_reached[*child as usize]);
        for id in self.runs.ids().filter(|id| !is_reached[*id as usize]) {
            let run = self.runs[id].clone();
            self.runs.cut(Place::new(id, 0));
            self.strays.add(run, self.window_bytes);
        }
        order
    }

    /// Only the end of a retained prefix needs a stamp: passes lifetimes up to the parents.
    fn inherit(&mut self, order: &[RunId], stamps_us: &[i64]) -> Vec<Kept> {
        let (mut from_children, mut kept) = (alloc::vec![(0, 0); stamps_us.len()], Vec::new());
        for id in order.iter().rev().copied() {
            let (run, own_us) = (self.runs.get_mut(id), stamps_us[id as usize].max(0).unsigned_abs());
            let (blocks, left_us) = from_children[id as usize];
            let (blocks, left_us) = (if own_us > 0 { run.names.len() } else { blocks }, own_us.max(left_us));
            if left_us == 0 {
                continue;
            }
            run.retained = u128::MAX >> (u128::BITS as usize - blocks);
            kept.push(Kept { first: run.names[0], blocks, left_us });
            if let Some(parent) = self.parent_of(id) {
                let (blocks, parent_us) = &mut from_children[parent.run() as usize];
                (*blocks, *parent_us) = ((*blocks).max(parent.at() + 1), left_us.max(*parent_us));
            }
        }
        kept
    }
}
