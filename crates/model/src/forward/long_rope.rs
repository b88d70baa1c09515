//! LongRoPE over a prefix cache.
//!
//! Once a sequence outgrows the context of the pre-training, transformers recomputes all of it with other frequencies. Cached blocks are
//! shared and never rewritten, so each block holds both versions of its KV: the short one in its first pages, the long one in the rest.
//! The decoder sees the two halves as two physical blocks, `2 slot` and `2 slot + 1`, and each row as up to two rows of the same step.

use millrace_core::engine::{Row, Step};
use millrace_core::ids::Slot;
use millrace_kernels::Team;

use crate::ModelError;
use crate::engine::Decodes;
use crate::sampler::Output;

/// A decoder over a slab whose blocks are halved.
pub(crate) struct BothRopes {
    pub(crate) decoder: Box<dyn Decodes>,
    /// Tokens of the longest sequence that samples from the short version.
    pub(crate) short_tokens: u32,
    /// Layers of the model.
    pub(crate) layers: u16,
}

/// Whether a row that the decoder sees is of the long version.
pub(crate) fn is_long(row: &Row) -> bool {
    row.table[0].0 % 2 == 1
}

impl BothRopes {
    /// The short version of a row, as far as there is one, and the long one. Only one of them samples.
    fn versions(&self, row: &Row) -> impl Iterator<Item = Row> {
        let version = |half: u32, tokens: usize, samples: bool| Row {
            attempt: row.attempt,
            tokens: row.tokens.iter().copied().take(tokens).collect(),
            start: row.start,
            // Entries past the row's end are not checked, and never read.
            table: row.table.iter().map(|slot| Slot(slot.0.wrapping_mul(2) + half)).collect(),
            sample: row.sample.as_ref().filter(|_| samples).cloned(),
        };
        let (left, long) = (self.short_tokens.saturating_sub(row.start) as usize, row.end() > self.short_tokens);
        (left > 0).then(|| version(0, left, !long)).into_iter().chain([version(1, row.tokens.len(), long)])
    }
}

impl Decodes for BothRopes {
    fn forward(
        &mut self,
        step: &Step,
        needs_logits: &dyn Fn(&Row) -> bool,
        on_layer: &mut dyn FnMut(u16),
    ) -> Result<Output, ModelError> {
        let both = Step { rows: step.rows.iter().flat_map(|row| self.versions(row)).collect() };
        let layers = self.layers;
        self.decoder.forward(&both, needs_logits, &mut |layer| {
            on_layer(layer);
            if layer + 1 == layers {
                (layers..2 * layers).for_each(&mut *on_layer);
            }
        })
    }

    fn weight_bytes(&self) -> usize {
        self.decoder.weight_bytes()
    }

    fn team(&self) -> &Team {
        self.decoder.team()
    }

    fn draft_rows_max(&self) -> usize {
        self.decoder.draft_rows_max() / 2
    }

    fn device_pool(&mut self) -> Option<&mut crate::cuda::Pool> {
        self.decoder.device_pool()
    }

    fn is_lost(&self) -> bool {
        self.decoder.is_lost()
    }
}
