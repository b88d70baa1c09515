//! How a model's hidden states become embeddings, from its sentence-transformers files: `modules.json` and the pooling module's config.

use std::path::{Component, Path};

use millrace_core::message::Pooling;
use serde_json::Value;

use crate::json_file::JsonFile;
use crate::mapping::read_small;
use crate::{Checkpoint, CheckpointError};

const MODULES: &str = "modules.json";
const FILE_BYTES_MAX: u64 = 1 << 20;
/// Each mode with its value of `pooling_mode`, and its flag in older files.
const MODES: [(Pooling, &str, &str); 6] = [
    (Pooling::Last, "lasttoken", "pooling_mode_lasttoken"),
    (Pooling::First, "cls", "pooling_mode_cls_token"),
    (Pooling::Mean, "mean", "pooling_mode_mean_tokens"),
    (Pooling::MeanSqrtLength, "mean_sqrt_len_tokens", "pooling_mode_mean_sqrt_len_tokens"),
    (Pooling::WeightedMean, "weightedmean", "pooling_mode_weightedmean_tokens"),
    (Pooling::Max, "max", "pooling_mode_max_tokens"),
];
/// Parts of the class names of encoder-only models.
const ENCODERS: [&str; 7] = ["bert", "mpnet", "electra", "t5encoder", "gte", "newmodel", "longformer"];

type Result<T> = std::result::Result<T, CheckpointError>;

/// What follows a model's final norm in an embedding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct EmbeddingConfig {
    /// How the tokens' states are combined.
    pub pooling: Pooling,
    /// Whether the result is scaled to length 1.
    pub normalize: bool,
}

#[derive(serde::Deserialize)]
struct Module {
    #[serde(rename = "type")]
    class: String,
    #[serde(default)]
    path: String,
}

impl Checkpoint {
    /// Reads the sentence-transformers files. Without any, an embedding is the last token's state, normalised, as in vLLM.
    pub fn embedding_config(&self) -> Result<EmbeddingConfig> {
        let path = self.path().join(MODULES);
        let Some(text) = self.path().is_dir().then(|| read_small(&path, FILE_BYTES_MAX)).transpose()?.flatten() else {
            return Ok(EmbeddingConfig { pooling: Pooling::Last, normalize: true });
        };
        let modules: Vec<Module> =
            serde_json::from_slice(&text).map_err(|error| CheckpointError::malformed(&path, "JSON", error.to_string()))?;
        if let Some(settings) = JsonFile::open(self.path().join("sentence_bert_config.json"), FILE_BYTES_MAX)? {
            settings.only_flag("do_lower_case", false)?;
        }
        let classes: Vec<&str> = modules.iter().filter_map(|module| module.class.rsplit('.').next()).collect();
        match classes[..] {
            ["Transformer", "Pooling"] | ["Transformer", "Pooling", "Normalize"] => {
                Ok(EmbeddingConfig { pooling: pooling(self.path(), &modules[1].path)?, normalize: classes.len() == 3 })
            }
            _ => Err(CheckpointError::unsupported(&path, "modules", classes.join(", "))),
        }
    }

    /// False for an embedding model that was saved without its LM head, and so cannot generate.
    pub fn has_lm_head(&self) -> bool {
        !self.weights.lacks_head
    }
}

/// Whether the files are those of an embedding model, which needs no LM head.
pub(crate) fn is_embedding_model(directory: &Path) -> bool {
    let class = JsonFile::open(directory.join("config.json"), u64::from(u32::MAX)).ok().flatten();
    let class = class.as_ref().and_then(|json| json.get("architectures")?.get(0)?.as_str());
    directory.join(MODULES).exists() || class.is_some_and(|class| class.ends_with("Model") && !class.contains("LMHead"))
}

/// For the error that refuses an architecture.
pub(crate) fn encoder_hint(architecture: &str) -> &'static str {
    let is_encoder = ENCODERS.iter().any(|part| architecture.to_ascii_lowercase().contains(part));
    if is_encoder { "; it is an encoder-only model, and embeddings need a decoder such as Qwen3-Embedding" } else { "" }
}

fn pooling(directory: &Path, module: &str) -> Result<Pooling> {
    if !Path::new(module).components().eq([Component::Normal(module.as_ref())]) {
        return Err(CheckpointError::malformed(&directory.join(MODULES), "path", "is not the name of a subdirectory"));
    }
    let path = directory.join(module).join("config.json");
    let json =
        JsonFile::open(path.clone(), FILE_BYTES_MAX)?.ok_or_else(|| CheckpointError::malformed(&path, "file", "is missing"))?;
    let named: Vec<Value> = match json.get("pooling_mode") {
        Some(Value::Array(modes)) => modes.clone(),
        Some(mode) => vec![mode.clone()],
        None => MODES
            .iter()
            .filter(|(.., flag)| json.get(flag) == Some(&Value::Bool(true)))
            .map(|(_, name, _)| (*name).into())
            .collect(),
    };
    let mode = match &named[..] {
        [] => Some(Pooling::Mean),
        [one] => MODES.iter().find(|(_, name, _)| one == name).map(|(mode, ..)| *mode),
        _ => None,
    };
    mode.ok_or_else(|| CheckpointError::unsupported(&path, "pooling_mode", Value::Array(named)))
}
