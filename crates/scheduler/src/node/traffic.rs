//! Sums up a node's recent requests for [`NodeTraffic`].

use core::ops::Range;

use millrace_types::ids::Time;
use millrace_types::message::NodeTraffic;
use millrace_types::message::pairs;

/// The time constant of a request's weight. The last request fades more slowly, so that light traffic still has enough samples.
const FADE_US: u64 = 5_000_000;
const LAST_FADE_US: u64 = 60_000_000;

#[derive(Debug, Default)]
pub(super) struct TrafficMeter {
    sums: NodeTraffic,
    faded: Time,
}

impl TrafficMeter {
    /// A prompt has arrived, of which the positions `computed` are not cached.
    pub fn add_prompt(&mut self, computed: Range<u64>) {
        add(&mut self.sums.prompts, 1);
        add(&mut self.sums.computed_tokens, computed.end.saturating_sub(computed.start).max(1));
        add(&mut self.sums.pairs, pairs(computed.start, computed.end));
    }

    pub fn add_answer(&mut self, tokens: u32) {
        add(&mut self.sums.answers, 1);
        add(&mut self.sums.answer_tokens, tokens.into());
        self.sums.answers_total += 1;
    }

    pub fn report(&mut self, now: Time) -> NodeTraffic {
        let passed_us = now.since(core::mem::replace(&mut self.faded, now));
        let NodeTraffic { prompts, computed_tokens, pairs, answers, answer_tokens, .. } = &mut self.sums;
        fade(prompts, [computed_tokens, pairs], passed_us);
        fade(answers, [answer_tokens], passed_us);
        self.sums
    }
}

const fn add(sum: &mut u64, sample: u64) {
    *sum = sum.saturating_add(sample.saturating_mul(NodeTraffic::WEIGHT));
}

/// Lowers a weight, and the sums over the same requests in proportion.
fn fade<const N: usize>(weight: &mut u64, sums: [&mut u64; N], passed_us: u64) {
    let fade_us = if *weight > NodeTraffic::WEIGHT { FADE_US } else { LAST_FADE_US };
    let faded = weight.saturating_mul(fade_us).div_ceil(fade_us + passed_us);
    for sum in sums {
        *sum = (u128::from(*sum) * u128::from(faded) / u128::from(*weight).max(1)) as u64;
    }
    *weight = faded;
}
