//! What this model is to the cluster: the identity that two processes compare before they exchange KV or tokens.

use std::path::Path;

use millrace_core::layout::{KvCacheDtype, KvDtype, KvLayout};
use millrace_core::message::ModelIdentity;

use crate::{Checkpoint, CheckpointError, Extras, ModelConfig};

/// Most tokens that a block is raised to. A multiple of every block size that can be asked for.
const BLOCK_TOKENS_MAX: usize = 1 << 15;

impl Checkpoint {
    /// Chooses between int8 and FP8 for this model's 8-bit KV, because [`KvDtype`] has one variant for both. Returns what
    /// [`Self::kv_layout`] and an engine's settings must then be given for `dtype`.
    pub fn cache_as(&mut self, dtype: KvCacheDtype) -> KvDtype {
        self.fp8_kv = dtype == KvCacheDtype::Fp8;
        dtype.in_layout()
    }

    /// How KV of this model is cached.
    ///
    /// A recurrent layer keeps its state in its page of a block, so `block_tokens` is raised to the first multiple whose pages hold
    /// one. With LongRoPE a block has two pages for each layer: those of short sequences, then those of long ones.
    ///
    /// # Panics
    /// Never: a configuration's numbers are bounded far below 65,536 when it is read.
    #[must_use]
    pub fn kv_layout(&self, dtype: KvDtype, block_tokens: u16) -> KvLayout {
        let small = |value: usize| u16::try_from(value).expect("bounded when the configuration was read");
        let (parts, kv_heads, head_dim) = self.config.attention.cached();
        let layers = self.config.layers * if self.extras.long_rope.is_some() { 2 } else { 1 };
        let (layers, kv_heads, head_dim) = (small(layers), small(kv_heads), small(head_dim));
        let layout = KvLayout { layers, parts, kv_heads, head_dim, block_tokens, dtype };
        let layout = if self.fp8_kv && dtype == KvDtype::Int8 { layout.with_dtype(KvCacheDtype::Fp8) } else { layout };
        match &self.extras.delta_net {
            Some(net) if layout.cell_bytes() < net.state_bytes() => {
                let tokens = net.state_bytes().div_ceil(layout.token_bytes()).next_multiple_of(block_tokens.max(1).into());
                KvLayout { block_tokens: small(tokens), ..layout }
            }
            _ => layout,
        }
    }

    /// The model's identity under its public `name`. Everything that shapes KV beside the layout (weights, rope, norms) is in the
    /// first digest. Reads all weights once.
    #[must_use]
    pub fn identity(&self, name: &str, dtype: KvDtype, block_tokens: u16) -> ModelIdentity {
        let mut weights = blake3::Hasher::new();
        weights.update(&self.weights_digest()).update(&self.config_digest());
        ModelIdentity {
            name: name.to_owned(),
            weights: *weights.finalize().as_bytes(),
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

/// Refuses a recurrent state that no block could hold in some KV dtype.
pub(crate) fn check_state_fits(file: &Path, config: &ModelConfig, extras: &Extras) -> Result<(), CheckpointError> {
    let (parts, kv_heads, head_dim) = config.attention.cached();
    let vector_bytes = KvCacheDtype::Fp8.vector_bytes(head_dim);
    let bytes_max = BLOCK_TOKENS_MAX * parts.count() * kv_heads * vector_bytes;
    match extras.delta_net.as_ref().map(|net| net.state_bytes()).filter(|&bytes| bytes > bytes_max) {
        Some(bytes) => {
            Err(CheckpointError::limit(file, "bytes of a linear_attention layer's state", bytes as u64, bytes_max as u64))
        }
        None => Ok(()),
    }
}
