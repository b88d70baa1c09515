//! A node's GPUs: how long each step takes, and which tokens it samples.

mod device_cache;

use std::collections::VecDeque;

use millrace_timing::{DraftHead, Shape, Work};
use millrace_types::engine::{SampledToken, StepInput, StepOutput, StepRow};
use millrace_types::ids::Time;

use self::device_cache::DeviceCache;
use crate::drafts::token_at;
use crate::node::Host;
use crate::{NodeStats, Pool, Setup};

pub(crate) struct Engine {
    pool: Pool,
    shape: Shape,
    head: Option<DraftHead>,
    stages: u64,
    /// When the first pipeline stage and the last are free.
    first_free: Time,
    last_free: Time,
    /// Absent when the host pool is no larger than the device's.
    pub cache: Option<DeviceCache>,
    pub in_flight: VecDeque<InFlight>,
}

pub(crate) struct InFlight {
    pub output: StepOutput,
    pub submitted: Time,
    /// Layers before this one need not be reported any more.
    pub next_layer: u16,
}

impl Engine {
    pub fn new(setup: &Setup, host: &Host) -> Self {
        let parallel = host.pool.parallel;
        Self {
            pool: host.pool,
            shape: host.shape.clone(),
            head: setup.drafts.as_ref().map(|drafts| DraftHead::new(&host.shape, drafts.vocab_size)),
            stages: parallel.pipeline as u64,
            first_free: Time(0),
            last_free: Time(0),
            cache: (host.blocks.host > host.blocks.device).then(|| DeviceCache::new(setup, host)),
            in_flight: VecDeque::new(),
        }
    }

    /// Takes a step that computes `work`, and returns when it begins and ends.
    pub fn submit(&mut self, now: Time, (step, work): (&StepInput, Work), setup: &Setup, stats: &mut NodeStats) -> (Time, Time) {
        let (mut output, vocab_size) = (StepOutput::for_step(step), setup.model.spec.vocab_size);
        for (row, result) in step.rows.iter().zip(&mut output.rows) {
            result.token = row.sample.as_ref().map(|sampling| SampledToken::new(token_at(sampling, row.end(), vocab_size), 0.0));
        }
        let device = setup.device_of(&self.pool);
        let head = self.head.as_ref().zip(setup.drafts.as_ref());
        let head_us =
            head.map_or(0.0, |(head, drafts)| head.step_us(device, &work, &drafts.answer(&step.rows, &mut output, vocab_size)));
        let takes_us = (self.shape.step_us(device, &work) + head_us) * setup.step_time_factor;
        let takes_us = (takes_us as u64).max(self.stages);
        let takes_us = takes_us.max(self.cache.as_mut().map_or(0, |cache| cache.stream(&step.rows)));
        let uploaded = self.cache.as_mut().map_or(now, |cache| cache.load(now, &step.rows));
        let (begins, stage_us) = (uploaded.max(self.first_free), takes_us / self.stages);
        let ends = begins.after(takes_us).max(self.last_free.after(stage_us));
        (self.first_free, self.last_free) = (begins.after(stage_us), ends);
        output.device = self.cache.as_mut().map(|cache| cache.prefetch(now, ends, step));
        stats.busy_us += stage_us;
        stats.steps += 1;
        self.in_flight.push_back(InFlight { output, submitted: now, next_layer: 0 });
        (begins, ends)
    }

    /// A sequence's rows after its first are its draft.
    pub fn work(&self, rows: &[StepRow], stats: &mut NodeStats) -> Work {
        let (mut work, mut previous) = (Work::default(), None);
        for row in rows {
            if previous.replace(row.attempt) == Some(row.attempt) {
                work.verify(&self.shape, row.start.into());
            } else if let [_] = row.tokens[..] {
                work.decode(&self.shape, row.start.into(), 1.0);
                stats.decode_tokens += 1;
            } else {
                work.prefill(&self.shape, row.start.into(), row.tokens.len() as f64, row.sample.is_some());
                stats.prefill_tokens += row.tokens.len() as u64;
            }
        }
        work
    }
}
