//! Trained draft heads: a model's own MTP head, and EAGLE-3 heads.
//!
//! A head is opened as a small checkpoint of its own, so the model's names, digests and fingerprint do not depend on it.

mod eagle3;
mod mtp;
mod mtp_gguf;

use std::path::Path;

pub(crate) use self::eagle3::PICKLED_WEIGHTS;
use crate::quantized::Method;
use crate::spec::HeadSpec;
use crate::weights::{Slot, Weights};
use crate::{Checkpoint, CheckpointError, GenerationDefaults, HfOverrides, ModelConfig, Parts, directory};

type Result<T> = std::result::Result<T, CheckpointError>;

/// A head whose tensors are all there, with their shapes.
pub struct DraftHead {
    /// Its tensors.
    pub checkpoint: Checkpoint,
    /// What it computes.
    pub spec: HeadSpec,
    /// Equal for two heads of one model exactly if they have the same KV.
    pub id: [u8; 16],
}

/// The tensors of a directory under the names that its files give them.
struct Stored {
    weights: Weights,
    slots: Vec<(String, Slot)>,
}

impl Stored {
    fn open(directory: &Path, overrides: &HfOverrides) -> Result<Self> {
        let method = overrides.config(directory)?.map(|json| Method::read(&json)).transpose()?.flatten();
        directory::stored_tensors(directory, method.as_ref()).map(|(weights, slots)| Self { weights, slots })
    }

    /// Keeps the tensors that `rename` names.
    fn renamed(self, rename: impl Fn(&str) -> Option<String>) -> Self {
        let slots = self.slots.into_iter().filter_map(|(name, slot)| Some((rename(&name)?, slot))).collect();
        Self { slots, ..self }
    }

    fn has(&self, tensor: &str) -> bool {
        self.slots.iter().any(|(name, _)| name == tensor)
    }

    fn into_weights(self, config: &ModelConfig) -> Result<Weights> {
        directory::with_canonical_names(self.weights, config, self.slots)
    }
}

impl DraftHead {
    /// A head from another directory than the model's is told from others by its weights and by `config_digest`. The model's own has none.
    fn new(path: &Path, config: ModelConfig, weights: Weights, spec: HeadSpec, config_digest: Option<[u8; 32]>) -> Result<Self> {
        weights.check(path, spec.weights())?;
        let (text, generation) = (Err("it is a draft head".into()), GenerationDefaults::default());
        let parts = Parts { config, text, generation, weights, tokenizer_digest: [0; 32] };
        let checkpoint = Checkpoint::from_parts(path, parts, &HfOverrides::default());
        let mut hasher = blake3::Hasher::new_derive_key("millrace 2026 draft head v1");
        if let Some(config_digest) = config_digest {
            hasher.update(&checkpoint.weights_digest()).update(&config_digest);
            spec.taps.iter().for_each(|tap| _ = hasher.update(&(*tap as u64).to_le_bytes()));
        }
        let id = *hasher.finalize().as_bytes().first_chunk().expect("a digest has 32 bytes");
        Ok(Self { checkpoint, spec, id })
    }
}
