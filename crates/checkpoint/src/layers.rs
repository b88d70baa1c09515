//! What each layer of a model is made of. Sizes that all layers share are in `parts`.

use crate::{Compress, DeltaNet, Mamba2, ShortConv};

/// One decoder layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LayerConfig {
    /// What mixes its tokens.
    pub mixer: LayerMixer,
    /// What transforms each of its tokens.
    pub mlp: LayerMlp,
    /// How many positions a token sees, its own included; `None`: all.
    pub window: Option<usize>,
    /// False where the model turns RoPE off. A recurrent layer has none either way, and neither has a model with learned positions.
    pub rotary: bool,
    /// The layer has no keys and values, and reads those of this earlier layer, which has the same window.
    pub kv_from: Option<usize>,
    /// The layer has no `v_proj`: `k_proj` projects its values too.
    pub keys_as_values: bool,
    /// With [`Attention::indexing`](crate::Attention::indexing): the layer has no indexer, and takes the choice of the layer before.
    pub shares_indexer: bool,
    /// With [`Attention::compression`](crate::Attention::compression): how the layer compresses; `None` where it has only the window.
    pub compress: Option<Compress>,
    /// Its dense MLP has twice the model's width.
    pub double_mlp: bool,
    /// The layer begins with the n-gram embeddings of this one of [`NgramEmbeddings::head_rows`](crate::NgramEmbeddings::head_rows).
    pub ngram_table: Option<usize>,
}

/// The part of a layer that mixes tokens. All recurrent layers of a model are alike.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LayerMixer {
    /// [`ModelConfig::attention`](crate::ModelConfig::attention).
    Attention,
    /// Gated DeltaNet or Kimi Delta Attention.
    DeltaNet(DeltaNet),
    /// Mamba-2.
    Mamba2(Mamba2),
    /// A gated convolution.
    ShortConv(ShortConv),
    /// The layer is only an MLP.
    Absent,
}

/// The part of a layer that transforms each token by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LayerMlp {
    /// [`ModelConfig::mlp`](crate::ModelConfig::mlp).
    Dense,
    /// [`ModelConfig::experts`](crate::ModelConfig::experts), chosen by the router.
    Experts,
    /// The same experts, chosen by a table of token ids.
    HashedExperts,
    /// The layer is only a mixer.
    Absent,
}

impl LayerConfig {
    /// A layer of Llama: full attention with RoPE, then a dense MLP.
    pub const PLAIN: Self = Self {
        mixer: LayerMixer::Attention,
        mlp: LayerMlp::Dense,
        window: None,
        rotary: true,
        kv_from: None,
        keys_as_values: false,
        shares_indexer: false,
        compress: None,
        double_mlp: false,
        ngram_table: None,
    };

    /// Whether its MLP is a mixture of experts.
    pub fn has_experts(&self) -> bool {
        matches!(self.mlp, LayerMlp::Experts | LayerMlp::HashedExperts)
    }

    /// Whether it has both a mixer and an MLP.
    pub(crate) fn has_both_halves(&self) -> bool {
        self.mixer != LayerMixer::Absent && self.mlp != LayerMlp::Absent
    }
}

impl LayerMixer {
    /// Whether it keeps a state in place of KV.
    pub(crate) fn is_recurrent(self) -> bool {
        match self {
            Self::DeltaNet(_) | Self::Mamba2(_) | Self::ShortConv(_) => true,
            Self::Attention | Self::Absent => false,
        }
    }
}
