//! Mamba-2 on the CPU. Source: transformers' `modeling_nemotron_h.py`.

use millrace_checkpoint::StateShape;
use millrace_simd::isa::Isa;
use millrace_simd::{Norm, elementwise, mamba};

use crate::ModelError;
use crate::backend::weights::{Mamba2, Recurrence};
use crate::cpu::recurrent::{Head, RecurrentStep, Rule, softplus};
use crate::cpu::{ALONE_MAX, Cpu};

impl Mamba2<Cpu> {
    /// The scan, then an RMS norm over the heads of each group.
    pub(super) fn mix(&self, mut step: RecurrentStep<'_>) -> Result<(), ModelError> {
        step.run(self.input.matrix.rows(), &self.recurrence, &Scan { recurrence: &self.recurrence, skip: &self.skip })?;
        let (norm, groups, products) = (self.recurrence.norm.get(), self.recurrence.shape.key_heads, &step.multiplier.products);
        let (width, isa) = (norm.weight.len() / groups, products.isa());
        products.team().chunks(step.out, width, ALONE_MAX / width, |index, out| {
            elementwise::norm(isa, Norm { weight: &norm.weight[index % groups * width..][..width], ..norm }, out);
        });
        Ok(())
    }
}

struct Scan<'a> {
    recurrence: &'a Recurrence<Cpu>,
    skip: &'a [f32],
}

impl Rule for Scan<'_> {
    /// After the gate.
    fn first_channel(&self) -> usize {
        self.recurrence.shape.value_heads * self.recurrence.shape.value_dim
    }

    /// With the skip connection and the gate.
    fn advance(&self, isa: Isa, Head { index: head, inputs, convolved, state, out }: Head<'_>) {
        let (Recurrence { shape, rates, dt_bias, .. }, skip) = (self.recurrence, self.skip[head]);
        let StateShape { key_heads: groups, value_heads: heads, key_dim: state_size, value_dim: head_dim, .. } = *shape;
        let (channels, width, group) = (shape.channels(), heads * head_dim, head / (heads / groups));
        let tokens = inputs.chunks_exact(width + channels + heads).zip(convolved.chunks_exact(channels));
        let mut gates = vec![0.0; head_dim];
        for ((input, convolved), out) in tokens.zip(out.chunks_exact_mut(head_dim)) {
            let [b, c] = [group, groups + group].map(|at| &convolved[width + at * state_size..][..state_size]);
            let (x, step) = (&convolved[head * head_dim..][..head_dim], softplus(input[width + channels + head] + dt_bias[head]));
            mamba::advance(isa, state, [c, b, x], [(-rates[head] * step).exp(), step], out);
            gates.copy_from_slice(&input[head * head_dim..][..head_dim]);
            elementwise::swish(isa, 1.0, &mut gates);
            out.iter_mut().zip(x).zip(&gates).for_each(|((out, x), gate)| *out = (*out + skip * x) * gate);
        }
    }
}
