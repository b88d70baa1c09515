//! What sentence-transformers does to a text before the model sees it, from `sentence_bert_config.json` and
//! `config_sentence_transformers.json`. A setting that would change the embedding is applied or refused by name.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::{Map, Value};

use super::{FILE_BYTES_MAX, Result, only_fields, only_text};
use crate::CheckpointError;
use crate::json_file::JsonFile;

/// The fields of `sentence_bert_config.json`, but for the groups below. The lengths of queries and documents apply only to
/// `encode_query` and `encode_document`.
const TRANSFORMER_FIELDS: [&str; 10] = [
    "max_seq_length",
    "do_lower_case",
    "transformer_task",
    "modality_config",
    "module_output_name",
    "processing_kwargs",
    "unpad_inputs",
    "query_length",
    "document_length",
    "backend",
];
/// Arguments of transformers' loaders, under their old and new names.
const LOADER_GROUPS: [&str; 6] =
    ["model_args", "model_kwargs", "config_args", "config_kwargs", "tokenizer_args", "processor_kwargs"];
const LOADER_FIELDS: [&str; 8] = [
    "model_max_length",
    "truncation_side",
    "padding_side",
    "trust_remote_code",
    "dtype",
    "torch_dtype",
    "attn_implementation",
    "use_cache",
];
/// Arguments of a call of the tokenizer.
const TOKENIZER_FIELDS: [&str; 7] =
    ["max_length", "truncation", "add_special_tokens", "padding", "padding_side", "pad_to_multiple_of", "return_tensors"];

/// How a text becomes the input of an embedding model.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EmbeddingInput {
    /// Texts to put before an input, by name.
    pub prompts: BTreeMap<String, String>,
    /// The one of [`Self::prompts`] for requests that name none.
    pub default_prompt: Option<String>,
    /// Set if a text is a user's message for the chat template, and its prompt the system message.
    pub template: Option<EmbeddingTemplate>,
    /// Set if the files say whether the tokenizer adds its special tokens.
    pub add_special_tokens: Option<bool>,
    /// Longer texts are truncated.
    pub tokens_max: Option<usize>,
    /// Truncation keeps the last tokens.
    pub keeps_last: bool,
}

/// What an embedding model gives its chat template beside the messages.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EmbeddingTemplate {
    /// End with the opening of the assistant's turn.
    pub add_generation_prompt: bool,
    /// A truncated prompt still ends with what the template writes after the last message.
    pub restore_suffix: bool,
    /// More variables.
    pub kwargs: Map<String, Value>,
}

impl EmbeddingInput {
    /// `model` is `config_sentence_transformers.json`.
    pub(super) fn read(directory: &Path, model: Option<&JsonFile>) -> Result<Self> {
        let mut input = Self::default();
        if let Some(tokenizer) = JsonFile::open(directory.join("tokenizer_config.json"), FILE_BYTES_MAX)? {
            input.read_truncation(&tokenizer)?;
        }
        if let Some(transformer) = JsonFile::open(directory.join("sentence_bert_config.json"), FILE_BYTES_MAX)? {
            input.read_transformer(&transformer)?;
        }
        model.map_or(Ok(()), |model| input.read_prompts(model))?;
        Ok(input)
    }

    /// A tokenizer without a limit has 1e30 as its length.
    fn read_truncation(&mut self, tokenizer: &JsonFile) -> Result<()> {
        self.limit(tokenizer.get("model_max_length").and_then(Value::as_u64).map(|tokens| tokens as usize));
        only_text(tokenizer, "truncation_side", &["left", "right"])?;
        self.keeps_last = tokenizer.text("truncation_side")?.map_or(self.keeps_last, |side| side == "left");
        Ok(())
    }

    fn limit(&mut self, tokens: Option<usize>) {
        self.tokens_max = tokens.filter(|&tokens| tokens > 0).or(self.tokens_max);
    }

    fn read_transformer(&mut self, json: &JsonFile) -> Result<()> {
        only_fields(json, &[&TRANSFORMER_FIELDS[..], &LOADER_GROUPS].concat())?;
        json.only_flag("do_lower_case", false)?;
        only_text(json, "transformer_task", &["feature-extraction"])?;
        only_text(json, "module_output_name", &["token_embeddings"])?;
        self.limit(json.count("max_seq_length")?);
        for group in LOADER_GROUPS {
            if let Some(arguments) = json.object(group)? {
                only_fields(&arguments, &LOADER_FIELDS)?;
                self.read_truncation(&arguments)?;
            }
        }
        json.object("modality_config")?.map_or(Ok(()), |modalities| self.read_modalities(&modalities))?;
        json.object("processing_kwargs")?.map_or(Ok(()), |processing| self.read_processing(&processing))
    }

    fn read_modalities(&mut self, modalities: &JsonFile) -> Result<()> {
        let is_chat = modalities.get("message").is_some();
        let name = if is_chat { "message" } else { "text" };
        let modality = modalities.need(name, modalities.object(name)?)?;
        only_fields(&modality, &["method", "method_output_name", "format"])?;
        only_text(&modality, "method", &["forward"])?;
        only_text(&modality, "method_output_name", &["last_hidden_state"])?;
        self.template = is_chat.then(|| EmbeddingTemplate { restore_suffix: true, ..EmbeddingTemplate::default() });
        Ok(())
    }

    /// The groups for images, audio and video do not touch text.
    fn read_processing(&mut self, processing: &JsonFile) -> Result<()> {
        for group in ["common", "text"] {
            if let Some(arguments) = processing.object(group)? {
                only_fields(&arguments, &TOKENIZER_FIELDS)?;
                self.read_tokenizer_call(&arguments)?;
            }
        }
        let Some(arguments) = processing.object("chat_template")?.filter(|_| self.template.is_some()) else { return Ok(()) };
        self.read_tokenizer_call(&arguments)?;
        let refused = ["chat_template", "continue_final_message", "tools", "documents"];
        let own: Vec<&str> = arguments.fields().filter(|field| !refused.contains(field)).collect();
        only_fields(&arguments, &own)?;
        self.template = Some(EmbeddingTemplate {
            add_generation_prompt: arguments.is_true("add_generation_prompt")?,
            restore_suffix: arguments.flag("restore_suffix", true)?,
            kwargs: own.into_iter().filter_map(|field| Some((field.into(), arguments.get(field)?.clone()))).collect(),
        });
        Ok(())
    }

    fn read_tokenizer_call(&mut self, arguments: &JsonFile) -> Result<()> {
        self.limit(arguments.count("max_length")?);
        if arguments.get("truncation").is_some_and(|truncation| truncation == false || truncation == "do_not_truncate") {
            self.tokens_max = None;
        }
        if arguments.get("add_special_tokens").is_some() && self.template.is_none() {
            self.add_special_tokens = Some(arguments.is_true("add_special_tokens")?);
        }
        Ok(())
    }

    pub(super) fn read_prompts(&mut self, model: &JsonFile) -> Result<()> {
        if let Some(prompts) = model.object("prompts")? {
            for name in prompts.fields() {
                self.prompts.insert(name.into(), prompts.text(name)?.unwrap_or_default().into());
            }
        }
        let Some(name) = model.text("default_prompt_name")? else { return Ok(()) };
        self.default_prompt = self.prompts.get(name).filter(|prompt| !prompt.is_empty()).cloned();
        // These two always exist, and are empty unless the file has them.
        if self.prompts.contains_key(name) || ["query", "document"].contains(&name) {
            return Ok(());
        }
        Err(CheckpointError::malformed(&model.path, "default_prompt_name", format!("{name:?} is not among the prompts")))
    }
}
