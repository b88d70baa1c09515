//! This gateway's traffic of the last 15 minutes, by tenant, for the live page's charts.

use std::collections::BTreeMap;

use millrace_admin::tenants::Recent;
use millrace_telemetry::trace::unix_ms;
use serde::Serialize;

use super::Record;
use crate::tenant::TenantId;

/// Buckets begin at multiples of this in Unix time, so that those of several gateways add up.
const BUCKET_MS: u64 = 10_000;
const KEPT_MS: u64 = 15 * 60_000;
/// Buckets of all tenants: 15 minutes of 180 that are never idle. Beyond that, the oldest go first.
const BUCKETS_MAX: usize = 1 << 14;
/// Latencies are counted in classes that grow by a factor of 2^(1/8), about 9 %.
const CLASSES_PER_DOUBLING: f64 = 8.0;

/// At most 91 buckets for each tenant.
#[derive(Debug, Default)]
pub(super) struct History(BTreeMap<(u64, TenantId), Bucket>);

/// What happened in ten seconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub(super) struct Bucket {
    at_ms: u64,
    arrivals: u64,
    /// Requests that ended, and those among them that failed.
    requests: u64,
    errors: u64,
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

/// What one request that has ended adds to its tenant's sums.
fn recent(record: &Record) -> Recent {
    let has_met_slo = record.has_met_slo();
    let mut own =
        Recent { with_slo: has_met_slo.is_some().into(), met_slo: (has_met_slo == Some(true)).into(), ..Recent::default() };
    if let Some(at) = record.first_token {
        own.first_tokens = 1;
        own.first_token_us = record.offset_us(at);
        own.prompt_tokens = record.totals.prompt_tokens.into();
        own.cached_tokens = record.totals.cached_tokens.into();
    }
    own
}

impl History {
    /// Counts a request, as far as it has come.
    pub(super) fn add(&mut self, now_ms: u64, record: &Record) {
        let (tenant, totals) = (&record.tenant, &record.totals);
        self.bucket(tenant, unix_ms(record.arrived).min(now_ms)).arrivals += 1;
        if let Some(at) = record.first_token {
            let at_ms = unix_ms(at).min(now_ms);
            self.add_tokens(tenant, at_ms..now_ms + 1, totals.output_tokens);
            let bucket = self.bucket(tenant, at_ms);
            bucket.prompt_tokens += u64::from(totals.prompt_tokens);
            bucket.cached_tokens += u64::from(totals.cached_tokens);
            count(&mut bucket.ttft_us, record.offset_us(at));
        }
        self.bucket(tenant, now_ms).add_latest(record);
        while let Some(oldest) = self.0.first_entry().filter(|oldest| is_old(oldest.key().0, now_ms)) {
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
        let mut from_ms = during_ms.start.max(during_ms.end.saturating_sub(KEPT_MS));
        while from_ms < during_ms.end && tokens > 0 {
            let to_ms = (from_ms + 1).next_multiple_of(BUCKET_MS).min(during_ms.end);
            self.bucket(tenant, from_ms).output_tokens += per_ms * (to_ms - from_ms) as f64;
            from_ms = to_ms;
        }
    }

    fn bucket(&mut self, tenant: &TenantId, at_ms: u64) -> &mut Bucket {
        while self.0.len() > BUCKETS_MAX {
            self.0.pop_first();
        }
        self.0.entry((at_ms - at_ms % BUCKET_MS, tenant.to_owned())).or_default()
    }

    /// The sums of the last minute's buckets, by the tenant's name.
    pub(super) fn last_minute(&self, now_ms: u64) -> BTreeMap<String, Recent> {
        let mut sums: BTreeMap<String, Recent> = BTreeMap::new();
        for ((_, tenant), bucket) in self.0.iter().rev().take_while(|((at_ms, _), _)| at_ms + 60_000 >= now_ms) {
            sums.entry(tenant.name.clone()).or_default().add(&bucket.ended);
        }
        sums
    }

    /// Adds the buckets of one tenant, or of all, to `sums`, which is by time.
    pub(super) fn sum_into(&self, now_ms: u64, tenant: Option<&TenantId>, sums: &mut BTreeMap<u64, Bucket>) {
        let wanted =
            self.0.iter().filter(|((at_ms, of), _)| !is_old(*at_ms, now_ms) && tenant.is_none_or(|tenant| tenant.matches(of)));
        for (&(at_ms, _), bucket) in wanted {
            sums.entry(at_ms).or_insert_with(|| Bucket { at_ms, ..Bucket::default() }).add(bucket);
        }
    }
}

impl Bucket {
    /// Counts what a request does now, or how it has just ended.
    fn add_latest(&mut self, record: &Record) {
        let totals = &record.totals;
        if let Some(gap_us) = totals.gaps_us.checked_div(totals.gaps.into()) {
            count(&mut self.itl_us, gap_us);
        }
        match (record.ended, record.first_token) {
            (None, Some(_)) => self.running += 1,
            (None, None) => {
                self.waiting += 1;
                count(&mut self.waiting_us, record.total_us());
            }
            (Some(_), first_token) => {
                self.requests += 1;
                self.ended.add(&recent(record));
                self.errors += u64::from(record.error.is_some());
                self.kv_bytes += totals.kv_bytes;
                if first_token.is_none() && totals.choices > 0 {
                    count(&mut self.unanswered_us, record.total_us());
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

fn is_old(bucket_ms: u64, now_ms: u64) -> bool {
    bucket_ms + BUCKET_MS + KEPT_MS <= now_ms
}

fn class_of(us: u64) -> u64 {
    (((us.max(1) as f64).log2() * CLASSES_PER_DOUBLING).round() / CLASSES_PER_DOUBLING).exp2().round() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_spread_over_their_time_and_stay_with_their_tenant_for_15_minutes() {
        let mut history = History::default();
        let (acme, successor) = (TenantId::of("acme", 1), TenantId::of("acme", 2));
        history.add_tokens(&acme, 15_000..35_000, 200);
        history.add_tokens(&successor, 20_000..20_001, 7);
        let tokens = |now_ms, tenant| {
            let mut sums = BTreeMap::new();
            history.sum_into(now_ms, tenant, &mut sums);
            sums.into_values().map(|bucket| (bucket.at_ms, bucket.output_tokens.round() as u64)).collect::<Vec<_>>()
        };
        assert_eq!(tokens(35_000, Some(&acme)), [(10_000, 50), (20_000, 100), (30_000, 50)]);
        assert_eq!(tokens(35_000, Some(&successor)), [(20_000, 7)]);
        assert_eq!(tokens(20_000 + KEPT_MS, None), [(20_000, 107), (30_000, 50)]);
    }

    #[test]
    fn a_latency_class_is_within_five_percent() {
        assert!([50, 999, 123_456, 7_000_000].into_iter().all(|us| class_of(us).abs_diff(us) * 20 <= us));
    }

    #[test]
    fn many_tenants_shorten_the_history() {
        let mut history = History::default();
        for number in 0..2 * BUCKETS_MAX as u64 {
            history.add_transfer(number / 1024 * BUCKET_MS, &TenantId::of("t", number), 1);
        }
        assert_eq!((history.0.len(), history.0.keys().nth(1).unwrap().0), (BUCKETS_MAX + 1, 16 * BUCKET_MS));
    }
}
