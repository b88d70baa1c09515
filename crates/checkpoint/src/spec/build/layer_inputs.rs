//! The weights of per-layer embeddings, named as in Gemma 4.

use std::f64::consts::FRAC_1_SQRT_2;

use super::{Module, linear};
use crate::spec::{LayerEmbeddings, LayerInput, Values};

impl Module<'_> {
    /// Two constant factors cost no operation. The projection's `hidden^-0.5` changes only its norm's epsilon, and the `2^-0.5` of the
    /// sum goes into that norm's weights and the table's scale.
    pub(super) fn layer_embeddings(&self) -> Option<LayerEmbeddings> {
        let (table, hidden) = (self.config.layer_table?, self.config.hidden_size);
        let all = self.config.layers.len() * table.width;
        let mut norm = self.rms_norm("per_layer_projection_norm", table.width, self.config.norm.eps * hidden as f64);
        norm.weight.values = Values::Scaled((FRAC_1_SQRT_2 as f32).to_bits());
        Some(LayerEmbeddings {
            table: linear([self.replicated("embed_tokens_per_layer.weight", &[table.vocab_size, all])], false),
            table_scale: (table.width as f64).sqrt() * FRAC_1_SQRT_2,
            projection: linear([self.replicated("per_layer_model_projection.weight", &[all, hidden])], false),
            norm,
        })
    }

    pub(super) fn layer_input(&self, index: usize) -> Option<Box<LayerInput>> {
        let (width, hidden) = (self.config.layer_table?.width, self.config.hidden_size);
        Some(Box::new(LayerInput {
            offset: index * width,
            input_norm: self.identity_norm("per_layer_input_norm"),
            gate: linear([self.replicated("per_layer_input_gate.weight", &[width, hidden])], false),
            activation: self.config.mlp.activation,
            output: linear([self.replicated("per_layer_projection.weight", &[hidden, width])], false),
            output_norm: self.norm("post_per_layer_input_norm"),
        }))
    }
}
