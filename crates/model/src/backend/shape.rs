//! The shape of a model's attention, as the kernels of both backends take it.

use millrace_checkpoint::ModelSpec;
use millrace_core::layout::{KvDtype, KvLayout};
use millrace_kernels::{DecodeShape, Element};

pub(crate) fn attention_shape(spec: &ModelSpec, layout: KvLayout) -> DecodeShape {
    DecodeShape {
        heads: spec.attention.heads,
        kv_heads: layout.kv_heads.into(),
        head_dim: layout.head_dim.into(),
        latent: spec.attention.latent_rank,
        block_tokens: layout.block_tokens.into(),
        element: match layout.dtype {
            KvDtype::F32 => Element::F32,
            KvDtype::Bf16 => Element::Bf16,
            KvDtype::Int8 => Element::Int8,
        },
        scale: spec.attention.scale as f32,
    }
}
