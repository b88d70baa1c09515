//! Counts the requests that were shed or late, for `doctor`, `top` and the alert.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use millrace_admin::health::SloMisses;

use super::Record;

const BUCKET_MS: u64 = 30_000;
const WINDOW_MS: u64 = SloMisses::WINDOW_MINUTES * 60_000;
/// Buckets of all models and tenants. Beyond that, the oldest go first.
const BUCKETS_MAX: usize = 1 << 13;
/// Pairs of a model and a tenant in one answer. Those with the most misses are kept.
const REPORTED_MAX: usize = 64;

/// The labels of the metric.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MissKind {
    pub model: String,
    /// `refused` or `late`.
    pub outcome: &'static str,
    pub bottleneck: &'static str,
}

#[derive(Debug, Default)]
pub(super) struct Misses {
    /// By time, model and tenant.
    buckets: BTreeMap<(u64, String, String), SloMisses>,
    pub totals: BTreeMap<MissKind, u64>,
}

impl Misses {
    /// Counts a request that has ended. The flex tier has asked to yield, so it misses nothing.
    pub fn add(&mut self, now_ms: u64, record: &Record) {
        let Some(model) = record.model.as_ref().filter(|_| !record.is_flex) else { return };
        while self.buckets.first_key_value().is_some_and(|((at_ms, ..), _)| at_ms + WINDOW_MS < now_ms)
            || self.buckets.len() >= BUCKETS_MAX
        {
            self.buckets.pop_first();
        }

        let bucket = self.buckets.entry((now_ms - now_ms % BUCKET_MS, model.clone(), record.tenant.name.clone())).or_default();
        bucket.requests += 1;
        let Some(bottleneck) = record.bottleneck() else { return };
        let (outcome, count) = if record.is_shed() { ("refused", &mut bucket.refused) } else { ("late", &mut bucket.late) };
        *count += 1;
        *bucket.bottlenecks.entry(bottleneck.into()).or_default() += 1;
        *self.totals.entry(MissKind { model: model.clone(), outcome, bottleneck }).or_default() += 1;
    }

    pub fn recent(&self, now_ms: u64) -> Vec<SloMisses> {
        let mut sums = BTreeMap::new();
        for ((_, model, tenant), bucket) in self.buckets.iter().filter(|((at_ms, ..), _)| at_ms + WINDOW_MS >= now_ms) {
            let empty = || SloMisses { model: model.clone(), tenant: tenant.clone(), ..SloMisses::default() };
            sums.entry((model, tenant)).or_insert_with(empty).add(bucket);
        }

        let mut sums = Vec::from_iter(sums.into_values());
        sums.sort_by_key(|sum| Reverse((sum.missed(), sum.requests)));
        sums.truncate(REPORTED_MAX);
        sums
    }
}
