//! Per-layer embeddings in tensors: a token's inputs of all layers, and what a layer makes of its own.

use millrace_checkpoint::Activation;
use tch::{Kind, Tensor};

use crate::ModelError;
use crate::backend::weights::{LayerEmbeddings, LayerInput};
use crate::cuda::Cuda;
use crate::cuda::lora::Lora;

impl LayerEmbeddings<Cuda> {
    /// `[tokens, layers * width]` in f32, from the tokens' ids and their embeddings in the engine's type.
    pub(super) fn inputs(&self, ids: &Tensor, embedded: &Tensor, lora: &Lora) -> Result<Tensor, ModelError> {
        let by_layer = lora.apply(&self.projection, embedded)?.f_reshape([ids.size()[0], -1, self.norm.weight.size()[0]])?;
        let own = self.table.rows(ids)?.f_to_kind(Kind::Float)?.f_mul_scalar(self.table_scale)?;
        Ok(self.norm.apply(&by_layer)?.f_flatten(1, 2)?.f_add(&own)?)
    }
}

impl LayerInput<Cuda> {
    /// What goes into [`Self::output_norm`]. `inputs` are those of all layers.
    pub(super) fn apply(&self, normed: &Tensor, inputs: &Tensor, lora: &Lora) -> Result<Tensor, ModelError> {
        let gate = lora.apply(&self.gate, normed)?;
        let mut gated = match self.activation {
            Activation::Silu => gate.f_silu()?,
            Activation::Gelu => gate.f_gelu("tanh")?,
            other => unreachable!("{other:?} does not gate a layer's input"),
        };
        lora.apply(&self.output, &gated.f_mul_(&inputs.f_narrow(1, self.offset as i64, gate.size()[1])?)?)
    }
}
