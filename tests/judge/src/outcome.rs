//! What became of the requests of a run, and the figures that are judged.

use crate::SECOND_US;
use crate::cluster::{Gpu, Shape};

#[derive(Clone, Debug, Default)]
pub struct Record {
    pub client: usize,
    pub kind: &'static str,
    pub tenant: usize,
    pub is_flex: bool,
    pub sent_us: u64,
    pub prompt_tokens: u32,
    /// The prompt's tokens that no earlier request had.
    pub new_tokens: u32,
    pub cached_tokens: u32,
    pub token_times_us: Vec<u64>,
    /// What it waited for, at each of the run's checks before its first token.
    pub waits: Vec<&'static str>,
    pub attempts: u16,
    pub ended_us: Option<u64>,
    pub refused_us: Option<u64>,
}

pub struct Outcome {
    pub shape: Shape,
    pub end_us: u64,
    pub records: Vec<Record>,
    /// The time in which the nodes computed, in sum.
    pub busy_us: u64,
    /// The first request that waited beside a node which could have served it.
    pub idle_beside: Option<String>,
}

/// Selects records.
pub trait Filter: Fn(&Record) -> bool {}

impl<F: Fn(&Record) -> bool> Filter for F {}

impl Outcome {
    /// The first fifth of a run is left out of rates and quantiles.
    fn start_us(&self) -> u64 {
        self.end_us / 5
    }

    pub fn of(&self, filter: impl Filter) -> impl Iterator<Item = &Record> {
        self.records.iter().filter(move |record| filter(record))
    }

    /// When a request's wait ended. One that still waits counts until the end of the run.
    fn first_us(&self, record: &Record) -> u64 {
        record.token_times_us.first().copied().or(record.refused_us).unwrap_or(self.end_us)
    }

    pub fn ttft_s(&self, record: &Record) -> f64 {
        (self.first_us(record) - record.sent_us) as f64 / 1e6
    }

    /// The longest TTFT of the whole run.
    pub fn ttft_max_s(&self, filter: impl Filter) -> f64 {
        self.of(filter).map(|record| self.ttft_s(record)).reduce(f64::max).expect("some requests were sent")
    }

    /// 0 without requests.
    pub fn ttft_quantile_s(&self, share: f64, filter: impl Filter) -> f64 {
        let counted = self.of(filter).filter(|record| self.first_us(record) >= self.start_us());
        let mut times_s = Vec::from_iter(counted.map(|record| self.ttft_s(record)));
        times_s.sort_by(f64::total_cmp);
        times_s.get((share * times_s.len() as f64) as usize).or(times_s.last()).copied().unwrap_or(0.0)
    }

    /// The share of their waiting time for each reason, as text.
    pub fn waits(&self, filter: impl Filter) -> String {
        let mut waits = Vec::from_iter(self.of(filter).flat_map(|record| record.waits.iter().copied()));
        waits.sort_unstable();
        let share = |equal: &[&str]| format!("{} % {}", 100 * equal.len() / waits.len(), equal[0]);
        Vec::from_iter(waits.chunk_by(|a, b| a == b).map(share)).join(", ")
    }

    /// The requests that end in a minute.
    pub fn per_minute(&self, filter: impl Filter) -> f64 {
        let ended = self.of(filter).filter(|record| record.ended_us >= Some(self.start_us())).count();
        ended as f64 * 60e6 / (self.end_us - self.start_us()) as f64
    }

    /// The share of the history that was computed again.
    pub fn recomputed(&self, filter: impl Filter) -> f64 {
        let (mut lost_tokens, mut old_tokens) = (0.0, 0.0);
        for record in self.of(filter).filter(|record| record.ended_us >= Some(self.start_us())) {
            let own_tokens = record.prompt_tokens - record.new_tokens;
            old_tokens += f64::from(own_tokens);
            lost_tokens += f64::from(own_tokens.saturating_sub(record.cached_tokens));
        }
        lost_tokens / old_tokens.max(1.0)
    }

    /// The throughput: the engine time of the tokens that were computed for the first time, in nodes.
    pub fn useful(&self, filter: impl Filter) -> f64 {
        self.work_us(self.start_us(), filter, |record| record.new_tokens) / (self.end_us - self.start_us()) as f64
    }

    /// The engine time that a tenant got from then on.
    pub fn engine_us(&self, tenant: usize, from_s: u64) -> f64 {
        self.work_us(from_s * SECOND_US, |record| record.tenant == tenant, |record| record.prompt_tokens - record.cached_tokens)
    }

    /// A sequence also counts with its part of a step's fixed time.
    fn work_us(&self, from_us: u64, filter: impl Filter, prompt_tokens: fn(&Record) -> u32) -> f64 {
        let step_us = match self.shape.gpu {
            Gpu::H100 => 6400.0,
            Gpu::Linear { step_us, .. } => step_us,
        };
        let mut sum_us = 0.0;
        for record in self.of(filter) {
            for (index, _) in (0..).zip(&record.token_times_us).filter(|(_, time_us)| **time_us >= from_us) {
                let pool_share = f64::from(record.prompt_tokens + index) / f64::from(self.shape.pool_tokens());
                let tokens = if index == 0 { prompt_tokens(record) + 1 } else { 1 };
                sum_us += f64::from(tokens) * self.shape.token_us() + pool_share.max(1.0 / f64::from(self.shape.rows)) * step_us;
            }
        }
        sum_us
    }

    /// The mean time between the tokens of a tenant's requests from then on.
    pub fn tpot_ms(&self, tenant: usize, from_s: u64) -> f64 {
        let own = self.of(|record| record.tenant == tenant);
        let gaps = own.flat_map(|record| record.token_times_us.windows(2)).filter(|pair| pair[0] >= from_s * SECOND_US);
        let gaps_us = Vec::from_iter(gaps.map(|pair| pair[1] - pair[0]));
        assert!(!gaps_us.is_empty(), "tenant {tenant} gets tokens");
        gaps_us.iter().sum::<u64>() as f64 / gaps_us.len() as f64 / 1e3
    }

    pub fn refused(&self, filter: impl Filter) -> usize {
        self.of(filter).filter(|record| record.refused_us.is_some()).count()
    }
}
