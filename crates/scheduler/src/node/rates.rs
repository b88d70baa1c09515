//! What a node has measured of itself, for the router: smoothed, in the units that [`Load`] names.

mod fit;
mod meter;

use alloc::collections::VecDeque;

use meter::{Meter, Shape};
use millrace_types::engine::{RoundLoad, StepInput, StepRow};
use millrace_types::ids::Time;
use millrace_types::message::Load;
use millrace_types::message::StepShape;
use millrace_types::message::{DEFAULT_PREFILL_NS_PER_TOKEN, prefill_rates};

use super::Counts;
use crate::batch::Batch;

/// Weight of a new sample: the last ten or so count.
const WEIGHT: f64 = 0.2;
/// Prompt tokens that a step must have for its time to say something about prefill.
const PREFILL_SAMPLE_TOKENS: usize = 32;
/// Prompt tokens that a step must have for the fit to tell their time from the step's own.
const LONG_STEP_TOKENS: f64 = 128.0;
/// Microseconds without a step after which nothing counts as measured. A node that was slow for a while gets few requests, and would be
/// passed over for good.
const FORGET_US: u64 = 300_000_000;
/// Bytes that a stream must carry for its time to say something about the wire.
const SEND_SAMPLE_BYTES: u64 = 256 << 10;
/// Decode steps among which repeated stalls are looked for, and the pause after which they no longer count.
const STALL_STEPS: usize = 16;
const STALL_IDLE_US: u64 = 30_000_000;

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

/// Smoothed measurements.
#[derive(Debug, Default)]
pub(super) struct Rates {
    /// The mean context of the tokens of the last step with a prompt that counts.
    prompt_context: Option<f64>,
    /// The lowest time of a whole step per prompt token, while no step has had [`LONG_STEP_TOKENS`].
    short_step_ns_per_token: Option<u64>,
    pub(super) has_long_step: bool,
    /// The last step without prompts.
    decoding: Option<StepShape>,
    /// The times of the last such steps.
    decode_us: VecDeque<u64>,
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
        if now.since(self.begun) > STALL_IDLE_US {
            self.decode_us.clear();
        }
        self.begun = now;
        let add = |shape: StepShape, row: &StepRow| match row.tokens.len() {
            1 => StepShape { sequences: shape.sequences + 1.0, context: shape.context + f64::from(row.start), ..shape },
            tokens => shape.with_chunk(row.start as usize, tokens),
        };
        let draft_rows = step.rows.windows(2).filter(|pair| pair[0].attempt == pair[1].attempt).count();
        self.steps.push_back(Shape { step: step.rows.iter().fold(StepShape::default(), add), draft_rows, ..Shape::default() });
    }

    /// The prompt of the step that has just begun is background work.
    pub(super) fn mark_background(&mut self) {
        if let Some(shape) = self.steps.back_mut() {
            shape.is_background = true;
        }
    }

    /// Mean time of a prompt token lately; the router's default before the first measurement.
    ///
    /// A fit of only short steps may give their time to other terms. A node that trusted it would compute what storage reads faster.
    pub(super) fn prompt_ns_per_token(&self) -> u64 {
        let fitted = |context| (self.meter.fit.curve().prompt_us(1.0, context) * 1e3) as u64;
        let estimate = self.prompt_context.map_or(DEFAULT_PREFILL_NS_PER_TOKEN, fitted);
        estimate.max(self.short_step_ns_per_token.filter(|_| !self.has_long_step).unwrap_or(0))
    }

    /// The time to compute one block of a prompt.
    pub(super) fn block_compute_ns(&self, layout: &millrace_types::layout::KvLayout) -> u64 {
        self.prompt_ns_per_token().saturating_mul(layout.block_tokens.into())
    }

    /// The time to compute the tokens at these positions of a prompt. Later tokens attend to more, so they take longer.
    pub(super) fn compute_us(&self, tokens: core::ops::Range<u64>) -> u64 {
        let count = tokens.end.saturating_sub(tokens.start);
        let lately_us = count.saturating_mul(self.prompt_ns_per_token()) / 1_000;
        let pairs = millrace_types::message::pairs(tokens.start.min(tokens.end), tokens.end);
        let fitted_us = self.prompt_context.map_or(0.0, |_| self.meter.fit.curve().prompt_us(count as f64, pairs as f64));
        lately_us.max(fitted_us as u64)
    }

    pub(super) fn failed(&mut self) {
        self.steps.pop_front();
    }

    pub(super) fn stepped(&mut self, now: Time, accepted_drafts: u64, elapsed_us: u64) {
        let Some(mut shape) = self.steps.pop_front() else { return };
        // A round lasts as long as its longest prompt, on whichever rank that is.
        let (RoundLoad { prompt_tokens, pairs, .. }, step) = (self.other_ranks, &mut shape.step);
        (step.prompt_tokens, step.pairs) = (step.prompt_tokens.max(prompt_tokens as f64), step.pairs.max(pairs as f64));
        if step.prompt_tokens >= PREFILL_SAMPLE_TOKENS as f64 {
            self.prompt_context = Some(step.pairs / step.prompt_tokens);
            self.has_long_step |= step.prompt_tokens >= LONG_STEP_TOKENS;
            let ns_per_token = (elapsed_us as f64 * 1e3 / step.prompt_tokens) as u64;
            self.short_step_ns_per_token = Some(self.short_step_ns_per_token.map_or(ns_per_token, |least| least.min(ns_per_token)));
        } else if step.prompt_tokens == 0.0 && step.sequences > 0.0 {
            self.decoding = Some(*step);
            if self.decode_us.len() == STALL_STEPS {
                self.decode_us.pop_front();
            }
            self.decode_us.push_back(elapsed_us);
        }
        shape.others = StepShape::decoding(self.other_ranks.sequences as f64, self.other_ranks.context_tokens as f64);
        self.meter.stepped(now, shape, accepted_drafts, elapsed_us);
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

    /// The step model as heartbeats state it; 0 for a phase that is not measured.
    fn speeds(&self) -> [u64; 3] {
        let curve = self.meter.fit.curve();
        let [token_ns, pair_ps] = self.prompt_context.map_or([0; 2], |_| prefill_rates(&curve));
        [token_ns, pair_ps, self.decoding.map_or(0, |step| self.with_stalls_us((curve.step_us(step) + 0.5) as u64))]
    }

    /// The fit follows the fast steps, so it misses an engine that stalls again and again, as under a CPU quota. Then the mean of the
    /// last steps counts, without the longest.
    fn with_stalls_us(&self, fitted_us: u64) -> u64 {
        let others_us = self.decode_us.iter().sum::<u64>() - self.decode_us.iter().max().unwrap_or(&0);
        let mean_us = others_us / (STALL_STEPS as u64 - 1);
        if mean_us > 2 * fitted_us { mean_us } else { fitted_us }
    }

    /// The load of a batch, with what was measured.
    pub(super) fn load(&self, now: Time, batch: &Batch, counts: Counts) -> Load {
        let load = Load { stale_frames: counts.stale_frames, resumes: counts.resumes, ..batch.load() };
        if self.are_old(now) {
            return load;
        }
        let [prefill_ns_per_token, prefill_ps_per_pair, decode_step_us] = self.speeds();
        Load {
            prefill_ns_per_token,
            prefill_ps_per_pair,
            decode_step_us,
            // A link that seems slow is avoided, and would never be measured again.
            send_bytes_per_s: if now.since(self.sent) > FORGET_US { 0 } else { self.send_bytes_per_s() },
            ..load
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use millrace_types::ids::{AttemptId, RequestId};
    use millrace_types::message::pairs;

    use super::*;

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
            rates.stepped(Time(0), 0, (us * if i % 2 == 0 { 0.95 } else { 1.05 }) as u64);
        }
        rates
    }

    #[test]
    fn the_curve_finds_both_parts() {
        let rates = measured((0..60).map(|i| (i % 7 * 256, 256)));
        let (ns, ps) = (rates.speeds()[0] as f64, rates.speeds()[1] as f64);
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
        assert!(rates.speeds()[1] < 1_000, "{} ps of 1,200,000", rates.speeds()[1]);
        assert!((750_000..950_000).contains(&rates.speeds()[0]), "{}", rates.speeds()[0]);
    }

    #[test]
    fn one_stalled_step_does_not_set_a_nodes_speed() {
        let mut rates = measured((0..20).map(|i| (i % 7 * 256, 256)));
        let before = rates.speeds()[0];
        rates.begun(Time(0), &step(0, 256));
        rates.stepped(Time(0), 0, 10_000_000);
        assert!(rates.speeds()[0] < before * 11 / 10, "{:?} after {before}", rates.speeds());
    }

    #[test]
    fn short_prompts_do_not_make_a_node_slow() {
        let mut rates = Rates::default();
        for tokens in [40, 512, 40, 40, 40, 40] {
            rates.begun(Time(0), &step(0, tokens));
            rates.stepped(Time(0), 0, 10_000 + 100 * tokens as u64);
        }
        assert!(rates.speeds()[0] < 200_000, "{} of 100,000 and a step's own", rates.speeds()[0]);
    }

    #[test]
    fn a_node_that_has_run_only_short_turns_does_not_underestimate_a_long_prompt() {
        let mut rates = Rates::default();
        for (start, tokens) in [(1_842, 36), (970, 27), (1_900, 1), (1_200, 40)] {
            rates.begun(Time(0), &step(start, tokens));
            rates.stepped(Time(0), 0, 80_000 + 2_000 * tokens as u64);
        }
        assert!(rates.compute_us(1_000..2_000) >= 2_000_000, "{}", rates.compute_us(1_000..2_000));
    }

    #[test]
    fn nothing_measured_is_nothing_known_and_a_decode_step_is_no_prompt() {
        let mut rates = Rates::default();
        assert_eq!((rates.speeds()[0], rates.speeds()[1]), (0, 0));
        rates.begun(Time(0), &step(100, 1));
        rates.stepped(Time(0), 0, 5_000);
        assert_eq!((rates.speeds()[0], rates.speeds()[2]), (0, 5_000));
    }

    #[test]
    fn a_node_without_work_forgets_how_slow_it_was() {
        let mut rates = measured([(0, 256)]);
        let is_old = |rates: &Rates, now| rates.are_old(Time(now));
        assert_eq!((is_old(&rates, FORGET_US), is_old(&rates, FORGET_US + 1)), (false, true));
        rates.begun(Time(FORGET_US + 1), &step(0, 256));
        rates.stepped(Time(0), 0, 256);
        assert_eq!(rates.speeds()[0], 1_000, "the first step counts alone");
    }

    #[test]
    fn time_that_falls_with_the_context_is_not_extrapolated() {
        let mut rates = Rates::default();
        for start in 0..8 {
            rates.begun(Time(0), &step(start * 256, 256));
            rates.stepped(Time(0), 0, 500_000 - u64::from(start) * 50_000);
        }
        assert_eq!(rates.speeds()[1], 0);
        assert!(rates.speeds()[0] > 0);
    }

    #[test]
    fn repeated_stalls_count_in_the_decode_step_and_a_single_one_does_not() {
        let after = |stalls: fn(u64) -> bool| {
            let mut rates = Rates::default();
            for number in 0..200 {
                rates.begun(Time(0), &step(100, 1));
                rates.stepped(Time(0), 0, if stalls(number) { 310_000 } else { 10_000 });
            }
            rates
        };
        assert!(after(|number| number == 195).speeds()[2] < 11_000);
        let mut throttled = after(|number| number % 4 == 0);
        assert_eq!(throttled.speeds()[2], 70_000);
        throttled.begun(Time(STALL_IDLE_US + 1), &step(100, 1));
        assert!(throttled.speeds()[2] < 20_000);
    }
}
