//! What a sequence's logits processors do to one row of logits, as plain lists. The host applies them here, and a GPU in
//! `kernels/cuda/logits.cu`. The order and the meaning are vLLM's.

use std::sync::Arc;

use millrace_checkpoint::Matcher;
use millrace_kernels::cuda::EditRow;
use millrace_simd::isa::Isa;
use millrace_simd::logits;
use millrace_types::ids::TokenId;
use millrace_types::message::{Logprobs, TOP_LOGPROBS_MAX};
use millrace_types::sampling::Sampling;

use crate::sampler::{self, Draw};

const MASKED: f32 = f32::NEG_INFINITY;

/// The fields are those of [`EditRow`].
#[derive(Clone, Debug, Default)]
pub(crate) struct Edits {
    /// The penalties also count the row's own token, which only the device knows.
    pub awaits_token: bool,
    pub allowed: Option<Arc<[u32]>>,
    pub banned: Vec<TokenId>,
    pub biases: Vec<[u32; 2]>,
    pub repetition: Option<(f32, Vec<u32>)>,
    pub counts: Vec<[u32; 2]>,
    pub frequency: f32,
    pub presence: f32,
    pub ends: Vec<TokenId>,
    pub min_p_offset: Option<f32>,
    pub top: Option<u8>,
    /// Log probabilities are those of the sampled distribution. Only the host computes these.
    pub scores_processed: bool,
}

/// What a row with edits gives beside its token.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Edited {
    /// They have masked every token.
    pub allows_none: bool,
    /// Under the logits before them, unless [`Edits::scores_processed`].
    pub logprobs: Option<Logprobs>,
}

impl Edits {
    /// For row `row` of the logits, which is the `sampled`-th that the device samples.
    pub(crate) fn for_kernels(&self, row: u32, sampled: u32) -> EditRow<'_> {
        EditRow {
            row,
            sampled,
            pending: self.awaits_token.then_some(row),
            allowed: self.allowed.as_deref(),
            banned: &self.banned,
            biases: &self.biases,
            repetition: self.repetition.as_ref().map(|(penalty, seen)| (*penalty, &seen[..])),
            counts: &self.counts,
            frequency: self.frequency,
            presence: self.presence,
            ends: &self.ends,
            min_p_offset: self.min_p_offset,
            top: self.top,
        }
    }

    /// Changes `logits` and draws from them.
    pub(crate) fn sample(&self, logits: &mut [f32], sampling: &Sampling, position: u32) -> (Option<Draw>, Edited) {
        assert!(!self.awaits_token, "only a device samples ahead of a row's token");
        // Logits that are not finite are not the fault of the options.
        if logits::summary(Isa::best(), logits).is_none() {
            return (None, Edited::default());
        }
        let raw = (self.top.is_some() && !self.scores_processed).then(|| logits.to_vec());
        let allows_none = !self.apply(logits);
        let draw = sampler::draw(logits, sampling, position);
        let logprobs = self.top.zip(draw).and_then(|(top, draw)| match &raw {
            Some(raw) => logprobs(raw, draw.token, top),
            None => super::processed::logprobs(logits, sampling, draw.token, top),
        });
        (draw, Edited { allows_none, logprobs })
    }

    /// Returns whether any token is left.
    fn apply(&self, logits: &mut [f32]) -> bool {
        self.allowed.iter().for_each(|words| Matcher::apply(words, logits));
        self.banned.iter().for_each(|token| change(logits, *token, |_| MASKED));
        self.biases.iter().for_each(|&[token, bias]| change(logits, token, |logit| logit + f32::from_bits(bias)));
        if let Some((penalty, seen)) = &self.repetition {
            let penalized = |logit: f32| if logit > 0.0 { logit / penalty } else { logit * penalty };
            for (first, mut word) in (0..).step_by(32).zip(seen.iter().copied()) {
                while word != 0 {
                    change(logits, first + word.trailing_zeros(), penalized);
                    word &= word - 1;
                }
            }
        }
        for &[token, count] in &self.counts {
            change(logits, token, |logit| logit - self.frequency * count as f32 - self.presence);
        }
        let ends: Vec<_> = self.ends.iter().filter_map(|&token| Some((token as usize, *logits.get(token as usize)?))).collect();
        ends.iter().for_each(|&(token, _)| logits[token] = MASKED);
        // A complete grammar ends the output even before `min_tokens`.
        if !logits.iter().any(|logit| *logit > MASKED) {
            ends.iter().for_each(|&(token, logit)| logits[token] = logit);
        }
        if let Some(offset) = self.min_p_offset {
            let floor = logits.iter().copied().fold(MASKED, f32::max) + offset;
            logits.iter_mut().filter(|logit| **logit < floor).for_each(|logit| *logit = MASKED);
        }
        logits.iter().any(|logit| *logit > MASKED)
    }
}

/// Changes one logit unless it is masked. An extreme penalty must not overflow it.
fn change(logits: &mut [f32], token: TokenId, new: impl Fn(f32) -> f32) {
    if let Some(logit) = logits.get_mut(token as usize).filter(|logit| **logit > MASKED) {
        *logit = new(*logit).min(f32::MAX);
    }
}

/// The log probability and rank of `token`, and the `top` likeliest tokens. `None` if the logits are not numbers.
pub(crate) fn logprobs(logits: &[f32], token: TokenId, top: u8) -> Option<Logprobs> {
    let summary = logits::summary(Isa::best(), logits)?;
    let logprob = |logit: f32| (f64::from(logit - summary.largest) - summary.total.ln()) as f32;
    let own = *logits.get(token as usize)?;
    let rank = 1 + logits.iter().filter(|logit| **logit > own).count();
    let top = sampler::top_tokens(logits, top.min(TOP_LOGPROBS_MAX).into()).map(|(token, logit)| (token, logprob(logit)));
    Some(Logprobs::new(logprob(own), rank as u32, top.collect()))
}
