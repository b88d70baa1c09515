//! What a node has measured of itself, for the router: smoothed, in the units that [`Load`] names.

mod fit;
mod meter;

use alloc::collections::VecDeque;

use super::Counts;
use crate::batch::Batch;
use crate::engine::{RoundLoad, StepInput, StepRow};
use crate::ids::Time;
use crate::internal::StepShape;
use crate::message::Load;
use crate::route::CostModel;
use meter::{Meter, Shape};

/// Weight of a new sample: the last ten or so count.
const WEIGHT: f64 = 0.2;
/// What steps lose of their weight in the prompt's curve with each new one. It needs steps of different lengths to be seen: the last thirty or so count.
const CURVE_WEIGHT: f64 = 0.06;
/// Steps whose attended contexts differ by less than this, in tokens (one standard deviation), say nothing about attention's share.
const CURVE_SPREAD_MIN: f64 = 32.0;
/// Prompt tokens that a step must have for its time to say something about prefill.
const PREFILL_SAMPLE_TOKENS: usize = 32;
/// Microseconds without a step after which nothing counts as measured. A node that was slow for a while gets few requests, and would be
/// passed over for good.
const FORGET_US: u64 = 300_000_000;
/// Bytes that a stream must carry for its time to say something about the wire.
const SEND_SAMPLE_BYTES: u64 = 256 << 10;

#[derive(Debug, Default)]
struct Smoothed(Option<f64>);

impl Smoothed {
    fn add(&mut self, sample: f64) {
        self.0 = Some(self.0.map_or(sample, |old| old + WEIGHT * (sample - old)));
    }

    fn rounded(&self) -> u64 {
        self.0.unwrap_or(0.0) as u64
    }
}

/// The time of one prompt token as a line over the tokens before it: what is left at none, and what each adds. A weighted least squares
/// fit that forgets, neither part below 0.
#[derive(Debug, Default)]
struct Curve {
    /// Of all steps, older ones counting less.
    tokens: f64,
    mean_context: f64,
    mean_ns: f64,
    variance: f64,
    covariance: f64,
    /// The last slope that was well founded.
    ns_per_context: f64,
}

impl Curve {
    /// A step of `tokens` prompt tokens with `pairs` pairs. It counts by its tokens: a short one's time is mostly what any step costs.
    fn add(&mut self, tokens: f64, pairs: f64, elapsed_ns: f64) {
        let (context, ns) = (pairs / tokens, elapsed_ns / tokens);
        self.tokens = self.tokens * (1.0 - CURVE_WEIGHT) + tokens;
        let weight = tokens / self.tokens;
        let (off_context, off_ns) = (context - self.mean_context, ns - self.mean_ns);
        self.mean_context += weight * off_context;
        self.mean_ns += weight * off_ns;
        self.variance = (1.0 - weight) * (self.variance + weight * off_context * off_context);
        self.covariance = (1.0 - weight) * (self.covariance + weight * off_context * off_ns);
        if self.variance >= CURVE_SPREAD_MIN * CURVE_SPREAD_MIN {
            self.ns_per_context = (self.covariance / self.variance).max(0.0);
        }
        // never more than the whole: a token costs something by itself
        self.ns_per_context = self.ns_per_context.min(self.mean_ns / self.mean_context.max(1.0));
    }

    /// Nanoseconds a token; 0 only when nothing was measured.
    fn ns_per_token(&self) -> u64 {
        let alone = self.mean_ns - self.ns_per_context * self.mean_context;
        if self.tokens == 0.0 { 0 } else { (alone as u64).max(1) }
    }

    fn ps_per_pair(&self) -> u64 {
        (self.ns_per_context * 1e3) as u64
    }
}

/// Smoothed measurements.
#[derive(Debug, Default)]
pub(super) struct Rates {
    prompts: Curve,
    decode_us: Smoothed,
    /// Bytes of a stream, and the time by which it lengthened the sending.
    send_bytes: Smoothed,
    send_us: Smoothed,
    /// When the last stream ended.
    sent: Time,
    pub(super) meter: Meter,
    /// The steps in flight.
    steps: VecDeque<Shape>,
    /// When the last one began.
    begun: Time,
    /// Of a data-parallel group, in the step that has just ended.
    pub(super) other_ranks: RoundLoad,
}

impl Rates {
    pub(super) fn begun(&mut self, now: Time, step: &StepInput) {
        if self.are_old(now) {
            *self = Self { steps: core::mem::take(&mut self.steps), ..Self::default() };
        }
        self.begun = now;
        let add = |shape: StepShape, row: &StepRow| match row.tokens.len() {
            1 => StepShape { sequences: shape.sequences + 1.0, context: shape.context + f64::from(row.start), ..shape },
            tokens => shape.with_chunk(row.start as usize, tokens),
        };
        let draft_rows = step.rows.windows(2).filter(|pair| pair[0].attempt == pair[1].attempt).count();
        self.steps.push_back(Shape { step: step.rows.iter().fold(StepShape::default(), add), draft_rows });
    }

    /// Mean time of a prompt token lately; the router's default before the first measurement.
    pub(super) fn prompt_ns_per_token(&self) -> u64 {
        if self.prompts.tokens == 0.0 { CostModel::default().prefill_ns_per_token } else { self.prompts.mean_ns as u64 }
    }

    pub(super) fn failed(&mut self) {
        self.steps.pop_front();
    }

    /// Comes before [`Self::stepped`] for the same step.
    pub(super) fn metered(&mut self, now: Time, accepted_drafts: u64, elapsed_us: u64) {
        // A round lasts as long as its longest prompt, on whichever rank that is.
        let RoundLoad { prompt_tokens, pairs, .. } = self.other_ranks;
        if let Some(Shape { step, .. }) = self.steps.front_mut() {
            (step.prompt_tokens, step.pairs) = (step.prompt_tokens.max(prompt_tokens as f64), step.pairs.max(pairs as f64));
        }
        self.steps.front().into_iter().for_each(|shape| self.meter.stepped(now, *shape, accepted_drafts, elapsed_us));
    }

    pub(super) fn stepped(&mut self, elapsed_us: u64) {
        let Some(Shape { step, .. }) = self.steps.pop_front() else { return };
        if step.prompt_tokens >= PREFILL_SAMPLE_TOKENS as f64 {
            self.prompts.add(step.prompt_tokens, step.pairs, elapsed_us as f64 * 1e3);
        } else if step.prompt_tokens == 0.0 && step.sequences > 0.0 {
            self.decode_us.add(elapsed_us as f64);
        }
    }

    /// One stream of KV, from its opening until all was acknowledged. Streams overlap, and time that they share counts once.
    pub(super) fn sent(&mut self, now: Time, bytes: u64, elapsed_us: u64) {
        let since_last_us = now.since(core::mem::replace(&mut self.sent, now));
        if bytes >= SEND_SAMPLE_BYTES && elapsed_us > 0 {
            self.send_bytes.add(bytes as f64);
            self.send_us.add(if self.send_us.0.is_some() { elapsed_us.min(since_last_us) } else { elapsed_us } as f64);
        }
    }

    fn send_bytes_per_s(&self) -> u64 {
        self.send_bytes.rounded().saturating_mul(1_000_000) / self.send_us.rounded().max(1)
    }

    pub(super) fn are_old(&self, now: Time) -> bool {
        now.since(self.begun) > FORGET_US
    }

    /// The load of a batch, with what was measured.
    pub(super) fn load(&self, now: Time, batch: &Batch, counts: Counts) -> Load {
        let load = Load { stale_frames: counts.stale_frames, resumes: counts.resumes, ..batch.load() };
        if self.are_old(now) {
            return load;
        }
        Load {
            prefill_ns_per_token: self.prompts.ns_per_token(),
            prefill_ps_per_pair: self.prompts.ps_per_pair(),
            decode_step_us: self.decode_us.rounded(),
            // A link that seems slow is avoided, and would never be measured again.
            send_bytes_per_s: if now.since(self.sent) > FORGET_US { 0 } else { self.send_bytes_per_s() },
            ..load
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;
    use crate::ids::{AttemptId, RequestId};
    use crate::route::pairs;

    fn step(start: u32, tokens: usize) -> StepInput {
        let attempt = AttemptId { request: RequestId(1), attempt: 0 };
        StepInput::new(vec![StepRow::new(attempt, vec![1; tokens], start, vec![])])
    }

    /// Chunks of prompts that take 700 us a token and 1.2 us a pair, give or take a tenth.
    fn measured(steps: impl IntoIterator<Item = (u32, usize)>) -> Rates {
        let mut rates = Rates::default();
        for (i, (start, tokens)) in steps.into_iter().enumerate() {
            let pairs = pairs(start.into(), u64::from(start) + tokens as u64);
            let us = tokens as f64 * 700.0 + pairs as f64 * 1.2;
            rates.begun(Time(0), &step(start, tokens));
            rates.stepped((us * if i % 2 == 0 { 0.95 } else { 1.05 }) as u64);
        }
        rates
    }

    #[test]
    fn the_curve_finds_both_parts() {
        let rates = measured((0..60).map(|i| (i % 7 * 256, 256)));
        let (ns, ps) = (rates.prompts.ns_per_token() as f64, rates.prompts.ps_per_pair() as f64);
        assert!((500e3..900e3).contains(&ns) && (0.9e6..1.5e6).contains(&ps), "{ns} {ps}");
        let whole_us = (2048.0 * ns + 2048.0 * 1024.0 * ps / 1e3) / 1e3;
        let true_us = 2048.0 * 700.0 + 2048.0 * 1024.0 * 1.2;
        assert!((whole_us / true_us - 1.0).abs() < 0.1, "{whole_us} for {true_us}");
    }

    #[test]
    fn streams_that_share_the_wire_add_up_to_its_rate() {
        // Sixteen streams of 2 MB are under way at any time, and one ends every millisecond.
        let mut rates = Rates::default();
        (1..=100).for_each(|ms| rates.sent(Time(ms * 1_000), 2_000_000, ms.min(16) * 1_000));
        assert_eq!(rates.send_bytes_per_s(), 2_000_000_000);
        rates.sent(Time(60_000_000), 2_000_000, 1_000);
        assert_eq!(rates.send_bytes_per_s(), 2_000_000_000, "idle time does not count");
    }

    #[test]
    fn prompts_of_one_length_say_nothing_about_attention() {
        let rates = measured([(0, 256); 20]);
        assert_eq!(rates.prompts.ps_per_pair(), 0);
        assert!((750_000..950_000).contains(&rates.prompts.ns_per_token()), "{}", rates.prompts.ns_per_token());
    }

    #[test]
    fn short_prompts_do_not_make_a_node_slow() {
        let mut rates = Rates::default();
        for tokens in [40, 512, 40, 40, 40, 40] {
            rates.begun(Time(0), &step(0, tokens));
            rates.stepped(10_000 + 100 * tokens as u64);
        }
        assert!(rates.prompts.ns_per_token() < 200_000, "{} of 100,000 and a step's own", rates.prompts.ns_per_token());
    }

    #[test]
    fn nothing_measured_is_nothing_known_and_a_decode_step_is_no_prompt() {
        let mut rates = Rates::default();
        assert_eq!((rates.prompts.ns_per_token(), rates.prompts.ps_per_pair()), (0, 0));
        rates.begun(Time(0), &step(100, 1));
        rates.stepped(5_000);
        assert_eq!((rates.prompts.ns_per_token(), rates.decode_us.rounded()), (0, 5_000));
    }

    #[test]
    fn a_node_without_work_forgets_how_slow_it_was() {
        let mut rates = measured([(0, 256)]);
        let is_old = |rates: &Rates, now| rates.are_old(Time(now));
        assert_eq!((is_old(&rates, FORGET_US), is_old(&rates, FORGET_US + 1)), (false, true));
        rates.begun(Time(FORGET_US + 1), &step(0, 256));
        rates.stepped(256);
        assert_eq!(rates.prompts.ns_per_token(), 1_000, "the first step counts alone");
    }

    #[test]
    fn time_that_falls_with_the_context_is_not_extrapolated() {
        let mut rates = Rates::default();
        for start in 0..8 {
            rates.begun(Time(0), &step(start * 256, 256));
            rates.stepped(500_000 - u64::from(start) * 50_000);
        }
        assert_eq!(rates.prompts.ps_per_pair(), 0);
        assert!(rates.prompts.ns_per_token() > 0);
    }
}
