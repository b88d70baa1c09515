//! `config.json` and `generation_config.json` of a Hugging Face directory, in the forms of transformers 4 and 5: what all families share.
//! What is a family's own is in `families`.

use crate::json_file::JsonFile;
use crate::overrides::{CONFIG_BYTES_MAX, HfOverrides};
use crate::quantized::Method;
use crate::{Architecture, CheckpointError, ModelConfig};
use serde_json::Value;
use std::path::Path;

type Result<T> = std::result::Result<T, CheckpointError>;

/// The configuration of the model in `directory`, checked, and how its weights are quantised.
pub(crate) fn read(directory: &Path, name: String, overrides: &HfOverrides) -> Result<(ModelConfig, Option<Method>)> {
    let path = directory.join("config.json");
    let Some(json) = overrides.config(directory)? else {
        let mut reason = "there is no config.json".to_owned();
        if directory.join(crate::lora::CONFIG).exists() {
            reason += &format!(", but a LoRA adapter; serve its base model with --lora-modules NAME={}", directory.display());
        }
        return Err(CheckpointError::NotAModel { file: directory.into(), reason });
    };
    let (architecture, text) = text_model(&json)?;
    let quantization = Method::read(&json)?;
    if !architecture.family().reads_per_layer_config && text.object("per_layer_config")?.is_some_and(|layers| !layers.is_empty()) {
        return Err(CheckpointError::unsupported(&json.path, "per_layer_config", "settings of single layers"));
    }
    let of_family = (architecture.family().read)(&text)?;
    let bos = json.tokens("bos_token_id")?.or(text.tokens("bos_token_id")?).unwrap_or_default();
    let config = ModelConfig {
        name,
        architecture,
        vocab_size: text.needed("vocab_size")?,
        tie_word_embeddings: is_tied(&json, &text, architecture)?,
        bos: bos.first().copied(),
        eos: eos(directory, &json, &text)?,
        ..of_family
    };
    Ok((config.validate(&path)?, quantization))
}

/// The family and the settings of the text model, which a multimodal checkpoint has under `text_config`.
fn text_model(json: &JsonFile) -> Result<(Architecture, JsonFile)> {
    let (architecture, text) = match (architecture(json), json.object("text_config")?) {
        (Ok(own), _) if own.family().needs_complete_config => return Ok((own, json.clone())),
        (Ok(own), text) => (own, text.unwrap_or_else(|| json.clone())),
        (Err(unknown), Some(text)) if text.get("model_type").or(text.get("architectures")).is_none() => return Err(unknown),
        // transformers goes by `model_type` here, and SmolVLM names a class that does not exist.
        (Err(_), Some(text)) => {
            (architecture(&text).or_else(|error| architecture(&text.without("architectures")).or(Err(error)))?, text)
        }
        (Err(unknown), None) => return Ok((flat_wrapper(json).ok_or(unknown)?, json.clone())),
    };
    Ok((architecture, text.with_defaults((architecture.family().defaults)())))
}

/// Whether the head is the embedding, unless the files hold another. Multimodal checkpoints say so at either level or rely on their
/// class's default, which is mostly yes.
fn is_tied(json: &JsonFile, text: &JsonFile, architecture: Architecture) -> Result<bool> {
    if let Some(own) = architecture.family().tied_field.filter(|own| text.get(own).is_some()) {
        return text.is_true(own);
    }
    let field = "tie_word_embeddings";
    let default = architecture.family().tied_by_default || !text.prefix.is_empty() && json.get(field).is_none();
    Ok(json.is_true(field)? || text.flag(field, default)?)
}

/// By `architectures`, else by `model_type`.
fn architecture(json: &JsonFile) -> Result<Architecture> {
    let named = json.get("architectures").and_then(|list| list.get(0)).and_then(Value::as_str);
    let name = json.need("architectures", named.map_or_else(|| json.text("model_type"), |name| Ok(Some(name)))?)?;
    // Embedding models name the class without the LM head.
    // vLLM's overrides for a reranker name a classifier, whose head is two rows of the LM head.
    let classifier = name.strip_suffix("ForSequenceClassification").filter(|_| json.get(crate::embedding::TOKENS_FIELD).is_some());
    let with_head = name.strip_suffix("Model").or(classifier).map(|stem| format!("{stem}ForCausalLM"));
    let is_alias = |alias: &&str| *alias == name || Some(*alias) == with_head.as_deref();
    let found =
        Architecture::SUPPORTED.iter().copied().find(|known| known.name() == name || known.family().aliases.iter().any(is_alias));
    found.ok_or_else(|| CheckpointError::Architecture { file: json.path.clone(), architecture: name.into() })
}

/// The family of a multimodal checkpoint's text model, if its class is one of [`Family::flat_wrappers`](crate::families::Family).
fn flat_wrapper(json: &JsonFile) -> Option<Architecture> {
    let names = [json.get("architectures").and_then(|list| list.get(0)), json.get("model_type")];
    let name = names.into_iter().flatten().find_map(Value::as_str)?;
    Architecture::SUPPORTED.iter().copied().find(|known| known.family().flat_wrappers.contains(&name))
}

/// The generation settings win over the model's where they are there.
fn eos(directory: &Path, json: &JsonFile, text: &JsonFile) -> Result<Vec<u32>> {
    let generation = JsonFile::open(directory.join("generation_config.json"), CONFIG_BYTES_MAX)?;
    let from_generation = generation.map_or(Ok(None), |g| g.tokens("eos_token_id"))?;
    let from_model = || Ok::<_, CheckpointError>(json.tokens("eos_token_id")?.or(text.tokens("eos_token_id")?));
    let mut eos = from_generation.map_or_else(from_model, |ids| Ok(Some(ids)))?.unwrap_or_default();
    eos.sort_unstable();
    eos.dedup();
    Ok(eos)
}
