//! The operations that need no pool: each matrix, the routed experts and the norms, at batch sizes that choose different kernels.

use std::collections::BTreeSet;

use tch::{Kind, Tensor};

use super::Run;
use super::limits::Operation;
use crate::ModelError;
use crate::backend::TensorOps;
use crate::backend::weights::{Layer, Moe};
use crate::cuda::Cuda;
use crate::cuda::backend::used;
use crate::cuda::padded::ROWS_MAX;
use crate::cuda::residual::Residual;
use crate::cuda::weights::Linear;

const MATMUL_ROWS: [i64; 5] = [1, 11, 24, 43, 200];
/// Columns that share a scale of FP8 activations.
const SCALE_COLUMNS: i64 = 128;
/// Steps of a few tokens, the largest that a graph holds, and one beyond it.
const EXPERT_TOKENS: [usize; 4] = [1, 5, ROWS_MAX, ROWS_MAX + 1];
/// Further steps give each expert so many rows on average, as kernels choose their tiles by that.
const ROWS_PER_EXPERT: [usize; 5] = [6, 12, 24, 40, 64];
const EXPERT_TOKENS_MAX: usize = 4096;
const NORM_ROWS: i64 = 5;

impl Run<'_> {
    pub(super) fn matmuls(&mut self) -> Result<(), ModelError> {
        for layer in self.layers() {
            self.norms(layer, NORM_ROWS)?;
            for (part, linear) in used::linears(layer) {
                MATMUL_ROWS.into_iter().try_for_each(|rows| self.linear(part, linear, rows))?;
            }
            let Some(moe) = used::moe(layer) else { continue };
            let by_rows = ROWS_PER_EXPERT.map(|rows| (rows * moe.shape.count / moe.shape.chosen).min(EXPERT_TOKENS_MAX));
            let counts = EXPERT_TOKENS.into_iter().chain(by_rows).collect::<BTreeSet<_>>();
            counts.into_iter().try_for_each(|tokens| self.experts(layer, moe, tokens as i64))?;
        }
        let model = self.model;
        if let Some([mix, _]) = self.layers().iter().find_map(|layer| layer.stream_mixes.as_ref()) {
            let streams = mix.shape().count as i64;
            let weights = self.backend.stream_weights(self.noise.next(&[NORM_ROWS, 2 + streams, streams])?, mix.shape());
            let rows = weights.and_then(|[input, output, mixing]| Ok(Tensor::f_cat(&[input, output, mixing.f_flatten(0, 1)?], 0)?));
            self.take("the mixing of residual streams", Operation::Single, rows)?;
        }
        model
            .ends
            .iter()
            .try_for_each(|ends| MATMUL_ROWS.into_iter().try_for_each(|rows| self.linear("LM head", ends.head(), rows)))
    }

    pub(super) fn norms(&mut self, layer: &Layer<Cuda>, rows: i64) -> Result<(), ModelError> {
        let (sides, kind) = ([rows, self.backend.hidden_size as i64], self.backend.attention.kind);
        let mut hidden = Residual::new(self.noise.next(&sides)?);
        hidden.add(self.activations(&sides)?, layer.output_norm.as_ref())?;
        layer.scale.iter().try_for_each(|scale| hidden.scale(scale))?;
        self.take("the norm", Operation::Single, hidden.normed(&layer.mlp_norm, kind, self.backend.ops.as_ref()))?;
        self.take("the residual add", Operation::Single, hidden.states().map(|states| states.shallow_clone()))
    }

    pub(super) fn linear(&mut self, part: &str, linear: &Linear, rows: i64) -> Result<(), ModelError> {
        let (columns, options) = (linear.inputs as i64, (Kind::Int64, self.backend.device));
        let groups = Tensor::f_arange(columns, options)?.f_divide_scalar_mode(SCALE_COLUMNS, "floor")?;
        let doubled = |indices: &Tensor| indices.f_remainder(2)?.f_add_scalar(1);
        // Neighbouring rows and groups of columns differ in size, so that a misplaced scale shows.
        let factors = doubled(&Tensor::f_arange(rows, options)?)?.f_unsqueeze(1)?.f_mul(&doubled(&groups)?)?;
        let x = self.activations(&[rows, columns])?.f_mul(&factors)?;
        self.take(&format!("a matmul of the {part} with {rows} rows"), Operation::Single, linear.apply(&x))
    }

    pub(super) fn experts(&mut self, layer: &Layer<Cuda>, moe: &Moe<Cuda>, tokens: i64) -> Result<(), ModelError> {
        let (hidden, kind) = (self.backend.hidden_size as i64, self.backend.attention.kind);
        let [router_norm, norm] = moe.branch_norms.as_ref().map_or([&layer.mlp_norm; 2], |own| [&own.router, &own.routed_input]);

        // The model's norms give each channel its usual size.
        let states = self.noise.next(&[tokens, hidden])?;
        let x = match &moe.latent {
            Some([_, back]) => self.activations(&[tokens, back.inputs as i64])?,
            None => norm.apply(&states)?.f_to_kind(Kind::BFloat16)?.f_to_kind(kind)?,
        };
        let ids = Tensor::f_arange(tokens, (Kind::Int64, self.backend.device))?.f_remainder(self.scope.vocab as i64)?;
        let (states, x, ids) = (self.for_reference(states)?, self.for_reference(x)?, self.for_reference(ids)?);
        let routed = |backend: &mut Cuda, normed: Tensor| moe.routed([&normed, &ids], &x, backend.ops.as_ref(), &backend.lora);
        let name = format!("the mixture of experts with {tokens} tokens");
        self.take_routed((&name, Operation::Staged), &router_norm.apply(&states)?, routed)
    }
}
