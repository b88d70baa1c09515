//! The requests a second that a cluster with data-parallel groups would serve, for each count of decoding nodes.
//!
//! The requests in the cluster are taken to stay as many, and to be like the recent ones. By Little's law:
//!
//! ```text
//! throughput = requests / (time to the first token + answer tokens * time between tokens)
//! ```
//!
//! Rows, KV blocks and the TPOT SLO bound the requests. If some nodes only prefill, their speed and the links bound the throughput.
//! If all decode, each round also waits for the longest chunk of a prompt on any rank.

use std::ops::Range;

use millrace_types::message::pairs;
use millrace_types::message::{NodeTraffic, StepTimes};
use millrace_types::search::largest;

use super::{Group, Pool};
use crate::route::{Candidate, LINK_HEADROOM};

/// The time constant of [`Traffic`], and the requests that it remembers however old they are.
const TRAFFIC_US: f64 = 5e6;
const REQUESTS_MIN: f64 = 32.0;
/// A prompt waits for the round in progress, and its own rounds for slower ranks. It takes this many times as long as alone.
const ROUND_WAITS: f64 = 2.0;
/// The share of their speed that prefill ranks reach, since their rounds are never quite even.
const PREFILL_FILL: f64 = 0.8;
/// The share of a cache that sessions fill before they evict one another.
const CACHE_FILL: f64 = 0.8;

/// The mean request of late. Prompts count when they are placed, so that a burst of long ones is forgotten by the time it is done.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Traffic {
    computed_tokens: Mean,
    pairs: Mean,
    answer_tokens: Mean,
}

#[derive(Clone, Copy, Debug, Default)]
struct Mean {
    value: f64,
    samples: f64,
}

impl Mean {
    fn add(&mut self, sample: f64) {
        self.samples += 1.0;
        self.value += (sample - self.value) / self.samples;
    }
}

impl Traffic {
    /// The traffic of all gateways, as the nodes report it. `None` until every usable node has reported it, with prompts and answers in the sum.
    pub(super) fn reported(nodes: &[Candidate]) -> Option<Self> {
        let reports: Vec<_> = nodes.iter().filter(|node| node.view.usable).map(|node| node.traffic).collect::<Option<_>>()?;
        let sum = |field: fn(&NodeTraffic) -> u64| reports.iter().map(|report| field(report) as f64).sum::<f64>();
        let prompts = sum(|report| report.prompts);
        let answers = sum(|report| report.answers);
        let samples = sum(|report| report.answers_total);

        (prompts > 0.0 && answers > 0.0).then(|| Self {
            computed_tokens: Mean { value: sum(|report| report.computed_tokens) / prompts, samples },
            pairs: Mean { value: sum(|report| report.pairs) / prompts, samples },
            answer_tokens: Mean { value: sum(|report| report.answer_tokens) / answers, samples },
        })
    }

    pub(super) fn add_prompt(&mut self, computed: Range<u32>) {
        self.computed_tokens.add(computed.len().max(1) as f64);
        self.pairs.add(pairs(computed.start.into(), computed.end.into()) as f64);
    }

    pub(super) fn add_answer(&mut self, tokens: u32) {
        self.answer_tokens.add(tokens.max(1).into());
    }

    pub(super) fn fade(&mut self, passed_us: f64) {
        for Mean { samples, .. } in [&mut self.computed_tokens, &mut self.pairs, &mut self.answer_tokens] {
            *samples = (*samples * TRAFFIC_US / (TRAFFIC_US + passed_us)).max(samples.min(REQUESTS_MIN));
        }
    }

    /// Whether enough requests have ended to tell what they are like.
    pub(super) fn is_known(&self) -> bool {
        self.answer_tokens.samples.min(self.computed_tokens.samples) >= REQUESTS_MIN
    }
}

/// A cluster under its recent traffic.
pub(super) struct Forecast<'a> {
    pub pool: &'a Pool,
    pub traffic: Traffic,
    /// The time between two tokens that the SLO allows.
    pub period_us: Option<f64>,
}

impl Forecast<'_> {
    /// Requests a microsecond if `first` decode. Sessions that do not fit their caches would have to wait.
    pub(super) fn throughput(&self, first: &Group) -> f64 {
        let fitting = CACHE_FILL * first.cache_blocks;
        let sessions = self.pool.all.session_blocks;
        self.cached_throughput(first) * if sessions > fitting { fitting / sessions } else { 1.0 }
    }

    /// Requests a microsecond if `first` decode and hold all histories.
    fn cached_throughput(&self, first: &Group) -> f64 {
        let prefill_nodes = self.pool.all.nodes - first.nodes;
        let sequences = self.sequences(first);
        let answer_us = self.answer_tokens() * self.token_us(first, sequences);
        let by_latency = sequences / (ROUND_WAITS * self.prompt_us() + answer_us);
        if prefill_nodes == 0.0 {
            return by_latency;
        }
        let by_prefill = PREFILL_FILL * prefill_nodes / self.prompt_us();
        let send_us = LINK_HEADROOM * self.pool.send_us * self.prompt_tokens();
        by_latency.min(by_prefill).min(prefill_nodes.min(first.nodes) / send_us)
    }

    /// The offered sequences that `first` have the rows, the blocks and the time for.
    fn sequences(&self, first: &Group) -> f64 {
        let Pool { load, offered, used_blocks, .. } = self.pool;
        let by_blocks = load.sequences * first.blocks / used_blocks.max(1.0);
        let most = (load.sequences * offered[0]).min(first.rows).min(by_blocks);
        let Some(period_us) = self.period_us else { return most };
        largest(most as usize, |sequences| sequences <= 1 || self.token_us(first, sequences as f64) <= period_us) as f64
    }

    /// The time between two tokens if `first` decode so many sequences.
    fn token_us(&self, first: &Group, sequences: f64) -> f64 {
        let tokens_per_step = first.tokens_per_step / first.nodes;
        let each = sequences / first.nodes;
        let context = self.pool.load.context / self.pool.load.sequences.max(1.0);
        let mut step_us = self.pool.decode_curve.decode_us(each.max(1.0), each.max(1.0) * context);
        if first.nodes == self.pool.all.nodes {
            step_us += self.stall_us(each * tokens_per_step);
        }
        step_us / tokens_per_step
    }

    /// What prompts add to a round in which each rank decodes so many tokens. While prompts are rare, a rank waits for those of all
    /// other ranks in full. Frequent ones share rounds, up to a full chunk in each.
    fn stall_us(&self, tokens: f64) -> f64 {
        let own_us = tokens / self.answer_tokens() * self.prompt_us();
        let others_us = own_us * self.pool.other_ranks;
        let chunk_us = StepTimes::FULL_TOKENS as f64 / self.prompt_tokens() * self.prompt_us();
        own_us + (chunk_us - own_us).max(0.0) * others_us / (others_us + chunk_us)
    }

    /// The time of a mean prompt at full speed.
    fn prompt_us(&self) -> f64 {
        self.pool.prefill_curve.prompt_us(self.prompt_tokens(), self.traffic.pairs.value)
    }

    fn prompt_tokens(&self) -> f64 {
        self.traffic.computed_tokens.value
    }

    fn answer_tokens(&self) -> f64 {
        self.traffic.answer_tokens.value
    }
}
