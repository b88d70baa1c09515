//! Prompt caching: which blocks a client asked to keep, and until when. Any use of a block renews its lifetime.
//!
//! Retention only orders eviction, so it never makes a request wait. Over its quota a tenant loses what would expire first.
//! One lease covers a chain up to where it branches or its lifetime changes, so a turn renews a long history in a few steps.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::cmp::Reverse;

use hashbrown::HashMap;
use millrace_types::identity::Owner;
use millrace_types::ids::{BlockHash, Time};

use super::Quotas;

type LeaseId = u64;

/// Consecutive blocks of one chain.
#[derive(Debug)]
struct Lease {
    id: LeaseId,
    owner: Owner,
    /// The depth of the first block.
    depth: usize,
    blocks: Vec<BlockHash>,
    lifetime_us: u64,
    until: Time,
}

#[derive(Debug, Default)]
struct Tenant {
    blocks: usize,
    /// The end of a chain comes before its start.
    by_expiry: BTreeSet<(Time, Reverse<usize>, LeaseId)>,
}

/// The retained blocks of one tier, cached or not.
#[derive(Debug, Default)]
pub(crate) struct Retention {
    blocks_max: usize,
    /// In blocks.
    quotas: Quotas,
    by_block: HashMap<BlockHash, LeaseId>,
    leases: HashMap<LeaseId, Lease>,
    last_id: LeaseId,
    tenants: BTreeMap<Owner, Tenant>,
    changes: Vec<(BlockHash, bool)>,
}

impl Retention {
    pub fn new(blocks_max: usize, tenant_blocks_max: usize) -> Self {
        Self { blocks_max, quotas: Quotas::new(&[], tenant_blocks_max as u64), ..Self::default() }
    }

    /// Takes quotas in blocks, and ends the leases that exceed them.
    pub fn set_quotas(&mut self, quotas: Quotas) {
        self.quotas = quotas;
        for owner in Vec::from_iter(self.tenants.keys().copied()) {
            self.enforce_limits(owner);
        }
    }

    /// A request uses `chain`, and asks to keep some prefixes of it: their blocks and lifetimes.
    pub fn used(&mut self, now: Time, owner: Owner, chain: &[BlockHash], asked: &[(usize, u64)]) {
        let blocks = chain.len().min(self.quotas.of(owner) as usize);
        self.keep(now, owner, (&chain[..blocks], 0), asked);
    }

    /// As [`Self::used`], for a part of a chain and the depth at which it starts. It compares the blocks that are retained already,
    /// and indexes only the others.
    pub fn keep(&mut self, now: Time, owner: Owner, (part, depth): (&[BlockHash], usize), asked: &[(usize, u64)]) {
        let mut done = 0;
        let mut previous = None;
        while done < part.len() {
            let longest =
                asked.iter().filter(|(blocks, _)| done < *blocks).map(|&(blocks, lifetime_us)| (lifetime_us, blocks)).max();
            let (asked_us, asked_blocks) = longest.unwrap_or((0, part.len()));
            let wanted = &part[done..asked_blocks.min(part.len())];

            let mut lease;
            if let Some(&id) = self.by_block.get(&wanted[0]) {
                let is_raised = asked_us > self.leases[&id].lifetime_us;
                lease = self.take_common(id, if is_raised { wanted } else { &part[done..] });
                done += lease.blocks.len();
            } else if asked_us > 0 {
                lease = match previous.filter(|id| self.leases[id].lifetime_us == asked_us) {
                    Some(id) => self.take(id),
                    None => {
                        Lease { id: self.next_id(), owner, depth: depth + done, blocks: Vec::new(), lifetime_us: 0, until: now }
                    }
                };
                done += self.extend(&mut lease, wanted);
            } else {
                break;
            }

            lease.lifetime_us = lease.lifetime_us.max(asked_us);
            lease.until = now.after(lease.lifetime_us);
            previous = Some(lease.id);
            self.put(lease);
        }
        self.enforce_limits(owner);
    }

    /// Ends the leases that are over. O(tenants + expired blocks).
    pub fn expire(&mut self, now: Time) {
        let over = self.tenants.values().flat_map(|tenant| tenant.by_expiry.iter().take_while(|(until, ..)| *until <= now));
        for id in Vec::from_iter(over.map(|(.., id)| *id)) {
            self.shorten(id, usize::MAX);
        }
    }

    /// How much longer a block is retained; 0 if it is not.
    pub fn left_us(&self, now: Time, name: &BlockHash) -> u64 {
        self.by_block.get(name).map_or(0, |id| self.leases[id].until.since(now))
    }

    pub fn len(&self) -> usize {
        self.by_block.len()
    }

    /// The retained blocks of all tenants but one.
    pub fn blocks_of_others(&self, owner: Owner) -> usize {
        self.len() - self.tenants.get(&owner).map_or(0, |tenant| tenant.blocks)
    }

    /// Blocks that became retained (`true`) or stopped being so, in order.
    pub fn take_changes(&mut self) -> Vec<(BlockHash, bool)> {
        core::mem::take(&mut self.changes)
    }

    /// Brings a tenant within its quota. Then the tenants with the most blocks lose what exceeds the tier's limit.
    fn enforce_limits(&mut self, owner: Owner) {
        let quota = self.quotas.of(owner) as usize;
        while let Some(tenant) = self.tenants.get(&owner).filter(|tenant| tenant.blocks > quota) {
            self.shorten(tenant.first_to_expire(), tenant.blocks - quota);
        }
        while self.len() > self.blocks_max {
            let largest = self.tenants.values().max_by_key(|tenant| tenant.blocks).expect("a block has a tenant");
            self.shorten(largest.first_to_expire(), 1);
        }
    }

    /// Adds the leading blocks that no lease has, and returns their number.
    fn extend(&mut self, lease: &mut Lease, blocks: &[BlockHash]) -> usize {
        let added = blocks.iter().take_while(|hash| self.by_block.try_insert(**hash, lease.id).is_ok()).count();
        lease.blocks.extend(&blocks[..added]);
        self.changes.extend(blocks[..added].iter().map(|hash| (*hash, true)));
        added
    }

    /// Drops up to so many blocks from the end of a lease.
    fn shorten(&mut self, id: LeaseId, blocks: usize) {
        let mut lease = self.take(id);
        for hash in lease.blocks.drain(lease.blocks.len().saturating_sub(blocks)..).rev() {
            assert_eq!(self.by_block.remove(&hash), Some(id), "a block has one lease");
            self.changes.push((hash, false));
        }
        self.put(lease);
    }

    /// Takes out the part of a lease that `blocks` begins with. The parts before and after it keep their expiry.
    fn take_common(&mut self, id: LeaseId, blocks: &[BlockHash]) -> Lease {
        let mut lease = self.take(id);
        let start = lease.blocks.iter().position(|hash| *hash == blocks[0]).expect("the lease has the block");
        if start > 0 {
            let rest = self.split_off(&mut lease, start);
            self.put(core::mem::replace(&mut lease, rest));
        }

        let common = lease.blocks.iter().zip(blocks).take_while(|(own, other)| own == other).count();
        let rest = self.split_off(&mut lease, common);
        self.put(rest);
        lease
    }

    fn split_off(&mut self, lease: &mut Lease, at: usize) -> Lease {
        let rest = Lease { id: self.next_id(), depth: lease.depth + at, blocks: lease.blocks.split_off(at), ..*lease };
        for hash in &rest.blocks {
            self.by_block.insert(*hash, rest.id);
        }
        rest
    }

    const fn next_id(&mut self) -> LeaseId {
        self.last_id += 1;
        self.last_id
    }

    /// Takes a lease out for a change. Its blocks stay indexed.
    fn take(&mut self, id: LeaseId) -> Lease {
        let lease = self.leases.remove(&id).expect("a listed lease exists");
        let tenant = self.tenants.get_mut(&lease.owner).expect("a lease has a tenant");
        assert!(tenant.by_expiry.remove(&(lease.until, Reverse(lease.depth), id)), "a lease is listed by its expiry");
        tenant.blocks -= lease.blocks.len();
        if tenant.blocks == 0 {
            self.tenants.remove(&lease.owner);
        }
        lease
    }

    fn put(&mut self, mut lease: Lease) {
        if lease.blocks.is_empty() {
            return;
        }
        if lease.blocks.capacity() > 4 * lease.blocks.len() {
            lease.blocks.shrink_to_fit();
        }

        let tenant = self.tenants.entry(lease.owner).or_default();
        tenant.blocks += lease.blocks.len();
        tenant.by_expiry.insert((lease.until, Reverse(lease.depth), lease.id));
        self.leases.insert(lease.id, lease);
    }
}

impl Tenant {
    fn first_to_expire(&self) -> LeaseId {
        self.by_expiry.first().expect("a listed tenant has a lease").2
    }
}

#[cfg(test)]
mod tests {
    use millrace_types::sampling::mix;

    use super::*;

    /// Chains of different branches share their first 8 blocks.
    fn chain(branch: u64, blocks: u64) -> Vec<BlockHash> {
        (0..blocks).map(|depth| BlockHash(u128::from(depth | if depth < 8 { 0 } else { branch << 32 }).to_le_bytes())).collect()
    }

    #[test]
    fn a_growing_history_has_one_lease_and_changes_only_its_new_blocks() {
        let mut retention = Retention::new(10_000, 10_000);
        for turn in 1..100 {
            retention.used(Time(turn), Owner(1), &chain(1, 40 * turn), &[(40 * turn as usize, 50)]);
            assert_eq!((retention.leases.len(), retention.take_changes().len()), (1, 40));
        }
    }

    #[test]
    fn each_block_expires_as_if_it_had_a_lease_of_its_own() {
        let mut retention = Retention::new(1000, 1000);
        let mut expected = BTreeMap::<BlockHash, (u64, u64)>::new();
        for now in 0..3000 {
            let random = |salt: u64, bound: u64| mix(now * 8 + salt) % bound;
            let used = chain(random(0, 5), random(1, 24));
            let asked = [2, 4].map(|salt| (random(salt, 30) as usize, random(salt + 1, 12)));
            retention.expire(Time(now));
            retention.used(Time(now), Owner(1), &used, &asked);

            expected.retain(|_, (_, until)| *until > now);
            for (depth, hash) in used.iter().enumerate() {
                let lifetimes = asked.iter().filter(|(blocks, _)| depth < *blocks).map(|(_, lifetime)| *lifetime);
                let Some(lifetime @ 1..) = lifetimes.chain(expected.get(hash).map(|known| known.0)).max() else { break };
                expected.insert(*hash, (lifetime, now + lifetime));
            }
            assert_eq!(retention.len(), expected.len());
            for (hash, (_, until)) in &expected {
                assert_eq!(retention.left_us(Time(now), hash), until - now);
            }
        }
    }
}
