//! The digest of a [`ModelConfig`]: what makes two configs the same. It names stored KV, so its bytes are a stored format, and only
//! this module knows their layout.
//!
//! A first hash covers what Llama, GPT-2 and DeepSeek have. A second one extends it by all other parts, and by the layers as lists of
//! exceptions. Structures are taken apart by name, so that a new field does not compile before it is in here. Hash a new field only
//! where it is set, with [`Bytes::part`], so that models without it keep their digests.

use crate::{
    Activation, Attention, AttentionKind, Compress, Compression, DeltaNet, Experts, GatedStreams, Grouped, Groups, Indexing,
    Latent, LayerConfig, LayerMixer, LayerMlp, LayerTable, LongRope, Mlp, MlpBiases, MlpKind, ModelConfig, NgramEmbeddings, Norm,
    NormKind, Positions, QkNorm, QueryScale, Rope, Router, Scaling, Score, ShortConv, StateShape, Streams,
};

impl ModelConfig {
    /// Digest of the fields that change an answer or the layout of its KV. Two machines with the same files agree on it.
    pub fn digest(&self) -> [u8; 32] {
        // Without experts, only a model of half layers lists its dense ones.
        let lists_dense = self.experts.is_some() || !self.layers.iter().all(LayerConfig::has_both_halves);
        digest(self, lists_dense)
    }

    /// As [`Self::digest`], but equal with and without the weight files, which have the last word on tied embeddings.
    pub fn weightless_digest(&self) -> [u8; 32] {
        Self { tie_word_embeddings: false, ..self.clone() }.digest()
    }

    /// The digest of an MTP head's config, which always lists its dense layers.
    pub(crate) fn mtp_digest(&self) -> [u8; 32] {
        digest(self, true)
    }
}

fn digest(config: &ModelConfig, lists_dense: bool) -> [u8; 32] {
    let mut layers = Exceptions::of(config);
    if !lists_dense {
        layers.dense.clear();
    }

    let first = blake3::derive_key("millrace 2026 model config v2", &base(config).0);
    let Bytes(extension) = extension(config, &layers);
    // Every absent part is zeros or nothing, and a model without any has only the first hash.
    if extension.iter().all(|byte| *byte == 0) {
        return first;
    }
    blake3::derive_key("millrace 2026 model extras v1", &[&first[..], &extension].concat())
}

/// The indices of the layers that differ from a plain one in each way.
#[derive(Default)]
struct Exceptions {
    recurrent: Vec<usize>,
    no_mixer: Vec<usize>,
    /// From [`Experts::first_layer`] on.
    dense: Vec<usize>,
    hashed: Vec<usize>,
    no_mlp: Vec<usize>,
    no_rope: Vec<usize>,
    shared_kv: Vec<usize>,
    keys_as_values: Vec<usize>,
    shared_indexer: Vec<usize>,
    double_mlp: Vec<usize>,
    ngrams: Vec<usize>,
}

impl Exceptions {
    fn of(config: &ModelConfig) -> Self {
        let first_routed = config.experts.as_ref().map_or(0, |experts| experts.first_layer);
        let mut all = Self::default();
        for (index, layer) in config.layers.iter().enumerate() {
            // Windows and compression are hashed for every layer.
            let LayerConfig {
                mixer,
                mlp,
                window: _,
                rotary,
                kv_from,
                keys_as_values,
                shares_indexer,
                compress: _,
                double_mlp,
                ngram_table,
            } = *layer;
            let lists = [
                (&mut all.recurrent, mixer.is_recurrent()),
                (&mut all.no_mixer, mixer == LayerMixer::Absent),
                (&mut all.dense, mlp == LayerMlp::Dense && index >= first_routed),
                (&mut all.hashed, mlp == LayerMlp::HashedExperts),
                (&mut all.no_mlp, mlp == LayerMlp::Absent),
                (&mut all.no_rope, !rotary),
                (&mut all.shared_kv, kv_from.is_some()),
                (&mut all.keys_as_values, keys_as_values),
                (&mut all.shared_indexer, shares_indexer),
                (&mut all.double_mlp, double_mlp),
                (&mut all.ngrams, ngram_table.is_some()),
            ];
            for (list, is_exception) in lists {
                if is_exception {
                    list.push(index);
                }
            }
        }
        all
    }
}

/// The input of the first hash.
fn base(config: &ModelConfig) -> Bytes {
    let ModelConfig { vocab_size, hidden_size, layers, norm, mlp, max_positions, tie_word_embeddings, bos, eos, .. } = config;
    let mut bytes = Bytes(Vec::new());
    bytes.counts(&[*vocab_size, *hidden_size, layers.len(), *max_positions, usize::from(*tie_word_embeddings)]);
    bytes.counts(&[usize::from(norm.kind == NormKind::Layer)]);
    bytes.number(norm.eps);
    bytes.positions(&config.positions);
    bytes.attention(&config.attention, layers);
    bytes.counts(&[mlp.width, usize::from(mlp.kind == MlpKind::Gelu)]);
    bytes.experts(config.experts.as_ref());

    bytes.optional(bos.map(|id| id as usize));
    bytes.counts(&[eos.len()]);
    for id in eos {
        bytes.counts(&[*id as usize]);
    }
    bytes
}

/// What the second hash adds. The fields that this ignores are in [`base`], but for the name and the family.
fn extension(config: &ModelConfig, layers: &Exceptions) -> Bytes {
    let ModelConfig {
        name: _,
        architecture: _,
        vocab_size: _,
        hidden_size: _,
        layers: _,
        norm: Norm { kind: _, eps: _, sandwich, skips_inputs },
        positions: _,
        rotary_dim,
        rope_scale,
        window_rope,
        long_rope,
        attention,
        delta_inputs_by_head,
        decay_lower_bound,
        mlp: Mlp { width: _, kind: _, activation, gate_up, biases },
        experts,
        embedding_scale,
        residual_scale,
        logit_scale,
        logit_softcap,
        layer_scales,
        layer_table,
        streams,
        mean_of_streams,
        gated_streams,
        ngram_embeddings,
        max_positions: _,
        tie_word_embeddings: _,
        bos: _,
        eos: _,
    } = config;
    let Attention {
        heads: _,
        kind: _,
        qkv_bias: _,
        output_bias: _,
        scale: _,
        softcap,
        sinks,
        gated,
        chunked,
        qk_norm,
        value_norm,
        query_scale,
        window_heads,
        latent_norm_eps,
        indexing,
        compression,
    } = attention;
    // A dense model has none of the variants of experts.
    let Experts {
        count: _,
        chosen: _,
        width: _,
        shared_width: _,
        first_layer: _,
        router: _,
        sqrt_softplus,
        weighted_input,
        shared_gate,
        latent_width,
        is_branch,
    } = experts.clone().unwrap_or(Experts::top_k(0, 0, 0));
    let recurrent = config.recurrent_mixer();

    // These parts have fixed places.
    let mut bytes = Bytes(Vec::new());
    bytes.counts(&[*sandwich, *sinks, *gated, *biases != MlpBiases::None, shared_gate].map(usize::from));
    bytes.counts(&[*gate_up as usize, rotary_dim.unwrap_or(0), layers.dense.len()]);
    bytes.counts(&layers.dense);
    // None of these is ever zero.
    for factor in [embedding_scale, logit_softcap, rope_scale] {
        bytes.number(factor.unwrap_or(0.0));
    }
    bytes.activation(*activation);
    bytes.rope(window_rope.as_ref());
    bytes.optional(long_rope.as_ref().map(|long| long.short_tokens));
    bytes.rope(long_rope.as_ref().map(|LongRope { short_tokens: _, rope }| rope));
    if let Some(LayerMixer::DeltaNet(DeltaNet { shape, sigmoid_gate, kimi })) = recurrent {
        bytes.states(shape, &layers.recurrent);
        bytes.flag("sigmoid_gate", sigmoid_gate);
        bytes.flag("kimi", kimi);
    }
    if let Some(LayerMixer::Mamba2(mamba)) = recurrent {
        bytes.states(mamba.state_shape(), &layers.recurrent);
        bytes.part("mamba", [mamba.bias, mamba.conv_bias].map(f64::from));
    }

    // These are there only where they are set. Their names and their order are part of the format.
    bytes.flag("delta_inputs_by_head", *delta_inputs_by_head);
    bytes.list("no_rope_layers", &layers.no_rope);
    bytes.flag("no_input_norms", *skips_inputs);
    bytes.part("residual_scale", *residual_scale);
    bytes.part("logit_scale", *logit_scale);
    bytes.part("qk_norm", (*qk_norm != QkNorm::PerHead).then_some(f64::from(*qk_norm as u8)));
    if let Some(QueryScale { beta, period, offset, with_rope }) = *query_scale {
        bytes.part("query_scale", [beta, period as f64, offset as f64, with_rope.into()]);
    }
    bytes.part("attention_softcap", *softcap);
    bytes.flag("chunked_attention", *chunked);
    bytes.flag("weighted_expert_input", weighted_input);
    bytes.list("no_mixer_layers", &layers.no_mixer);
    bytes.list("no_mlp_layers", &layers.no_mlp);
    bytes.list("expert_latent", latent_width.as_slice());
    bytes.flag("unbiased_experts", *biases == MlpBiases::Dense);
    if let Some(indexing) = indexing {
        bytes.indexing(indexing, &layers.shared_indexer);
    }
    if let Some(compression) = compression {
        bytes.compression(compression, &config.layers);
    }
    if let Some(Streams { count, iterations, eps }) = *streams {
        bytes.part("streams", [count as f64, iterations as f64, eps]);
    }
    bytes.flag("sqrt_softplus_scores", sqrt_softplus);
    bytes.list("hashed_layers", &layers.hashed);
    bytes.flag("value_norm", *value_norm);
    bytes.list("keys_as_values", &layers.keys_as_values);
    bytes.flag("layer_scales", *layer_scales);
    bytes.list("double_mlp_layers", &layers.double_mlp);
    bytes.flag("expert_branch", is_branch);
    if let Some(Grouped { kv_heads, head_dim, joined, norms }) = *window_heads {
        bytes.list("window_heads", &[kv_heads, head_dim, joined.into(), norms.into()]);
    }
    // They are the last layers, and their sources follow from the windows.
    if !layers.shared_kv.is_empty() {
        bytes.list("shared_kv_layers", &[layers.shared_kv.len()]);
    }
    if let Some(LayerTable { vocab_size, width }) = *layer_table {
        bytes.list("layer_table", &[vocab_size, width]);
    }
    bytes.part("latent_norm_eps", *latent_norm_eps);
    if let Some(LayerMixer::ShortConv(ShortConv { taps, bias })) = recurrent {
        bytes.list("short_conv", &[taps, bias.into()]);
        bytes.list("short_conv_layers", &layers.recurrent);
    }
    bytes.part("decay_lower_bound", *decay_lower_bound);
    bytes.flag("mean_of_streams", *mean_of_streams);
    if let Some(GatedStreams { count, rank }) = *gated_streams {
        bytes.list("gated_streams", &[count, rank]);
    }
    if let Some(ngrams) = ngram_embeddings {
        bytes.ngrams(ngrams, &layers.ngrams);
    }
    bytes
}

/// The input of a hash. All numbers have eight bytes, little-endian.
struct Bytes(Vec<u8>);

impl Bytes {
    /// Adds nothing for a part without numbers, so that models without it keep their fingerprints.
    fn part(&mut self, name: &str, numbers: impl IntoIterator<Item = f64>) {
        for number in numbers {
            self.0.extend(name.as_bytes());
            self.number(number);
        }
    }

    fn list(&mut self, name: &str, counts: &[usize]) {
        self.part(name, counts.iter().map(|count| *count as f64));
    }

    fn flag(&mut self, name: &str, on: bool) {
        self.part(name, on.then_some(1.0));
    }

    fn counts(&mut self, counts: &[usize]) {
        for &count in counts {
            self.0.extend((count as u64).to_le_bytes());
        }
    }

    fn number(&mut self, number: f64) {
        self.0.extend(number.to_bits().to_le_bytes());
    }

    fn optional(&mut self, count: Option<usize>) {
        self.counts(&[usize::from(count.is_some()), count.unwrap_or(0)]);
    }

    fn positions(&mut self, positions: &Positions) {
        match positions {
            Positions::Rotary(rope) => self.rope(Some(rope)),
            Positions::Learned => self.rope(None),
        }
    }

    fn rope(&mut self, rope: Option<&Rope>) {
        let Some(Rope { theta, scaling }) = rope else { return self.counts(&[0]) };
        self.counts(&[1]);
        self.number(*theta);
        match scaling {
            Scaling::Plain => self.counts(&[0]),
            Scaling::Llama3(s) => {
                self.counts(&[1]);
                [s.factor, s.low, s.high, s.original_max].into_iter().for_each(|x| self.number(x));
            }
            Scaling::Factors(factors) => {
                self.counts(&[2, factors.len()]);
                factors.iter().for_each(|&x| self.number(f64::from(x)));
            }
            Scaling::Yarn(y) => {
                self.counts(&[3]);
                [y.factor, y.fast, y.slow, y.original_max, y.turn_scale].into_iter().for_each(|x| self.number(x));
            }
            Scaling::Linear(factor) => {
                self.counts(&[4]);
                self.number(*factor);
            }
        }
    }

    fn attention(&mut self, attention: &Attention, layers: &[LayerConfig]) {
        let Attention { heads, kind, qkv_bias, output_bias, scale, .. } = attention;
        self.counts(&[*heads, usize::from(*qkv_bias), usize::from(*output_bias), layers.len()]);
        self.number(*scale);
        for layer in layers {
            self.optional(layer.window);
        }
        match kind {
            AttentionKind::Grouped(Grouped { kv_heads, head_dim, joined, norms }) => {
                self.counts(&[0, *kv_heads, *head_dim, usize::from(*joined), usize::from(*norms)]);
            }
            AttentionKind::Latent(Latent { query_rank, rank, plain_dim, turned_dim, value_dim, pairs }) => {
                self.counts(&[1, *rank, *plain_dim, *turned_dim, *value_dim, usize::from(*pairs)]);
                self.optional(*query_rank);
            }
        }
    }

    fn experts(&mut self, experts: Option<&Experts>) {
        let Some(Experts { count, chosen, width, shared_width, first_layer, router, .. }) = experts else {
            return self.counts(&[0]);
        };
        let Router { score, bias, groups, normalised, scale } = router;
        self.counts(&[1, *count, *chosen, *width, *shared_width, *first_layer, usize::from(*score == Score::Sigmoid)]);
        self.counts(&[usize::from(*bias), usize::from(*normalised), usize::from(groups.is_some())]);
        if let Some(Groups { count, chosen, best }) = groups {
            self.counts(&[*count, *chosen, *best]);
        }
        self.number(*scale);
    }

    fn activation(&mut self, activation: Activation) {
        match activation {
            Activation::Silu => self.counts(&[0]),
            Activation::Gelu => self.counts(&[1]),
            Activation::Clamped { alpha, limit } => {
                self.counts(&[2]);
                self.number(alpha);
                self.number(limit);
            }
            Activation::ClampedSilu { limit } => self.part("clamped_silu", [limit]),
            Activation::Relu2 => self.flag("relu2", true),
        }
    }

    fn states(&mut self, shape: StateShape, layers: &[usize]) {
        let StateShape { key_heads, value_heads, key_dim, value_dim, conv_taps, tiled } = shape;
        self.counts(&[key_heads, value_heads, key_dim, value_dim, conv_taps, tiled.into(), layers.len()]);
        self.counts(layers);
    }

    fn indexing(&mut self, indexing: &Indexing, shared_layers: &[usize]) {
        let Indexing { top_k, heads, head_dim, pairs, pool } = *indexing;
        self.list("indexing", &[top_k, heads, head_dim, pairs.into()]);
        self.list("indexing", shared_layers);
        // The sign tells a pool from a layer.
        self.part("indexing", pool.map(|tokens| -(tokens as f64)));
    }

    fn compression(&mut self, compression: &Compression, layers: &[LayerConfig]) {
        let Compression { window, output_groups, output_rank } = *compression;
        self.list("compression", &[window, output_groups, output_rank]);
        for layer in layers {
            let own = layer.compress.map_or([0, 0], |Compress { ratio, indexed }| [ratio, indexed.into()]);
            self.list("compression", &own);
        }
    }

    fn ngrams(&mut self, ngrams: &NgramEmbeddings, layers: &[usize]) {
        const NAME: &str = "ngram_embeddings";
        let NgramEmbeddings { ngram_size, head_rows, rows_multiple, head_dim, conv_taps, seed, eos } = ngrams;
        self.list(NAME, &[*ngram_size, *rows_multiple, *head_dim, *conv_taps, layers.len()]);
        self.list(NAME, layers);
        self.list(NAME, &head_rows.concat());
        // An f64 holds each half of the seed exactly.
        self.part(NAME, [(*seed >> 32) as u32, *seed as u32, *eos].map(f64::from));
    }
}
