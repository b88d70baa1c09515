//! Prompt caching: which blocks a client asked to keep, and until when. Any use of a block renews its lifetime.
//!
//! Retention only orders eviction, so it never makes a request wait. Over its quota a tenant loses what would expire first.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::cmp::Reverse;

use super::Quotas;
use crate::identity::Owner;
use crate::ids::{BlockHash, Time};

#[derive(Clone, Copy, Debug)]
struct Lease {
    owner: Owner,
    depth: u32,
    lifetime_us: u64,
    until: Time,
}

/// The retained blocks of one tier, cached or not.
#[derive(Debug, Default)]
pub(crate) struct Retention {
    blocks_max: usize,
    /// In blocks.
    quotas: Quotas,
    leases: BTreeMap<BlockHash, Lease>,
    /// Each tenant's blocks by expiry, the end of a chain before its start.
    tenants: BTreeMap<Owner, BTreeSet<(Time, Reverse<u32>, BlockHash)>>,
    changes: Vec<(BlockHash, bool)>,
}

impl Retention {
    pub fn new(blocks_max: usize, tenant_blocks_max: usize) -> Self {
        Self { blocks_max, quotas: Quotas::new(&[], tenant_blocks_max as u64), ..Self::default() }
    }

    /// Takes quotas in blocks, and ends the leases that exceed them.
    pub fn set_quotas(&mut self, quotas: Quotas) {
        let excess = |owner: &Owner, blocks: usize| blocks.saturating_sub(quotas.of(*owner) as usize);
        let over = self.tenants.iter().flat_map(|(owner, blocks)| blocks.iter().take(excess(owner, blocks.len())));
        over.map(|(.., name)| *name).collect::<Vec<_>>().iter().for_each(|name| self.forget(name));
        self.quotas = quotas;
    }

    /// A request uses `chain`, and asks to keep some prefixes of it: their blocks and lifetimes. O(retained blocks of the chain).
    pub fn used(&mut self, now: Time, owner: Owner, chain: &[BlockHash], asked: &[(usize, u64)]) {
        for (depth, name) in chain.iter().enumerate().take(self.quotas.of(owner) as usize) {
            let asked_us = asked.iter().filter(|(blocks, _)| depth < *blocks).map(|(_, lifetime_us)| *lifetime_us).max();
            let lifetime_us = asked_us.max(self.leases.get(name).map(|lease| lease.lifetime_us)).unwrap_or(0);
            if lifetime_us == 0 {
                break;
            }
            self.keep(now, owner, (*name, depth as u32), lifetime_us);
        }
    }

    /// Retains one block, at its depth in its chain.
    pub fn keep(&mut self, now: Time, owner: Owner, (name, depth): (BlockHash, u32), lifetime_us: u64) {
        let lease = Lease { owner, depth, lifetime_us, until: now.after(lifetime_us) };
        if self.take(&name).is_none() {
            self.changes.push((name, true));
        }
        self.leases.insert(name, lease);
        let own = self.tenants.entry(owner).or_default();
        own.insert((lease.until, Reverse(depth), name));
        let loser = if own.len() as u64 > self.quotas.of(owner) {
            Some(&*own)
        } else if self.leases.len() > self.blocks_max {
            self.tenants.values().max_by_key(|blocks| blocks.len())
        } else {
            None
        };
        if let Some(&(.., name)) = loser.and_then(BTreeSet::first) {
            self.forget(&name);
        }
    }

    /// Ends the leases that are over. O(tenants + expired).
    pub fn expire(&mut self, now: Time) {
        let over = self.tenants.values().flat_map(|blocks| blocks.iter().take_while(|(until, ..)| *until <= now));
        over.map(|(.., name)| *name).collect::<Vec<_>>().iter().for_each(|name| self.forget(name));
    }

    /// How much longer a block is retained; 0 if it is not.
    pub fn left_us(&self, now: Time, name: &BlockHash) -> u64 {
        self.leases.get(name).map_or(0, |lease| lease.until.since(now))
    }

    pub fn len(&self) -> usize {
        self.leases.len()
    }

    /// The retained blocks of all tenants but one.
    pub fn blocks_of_others(&self, owner: Owner) -> usize {
        self.len() - self.tenants.get(&owner).map_or(0, BTreeSet::len)
    }

    /// Blocks that became retained (`true`) or stopped being so, in order.
    pub fn take_changes(&mut self) -> Vec<(BlockHash, bool)> {
        core::mem::take(&mut self.changes)
    }

    fn forget(&mut self, name: &BlockHash) {
        self.take(name);
        self.changes.push((*name, false));
    }

    fn take(&mut self, name: &BlockHash) -> Option<Lease> {
        let lease = self.leases.remove(name)?;
        let own = self.tenants.get_mut(&lease.owner)?;
        own.remove(&(lease.until, Reverse(lease.depth), *name));
        if own.is_empty() {
            self.tenants.remove(&lease.owner);
        }
        Some(lease)
    }
}
