//! The weights of a layer whose routed experts are a branch beside its dense MLP, named as in Gemma 4.

use super::Module;
use crate::Experts;
use crate::spec::{BranchNorms, Moe, Values};

impl Module<'_> {
    /// The dense MLP is the shared expert. The router's `hidden^-0.5` goes into the weights of its norm.
    pub(super) fn branches(&self, experts: &Experts, dense_width: usize) -> Moe {
        let hidden = self.config.hidden_size;
        let mut router = self.norm("router");
        router.weight = self.replicated("router.scale", &[hidden]);
        router.weight.values = Values::Scaled((hidden as f32).sqrt().recip().to_bits());
        Moe {
            shape: Experts { shared_width: dense_width, ..experts.clone() },
            router: self.replicated("router.proj.weight", &[experts.count, hidden]),
            expert_scales: Some(self.replicated("router.per_expert_scale", &[experts.count])),
            shared: Some(self.child("mlp").gated(dense_width)),
            branch_norms: Some(BranchNorms {
                router,
                routed_input: self.norm("pre_feedforward_layernorm_2"),
                routed_output: self.norm("post_feedforward_layernorm_2"),
                shared_output: self.norm("post_feedforward_layernorm_1"),
            }),
            ..self.moe(experts)
        }
    }
}
