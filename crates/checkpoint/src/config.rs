//! A model's description, checked once: its counts, its list of layers (`layers`), and the parts that they share (`parts`).
//!
//! Both readers (Hugging Face and GGUF) end here, so a limit or a rule is written down once. Says nothing of how a file spells a field.

use crate::parts::{WINDOW_MAX, count};
use crate::recurrent::CONV_TAPS_MAX;
use crate::{
    Activation, Architecture, Attention, AttentionKind, CheckpointError, DeltaNet, Experts, GatedStreams, LayerConfig, LayerMixer,
    LayerMlp, LayerTable, LongRope, Mlp, NgramEmbeddings, Norm, NormKind, Positions, Rope, Scaling, Streams,
};
use std::path::Path;

/// Most decoder layers (the largest models in use have 126).
pub(crate) const LAYERS_MAX: usize = 1024;
/// Most attention heads in a layer.
pub(crate) const HEADS_MAX: usize = 1024;
/// Widest head.
pub const HEAD_DIM_MAX: usize = 1024;
/// Widest hidden state.
pub(crate) const HIDDEN_MAX: usize = 1 << 17;
/// Widest feed-forward state.
pub(crate) const INTERMEDIATE_MAX: usize = 1 << 20;
/// Most token ids.
pub(crate) const VOCAB_MAX: usize = 1 << 22;
/// Longest context, in tokens.
pub(crate) const POSITIONS_MAX: usize = 1 << 24;
/// Most token ids that end an answer.
const EOS_MAX: usize = 64;

/// A model's description. Valid by construction: every count is at least 1 and at most its limit, heads divide evenly.
#[derive(Debug, Clone, PartialEq)]
pub struct ModelConfig {
    /// The name of the file or directory, without its ending. Not part of the fingerprint.
    pub name: String,
    /// The family. Not part of the fingerprint, and nothing that computes asks for it.
    pub architecture: Architecture,
    /// Token ids are below this.
    pub vocab_size: usize,
    /// Width of the hidden state.
    pub hidden_size: usize,
    /// The decoder layers, in the order of computation.
    pub layers: Vec<LayerConfig>,
    /// The norms.
    pub norm: Norm,
    /// How a token's position gets in.
    pub positions: Positions,
    /// RoPE rotates only so many leading elements of a head.
    pub rotary_dim: Option<usize>,
    /// Replaces [`Rope::turn_scale`] as the factor of cosines and sines.
    pub rope_scale: Option<f64>,
    /// The RoPE of sliding-window layers, where it differs from that of the others.
    pub window_rope: Option<Rope>,
    /// The RoPE of long sequences.
    pub long_rope: Option<LongRope>,
    /// How the layers attend.
    pub attention: Attention,
    /// The input projections of Gated DeltaNet layers are stored as `in_proj_qkvz` and `in_proj_ba`, key head by key head.
    pub delta_inputs_by_head: bool,
    /// With [`DeltaNet::kimi`]: the logarithm of a decay is this times a sigmoid, and not a negated softplus.
    pub decay_lower_bound: Option<f64>,
    /// The feed-forward layers.
    pub mlp: Mlp,
    /// What stands in for them in some layers.
    pub experts: Option<Experts>,
    /// Embeddings are multiplied by this.
    pub embedding_scale: Option<f64>,
    /// The outputs of attention and of the MLP are multiplied by this before they join the residual stream.
    pub residual_scale: Option<f64>,
    /// Logits are multiplied by this.
    pub logit_scale: Option<f64>,
    /// Logits become `cap * tanh(logit / cap)`.
    pub logit_softcap: Option<f64>,
    /// Each layer ends by multiplying the hidden state by a learned number.
    pub layer_scales: bool,
    /// Per-layer embeddings.
    pub layer_table: Option<LayerTable>,
    /// With [`Attention::indexing`]: hyper-connections.
    pub streams: Option<Streams>,
    /// With [`Self::streams`]: the final norm takes their mean.
    pub mean_of_streams: bool,
    /// With [`Norm::skips_inputs`]: residual streams whose gates have the only norms of the hidden state.
    pub gated_streams: Option<GatedStreams>,
    /// With [`Self::gated_streams`]: what some layers first add to them.
    pub ngram_embeddings: Option<NgramEmbeddings>,
    /// Context length, in tokens.
    pub max_positions: usize,
    /// The output head is the embedding matrix; there is no `lm_head.weight`.
    pub tie_word_embeddings: bool,
    /// Token that opens a text, if the model has one.
    pub bos: Option<u32>,
    /// Tokens that end an answer; may be empty.
    pub eos: Vec<u32>,
}

impl ModelConfig {
    /// A Llama of these sizes, as the base of a struct literal. It has no name, vocabulary or context yet.
    pub fn dense(hidden_size: usize, layers: usize, attention: Attention, mlp: Mlp) -> Self {
        Self {
            name: String::new(),
            architecture: Architecture::Llama,
            vocab_size: 0,
            hidden_size,
            layers: vec![LayerConfig::PLAIN; layers],
            norm: Norm::new(NormKind::Rms, 1e-5),
            positions: Positions::Rotary(Rope { theta: 1e4, scaling: Scaling::Plain }),
            rotary_dim: None,
            rope_scale: None,
            window_rope: None,
            long_rope: None,
            attention,
            delta_inputs_by_head: false,
            decay_lower_bound: None,
            mlp,
            experts: None,
            embedding_scale: None,
            residual_scale: None,
            logit_scale: None,
            logit_softcap: None,
            layer_scales: false,
            layer_table: None,
            streams: None,
            mean_of_streams: false,
            gated_streams: None,
            ngram_embeddings: None,
            max_positions: 0,
            tie_word_embeddings: false,
            bos: None,
            eos: Vec::new(),
        }
    }

    /// [`LayerConfig::window`] of each layer.
    pub fn windows(&self) -> Vec<Option<usize>> {
        self.layers.iter().map(|layer| layer.window).collect()
    }

    /// Whether positions are rotary, and not turned off in all layers.
    pub fn has_rope(&self) -> bool {
        self.positions != Positions::Learned && self.layers.iter().any(|layer| layer.rotary)
    }

    /// Elements of a head that RoPE rotates.
    pub fn rotated(&self) -> usize {
        self.rotary_dim.unwrap_or(self.attention.turned_dim())
    }

    /// What its Gated DeltaNet layers are, if it has some.
    pub fn delta_net(&self) -> Option<DeltaNet> {
        if let Some(LayerMixer::DeltaNet(net)) = self.recurrent_mixer() { Some(net) } else { None }
    }

    /// The mixer of all its recurrent layers, if it has some.
    pub(crate) fn recurrent_mixer(&self) -> Option<LayerMixer> {
        self.layers.iter().map(|layer| layer.mixer).find(|mixer| mixer.is_recurrent())
    }

    /// Whether RoPE rotates the queries and keys of one of its layers.
    pub(crate) fn rotates(&self, layer: &LayerConfig) -> bool {
        layer.rotary && !layer.mixer.is_recurrent() && self.positions != Positions::Learned
    }

    /// Elements of a head that RoPE rotates in sliding-window layers.
    pub(crate) fn window_rotated(&self) -> usize {
        self.attention.window_heads.as_ref().map_or(self.rotated(), |heads| heads.head_dim)
    }

    pub(crate) fn has_windows(&self) -> bool {
        self.layers.iter().any(|layer| layer.window.is_some())
    }

    /// Gives each layer its window.
    pub(crate) fn set_windows(&mut self, windows: Vec<Option<usize>>) {
        assert_eq!(windows.len(), self.layers.len(), "a reader gives each layer its window");
        for (layer, window) in self.layers.iter_mut().zip(windows) {
            layer.window = window;
        }
    }

    /// Puts `experts` into all layers from [`Experts::first_layer`] on.
    pub(crate) fn add_experts(&mut self, experts: Experts) {
        for layer in self.layers.iter_mut().skip(experts.first_layer) {
            layer.mlp = LayerMlp::Experts;
        }
        self.experts = Some(experts);
    }

    /// Refuses zero, absurd and contradicting numbers by the name of their field.
    pub(crate) fn validate(self, file: &Path) -> Result<Self, CheckpointError> {
        count(file, "vocab_size", self.vocab_size, VOCAB_MAX)?;
        count(file, "hidden_size", self.hidden_size, HIDDEN_MAX)?;
        count(file, "intermediate_size", self.mlp.width, INTERMEDIATE_MAX)?;
        count(file, "num_hidden_layers", self.layers.len(), LAYERS_MAX)?;
        count(file, "max_position_embeddings", self.max_positions, POSITIONS_MAX)?;
        if !(self.norm.eps > 0.0 && self.norm.eps < 1.0) {
            let reason = format!("{} is not between 0 and 1", self.norm.eps);
            return Err(CheckpointError::malformed(file, "rms_norm_eps", reason));
        }

        self.validate_attention(file)?;
        if let Some(experts) = &self.experts {
            experts.validate(file, self.layers.len())?;
        }
        self.validate_tokens(file)?;
        self.validate_factors(file)?;
        if let Some(streams) = &self.streams {
            streams.validate(file)?;
        }
        if let Some(table) = self.layer_table {
            table.validate(file, self.vocab_size)?;
        }
        self.validate_states(file)?;
        Ok(self)
    }

    fn validate_attention(&self, file: &Path) -> Result<(), CheckpointError> {
        let attention = &self.attention;
        // MLA needs no rotary key in a model without RoPE.
        let lacks_rotary_key = attention.turned_dim() == 0 && !self.has_rope();
        attention.validate(file, self.positions != Positions::Learned && !lacks_rotary_key)?;
        if let Some(heads) = &attention.window_heads {
            Attention::new(attention.heads, AttentionKind::Grouped(heads.clone())).validate(file, true)?;
        }
        for window in self.layers.iter().filter_map(|layer| layer.window) {
            count(file, "sliding_window", window, WINDOW_MAX)?;
        }

        if let Positions::Rotary(rope) = &self.positions {
            rope.validate(file, self.rotated())?;
        }
        if let Some(rope) = &self.window_rope {
            rope.validate(file, self.window_rotated())?;
        }
        if let Some(long) = &self.long_rope {
            long.rope.validate(file, self.rotated())?;
        }

        if let Some(indexing) = &attention.indexing {
            indexing.validate(file, self)?;
        }
        if let Some(compression) = &attention.compression {
            compression.validate(file, self)?;
        }
        Ok(())
    }

    fn validate_factors(&self, file: &Path) -> Result<(), CheckpointError> {
        let (alpha, limit) = match self.mlp.activation {
            Activation::Clamped { alpha, limit } => (Some(alpha), Some(limit)),
            Activation::ClampedSilu { limit } => (None, Some(limit)),
            Activation::Silu | Activation::Gelu | Activation::Relu2 => (None, None),
        };
        let factors = [
            ("final_logit_softcapping", self.logit_softcap),
            ("rope_scaling.attention_factor", self.rope_scale),
            ("attn_logit_softcapping", self.attention.softcap),
            ("embedding_multiplier", self.embedding_scale),
            ("residual_multiplier", self.residual_scale),
            ("logits_scaling", self.logit_scale),
            ("swiglu_alpha", alpha),
            ("swiglu_limit", limit),
        ];
        for (field, factor) in factors {
            if let Some(wrong) = factor.filter(|&factor| !(factor > 0.0 && (factor as f32).is_normal())) {
                return Err(CheckpointError::malformed(file, field, format!("{wrong} is not a number above 0")));
            }
        }
        Ok(())
    }

    fn validate_states(&self, file: &Path) -> Result<(), CheckpointError> {
        let recurrent = self.recurrent_mixer();
        let is_alike = |layer: &LayerConfig| !layer.mixer.is_recurrent() || Some(layer.mixer) == recurrent;
        assert!(self.layers.iter().all(is_alike), "the digest and the kernels take one shape for all recurrent layers");

        match recurrent {
            Some(LayerMixer::DeltaNet(net)) => net.validate(file)?,
            Some(LayerMixer::Mamba2(mamba)) => mamba.validate(file)?,
            Some(LayerMixer::ShortConv(conv)) => count(file, "conv_L_cache", conv.taps, CONV_TAPS_MAX)?,
            Some(LayerMixer::Attention | LayerMixer::Absent) | None => {}
        }
        crate::identity::check_state_fits(file, self)
    }

    fn validate_tokens(&self, file: &Path) -> Result<(), CheckpointError> {
        if self.eos.len() > EOS_MAX {
            return Err(CheckpointError::limit(file, "eos_token_id count", self.eos.len() as u64, EOS_MAX as u64));
        }
        let named = self.bos.iter().map(|id| ("bos_token_id", id)).chain(self.eos.iter().map(|id| ("eos_token_id", id)));
        for (field, &id) in named {
            if id as usize >= self.vocab_size {
                let reason = format!("{id} is not below vocab_size {}", self.vocab_size);
                return Err(CheckpointError::malformed(file, field, reason));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Grouped, Groups, Latent, MlpKind, Router, Score};

    fn sound() -> ModelConfig {
        let grouped = Grouped { kv_heads: 2, head_dim: 4, joined: false, norms: false };
        let attention = Attention::new(4, AttentionKind::Grouped(grouped));
        ModelConfig {
            name: "t".into(),
            vocab_size: 32,
            max_positions: 64,
            tie_word_embeddings: true,
            bos: Some(1),
            eos: vec![2],
            ..ModelConfig::dense(16, 2, attention, Mlp::new(24, MlpKind::SwiGlu))
        }
    }

    /// Multi-head latent attention and a mixture of experts.
    fn latent() -> ModelConfig {
        let latent = Latent { query_rank: Some(12), rank: 8, plain_dim: 4, turned_dim: 2, value_dim: 4, pairs: true };
        let groups = Some(Groups { count: 4, chosen: 2, best: 2 });
        let router = Router { score: Score::Sigmoid, bias: true, groups, normalised: true, scale: 1.5 };
        let mut config = ModelConfig { attention: Attention::new(4, AttentionKind::Latent(latent)), ..sound() };
        config.add_experts(Experts { shared_width: 8, first_layer: 1, router, ..Experts::top_k(8, 3, 8) });
        config
    }

    fn grouped(config: &mut ModelConfig) -> &mut Grouped {
        let AttentionKind::Grouped(grouped) = &mut config.attention.kind else { panic!("it is grouped") };
        grouped
    }

    fn of_latent(config: &mut ModelConfig) -> &mut Latent {
        let AttentionKind::Latent(latent) = &mut config.attention.kind else { panic!("it has a latent") };
        latent
    }

    fn experts(config: &mut ModelConfig) -> &mut Experts {
        config.experts.as_mut().expect("it has experts")
    }

    fn refuse(sound: ModelConfig, field: &str, change: impl FnOnce(&mut ModelConfig)) {
        let mut config = sound;
        change(&mut config);
        let message = config.validate(Path::new("dir/config.json")).unwrap_err().to_string();
        assert!(message.contains(field) && message.contains("config.json"), "{message}");
    }

    #[test]
    fn each_bad_number_is_named() {
        refuse(sound(), "num_attention_heads", |c| c.attention.heads = 0);
        refuse(sound(), "num_key_value_heads", |c| grouped(c).kv_heads = 0);
        refuse(sound(), "num_key_value_heads", |c| grouped(c).kv_heads = 3);
        refuse(sound(), "num_hidden_layers", |c| c.layers = vec![LayerConfig::PLAIN; LAYERS_MAX + 1]);
        refuse(sound(), "vocab_size", |c| c.vocab_size = usize::MAX);
        refuse(sound(), "head_dim", |c| grouped(c).head_dim = 5);
        refuse(sound(), "sliding_window", |c| c.layers[1].window = Some(0));
        refuse(sound(), "rms_norm_eps", |c| c.norm.eps = f64::NAN);
        refuse(sound(), "rope_theta", |c| c.positions = Positions::Rotary(Rope { theta: f64::NAN, scaling: Scaling::Plain }));
        refuse(sound(), "bos_token_id", |c| c.bos = Some(32));
        refuse(sound(), "eos_token_id", |c| c.eos = vec![2, 32]);
        refuse(sound(), "eos_token_id count", |c| c.eos = vec![2; EOS_MAX + 1]);
        assert!(sound().validate(Path::new("x")).is_ok());
    }

    #[test]
    fn each_bad_number_of_latents_and_experts_is_named() {
        refuse(latent(), "q_lora_rank", |c| of_latent(c).query_rank = Some(0));
        refuse(latent(), "kv_lora_rank", |c| of_latent(c).rank = crate::parts::LATENT_MAX + 1);
        refuse(latent(), "qk_nope_head_dim", |c| of_latent(c).plain_dim = 0);
        refuse(latent(), "qk_rope_head_dim", |c| of_latent(c).turned_dim = 3);
        refuse(latent(), "v_head_dim", |c| of_latent(c).value_dim = usize::MAX);
        refuse(latent(), "n_routed_experts", |c| experts(c).count = usize::MAX);
        refuse(latent(), "num_experts_per_tok", |c| experts(c).chosen = 0);
        refuse(latent(), "num_experts_per_tok is 5, the limit is 4", |c| experts(c).chosen = 5);
        refuse(latent(), "moe_intermediate_size", |c| experts(c).width = 0);
        refuse(latent(), "n_shared_experts", |c| experts(c).shared_width = usize::MAX);
        refuse(latent(), "routed_scaling_factor", |c| experts(c).router.scale = f64::INFINITY);
        refuse(latent(), "n_group", |c| experts(c).router.groups = Some(Groups { count: 3, chosen: 1, best: 2 }));
        refuse(latent(), "n_group", |c| experts(c).router.groups = Some(Groups { count: 0, chosen: 1, best: 2 }));
        refuse(latent(), "n_group", |c| experts(c).router.groups = Some(Groups { count: 8, chosen: 8, best: 2 }));
        refuse(latent(), "topk_group", |c| experts(c).router.groups = Some(Groups { count: 4, chosen: 5, best: 2 }));
        assert!(latent().validate(Path::new("x")).is_ok());
    }

    #[test]
    fn digest_covers_shape_and_not_the_name() {
        let base = sound().digest();
        assert_eq!(ModelConfig { name: "other".into(), ..sound() }.digest(), base);
        assert_ne!(ModelConfig { layers: vec![LayerConfig::PLAIN; 3], ..sound() }.digest(), base);
        assert_ne!(ModelConfig { eos: vec![2, 3], ..sound() }.digest(), base);
        let changed = |sound: fn() -> ModelConfig, change: fn(&mut ModelConfig)| {
            let mut config = sound();
            change(&mut config);
            assert_ne!(config.digest(), sound().digest());
        };
        changed(sound, |c| c.positions = Positions::Rotary(Rope { theta: 1e5, scaling: Scaling::Plain }));
        changed(sound, |c| c.positions = Positions::Learned);
        changed(sound, |c| c.norm.kind = NormKind::Layer);
        changed(sound, |c| c.layers[1].window = Some(32));
        changed(sound, |c| grouped(c).norms = true);
        changed(sound, |c| c.layers[1].rotary = false);
        changed(sound, |c| c.layers[1].mixer = LayerMixer::Absent);
        changed(latent, |c| c.layers[1].mlp = LayerMlp::Dense);
        changed(latent, |c| of_latent(c).query_rank = None);
        changed(latent, |c| experts(c).router.groups = None);
        changed(latent, |c| experts(c).router.score = Score::Softmax);
    }
}
