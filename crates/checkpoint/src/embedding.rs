//! How a model's hidden states become embeddings, from its sentence-transformers files or its GGUF keys.

mod input;
mod reranker;

use std::path::{Component, Path, PathBuf};

use millrace_types::message::Pooling;
use serde_json::Value;

use crate::gguf::Gguf;
use crate::json_file::JsonFile;
use crate::mapping::read_small;
use crate::{Checkpoint, CheckpointError};

pub use input::{EmbeddingInput, EmbeddingTemplate};
pub use reranker::Reranker;
pub(crate) use reranker::TOKENS_FIELD;

const MODULES: &str = "modules.json";
const FILE_BYTES_MAX: u64 = 16 << 20;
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
pub struct EmbeddingConfig {
    /// How the tokens' states are combined.
    pub pooling: Pooling,
    /// Whether the result is scaled to length 1.
    pub normalize: bool,
    /// Leading elements that are kept, after that scaling.
    pub truncate_dim: Option<usize>,
    /// False if the pooling would have to leave out the tokens of a prompt, which it cannot.
    pub takes_prompts: bool,
}

impl EmbeddingConfig {
    /// vLLM's for a model that says nothing.
    const DEFAULT: Self = Self { pooling: Pooling::Last, normalize: true, truncate_dim: None, takes_prompts: true };
}

#[derive(serde::Deserialize)]
struct Module {
    #[serde(rename = "type")]
    class: String,
    #[serde(default)]
    path: String,
}

impl Module {
    /// A class of the model's own code may do anything, whatever its name, so only the library's lose their package.
    fn name(&self) -> &str {
        self.class.strip_prefix("sentence_transformers.").and_then(|class| class.rsplit('.').next()).unwrap_or(&self.class)
    }
}

impl Checkpoint {
    /// Reads the sentence-transformers files, or a GGUF file's pooling. Without any, an embedding is the last token's state, normalised,
    /// as in vLLM.
    pub fn embedding_config(&self) -> Result<EmbeddingConfig> {
        let (config, input) = self.read_embedding()?;
        self.embedding_input.get_or_init(|| input);
        Ok(config)
    }

    /// What is done to a text before it is embedded; nothing if [`Self::embedding_config`] fails.
    pub fn embedding_input(&self) -> &EmbeddingInput {
        self.embedding_input.get_or_init(|| self.read_embedding().map(|(_, input)| input).unwrap_or_default())
    }

    fn read_embedding(&self) -> Result<(EmbeddingConfig, EmbeddingInput)> {
        match self.weights.files.first().filter(|file| file.path() == self.path()) {
            Some(file) => Ok((of_gguf(&Gguf::parse(self.path(), file.bytes())?)?, EmbeddingInput::default())),
            None => of_directory(self.path()),
        }
    }

    /// Whether its files say that it is an embedding model. Any other model can give embeddings too.
    pub fn declares_embeddings(&self) -> bool {
        let Some(file) = self.weights.files.first().filter(|file| file.path() == self.path()) else {
            return is_embedding_model(self.path());
        };
        let has_pooling = |gguf: Gguf<'_>| gguf.count(&pooling_key(&gguf).ok()?).ok()?;
        Gguf::parse(self.path(), file.bytes()).ok().and_then(has_pooling).is_some()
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
pub(crate) fn encoder_hint(architecture: &str) -> Option<String> {
    let is_encoder = ENCODERS.iter().any(|part| architecture.to_ascii_lowercase().contains(part));
    let is_reranker = architecture.ends_with("ForSequenceClassification");
    let decoder =
        if is_reranker { "reranking, such as Qwen/Qwen3-Reranker-0.6B" } else { "embeddings, such as Qwen/Qwen3-Embedding-0.6B" };
    is_encoder
        .then(|| format!(": an encoder-only model has no KV cache, which is what Millrace serves; use a decoder for {decoder}"))
}

/// The numbers are those of llama.cpp's `llama_pooling_type`. Its server normalises.
fn of_gguf(gguf: &Gguf<'_>) -> Result<EmbeddingConfig> {
    let is_head = |name: &str| ["dense_2.", "dense_3.", "cls."].iter().any(|head| name.starts_with(head));
    if let Some(tensor) = gguf.tensors.iter().find(|tensor| is_head(&tensor.name)) {
        return Err(CheckpointError::unsupported(gguf.file, format!("tensor {}", tensor.name), "a layer after the pooling"));
    }
    let key = pooling_key(gguf)?;
    let pooling = match gguf.count(&key)? {
        Some(1) => Pooling::Mean,
        Some(2) => Pooling::First,
        Some(3) | None => Pooling::Last,
        Some(0) => return Err(CheckpointError::unsupported(gguf.file, key, "0 (none)")),
        Some(4) => return Err(CheckpointError::unsupported(gguf.file, key, "4 (rank)")),
        Some(other) => return Err(CheckpointError::unsupported(gguf.file, key, other)),
    };
    Ok(EmbeddingConfig { pooling, ..EmbeddingConfig::DEFAULT })
}

fn pooling_key(gguf: &Gguf<'_>) -> Result<String> {
    Ok(format!("{}.pooling_type", gguf.text("general.architecture")?.unwrap_or_default()))
}

fn of_directory(directory: &Path) -> Result<(EmbeddingConfig, EmbeddingInput)> {
    let Some(modules) = modules(directory)? else { return Ok((EmbeddingConfig::DEFAULT, EmbeddingInput::default())) };
    let model = JsonFile::open(directory.join("config_sentence_transformers.json"), FILE_BYTES_MAX)?;
    let input = EmbeddingInput::read(directory, model.as_ref())?;
    let (path, json) = module_config(directory, &modules[1])?;
    let json = json.ok_or_else(|| CheckpointError::malformed(&path, "file", "is missing"))?;
    let pooling = pooling(&json)?;
    let takes_prompts = json.flag("include_prompt", true)? || pooling == Pooling::Last || input.template.is_some();
    if !takes_prompts && input.default_prompt.is_some() {
        return Err(CheckpointError::unsupported(&path, "include_prompt", "false (with a default prompt)"));
    }
    modules.get(2).map_or(Ok(()), |normalize| check_normalize(directory, normalize))?;
    let truncate_dim = model.as_ref().map_or(Ok(None), truncate_dim)?;
    Ok((EmbeddingConfig { pooling, normalize: modules.len() == 3, truncate_dim, takes_prompts }, input))
}

/// The transformer, the pooling and perhaps the normalisation.
fn modules(directory: &Path) -> Result<Option<Vec<Module>>> {
    let Some(modules) = listed_modules(directory)? else { return Ok(None) };
    let classes: Vec<&str> = modules.iter().map(Module::name).collect();
    match classes[..] {
        ["Transformer", "Pooling"] | ["Transformer", "Pooling", "Normalize"] => Ok(Some(modules)),
        _ => Err(CheckpointError::unsupported(&directory.join(MODULES), "modules", classes.join(", "))),
    }
}

fn listed_modules(directory: &Path) -> Result<Option<Vec<Module>>> {
    let path = directory.join(MODULES);
    let Some(text) = read_small(&path, FILE_BYTES_MAX)? else { return Ok(None) };
    crate::python_json::parse(&text).map(Some).map_err(|error| CheckpointError::malformed(&path, "JSON", error.to_string()))
}

fn module_config(directory: &Path, module: &Module) -> Result<(PathBuf, Option<JsonFile>)> {
    if !Path::new(&module.path).components().eq([Component::Normal(module.path.as_ref())]) {
        return Err(CheckpointError::malformed(&directory.join(MODULES), "path", "is not the name of a subdirectory"));
    }
    let path = directory.join(&module.path).join("config.json");
    Ok((path.clone(), JsonFile::open(path, FILE_BYTES_MAX)?))
}

fn check_normalize(directory: &Path, module: &Module) -> Result<()> {
    let json = if module.path.is_empty() { None } else { module_config(directory, module)?.1 };
    let Some(json) = json else { return Ok(()) };
    ["module_input_name", "module_output_name"].into_iter().try_for_each(|field| only_text(&json, field, &["sentence_embedding"]))
}

/// `model` is `config_sentence_transformers.json`. The library ignores fields that it does not know there.
fn truncate_dim(model: &JsonFile) -> Result<Option<usize>> {
    only_text(model, "model_type", &["SentenceTransformer"])?;
    match model.count("truncate_dim")? {
        Some(0) => model.wrong("truncate_dim", "is 0"),
        dimensions => Ok(dimensions),
    }
}

/// Refuses a field that is not `known`, unless it is null.
fn only_fields(json: &JsonFile, known: &[&str]) -> Result<()> {
    match json.fields().filter(|field| !known.contains(field)).find_map(|field| Some((field, json.get(field)?))) {
        Some((field, value)) => Err(refusal(json, field, value)),
        None => Ok(()),
    }
}

fn only_text(json: &JsonFile, field: &str, allowed: &[&str]) -> Result<()> {
    match json.get(field).filter(|value| !value.as_str().is_some_and(|text| allowed.contains(&text))) {
        Some(value) => Err(refusal(json, field, value)),
        None => Ok(()),
    }
}

fn refusal(json: &JsonFile, field: &str, value: &Value) -> CheckpointError {
    CheckpointError::unsupported(&json.path, format!("{}{field}", json.prefix), format!("{:.80}", value.to_string()))
}

fn pooling(json: &JsonFile) -> Result<Pooling> {
    let others = ["pooling_mode", "include_prompt", "embedding_dimension", "word_embedding_dimension"];
    only_fields(json, &[&others[..], &MODES.map(|(.., flag)| flag)].concat())?;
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
    mode.ok_or_else(|| CheckpointError::unsupported(&json.path, "pooling_mode", Value::Array(named)))
}
