//! A Hugging Face directory: safetensors shards beside config.json.

use crate::directory_config;
use crate::json_file::JsonFile;
use crate::mapping::MappedFile;
use crate::quantized::{self, Method};
use crate::weights::{Slot, Weights};
use crate::{CheckpointError, GenerationDefaults, HfOverrides, ModelConfig, Parts, directory_text, names, safetensors};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path};

/// Largest shard index.
const INDEX_BYTES_MAX: u64 = 64 << 20;
/// Most shards of one model.
const SHARDS_MAX: usize = 4096;

type Result<T> = std::result::Result<T, CheckpointError>;

/// Reads all but the weights' numbers.
pub(crate) fn open(directory: &Path, overrides: &HfOverrides) -> Result<Parts> {
    let (mut config, quantization) = directory_config::read(directory, crate::model_name(directory), overrides)?;
    let mut weights = open_weights(directory, &config, quantization.as_ref())?;
    config.tie_word_embeddings = config.tie_word_embeddings && !has_own_head(&weights);
    weights.lacks_head = !config.tie_word_embeddings
        && weights.names().all(|name| name != "lm_head.weight")
        && crate::embedding::is_embedding_model(directory);
    config.tie_word_embeddings |= weights.lacks_head;
    with_text(directory, config, weights)
}

/// Reads the config and the tokenizer only.
pub(crate) fn open_without_weights(directory: &Path, overrides: &HfOverrides) -> Result<Parts> {
    let (config, _) = directory_config::read(directory, crate::model_name(directory), overrides)?;
    with_text(directory, config, Weights::default())
}

/// Whether this is a directory without any safetensors file. A shard index alone is metadata, which downloads often include.
pub(crate) fn lacks_weights(path: &Path) -> bool {
    let other = |entry: std::fs::DirEntry| entry.path().extension().is_none_or(|extension| extension != "safetensors");
    std::fs::read_dir(path).is_ok_and(|mut entries| entries.all(|entry| entry.is_ok_and(other)))
}

fn with_text(directory: &Path, mut config: ModelConfig, weights: Weights) -> Result<Parts> {
    let mut hasher = blake3::Hasher::new_derive_key("millrace 2026 tokenizer v1");
    let text = directory_text::open(directory, &mut config, &mut hasher)?;
    let generation = GenerationDefaults::of_directory(directory)?;
    Ok(Parts { config, text, generation, weights, tokenizer_digest: *hasher.finalize().as_bytes() })
}

/// The parts of a quantised weight may be in different shards, so names are translated only when all headers are read.
fn open_weights(directory: &Path, config: &ModelConfig, quantization: Option<&Method>) -> Result<Weights> {
    let (weights, slots) = stored_tensors(directory, quantization)?;
    with_canonical_names(weights, config, slots)
}

/// The files, and their tensors under the names that they have there.
pub(crate) fn stored_tensors(directory: &Path, quantization: Option<&Method>) -> Result<(Weights, Vec<(String, Slot)>)> {
    let mut weights = Weights::default();
    let slots = add_files(&mut weights, directory)?;
    assembled(weights, slots, quantization)
}

/// The tensors of files that end after their headers. Only names, types and shapes may be asked of the result.
pub(crate) fn of_headers(headers: Vec<MappedFile>, config: &ModelConfig, quantization: Option<&Method>) -> Result<Weights> {
    let mut weights = Weights::default();
    let mut slots = Vec::new();
    for header in headers {
        slots.extend(safetensors::read_bare_header(&header, weights.files.len())?);
        weights.files.push(header);
    }
    let (weights, slots) = assembled(weights, slots, quantization)?;
    with_canonical_names(weights, config, slots)
}

fn assembled(
    weights: Weights,
    mut slots: Vec<(String, Slot)>,
    quantization: Option<&Method>,
) -> Result<(Weights, Vec<(String, Slot)>)> {
    for (name, _) in &mut slots {
        *name = crate::fine_tunes::unwrapped(name);
    }
    if let Some(method) = quantization {
        slots = quantized::assemble(method, &weights.files, slots)?;
    }
    Ok((weights, slots))
}

pub(crate) fn with_canonical_names(mut weights: Weights, config: &ModelConfig, slots: Vec<(String, Slot)>) -> Result<Weights> {
    for (name, slot) in slots.into_iter().flat_map(|(name, slot)| names::in_directory(config, name, slot)) {
        let path = weights.files[slot.file].path().to_owned();
        weights.insert(&path, name, slot)?;
    }
    Ok(weights)
}

/// One file goes before shards, as in transformers, which leaves their index behind when it saves a model again as one file.
fn add_files(weights: &mut Weights, directory: &Path) -> Result<Vec<(String, Slot)>> {
    let (whole, index_path) = (directory.join("model.safetensors"), directory.join("model.safetensors.index.json"));
    let index = if whole.exists() { None } else { JsonFile::open(index_path, INDEX_BYTES_MAX)? };
    let Some(index) = index else {
        return add_shard(weights, &whole, None);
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
    let mut slots = Vec::new();
    for (shard, tensors) in shards {
        slots.extend(add_shard(weights, &directory.join(shard), Some(tensors))?);
    }
    Ok(slots)
}

/// Adds one file and returns its tensors. The index, if there is one, must not promise tensors that are not in it.
fn add_shard(weights: &mut Weights, path: &Path, promised: Option<BTreeSet<&str>>) -> Result<Vec<(String, Slot)>> {
    let file = MappedFile::open(path)?;
    let mut missing = promised.unwrap_or_default();
    let slots = safetensors::read_header(&file, weights.files.len())?;
    for (name, _) in &slots {
        missing.remove(name.as_str());
    }
    if let Some(tensor) = missing.first() {
        return Err(CheckpointError::malformed(path, format!("tensor {tensor}"), "is not in the file that the index names"));
    }
    weights.digested.push(0..file.bytes().len());
    weights.files.push(file);
    Ok(slots)
}

/// Whether the files hold a head that differs from the embedding. As in transformers they win over the configuration: a fine-tune may have
/// trained a head, and kept the settings of the model that it was made of.
fn has_own_head(weights: &Weights) -> bool {
    let [head, embedding] = ["lm_head.weight", "model.embed_tokens.weight"].map(|name| weights.view(name));
    head.zip(embedding).is_some_and(|(head, embedding)| head.bytes != embedding.bytes)
}
