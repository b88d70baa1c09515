//! What a decoder is made of, as data: the kinds of norm, position, attention and feed-forward layer that checkpoints have, with their numbers.
//!
//! An engine follows this description and never asks for a family's name. Which family has which parts is said in `families`;
//! what is not said here is not built and refused there.

use std::path::Path;

use millrace_types::layout::KvParts;

use crate::{CheckpointError, Compression, HEAD_DIM_MAX, HEADS_MAX, HIDDEN_MAX, INTERMEDIATE_MAX, Indexing, Rope, VOCAB_MAX};

/// Widest latent of multi-head latent attention.
pub(crate) const LATENT_MAX: usize = 8192;
/// Most experts of a layer (the largest models in use have 512).
pub const EXPERTS_MAX: usize = 4096;
/// Tokens of a sliding window: sums with it stay far below the largest number.
pub(crate) const WINDOW_MAX: usize = 1 << 32;
/// Most experts of all layers together.
const EXPERTS_TOTAL_MAX: usize = 1 << 17;

/// What hidden states go through before attention, before the feed-forward layer, and at the end.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Norm {
    /// Which formula.
    pub kind: NormKind,
    /// Added to the mean square before its root.
    pub eps: f64,
    /// The outputs of attention and of the MLP are normalised too, before they join the residual stream.
    pub sandwich: bool,
    /// Attention and the MLP take the hidden state without a norm.
    pub skips_inputs: bool,
}

/// The formula of a norm.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NormKind {
    /// `x / rms(x) * weight`.
    Rms,
    /// `(x - mean) / deviation * weight + bias`.
    Layer,
}

/// How a token's position gets in.
#[derive(Debug, Clone, PartialEq)]
pub enum Positions {
    /// Queries and keys are turned by it.
    Rotary(Rope),
    /// A learned vector for each position is added to the embedding.
    Learned,
}

/// LongRoPE (arXiv 2402.13753): once a sequence is longer than `short_tokens`, *all* its positions use `rope`.
#[derive(Debug, Clone, PartialEq)]
pub struct LongRope {
    /// Tokens of the longest sequence that uses the model's ordinary RoPE.
    pub short_tokens: usize,
    /// For longer sequences.
    pub rope: Rope,
}

/// How the layers attend.
#[derive(Debug, Clone, PartialEq)]
pub struct Attention {
    /// Query heads.
    pub heads: usize,
    /// Where keys and values come from.
    pub kind: AttentionKind,
    /// Queries, keys and values have biases.
    pub qkv_bias: bool,
    /// The output has a bias.
    pub output_bias: bool,
    /// Scores are multiplied by this before the softmax.
    pub scale: f64,
    /// Then they become `cap * tanh(score / cap)`.
    pub softcap: Option<f64>,
    /// Each head has a learned score that joins its softmax and has no value.
    pub sinks: bool,
    /// In `q_proj` each head's query is followed by a gate, whose sigmoid multiplies the head's output.
    pub gated: bool,
    /// Windows do not slide: a token sees the tokens of its own chunk of that length.
    pub chunked: bool,
    /// The kind of [`Grouped::norms`].
    pub qk_norm: QkNorm,
    /// Each value head goes through an RMS norm without weights.
    pub value_norm: bool,
    /// Queries grow with their position.
    pub query_scale: Option<QueryScale>,
    /// The heads of sliding-window layers, where they differ from those of the others.
    pub window_heads: Option<Grouped>,
    /// Replaces DeepSeek's constant epsilon in the norms of MLA's two latents.
    pub latent_norm_eps: Option<f64>,
    /// Attention reads only the entries that an indexer chooses. Unless it is grouped, it is described as MLA.
    pub indexing: Option<Indexing>,
    /// With [`Self::indexing`]: those entries are compressed.
    pub compression: Option<Compression>,
}

/// Where keys and values come from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AttentionKind {
    /// Each KV head has its own, for `heads / kv_heads` query heads.
    Grouped(Grouped),
    /// All heads' come from one latent (DeepSeek-V2, arXiv 2405.04434, section 2.1).
    Latent(Latent),
}

/// Multi-head, grouped-query or multi-query attention.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grouped {
    /// Key and value heads; divides the query heads.
    pub kv_heads: usize,
    /// Numbers in one head; even where it is turned.
    pub head_dim: usize,
    /// Queries, keys and values of all heads are one weight, in this order.
    pub joined: bool,
    /// Each query and key head goes through an RMS norm of its own before it is turned.
    pub norms: bool,
}

/// What the RMS norms of queries and keys span.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QkNorm {
    /// One head.
    PerHead,
    /// All heads of a token together.
    AcrossHeads,
    /// One head, without weights, and only in layers with RoPE.
    Unweighted,
}

/// Queries are multiplied by `1 + beta * ln(1 + floor((position + offset) / period))`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct QueryScale {
    /// How fast the factor grows.
    pub beta: f64,
    /// Positions with the same factor.
    pub period: usize,
    /// Added to the position.
    pub offset: usize,
    /// Layers with RoPE have it too.
    pub with_rope: bool,
}

impl QueryScale {
    /// The factor at a position.
    pub fn at(&self, position: usize) -> f32 {
        1.0 + self.beta as f32 * (((position + self.offset) / self.period) as f32).ln_1p()
    }
}

/// Multi-head latent attention.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Latent {
    /// Width of the queries' own latent; `None`: they come straight from the hidden state.
    pub query_rank: Option<usize>,
    /// Width of the latent that is cached.
    pub rank: usize,
    /// Numbers of a query or key head that are not turned.
    pub plain_dim: usize,
    /// Numbers of a query head that are turned, and of the one turned key that all heads share; even.
    pub turned_dim: usize,
    /// Numbers of a value head.
    pub value_dim: usize,
    /// In the file the numbers that are turned together are neighbours, and not half a head apart.
    pub pairs: bool,
}

/// The RMS norms inside of multi-head latent attention have this, whatever the configuration says of the others (DeepSeek's and
/// Moonshot's `modeling_deepseek.py`), unless a family sets [`Attention::latent_norm_eps`].
pub(crate) const LATENT_NORM_EPS: f64 = 1e-6;

/// The feed-forward layers. Experts have a width of their own.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Mlp {
    /// Width of their state.
    pub width: usize,
    /// Which formula.
    pub kind: MlpKind,
    /// The formula of gated MLPs, experts included.
    pub activation: Activation,
    /// How their gate and up projections are stored.
    pub gate_up: GateUp,
    /// Which of their projections have biases.
    pub biases: MlpBiases,
}

/// The formula of a feed-forward layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MlpKind {
    /// `down(silu(gate(x)) * up(x))`, no biases.
    SwiGlu,
    /// `down(gelu(up(x)))`, GELU by its tanh formula, with biases.
    Gelu,
}

/// How a gated MLP combines its gate and up projections.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Activation {
    /// `silu(gate) * up`.
    Silu,
    /// `gelu(gate) * up`, GELU by its tanh formula.
    Gelu,
    /// `gate * sigmoid(alpha * gate) * (up + 1)`, with `gate` at most `limit` and `up` within `-limit..=limit`.
    Clamped {
        /// Slope of the sigmoid.
        alpha: f64,
        /// Bound of both inputs.
        limit: f64,
    },
    /// `relu(up)^2`. There is no gate: see [`GateUp::UpOnly`].
    Relu2,
    /// `silu(gate) * up`, with `gate` at most `limit` and `up` within `-limit..=limit`.
    ClampedSilu {
        /// Bound of both inputs.
        limit: f64,
    },
}

/// How the gate and up projections of a gated MLP are stored. Fused ones stay fused, because quantised checkpoints scale them as one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GateUp {
    /// `gate_proj` and `up_proj`.
    Separate,
    /// `gate_up_proj`: the gate's rows, then the others.
    Concatenated,
    /// `gate_up_proj`: even rows are the gate's.
    Interleaved,
    /// `up_proj` alone, for [`Activation::Relu2`].
    UpOnly,
}

/// Which projections of gated MLPs and mixtures have biases.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MlpBiases {
    /// None of them.
    None,
    /// Those that every token goes through, but not the router.
    Dense,
    /// The router and the routed experts too.
    All,
}

/// A mixture of experts, which some layers have in place of a dense MLP.
#[derive(Debug, Clone, PartialEq)]
pub struct Experts {
    /// Experts of a layer.
    pub count: usize,
    /// Experts that compute a token.
    pub chosen: usize,
    /// Width of an expert's state.
    pub width: usize,
    /// Width of the state of what all tokens go through beside their experts; 0: nothing.
    pub shared_width: usize,
    /// The leading dense layers, as the model's files count them. Later layers may be dense too.
    pub first_layer: usize,
    /// How a token's experts are chosen and weighed.
    pub router: Router,
    /// An expert's score is `sqrt(softplus(logit))`, whatever [`Router::score`] says.
    pub sqrt_softplus: bool,
    /// A routed expert's weight multiplies its input, not its output.
    pub weighted_input: bool,
    /// The shared expert's output is multiplied by the sigmoid of a projection of its input.
    pub shared_gate: bool,
    /// Routed experts work in a latent of this width, between two projections that they share.
    pub latent_width: Option<usize>,
    /// The routed experts are a branch beside the dense MLP, with [norms of their own](crate::spec::BranchNorms) and a learned scale each.
    pub is_branch: bool,
}

/// How a token's experts are chosen and weighed.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Router {
    /// What makes scores of the gate's numbers.
    pub score: Score,
    /// For the choice, and not for the weights, a learned number is added to each score.
    pub bias: bool,
    /// Experts are chosen from the best groups only.
    pub groups: Option<Groups>,
    /// The weights of the chosen are divided by their sum.
    pub normalised: bool,
    /// The weights are multiplied by this.
    pub scale: f64,
}

/// What makes scores of a gate's numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Score {
    /// Over all experts.
    Softmax,
    /// Each by itself.
    Sigmoid,
}

/// Experts in groups of equal size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Groups {
    /// How many groups.
    pub count: usize,
    /// From so many of them experts are chosen.
    pub chosen: usize,
    /// A group is as good as the sum of so many of its best scores.
    pub best: usize,
}

/// The table of [per-layer embeddings](crate::spec::LayerEmbeddings).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LayerTable {
    /// Its rows; at least the model's.
    pub vocab_size: usize,
    /// Elements of one layer's input.
    pub width: usize,
}

impl Norm {
    /// A norm before each mixer and each MLP, and none after them.
    pub fn new(kind: NormKind, eps: f64) -> Self {
        Self { kind, eps, sandwich: false, skips_inputs: false }
    }
}

impl Attention {
    /// Attention without biases or variants, whose scores are divided by the root of a query head's length.
    pub fn new(heads: usize, kind: AttentionKind) -> Self {
        // The sizes are not validated yet.
        let query_dim = match &kind {
            AttentionKind::Grouped(grouped) => grouped.head_dim,
            AttentionKind::Latent(latent) => latent.plain_dim.saturating_add(latent.turned_dim),
        };
        Self {
            heads,
            kind,
            qkv_bias: false,
            output_bias: false,
            scale: (query_dim as f64).powf(-0.5),
            softcap: None,
            sinks: false,
            gated: false,
            chunked: false,
            qk_norm: QkNorm::PerHead,
            value_norm: false,
            query_scale: None,
            window_heads: None,
            latent_norm_eps: None,
            indexing: None,
            compression: None,
        }
    }

    /// Numbers of one query head, as the scores see it.
    pub fn query_dim(&self) -> usize {
        match &self.kind {
            AttentionKind::Grouped(grouped) => grouped.head_dim,
            AttentionKind::Latent(latent) => latent.plain_dim + latent.turned_dim,
        }
    }

    /// Numbers that one head gives to the output.
    pub fn value_dim(&self) -> usize {
        match &self.kind {
            AttentionKind::Grouped(grouped) => grouped.head_dim,
            AttentionKind::Latent(latent) => latent.value_dim,
        }
    }

    /// Numbers of a head that are turned.
    pub fn turned_dim(&self) -> usize {
        match &self.kind {
            AttentionKind::Grouped(grouped) => grouped.head_dim,
            AttentionKind::Latent(latent) => latent.turned_dim,
        }
    }

    /// What of a token is cached in a layer: kind, heads, numbers of each vector.
    pub fn cached(&self) -> (KvParts, usize, usize) {
        match &self.kind {
            AttentionKind::Grouped(grouped) => (KvParts::KeysValues, grouped.kv_heads, grouped.head_dim),
            AttentionKind::Latent(latent) => (KvParts::Latent, 1, latent.rank + latent.turned_dim),
        }
    }

    /// The kind in the field's letters.
    pub fn letters(&self) -> &'static str {
        match &self.kind {
            AttentionKind::Latent(_) => "MLA",
            AttentionKind::Grouped(grouped) if grouped.kv_heads == self.heads => "MHA",
            AttentionKind::Grouped(grouped) if grouped.kv_heads == 1 => "MQA",
            AttentionKind::Grouped(_) => "GQA",
        }
    }

    /// Refuses zero, absurd and contradicting numbers by the name of their field. `turned`: positions are rotary.
    pub(crate) fn validate(&self, file: &Path, turned: bool) -> Result<(), CheckpointError> {
        count(file, "num_attention_heads", self.heads, HEADS_MAX)?;
        let even = |field: &str, dim: usize| match turned && !dim.is_multiple_of(2) {
            true => Err(CheckpointError::malformed(file, field, format!("{dim} is odd"))),
            false => Ok(()),
        };
        match &self.kind {
            AttentionKind::Grouped(Grouped { kv_heads, head_dim, .. }) => {
                count(file, "num_key_value_heads", *kv_heads, HEADS_MAX)?;
                count(file, "head_dim", *head_dim, HEAD_DIM_MAX)?;
                if !self.heads.is_multiple_of(*kv_heads) {
                    let reason = format!("{kv_heads} does not divide num_attention_heads {}", self.heads);
                    return Err(CheckpointError::malformed(file, "num_key_value_heads", reason));
                }
                even("head_dim", *head_dim)
            }
            AttentionKind::Latent(latent) => {
                count(file, "q_lora_rank", latent.query_rank.unwrap_or(1), HIDDEN_MAX)?;
                count(file, "kv_lora_rank", latent.rank, LATENT_MAX)?;
                count(file, "qk_nope_head_dim", latent.plain_dim, HEAD_DIM_MAX)?;
                if turned {
                    count(file, "qk_rope_head_dim", latent.turned_dim, HEAD_DIM_MAX)?;
                }
                count(file, "v_head_dim", latent.value_dim, HEAD_DIM_MAX)?;
                even("qk_rope_head_dim", latent.turned_dim)
            }
        }
    }
}

impl Mlp {
    /// With Llama's activation and weights, if `kind` is gated.
    pub fn new(width: usize, kind: MlpKind) -> Self {
        Self { width, kind, activation: Activation::Silu, gate_up: GateUp::Separate, biases: MlpBiases::None }
    }
}

impl Experts {
    /// In every layer `chosen` of `count` experts, by softmax, with weights that add up to one.
    pub fn top_k(count: usize, chosen: usize, width: usize) -> Self {
        let router = Router { score: Score::Softmax, bias: false, groups: None, normalised: true, scale: 1.0 };
        Self {
            count,
            chosen,
            width,
            shared_width: 0,
            first_layer: 0,
            router,
            sqrt_softplus: false,
            weighted_input: false,
            shared_gate: false,
            latent_width: None,
            is_branch: false,
        }
    }

    /// Refuses zero, absurd and contradicting numbers by the name of their field.
    pub(crate) fn validate(&self, file: &Path, layers: usize) -> Result<(), CheckpointError> {
        count(file, "n_routed_experts", self.count, EXPERTS_MAX)?;
        count(file, "n_routed_experts in all layers", self.count * layers, EXPERTS_TOTAL_MAX)?;
        count(file, "num_experts_per_tok", self.chosen, self.count)?;
        count(file, "moe_intermediate_size", self.width, INTERMEDIATE_MAX)?;
        if self.shared_width > INTERMEDIATE_MAX {
            return Err(CheckpointError::limit(file, "n_shared_experts", self.shared_width as u64, INTERMEDIATE_MAX as u64));
        }
        if let Some(width) = self.latent_width {
            count(file, "moe_latent_size", width, HIDDEN_MAX)?;
        }
        if !(self.router.scale.is_finite() && self.router.scale > 0.0) {
            let reason = format!("{} is not a number above 0", self.router.scale);
            return Err(CheckpointError::malformed(file, "routed_scaling_factor", reason));
        }
        let Some(groups) = self.router.groups else { return Ok(()) };
        count(file, "n_group", groups.count, self.count)?;
        count(file, "topk_group", groups.chosen, groups.count)?;
        let size = self.count / groups.count;
        if !self.count.is_multiple_of(groups.count) || size < groups.best {
            let reason = format!("{} does not cut {} experts into groups of at least {}", groups.count, self.count, groups.best);
            return Err(CheckpointError::malformed(file, "n_group", reason));
        }
        count(file, "num_experts_per_tok", self.chosen, groups.chosen * size)
    }
}

impl LayerTable {
    pub(crate) fn validate(self, file: &Path, model_vocab_size: usize) -> Result<(), CheckpointError> {
        count(file, "hidden_size_per_layer_input", self.width, HIDDEN_MAX)?;
        count(file, "vocab_size_per_layer_input", self.vocab_size, VOCAB_MAX)?;
        if self.vocab_size < model_vocab_size {
            let reason = format!("{} is below vocab_size {model_vocab_size}", self.vocab_size);
            return Err(CheckpointError::malformed(file, "vocab_size_per_layer_input", reason));
        }
        Ok(())
    }
}

/// Refuses zero and what is over a limit.
pub(crate) fn count(file: &Path, field: &str, found: usize, max: usize) -> Result<(), CheckpointError> {
    match found {
        0 => Err(CheckpointError::malformed(file, field, "is zero")),
        _ if found > max => Err(CheckpointError::limit(file, field, found as u64, max as u64)),
        _ => Ok(()),
    }
}
