//! Each tenant's stored bytes as one gateway knows them, and when to count them again. Does no I/O.
//!
//! Gateways share only the store. Each adds its own writes to its last count, and counts again after it has written an eighth of the
//! quota, so together they overshoot by about that much each.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use millrace_types::identity::Owner;

/// The least that an object counts, which bounds their number.
const OBJECT_BYTES_MIN: u64 = 4096;
/// A tenant counts as at its quota for this long after a refusal, unless space is freed.
const REFUSAL_MEMORY: Duration = Duration::from_secs(300);
const RECOUNT_SHARE: u64 = 8;
/// A tenant's next sweep waits so many times as long as its last one took.
const REST_FACTOR: u32 = 20;

pub(super) struct Quotas {
    quota_bytes: u64,
    /// Between the sweeps of a tenant that is not near its quota.
    interval: Duration,
    tenants: HashMap<Owner, Usage>,
}

#[derive(Default)]
struct Usage {
    bytes: u64,
    /// By this gateway, since its last sweep began.
    written_bytes: u64,
    was_refused: bool,
    /// When a write was last refused, and the bytes that it would have taken.
    last_refusal: Option<(Instant, u64)>,
    /// The hashes of the shared values that `bytes` includes.
    shared: HashSet<String>,
    /// This gateway has seen the tenant exist, so its absence means that it was deleted.
    was_seen: bool,
    /// When its last sweep ended, and how long it took.
    swept: Option<(Instant, Duration)>,
}

/// What a sweep has left of a tenant's objects.
#[derive(Debug, Default)]
pub(super) struct Counted {
    pub(super) responses: u64,
    pub(super) bytes: u64,
    pub(super) shared: HashSet<String>,
    /// Responses that it has removed.
    pub(super) removed: u64,
}

/// Why a tenant's objects are listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    Exists,
    Deleted,
    /// It may be newer than this replica's state.
    Unknown,
}

/// What an object counts.
pub(super) fn cost(bytes: u64) -> u64 {
    bytes.max(OBJECT_BYTES_MIN)
}

impl Quotas {
    pub(super) fn new(quota_bytes: u64, interval: Duration) -> Self {
        Self { quota_bytes, interval, tenants: HashMap::new() }
    }

    /// Whether an object would fit. The error is the quota that it would exceed.
    pub(super) fn check(&mut self, now: Instant, tenant: Owner, bytes: u64) -> Result<(), u64> {
        let usage = self.tenants.entry(tenant).or_default();
        usage.was_seen = true;
        if usage.bytes + cost(bytes) > self.quota_bytes {
            (usage.was_refused, usage.last_refusal) = (true, Some((now, cost(bytes))));
            return Err(self.quota_bytes);
        }
        Ok(())
    }

    /// Counts an object that is about to be written, if it passes [`Self::check`].
    pub(super) fn reserve(&mut self, now: Instant, tenant: Owner, bytes: u64) -> Result<(), u64> {
        self.check(now, tenant, bytes).map(|()| self.add(tenant, bytes))
    }

    /// Counts an object, also beyond the quota.
    pub(super) fn add(&mut self, tenant: Owner, bytes: u64) {
        let usage = self.tenants.entry(tenant).or_default();
        usage.bytes += cost(bytes);
        usage.written_bytes += cost(bytes);
    }

    /// [`Self::reserve`] for a shared value, which counts once.
    pub(super) fn reserve_shared(&mut self, now: Instant, tenant: Owner, hash: &str, bytes: u64) -> Result<(), u64> {
        if self.tenants.get(&tenant).is_none_or(|usage| !usage.shared.contains(hash)) {
            self.reserve(now, tenant, bytes)?;
            self.tenants.entry(tenant).or_default().shared.insert(hash.into());
        }
        Ok(())
    }

    pub(super) const fn quota_bytes(&self) -> u64 {
        self.quota_bytes
    }

    pub(super) fn bytes_of(&self, tenant: Owner) -> u64 {
        self.tenants.get(&tenant).map_or(0, |usage| usage.bytes)
    }

    /// Whether a write of the tenant was refused lately, and would be again.
    pub(super) fn is_full(&self, now: Instant, tenant: Owner) -> bool {
        let refusal = self.tenants.get(&tenant).and_then(|usage| usage.last_refusal);
        refusal.is_some_and(|(at, bytes)| now < at + REFUSAL_MEMORY && self.bytes_of(tenant) + bytes > self.quota_bytes)
    }

    /// An object was deleted, or could not be written.
    pub(super) fn release(&mut self, tenant: Owner, bytes: u64) {
        self.tenants.entry(tenant).and_modify(|usage| usage.bytes = usage.bytes.saturating_sub(cost(bytes)));
    }

    /// The store has a folder of this tenant.
    pub(super) fn found(&mut self, tenant: Owner) {
        self.tenants.entry(tenant).or_default();
    }

    /// The tenants to sweep now.
    pub(super) fn due(&mut self, now: Instant, exists: impl Fn(Owner) -> bool) -> Vec<(Owner, Standing)> {
        let due = self.tenants.iter_mut().filter_map(|(&tenant, usage)| {
            usage.was_seen |= exists(tenant);
            let standing = match (exists(tenant), usage.was_seen) {
                (true, _) => Standing::Exists,
                (false, true) => Standing::Deleted,
                (false, false) => Standing::Unknown,
            };
            let is_urgent =
                standing == Standing::Deleted || usage.was_refused || usage.written_bytes > self.quota_bytes / RECOUNT_SHARE;
            let wait = if is_urgent { Duration::ZERO } else { self.interval };
            usage.swept.is_none_or(|(ended, took)| now >= ended + wait.max(took * REST_FACTOR)).then_some((tenant, standing))
        });
        due.collect()
    }

    pub(super) fn begin_sweep(&mut self, tenant: Owner) {
        self.tenants.entry(tenant).and_modify(|usage| (usage.written_bytes, usage.was_refused) = (0, false));
    }

    /// `counted` is what a sweep of that span left, unless it failed. What was written meanwhile may count twice until the next.
    pub(super) fn end_sweep(&mut self, tenant: Owner, span: std::ops::Range<Instant>, counted: Option<Counted>) {
        let Some(usage) = self.tenants.get_mut(&tenant) else { return };
        usage.swept = Some((span.end, span.end - span.start));
        let Some(counted) = counted else { return };
        // A write that was counted before the sweep may finish after it. Its tenant must stay known, or a deletion would leave it.
        let may_have_write = usage.bytes > 0 && counted.removed == 0;
        (usage.bytes, usage.shared) = (counted.bytes + usage.written_bytes, counted.shared);
        if usage.bytes == 0 && !may_have_write {
            self.tenants.remove(&tenant);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tenant_whose_first_write_outlasts_a_sweep_is_swept_when_it_is_deleted() {
        let now = Instant::now();
        let mut quotas = Quotas::new(1 << 30, Duration::from_secs(3600));
        quotas.reserve(now, Owner(1), 100).unwrap();
        quotas.begin_sweep(Owner(1));
        quotas.end_sweep(Owner(1), now..now, Some(Counted::default()));
        assert_eq!(quotas.due(now, |_| false), [(Owner(1), Standing::Deleted)]);
    }
}
