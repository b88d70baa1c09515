//! Multi-token prediction heads: layers of the model's own kind, which checkpoints keep after its last layer or under `mtp`.
//!
//! Of several prediction steps only the first is read, and used for every draft token, as in vLLM.

use std::path::Path;

use super::{DraftHead, Result, Stored};
use crate::names::Renames;
use crate::spec::HeadSpec;
use crate::weights::Weights;
use crate::{Checkpoint, CheckpointError, HfOverrides, LayerConfig, LayerMixer, LayerMlp, ModelConfig};

/// Only a head has one of these.
const PROJECTIONS: [&str; 4] = [".eh_proj.weight", ".e_proj.weight", "mtp.fc.weight", "mtp.fc_hidden.weight"];
/// The fields of a config that count the layers of its head.
const LAYER_COUNTS: [&str; 2] = ["num_nextn_predict_layers", "mtp_num_hidden_layers"];
/// What comes before `layers` or `mtp` in some checkpoints.
const PREFIXES: [&str; 3] = ["model.", "language_model.", "model."];
/// Most layers of one prediction step. Nemotron's has two.
const LAYERS_MAX: usize = 8;

/// Qwen's modules beside the layers.
const WHOLE: &Renames = &[
    ("fc.weight", "eh_proj.weight"),
    ("pre_fc_norm_embedding.weight", "enorm.weight"),
    ("pre_fc_norm_hidden.weight", "hnorm.weight"),
    ("norm.weight", "model.norm.weight"),
];
/// The others keep such modules inside a layer.
const INPUTS: [&str; 6] = ["enorm.", "hnorm.", "eh_proj.", "e_proj.", "h_proj.", "hc_head_"];
const FINAL_NORMS: [&str; 2] = ["shared_head.norm.weight", "final_layernorm.weight"];

impl DraftHead {
    /// The model's MTP head, from its own files or from `directory`. `None` if they have none.
    pub fn mtp(model: &Checkpoint, directory: Option<&Path>) -> Result<Option<Self>> {
        if has_pooled_keys(model) && (directory.is_some() || model.tensor_names().any(is_projection)) {
            return Err(CheckpointError::unsupported(model.path(), "MTP head", format!("that of {}", model.config.architecture)));
        }
        let (path, stored) = match directory.filter(|directory| *directory != model.path()) {
            Some(directory) => (directory, Stored::open(directory, &HfOverrides::default())?),
            None if !model.tensor_names().any(is_projection) => return Ok(None),
            None if model.path().is_dir() => (model.path(), Stored::open(model.path(), &model.overrides)?),
            None => return Err(CheckpointError::unsupported(model.path(), "MTP head", "in a GGUF file")),
        };
        let places = || stored.slots.iter().filter_map(|(name, _)| place(name, model.config.layers.len()));
        let last = places().filter(|(_, tensor)| FINAL_NORMS.contains(tensor)).filter_map(|(layer, _)| layer).min();
        let layers = last.filter(|last| *last < LAYERS_MAX).map_or(1, |last| last + 1);
        let stored = stored.renamed(|name| renamed(name, model.config.layers.len(), layers));
        if stored.slots.is_empty() {
            return Ok(None);
        }
        let mut config = ModelConfig {
            layers: vec![LayerConfig::PLAIN; layers],
            layer_table: None,
            tie_word_embeddings: true,
            ..model.config.clone()
        };
        let weights = stored.into_weights(&config)?;
        config.layers = (0..layers).map(|index| layer_of_head(&model.config, &weights, index)).collect();
        if let Some(experts) = &mut config.experts {
            experts.first_layer = 0;
        }

        let spec = HeadSpec::mtp(&config, &model.config);
        if spec.decoder.layers.iter().enumerate().any(|(index, layer)| layer.caches.is_empty() == (index == 0)) {
            return Err(CheckpointError::unsupported(path, "MTP head", "attention in other layers than its first"));
        }
        let digest = (path != model.path()).then(|| config.mtp_digest());
        Self::new(path, config, weights, spec, digest).map(Some)
    }
}

impl Checkpoint {
    /// Whether a node would find an MTP head. Without the weight files, the config says so.
    pub fn has_mtp_head(&self) -> bool {
        if !self.path().is_dir() || self.config.long_rope.is_some() || has_pooled_keys(self) {
            return false;
        }
        if self.has_weights() {
            return self.tensor_names().any(is_projection);
        }
        let Ok(Some(config)) = self.overrides.config(self.path()) else { return false };
        let text = config.object("text_config").ok().flatten().unwrap_or(config);
        LAYER_COUNTS.iter().any(|field| text.get(field).and_then(serde_json::Value::as_u64) > Some(0))
    }
}

fn has_pooled_keys(model: &Checkpoint) -> bool {
    model.config.attention.indexing.as_ref().is_some_and(|indexing| indexing.pool.is_some())
}

fn is_projection(name: &str) -> bool {
    PROJECTIONS.iter().any(|end| name.ends_with(end))
}

/// The head's layer that a tensor is in, if any, and the rest of its name. `None` for a tensor of the model.
fn place(name: &str, model_layers: usize) -> Option<(Option<usize>, &str)> {
    let name = PREFIXES.iter().fold(name, |name, prefix| name.strip_prefix(prefix).unwrap_or(name));
    let numbered = |rest| str::split_once(rest, '.').and_then(|(layer, tensor)| Some((layer.parse::<usize>().ok()?, tensor)));
    let Some(rest) = name.strip_prefix("mtp.") else {
        let (layer, tensor) = numbered(name.strip_prefix("layers.")?)?;
        return Some((Some(layer.checked_sub(model_layers)?), tensor));
    };
    Some(match (rest.strip_prefix("layers.").and_then(numbered), numbered(rest)) {
        // DeepSeek-V4's final norm has the name of Nemotron's input norm.
        (None, Some((layer, "norm.weight"))) => (Some(layer), FINAL_NORMS[0]),
        (Some((layer, tensor)), _) | (None, Some((layer, tensor))) => (Some(layer), tensor),
        (None, None) => (None, rest),
    })
}

/// A tensor's name in a model that has only the head's first `layers` layers.
fn renamed(name: &str, model_layers: usize, layers: usize) -> Option<String> {
    match place(name, model_layers)? {
        (None, tensor) => WHOLE.iter().find(|(own, _)| *own == tensor).map(|(_, canonical)| (*canonical).into()),
        (Some(layer), _) if layer >= layers => None,
        (Some(_), tensor) if FINAL_NORMS.contains(&tensor) => Some("model.norm.weight".into()),
        (Some(0), tensor) if INPUTS.iter().any(|start| tensor.starts_with(start)) => Some(tensor.into()),
        (Some(layer), tensor) => Some(format!("model.layers.{layer}.{tensor}")),
    }
}

/// A layer of `model`'s head, which has the parts whose tensors are there.
fn layer_of_head(model: &ModelConfig, weights: &Weights, index: usize) -> LayerConfig {
    let has = |part: &str| weights.names().any(|name| name.starts_with(&format!("model.layers.{index}.{part}")));
    let mixer = if has("self_attn.") { LayerMixer::Attention } else { LayerMixer::Absent };
    let mlp = match (model.experts.is_some() && has("mlp.gate."), has("mlp.")) {
        (true, _) => LayerMlp::Experts,
        (false, true) => LayerMlp::Dense,
        (false, false) => LayerMlp::Absent,
    };
    LayerConfig {
        mixer,
        mlp,
        window: model.attention.compression.as_ref().map(|compression| compression.window),
        rotary: model.layers.iter().any(|layer| model.rotates(layer)),
        ..LayerConfig::PLAIN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_prediction_step_is_named_as_a_model() {
        for (name, layers, own) in [
            ("model.layers.60.mlp.gate.weight", 1, None),
            ("model.layers.61.mlp.gate.weight", 1, Some("model.layers.0.mlp.gate.weight")),
            ("model.layers.61.shared_head.norm.weight", 1, Some("model.norm.weight")),
            ("model.layers.62.enorm.weight", 1, None),
            ("model.language_model.mtp.pre_fc_norm_hidden.weight", 1, Some("hnorm.weight")),
            ("mtp.layers.0.eh_proj.weight", 2, Some("eh_proj.weight")),
            ("mtp.layers.1.norm.weight", 2, Some("model.layers.1.norm.weight")),
            ("mtp.0.norm.weight", 1, Some("model.norm.weight")),
            ("mtp.0.hc_head_fn", 1, Some("hc_head_fn")),
        ] {
            assert_eq!(renamed(name, 61, layers).as_deref(), own, "{name}");
        }
    }
}
