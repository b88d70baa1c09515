//! The time of routed experts, and of the exchange that takes tokens to those of other data-parallel ranks.
//!
//! The exchange is that of `crates/model/src/backend/exchange.rs`. Its collectives were measured on up to eight GPUs. Larger groups are
//! taken to reach the same bandwidth, which needs about 400 Gb/s between hosts for each GPU.

use millrace_checkpoint::spec::Moe;

use super::{Shape, Work, memory_us};
use crate::Device;

/// An exchange is padded to the rank with the most tokens, if that gives at most this many times the tokens.
const PADDING_MAX: f64 = 1.5;

/// The routed experts of a model. Sizes are those of one layer.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Experts {
    pub layers: f64,
    /// Parameters on all ranks together.
    pub parameters: f64,
    count: f64,
    /// The experts that one token uses.
    chosen: f64,
    /// Numbers of an expert's input.
    width: f64,
}

/// The tokens of all data-parallel ranks in one forward pass.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Round {
    tokens: f64,
    /// The tokens of the all-gather and the reduce-scatter. `None`: the ranks differ too much, and make two all-reduces.
    padded_tokens: Option<f64>,
}

impl Experts {
    pub(crate) fn add_layer(&mut self, moe: &Moe) {
        let matrices = moe.experts.iter().flat_map(|expert| [&expert.gate_up, &expert.down]);
        self.layers += 1.0;
        self.parameters = matrices.map(|linear| linear.rows() * linear.columns()).sum::<usize>() as f64;
        self.count = moe.shape.count as f64;
        self.chosen = moe.shape.chosen as f64;
        self.width = moe.experts.first().map_or(0, |expert| expert.gate_up.columns()) as f64;
    }
}

impl Round {
    pub fn of(ranks: &[Work]) -> Self {
        let padded = ranks.len() as f64 * ranks.iter().map(Work::tokens).fold(0.0, f64::max);
        // Decode steps are padded to one CUDA graph.
        if ranks.iter().all(|rank| rank.prompt_tokens == 0.0) {
            return Self::even(padded);
        }
        let tokens = ranks.iter().map(Work::tokens).sum();
        Self { tokens, padded_tokens: (padded <= PADDING_MAX * tokens).then_some(padded) }
    }

    const fn even(tokens: f64) -> Self {
        Self { tokens, padded_tokens: Some(tokens) }
    }
}

impl Shape {
    /// The routed experts and the exchanges of all layers.
    pub(super) fn moe_us(&self, device: &Device, work: &Work) -> f64 {
        if self.experts.layers == 0.0 {
            return 0.0;
        }
        self.experts.layers * (self.experts_us(device, work) + self.exchange_us(device, work))
    }

    /// One layer's routed experts, on the busiest rank. Each exchange reads their weights again.
    pub(super) fn experts_us(&self, device: &Device, work: &Work) -> f64 {
        let c = &device.coefficients;
        let Experts { parameters, count, chosen, width, .. } = self.experts;
        let round = self.round(work);
        let exchanges = self.exchanges(round);
        let tokens = round.tokens / exchanges;
        let own_parameters = parameters / self.ranks / self.data_ranks;
        let expert_ranks = if self.data_ranks > 1.0 { self.data_ranks * self.ranks } else { 1.0 };
        let tokens_per_expert = tokens * (chosen / count * expert_ranks.powf(c.expert_skew)).min(1.0);
        let read = own_parameters * (1.0 - (-tokens_per_expert).exp());
        let flops = 2.0 * own_parameters * tokens_per_expert;
        let speed = if self.fp8 { c.expert_fp8_flops } else { c.expert_flops };
        let bandwidth = c.expert_bandwidth.min(c.weight_bandwidth.recip());
        let matmuls = self.matmuls_us(device, read / bandwidth, flops / speed);
        exchanges * (c.expert_layer_us + matmuls + memory_us(device, tokens * chosen * width * c.expert_activation_bytes))
    }

    /// One layer's collectives. Tokens go out in bf16 with their experts and weights, and their sums come back.
    pub(super) fn exchange_us(&self, device: &Device, work: &Work) -> f64 {
        if self.data_ranks == 1.0 {
            return 0.0;
        }
        let c = &device.coefficients;
        let round = self.round(work);
        let exchanges = self.exchanges(round);
        let tokens = round.padded_tokens.unwrap_or(round.tokens) / exchanges;
        let laps = if round.padded_tokens.is_some() { 1.0 } else { c.collective_reduce_laps };
        let hops = laps * (self.data_ranks - 1.0);
        let collective_us = |token_bytes: f64| {
            let wire_us = hops * tokens * token_bytes / self.data_ranks / (device.datasheet.peer_gb_per_s * 1e3);
            c.collective_us
                + hops * c.collective_hop_us
                + wire_us / c.collective_bandwidth
                + (wire_us * c.collective_ramp_us).sqrt()
        };
        let sum_bytes = 2.0 * self.experts.width;
        exchanges * (collective_us(sum_bytes + 8.0 * self.experts.chosen) + collective_us(sum_bytes))
    }

    fn round(&self, work: &Work) -> Round {
        work.round.unwrap_or_else(|| Round::even(work.tokens() * self.data_ranks))
    }

    /// An exchange takes at most the tokens of one rank's step.
    fn exchanges(&self, round: Round) -> f64 {
        if self.data_ranks > 1.0 { (round.tokens / self.step_tokens).ceil().max(1.0) } else { 1.0 }
    }
}
