//! The transformer layer of a tower, written once over the operations of either backend.

use millrace_checkpoint::spec;
use tch::Tensor;

use super::Result;

/// Computes the layers for one tile. It keeps two activations: `hidden`, the residual stream, and `mixed`.
pub(super) trait TowerPass {
    type Linear;
    type Norm;

    /// `mixed = linear(norm(hidden))`.
    fn project(&mut self, norm: &Self::Norm, linear: &Self::Linear) -> Result<()>;

    /// `mixed` = the attention of its queries over all its keys and values, after RoPE if the tower has that.
    fn attend(&mut self) -> Result<()>;

    /// `mixed = gelu(mixed)`, by the tanh formula.
    fn gelu(&mut self) -> Result<()>;

    /// `hidden += linear(mixed)`.
    fn project_add(&mut self, linear: &Self::Linear) -> Result<()>;

    /// `[patches, hidden]`, in the tower's type. Later operations may change it.
    fn hidden(&self) -> Result<Tensor>;
}

/// A [`TowerLayer`](spec::TowerLayer) with a backend's weights.
#[derive(Clone)]
pub(super) struct Layer<Linear, Norm> {
    pub(super) input_norm: Norm,
    pub(super) qkv: Linear,
    pub(super) output: Linear,
    pub(super) mlp_norm: Norm,
    pub(super) up: Linear,
    pub(super) down: Linear,
}

impl<Linear, Norm> Layer<Linear, Norm> {
    pub(super) fn load(
        spec: &spec::TowerLayer,
        linear: impl Fn(&spec::Linear) -> Result<Linear>,
        norm: impl Fn(&spec::Norm) -> Result<Norm>,
    ) -> Result<Self> {
        Ok(Self {
            input_norm: norm(&spec.input_norm)?,
            qkv: linear(&spec.qkv)?,
            output: linear(&spec.output)?,
            mlp_norm: norm(&spec.mlp_norm)?,
            up: linear(&spec.mlp.up)?,
            down: linear(&spec.mlp.down)?,
        })
    }

    pub(super) fn apply(&self, pass: &mut impl TowerPass<Linear = Linear, Norm = Norm>) -> Result<()> {
        pass.project(&self.input_norm, &self.qkv)?;
        pass.attend()?;
        pass.project_add(&self.output)?;
        pass.project(&self.mlp_norm, &self.up)?;
        pass.gelu()?;
        pass.project_add(&self.down)
    }
}
