//! The shape of a layer's attention, as the kernels of both backends take it, and the name of one of its caches.

use millrace_checkpoint::ModelSpec;
use millrace_checkpoint::spec::Mixer;
use millrace_simd::attention::DecodeShape;
use millrace_simd::element::Element;
use millrace_types::layout::{KvDtype, KvLayout};

/// One of a rank's caches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CacheId {
    /// Counted from the rank's first.
    pub(crate) layer: usize,
    /// Index among the layer's caches. A gathered cache counts once for each of the rank's heads.
    pub(crate) cache: usize,
}

/// Over whole blocks whose numbers are read as `element`. `None` for a layer that no attention kernel computes.
pub(crate) fn attention_shape(spec: &ModelSpec, layer: usize, block_tokens: u16, element: Element) -> Option<DecodeShape> {
    let (heads, latent) = match &spec.layers[layer].mixer {
        Mixer::Attention(attention) => (attention.heads, None),
        Mixer::Mla(mla) => (mla.heads, Some(mla.shape.rank)),
        _ => return None,
    };
    let entries = spec.layers[spec.kv_source(layer)].caches.first()?.entries().filter(|entries| !entries.gathered)?;
    Some(DecodeShape {
        heads,
        kv_heads: entries.heads,
        head_dim: entries.dim,
        latent,
        block_tokens: block_tokens.into(),
        element,
        scale: spec.attention.scale as f32,
    })
}

/// Of a pool that a CPU computes in.
pub(crate) fn host_element(layout: KvLayout) -> Element {
    element(layout.dtype)
}

pub(crate) fn element(dtype: KvDtype) -> Element {
    match dtype {
        KvDtype::F32 => Element::F32,
        KvDtype::Bf16 => Element::Bf16,
        KvDtype::Int8 => Element::Int8,
        KvDtype::Fp8 => unreachable!("only GPUs keep FP8, and they compute in another type"),
    }
}
