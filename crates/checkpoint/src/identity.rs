//! What this model is to the cluster: the identity that two processes compare before they exchange KV or tokens.

use std::path::Path;

use millrace_types::layout::{KvDtype, KvLayout};
use millrace_types::message::ModelIdentity;

use crate::spec::BLOCK_TOKENS_MAX;
use crate::{Checkpoint, CheckpointError, LayerMixer, ModelConfig};

impl Checkpoint {
    /// How KV of this model is cached. [`crate::ModelSpec::page_map`] says what each page holds.
    ///
    /// Where the layers' caches differ in size, `block_tokens` may be raised to a multiple. A Gated DeltaNet model with dense attention
    /// keeps the layout of its stored KV: one page for each layer, in the first such block whose pages hold a state. With LongRoPE a block has all pages twice:
    /// those of short sequences, then those of long ones.
    ///
    /// # Panics
    /// Never: a configuration's numbers are bounded far below 65,536 when it is read.
    #[must_use]
    pub fn kv_layout(&self, dtype: KvDtype, block_tokens: u16) -> KvLayout {
        let Some(net) = self.config.delta_net().filter(|_| self.config.attention.indexing.is_none()) else {
            return self.spec().kv_layout(dtype, block_tokens);
        };
        let small = |value: usize| u16::try_from(value).expect("bounded when the configuration was read");
        let (parts, kv_heads, head_dim) = self.config.attention.cached();
        let layers = self.config.layers.len() * if self.config.long_rope.is_some() { 2 } else { 1 };
        let (layers, kv_heads, head_dim) = (small(layers), small(kv_heads), small(head_dim));
        let layout = KvLayout { layers, parts, kv_heads, head_dim, block_tokens, dtype };
        let tokens = net.shape.state_bytes().div_ceil(layout.token_bytes()).next_multiple_of(block_tokens.max(1).into());
        KvLayout { block_tokens: small(tokens), ..layout }
    }

    /// The model's identity under its public `name`. Everything that shapes KV beside the layout (weights, rope, norms) is in the
    /// first digest. Reads all weights once.
    #[must_use]
    pub fn identity(&self, name: &str, dtype: KvDtype, block_tokens: u16) -> ModelIdentity {
        ModelIdentity {
            name: name.to_owned(),
            weights: with_config(&self.weights_digest(), &self.config_digest()),
            tokenizer: self.tokenizer_digest(),
            layout: self.kv_layout(dtype, block_tokens),
        }
    }

    /// The public name when the operator gives none.
    #[must_use]
    pub fn default_name(&self) -> String {
        self.config.name.clone()
    }

    /// A second name that stands for the default one: the commit of a snapshot in the Hugging Face cache.
    #[must_use]
    pub fn default_alias(&self) -> Option<String> {
        crate::hub::snapshot_of(self.path()).map(|(_, commit)| commit)
    }
}

/// [`ModelIdentity::weights`].
pub(crate) fn with_config(weights: &[u8; 32], config: &[u8; 32]) -> [u8; 32] {
    *blake3::Hasher::new().update(weights).update(config).finalize().as_bytes()
}

/// Refuses a recurrent state that no block could hold in some KV dtype.
pub(crate) fn check_state_fits(file: &Path, config: &ModelConfig) -> Result<(), CheckpointError> {
    let (parts, kv_heads, head_dim) = config.attention.cached();
    let vector_bytes = KvDtype::Fp8.vector_bytes(head_dim);
    let bytes_max = BLOCK_TOKENS_MAX * parts.count() * kv_heads * vector_bytes;
    if let Some((ngrams, streams)) = config.ngram_embeddings.as_ref().zip(config.gated_streams) {
        let bytes =
            ngrams.conv_taps * ngrams.ngram_size * (streams.count * config.hidden_size + ngrams.head_dim) * size_of::<f32>();
        let field = "bytes of the state that ple_conv_kernel_size and ngram_size ask for";
        crate::parts::count(file, field, bytes, bytes_max)?;
    }

    let bytes = match config.recurrent_mixer() {
        Some(LayerMixer::DeltaNet(net)) => net.shape.state_bytes(),
        Some(LayerMixer::Mamba2(mamba)) => mamba.state_shape().state_bytes(),
        Some(LayerMixer::ShortConv(conv)) => ((conv.taps - 1) * config.hidden_size + 1) * size_of::<f32>(),
        Some(LayerMixer::Attention | LayerMixer::Absent) | None => 0,
    };
    if bytes > bytes_max {
        return Err(CheckpointError::limit(file, "bytes of a linear_attention layer's state", bytes as u64, bytes_max as u64));
    }
    Ok(())
}
