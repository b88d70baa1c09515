//! The digest of a description: what makes two configurations the same. Every structure is taken apart by name, so that a new field does not
//! compile before it is in here.

use crate::{
    Activation, Attention, AttentionKind, DeltaNet, Experts, Extras, Grouped, Groups, Latent, LongRope, Mamba, Mlp, MlpKind,
    ModelConfig, Norm, NormKind, Positions, QkNorm, QueryScale, Rope, Router, Scaling, Score,
};

impl ModelConfig {
    /// As [`Self::digest`], but equal with and without the weight files, which have the last word on tied embeddings.
    pub fn weightless_digest(&self) -> [u8; 32] {
        Self { tie_word_embeddings: false, ..self.clone() }.digest()
    }

    /// Digest of the fields that change an answer or the layout of its KV. Two machines with the same files agree on it.
    pub fn digest(&self) -> [u8; 32] {
        let Self {
            name: _,
            architecture: _,
            vocab_size,
            hidden_size,
            layers,
            norm,
            positions,
            attention,
            mlp,
            experts,
            max_positions,
            tie_word_embeddings,
            bos,
            eos,
        } = self;
        let mut digest = Digest(blake3::Hasher::new_derive_key("millrace 2026 model config v2"));
        digest.counts(&[*vocab_size, *hidden_size, *layers, *max_positions, usize::from(*tie_word_embeddings)]);
        let Norm { kind, eps } = norm;
        digest.counts(&[usize::from(*kind == NormKind::Layer)]);
        digest.number(*eps);
        digest.positions(positions);
        digest.attention(attention);
        let Mlp { width, kind } = mlp;
        digest.counts(&[*width, usize::from(*kind == MlpKind::Gelu)]);
        digest.experts(experts.as_ref());
        digest.optional(bos.map(|id| id as usize));
        digest.counts(&[eos.len()]);
        eos.iter().for_each(|&id| digest.counts(&[id as usize]));
        *digest.0.finalize().as_bytes()
    }
}

impl Extras {
    /// Extends the digest of a [`ModelConfig`]. A model without extras keeps it, and with it its fingerprint.
    pub(crate) fn digest(&self, config: [u8; 32]) -> [u8; 32] {
        if *self == Self::default() {
            return config;
        }
        let Self {
            embedding_scale,
            logit_softcap,
            sandwich_norms,
            rotary_dim,
            rope_scale,
            window_rope,
            long_rope,
            attention_sinks,
            attention_gate,
            activation,
            gate_up,
            mlp_bias,
            shared_expert_gate,
            dense_layers,
            delta_net,
            delta_inputs_by_head,
            no_rope_layers,
            no_input_norms,
            residual_scale,
            logit_scale,
            qk_norm,
            query_scale,
            attention_softcap,
            chunked_attention,
            weighted_expert_input,
            no_mixer_layers,
            no_mlp_layers,
            expert_latent,
            unbiased_experts,
            value_norm,
            keys_as_values,
            layer_scales,
            double_mlp_layers,
            expert_branch,
            layer_table,
            window_heads,
            shared_kv_layers,
            indexing,
            compression,
            streams,
            sqrt_softplus_scores,
            hashed_layers,
            latent_norm_eps,
            short_conv,
            decay_lower_bound,
            mean_of_streams,
            gated_streams,
            ngram_embeddings,
        } = self;
        let mut digest = Digest(blake3::Hasher::new_derive_key("millrace 2026 model extras v1"));
        digest.0.update(&config);
        digest.counts(&[sandwich_norms, attention_sinks, attention_gate, mlp_bias, shared_expert_gate].map(|&on| usize::from(on)));
        digest.counts(&[*gate_up as usize, rotary_dim.unwrap_or(0), dense_layers.len()]);
        digest.counts(dense_layers);
        // None of these is ever zero.
        [embedding_scale, logit_softcap, rope_scale].into_iter().for_each(|x| digest.number(x.unwrap_or(0.0)));
        match *activation {
            Activation::Silu => digest.counts(&[0]),
            Activation::Gelu => digest.counts(&[1]),
            Activation::ClampedSilu { limit } => digest.part("clamped_silu", [limit]),
            Activation::Relu2 => digest.flag("relu2", true),
            Activation::Clamped { alpha, limit } => {
                digest.counts(&[2]);
                [alpha, limit].into_iter().for_each(|x| digest.number(x));
            }
        }
        digest.rope(window_rope.as_ref());
        digest.optional(long_rope.as_ref().map(|long| long.short_tokens));
        digest.rope(long_rope.as_ref().map(|LongRope { short_tokens: _, rope }| rope));
        if let Some(DeltaNet { layers, key_heads, value_heads, key_dim, value_dim, conv_taps, tiled, mamba, sigmoid_gate, kimi }) =
            delta_net
        {
            digest.counts(&[*key_heads, *value_heads, *key_dim, *value_dim, *conv_taps, usize::from(*tiled), layers.len()]);
            digest.counts(layers);
            digest.part("mamba", mamba.iter().flat_map(|&Mamba { bias, conv_bias }| [bias, conv_bias].map(f64::from)));
            digest.flag("sigmoid_gate", *sigmoid_gate);
            digest.flag("kimi", *kimi);
        }
        digest.flag("delta_inputs_by_head", *delta_inputs_by_head);
        digest.part("no_rope_layers", no_rope_layers.iter().map(|&layer| layer as f64));
        digest.flag("no_input_norms", *no_input_norms);
        digest.part("residual_scale", *residual_scale);
        digest.part("logit_scale", *logit_scale);
        digest.part("qk_norm", (*qk_norm != QkNorm::PerHead).then_some(f64::from(*qk_norm as u8)));
        if let Some(QueryScale { beta, period, offset, with_rope }) = *query_scale {
            digest.part("query_scale", [beta, period as f64, offset as f64, with_rope.into()]);
        }
        digest.part("attention_softcap", *attention_softcap);
        digest.flag("chunked_attention", *chunked_attention);
        digest.flag("weighted_expert_input", *weighted_expert_input);
        digest.part("no_mixer_layers", no_mixer_layers.iter().map(|&layer| layer as f64));
        digest.part("no_mlp_layers", no_mlp_layers.iter().map(|&layer| layer as f64));
        digest.part("expert_latent", expert_latent.map(|width| width as f64));
        digest.flag("unbiased_experts", *unbiased_experts);
        digest.part("indexing", indexing.iter().flat_map(crate::Indexing::numbers));
        digest.part("compression", compression.iter().flat_map(crate::Compression::numbers));
        digest.part("streams", streams.iter().flat_map(crate::Streams::numbers));
        digest.flag("sqrt_softplus_scores", *sqrt_softplus_scores);
        digest.part("hashed_layers", hashed_layers.iter().map(|&layer| layer as f64));
        digest.flag("value_norm", *value_norm);
        digest.part("keys_as_values", keys_as_values.iter().map(|&layer| layer as f64));
        digest.flag("layer_scales", *layer_scales);
        digest.part("double_mlp_layers", double_mlp_layers.iter().map(|&layer| layer as f64));
        digest.flag("expert_branch", *expert_branch);
        if let Some(Grouped { kv_heads, head_dim, joined, norms }) = *window_heads {
            digest.part("window_heads", [kv_heads as f64, head_dim as f64, joined.into(), norms.into()]);
        }
        digest.part("shared_kv_layers", (*shared_kv_layers > 0).then_some(*shared_kv_layers as f64));
        if let Some(crate::LayerTable { vocab_size, width }) = *layer_table {
            digest.part("layer_table", [vocab_size as f64, width as f64]);
        }
        digest.part("latent_norm_eps", *latent_norm_eps);
        if let Some(crate::ShortConv { layers, taps, bias }) = short_conv {
            digest.part("short_conv", [*taps as f64, (*bias).into()]);
            digest.part("short_conv_layers", layers.iter().map(|&layer| layer as f64));
        }
        digest.part("decay_lower_bound", *decay_lower_bound);
        digest.flag("mean_of_streams", *mean_of_streams);
        if let Some(crate::GatedStreams { count, rank }) = *gated_streams {
            digest.part("gated_streams", [count as f64, rank as f64]);
        }
        digest.part("ngram_embeddings", ngram_embeddings.iter().flat_map(crate::NgramEmbeddings::numbers));
        *digest.0.finalize().as_bytes()
    }
}

struct Digest(blake3::Hasher);

impl Digest {
    /// Adds nothing for a part without numbers, so that models without it keep their fingerprints.
    fn part(&mut self, name: &str, numbers: impl IntoIterator<Item = f64>) {
        for number in numbers {
            self.0.update(name.as_bytes());
            self.number(number);
        }
    }

    fn flag(&mut self, name: &str, on: bool) {
        self.part(name, on.then_some(1.0));
    }

    fn counts(&mut self, counts: &[usize]) {
        for &count in counts {
            self.0.update(&(count as u64).to_le_bytes());
        }
    }

    fn number(&mut self, number: f64) {
        self.0.update(&number.to_bits().to_le_bytes());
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

    fn attention(&mut self, attention: &Attention) {
        let Attention { heads, kind, qkv_bias, output_bias, scale, windows } = attention;
        self.counts(&[*heads, usize::from(*qkv_bias), usize::from(*output_bias), windows.len()]);
        self.number(*scale);
        windows.iter().for_each(|window| self.optional(*window));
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
        let Some(Experts { count, chosen, width, shared_width, first_layer, router }) = experts else { return self.counts(&[0]) };
        let Router { score, bias, groups, normalised, scale } = router;
        self.counts(&[1, *count, *chosen, *width, *shared_width, *first_layer, usize::from(*score == Score::Sigmoid)]);
        self.counts(&[usize::from(*bias), usize::from(*normalised), usize::from(groups.is_some())]);
        if let Some(Groups { count, chosen, best }) = groups {
            self.counts(&[*count, *chosen, *best]);
        }
        self.number(*scale);
    }
}
