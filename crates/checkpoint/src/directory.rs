//! A Hugging Face directory: safetensors shards, tokenizer.json and the chat template beside config.json.

use crate::directory_config;
use crate::json_file::JsonFile;
use crate::mapping::{MappedFile, read_small};
use crate::template::ChatTemplate;
use crate::text::{CONTRADICTION, guarded};
use crate::weights::Weights;
use crate::{CheckpointError, ModelConfig, Parts, TextCodec, names, safetensors};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path};
use tokenizers::Tokenizer;

/// Largest tokenizer.json (the largest in use have 33 MB).
const TOKENIZER_BYTES_MAX: u64 = 256 << 20;
/// Largest shard index.
const INDEX_BYTES_MAX: u64 = 64 << 20;
/// Largest chat template and tokenizer_config.json.
const TEMPLATE_BYTES_MAX: u64 = 16 << 20;
/// Most shards of one model.
const SHARDS_MAX: usize = 4096;

type Result<T> = std::result::Result<T, CheckpointError>;

/// Reads all but the weights' numbers.
pub(crate) fn open(directory: &Path) -> Result<Parts> {
    let mut config = directory_config::read(directory, crate::model_name(directory))?;
    let weights = open_weights(directory, &config)?;
    config.tie_word_embeddings = config.tie_word_embeddings && !has_own_head(&weights);
    with_text(directory, config, weights)
}

/// Reads the config and the tokenizer only.
pub(crate) fn open_without_weights(directory: &Path) -> Result<Parts> {
    with_text(directory, directory_config::read(directory, crate::model_name(directory))?, Weights::default())
}

/// Whether this is a directory without any safetensors file. A shard index alone is metadata, which downloads often include.
pub(crate) fn lacks_weights(path: &Path) -> bool {
    let other = |entry: std::fs::DirEntry| entry.path().extension().is_none_or(|extension| extension != "safetensors");
    std::fs::read_dir(path).is_ok_and(|mut entries| entries.all(|entry| entry.is_ok_and(other)))
}

fn with_text(directory: &Path, mut config: ModelConfig, weights: Weights) -> Result<Parts> {
    let mut hasher = blake3::Hasher::new_derive_key("millrace 2026 tokenizer v1");
    let text = open_text(directory, &mut config, &mut hasher)?;
    Ok(Parts { config, text, weights, tokenizer_digest: *hasher.finalize().as_bytes() })
}

/// One file goes before shards, as in transformers, which leaves their index behind when it saves a model again as one file.
fn open_weights(directory: &Path, config: &ModelConfig) -> Result<Weights> {
    let mut weights = Weights::default();
    let (whole, index_path) = (directory.join("model.safetensors"), directory.join("model.safetensors.index.json"));
    let index = if whole.exists() { None } else { JsonFile::open(index_path, INDEX_BYTES_MAX)? };
    let Some(index) = index else {
        add_shard(&mut weights, config, &whole, None)?;
        return Ok(weights);
    };
    let Some(Value::Object(map)) = index.get("weight_map") else {
        return index.wrong("weight_map", "is not an object");
    };
    let mut shards: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (tensor, shard) in map {
        // The name comes from the file: it must not lead out of the directory.
        let plain = shard.as_str().filter(|s| Path::new(s).components().eq([Component::Normal(s.as_ref())]));
        let Some(shard) = plain else {
            return index.wrong(&format!("weight_map.{tensor}"), "is not the name of a file in the directory");
        };
        shards.entry(shard).or_default().insert(tensor);
    }
    if shards.len() > SHARDS_MAX {
        return Err(CheckpointError::limit(&index.path, "weight_map: shards", shards.len() as u64, SHARDS_MAX as u64));
    }
    for (shard, tensors) in shards {
        add_shard(&mut weights, config, &directory.join(shard), Some(tensors))?;
    }
    Ok(weights)
}

/// Adds the tensors of one file. The index, if there is one, must not promise tensors that are not in it.
fn add_shard(weights: &mut Weights, config: &ModelConfig, path: &Path, promised: Option<BTreeSet<&str>>) -> Result<()> {
    let file = MappedFile::open(path)?;
    let mut missing = promised.unwrap_or_default();
    for (name, slot) in safetensors::read_header(&file, weights.files.len())? {
        missing.remove(name.as_str());
        let (name, slot) = names::in_directory(config, name, slot);
        weights.insert(path, name, slot)?;
    }
    if let Some(tensor) = missing.first() {
        return Err(CheckpointError::malformed(path, format!("tensor {tensor}"), "is not in the file that the index names"));
    }
    weights.digested.push(0..file.bytes().len());
    weights.files.push(file);
    Ok(())
}

/// Whether the files hold a head that differs from the embedding. As in transformers they win over the configuration: a fine-tune may have
/// trained a head, and kept the settings of the model that it was made of.
fn has_own_head(weights: &Weights) -> bool {
    let [head, embedding] = ["lm_head.weight", "model.embed_tokens.weight"].map(|name| weights.view(name));
    head.zip(embedding).is_some_and(|(head, embedding)| head.bytes != embedding.bytes)
}

/// The codec, or why there is none. Every file that has a say goes into the digest. As with vLLM the tokenizer's own end token ends answers too:
/// fine-tunes often have a new one, and the generation settings of the model that they were made of.
fn open_text(
    directory: &Path,
    config: &mut ModelConfig,
    hasher: &mut blake3::Hasher,
) -> Result<std::result::Result<TextCodec, String>> {
    let path = directory.join("tokenizer.json");
    let Some(bytes) = read_small(&path, TOKENIZER_BYTES_MAX)? else {
        return Ok(Err("the directory has no tokenizer.json".into()));
    };
    let mut digest = |bytes: &[u8]| {
        hasher.update(&(bytes.len() as u64).to_le_bytes());
        hasher.update(bytes);
    };
    digest(&bytes);
    let tokenizer = read_tokenizer(&path, &bytes)?;
    let settings = JsonFile::open(directory.join("tokenizer_config.json"), TEMPLATE_BYTES_MAX)?;
    let special = |field: &str, id: Option<u32>| match settings.as_ref().filter(|settings| settings.has(field)) {
        // `null`: the tokenizer has none, whatever config.json says.
        Some(settings) => settings.get(field).and_then(|v| v.as_str().or_else(|| v.get("content")?.as_str())).map(str::to_owned),
        None => tokenizer.id_to_token(id?),
    };
    let (bos, eos) = (special("bos_token", config.bos), special("eos_token", config.eos.first().copied()));
    let template = template_source(directory, settings.as_ref())?;
    for part in [template.as_ref(), bos.as_ref(), eos.as_ref()] {
        digest(part.map_or(b"", |text| text.as_bytes()));
    }
    let id = |token: Option<&String>| tokenizer.token_to_id(token?).filter(|&id| (id as usize) < config.vocab_size);
    let opening = id(bos.as_ref()).filter(|&bos| lacks_opening(&tokenizer, settings.as_ref(), bos));
    if let Some(opening) = opening {
        digest(&opening.to_le_bytes());
    }
    config.eos.extend(id(eos.as_ref()));
    config.eos.sort_unstable();
    config.eos.dedup();
    let chat = match template {
        Some(source) => ChatTemplate::compile(&source, bos, eos),
        None => Err("the directory has no chat template".into()),
    };
    Ok(Ok(TextCodec::new(tokenizer, opening, chat, config.vocab_size)))
}

fn read_tokenizer(path: &Path, bytes: &[u8]) -> Result<Tokenizer> {
    let broken = |reason: String| CheckpointError::malformed(path, "tokenizer", reason);
    let mut tokenizer = guarded(|| Tokenizer::from_bytes(bytes)).map_err(broken)?;
    // One that cannot do this can do nothing: better not to start.
    if let Err(reason) = guarded(|| tokenizer.encode_fast("a", true))
        && reason == CONTRADICTION
    {
        return Err(broken(reason));
    }
    // transformers clears both for a plain call.
    tokenizer.with_padding(None);
    tokenizer.with_truncation(None).map_err(|e| CheckpointError::malformed(path, "truncation", e.to_string()))?;
    Ok(tokenizer)
}

/// Whether the opening token is still to be put before a text: `LlamaTokenizer` of transformers 4 does that itself, and DeepSeek's tokenizer.json
/// does not. Version 5, which writes `backend`, leaves it to tokenizer.json alone.
fn lacks_opening(tokenizer: &Tokenizer, settings: Option<&JsonFile>, bos: u32) -> bool {
    let get = |field: &str| settings.and_then(|settings| settings.get(field));
    let llama = matches!(get("tokenizer_class").and_then(Value::as_str), Some("LlamaTokenizer" | "LlamaTokenizerFast"));
    let own = || guarded(|| tokenizer.encode_fast("a", true)).is_ok_and(|text| text.get_ids().first() == Some(&bos));
    llama && get("backend").is_none() && get("add_bos_token") != Some(&Value::Bool(false)) && !own()
}

/// `chat_template.jinja`, else `chat_template` of tokenizer_config.json: a string, or a list of which `default` is taken.
fn template_source(directory: &Path, settings: Option<&JsonFile>) -> Result<Option<String>> {
    let path = directory.join("chat_template.jinja");
    if let Some(bytes) = read_small(&path, TEMPLATE_BYTES_MAX)? {
        let text = String::from_utf8(bytes).map_err(|_| CheckpointError::malformed(&path, "template", "is not UTF-8"))?;
        return Ok(Some(text));
    }
    let Some(settings) = settings else { return Ok(None) };
    match settings.get("chat_template") {
        None => Ok(None),
        Some(Value::String(source)) => Ok(Some(source.clone())),
        Some(Value::Array(list)) => {
            let default = list.iter().find(|t| t.get("name").and_then(Value::as_str) == Some("default"));
            Ok(default.and_then(|t| t.get("template")).and_then(Value::as_str).map(str::to_owned))
        }
        Some(_) => settings.wrong("chat_template", "is neither a string nor a list of templates"),
    }
}
