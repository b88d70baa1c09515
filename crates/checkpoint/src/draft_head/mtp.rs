//! Multi-token prediction heads: layers of the model's own kind, which checkpoints keep after its last layer or under `mtp`.
//!
//! Of several prediction steps only the first is read, and used for every draft token, as in vLLM.

use std::path::Path;

use super::{DraftHead, Result, Stored, mtp_gguf};
use crate::names::Renames;
use crate::spec::HeadSpec;
use crate::weights::Weights;
use crate::{Checkpoint, CheckpointError, HfOverrides, LayerConfig, LayerMixer, LayerMlp, ModelConfig};

/// Only a head has one of these.
const PROJECTIONS: [&str; 4] = [".eh_proj.weight", ".e_proj.weight", "mtp.fc.weight", "mtp.fc_hidden.weight"];
/// The fields of a config that count the layers of its head.
const LAYER_COUNTS: [&str; 3] = ["num_nextn_predict_layers", "mtp_num_hidden_layers", "num_mtp_layers"];
/// What comes before `layers` or `mtp` in some checkpoints.
const PREFIXES: [&str; 3] = ["model.", "language_model.", "model."];
/// Most layers of one prediction step. Nemotron's has two.
const LAYERS_MAX: usize = 8;

/// Qwen's modules beside the layers.
const WHOLE: &Renames = &[
    ("fc.weight", "eh_proj.weight"),
    ("fc_embedding.weight", "e_proj.weight"),
    ("fc_hidden.weight", "h_proj.weight"),
    ("pre_fc_norm_embedding.weight", "enorm.weight"),
    ("pre_fc_norm_hidden.weight", "hnorm.weight"),
    ("norm.weight", "model.norm.weight"),
];
/// Qwen4 has this module in place of a final norm.
const STREAM_MIXER: &str = "hyper_connection_mixer.";
/// The others keep such modules inside a layer.
const INPUTS: [&str; 6] = ["enorm.", "hnorm.", "eh_proj.", "e_proj.", "h_proj.", "hc_head_"];
const FINAL_NORMS: [&str; 2] = ["shared_head.norm.weight", "final_layernorm.weight"];

impl DraftHead {
    /// The model's MTP head, from its own files or from `source`, a directory or a GGUF file. `None` if they have none.
    pub fn mtp(model: &Checkpoint, source: Option<&Path>) -> Result<Option<Self>> {
        let path = source.unwrap_or(model.path());
        if path == model.path() && !model.tensor_names().any(is_projection) {
            return Ok(None);
        }

        let mut config =
            ModelConfig { layers: vec![LayerConfig::PLAIN], layer_table: None, tie_word_embeddings: true, ..model.config.clone() };
        // GLM-5.3-Flash's head has one residual stream.
        if config.mean_of_streams {
            config.streams = None;
            config.mean_of_streams = false;
        }
        let weights = if path.is_file() {
            mtp_gguf::weights(path, &config, model.config.layers.len())?
        } else {
            directory_weights(path, model, &mut config)?
        };
        if weights.names().next().is_none() {
            return Ok(None);
        }

        let layers = config.layers.len();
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
        if self.config.long_rope.is_some() {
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

/// The tensors of the first prediction step in a directory. `head` gets as many layers as that step has.
fn directory_weights(directory: &Path, model: &Checkpoint, head: &mut ModelConfig) -> Result<Weights> {
    let overrides = if directory == model.path() { &model.overrides } else { &HfOverrides::default() };
    let stored = Stored::open(directory, overrides)?;
    let model_layers = model.config.layers.len();

    let places = stored.slots.iter().filter_map(|(name, _)| place(name, model_layers));
    let last = places.filter(|(_, tensor)| FINAL_NORMS.contains(tensor)).filter_map(|(layer, _)| layer).min();
    let layers = last.filter(|last| *last < LAYERS_MAX).map_or(1, |last| last + 1);
    head.layers = vec![LayerConfig::PLAIN; layers];
    stored.renamed(|name| renamed(name, model_layers, layers)).into_weights(head)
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
        (None, tensor) if tensor.starts_with(STREAM_MIXER) => Some(format!("model.{tensor}")),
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
