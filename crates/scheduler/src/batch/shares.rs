//! How tenants and tiers share a node's steps.
//!
//! A prompt's chunk lengthens the step of every sequence that decodes beside it. A TPOT SLO bounds that for the sequences that have one.
//! For the others, the weights do: with equal weights, each other tenant's prompts add at most the time of decoding. A flex
//! prompt adds none.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use millrace_types::identity::Owner;
use millrace_types::message::{StepCurve, StepShape};
use millrace_types::planted::{Bug, planted};
use millrace_types::search::largest;
use millrace_types::slo::TPOT_AIM;

use super::sequence::Sequence;
use super::{Batch, Rank};
use crate::weights::Weights;

/// The prompts of one step, as far as weights limit them.
pub(super) struct PromptShare {
    curve: StepCurve,
    /// The step with the chunks that it has so far.
    shape: StepShape,
    /// The time of the step without them; `None` until the node has timed such a step.
    decode_us: Option<f64>,
    /// The tenants whose decoding sequences have no TPOT SLO.
    decoding: BTreeSet<Owner>,
    /// The tenants that have a chunk in the step.
    prefilling: BTreeSet<Owner>,
    /// What the first chunk gets in any case, so that every prompt advances.
    sure_tokens: usize,
}

impl PromptShare {
    /// The most tokens, up to `most`, that a prompt may add to the step.
    pub(super) fn tokens_max(&self, prompt: &Sequence, most: usize, weights: &Weights) -> usize {
        let Some(added_share) = self.added_share(prompt, weights) else { return most };

        // Under a flood, no step would ever be without prompts.
        let Some(decode_us) = self.decode_us else { return 0 };

        let limit_us = decode_us * (1.0 + added_share);
        let fits = |tokens| tokens == 0 || self.curve.step_us(self.shape.with_chunk(prompt.computed, tokens)) <= limit_us;
        largest(most, fits).max(self.sure_tokens.min(most))
    }

    /// The time that prompts may add to the step when this one joins them, as a share of the decoding time. `None` for no limit.
    fn added_share(&self, prompt: &Sequence, weights: &Weights) -> Option<f64> {
        // Flex work takes no time from others, even if their SLO could spare it.
        if prompt.is_flex() {
            return Some(0.0);
        }

        // A light tenant is below its share of the cluster.
        if prompt.is_light {
            return None;
        }

        // All decoding sequences share one step, so many tenants' need no more time than the heaviest one's.
        let is_other = |owner: &&Owner| **owner != prompt.owner;
        let rival_weight = self.decoding.iter().filter(is_other).map(|owner| weights.of(*owner)).max()?;
        let prefilling = self.prefilling.iter().filter(is_other).chain([&prompt.owner]);
        let prompts_weight: u64 = prefilling.map(|owner| weights.of(*owner)).sum();
        Some(prompts_weight as f64 / rival_weight as f64)
    }

    pub(super) fn add(&mut self, prompt: &Sequence, tokens: usize) {
        self.shape = self.shape.with_chunk(prompt.computed, tokens);
        self.sure_tokens = 0;
        self.prefilling.insert(prompt.owner);
    }
}

impl Batch {
    pub(crate) fn set_weights(&mut self, weights: Weights) {
        self.weights = weights;
    }

    /// `None` if only flex work decodes, which limits no prompt.
    pub(super) fn prompt_share(&self, decoding: &[(Rank, usize)]) -> Option<PromptShare> {
        let curve = self.pace.curve.filter(|_| !planted(Bug::StepsUnshared))?;
        let mut sequences = decoding.iter().map(|(rank, _)| &self.sequences[rank]).filter(|s| !s.is_flex()).peekable();
        sequences.peek()?;
        let owners: BTreeSet<Owner> = sequences.filter(|s| s.slo.tpot_us == 0).map(|s| s.owner).collect();

        // Below the roofline's corner, prompt tokens hide behind the reading of the weights.
        let shape = self.decoding_shape(decoding);
        let hidden_tokens = (curve.corner_tokens() - shape.sequences) as usize;
        let sure_tokens = hidden_tokens.max(self.config.block_tokens.into());
        let decode_us = self.pace.knows_decode.then(|| curve.step_us(shape));
        Some(PromptShare { curve, shape, decode_us, decoding: owners, prefilling: BTreeSet::new(), sure_tokens })
    }

    /// Leaves out the flex sequences that would cost other work its SLO. They keep their blocks, and decode in a later step.
    pub(super) fn shed_flex(&self, decoding: &mut Vec<(Rank, usize)>, prompts: &[(Rank, usize)]) {
        let is_flex = |(rank, _): &(Rank, usize)| self.sequences[rank].is_flex();
        let tpot_slo_us = self.pace.tpot_slo_us();
        let Some(curve) = self.pace.curve.filter(|_| tpot_slo_us > 0 && decoding.iter().any(is_flex)) else { return };
        if decoding.iter().all(is_flex) {
            return;
        }

        // Under a TPOT SLO, prompts get only the time that decoding leaves.
        if !prompts.iter().all(is_flex) {
            return decoding.retain(|row| !is_flex(row));
        }
        let limit_us = TPOT_AIM * tpot_slo_us as f64;
        let mut shape = self.decoding_shape(decoding);
        while curve.step_us(shape) > limit_us
            && let Some((rank, _)) = decoding.pop_if(|row| is_flex(row))
        {
            shape.sequences -= 1.0;
            shape.context -= self.sequences[&rank].computed as f64;
        }
    }
}
