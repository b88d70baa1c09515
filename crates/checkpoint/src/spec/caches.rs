//! What a layer keeps from step to step: recurrent states, and entries for its tokens. `page_map` says where they are in a block.

use millrace_types::layout::{KvDtype, KvParts};

use super::build::recurrent::{delta_channels, mamba_channels, single_channels, value_heads};
use super::{Layer, Mixer, ModelSpec, Part};
use crate::StateShape;

/// One of a layer's caches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Cache {
    /// Each block has one: that after its last computed token.
    State(State),
    /// Keys and values, latents, or compressed KV.
    Entries(Entries),
}

/// A recurrent state, which is f32 whatever the KV dtype. The count of the tokens that it has seen follows it in four bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct State {
    /// Its numbers, in order. Ranks divide each part as they divide that of a weight.
    pub parts: Vec<Part>,
}

/// A cache that grows with its sequence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entries {
    /// What an entry has for each head.
    pub parts: KvParts,
    /// Ranks divide them as KV heads, so all ranks have a single one.
    pub heads: usize,
    /// Numbers of a vector.
    pub dim: usize,
    /// With `n`, entry `e` is written when token `(e + 1) * n - 1` is computed, and lies in that token's block.
    pub tokens_per_entry: usize,
    /// A token reads only the entries of so many last tokens, its own included; `None`: all.
    pub window: Option<usize>,
    /// Only gathers read it, so its pages need not suit the attention kernels.
    pub gathered: bool,
}

impl Cache {
    /// The keys and values of MHA, GQA or MQA.
    pub const fn keys_values(heads: usize, dim: usize, window: Option<usize>) -> Self {
        Self::Entries(Entries { parts: KvParts::KeysValues, heads, dim, tokens_per_entry: 1, window, gathered: false })
    }

    /// MLA's latent and rotary key.
    pub const fn latent(dim: usize, window: Option<usize>) -> Self {
        Self::Entries(Entries { parts: KvParts::Latent, heads: 1, dim, tokens_per_entry: 1, window, gathered: false })
    }

    /// One vector for each `tokens_per_entry` tokens, which no attention kernel reads in place.
    pub const fn vectors(dim: usize, tokens_per_entry: usize, window: Option<usize>) -> Self {
        Self::Entries(Entries { parts: KvParts::Latent, heads: 1, dim, tokens_per_entry, window, gathered: true })
    }

    /// A recurrent state of these numbers.
    pub const fn state(parts: Vec<Part>) -> Self {
        Self::State(State { parts })
    }

    /// `None` for a state.
    pub const fn entries(&self) -> Option<&Entries> {
        match self {
            Self::Entries(entries) => Some(entries),
            Self::State(_) => None,
        }
    }

    /// See [`Entries::window`].
    pub fn window(&self) -> Option<usize> {
        self.entries().and_then(|entries| entries.window)
    }

    /// Its bytes in one block, without padding.
    pub fn block_bytes(&self, block_tokens: usize, dtype: KvDtype) -> usize {
        match self {
            Self::State(state) => state.bytes(),
            Self::Entries(entries) => block_tokens / entries.tokens_per_entry * entries.bytes(dtype),
        }
    }
}

impl State {
    /// With the count of tokens.
    pub fn bytes(&self) -> usize {
        (self.parts.iter().map(|part| part.count * part.len).sum::<usize>() + 1) * size_of::<f32>()
    }
}

impl Entries {
    /// Bytes of one entry.
    pub const fn bytes(&self, dtype: KvDtype) -> usize {
        self.parts.count() * self.heads * dtype.vector_bytes(self.dim)
    }
}

impl Mixer {
    /// The caches of a layer that has this mixer and KV of its own.
    pub(super) fn caches(&self, window: Option<usize>) -> Vec<Cache> {
        match self {
            Self::Absent => Vec::new(),
            Self::Attention(attention) => vec![Cache::keys_values(attention.kv_heads, attention.head_dim, window)],
            Self::Mla(mla) => vec![Cache::latent(mla.shape.rank + mla.shape.turned_dim, window)],
            Self::Sparse(sparse) => sparse.caches(),
            Self::SparseHeads(sparse) => sparse.caches(),
            Self::ShortConv(conv) => vec![Cache::state(vec![single_channels(conv.channels()); conv.taps() - 1])],
            Self::DeltaNet(net) => vec![recurrent_state(&net.recurrence.shape, delta_channels)],
            Self::Mamba2(mamba) => vec![recurrent_state(&mamba.recurrence.shape, mamba_channels)],
        }
    }
}

/// The matrices of all value heads, then the last inputs of the convolution over `channels`.
fn recurrent_state(shape: &StateShape, channels: fn(&StateShape) -> Vec<Part>) -> Cache {
    let mut parts = value_heads(shape, shape.key_dim * shape.value_dim);
    parts.extend(channels(shape).repeat(shape.conv_taps - 1));
    Cache::state(parts)
}

impl Layer {
    /// Whether one of its caches is a state.
    pub fn is_recurrent(&self) -> bool {
        self.caches.iter().any(|cache| matches!(cache, Cache::State(_)))
    }
}

impl ModelSpec {
    /// The spec's index of the layer whose caches one of its layers reads: its own, or that of [`Layer::kv_from`].
    pub fn kv_source(&self, layer: usize) -> usize {
        self.layers[layer].kv_from.map_or(layer, |source| source - self.placement.first_layer)
    }

    /// The caches of each layer of the whole model, also in a rank's spec.
    pub(super) fn model_caches(&self) -> Vec<Vec<Cache>> {
        self.placement.model_caches.clone().unwrap_or_else(|| self.layers.iter().map(|layer| layer.caches.clone()).collect())
    }
}
