//! What arithmetic says about sessions on one kind of node: their memory, their length, and how many a node can compute for.
//! It is printed before a search, and decides where that starts and how long a run is.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashSet};

use anyhow::Result;
use millload::plan::{Planned, Role, Slo};
use millrace_simulator::Setup;
use millrace_timing::{Shape, Work};

use super::load::{Load, tokens};

/// The share of a cache that sessions can fill before they lose their histories.
const CACHE_FILL: f64 = 0.7;
/// The share of a node's GPU memory, of its time in prefill and of the TPOT SLO that the mean load can take.
const GPU_FILL: f64 = 0.7;
/// The warm-up lasts so many mean sessions: one in which the agents start, and half of one at full load.
const WARM_UP_LIFETIMES: f64 = 1.5;

pub struct Estimate {
    /// The KV of an open session, as a mean over time.
    pub session_bytes: u64,
    /// The KV of the longest history.
    pub longest_bytes: u64,
    /// The agents that one node's GPUs can compute for, if no history is lost.
    pub sessions_per_node: f64,
    /// The share of that node's time that goes to prompts.
    pub prefill_share: f64,
    /// How long each session takes on an idle node.
    lifetimes_us: Vec<u64>,
}

/// The mean turn.
#[derive(Default)]
struct Turn {
    pause_us: f64,
    prefill_us: f64,
    output_tokens: f64,
    /// The mean context of an output token.
    context_tokens: f64,
}

/// The step times of a decode node.
struct Steps<'a> {
    setup: &'a Setup,
    shape: Shape,
}

impl Estimate {
    /// For the decode nodes of `setup`.
    pub fn new(load: &Load<'_>, setup: &Setup, slo: &Slo) -> Result<Self> {
        let steps = Steps { setup, shape: setup.shape(&setup.decode) };
        let count = load.turns() as f64;
        let mut mean = Turn::default();
        let mut cached_pieces = HashSet::new();
        let mut lifetimes_us = Vec::new();
        let mut resident_token_us = 0.0;
        for turns in &load.sessions {
            let mut lifetime_us = 0.0;
            let mut history_tokens = 0.0;
            for turn in turns {
                let pause_us = if turn.turn == 0 { 0.0 } else { f64::from(turn.after_ms) * 1e3 };
                let prefill_us = steps.prefill_us(turn, &mut cached_pieces);
                let context_tokens = tokens(turn) as f64;
                let serving_us = prefill_us + f64::from(turn.out) * steps.decode_us(context_tokens, 1.0);
                resident_token_us += pause_us * history_tokens + serving_us * context_tokens;
                lifetime_us += pause_us + serving_us;
                history_tokens = context_tokens;
                mean.pause_us += pause_us / count;
                mean.prefill_us += prefill_us / count;
                mean.output_tokens += f64::from(turn.out) / count;
                mean.context_tokens += f64::from(turn.out) * context_tokens / count;
            }
            lifetimes_us.push(lifetime_us.ceil() as u64);
        }
        mean.context_tokens /= mean.output_tokens;
        let (sessions_per_node, prefill_share) = steps.capacity(&mean, slo)?;
        Ok(Self {
            session_bytes: setup.history_bytes((resident_token_us / lifetimes_us.iter().sum::<u64>() as f64).ceil() as u64),
            longest_bytes: setup.history_bytes(load.longest_tokens()),
            sessions_per_node,
            prefill_share,
            lifetimes_us,
        })
    }

    /// The agents whose histories a cache of so many bytes keeps.
    pub fn sessions_in(&self, cache_bytes: f64) -> f64 {
        CACHE_FILL * cache_bytes / self.session_bytes as f64
    }

    /// The cache that keeps the histories of so many agents.
    pub fn cache_bytes(&self, sessions: f64) -> f64 {
        sessions * self.session_bytes as f64 / CACHE_FILL
    }

    /// Agents start evenly over one mean session, so that their histories have all lengths from then on.
    pub fn ramp_us(&self) -> u64 {
        self.lifetimes_us.iter().sum::<u64>() / self.lifetimes_us.len() as u64
    }

    /// The sessions that end during the warm-up, on idle nodes. Under load they take longer, and so does the warm-up.
    pub fn warm_up_sessions(&self, agents: u32) -> usize {
        let ramp_us = self.ramp_us();
        let end_us = (WARM_UP_LIFETIMES * ramp_us as f64) as u64;
        let start_us = |agent: u32| ramp_us / u64::from(agents) * u64::from(agent);
        let mut free: BinaryHeap<Reverse<u64>> = (0..agents).map(|agent| Reverse(start_us(agent))).collect();
        let mut begun: usize = 0;
        while let Some(Reverse(now_us)) = free.pop().filter(|Reverse(now_us)| *now_us <= end_us) {
            free.push(Reverse(now_us + self.lifetimes_us[begun % self.lifetimes_us.len()]));
            begun += 1;
        }
        begun.saturating_sub(agents as usize).max(1)
    }
}

impl Steps<'_> {
    fn decode_us(&self, context_tokens: f64, sequences: f64) -> f64 {
        let mut work = Work::default();
        work.decode(&self.shape, context_tokens, sequences);
        self.shape.step_us(self.setup.device_of(&self.setup.decode), &work)
    }

    /// The time for the pieces of a prompt that no earlier one had. It adds them to `cached_pieces`.
    fn prefill_us(&self, turn: &Planned, cached_pieces: &mut HashSet<u64>) -> f64 {
        let mut new_tokens = 0.0;
        for piece in &turn.prompt {
            if cached_pieces.insert(piece.key) && piece.role != Role::Answer {
                new_tokens += f64::from(piece.tokens);
            }
        }
        let mut work = Work::default();
        work.prefill(&self.shape, turn.prompt_tokens() as f64 - new_tokens, new_tokens, true);
        self.shape.step_us(self.setup.device_of(&self.setup.decode), &work)
    }

    /// The most agents of a node, and the share of its time in prefill. It raises the mean batch until a limit is reached. By
    /// Little's law, the batch gives the rate of turns, and that rate gives the agents that pause.
    fn capacity(&self, mean: &Turn, slo: &Slo) -> Result<(f64, f64)> {
        let fitting = self.setup.device_tokens(&self.setup.decode)? as f64 / mean.context_tokens;
        let batch_max = GPU_FILL * fitting.min(self.setup.sequences_max.into());
        // Where an idle step already takes most of the SLO, the load may still take half of the rest.
        let slo_us = slo.tpot_ms.or(slo.gap_ms).map_or(f64::INFINITY, |ms| ms * 1e3);
        let tpot_max_us = f64::max(GPU_FILL * slo_us, slo_us.midpoint(self.decode_us(mean.context_tokens, 1.0)));
        let mut best = None;
        let mut batch: f64 = 0.5;
        loop {
            let step_us = self.decode_us(mean.context_tokens, batch.max(1.0));
            let turns_per_us = batch / (mean.output_tokens * step_us + batch * mean.prefill_us);
            let prefill_share = turns_per_us * mean.prefill_us;
            let reached = (batch + turns_per_us * (mean.pause_us + mean.prefill_us), prefill_share);
            if batch > batch_max || prefill_share > GPU_FILL || step_us / (1.0 - prefill_share) > tpot_max_us {
                return Ok(best.unwrap_or(reached));
            }
            best = Some(reached);
            batch *= 1.05;
        }
    }
}
