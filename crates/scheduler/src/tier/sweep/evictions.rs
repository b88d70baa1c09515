//! Which records of shared storage an operator's evictions mean, by the rules of [`crate::tier::Index`], without an index of them.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use millrace_types::identity::Owner;
use millrace_types::ids::BlockHash;
use millrace_types::message::Evict;

use super::window::{Age, Window};
use crate::tier::Found;

/// A prompt's continuations are followed for this many rounds, with this many subtrees waiting. Beyond either, all records of their
/// tenant are evicted.
const ROUNDS_MAX: u32 = 32;
const ROOTS_MAX: usize = 1 << 16;

/// What a listing said about a block.
#[derive(Clone, Debug, Default)]
struct Block {
    /// Its record's tenant and stamp.
    found: Option<(Owner, i64)>,
    /// Files that name it as their parent.
    children: usize,
    /// For a block of a prompt: the parent that each of its files names. A run names the block before its first.
    parents: Vec<Option<BlockHash>>,
}

#[derive(Debug, Default)]
pub(super) struct Evictions {
    all: bool,
    owners: BTreeSet<Owner>,
    /// Until the first listing has ended.
    prompts: Vec<Vec<BlockHash>>,
    /// The blocks of those prompts; afterwards the roots of the subtrees that are still to be deleted.
    blocks: BTreeMap<BlockHash, Block>,
    /// The tenant of each of those prompts, if the first listing has shown it.
    prompt_owners: BTreeSet<Option<Owner>>,
    /// A tenant has been added to `owners` since the last listing.
    widened: bool,
    rounds: u32,
}

impl Evictions {
    pub fn new(list: &[Evict]) -> Self {
        let mut evictions = Self::default();
        for what in list {
            match what {
                Evict::All => evictions.all = true,
                Evict::Owner(owner) => _ = evictions.owners.insert(*owner),
                Evict::Prompt(chain) => evictions.prompts.push(chain.clone()),
            }
        }
        evictions.blocks.extend(evictions.prompts.iter().flatten().map(|name| (*name, Block::default())));
        evictions
    }

    /// Whether all records of a tenant go.
    pub fn covers(&self, owner: Owner) -> bool {
        self.all || self.owners.contains(&owner)
    }

    pub fn has_prompts(&self) -> bool {
        !self.prompt_owners.is_empty()
    }

    /// Whether a tenant's orphans may continue an evicted prompt. Nothing shows which chain they belong to, so they all go then.
    pub fn may_mean_orphans(&self, owner: Owner) -> bool {
        self.prompt_owners.contains(&Some(owner)) || self.prompt_owners.contains(&None)
    }

    pub fn found(&mut self, Found { key, stamp_us, .. }: &Found) {
        if let Some(block) = self.blocks.get_mut(&key.name) {
            block.found = Some((key.owner, *stamp_us));
            block.parents.extend((!self.prompts.is_empty()).then_some(key.parent));
        }
        if let Some(parent) = key.parent.and_then(|parent| self.blocks.get_mut(&parent)) {
            parent.children += 1;
        }
    }

    /// After a round's first listing: marks what is in its window, and keeps the rest for later rounds.
    pub fn mark(&mut self, window: &mut Window) {
        if !self.prompts.is_empty() {
            for chain in &self.prompts {
                self.prompt_owners.insert(chain.iter().find_map(|name| Some(self.blocks[name].found?.0)));
            }
            let mut roots = BTreeMap::new();
            core::mem::take(&mut self.prompts).iter().for_each(|chain| self.take_unshared(chain, &mut roots));
            self.blocks = roots;
        }
        self.blocks.retain(|name, block| block.found.is_some() && !window.evict(name));
        window.evict_descendants();
    }

    /// A child of an evicted record is outside the window.
    pub fn add_root(&mut self, Found { key, stamp_us, .. }: &Found) {
        if self.blocks.len() < ROOTS_MAX {
            self.blocks.insert(key.name, Block { found: Some((key.owner, *stamp_us)), ..Block::default() });
        } else {
            self.widened |= self.owners.insert(key.owner);
        }
    }

    pub fn is_under_way(&self) -> bool {
        !self.blocks.is_empty() || self.widened
    }

    /// Where the next window begins: at the oldest root, because continuations are mostly younger than what they continue.
    pub fn next_round(&mut self) -> Option<Age> {
        (self.rounds, self.widened) = (self.rounds + 1, false);
        if self.rounds >= ROUNDS_MAX {
            self.owners.extend(self.blocks.values().filter_map(|block| Some(block.found?.0)));
        }
        let oldest_us = self.blocks.values_mut().filter_map(|block| Some(block.found.take()?.1)).min()?;
        Some((oldest_us.saturating_sub(1), BlockHash([u8::MAX; 16])))
    }

    /// Moves the blocks of a prompt that no other prompt continues, and those behind a gap, to `roots`.
    fn take_unshared(&mut self, chain: &[BlockHash], roots: &mut BTreeMap<BlockHash, Block>) {
        let mut reached = BTreeSet::new();
        for name in chain {
            if self.blocks[name].parents.iter().any(|parent| parent.is_none_or(|parent| reached.contains(&parent))) {
                reached.insert(*name);
            }
        }
        for name in chain.iter().rev() {
            let goes = |block: &&mut Block| block.children == 0 || chain.last() == Some(name) || !reached.contains(name);
            let Some(block) = self.blocks.get_mut(name).filter(|block| block.found.is_some()).filter(goes).map(core::mem::take)
            else {
                continue;
            };
            for parent in block.parents.iter().flatten() {
                self.blocks.entry(*parent).and_modify(|parent| parent.children = parent.children.saturating_sub(1));
            }
            roots.insert(*name, block);
        }
    }
}
