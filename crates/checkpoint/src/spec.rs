//! What a forward pass needs to know of a model: each layer's parts, and each weight's name, shape and shard axis.
//!
//! A [`ModelSpec`] follows from a [`ModelConfig`] alone, so it exists without a checkpoint too. The check of a
//! checkpoint's tensors, memory estimates and loading all read it. It is not part of any digest.

mod build;
mod caches;
mod draft_head;
mod excerpt;
mod gated_streams;
mod gpu_needs;
mod kv_offload;
mod kv_shard;
mod layer_inputs;
mod list;
mod ngrams;
mod page_map;
mod page_size;
mod parallel;
mod pooled;
mod sparse;
mod split;
mod vision;
mod weight;

pub(crate) use build::draft_head::Eagle3;
pub use caches::{Cache, Entries, State};
pub use draft_head::{Combine, HeadInput, HeadLayout, HeadSpec};
pub use gated_streams::{StreamGate, StreamGates};
pub use gpu_needs::{GpuNeeds, GpuStep};
pub use kv_shard::{KvShard, PageRun, RunEntries};
pub use layer_inputs::{LayerEmbeddings, LayerInput};
pub use ngrams::{NgramHash, NgramInput};
pub use page_map::{BlockBytes, CachePages, PageMap};
pub(crate) use page_size::BLOCK_TOKENS_MAX;
pub use parallel::{Parallel, ParallelError, Placement, Rank};
pub use pooled::{GatedPool, MeanIndexer, SparseHeads};
pub use sparse::INDEX_SCORE_TOKENS;
pub use sparse::{CompressedKeys, Compressor, HyperConnections, IndexKeys, Indexer, SparseAttention, SparseKeys, StreamMix};
pub use vision::{Projection, Projector, TowerLayer, TowerSpec};
pub(crate) use weight::Values;
pub use weight::{Axis, Cut, Linear, Norm, Part, Shard, Unit, Weight};

use crate::{Activation, Checkpoint, Experts, GateUp, Latent, ModelConfig, QueryScale, StateShape};

/// A decoder-only transformer, from the embedding to the LM head, or [one rank's part](ModelSpec::for_rank) of it.
#[derive(Debug, Clone, PartialEq)]
pub struct ModelSpec {
    /// Token ids are below this.
    pub vocab_size: usize,
    /// Width of the hidden state.
    pub hidden_size: usize,
    /// Context length, in tokens.
    pub max_positions: usize,
    /// `[vocab, hidden]`.
    pub embedding: Linear,
    /// Embeddings are multiplied by this.
    pub embedding_scale: Option<f64>,
    /// `[max_positions, hidden]`, added to the embeddings where positions are learned.
    pub positions: Option<Weight>,
    /// What [`Layer::input`] reads.
    pub layer_embeddings: Option<LayerEmbeddings>,
    /// Set where the model has several residual streams that it mixes.
    pub hyper_connections: Option<HyperConnections>,
    /// Set where it has several that it only gates.
    pub stream_gates: Option<StreamGates>,
    /// [`SparseAttention::top_k`], if layers share what an indexer chooses. That then goes from stage to stage too.
    pub shared_top_k: Option<usize>,
    /// The RoPEs that [`Layer::rope`] refers to; empty where no layer has one.
    pub ropes: Vec<Rotary>,
    /// What all attention layers have in common.
    pub attention: AttentionShape,
    /// In the order of computation.
    pub layers: Vec<Layer>,
    /// Before the LM head.
    pub norm: Norm,
    /// `[vocab, hidden]`; `None` where it is the embedding.
    pub head: Option<Linear>,
    /// Logits become `cap * tanh(logit / cap)`.
    pub logit_softcap: Option<f64>,
    /// Which part of the model this is.
    pub placement: Placement,
}

/// A RoPE with its frequencies worked out.
#[derive(Debug, Clone, PartialEq)]
pub struct Rotary {
    /// Radians per position, `[rotated elements of a head / 2]`.
    pub inverse_frequencies: Vec<f32>,
    /// LongRoPE: the frequencies of long sequences.
    pub long: Option<LongRotary>,
    /// Cosines and sines are multiplied by this.
    pub scale: f32,
}

/// The frequencies of all positions of a sequence that is longer than `short_tokens`.
#[derive(Debug, Clone, PartialEq)]
pub struct LongRotary {
    /// Tokens of the longest sequence that uses the ordinary frequencies.
    pub short_tokens: usize,
    /// As [`Rotary::inverse_frequencies`].
    pub inverse_frequencies: Vec<f32>,
}

/// What the attention kernels need beside the KV layout.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct AttentionShape {
    /// Query heads.
    pub heads: usize,
    /// Elements of a query head as it is projected.
    pub query_dim: usize,
    /// With MLA, the width of the cached latent.
    pub latent_rank: Option<usize>,
    /// Scores are multiplied by this before the softmax.
    pub scale: f64,
    /// Then they become `cap * tanh(score / cap)`.
    pub softcap: Option<f64>,
    /// Windows do not slide: a token sees the tokens of its own chunk of that length.
    pub chunked: bool,
    /// Later tokens see no position before this: 1 in a draft head, otherwise 0.
    pub first_position: usize,
}

impl AttentionShape {
    /// The positions that the token at `position` sees in a layer with this [`Layer::window`], its own included.
    pub fn context(&self, position: usize, window: Option<usize>) -> std::ops::Range<usize> {
        let first = |window: usize| if self.chunked { position / window * window } else { (position + 1).saturating_sub(window) };
        window.map_or(0, first).max(self.first_position.min(position))..position + 1
    }
}

/// `hidden += output_norm(output(mixer(input_norm(hidden))))`, then `hidden += mlp_output_norm(mlp(mlp_norm(hidden)))`.
///
/// A layer may lack either half. Its one norm is then both `input_norm` and `mlp_norm`.
#[derive(Debug, Clone, PartialEq)]
pub struct Layer {
    /// Before the mixer.
    pub input_norm: Norm,
    /// What mixes tokens.
    pub mixer: Mixer,
    /// Index into [`ModelSpec::ropes`]; `None` in a layer without RoPE.
    pub rope: Option<usize>,
    /// How many positions a token sees, its own included; `None`: all.
    pub window: Option<usize>,
    /// What it keeps from step to step. Attention kernels read the first.
    pub caches: Vec<Cache>,
    /// In place of caches of its own, it attends over the first of this earlier layer of the whole model, which has the same window.
    pub kv_from: Option<usize>,
    /// From the mixer's heads to the hidden state; `None` without a mixer.
    pub output: Option<Linear>,
    /// Sandwich norm of `output`.
    pub output_norm: Option<Norm>,
    /// Before the MLP.
    pub mlp_norm: Norm,
    /// What transforms each token by itself.
    pub mlp: Mlp,
    /// Sandwich norm of the MLP.
    pub mlp_output_norm: Option<Norm>,
    /// After the MLP, with per-layer embeddings.
    pub input: Option<Box<LayerInput>>,
    /// `[1]`: multiplies the hidden state at the layer's end.
    pub scale: Option<Weight>,
    /// With hyper-connections: around the mixer, and around the MLP.
    pub stream_mixes: Option<[StreamMix; 2]>,
    /// With gated streams: around the mixer, and around the MLP.
    pub stream_gates: Option<Box<[StreamGate; 2]>>,
    /// Added to those streams before all else. Its state is the last of `caches`.
    pub ngrams: Option<Box<NgramInput>>,
}

/// The part of a layer that mixes tokens.
#[derive(Debug, Clone, PartialEq)]
pub enum Mixer {
    /// MHA, GQA or MQA.
    Attention(Box<Attention>),
    /// Multi-head latent attention.
    Mla(Box<Mla>),
    /// Gated DeltaNet or Kimi Delta Attention.
    DeltaNet(Box<GatedDeltaNet>),
    /// Mamba-2.
    Mamba2(Box<Mamba2>),
    /// Attention that reads only some of its cache.
    Sparse(Box<SparseAttention>),
    /// The layer is only an MLP.
    Absent,
    /// A gated convolution.
    ShortConv(Box<GatedConv>),
    /// MHA, GQA or MQA that reads only some groups of tokens.
    SparseHeads(Box<SparseHeads>),
}

/// Attention in which each KV head has keys and values of its own.
#[derive(Debug, Clone, PartialEq)]
pub struct Attention {
    /// Query heads.
    pub heads: usize,
    /// Key and value heads; 0 in a layer with [`Layer::kv_from`].
    pub kv_heads: usize,
    /// Elements of a head.
    pub head_dim: usize,
    /// All queries, then all keys, then all values.
    pub qkv: Linear,
    /// In `qkv` each head's query is followed by a gate, whose sigmoid multiplies the head's output.
    pub gated: bool,
    /// RMS norms of each query head and of each key head, before RoPE.
    pub qk_norms: Option<[Norm; 2]>,
    /// In their place: RMS norms of all queries of a token and of all its keys, over the heads of all ranks.
    pub wide_qk_norms: Option<[Norm; 2]>,
    /// `qkv` has no rows for values: they are the keys before their norm and RoPE.
    pub keys_as_values: bool,
    /// RMS norm of each value head.
    pub value_norm: Option<Norm>,
    /// Queries grow with their position. Not together with `qk_norms`.
    pub query_scale: Option<QueryScale>,
    /// `[heads]`: a score that joins each head's softmax and has no value.
    pub sinks: Option<Weight>,
}

/// Multi-head latent attention (DeepSeek-V2, arXiv 2405.04434, section 2.1).
#[derive(Debug, Clone, PartialEq)]
pub struct Mla {
    /// Query heads.
    pub heads: usize,
    /// Ranks and head sizes.
    pub shape: Latent,
    /// The queries or their latent, then the KV latent, then the rotary key.
    pub down: Linear,
    /// From the queries' own latent to queries.
    pub query_up: Option<(Norm, Linear)>,
    /// Of the KV latent.
    pub kv_norm: Norm,
    /// From the KV latent to each head's key and value: `[heads * (plain_dim + value_dim), rank]`.
    pub kv_up: Weight,
    /// Queries grow with their position.
    pub query_scale: Option<QueryScale>,
}

/// A layer of [`ShortConv`](crate::ShortConv).
#[derive(Debug, Clone, PartialEq)]
pub struct GatedConv {
    /// To `B`, `C` and `x`, each of all channels.
    pub input: Linear,
    /// `[channels, 1, taps]`.
    pub conv: Weight,
    /// `[channels]`.
    pub conv_bias: Option<Weight>,
}

impl GatedConv {
    /// Channels of the convolution.
    pub fn channels(&self) -> usize {
        self.conv.shape[0]
    }

    /// Its taps.
    pub fn taps(&self) -> usize {
        self.conv.shape[2]
    }
}

/// A Gated DeltaNet layer (arXiv 2412.06464), or its finer form [Kimi Delta Attention](crate::DeltaNet::kimi).
#[derive(Debug, Clone, PartialEq)]
pub struct GatedDeltaNet {
    /// As stored; see [`Self::ordered_input`].
    pub input: Linear,
    /// The rows of `input` lie key head by key head.
    pub input_by_head: bool,
    /// In Kimi Delta Attention `input` gives the channels, `beta`, and a latent for each of these two, which lead to the output's gate
    /// and to the decays.
    pub low_rank: Option<[Linear; 2]>,
    /// See [`ModelConfig::decay_lower_bound`].
    pub decay_lower_bound: Option<f64>,
    /// The output is multiplied by the sigmoid of its gate, and not by the SiLU.
    pub sigmoid_gate: bool,
    /// Its norm is of each head's output, before the gate.
    pub recurrence: Recurrence,
}

/// A Mamba-2 layer (arXiv 2405.21060). Unlike Gated DeltaNet, it writes a value without subtracting what the state recalls of its key.
#[derive(Debug, Clone, PartialEq)]
pub struct Mamba2 {
    /// To the gate, the convolution's channels, then the time step of each head.
    pub input: Linear,
    /// `[heads]`: each head's input times this is added to its output.
    pub skip: Weight,
    /// Its norm comes after the gate, spans the heads of a group, and has weights for all heads.
    pub recurrence: Recurrence,
}

/// What both have after their input projection: a short causal convolution, a matrix of state for each head that decays, and a norm.
#[derive(Debug, Clone, PartialEq)]
pub struct Recurrence {
    /// Heads and their sizes.
    pub shape: StateShape,
    /// `[channels, 1, conv_taps]`.
    pub conv: Weight,
    /// `[channels]`.
    pub conv_bias: Option<Weight>,
    /// `[value_heads]`: logarithms of the decay rates.
    pub a_log: Weight,
    /// `[value_heads]`, or in Kimi Delta Attention `[value_heads * key_dim]`.
    pub dt_bias: Weight,
    /// Of the output.
    pub norm: Norm,
}

impl GatedDeltaNet {
    /// Whether the layer is Kimi Delta Attention.
    pub fn is_kimi(&self) -> bool {
        self.low_rank.is_some()
    }

    /// The projection to the convolution's channels, the output's gate, then `beta` and the decay of each value head.
    pub fn ordered_input(&self) -> Linear {
        let ([qkvz, ba], true) = (&self.input.weights[..], self.input_by_head) else { return self.input.clone() };
        let StateShape { key_heads, value_heads, key_dim, value_dim, .. } = self.recurrence.shape;
        let by_part = |weight: &Weight, lens: &[usize]| -> Vec<Weight> {
            let (stride, start) = (lens.iter().sum::<usize>(), |part: usize| lens[..part].iter().sum::<usize>());
            let rows = |part, head| head * stride + start(part)..head * stride + start(part + 1);
            (0..lens.len()).map(|part| weight.select_rows((0..key_heads).map(|head| rows(part, head)))).collect()
        };
        let group = value_heads / key_heads;
        let weights = [by_part(qkvz, &[key_dim, key_dim, group * value_dim, group * value_dim]), by_part(ba, &[group; 2])];
        Linear { weights: weights.concat(), biases: Vec::new() }
    }
}

/// The part of a layer that transforms each token by itself.
#[derive(Debug, Clone, PartialEq)]
pub enum Mlp {
    /// SwiGLU and its relatives, and ReLU squared.
    Gated(GatedMlp),
    /// GPT-2's.
    Gelu(GeluMlp),
    /// A mixture of experts.
    Moe(Box<Moe>),
    /// The layer is only a mixer.
    Absent,
}

/// `down(activation(gate(x), up(x)))`.
#[derive(Debug, Clone, PartialEq)]
pub struct GatedMlp {
    /// `[2 * width, hidden]`, or half of that without a gate.
    pub gate_up: Linear,
    /// Which rows of `gate_up` are the gate's.
    pub stored: GateUp,
    /// How the two are combined.
    pub activation: Activation,
    /// `[hidden, width]`.
    pub down: Linear,
}

/// `down(gelu(up(x)))`, GELU by its tanh formula.
#[derive(Debug, Clone, PartialEq)]
pub struct GeluMlp {
    /// `[width, hidden]`.
    pub up: Linear,
    /// `[hidden, width]`.
    pub down: Linear,
}

/// A mixture of experts.
#[derive(Debug, Clone, PartialEq)]
pub struct Moe {
    /// Counts, and how a token's experts are chosen.
    pub shape: Experts,
    /// `[experts, hidden]`.
    pub router: Weight,
    /// `[experts]`, added to the router's logits.
    pub router_bias: Option<Weight>,
    /// `[experts]`, added to the scores for the choice only.
    pub score_bias: Option<Weight>,
    /// `[vocab, chosen]`: the experts of each token id. The router then only weighs them.
    pub token_experts: Option<Weight>,
    /// The routed experts, all of one shape. With expert parallelism, a rank has only some.
    pub experts: Vec<GatedMlp>,
    /// The router's index of the first of them.
    pub first_expert: usize,
    /// Into the latent that they work in, and back from their weighted sum.
    pub latent: Option<[Linear; 2]>,
    /// What all tokens go through.
    pub shared: Option<GatedMlp>,
    /// `[1, hidden]`: its sigmoid weighs the shared expert.
    pub shared_gate: Option<Weight>,
    /// `[experts]`: multiplies each expert's weight.
    pub expert_scales: Option<Weight>,
    /// Set where the routed experts and the shared one are branches with norms of their own.
    pub branch_norms: Option<BranchNorms>,
    /// In a spec that only estimates memory: further experts of the first one's size, which `experts` leaves out.
    pub(crate) omitted_experts: usize,
}

/// The mixture gives `shared_output(shared(mlp_norm(hidden))) + routed_output(routed(routed_input(hidden)))`.
#[derive(Debug, Clone, PartialEq)]
pub struct BranchNorms {
    /// Of the hidden state, for the router.
    pub router: Norm,
    /// Of the hidden state, for the routed experts.
    pub routed_input: Norm,
    /// Of their weighted sum.
    pub routed_output: Norm,
    /// Of the shared expert's output.
    pub shared_output: Norm,
}

impl ModelSpec {
    /// The spec of a valid configuration. Takes time and memory in proportion to the number of tensors.
    pub fn new(config: &ModelConfig) -> Self {
        build::model(config)
    }

    /// Parameters of all weights together.
    pub fn parameters(&self) -> usize {
        self.weights().into_iter().map(Weight::elements).sum()
    }

    /// [`Layer::window`] of each layer.
    pub fn windows(&self) -> Vec<Option<usize>> {
        self.layers.iter().map(|layer| layer.window).collect()
    }

    /// The LongRoPE frequencies, if the model has them.
    pub fn long_rope(&self) -> Option<&LongRotary> {
        self.ropes.iter().find_map(|rope| rope.long.as_ref())
    }
}

impl Checkpoint {
    /// The model's spec, built anew from [`Self::config`] on each call.
    pub fn spec(&self) -> ModelSpec {
        ModelSpec::new(&self.config)
    }

    /// Canonical name and shape of each of [`ModelSpec::weights`].
    pub fn tensors(&self) -> Vec<(String, Vec<usize>)> {
        self.spec().shapes()
    }
}
