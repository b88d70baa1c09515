//! The spec of attention that reads only some of its cache, and of hyper-connections.

use super::{Cache, GatedPool, Layer, Linear, Mixer, ModelSpec, Norm, Weight};
use crate::{Compress, Indexing, Latent, Streams};

/// Tokens of a step that an indexer scores at a time on a GPU. Their scores are all that grows with the context in a sparse layer.
pub const INDEX_SCORE_TOKENS: usize = 256;

/// Attention of all heads over one cached vector for each token or each few tokens, of which a token reads some.
#[derive(Debug, Clone, PartialEq)]
pub struct SparseAttention {
    /// Query heads.
    pub heads: usize,
    /// Ranks and head sizes.
    pub shape: Latent,
    /// The queries' latent, then the vector that is cached.
    pub down: Linear,
    /// Of the queries' latent.
    pub query_norm: Norm,
    /// From there to queries.
    pub query_up: Linear,
    /// Of the cached vector, from its start.
    pub kv_norm: Norm,
    /// A token reads so many entries: the best by this layer's indexer, or else by the last layer's that has one. `None`: all.
    pub top_k: Option<usize>,
    /// Tokens that each of those stands for, with [`Indexing::pool`]; otherwise 1.
    pub group: usize,
    /// Every rank has all of it.
    pub indexer: Option<Indexer>,
    /// What the entries are.
    pub keys: SparseKeys,
}

/// What [`SparseAttention`] attends to.
#[derive(Debug, Clone, PartialEq)]
pub enum SparseKeys {
    /// MLA's latents, with [`Mla::kv_up`](super::Mla::kv_up).
    Latent(Weight),
    /// The last tokens, and compressed entries.
    Compressed(Box<CompressedKeys>),
}

/// A vector is both key and value, so the output is rotated back by the query's position. Queries have an RMS norm without weights.
#[derive(Debug, Clone, PartialEq)]
pub struct CompressedKeys {
    /// Tokens that a token sees uncompressed, its own included.
    pub window: usize,
    /// `None` in a layer that has only the window.
    pub compressor: Option<Compressor>,
    /// `[heads]`, as [`Attention::sinks`](super::Attention::sinks).
    pub sinks: Weight,
    /// Groups of neighbouring heads.
    pub groups: usize,
    /// The projection of each group's output, rows after rows.
    pub group_output: Weight,
}

/// Pools each run of tokens into one entry: a softmax over their gates weighs their values, element by element.
#[derive(Debug, Clone, PartialEq)]
pub struct Compressor {
    /// Tokens of a run, and runs of an entry.
    pub shape: Compress,
    /// A token's values, then its gates: `[2, runs, dim]`. With two runs, the first is for the next entry.
    pub input: Linear,
    /// `[ratio, runs * dim]`, added to the gates by the token's place in its run.
    pub position_bias: Weight,
    /// Of an entry, before RoPE.
    pub norm: Norm,
}

/// An entry's score is the sum over heads of `weight * relu(query . key)`.
#[derive(Debug, Clone, PartialEq)]
pub struct Indexer {
    /// Heads and their size.
    pub shape: Indexing,
    /// From the queries' latent.
    pub query: Linear,
    /// `[heads, hidden]`.
    pub head_weights: Linear,
    /// Where keys come from.
    pub keys: IndexKeys,
}

/// The keys of an [`Indexer`].
#[derive(Debug, Clone, PartialEq)]
pub enum IndexKeys {
    /// A projection and its norm. RoPE rotates the first elements of a head.
    PerToken(Linear, Norm),
    /// RoPE rotates the last ones.
    Compressed(Compressor),
    /// One for each group of tokens, without RoPE.
    Pooled(GatedPool),
}

/// The hyper-connections of a model.
#[derive(Debug, Clone, PartialEq)]
pub struct HyperConnections {
    /// Streams, and how they are normalised.
    pub shape: Streams,
    /// Of the RMS norm of all streams together, which has no weights.
    pub norm_eps: f64,
    /// Makes one stream of them after the last layer. It has only the weights of the input.
    pub head: StreamMix,
}

/// From the norm of all streams: their weights in a sublayer's input, the weights of its output in each, and the matrix that mixes them.
#[derive(Debug, Clone, PartialEq)]
pub struct StreamMix {
    /// `[streams + streams + streams * streams, streams * hidden]`.
    pub projection: Weight,
    /// One factor for each of the three.
    pub scale: Weight,
    /// Added after it.
    pub bias: Weight,
}

impl SparseAttention {
    /// Its own vectors, then those of the compressor, then those of the indexer.
    pub(super) fn caches(&self) -> Vec<Cache> {
        let mut all = vec![Cache::vectors(self.shape.rank + self.shape.turned_dim, 1, self.compressed().map(|keys| keys.window))];
        all.extend(self.compressed().and_then(|keys| keys.compressor.as_ref()).into_iter().flat_map(Compressor::caches));
        match self.indexer.as_ref().map(|indexer| &indexer.keys) {
            Some(IndexKeys::PerToken(input, _)) => all.push(Cache::vectors(input.rows(), 1, None)),
            Some(IndexKeys::Compressed(compressor)) => all.extend(compressor.caches()),
            Some(IndexKeys::Pooled(pool)) => all.extend(pool.caches()),
            None => {}
        }
        all
    }

    /// `None` for MLA.
    pub fn compressed(&self) -> Option<&CompressedKeys> {
        match &self.keys {
            SparseKeys::Compressed(keys) => Some(keys),
            SparseKeys::Latent(_) => None,
        }
    }

    pub(super) fn list<'a>(&'a self, all: &mut Vec<&'a Weight>) {
        all.extend([&self.down, &self.query_up].into_iter().flat_map(Linear::tensors));
        all.extend([&self.query_norm, &self.kv_norm].into_iter().flat_map(Norm::tensors));
        match &self.keys {
            SparseKeys::Latent(up) => all.push(up),
            SparseKeys::Compressed(keys) => {
                all.extend(
                    [&keys.sinks, &keys.group_output].into_iter().chain(keys.compressor.iter().flat_map(Compressor::tensors)),
                );
            }
        }
        let Some(indexer) = &self.indexer else { return };
        all.extend(indexer.query.tensors().chain(indexer.head_weights.tensors()));
        match &indexer.keys {
            IndexKeys::PerToken(input, norm) => all.extend(input.tensors().chain(norm.tensors())),
            IndexKeys::Compressed(compressor) => all.extend(compressor.tensors()),
            IndexKeys::Pooled(pool) => all.extend(pool.tensors()),
        }
    }
}

impl CompressedKeys {
    /// [`Self::group_output`] as a matmul for each group.
    pub fn group_outputs(&self) -> Vec<Linear> {
        let rank = self.group_output.shape[0] / self.groups;
        let rows = |group: usize| self.group_output.select_rows(std::iter::once(group * rank..(group + 1) * rank));
        (0..self.groups).map(|group| Linear { weights: vec![rows(group)], biases: Vec::new() }).collect()
    }
}

impl Compressor {
    /// The inputs of the tokens that the next entry will pool, then the entries. Keeping inputs instead of running sums lets a step be
    /// computed again, and a draft be rejected.
    fn caches(&self) -> [Cache; 2] {
        let (ratio, dim) = (self.shape.ratio, self.norm.weight.shape[0]);
        [Cache::vectors(self.input.rows(), 1, Some(self.shape.runs() * ratio)), Cache::vectors(dim, ratio, None)]
    }

    fn tensors(&self) -> impl Iterator<Item = &Weight> {
        self.input.tensors().chain([&self.position_bias]).chain(self.norm.tensors())
    }
}

impl StreamMix {
    pub(super) fn tensors(&self) -> [&Weight; 3] {
        [&self.projection, &self.scale, &self.bias]
    }
}

impl Layer {
    /// Its mixer, if that is sparse.
    pub fn sparse(&self) -> Option<&SparseAttention> {
        if let Mixer::Sparse(sparse) = &self.mixer { Some(sparse) } else { None }
    }
}

impl ModelSpec {
    /// Whether the model's attention is sparse. A rank's spec says so even if all its own layers are recurrent: only families with sparse
    /// attention have several streams.
    pub fn is_sparse(&self) -> bool {
        self.hyper_connections.is_some() || self.stream_gates.is_some() || self.layers.iter().any(|layer| layer.sparse().is_some())
    }
}
