//! The weights of a spec as one list.

use super::{Attention, GatedMlp, Layer, Linear, Mixer, Mlp, ModelSpec, Norm, Recurrence, Weight};

impl ModelSpec {
    /// Every tensor that the model needs, once, layer by layer. Of the ranks, only the leader needs those outside the layers.
    pub fn weights(&self) -> Vec<&Weight> {
        let mixed = self.hyper_connections.iter().flat_map(|own| own.head.tensors());
        let gated = self.stream_gates.iter().flat_map(|own| own.head.tensors());
        let merges = mixed.chain(gated).filter(|weight| weight.is_stored() && self.placement.rank.is_last_stage());
        let of_stage = self.layers.iter().flat_map(Layer::weights).chain(merges);
        if !self.placement.rank.is_leader() {
            return of_stage.collect();
        }
        let mut all: Vec<&Weight> = self.embedding.tensors().chain(&self.positions).collect();
        if let Some(embeddings) = &self.layer_embeddings {
            all.extend(embeddings.table.tensors().chain(embeddings.projection.tensors()).chain(embeddings.norm.tensors()));
        }
        all.extend(of_stage);
        all.extend(self.norm.tensors().chain(self.head.iter().flat_map(Linear::tensors)));
        all.retain(|weight| weight.is_stored());
        all
    }

    pub(crate) fn shapes(&self) -> Vec<(String, Vec<usize>)> {
        self.weights().into_iter().map(|weight| (weight.name.clone(), weight.shape.clone())).collect()
    }
}

impl Layer {
    /// Every tensor of this layer.
    pub fn weights(&self) -> Vec<&Weight> {
        let mut all: Vec<&Weight> = self.input_norm.tensors().collect();
        self.mixer.list(&mut all);
        all.extend(self.output.iter().flat_map(Linear::tensors));
        let mlp_norm = (self.mlp_norm != self.input_norm).then_some(&self.mlp_norm);
        all.extend(self.output_norm.iter().chain(mlp_norm).chain(&self.mlp_output_norm).flat_map(Norm::tensors));
        self.mlp.list(&mut all);
        if let Some(input) = &self.input {
            all.extend(input.gate.tensors().chain(input.output.tensors()).chain(input.output_norm.tensors()));
        }
        all.extend(&self.scale);
        all.extend(self.stream_mixes.iter().flatten().flat_map(super::StreamMix::tensors));
        all.extend(self.stream_gates.iter().flat_map(|gates| gates.iter()).flat_map(super::StreamGate::tensors));
        all.extend(self.ngrams.iter().flat_map(|ngrams| ngrams.tensors()));
        all.retain(|weight| weight.is_stored());
        all
    }
}

impl Attention {
    fn tensors(&self) -> impl Iterator<Item = &Weight> {
        let norms = self.qk_norms.iter().chain(&self.wide_qk_norms).flatten().flat_map(Norm::tensors);
        self.qkv.tensors().chain(norms).chain(&self.sinks)
    }
}

impl Mixer {
    fn list<'a>(&'a self, all: &mut Vec<&'a Weight>) {
        match self {
            Self::Attention(attention) => all.extend(attention.tensors()),
            Self::SparseHeads(sparse) => all.extend(sparse.attention.tensors().chain(sparse.indexer.tensors())),
            Self::Mla(mla) => {
                // All of the query's tensors come before those of the KV latent.
                let mut down = mla.down.tensors();
                all.extend(down.next());
                all.extend(mla.query_up.iter().flat_map(|(norm, up)| norm.tensors().chain(up.tensors())));
                all.extend(down.chain(mla.kv_norm.tensors()).chain([&mla.kv_up]));
            }
            Self::DeltaNet(net) => {
                all.extend(net.input.tensors().chain(net.recurrence.tensors()));
                all.extend(net.low_rank.iter().flatten().flat_map(Linear::tensors));
            }
            Self::Mamba2(mamba) => all.extend(mamba.input.tensors().chain(mamba.recurrence.tensors()).chain([&mamba.skip])),
            Self::ShortConv(conv) => all.extend(conv.input.tensors().chain([&conv.conv]).chain(&conv.conv_bias)),
            Self::Sparse(sparse) => sparse.list(all),
            Self::Absent => {}
        }
    }
}

impl Recurrence {
    fn tensors(&self) -> impl Iterator<Item = &Weight> {
        [&self.conv, &self.a_log, &self.dt_bias].into_iter().chain(self.norm.tensors()).chain(&self.conv_bias)
    }
}

impl Mlp {
    fn list<'a>(&'a self, all: &mut Vec<&'a Weight>) {
        match self {
            Self::Gated(mlp) => all.extend(mlp.tensors()),
            Self::Gelu(mlp) => all.extend(mlp.up.tensors().chain(mlp.down.tensors())),
            Self::Moe(moe) => {
                all.extend([&moe.router].into_iter().chain(&moe.router_bias).chain(&moe.score_bias));
                all.extend(moe.expert_scales.iter().chain(&moe.token_experts));
                if let Some(super::BranchNorms { router, routed_input, routed_output, shared_output }) = &moe.branch_norms {
                    all.extend([router, routed_input, routed_output, shared_output].into_iter().flat_map(Norm::tensors));
                }
                all.extend(moe.experts.iter().chain(&moe.shared).flat_map(GatedMlp::tensors).chain(&moe.shared_gate));
                all.extend(moe.latent.iter().flatten().flat_map(Linear::tensors));
            }
            Self::Absent => {}
        }
    }
}

impl GatedMlp {
    pub(crate) fn tensors(&self) -> impl Iterator<Item = &Weight> {
        self.gate_up.tensors().chain(self.down.tensors())
    }
}

impl Linear {
    pub(super) fn tensors(&self) -> impl Iterator<Item = &Weight> {
        self.weights.iter().enumerate().flat_map(|(index, weight)| [weight].into_iter().chain(self.biases.get(index)))
    }
}

impl Norm {
    pub(super) fn tensors(&self) -> impl Iterator<Item = &Weight> {
        [&self.weight].into_iter().chain(&self.bias)
    }
}
