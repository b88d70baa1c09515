//! The spec of a vision tower: its layers, and each weight's name and shape. Rank 0 has all of it, so no weight is split.

use super::build::vision::tower;
use super::{GeluMlp, Linear, Norm, Weight};
use crate::vision::Vision;
use crate::{Checkpoint, CheckpointError};

/// A vision transformer, from a tile's patches to the embeddings of its tokens. [`Tower`](crate::vision::Tower) has its sizes.
#[derive(Debug, Clone, PartialEq)]
pub struct TowerSpec {
    /// `[hidden, 3, patch, patch]`, or `[hidden, 3, frames, patch, patch]` in a tower that also takes video.
    pub patches: Linear,
    /// `[side * side, hidden]`, row by row.
    pub positions: Weight,
    /// Base of the RoPE over a patch's row and column, if there is one.
    pub rope_theta: Option<f64>,
    /// In the order of computation.
    pub layers: Vec<TowerLayer>,
    /// The first makes a token's embedding. Each other makes what is added to it before one more decoder layer (DeepStack).
    pub projectors: Vec<Projector>,
}

/// `hidden += output(attention(qkv(input_norm(hidden))))` without a mask, then `hidden += mlp(mlp_norm(hidden))`.
#[derive(Debug, Clone, PartialEq)]
pub struct TowerLayer {
    /// Before attention.
    pub input_norm: Norm,
    /// All queries, then all keys, then all values.
    pub qkv: Linear,
    /// From the heads to the hidden state.
    pub output: Linear,
    /// Before the MLP.
    pub mlp_norm: Norm,
    /// What transforms each patch by itself.
    pub mlp: GeluMlp,
}

/// From the output of one layer to a vector of the decoder's width for each token.
#[derive(Debug, Clone, PartialEq)]
pub struct Projector {
    /// Index of that layer.
    pub layer: usize,
    /// Of each patch, or of all patches of a token side by side if it is that wide.
    pub norm: Norm,
    /// What follows it.
    pub projection: Projection,
}

/// From the patches of a token, side by side, to its vector.
#[derive(Debug, Clone, PartialEq)]
pub enum Projection {
    /// One matmul.
    Linear(Linear),
    /// Their mean, an RMS norm, and a matrix that is stored as `[hidden, output]`.
    Pooled(Box<Norm>, Weight),
    /// Two matmuls with the exact GELU between them.
    Mlp([Linear; 2]),
}

impl TowerSpec {
    /// Every tensor that the tower needs, once.
    pub fn weights(&self) -> Vec<&Weight> {
        let mut all: Vec<&Weight> = self.patches.tensors().chain([&self.positions]).collect();
        for TowerLayer { input_norm, qkv, output, mlp_norm, mlp } in &self.layers {
            all.extend([input_norm, mlp_norm].into_iter().flat_map(Norm::tensors));
            all.extend([qkv, output, &mlp.up, &mlp.down].into_iter().flat_map(Linear::tensors));
        }
        for Projector { norm, projection, .. } in &self.projectors {
            all.extend(norm.tensors());
            match projection {
                Projection::Linear(linear) => all.extend(linear.tensors()),
                Projection::Pooled(norm, matrix) => all.extend(norm.tensors().chain([matrix])),
                Projection::Mlp(both) => all.extend(both.iter().flat_map(Linear::tensors)),
            }
        }
        all
    }
}

impl Checkpoint {
    /// The spec of the tower of [`Self::vision`], under the names that the files have.
    ///
    /// # Errors
    /// One of its tensors is missing, or has another shape or an unsupported type.
    pub fn tower_spec(&self, vision: &Vision) -> Result<TowerSpec, CheckpointError> {
        let spec = tower(&vision.tower, &|prefix| self.tensor_names().any(|name| name.starts_with(prefix)));
        self.weights.check(self.path(), spec.weights())?;
        Ok(spec)
    }
}
