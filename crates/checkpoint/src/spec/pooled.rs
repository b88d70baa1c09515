//! The spec of sparse attention whose indexer has one key for each group of tokens.
//!
//! What a key is pooled from is cached for every token, and not for a window: a model keeps either windows or recurrent states only
//! where a prefix may end.

use millrace_types::layout::KvParts;

use super::{Attention, Cache, Entries, Linear, Norm, Weight};
use crate::Indexing;

/// Attention with keys and values for each KV head, over the groups that its indexer chooses and the unfinished one.
#[derive(Debug, Clone, PartialEq)]
pub struct SparseHeads {
    /// It is gated, and has norms of each query head and key head.
    pub attention: Attention,
    /// Groups that a token reads.
    pub top_k: usize,
    /// Every rank has all of it.
    pub indexer: MeanIndexer,
}

/// A group's key is the norm of its tokens' mean, rotated by its first position. Its score is the sum over heads of `relu(query . key)`.
#[derive(Debug, Clone, PartialEq)]
pub struct MeanIndexer {
    /// Heads and their size.
    pub shape: Indexing,
    /// Tokens of a group.
    pub group: usize,
    /// The queries, then the token's key.
    pub input: Linear,
    /// Of each query head, before RoPE.
    pub query_norm: Norm,
    /// Of a group's mean.
    pub key_norm: Norm,
}

/// A softmax over the gates of a group's tokens weighs their keys, element by element.
#[derive(Debug, Clone, PartialEq)]
pub struct GatedPool {
    /// A token's key, then its gates.
    pub input: Linear,
    /// Of a token's key.
    pub norm: Norm,
    /// `[tokens of a group, dim]`, added to the gates.
    pub position_bias: Weight,
}

impl SparseHeads {
    /// Each KV head's key and value as one vector, the indexer's key of each token, then that of each group.
    pub(super) fn caches(&self) -> Vec<Cache> {
        let (parts, heads, dim) = (KvParts::Latent, self.attention.kv_heads, 2 * self.attention.head_dim);
        let keys_values = Cache::Entries(Entries { parts, heads, dim, tokens_per_entry: 1, window: None, gathered: true });
        let index_dim = self.indexer.shape.head_dim;
        vec![keys_values, Cache::vectors(index_dim, 1, None), Cache::vectors(index_dim, self.indexer.group, None)]
    }
}

impl MeanIndexer {
    pub(super) fn tensors(&self) -> impl Iterator<Item = &Weight> {
        self.input.tensors().chain(self.query_norm.tensors()).chain(self.key_norm.tensors())
    }
}

impl GatedPool {
    /// The key and gates of each token, then the key of each group.
    pub(super) fn caches(&self) -> [Cache; 2] {
        let (group, dim) = (self.position_bias.shape[0], self.position_bias.shape[1]);
        [Cache::vectors(self.input.rows(), 1, None), Cache::vectors(dim, group, None)]
    }

    pub(super) fn tensors(&self) -> impl Iterator<Item = &Weight> {
        self.input.tensors().chain(self.norm.tensors()).chain([&self.position_bias])
    }
}
