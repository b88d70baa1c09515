//! Log probabilities under the distribution that a token was sampled from, for `--logprobs-mode processed_logprobs`.

use millrace_types::ids::TokenId;
use millrace_types::message::Logprobs;
use millrace_types::sampling::Sampling;

use super::{edits, sampler};

/// Candidates that are sorted first in the search for the top-p set. Most sets are far smaller.
const FIRST_CANDIDATES: usize = 256;

/// Applies temperature, top-k and top-p to `logits`, and scores `token`. As in vLLM, greedy sampling applies none of them.
pub(super) fn logprobs(logits: &mut [f32], sampling: &Sampling, token: TokenId, top: u8) -> Option<Logprobs> {
    if sampling.temperature > 0.0 {
        let largest = logits.iter().copied().fold(f32::NEG_INFINITY, f32::max);
        for logit in logits.iter_mut() {
            *logit = (*logit - largest) / sampling.temperature;
        }
        if let Some(mut kept) = kept_tokens(logits, sampling) {
            // At the set's border, the sampler may have rounded the other way.
            kept.push((token, logits[token as usize]));
            logits.fill(f32::NEG_INFINITY);
            for (token, logit) in kept {
                logits[token as usize] = logit;
            }
        }
    }

    let mut scores = edits::logprobs(logits, token, top)?;
    scores.top.retain(|(_, logprob)| logprob.is_finite());
    Some(scores)
}

/// The tokens that top-k and top-p keep, with their logits, of which the largest is 0. `None` if they keep all.
fn kept_tokens(logits: &[f32], sampling: &Sampling) -> Option<Vec<(TokenId, f32)>> {
    let top_k = sampling.top_k as usize;
    let top_p = f64::from(sampling.top_p);
    if (1..logits.len()).contains(&top_k) {
        let mut kept: Vec<_> = sampler::top_tokens(logits, top_k).collect();
        let total: f64 = kept.iter().map(|(_, logit)| weight(*logit)).sum();
        if top_p < 1.0
            && let Some(last) = last_within(&kept, top_p * total)
        {
            kept.truncate(last + 1);
        }
        return Some(kept);
    }
    if top_p >= 1.0 {
        return None;
    }

    let mass = top_p * logits.iter().copied().map(weight).sum::<f64>();
    let floor = [FIRST_CANDIDATES, logits.len()].into_iter().find_map(|count| {
        let sorted: Vec<_> = sampler::top_tokens(logits, count).collect();
        last_within(&sorted, mass).map(|last| sorted[last].1)
    })?;
    Some((0..).zip(logits.iter().copied()).filter(|(_, logit)| *logit >= floor).collect())
}

/// The index at which the weights of `sorted` reach `mass`.
fn last_within(sorted: &[(TokenId, f32)], mut mass: f64) -> Option<usize> {
    sorted.iter().position(|(_, logit)| {
        mass -= weight(*logit);
        mass <= 0.0
    })
}

fn weight(logit: f32) -> f64 {
    f64::from(logit.exp())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_sampled_as_often_as_their_scores_say() {
        const SAMPLES: u32 = 20_000;
        let logits = [2.0, 1.5, 0.5, 0.5, 0.0, -1.0, f32::NEG_INFINITY, 1.0];
        for (temperature, top_k, top_p, kept) in [(0.7, 0, 1.0, 7), (1.5, 4, 1.0, 4), (1.0, 0, 0.8, 5), (0.7, 5, 0.7, 2)] {
            let sampling = Sampling { temperature, top_k, top_p, ..sampler::greedy() };
            let mut counts = [0u32; 8];
            for position in 0..SAMPLES {
                counts[sampler::draw(&logits, &sampling, position).unwrap().token as usize] += 1;
            }

            let scores = logprobs(&mut logits.clone(), &sampling, 0, 8).unwrap();
            assert_eq!(scores.top.len(), kept, "{sampling:?}");
            for (token, logprob) in scores.top {
                let share = counts[token as usize] as f32 / SAMPLES as f32;
                assert!((share - logprob.exp()).abs() < 0.01, "{sampling:?}: token {token} has {share}");
            }
        }
    }
}
