//! The layers of a vision transformer, and how their weights are read.

use std::ops::Deref;

use millrace_checkpoint::{Checkpoint, CheckpointError};
use tch::{Device, Kind, Tensor};

use crate::{Dtype, ModelError, tensors};

type Result<T> = std::result::Result<T, ModelError>;

/// A tensor whose clones share its memory.
pub(super) struct Weight(pub(super) Tensor);

impl Clone for Weight {
    fn clone(&self) -> Self {
        Self(self.0.shallow_clone())
    }
}

impl Deref for Weight {
    type Target = Tensor;

    fn deref(&self) -> &Tensor {
        &self.0
    }
}

/// Reads the weights below one module.
#[derive(Clone)]
pub(super) struct Module<'a> {
    checkpoint: &'a Checkpoint,
    prefix: String,
    place: (Kind, Device),
}

#[derive(Clone)]
pub(super) struct Linear {
    pub(super) weight: Weight,
    pub(super) bias: Option<Weight>,
}

#[derive(Clone)]
pub(super) struct LayerNorm {
    pub(super) weight: Weight,
    pub(super) bias: Weight,
    pub(super) eps: f64,
}

/// A pre-norm transformer layer without a mask.
#[derive(Clone)]
pub(super) struct Block {
    pub(super) norms: [LayerNorm; 2],
    pub(super) qkv: Linear,
    pub(super) output: Linear,
    pub(super) mlp: [Linear; 2],
    pub(super) heads: i64,
}

/// Cosines and sines, `[patches, head_dim / 2]` each.
pub(super) struct Angles(pub(super) [Tensor; 2]);

impl<'a> Module<'a> {
    /// The first of `prefixes` that the files have, with or without `model.` before it; transformers has written both.
    pub(super) fn find(checkpoint: &'a Checkpoint, prefixes: &[&str], place: (Kind, Device)) -> Self {
        let mut all = prefixes.iter().flat_map(|prefix| [format!("model.{prefix}."), format!("{prefix}.")]);
        let found = all.find(|prefix| checkpoint.tensor_names().any(|name| name.starts_with(prefix)));
        Self { checkpoint, prefix: found.unwrap_or_else(|| format!("model.{}.", prefixes[0])), place }
    }

    pub(super) fn at(&self, name: impl std::fmt::Display) -> Self {
        Self { prefix: format!("{}{name}.", self.prefix), ..self.clone() }
    }

    pub(super) fn tensor(&self, name: &str, shape: &[usize]) -> Result<Weight> {
        let tensor = format!("{}{name}", self.prefix);
        let view = self.checkpoint.tensor(&tensor)?;
        if view.shape != shape {
            let (file, found, expected) = (self.checkpoint.path().into(), view.shape.clone(), shape.to_vec());
            return Err(CheckpointError::TensorShape { file, tensor, found, expected }.into());
        }
        let dtype = if self.place.0 == Kind::Float { Dtype::F32 } else { Dtype::Bf16 };
        Ok(Weight(tensors::from_file(&[view], dtype, self.place.1)?))
    }

    /// A layer with a bias, whose weight has this shape. The sides after the first are flattened.
    pub(super) fn linear(&self, name: &str, shape: &[usize]) -> Result<Linear> {
        let layer = self.at(name);
        let weight = Weight(layer.tensor("weight", shape)?.f_flatten(1, -1)?);
        Ok(Linear { weight, bias: Some(layer.tensor("bias", &shape[..1])?) })
    }

    pub(super) fn norm(&self, name: &str, width: usize, eps: f64) -> Result<LayerNorm> {
        let layer = self.at(name);
        Ok(LayerNorm { weight: layer.tensor("weight", &[width])?, bias: layer.tensor("bias", &[width])?, eps })
    }
}

impl Linear {
    /// One layer whose output is those of `parts`, side by side. Each has a bias.
    pub(super) fn fused(parts: &[Self]) -> Result<Self> {
        let weights: Vec<&Tensor> = parts.iter().map(|part| &*part.weight).collect();
        let biases: Vec<&Tensor> = parts.iter().filter_map(|part| part.bias.as_deref()).collect();
        Ok(Self { weight: Weight(Tensor::f_cat(&weights, 0)?), bias: Some(Weight(Tensor::f_cat(&biases, 0)?)) })
    }

    pub(super) fn apply(&self, x: &Tensor) -> Result<Tensor> {
        Ok(x.f_linear(&self.weight.0, self.bias.as_deref())?)
    }
}

impl LayerNorm {
    pub(super) fn apply(&self, x: &Tensor) -> Result<Tensor> {
        Ok(x.f_layer_norm(self.weight.size(), Some(&*self.weight), Some(&*self.bias), self.eps, false)?)
    }
}

impl Block {
    /// `hidden`: `[patches, hidden]`, changed in place.
    pub(super) fn apply(&self, hidden: &mut Tensor, angles: Option<&Angles>) -> Result<()> {
        let patches = hidden.size()[0];
        let qkv = self.qkv.apply(&self.norms[0].apply(hidden)?)?.f_reshape([patches, 3, self.heads, -1])?;
        let part = |index: i64| {
            let heads = qkv.f_narrow(1, index, 1)?.f_permute([1, 2, 0, 3])?;
            angles.filter(|_| index < 2).map_or_else(|| Ok(heads.shallow_clone()), |angles| angles.rotate(&heads))
        };
        let attended =
            Tensor::f_scaled_dot_product_attention(&part(0)?, &part(1)?, &part(2)?, None::<&Tensor>, 0.0, false, None, false)?;
        let _ = hidden.f_add_(&self.output.apply(&attended.f_transpose(1, 2)?.f_reshape([patches, -1])?)?)?;
        let activated = self.mlp[0].apply(&self.norms[1].apply(hidden)?)?.f_gelu_("tanh")?;
        let _ = hidden.f_add_(&self.mlp[1].apply(&activated)?)?;
        Ok(())
    }
}

impl Angles {
    /// `heads`: `[1, heads, patches, head_dim]`, rotated in f32.
    fn rotate(&self, heads: &Tensor) -> Result<Tensor> {
        let ([cos, sin], halves) = (&self.0, heads.f_to_kind(Kind::Float)?.f_chunk(2, -1)?);
        let low = halves[0].f_mul(cos)?.f_sub(&halves[1].f_mul(sin)?)?;
        let high = halves[1].f_mul(cos)?.f_add(&halves[0].f_mul(sin)?)?;
        Ok(Tensor::f_cat(&[low, high], -1)?.f_to_kind(heads.kind())?)
    }
}
