//! Recognises decoder rerankers, which judge a query and a document by their logits for two tokens such as "no" and "yes".

use std::path::Path;

use serde_json::Value;

use super::{EmbeddingInput, FILE_BYTES_MAX, Module, Result, listed_modules, module_config, only_fields, only_text};
use crate::json_file::JsonFile;
use crate::{Checkpoint, CheckpointError};

/// vLLM's field of `config.json` with the two tokens' texts.
pub(crate) const TOKENS_FIELD: &str = "classifier_from_token";
/// The first published files of these models say nothing of their use.
const QWEN3_NAME: &str = "qwen3-reranker";

/// How a decoder scores a pair of texts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reranker {
    /// The token that says that the document does not fit.
    pub no: u32,
    /// The token that says that it does.
    pub yes: u32,
    /// The system message of requests that give none.
    pub instruction: Option<String>,
    /// For the chat template.
    pub add_generation_prompt: bool,
    /// It has Qwen3-Reranker's architecture and tokens, so that model's prompt applies if it has no template for pairs.
    pub is_qwen3: bool,
}

impl Checkpoint {
    /// Reads `classifier_from_token`, or else sentence-transformers' `LogitScore` module. `None` for a model that is no reranker.
    pub fn reranker(&self) -> Result<Option<Reranker>> {
        let token = |text: &str| self.text.as_ref()?.token_id(text);
        let is_qwen3 = self.config.architecture.name() == "qwen3";
        let qwen3_tokens = token("no").zip(token("yes")).filter(|_| is_qwen3);
        let is_directory = self.path().is_dir();
        let stated = if is_directory { self.stated_tokens()? } else { None };
        let named = qwen3_tokens.filter(|_| self.config.name.to_ascii_lowercase().contains(QWEN3_NAME));
        let Some((no, yes)) = stated.or(named) else { return Ok(None) };
        if no == yes || no.max(yes) as usize >= self.config.vocab_size {
            return Err(CheckpointError::malformed(self.path(), "the reranker's tokens", "are not two tokens of the vocabulary"));
        }
        let reranker = Reranker { no, yes, is_qwen3: qwen3_tokens == Some((no, yes)), ..Reranker::default() };
        if is_directory { with_prompt_settings(reranker, self.path()).map(Some) } else { Ok(Some(reranker)) }
    }

    fn stated_tokens(&self) -> Result<Option<(u32, u32)>> {
        let Some(config) = self.overrides.config(self.path())?.filter(|config| config.get(TOKENS_FIELD).is_some()) else {
            return logit_score(self.path());
        };
        only_text(&config, "method", &["from_2_way_softmax"])?;
        let token = |text: &Value| self.text.as_ref()?.token_id(text.as_str()?);
        let tokens = config.get(TOKENS_FIELD).and_then(Value::as_array).map(|texts| texts.iter().map(token).collect::<Vec<_>>());
        match tokens.as_deref() {
            Some(&[Some(no), Some(yes)]) => Ok(Some((no, yes))),
            _ => config.wrong(TOKENS_FIELD, r#"must name two tokens of the vocabulary, such as ["no", "yes"]"#),
        }
    }
}

fn logit_score(directory: &Path) -> Result<Option<(u32, u32)>> {
    let modules = listed_modules(directory)?.unwrap_or_default();
    if !modules.iter().map(Module::name).eq(["Transformer", "LogitScore"]) {
        return Ok(None);
    }
    let (path, json) = module_config(directory, &modules[1])?;
    let json = json.ok_or_else(|| CheckpointError::malformed(&path, "file", "is missing"))?;
    only_fields(&json, &["true_token_id", "false_token_id", "module_input_name"])?;
    let token = |field| match json.tokens(field)?.as_deref() {
        Some(&[token]) => Ok(token),
        _ => Err(CheckpointError::unsupported(&path, field, "anything but one token id")),
    };
    Ok(Some((token("false_token_id")?, token("true_token_id")?)))
}

fn with_prompt_settings(reranker: Reranker, directory: &Path) -> Result<Reranker> {
    let open = |name: &str| JsonFile::open(directory.join(name), FILE_BYTES_MAX);
    let mut input = EmbeddingInput::default();
    open("config_sentence_transformers.json")?.map_or(Ok(()), |model| input.read_prompts(&model))?;
    let transformer = open("sentence_bert_config.json")?;
    let processing = transformer.as_ref().and_then(|json| json.get("processing_kwargs"));
    let add_generation_prompt = processing.is_some_and(|processing| processing["chat_template"]["add_generation_prompt"] == true);
    Ok(Reranker { instruction: input.default_prompt, add_generation_prompt, ..reranker })
}
