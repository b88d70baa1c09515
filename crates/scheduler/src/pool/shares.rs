//! Keeps one tenant's windows from pushing out the others' histories.
//!
//! A window can be thirty times the size of its block, so a few computed tokens can claim much memory. A tenant may fill the pool with
//! windows while nobody else loses by it. Beyond half of the pool, its own oldest window goes instead of another tenant's block.

use alloc::collections::{BTreeMap, BTreeSet};

use millrace_types::identity::Owner;

use super::windows::Turn;

/// The idle valuable windows of each tenant, in the order of their eviction.
#[derive(Debug, Default)]
pub(super) struct Shares {
    by_owner: BTreeMap<Owner, BTreeSet<Turn>>,
    /// The last tenant that was seen with over half of the pool. No two can have that.
    largest: Option<Owner>,
}

impl Shares {
    /// `share` is how many of these windows the tenant may have.
    pub(super) fn insert(&mut self, owner: Owner, turn: Turn, share: usize) {
        let own = self.by_owner.entry(owner).or_default();
        own.insert(turn);
        if own.len() > share {
            self.largest = Some(owner);
        }
    }

    pub(super) fn remove(&mut self, owner: Owner, turn: &Turn) {
        let Some(own) = self.by_owner.get_mut(&owner) else { return };
        own.remove(turn);
        if own.is_empty() {
            self.by_owner.remove(&owner);
        }
    }

    /// The tenant that may exceed its share, and its windows.
    pub(super) fn largest(&self) -> Option<(Owner, &BTreeSet<Turn>)> {
        let owner = self.largest?;
        Some((owner, self.by_owner.get(&owner)?))
    }
}
