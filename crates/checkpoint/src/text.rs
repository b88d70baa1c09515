//! Text to token ids and back: the tokenizer of a model with its chat template.
//!
//! Follows transformers: `tokenizer(text)` for a raw prompt, `apply_chat_template` and then `add_special_tokens=False` for a chat.

use crate::template::{ChatTemplate, ChatTemplates};
use crate::{ChatOptions, DecodeStream, Special, TemplateTraits, TextError, stream};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use tokenizers::Tokenizer;

/// Longest text that is tokenized, in bytes: far above any context length that is served.
pub const TEXT_BYTES_MAX: usize = 32 << 20;
/// Text with at most this many bytes per token of context usually fits, so it is not counted before it is tokenized.
const PLAUSIBLE_TOKEN_BYTES: usize = 6;
/// Text that is counted at a time. The tokenizer needs up to 350 times its input in memory.
const COUNT_CHUNK_BYTES: usize = 32 << 10;
/// Tokens discounted from each chunk, because a cut can split a token into several.
const CUT_TOKENS: usize = 256;

/// Lets the tokenizer library do something. It indexes past its tables on some tokenizers that contradict themselves, when it reads them and
/// when it uses them: its panic is the file's fault, not ours.
pub(crate) fn guarded<T, E: ToString>(run: impl FnOnce() -> Result<T, E>) -> Result<T, String> {
    let outcome = catch_unwind(AssertUnwindSafe(run));
    outcome.map_or_else(|_| Err(CONTRADICTION.into()), |outcome| outcome.map_err(|error| error.to_string()))
}

/// What [`guarded`] says of a panic.
pub(crate) const CONTRADICTION: &str = "the tokenizer contradicts itself";

/// The tokenizer and chat template of a model. Cheap to clone, can be shared by threads.
#[derive(Clone)]
pub struct TextCodec {
    tokenizer: Arc<Tokenizer>,
    /// Put before a raw prompt by this codec; `None` where the tokenizer does it itself or nothing is put there.
    opening: Option<u32>,
    chat: Arc<ChatTemplates>,
    /// Token ids of the model; some tokenizers have more.
    vocab_size: usize,
}

impl TextCodec {
    pub(crate) fn new(tokenizer: Tokenizer, opening: Option<u32>, chat: ChatTemplates, vocab_size: usize) -> Self {
        Self { tokenizer: Arc::new(tokenizer), opening, chat: Arc::new(chat), vocab_size }
    }

    /// The same tokenizer with `source` in place of all of the model's chat templates, or why that does not compile.
    pub fn with_chat_template(&self, source: &str) -> Result<Self, String> {
        let chat = ChatTemplates::compile(Ok(source), None, &self.chat.tokens);
        chat.get(false)?;
        Ok(Self { chat: Arc::new(chat), ..self.clone() })
    }

    /// Tokens of a raw prompt. Special tokens in the text are parsed as such; an opening token is added only if the model's tokenizer adds
    /// one. The empty text gives no tokens or the opening token.
    pub fn encode(&self, text: &str) -> Result<Vec<u32>, TextError> {
        let mut ids: Vec<u32> = self.opening.into_iter().collect();
        ids.extend(self.run(text, true)?);
        Ok(ids)
    }

    /// Tokens of a text that holds all its special tokens already.
    pub fn encode_bare(&self, text: &str) -> Result<Vec<u32>, TextError> {
        self.run(text, false)
    }

    /// Renders the OpenAI `messages` array with the model's template, the start of the assistant's turn appended, and tokenizes the result.
    /// Content given as a list of text parts is joined by line feeds. Returns the rendered prompt too.
    pub fn encode_chat(&self, messages: &serde_json::Value) -> Result<(String, Vec<u32>), TextError> {
        let prompt = self.render_chat_with(messages, &ChatOptions::default())?;
        let ids = self.run(&prompt, false)?;
        Ok((prompt, ids))
    }

    /// Renders `messages` with the model's template, tools and other inputs. Does not tokenize.
    pub fn render_chat_with(&self, messages: &serde_json::Value, options: &ChatOptions<'_>) -> Result<String, TextError> {
        self.template(!options.tools.is_empty())?.render(messages, options)
    }

    /// Describes the template that renders requests with tools, or without.
    pub fn template_traits(&self, with_tools: bool) -> Result<&TemplateTraits, TextError> {
        self.template(with_tools).map(ChatTemplate::traits)
    }

    fn template(&self, with_tools: bool) -> Result<&ChatTemplate, TextError> {
        self.chat.get(with_tools).map_err(|reason| TextError::NoTemplate { reason: reason.into() })
    }

    /// A cheap check for text far beyond `tokens_max`: counts in chunks and stops at the limit. `false` does not mean that it fits.
    pub fn clearly_exceeds(&self, mut text: &str, tokens_max: usize) -> Result<bool, TextError> {
        if text.len() <= tokens_max.saturating_mul(PLAUSIBLE_TOKEN_BYTES).max(COUNT_CHUNK_BYTES) {
            return Ok(false);
        }
        let mut tokens = 0;
        while !text.is_empty() && tokens <= tokens_max {
            let (chunk, rest) = text.split_at(text.floor_char_boundary(COUNT_CHUNK_BYTES));
            tokens += self.run(chunk, false)?.len().saturating_sub(CUT_TOKENS);
            text = rest;
        }
        Ok(tokens > tokens_max)
    }

    /// Why chats cannot be rendered, or `None` if they can.
    pub fn chat_problem(&self) -> Option<&str> {
        self.chat.get(false).err()
    }

    /// Text of tokens. Ids that the tokenizer does not know give nothing; bytes that are not UTF-8 give U+FFFD.
    pub fn decode(&self, ids: &[u32], skip_special: bool) -> Result<String, TextError> {
        guarded(|| self.tokenizer.decode(ids, skip_special)).map_err(|reason| TextError::Tokenizer { reason })
    }

    /// A decoder for tokens that come one at a time after `before`. `special` says which special tokens appear as text.
    pub fn decode_stream_with(&self, before: &[u32], special: Special) -> DecodeStream {
        DecodeStream::new(Arc::clone(&self.tokenizer), before, special)
    }

    /// The bytes that a token stands for in the middle of a text; they need not be whole characters. Added and special tokens give their
    /// text, and unknown ids nothing.
    pub fn token_bytes(&self, id: u32) -> Vec<u8> {
        if let Some(added) = self.tokenizer.get_added_vocabulary().get_added_tokens_decoder().get(&id) {
            return added.content.clone().into_bytes();
        }
        self.tokenizer.id_to_token(id).map_or_else(Vec::new, |token| stream::token_bytes(&self.tokenizer, &token))
    }

    /// Whether this is a special token, which decoding leaves out unless told otherwise.
    pub fn is_special(&self, id: u32) -> bool {
        self.tokenizer.id_to_token(id).is_some_and(|token| self.tokenizer.get_added_vocabulary().is_special_token(&token))
    }

    /// The id of the special token with exactly this text, which decoding leaves out.
    pub fn special_id(&self, text: &str) -> Option<u32> {
        self.token_id(text).filter(|_| self.tokenizer.get_added_vocabulary().is_special_token(text))
    }

    /// The id of a token by its exact text, special tokens included.
    pub fn token_id(&self, token: &str) -> Option<u32> {
        self.tokenizer.token_to_id(token)
    }

    fn run(&self, text: &str, add_special: bool) -> Result<Vec<u32>, TextError> {
        if text.len() > TEXT_BYTES_MAX {
            return Err(TextError::TooLong { bytes: text.len(), max: TEXT_BYTES_MAX });
        }
        let encoding = guarded(|| self.tokenizer.encode_fast(text, add_special));
        let ids = encoding.map_err(|reason| TextError::Tokenizer { reason })?.get_ids().to_vec();
        match ids.iter().find(|&&id| id as usize >= self.vocab_size) {
            Some(id) => {
                let reason = format!("the text gives token id {id}, and the model has only {}", self.vocab_size);
                Err(TextError::Tokenizer { reason })
            }
            None => Ok(ids),
        }
    }
}
