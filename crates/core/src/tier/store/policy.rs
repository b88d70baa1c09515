//! What operators decide for a tier: quotas and evictions, including those from before this process.
//!
//! The storage keeps the log index up to which it has seen every eviction. That mark is written only after the deletions, so a crash
//! repeats an eviction and never loses one.

use alloc::vec::Vec;

use super::Store;
use crate::identity::Owner;
use crate::ids::{BlockHash, Time};
use crate::message::Evict;
use crate::planted::{TierBug, planted_tier};
use crate::tier::{Cause, Job, Quotas};

/// Evictions remembered while they cannot be carried out; more become one eviction of everything.
const EVICTIONS_MAX: usize = 512;
/// Of an eviction, so many blocks are looked up in the pool, so that they count once.
const COUNTED_BLOCKS_MAX: usize = 1 << 15;

/// How far the storage has followed the log's evictions.
#[derive(Debug, Default)]
pub(super) struct Mark {
    /// On the storage, once it has been opened.
    pub stored: Option<u64>,
    /// What this process has heard of.
    heard: Option<u64>,
    /// Evictions from before this process, until `stored` is known.
    earlier: Vec<(u64, Evict)>,
}

impl Mark {
    /// The earlier evictions that the storage has not seen, as soon as that can be told.
    pub(super) fn take_missed(&mut self) -> Vec<Evict> {
        let Some(stored) = self.stored else { return Vec::new() };
        let missed = |(index, _): &(u64, Evict)| *index > stored && !planted_tier(TierBug::MissedEvictionIgnored);
        self.earlier.drain(..).filter(missed).map(|(_, what)| what).collect()
    }
}

/// `None` if an eviction may concern any tenant.
pub(super) const fn owner_of(what: &Evict) -> Option<Owner> {
    if let Evict::Owner(owner) = what { Some(*owner) } else { None }
}

impl Store {
    /// Carries out an operator's eviction, now or as soon as possible. Returns how many blocks are known to go. Of the first few
    /// thousand, it counts only those for which `counts` holds.
    pub fn evict(&mut self, now: Time, what: &Evict, dry_run: bool, counts: impl Fn(&BlockHash) -> bool) -> u64 {
        let trees = self.index.select(what);
        let blocks = trees.blocks;
        let uncounted = self.index.blocks(&trees).flatten().take(COUNTED_BLOCKS_MAX).filter(|name| !counts(name)).count();
        if !dry_run {
            match what {
                Evict::All => self.backlog.forget(None),
                Evict::Owner(owner) => self.backlog.forget(Some(*owner)),
                Evict::Prompt(_) => {}
            }
            self.evictions.push(what.clone());
            self.index.drop_strays(owner_of(what));
            if !planted_tier(TierBug::EvictionMissesDisk) {
                self.load.deleted.count(Cause::Operator, self.index.doom(trees));
            }
            self.reap(now);
        }
        if self.evictions.len() > EVICTIONS_MAX {
            (self.evictions, self.applied_evictions) = (alloc::vec![Evict::All], 0);
        }
        blocks - uncounted as u64
    }

    /// Takes the log's evictions from before this process, and carries out those that the storage has not seen.
    pub fn catch_up(&mut self, now: Time, earlier: &[(u64, Evict)]) {
        self.mark.earlier = earlier.to_vec();
        self.mark.take_missed().iter().for_each(|what| _ = self.evict(now, what, false, |_| true));
    }

    /// Every eviction up to this log index has been passed to this store.
    pub const fn heard(&mut self, index: u64) {
        self.mark.heard = Some(index);
    }

    /// Deletes the records of tenants that were deleted while this node was not running.
    pub fn keep_tenants(&mut self, now: Time, existing: &[Owner]) {
        let Some(inherited) = self.inherited.as_mut().map(core::mem::take) else {
            self.existing = Some(existing.to_vec());
            return;
        };
        for owner in inherited.into_iter().filter(|owner| !existing.contains(owner)) {
            self.evict(now, &Evict::Owner(owner), false, |_| true);
        }
    }

    /// Until the first call no quota applies, because the default could cut a tenant that has a larger one.
    pub fn set_quotas(&mut self, now: Time, own: &[(Owner, u64)]) {
        let quotas = Quotas::new(own, self.limits.tenant_bytes);
        if quotas == self.quotas {
            return;
        }
        let (bytes, record_bytes) = (self.limits.bytes, self.record_bytes);
        let blocks = |quota: u64| (if quota < bytes { quota } else { bytes / 2 }) / record_bytes;
        let retained: Vec<_> = own.iter().map(|(owner, quota)| (*owner, blocks(*quota))).collect();
        self.retention.set_quotas(Quotas::new(&retained, blocks(self.limits.tenant_bytes)));
        self.apply_retention();
        self.index.set_quotas(quotas.clone());
        self.reap(now);
        (self.quotas, self.refused, self.sweeps.due) = (quotas, None, now);
    }

    pub const fn knows_quotas(&self) -> bool {
        self.quotas.are_known()
    }

    /// Moves the mark once nothing is left to delete.
    pub(super) fn write_mark(&mut self, now: Time) {
        let due = self.mark.heard.filter(|heard| self.mark.stored != Some(*heard));
        if let Some(index) = due.filter(|_| self.is_readable() && self.removals == 0) {
            self.mark.stored = Some(index);
            self.update(now, Job::Mark(index));
        }
    }
}
