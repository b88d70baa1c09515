//! A mixture of experts that has two branches, as Gemma 4's.

use tch::{Kind, Tensor};

use super::{Cuda, Pass};
use crate::ModelError;
use crate::backend::weights::{BranchNorms, Moe, Norm};

impl Cuda {
    /// A mixture whose routed experts and shared expert have norms of their own: their sum over all ranks, in f32. `norm` is that of the
    /// shared expert's input. One all-reduce takes both.
    pub(super) fn branches(
        &self,
        pass: &mut Pass<'_>,
        moe: &Moe<Self>,
        norm: &Norm<Self>,
        norms: &BranchNorms<Self>,
    ) -> Result<Tensor, ModelError> {
        let (shared, ops) = (moe.shared.as_ref().expect("one branch is the shared expert"), self.ops.as_ref());
        let dense = shared.fused(&self.normed(pass, norm)?, ops, &self.lora)?.f_to_kind(Kind::Float)?;
        let for_router = pass.hidden.normed_f32(&norms.router, self.attention.kind, ops)?;
        let for_experts = self.normed(pass, &norms.routed_input)?;
        let mut both = vec![dense, moe.routed([&for_router, &pass.plan.ids], &for_experts, ops, &self.lora)?];
        if self.group.is_some() {
            both = self.summed(self.to_send(Tensor::f_stack(&both, 0)?)?)?.f_to_kind(Kind::Float)?.f_unbind(0)?;
        }
        Ok(norms.shared_output.apply(&both[0])?.f_add(&norms.routed_output.apply(&both[1])?)?)
    }
}
