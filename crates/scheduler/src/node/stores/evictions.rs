//! What operators delete from a node's storage. The log has every eviction, so storage that was away catches up by its log index.

use millrace_types::identity::Owner;
use millrace_types::ids::{BlockHash, Time};
use millrace_types::message::{Evict, LoadEnd, StoragePolicy};

use super::Stores;
use crate::node::context::Context;
use crate::tier::Medium;

impl Stores {
    /// Evicts from storage. Returns the blocks that go and that the pool lacks, so that a block in both counts once.
    pub fn evict(&mut self, cx: &mut Context, what: &Evict, dry_run: bool) -> u64 {
        let mut blocks = 0;
        for store in &mut self.tiers {
            blocks += store.evict(cx.now, what, dry_run, |name| cx.batch.resident(name).is_none());
        }
        self.drain(cx);
        blocks
    }

    /// Deletes these blocks, and all that continue them.
    pub fn drop_trees(&mut self, cx: &mut Context, roots: &[BlockHash]) {
        for store in &mut self.tiers {
            store.drop_trees(cx.now, roots);
        }
        self.drain(cx);
    }

    /// Deletes the disk's records of all other tenants.
    pub fn keep_tenants(&mut self, cx: &mut Context, owners: &[Owner]) {
        if let Some(disk) = self.store_mut(Medium::Disk) {
            disk.keep_tenants(cx.now, owners);
        }
        self.drain(cx);
    }

    /// The log index of the newest policy that was taken.
    pub const fn policy_index(&self) -> Option<u64> {
        self.policy_index
    }

    /// Every eviction up to this log index has been passed to the tiers.
    pub fn heard(&mut self, index: u64) {
        for store in &mut self.tiers {
            store.heard(index);
        }
    }

    /// Takes a policy whose evictions since [`Self::policy_index`] have been carried out. The first policy lists evictions from before
    /// this process, which only storage can have missed.
    pub fn take_policy(&mut self, cx: &mut Context, policy: &StoragePolicy) {
        let is_first = self.policy_index.replace(policy.index).is_none();
        for store in &mut self.tiers {
            if is_first {
                store.catch_up(cx.now, &policy.evictions);
            }
            store.heard(policy.index);
            store.set_quotas(cx.now, &policy.quotas);
        }
        self.drain(cx);
    }

    /// Why the storage lacks blocks of a chain that it had.
    pub fn why_gone(&self, now: Time, owner: Owner, chain: &[BlockHash]) -> LoadEnd {
        let was_deleted = self.iter().any(|store| store.has_deleted(now, owner, chain));
        if was_deleted { LoadEnd::Deleted } else { LoadEnd::Evicted }
    }
}
