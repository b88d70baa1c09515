//! The tensors that follow from a description: canonical names and shapes, in the order of computation.
//!
//! Canonical names are those of Hugging Face's Llama, and its siblings' where Llama has no such part. How a file calls and lays them is said in
//! `names`.

use crate::{
    Attention, AttentionKind, Checkpoint, DeltaNet, Experts, Extras, GateUp, Latent, MlpKind, ModelConfig, NormKind, Positions,
};

/// Names and shapes.
pub(crate) type Shapes = Vec<(String, Vec<usize>)>;

impl Checkpoint {
    /// Canonical name and shape of every tensor the model needs, in the order of computation.
    pub fn tensors(&self) -> Vec<(String, Vec<usize>)> {
        self.config.tensors_with(self.extras())
    }
}

impl ModelConfig {
    /// As [`Checkpoint::tensors`], for a model without [`Extras`].
    pub fn tensors(&self) -> Vec<(String, Vec<usize>)> {
        self.tensors_with(&Extras::default())
    }

    pub(crate) fn tensors_with(&self, extras: &Extras) -> Shapes {
        let hidden = self.hidden_size;
        let mut all = Shapes::new();
        linear(&mut all, "model.embed_tokens", [self.vocab_size, hidden], false);
        if self.positions == Positions::Learned {
            linear(&mut all, "model.embed_positions", [self.max_positions, hidden], false);
        }
        for layer in 0..self.layers {
            let prefix = format!("model.layers.{layer}.");
            self.norm_tensors(&mut all, &format!("{prefix}input_layernorm"));
            match extras.delta_net_of(layer) {
                Some(net) => self.delta_net_tensors(&mut all, &format!("{prefix}linear_attn."), net),
                None => self.attention_tensors(&mut all, &format!("{prefix}self_attn."), extras),
            }
            self.norm_tensors(&mut all, &format!("{prefix}post_attention_layernorm"));
            for name in ["pre_feedforward_layernorm", "post_feedforward_layernorm"].into_iter().filter(|_| extras.sandwich_norms) {
                self.norm_tensors(&mut all, &format!("{prefix}{name}"));
            }
            self.mlp_tensors(&mut all, &format!("{prefix}mlp."), layer, extras);
        }
        self.norm_tensors(&mut all, "model.norm");
        if !self.tie_word_embeddings {
            linear(&mut all, "lm_head", [self.vocab_size, hidden], false);
        }
        all
    }

    fn norm_tensors(&self, all: &mut Shapes, name: &str) {
        vector(all, &format!("{name}.weight"), self.hidden_size);
        if self.norm.kind == NormKind::Layer {
            vector(all, &format!("{name}.bias"), self.hidden_size);
        }
    }

    fn attention_tensors(&self, all: &mut Shapes, prefix: &str, extras: &Extras) {
        let attention = &self.attention;
        let Attention { heads, qkv_bias, output_bias, .. } = *attention;
        match &attention.kind {
            AttentionKind::Grouped(grouped) => {
                let (q, kv) = (heads * grouped.head_dim, grouped.kv_heads * grouped.head_dim);
                let apart = [("q_proj", if extras.attention_gate { 2 * q } else { q }), ("k_proj", kv), ("v_proj", kv)];
                let joined = [("qkv_proj", q + 2 * kv)];
                let parts: &[(&str, usize)] = if grouped.joined { &joined } else { &apart };
                for (part, rows) in parts {
                    linear(all, &format!("{prefix}{part}"), [*rows, self.hidden_size], qkv_bias);
                }
                for part in ["q_norm", "k_norm"].into_iter().filter(|_| grouped.norms) {
                    vector(all, &format!("{prefix}{part}.weight"), grouped.head_dim);
                }
            }
            AttentionKind::Latent(latent) => self.latent_tensors(all, prefix, latent),
        }
        if extras.attention_sinks {
            vector(all, &format!("{prefix}sinks"), heads);
        }
        linear(all, &format!("{prefix}o_proj"), [self.hidden_size, heads * attention.value_dim()], output_bias);
    }

    fn delta_net_tensors(&self, all: &mut Shapes, prefix: &str, net: &DeltaNet) {
        let (heads, values) = (net.value_heads, net.value_heads * net.value_dim);
        for (part, rows) in [("qkv", net.channels()), ("z", values), ("b", heads), ("a", heads)] {
            linear(all, &format!("{prefix}in_proj_{part}"), [rows, self.hidden_size], false);
        }
        all.push((format!("{prefix}conv1d.weight"), vec![net.channels(), 1, net.conv_taps]));
        for (name, len) in [("A_log", heads), ("dt_bias", heads), ("norm.weight", net.value_dim)] {
            vector(all, &format!("{prefix}{name}"), len);
        }
        linear(all, &format!("{prefix}out_proj"), [self.hidden_size, values], false);
    }

    fn latent_tensors(&self, all: &mut Shapes, prefix: &str, latent: &Latent) {
        let (heads, hidden) = (self.attention.heads, self.hidden_size);
        let queries = heads * self.attention.query_dim();
        match latent.query_rank {
            None => linear(all, &format!("{prefix}q_proj"), [queries, hidden], false),
            Some(rank) => {
                linear(all, &format!("{prefix}q_a_proj"), [rank, hidden], false);
                vector(all, &format!("{prefix}q_a_layernorm.weight"), rank);
                linear(all, &format!("{prefix}q_b_proj"), [queries, rank], false);
            }
        }
        linear(all, &format!("{prefix}kv_a_proj_with_mqa"), [latent.rank + latent.turned_dim, hidden], false);
        vector(all, &format!("{prefix}kv_a_layernorm.weight"), latent.rank);
        linear(all, &format!("{prefix}kv_b_proj"), [heads * (latent.plain_dim + latent.value_dim), latent.rank], false);
    }

    fn mlp_tensors(&self, all: &mut Shapes, prefix: &str, layer: usize, extras: &Extras) {
        let hidden = self.hidden_size;
        match extras.experts_of(self, layer) {
            Some(experts) => {
                linear(all, &format!("{prefix}gate"), [experts.count, hidden], extras.mlp_bias);
                if experts.router.bias {
                    vector(all, &format!("{prefix}gate.e_score_correction_bias"), experts.count);
                }
                for expert in 0..experts.count {
                    gated(all, &format!("{prefix}experts.{expert}."), [experts.width, hidden], extras);
                }
                if experts.shared_width > 0 {
                    gated(all, &format!("{prefix}shared_experts."), [experts.shared_width, hidden], extras);
                }
                if extras.shared_expert_gate {
                    linear(all, &format!("{prefix}shared_expert_gate"), [1, hidden], false);
                }
            }
            None if self.mlp.kind == MlpKind::SwiGlu => gated(all, prefix, [self.mlp.width, hidden], extras),
            None => {
                linear(all, &format!("{prefix}up_proj"), [self.mlp.width, hidden], true);
                linear(all, &format!("{prefix}down_proj"), [hidden, self.mlp.width], true);
            }
        }
    }

    /// The experts of a layer; `None` where it has a plain feed-forward layer. [`Extras::experts_of`] knows of more such layers.
    pub fn experts_of(&self, layer: usize) -> Option<&Experts> {
        self.experts.as_ref().filter(|experts| layer >= experts.first_layer)
    }
}

fn linear(all: &mut Shapes, name: &str, shape: [usize; 2], bias: bool) {
    all.push((format!("{name}.weight"), shape.into()));
    if bias {
        all.push((format!("{name}.bias"), vec![shape[0]]));
    }
}

fn vector(all: &mut Shapes, name: &str, len: usize) {
    all.push((name.to_owned(), vec![len]));
}

fn gated(all: &mut Shapes, prefix: &str, [width, hidden]: [usize; 2], extras: &Extras) {
    let parts: &[(&str, usize)] = match extras.gate_up {
        GateUp::Separate => &[("gate_proj", width), ("up_proj", width)],
        GateUp::Concatenated | GateUp::Interleaved => &[("gate_up_proj", 2 * width)],
    };
    for (part, rows) in parts {
        linear(all, &format!("{prefix}{part}"), [*rows, hidden], extras.mlp_bias);
    }
    linear(all, &format!("{prefix}down_proj"), [hidden, width], extras.mlp_bias);
}
