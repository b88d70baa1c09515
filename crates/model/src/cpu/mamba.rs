//! What a Mamba-2 layer has of its own on the CPU; `delta` has its projection, convolution and states. Source: transformers'
//! `modeling_nemotron_h.py`.

use millrace_checkpoint::DeltaNet as Shape;
use millrace_kernels::{Isa, Norm, Team, elementwise, mamba};

use crate::backend::weights::DeltaRule;
use crate::cpu::delta::softplus;
use crate::cpu::{ALONE_MAX, Cpu};

impl DeltaRule<Cpu> {
    /// The recurrence, the skip connection and the gate of one head, token by token. `out`: `[tokens, value_dim]`.
    pub(super) fn scan_head(
        &self,
        isa: Isa,
        (head, skip): (usize, f32),
        [inputs, convolved]: [&[f32]; 2],
        [state, out]: [&mut [f32]; 2],
    ) {
        let Shape { key_heads, value_heads, key_dim, value_dim, .. } = self.shape;
        let (channels, values, group) = (self.shape.channels(), value_heads * value_dim, head / (value_heads / key_heads));
        let tokens = inputs.chunks_exact(values + channels + value_heads).zip(convolved.chunks_exact(channels));
        let mut gates = vec![0.0; value_dim];
        for ((input, convolved), out) in tokens.zip(out.chunks_exact_mut(value_dim)) {
            let [key, query] = [group, key_heads + group].map(|at| &convolved[values + at * key_dim..][..key_dim]);
            let (value, step) =
                (&convolved[head * value_dim..][..value_dim], softplus(input[values + channels + head] + self.dt_bias[head]));
            mamba::advance(isa, state, [query, key, value], [(-self.rates[head] * step).exp(), step], out);
            gates.copy_from_slice(&input[head * value_dim..][..value_dim]);
            elementwise::swish(isa, 1.0, &mut gates);
            out.iter_mut().zip(value).zip(&gates).for_each(|((out, value), gate)| *out = (*out + skip * value) * gate);
        }
    }

    /// The RMS norm over the heads of each group. `out`: `[tokens, value_heads, value_dim]`.
    pub(super) fn norm_groups(&self, (team, isa): (&Team, Isa), out: &mut [f32]) {
        let (norm, groups) = (self.norm.get(), self.shape.key_heads);
        let width = norm.weight.len() / groups;
        team.chunks(out, width, ALONE_MAX / width, |index, out| {
            elementwise::norm(isa, Norm { weight: &norm.weight[index % groups * width..][..width], ..norm }, out);
        });
    }
}
