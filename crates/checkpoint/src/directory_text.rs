//! The tokenizer and chat template of a Hugging Face directory.

use crate::json_file::JsonFile;
use crate::mapping::read_small;
use crate::template::ChatTemplates;
use crate::text::{CONTRADICTION, guarded};
use crate::{CheckpointError, ModelConfig, TextCodec};
use serde_json::Value;
use std::path::Path;
use tokenizers::Tokenizer;

/// Largest tokenizer.json (the largest in use have 33 MB).
const TOKENIZER_BYTES_MAX: u64 = 256 << 20;
/// Largest chat template and tokenizer_config.json.
const TEMPLATE_BYTES_MAX: u64 = 16 << 20;

type Result<T> = std::result::Result<T, CheckpointError>;

/// The codec, or why there is none. Every file that has a say goes into the digest. As with vLLM the tokenizer's own end token ends answers too:
/// fine-tunes often have a new one, and the generation settings of the model that they were made of.
pub(crate) fn open(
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
    let special = [("bos_token", bos), ("eos_token", eos)].into_iter().filter_map(|(k, v)| Some((k.to_owned(), v?))).collect();
    let chat = ChatTemplates::compile(template.as_deref().ok_or("the directory has no chat template"), None, &special);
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
