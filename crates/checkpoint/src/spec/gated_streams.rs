//! The spec of residual streams that are gated and not mixed.

use super::{Linear, Norm, Weight};

/// The gated streams of a model.
#[derive(Debug, Clone, PartialEq)]
pub struct StreamGates {
    /// How many streams.
    pub count: usize,
    /// Makes one stream of them after the last layer. It has only the gates of the input.
    pub head: StreamGate,
}

/// A sublayer's input is the mean of `sigmoid(up(silu(latent / streams))) * norm(stream)`. Each stream then gains the sublayer's
/// output times `2 * sigmoid(logit / streams)`. Every rank has all of it.
#[derive(Debug, Clone, PartialEq)]
pub struct StreamGate {
    /// Of each stream by itself, with weights for all.
    pub norm: Norm,
    /// From the norms of all streams to the latent, then to each stream's logit.
    pub down: Linear,
    /// `[streams * hidden, latent]`.
    pub up: Linear,
}

impl StreamGate {
    pub(super) fn tensors(&self) -> impl Iterator<Item = &Weight> {
        self.norm.tensors().chain(self.down.tensors()).chain(self.up.tensors())
    }
}
