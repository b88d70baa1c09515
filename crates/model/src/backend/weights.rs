//! A loaded model: the structure of its [`ModelSpec`](millrace_checkpoint::ModelSpec), with a backend's types in place of weight names.
//! Fields have the meaning of the spec's.

use millrace_checkpoint::{Activation, Experts as MoeShape, GateUp, Latent as MlaShape, QueryScale, StateShape};

use super::Backend;
use crate::gated_streams::{GatedStreams, StreamGate};
use crate::hyper_connections::{HyperConnections, StreamMix};
use crate::ngrams::NgramInput;
use crate::sparse::{SparseAttention, SparseHeads, SparseModel};

/// Added to the sum of a token's expert weights before they are divided by it.
pub(crate) const ROUTER_SUM_EPS: f32 = 1e-20;

/// Weights that know their size in memory.
pub(crate) trait Bytes {
    fn bytes(&self) -> usize;
}

pub(crate) struct Model<B: Backend> {
    pub(crate) layers: Vec<Layer<B>>,
    /// `None` on all ranks but the leader.
    pub(crate) ends: Option<Ends<B>>,
    pub(crate) hyper_connections: Option<HyperConnections>,
    pub(crate) gated_streams: Option<GatedStreams<B>>,
    /// Set where the model's attention is sparse.
    pub(crate) sparse: Option<SparseModel>,
}

/// What comes before the first layer and after the last.
pub(crate) struct Ends<B: Backend> {
    /// `[vocab, hidden]`.
    pub(crate) embedding: B::Linear,
    pub(crate) embedding_scale: Option<f64>,
    /// `[positions, hidden]`, where positions are learned.
    pub(crate) positions: Option<B::Floats>,
    pub(crate) layer_embeddings: Option<LayerEmbeddings<B>>,
    pub(crate) norm: Norm<B>,
    /// `None` where it is the embedding.
    pub(crate) head: Option<B::Linear>,
    pub(crate) logit_softcap: Option<f64>,
}

pub(crate) struct Layer<B: Backend> {
    pub(crate) index: usize,
    pub(crate) input_norm: Norm<B>,
    pub(crate) mixer: Mixer<B>,
    /// Which of the spec's RoPEs it uses.
    pub(crate) rope: Option<usize>,
    pub(crate) output: Option<B::Linear>,
    pub(crate) output_norm: Option<Norm<B>>,
    pub(crate) mlp_norm: Norm<B>,
    pub(crate) mlp: FeedForward<B>,
    pub(crate) mlp_output_norm: Option<Norm<B>>,
    pub(crate) stream_mixes: Option<[StreamMix; 2]>,
    pub(crate) stream_gates: Option<Box<[StreamGate<B>; 2]>>,
    pub(crate) ngrams: Option<Box<NgramInput<B>>>,
    pub(crate) input: Option<Box<LayerInput<B>>>,
    /// `[1]`.
    pub(crate) scale: Option<B::Floats>,
}

/// Makes a token's inputs of all layers.
pub(crate) struct LayerEmbeddings<B: Backend> {
    pub(crate) table: B::Linear,
    pub(crate) table_scale: f64,
    pub(crate) projection: B::Linear,
    pub(crate) norm: Norm<B>,
}

/// Adds one layer's input to the hidden states.
pub(crate) struct LayerInput<B: Backend> {
    pub(crate) offset: usize,
    pub(crate) input_norm: Norm<B>,
    pub(crate) gate: B::Linear,
    pub(crate) activation: Activation,
    pub(crate) output: B::Linear,
    pub(crate) output_norm: Norm<B>,
}

/// An RMS norm, or a LayerNorm where it has a bias.
pub(crate) struct Norm<B: Backend> {
    pub(crate) weight: B::Floats,
    pub(crate) bias: Option<B::Floats>,
    pub(crate) eps: f64,
}

pub(crate) enum Mixer<B: Backend> {
    Attention(Box<Heads<B>>),
    Mla(Box<Latent<B>>),
    DeltaNet(Box<DeltaNet<B>>),
    Mamba2(Box<Mamba2<B>>),
    ShortConv(Box<ShortConv<B>>),
    Sparse(Box<SparseAttention<B>>),
    SparseHeads(Box<SparseHeads<B>>),
    Absent,
}

/// MHA, GQA or MQA.
pub(crate) struct Heads<B: Backend> {
    /// `[(heads + 2 kv_heads) head_dim, hidden]`.
    pub(crate) qkv: B::Linear,
    pub(crate) norms: Option<B::QkNorms>,
    /// Of all queries of a token and of all its keys.
    pub(crate) wide_norms: Option<[Norm<B>; 2]>,
    /// `qkv` lacks the rows of values.
    pub(crate) keys_as_values: bool,
    pub(crate) value_norm: Option<Norm<B>>,
    pub(crate) query_scale: Option<QueryScale>,
    /// `[heads]`.
    pub(crate) sinks: Option<B::Floats>,
    /// Each query in `qkv` is followed by its head's output gate.
    pub(crate) gated: bool,
    pub(crate) heads: usize,
    pub(crate) kv_heads: usize,
    pub(crate) head_dim: usize,
}

/// Multi-head latent attention (DeepSeek-V2, arXiv 2405.04434, section 2.1).
///
/// Only the latent and one rotary key are cached. The key's up projection is applied to the query instead (`q (W c) = (q W) c`), and the
/// value's to the attended latent. Attention thus reads the cache as one KV head of `rank + turned_dim` elements, and never expands it.
pub(crate) struct Latent<B: Backend> {
    pub(crate) shape: MlaShape,
    pub(crate) heads: usize,
    /// Queries or their latent, then the KV latent, then the rotary key: `[.. + rank + turned_dim, hidden]`.
    pub(crate) down: B::Linear,
    /// From the queries' own latent to queries.
    pub(crate) query: Option<(Norm<B>, B::Linear)>,
    pub(crate) norm: Norm<B>,
    pub(crate) up: B::Absorbed,
    /// By which adapters name `up`.
    pub(crate) up_key: u64,
    pub(crate) query_scale: Option<QueryScale>,
}

/// A Gated DeltaNet layer (arXiv 2412.06464), without its output projection.
pub(crate) struct DeltaNet<B: Backend> {
    /// In the order of [`ordered_input`](millrace_checkpoint::spec::GatedDeltaNet::ordered_input).
    pub(crate) input: B::Linear,
    /// In Kimi Delta Attention, they take the two latents at the end of that projection to the output's gates and to the decays.
    pub(crate) low_rank: Option<[B::Linear; 2]>,
    pub(crate) decay_lower_bound: Option<f64>,
    /// The output is multiplied by the sigmoid of its gate, and not by the SiLU.
    pub(crate) sigmoid_gate: bool,
    pub(crate) recurrence: Recurrence<B>,
}

/// A Mamba-2 layer (arXiv 2405.21060), without its output projection.
pub(crate) struct Mamba2<B: Backend> {
    /// To the gate, the convolution's channels, then the time step of each head.
    pub(crate) input: B::Linear,
    /// Its groups are the key heads of the shape, and its state size their length.
    pub(crate) recurrence: Recurrence<B>,
    /// `[heads]`: each head's input times this is added to its output.
    pub(crate) skip: B::Floats,
}

/// What both have after their input projection: a short causal convolution, a matrix of state for each head that decays, and a norm.
pub(crate) struct Recurrence<B: Backend> {
    pub(crate) shape: StateShape,
    pub(crate) conv: Conv<B>,
    /// From [`Loader::decay_rates`](super::Loader::decay_rates).
    pub(crate) rates: B::Floats,
    pub(crate) dt_bias: B::Floats,
    pub(crate) norm: Norm<B>,
}

/// LFM2's gated convolution, `C * conv(B * x)`, without its output projection.
pub(crate) struct ShortConv<B: Backend> {
    /// To `B`, `C` and `x`.
    pub(crate) input: B::Linear,
    pub(crate) conv: Conv<B>,
}

/// A causal convolution of each channel by itself.
pub(crate) struct Conv<B: Backend> {
    pub(crate) channels: usize,
    pub(crate) taps: usize,
    /// From [`Loader::conv`](super::Loader::conv).
    pub(crate) weights: B::Floats,
    pub(crate) bias: Option<B::Floats>,
}

pub(crate) enum FeedForward<B: Backend> {
    Dense(Mlp<B>),
    Moe(Box<Moe<B>>),
    Absent,
}

pub(crate) enum Mlp<B: Backend> {
    Gated(GatedMlp<B>),
    Gelu { up: B::Linear, down: B::Linear },
}

/// `down(activation(gate(x), up(x)))`.
pub(crate) struct GatedMlp<B: Backend> {
    /// `[2 width, hidden]`, or half of that without a gate.
    pub(crate) gate_up: B::Linear,
    pub(crate) stored: GateUp,
    pub(crate) activation: Activation,
    /// `[hidden, width]`.
    pub(crate) down: B::Linear,
}

pub(crate) struct Moe<B: Backend> {
    pub(crate) shape: MoeShape,
    /// `[experts, hidden]`.
    pub(crate) router: B::Router,
    /// By which adapters name the router.
    pub(crate) router_key: u64,
    pub(crate) router_bias: Option<B::Floats>,
    /// Added to the scores, for the choice only.
    pub(crate) score_bias: Option<B::Floats>,
    /// `[vocab, chosen]`.
    pub(crate) token_experts: Option<B::Floats>,
    pub(crate) experts: B::Experts,
    /// The router's index of the first of `experts`.
    pub(crate) first_expert: usize,
    /// Set if other data-parallel ranks have the other experts.
    pub(crate) exchange: Option<super::exchange::Exchange>,
    pub(crate) latent: Option<[B::Linear; 2]>,
    pub(crate) shared: Option<GatedMlp<B>>,
    /// `[1, hidden]`: its sigmoid weighs the shared expert. With its key.
    pub(crate) shared_gate: Option<(B::Router, u64)>,
    pub(crate) expert_scales: Option<B::Floats>,
    pub(crate) branch_norms: Option<BranchNorms<B>>,
}

pub(crate) struct BranchNorms<B: Backend> {
    pub(crate) router: Norm<B>,
    pub(crate) routed_input: Norm<B>,
    pub(crate) routed_output: Norm<B>,
    pub(crate) shared_output: Norm<B>,
}

impl<B: Backend> Ends<B> {
    /// The LM head, `[vocab, hidden]`.
    pub(crate) fn head(&self) -> &B::Linear {
        self.head.as_ref().unwrap_or(&self.embedding)
    }
}

impl<B: Backend> Model<B> {
    /// Its mixtures of experts, in the order of the layers.
    pub(crate) fn mixtures(&self) -> impl Iterator<Item = &Moe<B>> {
        self.layers.iter().filter_map(|layer| if let FeedForward::Moe(moe) = &layer.mlp { Some(&**moe) } else { None })
    }

    /// Bytes of weights that a decode step of one row reads.
    pub(crate) fn decode_bytes(&self) -> usize {
        let layer =
            |layer: &Layer<B>| layer.mixer.bytes() + layer.output.as_ref().map_or(0, Bytes::bytes) + layer.mlp.decode_bytes();
        let inputs = self.layers.iter().flat_map(|layer| &layer.input).map(|input| input.gate.bytes() + input.output.bytes());
        let ends = |ends: &Ends<B>| ends.head().bytes() + ends.layer_embeddings.as_ref().map_or(0, |own| own.projection.bytes());
        let gates = self.layers.iter().flat_map(|layer| layer.stream_gates.as_deref()).flatten().map(Bytes::bytes);
        let ngrams = self.layers.iter().flat_map(|layer| layer.ngrams.as_deref()).map(Bytes::bytes);
        self.layers.iter().map(layer).chain(inputs).chain(gates).chain(ngrams).chain(self.ends.iter().map(ends)).sum()
    }
}

impl<B: Backend> Layer<B> {
    /// What its states hold beside that of its mixer, in the order in which a pass advances them.
    pub(crate) fn histories(&self) -> impl Iterator<Item = &super::History> {
        self.ngrams.iter().flat_map(|ngrams| ngrams.histories())
    }

    /// Whether its pages hold a state instead of keys and values.
    pub(crate) fn is_recurrent(&self) -> bool {
        matches!(self.mixer, Mixer::DeltaNet(_) | Mixer::Mamba2(_) | Mixer::ShortConv(_))
    }
}

impl<B: Backend> DeltaNet<B> {
    /// Whether the layer is Kimi Delta Attention.
    pub(crate) fn is_kimi(&self) -> bool {
        self.low_rank.is_some()
    }

    /// The decays of one value head for one token.
    pub(crate) fn head_decays(&self) -> usize {
        if self.is_kimi() { self.recurrence.shape.key_dim } else { 1 }
    }

    /// Numbers of a token that the delta rule takes: the convolution's channels, the output's gates, `beta`, then the decays.
    pub(crate) fn input_lens(&self) -> [usize; 4] {
        let shape = &self.recurrence.shape;
        [shape.channels(), shape.value_heads * shape.value_dim, shape.value_heads, shape.value_heads * self.head_decays()]
    }
}

impl<B: Backend> FeedForward<B> {
    /// Of a mixture, only as many experts count as a token has.
    fn decode_bytes(&self) -> usize {
        match self {
            Self::Dense(Mlp::Gated(mlp)) => mlp.bytes(),
            Self::Dense(Mlp::Gelu { up, down }) => up.bytes() + down.bytes(),
            Self::Moe(moe) => {
                let experts = moe.experts.bytes() / moe.shape.count * moe.shape.chosen;
                let latent: usize = moe.latent.iter().flatten().map(Bytes::bytes).sum();
                experts + latent + moe.router.bytes() + moe.shared.as_ref().map_or(0, GatedMlp::bytes)
            }
            Self::Absent => 0,
        }
    }
}

impl<B: Backend> Bytes for Mixer<B> {
    fn bytes(&self) -> usize {
        match self {
            Self::Attention(heads) => heads.qkv.bytes(),
            Self::Mla(mla) => mla.down.bytes() + mla.query.as_ref().map_or(0, |(_, up)| up.bytes()) + mla.up.bytes(),
            Self::DeltaNet(net) => net.low_rank.iter().flatten().chain([&net.input]).map(Bytes::bytes).sum(),
            Self::Mamba2(mamba) => mamba.input.bytes(),
            Self::ShortConv(conv) => conv.input.bytes(),
            Self::Sparse(attention) => attention.bytes(),
            Self::SparseHeads(heads) => heads.projections().into_iter().map(Bytes::bytes).sum(),
            Self::Absent => 0,
        }
    }
}

impl<B: Backend> Bytes for GatedMlp<B> {
    fn bytes(&self) -> usize {
        self.gate_up.bytes() + self.down.bytes()
    }
}
