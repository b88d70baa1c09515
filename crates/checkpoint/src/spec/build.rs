//! From a configuration to its spec: the one place that gives weights their canonical names, shapes and shard axes.
//!
//! Canonical names are those of Hugging Face's Llama, and its siblings' where Llama has no such part. `names` maps a file's own to them.

pub(super) mod draft_head;
mod gated_streams;
mod layer_inputs;
pub(super) mod recurrent;
mod sparse;
pub(super) mod vision;

use super::{
    Attention, AttentionShape, BranchNorms, GatedMlp, GeluMlp, Layer, Linear, LongRotary, Mixer, Mla, Mlp, ModelSpec, Moe, Norm,
    Parallel, Part, Placement, Rotary, Shard, Unit, Values, Weight,
};
use crate::{
    AttentionKind, Experts, GateUp, Grouped, LATENT_NORM_EPS, Latent, LayerConfig, LayerMixer, LayerMlp, LongRope, MlpBiases,
    MlpKind, ModelConfig, NormKind, Positions, QkNorm, Rope,
};

/// Beside this epsilon, 2^80, any mean square is rounded away, so that an RMS norm whose weights are its root changes no bit. Layers
/// without an input norm get that one, and keep the kernels that fuse the norm into the matmul.
const IDENTITY_EPS: f32 = (1u128 << 80) as f32;

/// [`ModelConfig::residual_scale`] costs no operation: the hidden state is kept divided by it, which an RMS norm does not notice if its
/// epsilon is divided by the square. [`ModelConfig::logit_scale`] goes into the weights of the last norm.
pub(super) fn model(config: &ModelConfig) -> ModelSpec {
    let root = Module { config, prefix: String::new() };
    let (model, table) = (root.child("model"), [config.vocab_size, config.hidden_size]);
    let layers: Vec<Layer> = (0..config.layers.len()).map(|index| model.child(&format!("layers.{index}")).layer(index)).collect();
    let learned = config.positions == Positions::Learned;
    ModelSpec {
        vocab_size: config.vocab_size,
        hidden_size: config.hidden_size,
        max_positions: config.max_positions,
        embedding: linear([model.replicated("embed_tokens.weight", &table)], false),
        embedding_scale: config
            .residual_scale
            .map(|scale| config.embedding_scale.unwrap_or(1.0) / scale)
            .or(config.embedding_scale),
        positions: learned.then(|| model.replicated("embed_positions.weight", &[config.max_positions, config.hidden_size])),
        layer_embeddings: model.layer_embeddings(),
        hyper_connections: model.hyper_connections(),
        stream_gates: model.model_stream_gates(),
        shared_top_k: model.shared_top_k(),
        ropes: ropes(config),
        attention: attention_shape(&config.attention),
        norm: model.final_norm(),
        head: (!config.tie_word_embeddings).then(|| linear([root.replicated("lm_head.weight", &table)], false)),
        logit_softcap: config.logit_softcap,
        placement: Placement {
            rank: Parallel::SINGLE.rank(0),
            first_layer: 0,
            model_layers: config.layers.len(),
            recurrent_layers: (0..config.layers.len()).filter(|layer| layers[*layer].is_recurrent()).collect(),
            model_caches: None,
        },
        layers,
    }
}

/// The model's RoPE, then that of its sliding-window layers if they have their own.
fn ropes(config: &ModelConfig) -> Vec<Rotary> {
    let Positions::Rotary(rope) = &config.positions else { return Vec::new() };
    if !config.has_rope() {
        return Vec::new();
    }
    let dim = config.rotated();
    let plain =
        |rope: &Rope, dim| Rotary { inverse_frequencies: rope.inverse_frequencies(dim), long: None, scale: rope.turn_scale() };
    let long =
        |long: &LongRope| LongRotary { short_tokens: long.short_tokens, inverse_frequencies: long.rope.inverse_frequencies(dim) };
    let scale = config.rope_scale.map_or(rope.turn_scale(), |scale| scale as f32);
    let own = Rotary { long: config.long_rope.as_ref().map(long), scale, ..plain(rope, dim) };
    [own].into_iter().chain(config.window_rope.as_ref().map(|rope| plain(rope, config.window_rotated()))).collect()
}

fn attention_shape(attention: &crate::Attention) -> AttentionShape {
    let latent_rank = match &attention.kind {
        AttentionKind::Grouped(_) => None,
        AttentionKind::Latent(latent) => Some(latent.rank),
    };
    AttentionShape {
        heads: attention.heads,
        query_dim: attention.query_dim(),
        latent_rank,
        scale: attention.scale,
        softcap: attention.softcap,
        chunked: attention.chunked,
        first_position: 0,
    }
}

/// A place in the tree of names, such as `model.layers.3.mlp.`.
struct Module<'a> {
    config: &'a ModelConfig,
    prefix: String,
}

impl Module<'_> {
    /// Of the module `model`.
    fn final_norm(&self) -> Norm {
        if self.config.gated_streams.is_some() {
            return self.identity_norm("norm");
        }
        let mut norm = self.norm("norm");
        norm.weight.values = self.config.logit_scale.map_or(Values::Stored, |scale| Values::Scaled((scale as f32).to_bits()));
        norm.eps *= self.merged_scale().powi(2);
        norm
    }

    fn layer(&self, index: usize) -> Layer {
        let config = self.config;
        let own = &config.layers[index];
        let LayerConfig { window, kv_from, .. } = *own;
        let rotary = config.rotates(own);
        let (mixer, output) = match own.mixer {
            LayerMixer::Attention => Some(self.child("self_attn").attention(own)),
            LayerMixer::DeltaNet(net) if net.kimi => Some(self.child("self_attn").kimi_delta_attention(net)),
            LayerMixer::DeltaNet(net) => Some(self.child("linear_attn").delta_net(net)),
            LayerMixer::Mamba2(mamba) => Some(self.child("linear_attn").mamba2(mamba)),
            LayerMixer::ShortConv(conv) => Some(self.child("conv").short_conv(conv)),
            LayerMixer::Absent => None,
        }
        .unzip();
        let mixer = mixer.unwrap_or(Mixer::Absent);
        let input_norm = |name: &str| match config.norm.skips_inputs {
            true => self.identity_norm(name),
            false => self.norm(name),
        };
        let sandwich = |name: &str| config.norm.sandwich.then(|| self.norm(name));
        let ngrams = self.child("ple").ngram_input(own);
        let mut caches = if kv_from.is_some() { Vec::new() } else { mixer.caches(window) };
        caches.extend(ngrams.as_ref().map(|ngrams| ngrams.cache()));
        Layer {
            input_norm: input_norm("input_layernorm"),
            caches,
            kv_from,
            mixer,
            rope: rotary.then_some(usize::from(config.window_rope.is_some() && window.is_some())),
            window,
            output,
            output_norm: sandwich("post_attention_layernorm"),
            mlp_norm: input_norm(match config.norm.sandwich {
                _ if !own.has_both_halves() => "input_layernorm",
                true => "pre_feedforward_layernorm",
                false => "post_attention_layernorm",
            }),
            mlp: match own.mlp {
                LayerMlp::Dense => self.child("mlp").dense_mlp(self.mlp_width(own)),
                LayerMlp::Experts | LayerMlp::HashedExperts => Mlp::Moe(Box::new(self.mixture(own))),
                LayerMlp::Absent => Mlp::Absent,
            },
            mlp_output_norm: sandwich("post_feedforward_layernorm"),
            input: self.layer_input(index),
            scale: config.layer_scales.then(|| self.replicated("layer_scalar", &[1])),
            stream_mixes: self.stream_mixes(),
            stream_gates: self.layer_stream_gates(),
            ngrams,
        }
    }

    /// The mixer and its output projection.
    fn attention(&self, layer: &LayerConfig) -> (Mixer, Linear) {
        if let Some(sparse) = self.sparse_attention(layer) {
            return sparse;
        }
        let attention = &self.config.attention;
        let (mixer, value_dim) = match &attention.kind {
            AttentionKind::Grouped(grouped) => {
                let own = attention.window_heads.as_ref().filter(|_| layer.window.is_some()).unwrap_or(grouped);
                let mut heads = self.grouped(own, layer);
                if layer.kv_from.is_some() {
                    drop_keys_and_values(&mut heads);
                }
                match &attention.indexing {
                    Some(indexing) => (Mixer::SparseHeads(Box::new(self.sparse_heads(heads, indexing))), own.head_dim),
                    None => (Mixer::Attention(Box::new(heads)), own.head_dim),
                }
            }
            AttentionKind::Latent(latent) => (Mixer::Mla(Box::new(self.mla(latent))), latent.value_dim),
        };
        (mixer, linear([self.output("o_proj.weight", &[self.query_heads(value_dim)])], attention.output_bias))
    }

    fn grouped(&self, grouped: &Grouped, layer: &LayerConfig) -> Attention {
        let rotary = self.config.rotates(layer);
        let Grouped { kv_heads, head_dim, .. } = *grouped;
        let (attention, gated) = (&self.config.attention, self.config.attention.gated);
        let q = self.query_heads(if gated { 2 * head_dim } else { head_dim });
        let kv = Part { unit: Unit::KvHead, count: kv_heads, len: head_dim };
        let keys_as_values = layer.keys_as_values;
        let qkv = match grouped.joined {
            true => vec![self.input("qkv_proj.weight", &[q, kv, kv])],
            false if keys_as_values => vec![self.input("q_proj.weight", &[q]), self.input("k_proj.weight", &[kv])],
            false => {
                vec![self.input("q_proj.weight", &[q]), self.input("k_proj.weight", &[kv]), self.input("v_proj.weight", &[kv])]
            }
        };
        let (eps, names) = (self.config.norm.eps, ["q_norm", "k_norm"]);
        let wide = |name: &str, part| Norm { weight: self.rows(&format!("{name}.weight"), &[part], &[]), bias: None, eps };
        let (qk_norms, wide_qk_norms) = match grouped.norms.then_some(attention.qk_norm) {
            Some(QkNorm::PerHead) => (Some(names.map(|name| self.rms_norm(name, head_dim, eps))), None),
            Some(QkNorm::Unweighted) if rotary => (Some(names.map(|name| self.constant_norm(name, head_dim, (1.0, eps)))), None),
            Some(QkNorm::AcrossHeads) => (None, Some([wide(names[0], q), wide(names[1], kv)])),
            Some(QkNorm::Unweighted) | None => (None, None),
        };
        Attention {
            heads: attention.heads,
            kv_heads,
            head_dim,
            qkv: linear(qkv, attention.qkv_bias),
            gated,
            qk_norms,
            wide_qk_norms,
            keys_as_values,
            value_norm: attention.value_norm.then(|| self.constant_norm("v_norm", head_dim, (1.0, eps))),
            query_scale: attention.query_scale.filter(|scale| scale.with_rope || !rotary),
            sinks: attention.sinks.then(|| self.rows("sinks", &[self.query_heads(1)], &[])),
        }
    }

    fn mla(&self, latent: &Latent) -> Mla {
        let (hidden, queries) = (self.config.hidden_size, [self.query_heads(latent.plain_dim + latent.turned_dim)]);
        let query = match latent.query_rank {
            None => self.input("q_proj.weight", &queries),
            Some(rank) => self.replicated("q_a_proj.weight", &[rank, hidden]),
        };
        let eps = self.config.attention.latent_norm_eps.unwrap_or(LATENT_NORM_EPS);
        let query_up =
            |rank| (self.rms_norm("q_a_layernorm", rank, eps), linear([self.rows("q_b_proj.weight", &queries, &[rank])], false));
        let kv = self.replicated("kv_a_proj_with_mqa.weight", &[latent.rank + latent.turned_dim, hidden]);
        Mla {
            heads: self.config.attention.heads,
            shape: latent.clone(),
            down: linear([query, kv], self.config.attention.qkv_bias),
            query_up: latent.query_rank.map(query_up),
            kv_norm: self.rms_norm("kv_a_layernorm", latent.rank, eps),
            kv_up: self.rows("kv_b_proj.weight", &[self.query_heads(latent.plain_dim + latent.value_dim)], &[latent.rank]),
            query_scale: self.config.attention.query_scale,
        }
    }

    fn mlp_width(&self, layer: &LayerConfig) -> usize {
        self.config.mlp.width * if layer.double_mlp { 2 } else { 1 }
    }

    /// Of a layer.
    fn mixture(&self, layer: &LayerConfig) -> Moe {
        let experts = self.config.experts.as_ref().expect("the model has experts");
        match layer.mlp == LayerMlp::HashedExperts {
            _ if experts.is_branch => self.branches(experts, self.mlp_width(layer)),
            true => self.child("mlp").hashed_moe(experts),
            false => self.child("mlp").moe(experts),
        }
    }

    fn dense_mlp(&self, width: usize) -> Mlp {
        match self.config.mlp.kind {
            MlpKind::SwiGlu => Mlp::Gated(self.gated(width)),
            MlpKind::Gelu => Mlp::Gelu(GeluMlp {
                up: linear([self.input("up_proj.weight", &[channels(width, 1)])], true),
                down: linear([self.output("down_proj.weight", &[channels(width, 1)])], true),
            }),
        }
    }

    /// One that every token goes through.
    fn gated(&self, width: usize) -> GatedMlp {
        self.gated_with(width, self.config.mlp.biases != MlpBiases::None)
    }

    fn gated_with(&self, width: usize, biased: bool) -> GatedMlp {
        let crate::Mlp { gate_up: stored, activation, .. } = &self.config.mlp;
        let one = channels(width, 1);
        let names: &[&str] = match stored {
            GateUp::Separate => &["gate_proj.weight", "up_proj.weight"],
            GateUp::Concatenated | GateUp::Interleaved => &["gate_up_proj.weight"],
            GateUp::UpOnly => &["up_proj.weight"],
        };
        let gate_up: Vec<Weight> = names.iter().map(|name| self.input(name, &gate_up_rows(*stored, width))).collect();
        let down = linear([self.output("down_proj.weight", &[one])], biased);
        GatedMlp { gate_up: linear(gate_up, biased), stored: *stored, activation: *activation, down }
    }

    fn moe(&self, experts: &Experts) -> Moe {
        let (count, hidden, biases) = (experts.count, self.config.hidden_size, self.config.mlp.biases);
        let projection = |name: &str, shape: [usize; 2]| linear([self.replicated(name, &shape)], biases != MlpBiases::None);
        let latent =
            |width| [projection("fc1_latent_proj.weight", [width, hidden]), projection("fc2_latent_proj.weight", [hidden, width])];
        Moe {
            shape: experts.clone(),
            router: self.replicated("gate.weight", &[count, hidden]),
            router_bias: (biases == MlpBiases::All).then(|| self.replicated("gate.bias", &[count])),
            score_bias: experts.router.bias.then(|| self.replicated("gate.e_score_correction_bias", &[count])),
            experts: (0..count).map(|index| self.expert(index, experts)).collect(),
            token_experts: None,
            first_expert: 0,
            omitted_experts: 0,
            latent: experts.latent_width.map(latent),
            shared: (experts.shared_width > 0).then(|| self.child("shared_experts").gated(experts.shared_width)),
            shared_gate: experts.shared_gate.then(|| self.replicated("shared_expert_gate.weight", &[1, hidden])),
            expert_scales: None,
            branch_norms: None,
        }
    }

    /// Routed experts beside a dense MLP, named as in Gemma 4. That MLP is the shared expert.
    /// The router's `hidden^-0.5` goes into the weights of its norm.
    fn branches(&self, experts: &Experts, dense_width: usize) -> Moe {
        let hidden = self.config.hidden_size;
        let mut router = self.norm("router");
        router.weight = self.replicated("router.scale", &[hidden]);
        router.weight.values = Values::Scaled((hidden as f32).sqrt().recip().to_bits());
        Moe {
            shape: Experts { shared_width: dense_width, ..experts.clone() },
            router: self.replicated("router.proj.weight", &[experts.count, hidden]),
            expert_scales: Some(self.replicated("router.per_expert_scale", &[experts.count])),
            shared: Some(self.child("mlp").gated(dense_width)),
            branch_norms: Some(BranchNorms {
                router,
                routed_input: self.norm("pre_feedforward_layernorm_2"),
                routed_output: self.norm("post_feedforward_layernorm_2"),
                shared_output: self.norm("post_feedforward_layernorm_1"),
            }),
            ..self.moe(experts)
        }
    }

    fn expert(&self, index: usize, experts: &Experts) -> GatedMlp {
        let mut expert =
            self.child(&format!("experts.{index}")).gated_with(experts.width, self.config.mlp.biases == MlpBiases::All);
        if let Some(latent) = experts.latent_width {
            expert.gate_up.weights.iter_mut().for_each(|weight| weight.shape[1] = latent);
            expert.down.weights[0].shape[0] = latent;
        }
        for Linear { weights, biases } in [&mut expert.gate_up, &mut expert.down] {
            weights.iter_mut().chain(biases).for_each(|weight| weight.shard = Shard::Expert(index));
        }
        expert
    }

    /// A norm of hidden states, of the kind that the model has.
    fn norm(&self, name: &str) -> Norm {
        let ModelConfig { norm, hidden_size, .. } = *self.config;
        let bias = (norm.kind == NormKind::Layer).then(|| self.replicated(&format!("{name}.bias"), &[hidden_size]));
        Norm {
            bias,
            ..self.rms_norm(name, hidden_size, self.config.residual_scale.map_or(norm.eps, |scale| norm.eps / scale.powi(2)))
        }
    }

    /// A norm of hidden states that changes nothing; see [`IDENTITY_EPS`].
    fn identity_norm(&self, name: &str) -> Norm {
        self.constant_norm(name, self.config.hidden_size, (IDENTITY_EPS.sqrt(), IDENTITY_EPS.into()))
    }

    /// An RMS norm whose weights are all `weight`.
    fn constant_norm(&self, name: &str, width: usize, (weight, eps): (f32, f64)) -> Norm {
        let mut norm = self.rms_norm(name, width, eps);
        norm.weight.values = Values::Constant(weight.to_bits());
        norm
    }

    fn rms_norm(&self, name: &str, width: usize, eps: f64) -> Norm {
        Norm { weight: self.replicated(&format!("{name}.weight"), &[width]), bias: None, eps }
    }

    /// A projection from the hidden state, split by its output.
    fn input(&self, name: &str, parts: &[Part]) -> Weight {
        self.rows(name, parts, &[self.config.hidden_size])
    }

    /// A projection back to the hidden state, split by its input.
    fn output(&self, name: &str, parts: &[Part]) -> Weight {
        Weight { shard: Shard::Columns(parts.to_vec()), ..self.replicated(name, &[self.config.hidden_size, total_len(parts)]) }
    }

    /// A tensor whose first side is `parts`.
    fn rows(&self, name: &str, parts: &[Part], other_sides: &[usize]) -> Weight {
        Weight { shard: Shard::Rows(parts.to_vec()), ..self.replicated(name, &[&[total_len(parts)], other_sides].concat()) }
    }

    fn replicated(&self, name: &str, shape: &[usize]) -> Weight {
        Weight::replicated(format!("{}{name}", self.prefix), shape)
    }

    fn query_heads(&self, len: usize) -> Part {
        Part { unit: Unit::QueryHead, count: self.config.attention.heads, len }
    }

    fn child(&self, name: &str) -> Self {
        Self { prefix: format!("{}{name}.", self.prefix), ..*self }
    }
}

/// For a layer that reads another's KV, and whose projections are separate weights.
fn drop_keys_and_values(heads: &mut Attention) {
    (heads.kv_heads, heads.keys_as_values, heads.value_norm) = (0, false, None);
    heads.qkv.weights.truncate(1);
    heads.qkv.biases.truncate(1);
    heads.qk_norms.iter_mut().for_each(|[_, key]| key.weight.values = Values::Constant(1f32.to_bits()));
}

fn linear(weights: impl Into<Vec<Weight>>, biased: bool) -> Linear {
    let weights = weights.into();
    Linear { biases: weights.iter().filter(|_| biased).map(bias_of).collect(), weights }
}

fn bias_of(weight: &Weight) -> Weight {
    let shard = if matches!(weight.shard, Shard::Columns(_)) { Shard::Replicated } else { weight.shard.clone() };
    let module = weight.name.strip_suffix("weight").expect("a linear layer's weight is named so");
    Weight { name: format!("{module}bias"), shape: vec![weight.shape[0]], shard, cut: None, values: Values::Stored }
}

/// The rows of each weight of a gated MLP's first projection.
pub(super) fn gate_up_rows(stored: GateUp, width: usize) -> Vec<Part> {
    match stored {
        GateUp::Separate | GateUp::UpOnly => vec![channels(width, 1)],
        GateUp::Concatenated => vec![channels(width, 1); 2],
        GateUp::Interleaved => vec![channels(width, 2)],
    }
}

pub(super) fn channels(count: usize, len: usize) -> Part {
    Part { unit: Unit::Channel, count, len }
}

fn total_len(parts: &[Part]) -> usize {
    parts.iter().map(|part| part.count * part.len).sum()
}
