//! The spec of a layer's n-gram embeddings.

use super::build::recurrent::single_channels;
use super::{Cache, Linear, ModelSpec, Norm, Values, Weight};

/// Rows of each head in an [excerpt](ModelSpec::excerpt).
const EXCERPT_ROWS: usize = 16;
/// Every number of an excerpt's table.
const EXCERPT_VALUE: f32 = 0.02;

/// Each head looks up a row by the hash of an n-gram. All rows together give a value, and for each residual stream a key. A stream
/// gains `gated + silu(conv(conv_norm(gated)))`, where `gated` is the value times a gate from its key and the stream itself.
///
/// The ranks of a host share the table, and those of a stage divide the convolution's channels.
#[derive(Debug, Clone, PartialEq)]
pub struct NgramInput {
    /// As the configuration gives it; see [`Checkpoint::ngram_hash`](crate::Checkpoint::ngram_hash).
    pub hash: NgramHash,
    /// See [`NgramEmbeddings::eos`](crate::NgramEmbeddings::eos).
    pub eos: u32,
    /// `[rows, head_dim]`. Files may have it in [pieces](crate::Checkpoint::pieces).
    pub table: Weight,
    /// Copies of each earlier token's id in the state. Ranks divide them, so that each has some.
    pub id_copies: usize,
    /// From the rows of all heads to the key of each stream, then to the value.
    pub projection: Linear,
    /// Of the keys. As the next two, it spans each stream by itself and has weights for all.
    pub key_norm: Norm,
    /// Of the streams.
    pub query_norm: Norm,
    /// Before the convolution.
    pub conv_norm: Norm,
    /// `[channels, 1, taps]`. Its taps lie as many tokens apart as the longest n-gram has.
    pub conv: Weight,
}

/// A head's row is `offset + hash % size`. The hash is the XOR of each token of its n-gram times that token's multiplier.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NgramHash {
    /// For a token, then for each before it.
    pub multipliers: Vec<i64>,
    /// For each head, those of the shortest n-gram first.
    pub sizes: Vec<i64>,
    /// Likewise.
    pub offsets: Vec<i64>,
}

impl NgramInput {
    /// How many earlier tokens its state has.
    pub fn past(&self) -> usize {
        let ngram_size = self.hash.multipliers.len();
        ((self.conv.shape[2] - 1) * ngram_size).max(ngram_size - 1)
    }

    /// The ids of those tokens, then their inputs of the convolution.
    pub(super) fn cache(&self) -> Cache {
        let parts = [self.id_copies, self.conv.shape[0]].map(|count| vec![single_channels(count); self.past()]);
        Cache::state(parts.concat())
    }

    pub(super) fn tensors(&self) -> impl Iterator<Item = &Weight> {
        let norms = [&self.key_norm, &self.query_norm, &self.conv_norm].into_iter().flat_map(Norm::tensors);
        [&self.table, &self.conv].into_iter().chain(self.projection.tensors()).chain(norms)
    }

    /// Replaces the table, which may be a third of the model, with a few constant rows.
    pub(super) fn shrink(&mut self) {
        self.hash.sizes.fill(EXCERPT_ROWS as i64);
        self.hash.offsets.fill(0);
        self.table.shape[0] = EXCERPT_ROWS;
        self.table.values = Values::Constant(EXCERPT_VALUE.to_bits());
    }
}

impl Weight {
    /// Whether it is an [`NgramInput::table`], which stays in host memory.
    pub fn is_ngram_table(&self) -> bool {
        self.name.ends_with(".ngram_embedding.weight")
    }
}

impl ModelSpec {
    /// The n-gram tables of its layers.
    pub fn ngram_tables(&self) -> impl Iterator<Item = &Weight> {
        self.layers.iter().flat_map(|layer| &layer.ngrams).map(|ngrams| &ngrams.table)
    }

    /// Whether one of its layers has n-gram embeddings.
    pub fn has_ngrams(&self) -> bool {
        self.layers.iter().any(|layer| layer.ngrams.is_some())
    }
}
