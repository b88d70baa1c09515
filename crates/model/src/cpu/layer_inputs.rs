//! Per-layer embeddings: a token's inputs of all layers, and what a layer adds to the hidden states with its own.

use millrace_checkpoint::Activation;
use millrace_simd::elementwise;
use millrace_simd::product::Into;

use crate::ModelError;
use crate::backend::Row;
use crate::backend::weights::{LayerEmbeddings, LayerInput};
use crate::cpu::feed::{Exit, project_add};
use crate::cpu::matmul::{Between, Multiplier, sized};
use crate::cpu::{ALONE_MAX, Cpu};

impl LayerEmbeddings<Cpu> {
    /// Fills `inputs`, `[tokens, layers * width]`, for the tokens of `rows` and their embeddings.
    pub(super) fn fill(
        &self,
        (rows, embedded): (&[Row], &[f32]),
        multiplier: &mut Multiplier,
        inputs: &mut [f32],
    ) -> Result<(), ModelError> {
        multiplier.multiply(embedded, None, &self.projection, Into::Set(inputs))?;
        let tokens: Vec<u32> = rows.iter().flat_map(|row| row.tokens).copied().collect();
        let (table, scale, norm, isa) = (&self.table.matrix, self.table_scale as f32, self.norm.get(), multiplier.products.isa());
        multiplier.products.team().chunks(inputs, table.columns(), ALONE_MAX / table.columns(), |index, inputs| {
            let mut own = vec![0.0; inputs.len()];
            table.row(tokens[index] as usize, &mut own);
            elementwise::norm(isa, norm, inputs);
            inputs.iter_mut().zip(own).for_each(|(input, own)| *input += own * scale);
        });
        Ok(())
    }
}

impl LayerInput<Cpu> {
    /// See [`crate::backend::Backend::layer_input_add`]. `inputs` are those of all layers.
    pub(super) fn add(
        &self,
        hidden: &mut [f32],
        inputs: &[f32],
        multiplier: &mut Multiplier,
        [gated, out, _]: &mut Between,
    ) -> Result<(), ModelError> {
        let (width, tokens) = (self.gate.matrix.rows(), hidden.len() / self.gate.matrix.columns());
        let gated = sized(gated, tokens * width);
        multiplier.multiply(hidden, Some(self.input_norm.get()), &self.gate, Into::Set(gated))?;
        let (isa, activation, offset, stride) = (multiplier.products.isa(), self.activation, self.offset, inputs.len() / tokens);
        multiplier.products.team().chunks(gated, width, ALONE_MAX / width, |token, gated| {
            match activation {
                Activation::Silu => elementwise::swish(isa, 1.0, gated),
                Activation::Gelu => elementwise::gelu(isa, gated),
                other => unreachable!("{other:?} does not gate a layer's input"),
            }
            gated.iter_mut().zip(&inputs[token * stride + offset..]).for_each(|(x, input)| *x *= input);
        });
        project_add(hidden, (gated, &self.output), Exit { group: None, norm: Some(self.output_norm.get()) }, multiplier, out)
    }
}
