//! Gated DeltaNet and Kimi Delta Attention on the CPU. Sources: transformers' `modeling_qwen3_5.py` and `modeling_glm5_next.py`.

use millrace_checkpoint::StateShape;
use millrace_simd::isa::Isa;
use millrace_simd::product::Into;
use millrace_simd::{delta, elementwise};

use crate::ModelError;
use crate::backend::recurrent::L2_EPS;
use crate::backend::weights::{DeltaNet, Recurrence};
use crate::cpu::Cpu;
use crate::cpu::matmul::Multiplier;
use crate::cpu::recurrent::{Head, RecurrentStep, Rule, softplus};

impl DeltaNet<Cpu> {
    pub(super) fn mix(&self, mut step: RecurrentStep<'_>) -> Result<(), ModelError> {
        let rule = Delta {
            recurrence: &self.recurrence,
            input_lens: self.input_lens(),
            head_decays: self.head_decays(),
            decay_lower_bound: self.decay_lower_bound,
            sigmoid_gate: self.sigmoid_gate,
            is_kimi: self.is_kimi(),
        };
        step.run(rule.input_lens.iter().sum(), &self.recurrence, &rule)
    }

    /// Makes [the rule's inputs](Self::input_lens) of the input projection of so many tokens, with which `projected` begins.
    pub(super) fn expand(&self, projected: &mut Vec<f32>, tokens: usize, multiplier: &mut Multiplier) -> Result<(), ModelError> {
        let Some(low_rank) = &self.low_rank else { return Ok(()) };
        let [channels, values, heads, decays] = self.input_lens();
        let rows = || projected.chunks_exact(self.input.matrix.rows()).take(tokens);
        let mut expanded = [vec![0.0; tokens * values], vec![0.0; tokens * decays]];
        for (index, (up, out)) in low_rank.iter().zip(&mut expanded).enumerate() {
            let rank = up.matrix.columns();
            let latents: Vec<&[f32]> = rows().map(|row| &row[channels + heads + index * rank..][..rank]).collect();
            multiplier.multiply(&latents.concat(), None, up, Into::Set(out))?;
        }
        let of_tokens = rows().zip(expanded[0].chunks_exact(values)).zip(expanded[1].chunks_exact(decays));
        let parts = of_tokens.flat_map(|((row, gates), decays)| [&row[..channels], gates, &row[channels..][..heads], decays]);
        *projected = parts.collect::<Vec<_>>().concat();
        Ok(())
    }
}

/// What the threads need of a layer. Its projections hold tensors, which they cannot share.
struct Delta<'a> {
    recurrence: &'a Recurrence<Cpu>,
    input_lens: [usize; 4],
    head_decays: usize,
    decay_lower_bound: Option<f64>,
    sigmoid_gate: bool,
    is_kimi: bool,
}

impl Delta<'_> {
    /// What one token leaves of a head's state, from the projection and its bias.
    fn decay(&self, head: usize, time_step: f32) -> f32 {
        let rate = self.recurrence.rates[head];
        match self.decay_lower_bound {
            Some(bound) => (bound as f32 * sigmoid(rate * time_step)).exp(),
            None => (-rate * softplus(time_step)).exp(),
        }
    }
}

impl Rule for Delta<'_> {
    fn first_channel(&self) -> usize {
        0
    }

    /// Gives the keys of a token length 1, and its queries `1 / sqrt(key_dim)`.
    fn after_conv(&self, channels: &mut [f32]) {
        let StateShape { key_heads, key_dim, .. } = self.recurrence.shape;
        for (index, head) in channels.chunks_exact_mut(key_dim).take(2 * key_heads).enumerate() {
            let length = (head.iter().map(|x| x * x).sum::<f32>() + L2_EPS).sqrt();
            let scale = if index < key_heads { 1.0 / (length * (key_dim as f32).sqrt()) } else { 1.0 / length };
            head.iter_mut().for_each(|x| *x *= scale);
        }
    }

    /// The delta rule of one head, and the gated norm of its output.
    fn advance(&self, isa: Isa, Head { index: head, inputs, convolved, state, out }: Head<'_>) {
        let StateShape { key_heads, value_heads, key_dim, value_dim, tiled, .. } = self.recurrence.shape;
        let (lens @ [channels, values, ..], decays) = (self.input_lens, self.head_decays);
        let key_head = if tiled { head % key_heads } else { head / (value_heads / key_heads) };
        let mut scratch = vec![0.0; value_dim];
        let tokens = inputs.chunks_exact(lens.iter().sum()).zip(convolved.chunks_exact(channels));
        for ((input, convolved), out) in tokens.zip(out.chunks_exact_mut(value_dim)) {
            let query_key = [key_head, key_heads + key_head].map(|at| &convolved[at * key_dim..][..key_dim]);
            let (betas, time_steps) = input[channels + values..].split_at(value_heads);
            let decay = |at: usize| self.decay(head, time_steps[at] + self.recurrence.dt_bias[at]);
            if self.is_kimi {
                for (row, kept) in state.chunks_exact_mut(value_dim).zip((head * decays..).map(decay)) {
                    row.iter_mut().for_each(|x| *x *= kept);
                }
            }
            let gates = [if self.is_kimi { 1.0 } else { decay(head) }, sigmoid(betas[head])];
            scratch.copy_from_slice(&convolved[channels - values + head * value_dim..][..value_dim]);
            delta::advance(isa, state, query_key, gates, [&mut scratch, out]);
            elementwise::norm(isa, self.recurrence.norm.get(), out);
            scratch.copy_from_slice(&input[channels + head * value_dim..][..value_dim]);
            match self.sigmoid_gate {
                true => scratch.iter_mut().for_each(|gate| *gate = sigmoid(*gate)),
                false => elementwise::swish(isa, 1.0, &mut scratch),
            }
            out.iter_mut().zip(&scratch).for_each(|(out, gate)| *out *= gate);
        }
    }
}

fn sigmoid(x: f32) -> f32 {
    1.0 / (1.0 + (-x).exp())
}
