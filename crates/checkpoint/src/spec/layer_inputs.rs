//! Per-layer embeddings (PLE): each token has a small input for every layer, which gates a projection of that layer's output.

use super::{Linear, ModelSpec, Norm};
use crate::Activation;

/// A token's inputs of all layers: `norm(projection(embedding)) + table_scale * table[token]`.
#[derive(Debug, Clone, PartialEq)]
pub struct LayerEmbeddings {
    /// `[at least vocab, layers * width]`.
    pub table: Linear,
    /// Its rows are multiplied by this.
    pub table_scale: f64,
    /// `[layers * width, hidden]`.
    pub projection: Linear,
    /// Of each layer's part of the projection.
    pub norm: Norm,
}

/// `hidden += output_norm(output(activation(gate(input_norm(hidden))) * input))`. Every rank computes all of it.
#[derive(Debug, Clone, PartialEq)]
pub struct LayerInput {
    /// Where `input` begins among a token's [`LayerEmbeddings`].
    pub offset: usize,
    /// Before the gate.
    pub input_norm: Norm,
    /// `[width, hidden]`.
    pub gate: Linear,
    /// SiLU or GELU.
    pub activation: Activation,
    /// `[hidden, width]`.
    pub output: Linear,
    /// Of `output`.
    pub output_norm: Norm,
}

impl ModelSpec {
    /// Elements of a token's inputs of all layers; 0 without [`LayerEmbeddings`].
    pub fn layer_inputs_width(&self) -> usize {
        self.layer_embeddings.as_ref().map_or(0, |embeddings| embeddings.projection.rows())
    }
}
