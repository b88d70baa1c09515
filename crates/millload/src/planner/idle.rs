//! Finds the parallel sizes that miss the SLO even on an idle node. More nodes cannot help them, so `size` does not simulate them.

use std::collections::HashSet;

use millload::plan::{Planned, Role};
use millload::summary::About;
use millrace_files::units::duration;
use millrace_simulator::{Pool, Setup};
use millrace_timing::{Shape, Work};

use super::layouts::{Family, Mode, describe_ranks};
use super::tenants::Groups;

/// A prompt in chunks can take a little less time than in one step, since early chunks do not fill a sliding window.
const CHUNKED_SHARE_MIN: f64 = 0.8;

/// A size whose idle steps take more than this share of the SLO has little time for load, and seldom wins.
const TIGHT_SHARE: f64 = 0.6;

/// A workload's requests, with the work that each needs even if no KV is ever evicted.
pub struct IdleCheck<'a> {
    base: &'a Setup,
    groups: &'a Groups,
    requests: Vec<Request>,
    /// By group, the requests that may miss the SLO.
    misses_max: Vec<f64>,
}

struct Request {
    class: u16,
    cached_tokens: f64,
    new_tokens: f64,
    ttft_ms: Option<f64>,
    /// `None` too if it has only one output token.
    tpot_ms: Option<f64>,
}

impl<'a> IdleCheck<'a> {
    /// `miss_share` of each group's requests may miss the SLO.
    pub fn new(base: &'a Setup, groups: &'a Groups, about: &About, planned: &[&Planned], miss_share: f64) -> Self {
        let mut cached_pieces = HashSet::new();
        let mut requests = Vec::new();
        for request in planned {
            let new_pieces = request.prompt.iter().filter(|piece| cached_pieces.insert(piece.key) && piece.role != Role::Answer);
            let new_tokens: f64 = new_pieces.map(|piece| f64::from(piece.tokens)).sum();
            let slo = about.slo(request.class);
            if request.due_ns as f64 / 1e9 >= about.warm_up_s * about.speed {
                requests.push(Request {
                    class: request.class,
                    cached_tokens: request.prompt_tokens() as f64 - new_tokens,
                    new_tokens,
                    ttft_ms: slo.ttft_ms,
                    tpot_ms: slo.tpot_ms.into_iter().chain(slo.gap_ms).reduce(f64::min).filter(|_| request.out > 1),
                });
            }
        }

        let counts = groups.count(planned.iter().map(|request| request.class));
        Self { base, groups, requests, misses_max: counts.iter().map(|count| miss_share * count + 1e-9).collect() }
    }

    /// Why no layout of `family` can meet the SLO, if single steps show that.
    pub fn too_slow(&self, family: &Family) -> Option<String> {
        self.exceeds(family, 1.0)
    }

    pub fn is_tight(&self, family: &Family) -> bool {
        self.exceeds(family, TIGHT_SHARE).is_some()
    }

    /// Says so if idle steps take over `share` of the SLO.
    fn exceeds(&self, family: &Family, share: f64) -> Option<String> {
        let Family { prefill, decode, .. } = family;
        let (prefills, decodes) = match family.mode {
            Mode::Aggregated => (vec![decode], vec![decode]),
            Mode::Disaggregated => (vec![prefill], vec![decode]),
            Mode::Pinned => (vec![prefill, decode], vec![decode]),
            Mode::Elastic => (vec![prefill, decode], vec![prefill, decode]),
        };
        let of_all = |pools: Vec<&Pool>, check: fn(&Self, &Pool, f64) -> Option<String>| {
            pools.into_iter().map(|pool| check(self, pool, share)).collect::<Option<Vec<String>>>()?.pop()
        };
        of_all(decodes, Self::slow_decode).or_else(|| of_all(prefills, Self::slow_prefill))
    }

    fn slow_decode(&self, pool: &Pool, share: f64) -> Option<String> {
        let shape = self.base.shape(pool);
        let tokens_max = 1 + self.base.drafts.as_ref().map_or(0, |drafts| drafts.config.tokens_max);
        let (took, limit) = self.typical_miss(share, |request| {
            let mut work = Work::default();
            work.decode(&shape, request.cached_tokens + request.new_tokens, 1.0);
            Some((self.step_ms(pool, &shape, work) / tokens_max as f64, request.tpot_ms?))
        })?;
        Some(format!("{}: a token takes {took} on an idle node, and the TPOT SLO is {limit}", describe_ranks(self.base, pool)))
    }

    fn slow_prefill(&self, pool: &Pool, share: f64) -> Option<String> {
        let shape = self.base.shape(pool);
        let (took, limit) = self.typical_miss(share, |request| {
            let mut work = Work::default();
            work.prefill(&shape, request.cached_tokens, request.new_tokens, true);
            Some((CHUNKED_SHARE_MIN * self.step_ms(pool, &shape, work) / pool.parallel.pipeline as f64, request.ttft_ms?))
        })?;
        Some(format!(
            "{}: a prompt takes over {took} on an idle node, and the TTFT SLO is {limit}",
            describe_ranks(self.base, pool)
        ))
    }

    /// The time of `work` while the other data-parallel ranks have none.
    fn step_ms(&self, pool: &Pool, shape: &Shape, work: Work) -> f64 {
        let mut ranks = vec![Work::default(); pool.parallel.data];
        ranks[0] = work;
        Work::join(&mut ranks);
        shape.step_us(self.base.device_of(pool), &ranks[0]) / 1e3
    }

    /// If too many requests of a group exceed `share` of their limit, the median time of those and its limit.
    /// `times` gives both in ms.
    fn typical_miss(&self, share: f64, times: impl Fn(&Request) -> Option<(f64, f64)>) -> Option<(String, String)> {
        let mut misses = vec![Vec::new(); self.misses_max.len()];
        for request in &self.requests {
            if let Some(group) = self.groups.of(request.class) {
                misses[group].extend(times(request).filter(|(took, limit)| *took > share * limit));
            }
        }

        let (mut misses, _) = misses.into_iter().zip(&self.misses_max).find(|(misses, max)| misses.len() as f64 > **max)?;
        misses.sort_by(|a, b| a.0.total_cmp(&b.0));
        let (took, limit) = misses[misses.len() / 2];
        Some((duration(took), duration(limit)))
    }
}
