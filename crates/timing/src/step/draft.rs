//! What speculative decoding adds to a step: draft tokens to verify, and the passes of a trained head.

use super::{Reads, Shape, Work, matmul_us};
use crate::Device;

/// An MTP or EAGLE-3 head: a projection of the hidden state and the embedding, one average layer of the model, and an LM head.
#[derive(Clone, Debug, PartialEq)]
pub struct DraftHead {
    shape: Shape,
    projection_parameters: f64,
}

impl Work {
    /// Adds a draft token of a sequence that decodes in this step. It shares that sequence's read of the KV.
    pub fn verify(&mut self, shape: &Shape, context: f64) {
        self.prompt_flops += shape.windows.iter().map(|reads| reads.pair_flops * context.min(reads.window)).sum::<f64>();
        self.draft_pairs += context;
        self.draft_tokens += 1.0;
        self.samples += 1.0;
    }
}

impl DraftHead {
    /// The head of a model, with its vocabulary or a smaller one.
    #[must_use]
    pub fn new(model: &Shape, vocab_size: Option<u32>) -> Self {
        let (share, projection_parameters) = (model.layers.recip(), 2.0 * model.hidden * model.hidden / model.ranks);
        let of_layer = |reads: &Reads| Reads {
            window: reads.window,
            layers: share * reads.layers,
            pair_flops: share * reads.pair_flops,
            kv_bytes: share * reads.kv_bytes,
        };
        let mut experts = model.experts;
        experts.layers *= share;
        let shape = Shape {
            layers: 1.0,
            experts,
            latent_share: share,
            vocab: vocab_size.map_or(model.vocab, |size| model.vocab.min(size.into())),
            dense_parameters: share * model.dense_parameters + projection_parameters,
            windows: model.windows.iter().map(of_layer).collect(),
            state_bytes: 0.0,
            ..*model
        };
        Self { shape, projection_parameters }
    }

    /// Bytes of its layer and its projection, over all tensor ranks.
    #[must_use]
    pub fn weight_bytes(&self) -> u64 {
        let Shape { dense_parameters, experts, ranks, data_ranks, fp8, .. } = self.shape;
        ((dense_parameters * ranks + experts.layers * experts.parameters / data_ranks) * if fp8 { 1.0 } else { 2.0 }) as u64
    }

    /// Microseconds that it adds to a step of `work`. It keeps its KV for every token, and then makes one pass for each position of
    /// the `drafts`, which are given as context and length.
    #[must_use]
    pub fn step_us(&self, device: &Device, work: &Work, drafts: &[(f64, usize)]) -> f64 {
        let (c, parameters) = (&device.coefficients, self.projection_parameters);
        let keeping = matmul_us(device, 2.0 * parameters, 2.0 * parameters * work.tokens() / c.matmul_flops);
        let pass = |position: usize| {
            let mut work = Work::default();
            for (context, _) in drafts.iter().filter(|(_, length)| *length > position) {
                work.decode(&self.shape, *context, 1.0);
            }
            self.shape.step_us(device, &work)
        };
        keeping + (0..drafts.iter().map(|(_, length)| *length).max().unwrap_or(0)).map(pass).sum::<f64>()
    }
}

#[cfg(test)]
mod tests {
    use millrace_types::layout::KvDtype;

    use super::*;
    use crate::Model;

    #[test]
    fn drafts_are_cheap_while_a_step_waits_for_memory() {
        let (shape, device) = (Shape::new(&Model::open("llama-8b", KvDtype::Bf16, 16).unwrap(), 1), Device::open("h100").unwrap());
        let relative = |sequences: usize, length: usize, vocab_size| {
            let mut work = Work::default();
            work.decode(&shape, 500.0, sequences as f64);
            let plain_us = shape.step_us(&device, &work);
            (0..sequences * length).for_each(|_| work.verify(&shape, 500.0));
            let head_us = DraftHead::new(&shape, vocab_size).step_us(&device, &work, &vec![(500.0, length); sequences]);
            (shape.step_us(&device, &work) + head_us) / plain_us
        };
        // A pass reads 0.50 GB of the head and 1.05 GB of the LM head, and a step 15 GB.
        assert!((1.26..1.33).contains(&relative(1, 3, None)), "{}", relative(1, 3, None));
        assert!((1.12..1.19).contains(&relative(1, 3, Some(32_000))), "{}", relative(1, 3, Some(32_000)));
        assert!(relative(1, 0, None) < 1.01 && relative(256, 3, None) > 2.0);
    }
}
