//! A tower's weights as tensors, and its operations in LibTorch's operators, on any device.

use std::ops::Deref;

use millrace_checkpoint::{Checkpoint, spec};
use tch::{Device, Tensor};

use super::Result;
use super::layers::TowerPass;
use crate::backend::rope::Angles;
use crate::tensors;
use millrace_types::layout::Dtype;

/// Reads single weights of a tower's spec.
pub(super) struct Loader<'a> {
    pub(super) checkpoint: &'a Checkpoint,
    pub(super) dtype: Dtype,
    pub(super) device: Device,
}

/// A tensor whose clones share its memory.
pub(super) struct Weight(pub(super) Tensor);

#[derive(Clone)]
pub(super) struct Linear {
    pub(super) weight: Weight,
    pub(super) bias: Option<Weight>,
}

#[derive(Clone)]
pub(super) struct Norm {
    pub(super) weight: Weight,
    pub(super) bias: Option<Weight>,
    pub(super) eps: f64,
}

/// One tile on its way through the layers.
pub(super) struct TensorPass {
    heads: i64,
    /// `[patches, head_dim / 2]`.
    angles: Option<Angles>,
    hidden: Tensor,
    mixed: Tensor,
}

impl Loader<'_> {
    /// Several weights as one, rows after rows.
    pub(super) fn tensor(&self, weights: &[spec::Weight]) -> Result<Weight> {
        let views = weights.iter().map(|weight| Ok(self.checkpoint.weight(weight)?)).collect::<Result<Vec<_>>>()?;
        Ok(Weight(tensors::from_file(&views, self.dtype, self.device)?))
    }

    pub(super) fn single(&self, weight: &spec::Weight) -> Result<Weight> {
        self.tensor(std::slice::from_ref(weight))
    }

    pub(super) fn linear(&self, spec: &spec::Linear) -> Result<Linear> {
        let bias = (!spec.biases.is_empty()).then(|| self.tensor(&spec.biases)).transpose()?;
        Ok(Linear { weight: self.tensor(&spec.weights)?, bias })
    }

    pub(super) fn norm(&self, spec: &spec::Norm) -> Result<Norm> {
        let bias = spec.bias.as_ref().map(|bias| self.single(bias)).transpose()?;
        Ok(Norm { weight: self.single(&spec.weight)?, bias, eps: spec.eps })
    }
}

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

impl Linear {
    pub(super) fn apply(&self, x: &Tensor) -> Result<Tensor> {
        Ok(x.f_linear(&self.weight.0, self.bias.as_deref())?)
    }
}

impl Norm {
    pub(super) fn apply(&self, x: &Tensor) -> Result<Tensor> {
        tensors::norm(x, &self.weight, self.bias.as_deref(), self.eps)
    }
}

impl TensorPass {
    /// `hidden`: `[patches, hidden]`, changed in place.
    pub(super) fn new(hidden: Tensor, heads: usize, angles: Option<Angles>) -> Self {
        Self { heads: heads as i64, angles, hidden, mixed: Tensor::new() }
    }
}

impl TowerPass for TensorPass {
    type Linear = Linear;
    type Norm = Norm;

    fn project(&mut self, norm: &Norm, linear: &Linear) -> Result<()> {
        self.mixed = linear.apply(&norm.apply(&self.hidden)?)?;
        Ok(())
    }

    fn attend(&mut self) -> Result<()> {
        let patches = self.hidden.size()[0];
        let qkv = self.mixed.f_reshape([patches, 3, self.heads, -1])?;
        let part = |index: i64| -> Result<Tensor> {
            let heads = qkv.f_narrow(1, index, 1)?.f_permute([1, 2, 0, 3])?;
            let Some(angles) = self.angles.as_ref().filter(|_| index < 2) else { return Ok(heads) };
            Ok(angles.turn(&heads)?.f_to_kind(heads.kind())?)
        };
        let attended =
            Tensor::f_scaled_dot_product_attention(&part(0)?, &part(1)?, &part(2)?, None::<&Tensor>, 0.0, false, None, false)?;
        self.mixed = attended.f_transpose(1, 2)?.f_reshape([patches, -1])?;
        Ok(())
    }

    fn gelu(&mut self) -> Result<()> {
        let _ = self.mixed.f_gelu_("tanh")?;
        Ok(())
    }

    fn project_add(&mut self, linear: &Linear) -> Result<()> {
        let _ = self.hidden.f_add_(&linear.apply(&std::mem::take(&mut self.mixed))?)?;
        Ok(())
    }

    fn hidden(&self) -> Result<Tensor> {
        Ok(self.hidden.shallow_clone())
    }
}
