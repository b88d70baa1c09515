//! This gateway's traffic by time and tenant, for the charts of `/ui`: of the last 15 minutes, or of any period in the archive.

use std::collections::BTreeMap;

use millrace_admin::tenants::Recent;
use serde::Serialize;

use super::Record;
use crate::tenant::TenantId;

/// Buckets begin at multiples of this in Unix time, so that those of several gateways add up.
const BUCKET_MS: u64 = 10_000;
/// The buckets of one chart.
const BUCKETS: u64 = 90;
/// Buckets of all tenants: 15 minutes of 180 that are never idle. Beyond that, the oldest go first.
const BUCKETS_MAX: usize = 1 << 14;
/// Latencies are counted in classes that grow by a factor of 2^(1/8), about 9 %.
const CLASSES_PER_DOUBLING: f64 = 8.0;

/// At most 91 buckets for each tenant.
#[derive(Debug)]
pub(super) struct Charts {
    bucket_ms: u64,
    buckets: BTreeMap<(u64, TenantId), Bucket>,
}

/// What the charts take from one request.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Point {
    pub at_us: u64,
    pub ttft_us: Option<u64>,
    pub itl_us: Option<u64>,
    pub total_us: u64,
    pub prompt_tokens: u32,
    pub cached_tokens: u32,
    pub output_tokens: u32,
    pub kv_bytes: u64,
    pub met_slo: Option<bool>,
    pub is_open: bool,
    pub has_failed: bool,
}

/// What happened in the time of one bucket.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub(super) struct Bucket {
    at_ms: u64,
    arrivals: u64,
    /// Requests that ended, those among them that failed, and those that were served and missed their SLO.
    requests: u64,
    errors: u64,
    late: u64,
    /// Only in the newest bucket: open requests that have their first token, and those that do not.
    running: u64,
    waiting: u64,
    /// Of the requests that got their first token.
    prompt_tokens: u64,
    cached_tokens: u64,
    output_tokens: f64,
    kv_bytes: u64,
    /// Requests by latency in microseconds.
    ttft_us: BTreeMap<u64, u64>,
    itl_us: BTreeMap<u64, u64>,
    /// Lower bounds of TTFT: how long the `waiting` have waited, and how long those waited that ended without a token.
    waiting_us: BTreeMap<u64, u64>,
    unanswered_us: BTreeMap<u64, u64>,
    #[serde(skip)]
    ended: Recent,
}

impl Record {
    pub(super) fn point(&self) -> Point {
        Point {
            at_us: self.at_us,
            ttft_us: self.ttft_us(),
            itl_us: self.itl_us(),
            total_us: self.total_us(),
            prompt_tokens: self.totals.prompt_tokens,
            cached_tokens: self.totals.cached_tokens,
            output_tokens: self.totals.output_tokens,
            kv_bytes: self.totals.kv_bytes,
            met_slo: self.has_met_slo(),
            is_open: self.is_open(),
            has_failed: self.error.is_some(),
        }
    }
}

impl Point {
    /// A resumed request has tokens, and no TTFT.
    const fn has_token(&self) -> bool {
        self.ttft_us.is_some() || self.output_tokens > 0
    }

    /// What a request that has ended adds to its tenant's sums.
    fn recent(&self) -> Recent {
        let mut own =
            Recent { with_slo: self.met_slo.is_some().into(), met_slo: (self.met_slo == Some(true)).into(), ..Recent::default() };
        if let Some(ttft_us) = self.ttft_us {
            own.first_tokens = 1;
            own.first_token_us = ttft_us;
            own.prompt_tokens = self.prompt_tokens.into();
            own.cached_tokens = self.cached_tokens.into();
        }
        own
    }
}

impl Default for Charts {
    fn default() -> Self {
        Self::for_period(0)
    }
}

/// The time of one bucket in a chart of this period. It is a multiple of the live charts' bucket.
pub(crate) fn bucket_ms(period_ms: u64) -> u64 {
    period_ms.div_ceil(BUCKETS * BUCKET_MS).max(1) * BUCKET_MS
}

impl Charts {
    pub(super) fn for_period(period_ms: u64) -> Self {
        Self { bucket_ms: bucket_ms(period_ms), buckets: BTreeMap::new() }
    }

    /// Counts a request, as far as it has come.
    pub(super) fn add(&mut self, tenant: &TenantId, point: &Point) {
        let after_ms = |offset_us: u64| (point.at_us + offset_us) / 1000;
        let end_ms = after_ms(point.total_us);
        let first_token_ms = after_ms(point.ttft_us.unwrap_or(0)).min(end_ms);

        self.bucket(tenant, after_ms(0)).arrivals += 1;
        self.add_tokens(tenant, first_token_ms..end_ms + 1, point.output_tokens);
        if let Some(ttft_us) = point.ttft_us {
            let bucket = self.bucket(tenant, first_token_ms);
            bucket.prompt_tokens += u64::from(point.prompt_tokens);
            bucket.cached_tokens += u64::from(point.cached_tokens);
            count(&mut bucket.ttft_us, ttft_us);
        }
        self.bucket(tenant, end_ms).add_latest(point);
    }

    /// Drops the buckets that a chart up to this time does not show.
    pub(super) fn forget_old(&mut self, now_ms: u64) {
        let kept_ms = (BUCKETS + 1) * self.bucket_ms;
        while let Some(oldest) = self.buckets.first_entry().filter(|oldest| oldest.key().0 + kept_ms <= now_ms) {
            oldest.remove();
        }
    }

    /// Counts a KV transfer that was reported after its request ended.
    pub(super) fn add_transfer(&mut self, now_ms: u64, tenant: &TenantId, bytes: u64) {
        self.bucket(tenant, now_ms).kv_bytes += bytes;
    }

    /// Spreads tokens evenly over the time in which they were generated.
    fn add_tokens(&mut self, tenant: &TenantId, during_ms: std::ops::Range<u64>, tokens: u32) {
        let per_ms = f64::from(tokens) / (during_ms.end - during_ms.start) as f64;
        let mut from_ms = during_ms.start.max(during_ms.end.saturating_sub(BUCKETS * self.bucket_ms));
        while from_ms < during_ms.end && tokens > 0 {
            let to_ms = (from_ms + 1).next_multiple_of(self.bucket_ms).min(during_ms.end);
            self.bucket(tenant, from_ms).output_tokens += per_ms * (to_ms - from_ms) as f64;
            from_ms = to_ms;
        }
    }

    fn bucket(&mut self, tenant: &TenantId, at_ms: u64) -> &mut Bucket {
        while self.buckets.len() > BUCKETS_MAX {
            self.buckets.pop_first();
        }
        self.buckets.entry((at_ms - at_ms % self.bucket_ms, tenant.to_owned())).or_default()
    }

    /// The sums of the last minute's buckets, by the tenant's name.
    pub(super) fn last_minute(&self, now_ms: u64) -> BTreeMap<String, Recent> {
        let mut sums: BTreeMap<String, Recent> = BTreeMap::new();
        for ((_, tenant), bucket) in self.buckets.iter().rev().take_while(|((at_ms, _), _)| at_ms + 60_000 >= now_ms) {
            sums.entry(tenant.name.clone()).or_default().add(&bucket.ended);
        }
        sums
    }

    /// Adds the buckets of one tenant, or of all, to `sums`, which is by time.
    pub(super) fn sum_into(&self, tenant: Option<&TenantId>, sums: &mut BTreeMap<u64, Bucket>) {
        let wanted = self.buckets.iter().filter(|((_, of), _)| tenant.is_none_or(|tenant| tenant.matches(of)));
        for (&(at_ms, _), bucket) in wanted {
            sums.entry(at_ms).or_insert_with(|| Bucket { at_ms, ..Bucket::default() }).add(bucket);
        }
    }
}

impl Bucket {
    /// Counts what a request does now, or how it has just ended.
    fn add_latest(&mut self, point: &Point) {
        if let Some(itl_us) = point.itl_us {
            count(&mut self.itl_us, itl_us);
        }
        match (point.is_open, point.has_token()) {
            (true, true) => self.running += 1,
            (true, false) => {
                self.waiting += 1;
                count(&mut self.waiting_us, point.total_us);
            }
            (false, has_token) => {
                self.requests += 1;
                self.ended.add(&point.recent());
                self.errors += u64::from(point.has_failed);
                self.late += u64::from(!point.has_failed && point.met_slo == Some(false));
                self.kv_bytes += point.kv_bytes;
                if !has_token && point.prompt_tokens > 0 {
                    count(&mut self.unanswered_us, point.total_us);
                }
            }
        }
    }

    fn add(&mut self, other: &Self) {
        self.arrivals += other.arrivals;
        self.running += other.running;
        self.waiting += other.waiting;
        self.requests += other.requests;
        self.errors += other.errors;
        self.late += other.late;
        self.prompt_tokens += other.prompt_tokens;
        self.cached_tokens += other.cached_tokens;
        self.output_tokens += other.output_tokens;
        self.kv_bytes += other.kv_bytes;
        for (sum, counts) in [
            (&mut self.ttft_us, &other.ttft_us),
            (&mut self.itl_us, &other.itl_us),
            (&mut self.waiting_us, &other.waiting_us),
            (&mut self.unanswered_us, &other.unanswered_us),
        ] {
            counts.iter().for_each(|(class, count)| *sum.entry(*class).or_default() += count);
        }
    }
}

fn count(classes: &mut BTreeMap<u64, u64>, us: u64) {
    *classes.entry(class_of(us)).or_default() += 1;
}

fn class_of(us: u64) -> u64 {
    (((us.max(1) as f64).log2() * CLASSES_PER_DOUBLING).round() / CLASSES_PER_DOUBLING).exp2().round() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_spread_over_their_time_and_stay_with_their_tenant_for_15_minutes() {
        let mut history = Charts::default();
        let (acme, successor) = (TenantId::of("acme", 1), TenantId::of("acme", 2));
        history.add_tokens(&acme, 15_000..35_000, 200);
        history.add_tokens(&successor, 20_000..20_001, 7);
        let mut tokens = |now_ms, tenant| {
            let mut sums = BTreeMap::new();
            history.forget_old(now_ms);
            history.sum_into(tenant, &mut sums);
            sums.into_values().map(|bucket| (bucket.at_ms, bucket.output_tokens.round() as u64)).collect::<Vec<_>>()
        };
        assert_eq!(tokens(35_000, Some(&acme)), [(10_000, 50), (20_000, 100), (30_000, 50)]);
        assert_eq!(tokens(35_000, Some(&successor)), [(20_000, 7)]);
        assert_eq!(tokens(20_000 + BUCKETS * BUCKET_MS, None), [(20_000, 107), (30_000, 50)]);
    }

    #[test]
    fn a_latency_class_is_within_five_percent() {
        assert!([50, 999, 123_456, 7_000_000].into_iter().all(|us| class_of(us).abs_diff(us) * 20 <= us));
    }

    #[test]
    fn many_tenants_shorten_the_history() {
        let mut history = Charts::default();
        for number in 0..2 * BUCKETS_MAX as u64 {
            history.add_transfer(number / 1024 * BUCKET_MS, &TenantId::of("t", number), 1);
        }
        assert_eq!((history.buckets.len(), history.buckets.keys().nth(1).unwrap().0), (BUCKETS_MAX + 1, 16 * BUCKET_MS));
    }
}
