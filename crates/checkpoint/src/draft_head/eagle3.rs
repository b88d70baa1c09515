//! EAGLE-3 heads, as EAGLE, `SpecForge` and the speculators library save them. Settings mean what they mean in vLLM's `llama_eagle3.py`.

use std::path::Path;

use serde_json::Value;

use super::{DraftHead, Result, Stored};
use crate::json_file::JsonFile;
use crate::mapping::MappedFile;
use crate::spec::{Eagle3, HeadSpec};
use crate::weights::Weights;
use crate::{Checkpoint, CheckpointError, HfOverrides, ModelConfig, directory, directory_config, lora, misplaced};

/// The weights of the heads that EAGLE's authors publish.
pub(crate) const PICKLED_WEIGHTS: &str = "pytorch_model.bin";
/// The speculators library keeps the layer's settings apart.
const LAYER_CONFIG: &str = "transformer_layer_config";
const TAPS: &str = "eagle_aux_hidden_state_layer_ids";
const TAPS_MAX: usize = 16;

impl DraftHead {
    /// The EAGLE-3 head in `directory`, which was trained for `model`.
    pub fn eagle3(model: &Checkpoint, directory: &Path) -> Result<Self> {
        std::fs::metadata(directory)
            .map_err(|error| CheckpointError::io(directory, misplaced::explain_missing(directory, error)))?;
        let not_a_head = |reason: &str| CheckpointError::NotAModel { file: directory.into(), reason: reason.into() };
        let json = HfOverrides::default().config(directory)?.ok_or_else(|| not_a_head("there is no config.json"))?;
        let stored = open(directory)?.renamed(|name| Some(renamed(name)));
        if !stored.has("model.layers.0.hidden_norm.weight") {
            return Err(not_a_head("it is no EAGLE-3 head, whose layer has a hidden_norm"));
        }
        let mut config = layer_config(directory, &json)?;
        (config.max_positions, config.tie_word_embeddings) = (model.config.max_positions, !stored.has("lm_head.weight"));
        let has_embedding = stored.has("model.embed_tokens.weight");
        let weights = stored.into_weights(&config)?;
        let eagle = json.object("eagle_config")?.unwrap_or_else(|| json.clone());
        let own = Eagle3 {
            taps: eagle.flag("use_aux_hidden_state", true)?.then(|| taps(&json, &eagle, model.config.layers.len())).transpose()?,
            has_embedding,
            norm_before_fc: eagle.flag("norm_before_fc", json.is_true("norm_before_fc")?)?,
            fc_norm: json.is_true("fc_norm")?,
            norm_before_residual: json.flag("norm_before_residual", json.has(LAYER_CONFIG))?,
            norm_output: json.is_true("norm_output")?,
            token_ids: token_ids(&json, &weights, &config)?,
        };
        check_fit(&json, (&config, &own), model)?;
        let spec = HeadSpec::eagle3(&config, own, &model.config);
        let digest = config.digest();
        Self::new(directory, config, weights, spec, Some(digest))
    }
}

fn open(directory: &Path) -> Result<Stored> {
    let pickled = directory.join(PICKLED_WEIGHTS);
    if !(directory::lacks_weights(directory) && pickled.exists()) {
        return Stored::open(directory, &HfOverrides::default());
    }
    let (file, mut weights) = (MappedFile::open(&pickled)?, Weights::default());
    let slots = lora::pickle::read(&file)?;
    weights.digested.push(0..file.bytes().len());
    weights.files.push(file);
    Ok(Stored { weights, slots })
}

fn renamed(name: &str) -> String {
    let name = name.trim_start_matches("model.").replace("midlayer.", "layers.0.");
    if ["layers.", "embed_tokens.", "norm."].iter().any(|start| name.starts_with(start)) { format!("model.{name}") } else { name }
}

/// The head's layer as a model. Its `architectures` name classes of the library that trained it.
fn layer_config(directory: &Path, json: &JsonFile) -> Result<ModelConfig> {
    let layer = json.object(LAYER_CONFIG)?.unwrap_or_else(|| json.clone());
    layer.only("model_type", &["llama", "qwen3"])?;
    let fields = layer.fields().filter(|field| *field != "architectures");
    let mut fields: serde_json::Map<_, _> =
        fields.filter_map(|field| Some((field.to_owned(), layer.get(field)?.clone()))).collect();
    fields.entry("model_type").or_insert("llama".into());
    let overrides = HfOverrides::default().of_pending(Value::Object(fields));
    let (config, _) = directory_config::read(directory, crate::model_name(directory), &overrides)?;
    match (config.layers.len(), config.layers[0].window) {
        (1, None) => Ok(config),
        (1, Some(window)) => Err(CheckpointError::unsupported(&json.path, "sliding_window", window)),
        (layers, _) => Err(CheckpointError::unsupported(&json.path, "num_hidden_layers", layers)),
    }
}

/// In the order of the layers, whatever that of the list.
fn taps(json: &JsonFile, eagle: &JsonFile, layers: usize) -> Result<Vec<usize>> {
    let listed = eagle.tokens(TAPS)?.or(json.tokens(TAPS)?).filter(|listed| !listed.is_empty());
    let default = || vec![2, layers / 2, layers.wrapping_sub(3)];
    let mut taps = listed.map_or_else(default, |listed| listed.into_iter().map(|tap| tap as usize).collect());
    taps.sort_unstable();
    match taps.len() <= TAPS_MAX && taps.iter().all(|tap| *tap <= layers) {
        true => Ok(taps),
        false => json.wrong(TAPS, &format!("must name at most {TAPS_MAX} of the served model's {layers} layers")),
    }
}

/// `d2t` has the distance from each token of the draft vocabulary to the model's.
fn token_ids(json: &JsonFile, weights: &Weights, config: &ModelConfig) -> Result<Vec<u32>> {
    let count = json.count("draft_vocab_size")?.unwrap_or(config.vocab_size);
    if count == config.vocab_size {
        return Ok(Vec::new());
    }
    let distances = weights.integers("d2t").filter(|all| all.len() == count && count > 0 && !config.tie_word_embeddings);
    let id = |(index, distance): (usize, f32)| u32::try_from((index as i64).checked_add(distance as i64)?).ok();
    let ids = distances.and_then(|all| all.into_iter().enumerate().map(id).collect::<Option<Vec<u32>>>());
    match ids.filter(|ids| ids.iter().all(|id| (*id as usize) < config.vocab_size)) {
        Some(ids) => Ok(ids),
        None => {
            json.wrong("draft_vocab_size", &format!("needs an lm_head, and a tensor d2t that maps {count} tokens to the model's"))
        }
    }
}

fn check_fit(json: &JsonFile, (config, own): (&ModelConfig, &Eagle3), model: &Checkpoint) -> Result<()> {
    let (served, shares) = (&model.config, !own.has_embedding || config.tie_word_embeddings || own.taps.is_none());
    let tapped = json.count("target_hidden_size")?.unwrap_or(config.hidden_size);
    let sizes = [
        ("vocab_size", config.vocab_size, served.vocab_size),
        ("target_hidden_size", tapped, served.hidden_size),
        ("hidden_size", if shares { config.hidden_size } else { tapped }, served.hidden_size),
    ];
    if let Some((field, own, other)) = sizes.into_iter().find(|(_, own, other)| own != other) {
        return json.wrong(field, &format!("is {own}, but the served model has {other}; the head was trained for another model"));
    }
    if let Some(streams) = served.gated_streams {
        return Err(CheckpointError::unsupported(&json.path, "the served model's hc_count", streams.count));
    }
    match (&served.long_rope, &served.streams) {
        (None, None) => Ok(()),
        (Some(_), _) => Err(CheckpointError::unsupported(&json.path, "the served model's RoPE", "longrope")),
        (_, Some(streams)) => Err(CheckpointError::unsupported(&json.path, "the served model's hc_mult", streams.count)),
    }
}
