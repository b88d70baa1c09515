//! The parts of a model's description that [`ModelConfig`] has no field for. The default is a model that has none of them.
//!
//! As in `parts`, these are data: an engine follows them and never asks for a family's name.

mod layers;

use std::path::Path;

pub(crate) use self::layers::{LayerParts, Mamba2, MixerPart, MlpBiases, MlpPart};
use crate::parts::count;
use crate::{CheckpointError, Experts, HEAD_DIM_MAX, HEADS_MAX, ModelConfig, Rope};

/// Most taps of a recurrent layer's convolution (published models have 4).
pub(crate) const CONV_TAPS_MAX: usize = 64;

/// What a model has beyond its [`ModelConfig`].
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct Extras {
    /// Embeddings are multiplied by this.
    pub embedding_scale: Option<f64>,
    /// Logits become `cap * tanh(logit / cap)`.
    pub logit_softcap: Option<f64>,
    /// The outputs of attention and of the MLP are normalised too, before they join the residual stream.
    pub sandwich_norms: bool,
    /// RoPE rotates only so many leading elements of a head.
    pub rotary_dim: Option<usize>,
    /// Replaces [`Rope::turn_scale`] as the factor of cosines and sines.
    pub rope_scale: Option<f64>,
    /// The RoPE of sliding-window layers, where it differs from that of the others.
    pub window_rope: Option<Rope>,
    /// The RoPE of long sequences.
    pub long_rope: Option<LongRope>,
    /// Each head has a learned score that joins its softmax and has no value.
    pub attention_sinks: bool,
    /// In `q_proj` each head's query is followed by a gate, whose sigmoid multiplies the head's output.
    pub attention_gate: bool,
    /// The formula of gated MLPs, experts included.
    pub activation: Activation,
    /// How their gate and up projections are stored.
    pub gate_up: GateUp,
    /// Their projections have biases, and so has the router's.
    pub mlp_bias: bool,
    /// The shared expert's output is multiplied by the sigmoid of a projection of its input.
    pub shared_expert_gate: bool,
    /// Layers with a dense MLP, beside those before [`Experts::first_layer`]; ascending.
    pub dense_layers: Vec<usize>,
    /// Recurrent layers that stand in for attention.
    pub delta_net: Option<DeltaNet>,
    /// Their input projections are stored as `in_proj_qkvz` and `in_proj_ba`, key head by key head.
    pub delta_inputs_by_head: bool,
    /// Layers without RoPE; ascending.
    pub no_rope_layers: Vec<usize>,
    /// Attention and the MLP take the hidden state without a norm.
    pub no_input_norms: bool,
    /// The outputs of attention and of the MLP are multiplied by this before they join the residual stream.
    pub residual_scale: Option<f64>,
    /// Logits are multiplied by this.
    pub logit_scale: Option<f64>,
    /// The kind of [`Grouped::norms`](crate::Grouped::norms).
    pub qk_norm: QkNorm,
    /// Queries grow with their position.
    pub query_scale: Option<QueryScale>,
    /// Attention scores become `cap * tanh(score / cap)`.
    pub attention_softcap: Option<f64>,
    /// Windows do not slide: a token sees the tokens of its own chunk of that length.
    pub chunked_attention: bool,
    /// A routed expert's weight multiplies its input, not its output.
    pub weighted_expert_input: bool,
    /// Layers that are only an MLP; ascending.
    pub no_mixer_layers: Vec<usize>,
    /// Layers that are only attention or a recurrent layer; ascending.
    pub no_mlp_layers: Vec<usize>,
    /// Routed experts work in a latent of this width, between two projections that they share.
    pub expert_latent: Option<usize>,
    /// In spite of [`Self::mlp_bias`], the router and the routed experts have no biases.
    pub unbiased_experts: bool,
    /// Each value head goes through an RMS norm without weights.
    pub value_norm: bool,
    /// Layers without `v_proj`, whose values are projected by `k_proj`; ascending.
    pub keys_as_values: Vec<usize>,
    /// Each layer ends by multiplying the hidden state by a learned number.
    pub layer_scales: bool,
    /// Layers whose dense MLP has twice the width; ascending.
    pub double_mlp_layers: Vec<usize>,
    /// The routed experts are a branch beside the dense MLP, with [norms of their own](crate::spec::BranchNorms) and a learned scale each.
    pub expert_branch: bool,
    /// Per-layer embeddings.
    pub layer_table: Option<LayerTable>,
    /// The heads of sliding-window layers, where they differ from those of the others.
    pub window_heads: Option<crate::Grouped>,
    /// So many last layers have no keys and values. Each reads those of the last other layer with the same window.
    pub shared_kv_layers: usize,
    /// Attention reads only the entries that an indexer chooses. Unless it is grouped, it is described as MLA.
    pub indexing: Option<crate::Indexing>,
    /// With [`Self::indexing`]: those entries are compressed.
    pub compression: Option<crate::Compression>,
    /// With [`Self::indexing`]: hyper-connections.
    pub streams: Option<crate::Streams>,
    /// An expert's score is `sqrt(softplus(logit))`, whatever [`Router::score`](crate::Router::score) says.
    pub sqrt_softplus_scores: bool,
    /// Layers in which a table gives each token id its experts; ascending.
    pub hashed_layers: Vec<usize>,
    /// Replaces [`LATENT_NORM_EPS`](crate::LATENT_NORM_EPS) in the norms of MLA's two latents.
    pub latent_norm_eps: Option<f64>,
    /// Gated convolutions that stand in for attention.
    pub short_conv: Option<ShortConv>,
    /// With [`DeltaNet::kimi`]: the logarithm of a decay is this times a sigmoid, and not a negated softplus.
    pub decay_lower_bound: Option<f64>,
    /// With [`Self::streams`]: the final norm takes their mean.
    pub mean_of_streams: bool,
    /// With [`Self::no_input_norms`]: residual streams whose gates have the only norms of the hidden state.
    pub gated_streams: Option<crate::GatedStreams>,
    /// With [`Self::gated_streams`]: what some layers first add to them.
    pub ngram_embeddings: Option<crate::NgramEmbeddings>,
}

/// LFM2's recurrent layers (arXiv 2511.23404): `C * conv(B * x)`, where `B`, `C` and `x` are projections of the hidden state of its
/// width. The state is the convolution's last inputs.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShortConv {
    /// Which layers; ascending.
    pub layers: Vec<usize>,
    /// Taps of the convolution.
    pub taps: usize,
    /// The convolution and both projections have biases.
    pub bias: bool,
}

/// The table of [per-layer embeddings](crate::spec::LayerEmbeddings).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct LayerTable {
    /// Its rows; at least the model's.
    pub vocab_size: usize,
    /// Elements of one layer's input.
    pub width: usize,
}

/// What the RMS norms of queries and keys span.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum QkNorm {
    /// One head.
    #[default]
    PerHead,
    /// All heads of a token together.
    AcrossHeads,
    /// One head, without weights, and only in layers with RoPE.
    Unweighted,
}

/// Queries are multiplied by `1 + beta * ln(1 + floor((position + offset) / period))`.
#[derive(Debug, Clone, Copy, PartialEq)]
#[non_exhaustive]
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

/// LongRoPE (arXiv 2402.13753): once a sequence is longer than `short_tokens`, *all* its positions use `rope`.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct LongRope {
    /// Tokens of the longest sequence that uses the model's ordinary RoPE.
    pub short_tokens: usize,
    /// For longer sequences.
    pub rope: Rope,
}

/// How a gated MLP combines its gate and up projections.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
#[non_exhaustive]
pub enum Activation {
    /// `silu(gate) * up`.
    #[default]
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
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum GateUp {
    /// `gate_proj` and `up_proj`.
    #[default]
    Separate,
    /// `gate_up_proj`: the gate's rows, then the others.
    Concatenated,
    /// `gate_up_proj`: even rows are the gate's.
    Interleaved,
    /// `up_proj` alone, for [`Activation::Relu2`].
    UpOnly,
}

/// Recurrent layers: a short causal convolution, then a matrix of state for each value head. They are Gated DeltaNet
/// (arXiv 2412.06464), or [`Mamba`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeltaNet {
    /// Which layers; ascending.
    pub layers: Vec<usize>,
    /// Query and key heads; divides `value_heads`.
    pub key_heads: usize,
    /// Value heads.
    pub value_heads: usize,
    /// Elements of a query or key head.
    pub key_dim: usize,
    /// Elements of a value head.
    pub value_dim: usize,
    /// Taps of the convolution.
    pub conv_taps: usize,
    /// Value head `h` reads key head `h % key_heads`, as in GGUF files. Otherwise neighbouring value heads share a key head.
    pub tiled: bool,
    /// Set where the layers are Mamba-2.
    pub mamba: Option<Mamba>,
    /// The output is multiplied by the sigmoid of its gate, and not by the SiLU.
    pub sigmoid_gate: bool,
    /// The layers are Kimi Delta Attention (arXiv 2510.26692): each row of a head's state has a decay of its own.
    pub kimi: bool,
}

/// Mamba-2 (arXiv 2405.21060) is Gated DeltaNet that writes a value without subtracting what the state recalls of its key. Its C, B and
/// x are the query, the key and the value, its groups the key heads, and its state size their length.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Mamba {
    /// Both projections have biases.
    pub bias: bool,
    /// The convolution has one.
    pub conv_bias: bool,
}

impl Extras {
    /// The experts of a layer; `None` where it has a dense MLP, or none.
    pub fn experts_of<'a>(&self, config: &'a ModelConfig, layer: usize) -> Option<&'a Experts> {
        config.experts.as_ref().filter(|_| self.mlp_part(config, layer) == MlpPart::Experts)
    }

    /// The shape of a recurrent layer; `None` for other layers.
    pub fn delta_net_of(&self, layer: usize) -> Option<&DeltaNet> {
        self.delta_net.as_ref().filter(|net| net.layers.contains(&layer))
    }

    /// Elements of a head that RoPE rotates.
    pub fn rotated(&self, config: &ModelConfig) -> usize {
        self.rotary_dim.unwrap_or(config.attention.turned_dim())
    }

    /// The same in sliding-window layers.
    pub(crate) fn window_rotated(&self, config: &ModelConfig) -> usize {
        self.window_heads.as_ref().map_or(self.rotated(config), |heads| heads.head_dim)
    }

    /// The layer whose keys and values this one reads, if it has none.
    pub(crate) fn kv_source_of(&self, config: &ModelConfig, layer: usize) -> Option<usize> {
        let (windows, first) = (&config.attention.windows, config.layers.saturating_sub(self.shared_kv_layers));
        (layer >= first).then(|| windows[..first].iter().rposition(|window| *window == windows[layer])).flatten()
    }

    /// Refuses zero, absurd and contradicting numbers by the name of their field. `config` is valid.
    pub(crate) fn validate(&self, file: &Path, config: &ModelConfig) -> Result<(), CheckpointError> {
        let positive = |field: &str, value: Option<f64>| match value.filter(|&x| !(x > 0.0 && (x as f32).is_normal())) {
            Some(x) => Err(CheckpointError::malformed(file, field, format!("{x} is not a number above 0"))),
            None => Ok(()),
        };
        positive("final_logit_softcapping", self.logit_softcap)?;
        positive("rope_scaling.attention_factor", self.rope_scale)?;
        positive("attn_logit_softcapping", self.attention_softcap)?;
        positive("embedding_multiplier", self.embedding_scale)?;
        positive("residual_multiplier", self.residual_scale)?;
        positive("logits_scaling", self.logit_scale)?;
        if let Activation::Clamped { alpha, .. } = self.activation {
            positive("swiglu_alpha", Some(alpha))?;
        }
        if let Activation::Clamped { limit, .. } | Activation::ClampedSilu { limit } = self.activation {
            positive("swiglu_limit", Some(limit))?;
        }
        if let Some(heads) = &self.window_heads {
            let kind = crate::AttentionKind::Grouped(heads.clone());
            crate::Attention { kind, ..config.attention.clone() }.validate(file, config.layers, true)?;
        }
        self.window_rope.iter().try_for_each(|rope| rope.validate(file, self.window_rotated(config)))?;
        self.long_rope.iter().try_for_each(|long| long.rope.validate(file, self.rotated(config)))?;
        self.indexing.iter().try_for_each(|indexing| indexing.validate(file, self.rotated(config)))?;
        self.compression.iter().try_for_each(|compression| compression.validate(file, config))?;
        self.streams.iter().try_for_each(|streams| streams.validate(file))?;
        self.layer_table.map_or(Ok(()), |table| table.validate(file, config))?;
        self.expert_latent.map_or(Ok(()), |width| count(file, "moe_latent_size", width, crate::HIDDEN_MAX))?;
        self.delta_net.as_ref().map_or(Ok(()), |net| net.validate(file))?;
        self.short_conv.as_ref().map_or(Ok(()), |conv| count(file, "conv_L_cache", conv.taps, CONV_TAPS_MAX))?;
        crate::identity::check_state_fits(file, config, self)
    }
}

impl LayerTable {
    fn validate(self, file: &Path, config: &ModelConfig) -> Result<(), CheckpointError> {
        count(file, "hidden_size_per_layer_input", self.width, crate::HIDDEN_MAX)?;
        count(file, "vocab_size_per_layer_input", self.vocab_size, crate::VOCAB_MAX)?;
        if self.vocab_size < config.vocab_size {
            let reason = format!("{} is below vocab_size {}", self.vocab_size, config.vocab_size);
            return Err(CheckpointError::malformed(file, "vocab_size_per_layer_input", reason));
        }
        Ok(())
    }
}

impl DeltaNet {
    /// Gated DeltaNet without any of its variants. A reader adds the layers and the sizes.
    pub(crate) const GATED: Self = Self {
        layers: Vec::new(),
        key_heads: 0,
        value_heads: 0,
        key_dim: 0,
        value_dim: 0,
        conv_taps: 0,
        tiled: false,
        mamba: None,
        sigmoid_gate: false,
        kimi: false,
    };

    /// The decays of one value head for one token.
    pub fn head_decays(&self) -> usize {
        if self.kimi { self.key_dim } else { 1 }
    }

    /// Channels of the convolution: queries, keys and values of all heads, in this order, which Mamba-2 reverses.
    pub fn channels(&self) -> usize {
        2 * self.key_heads * self.key_dim + self.value_heads * self.value_dim
    }

    /// Lengths of the three parts of a layer's state, which is f32 whatever the KV dtype: the matrices
    /// `[value_heads, key_dim, value_dim]`, the convolution's last inputs `[conv_taps - 1, channels]`, and the count of tokens seen.
    pub fn state_lens(&self) -> [usize; 3] {
        [self.value_heads * self.key_dim * self.value_dim, (self.conv_taps - 1) * self.channels(), 1]
    }

    /// Bytes of one layer's state.
    pub fn state_bytes(&self) -> usize {
        self.state_lens().iter().sum::<usize>() * size_of::<f32>()
    }

    fn validate(&self, file: &Path) -> Result<(), CheckpointError> {
        let [key_heads, value_heads, key_dim, value_dim, conv_taps] = match self.mamba {
            Some(_) => ["n_groups", "mamba_num_heads", "ssm_state_size", "mamba_head_dim", "conv_kernel"],
            None => [
                "linear_num_key_heads",
                "linear_num_value_heads",
                "linear_key_head_dim",
                "linear_value_head_dim",
                "linear_conv_kernel_dim",
            ],
        };
        count(file, key_heads, self.key_heads, HEADS_MAX)?;
        count(file, value_heads, self.value_heads, HEADS_MAX)?;
        count(file, key_dim, self.key_dim, HEAD_DIM_MAX)?;
        count(file, value_dim, self.value_dim, HEAD_DIM_MAX)?;
        count(file, conv_taps, self.conv_taps, CONV_TAPS_MAX)?;
        if !self.value_heads.is_multiple_of(self.key_heads) {
            let reason = format!("{} does not divide {value_heads} {}", self.key_heads, self.value_heads);
            return Err(CheckpointError::malformed(file, key_heads, reason));
        }
        Ok(())
    }
}
