//! A mixture of experts in tensors. Which experts compute a token is decided on the processor, in f32, by the rule of `crate::experts`: one
//! small copy from the device for each layer that has experts.

use millrace_checkpoint::Experts as Shape;
use millrace_kernels::Team;
use tch::{Kind, Tensor};

use crate::experts::tokens_of_experts;
use crate::tensor::layer::GatedMlp;
use crate::tensor::weights::{Loader, bytes};
use crate::{ModelError, tensors};

/// The weights.
pub(super) struct Experts {
    shape: Shape,
    /// `[experts, hidden]`, in f32.
    gate: Tensor,
    /// Added to the router's logits.
    logit_bias: Option<Tensor>,
    /// Added to the scores, for the choice only.
    bias: Option<Vec<f32>>,
    experts: Vec<GatedMlp>,
    /// What all tokens go through.
    shared: Option<GatedMlp>,
    /// `[1, hidden]`, in f32: its sigmoid weighs the shared expert.
    shared_gate: Option<Tensor>,
}

impl Experts {
    pub(super) fn load(loader: &Loader<'_>, prefix: &str, shape: &Shape) -> Result<Self, ModelError> {
        let name = |part: &str| format!("{prefix}mlp.{part}");
        let expert = |index: usize| GatedMlp::load(loader, &name(&format!("experts.{index}.")));
        let bias = || tensors::to_f32(&loader.exact(&name("gate.e_score_correction_bias"))?);
        Ok(Self {
            gate: loader.exact(&name("gate.weight"))?,
            logit_bias: loader.extras.mlp_bias.then(|| loader.exact(&name("gate.bias"))).transpose()?,
            shared_gate: loader.extras.shared_expert_gate.then(|| loader.exact(&name("shared_expert_gate.weight"))).transpose()?,
            bias: if shape.router.bias { Some(bias()?) } else { None },
            experts: (0..shape.count).map(expert).collect::<Result<_, _>>()?,
            shared: if shape.shared_width > 0 { Some(GatedMlp::load(loader, &name("shared_experts."))?) } else { None },
            shape: shape.clone(),
        })
    }

    /// `shared(x) + sum over a token's experts of weight * expert(x)`, in f32; `normed`: `[tokens, hidden]` in f32.
    pub(super) fn apply(&self, normed: &Tensor, kind: Kind) -> Result<Tensor, ModelError> {
        let (no_bias, device): (Option<&Tensor>, _) = (None, normed.device());
        let logits = tensors::to_f32(&normed.f_linear(&self.gate, self.logit_bias.as_ref())?)?;
        let x = normed.f_to_kind(kind)?;
        let mut sum = normed.f_zeros_like()?;
        let tokens = tokens_of_experts(&self.shape, self.bias.as_deref(), &logits, &Team::new(1));
        for (expert, tokens) in self.experts.iter().zip(tokens) {
            if tokens.is_empty() {
                continue;
            }
            let (indices, weights): (Vec<i64>, Vec<f32>) = tokens.into_iter().map(|(token, weight)| (token as i64, weight)).unzip();
            let index = Tensor::f_from_slice(&indices)?.f_to_device(device)?;
            let weights = Tensor::f_from_slice(&weights)?.f_to_device(device)?.f_unsqueeze(1)?;
            let out = expert.apply(&x.f_index_select(0, &index)?)?.f_to_kind(Kind::Float)?.f_mul(&weights)?;
            let _ = sum.f_index_add_(0, &index, &out)?;
        }
        match (&self.shared, &self.shared_gate) {
            (Some(shared), Some(gate)) => Ok(sum.f_add(&shared.apply(&x)?.f_mul(&normed.f_linear(gate, no_bias)?.f_sigmoid()?)?)?),
            (Some(shared), None) => Ok(sum.f_add(&shared.apply(&x)?)?),
            (None, _) => Ok(sum),
        }
    }

    /// Bytes of weights that a step of one row reads: as many experts as a token has.
    pub(super) fn bytes(&self) -> usize {
        let experts: usize = self.experts.iter().take(self.shape.chosen).map(GatedMlp::bytes).sum();
        experts + bytes(&self.gate) + self.shared.as_ref().map_or(0, GatedMlp::bytes)
    }
}
