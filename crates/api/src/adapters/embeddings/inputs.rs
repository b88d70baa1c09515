//! Tokenizes the inputs of an embedding request as sentence-transformers does: with the model's prompt and chat template.
//!
//! That library cuts a text at the model's length. Texts that differ only after it would get equal vectors, so only a request cuts here.

use millrace_checkpoint::{EmbeddingConfig, EmbeddingInput, TextCodec};
use millrace_types::ids::TokenId;
use serde_json::{Value, json};

use crate::adapters::chat::with_template_fields;
use crate::chat::Chat;
use crate::error::ApiError;
use crate::fields::Fields;
use crate::generation::Context;
use crate::generation::prompt::{Encoding, Truncation};

/// The model's settings together with the request's.
pub(super) struct Encoder<'a> {
    context: &'a Context<'a>,
    model: &'a EmbeddingInput,
    /// Goes before each text.
    prompt: &'a str,
    /// For token ids.
    ids: Encoding<'a>,
    truncation: Option<Truncation>,
    /// The longest input: the model's own length, unless the request has chosen another.
    pub(super) tokens_max: usize,
    /// What the template gets beside the messages.
    chat: Chat,
}

impl<'a> Encoder<'a> {
    pub(super) fn new(context: &'a Context<'a>, config: EmbeddingConfig, fields: Fields<'a>) -> Result<Self, ApiError> {
        let (model, context_tokens) = (context.checkpoint().embedding_input(), context.checkpoint().config.max_positions);
        let own_max = model.tokens_max.map_or(context_tokens, |tokens| tokens.min(context_tokens));
        let own = Truncation::new(fields, own_max, model.keeps_last)?;
        let requested = own.requested(fields, context_tokens)?;
        Ok(Self {
            context,
            model,
            prompt: prompt(model, config, fields)?,
            ids: Encoding::read(context.checkpoint(), fields, "prompt")?.with_truncation(requested),
            truncation: requested,
            tokens_max: requested.unwrap_or(own).keep,
            chat: template_inputs(model, fields)?,
        })
    }

    /// An item of `input`.
    pub(super) fn input(&self, item: &Value) -> Result<Vec<TokenId>, ApiError> {
        let Some(text) = item.as_str() else { return self.ids.one(item) };
        if self.model.template.is_some() {
            return self.messages(json!([{"role": "user", "content": text}]));
        }
        let encoding = self.encoding(self.model.add_special_tokens.unwrap_or(true))?;
        encoding.one(&[self.prompt, text].concat().into())
    }

    /// A chat. The prompt is its first system message, unless it has its own.
    pub(super) fn messages(&self, mut messages: Value) -> Result<Vec<TokenId>, ApiError> {
        let gets_prompt = !self.prompt.is_empty() && messages[0]["role"] != "system";
        if let Some(messages) = messages.as_array_mut().filter(|_| gets_prompt) {
            messages.insert(0, json!({"role": "system", "content": self.prompt}));
        }
        let (encoding, mut chat) = (self.encoding(false)?, Chat { messages, ..self.chat.clone() });
        let codec = &encoding.codec()?.for_chats();
        encoding.refuse_oversized_chat(&chat)?;
        let mut tokens = encoding.encode(codec, &chat.plan(codec, self.context.overrides)?.prompt)?;
        let is_cut = self.truncation.is_some_and(|truncation| !truncation.last && tokens.len() == truncation.keep);
        if is_cut && self.model.template.as_ref().is_none_or(|template| template.restore_suffix) {
            let suffix = self.suffix(codec, &mut chat)?;
            tokens.iter_mut().rev().zip(suffix.iter().rev()).for_each(|(token, own)| *token = *own);
        }
        if tokens.is_empty() { Err(ApiError::invalid("input", "the prompt is empty")) } else { Ok(tokens) }
    }

    /// The tokens after the last message's text, whose state may be the embedding: the common end of the chat with two other texts.
    fn suffix(&self, codec: &TextCodec, chat: &mut Chat) -> Result<Vec<TokenId>, ApiError> {
        let mut with = |filler: &str| {
            let messages = chat.messages.as_array_mut().into_iter().flatten();
            messages.filter(|message| message["role"] != "system").for_each(|message| message["content"] = filler.into());
            let encoding = self.encoding(false)?.with_truncation(None).for_counting();
            encoding.encode(codec, &chat.plan(codec, self.context.overrides)?.prompt)
        };
        let (mut first, second) = (with("0")?, with("1 2 3 4")?);
        let common = first.iter().rev().zip(second.iter().rev()).take_while(|(a, b)| a == b).count();
        Ok(if common < first.len() { first.split_off(first.len() - common) } else { Vec::new() })
    }

    fn encoding(&self, add_special_tokens: bool) -> Result<Encoding<'a>, ApiError> {
        self.ids.adding_special_tokens(add_special_tokens)
    }
}

/// The prompt that the request names, or else the model's default.
fn prompt<'a>(model: &'a EmbeddingInput, config: EmbeddingConfig, fields: Fields) -> Result<&'a str, ApiError> {
    let Some(name) = fields.string("prompt_name")? else { return Ok(model.default_prompt.as_deref().unwrap_or_default()) };
    match model.prompts.get(name) {
        Some(prompt) if prompt.is_empty() || config.takes_prompts => Ok(prompt),
        Some(_) => Err(fields.unsupported("prompt_name", "with a pooling that has include_prompt = false")),
        None => Err(fields.invalid("prompt_name", format!("is not among the model's prompts {:?}", model.prompts.keys()))),
    }
}

/// As in vLLM and sentence-transformers, the assistant's turn is not opened by default.
fn template_inputs(model: &EmbeddingInput, fields: Fields) -> Result<Chat, ApiError> {
    let (mut chat, own) = (with_template_fields(fields, Value::Null)?, model.template.clone().unwrap_or_default());
    chat.add_generation_prompt &= fields.boolean("add_generation_prompt")?.unwrap_or(own.add_generation_prompt);
    chat.template_kwargs = own.kwargs.into_iter().chain(chat.template_kwargs).collect();
    Ok(chat)
}
