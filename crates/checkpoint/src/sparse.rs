//! The parts of models that attend to only some of their context: indexers, compressed KV, and what comes with them in DeepSeek-V4.
//!
//! Sources: DeepSeek-V3.2 (arXiv 2512.02556, section 2.1), mHC (arXiv 2512.24880), transformers' `modeling_deepseek_v4.py`.

use std::path::Path;

use crate::parts::count;
use crate::{CheckpointError, HEAD_DIM_MAX, HEADS_MAX, HIDDEN_MAX, ModelConfig, POSITIONS_MAX};

/// A block holds whole entries of every layer, and is raised to at most so many tokens for that.
pub(crate) const COMPRESSED_BLOCK_MAX: usize = 256;
pub(crate) const STREAMS_MAX: usize = 16;
const SINKHORN_ITERATIONS_MAX: usize = 1000;

/// An indexer scores all cached entries with small keys of its own, and attention reads only the best.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Indexing {
    /// Entries that a token attends to.
    pub top_k: usize,
    /// Query heads of the indexer, which share one key.
    pub heads: usize,
    /// Elements of such a head.
    pub head_dim: usize,
    /// Its RoPE rotates neighbouring elements together.
    pub pairs: bool,
    /// Set where a key stands for a group of so many tokens. Attention then reads all tokens of `top_k` groups, and those of the
    /// unfinished one.
    pub pool: Option<usize>,
}

/// Attention over a window of tokens and over compressed entries, with one vector as both key and value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Compression {
    /// Tokens that every layer sees uncompressed.
    pub window: usize,
    /// Groups of heads that are projected by themselves before the output projection.
    pub output_groups: usize,
    /// Width of a group after that.
    pub output_rank: usize,
}

/// How one layer compresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Compress {
    /// Tokens of an entry.
    pub ratio: usize,
    /// An entry also pools the tokens of the one before, and an indexer chooses among the entries. Otherwise a token sees them all.
    pub indexed: bool,
}

/// Hyper-connections: several residual streams, which are mixed around each mixer and each MLP.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Streams {
    /// How many.
    pub count: usize,
    /// Of Sinkhorn's normalisation of the matrix that mixes them.
    pub iterations: usize,
    /// Keeps weights and sums above zero.
    pub eps: f64,
}

/// Several residual streams that stay apart. Gates weigh each element of them in a sublayer's input, and its output in each of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GatedStreams {
    /// How many.
    pub count: usize,
    /// Of the projection to the input's gates.
    pub rank: usize,
}

impl Indexing {
    pub(crate) fn validate(&self, file: &Path, config: &ModelConfig) -> Result<(), CheckpointError> {
        let rotated = config.rotated();
        count(file, "index_topk", self.top_k, POSITIONS_MAX)?;
        count(file, "index_n_heads", self.heads, HEADS_MAX)?;
        count(file, "index_head_dim", self.head_dim, HEAD_DIM_MAX)?;
        if self.head_dim < rotated {
            let reason = format!("{} is less than qk_rope_head_dim {rotated}", self.head_dim);
            return Err(CheckpointError::malformed(file, "index_head_dim", reason));
        }
        if config.layers[0].shares_indexer {
            return Err(CheckpointError::malformed(file, "indexer_types", "the first layer has no indexer to share"));
        }
        Ok(())
    }
}

impl Compression {
    pub(crate) fn validate(&self, file: &Path, config: &ModelConfig) -> Result<(), CheckpointError> {
        count(file, "sliding_window", self.window, POSITIONS_MAX)?;
        count(file, "o_lora_rank", self.output_rank, HIDDEN_MAX)?;
        count(file, "o_groups", self.output_groups, HEADS_MAX)?;
        if !config.attention.heads.is_multiple_of(self.output_groups) {
            let reason = format!("{} does not divide num_attention_heads {}", self.output_groups, config.attention.heads);
            return Err(CheckpointError::malformed(file, "o_groups", reason));
        }
        let holds_all =
            |tokens: usize| config.layers.iter().filter_map(|layer| layer.compress).all(|own| tokens.is_multiple_of(own.ratio));
        if !(1..=COMPRESSED_BLOCK_MAX).any(holds_all) {
            let reason = format!("have no common multiple from 1 to {COMPRESSED_BLOCK_MAX}");
            return Err(CheckpointError::malformed(file, "compress_rates", reason));
        }
        Ok(())
    }
}

impl Compress {
    /// Runs of `ratio` tokens that an entry pools.
    pub fn runs(self) -> usize {
        1 + usize::from(self.indexed)
    }
}

impl Streams {
    pub(crate) fn validate(&self, file: &Path) -> Result<(), CheckpointError> {
        count(file, "hc_mult", self.count, STREAMS_MAX)?;
        count(file, "hc_sinkhorn_iters", self.iterations, SINKHORN_ITERATIONS_MAX)?;
        match (0.0..1.0).contains(&self.eps) {
            true => Ok(()),
            false => Err(CheckpointError::malformed(file, "hc_eps", format!("{} is not between 0 and 1", self.eps))),
        }
    }
}
