//! Text to token ids and back: the tokenizer of a model with its chat template.
//!
//! Follows transformers: `tokenizer(text)` for a raw prompt, `apply_chat_template` and then `add_special_tokens=False` for a chat.

mod content;
mod gguf;
mod literal;

pub(crate) use self::gguf::GgufSettings;
use crate::control_tokens::{BREAK, ControlTokens, Format};
use crate::template::{ChatTemplate, ChatTemplates};
use crate::text_cache::{Cuts, TokenScope};
use crate::text_fast::{FastEncoder, LONG_TEXT_BYTES};
use crate::{ChatOptions, DecodeStream, Special, TemplateTraits, TextError, stream};
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock};
use tokenizers::{Encoding, Token, Tokenizer};

/// Longest text that is tokenized, in bytes: far above any context length that is served.
pub(crate) const TEXT_BYTES_MAX: usize = 32 << 20;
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

/// What a model's files say of its tokenizer beside the tokenizer itself.
#[derive(Default)]
pub(crate) struct TextSettings {
    /// Put before a raw prompt.
    pub(crate) opening: Vec<u32>,
    /// Put after it.
    pub(crate) closing: Vec<u32>,
    /// `chat_control_tokens`: added tokens that are control tokens without being special.
    pub(crate) control_tokens: Vec<String>,
    /// `tokenizer_class`.
    pub(crate) class: Option<String>,
    /// `None` for a directory.
    pub(crate) gguf: Option<GgufSettings>,
}

impl TextSettings {
    /// With the tokens that the tokenizer's post-processor puts around a text.
    pub(crate) fn of(tokenizer: &Tokenizer) -> Result<Self, String> {
        const TEXT: u32 = u32::MAX;
        let text = Encoding::from_tokens(vec![Token::new(TEXT, "a".into(), (0, 1))], 0);
        let whole = guarded(|| tokenizer.post_process(text, None, true))?;
        match whole.get_ids().split(|&id| id == TEXT).collect::<Vec<_>>()[..] {
            [opening, closing] => Ok(Self { opening: opening.into(), closing: closing.into(), ..Self::default() }),
            _ => Err("the post-processor does not have the text exactly once".into()),
        }
    }
}

/// The tokenizer and chat template of a model. Cheap to clone, can be shared by threads.
#[derive(Clone)]
pub struct TextCodec {
    tokenizer: Arc<Tokenizer>,
    settings: Arc<TextSettings>,
    chat: Arc<ChatTemplates>,
    /// Found on first use, since that renders the template. `None` if a chat's text may make control tokens.
    control_tokens: Option<Arc<OnceLock<ControlTokens>>>,
    /// See [`Self::for_chats`].
    for_chats: bool,
    /// See [`Self::remembering`].
    scope: Option<TokenScope>,
    cuts: Arc<OnceLock<Cuts>>,
    /// See [`Self::turn_end`].
    closing_tokens: Arc<OnceLock<Vec<u32>>>,
    pub(crate) fast: Arc<FastEncoder>,
    /// Token ids of the model; some tokenizers have more.
    vocab_size: usize,
}

impl TextCodec {
    pub(crate) fn new(tokenizer: Tokenizer, settings: TextSettings, chat: ChatTemplates, vocab_size: usize) -> Self {
        let (tokenizer, settings, chat) = (Arc::new(tokenizer), Arc::new(settings), Arc::new(chat));
        Self {
            tokenizer,
            settings,
            chat,
            control_tokens: Some(Arc::default()),
            for_chats: false,
            scope: None,
            cuts: Arc::default(),
            closing_tokens: Arc::default(),
            fast: Arc::default(),
            vocab_size,
        }
    }

    /// The same tokenizer with `source` in place of all of the model's chat templates, or why that does not compile. It is Jinja, or JSON
    /// with a `chat_template` field.
    pub fn with_chat_template(&self, source: &str) -> Result<Self, String> {
        let chat = ChatTemplates::compile(Ok(source), None, &self.chat.tokens);
        chat.get(false)?;
        let codec = Self { chat: Arc::new(chat), closing_tokens: Arc::default(), ..self.clone() };
        Ok(codec.with_sanitized_chats(self.control_tokens.is_some()))
    }

    /// The same codec, in whose chats the text of a control token stays text, as by default, or becomes that token.
    #[must_use]
    pub fn with_sanitized_chats(self, sanitize: bool) -> Self {
        Self { control_tokens: sanitize.then(Arc::default), ..self }
    }

    /// The codec for rendered chats. If they are sanitized, it has [`Self::control_tokens`], and encodes text that those have escaped.
    #[must_use]
    pub fn for_chats(&self) -> Self {
        Self { for_chats: true, ..self.clone() }
    }

    /// The same codec, which keeps the tokens of what it encodes in `scope`.
    #[must_use]
    pub fn remembering(&self, scope: TokenScope) -> Self {
        Self { scope: Some(scope), ..self.clone() }
    }

    /// What must escape a chat before it is rendered for this codec.
    pub fn control_tokens(&self) -> Option<&ControlTokens> {
        if self.for_chats { self.sanitized_tokens() } else { None }
    }

    /// The tokens that no client's text may make; `None` under `--no-sanitize-control-tokens`.
    fn sanitized_tokens(&self) -> Option<&ControlTokens> {
        let controls = self.control_tokens.as_deref()?;
        Some(controls.get_or_init(|| self.find_control_tokens()))
    }

    fn find_control_tokens(&self) -> ControlTokens {
        let named = self.chat.tokens.values().chain(&self.settings.control_tokens).map(String::as_str).collect();
        // This codec would wait for its own control tokens if rendering came to encode anything.
        let raw = Self { for_chats: false, ..self.clone() };
        let render = |messages: &serde_json::Value, options: &ChatOptions<'_>| raw.render_chat_with(messages, options).ok();
        ControlTokens::new(&self.tokenizer, &Format { sources: self.chat.sources(), named, render: &render })
    }

    /// The tokens that [`Self::encode`] puts before and after a text.
    pub fn added_around(&self) -> (&[u32], &[u32]) {
        (&self.settings.opening, &self.settings.closing)
    }

    /// Tokens of a raw prompt. Special tokens in the text are parsed as such; opening and closing tokens are added only if the model's
    /// tokenizer adds them. The empty text gives no other tokens.
    pub fn encode(&self, text: &str) -> Result<Vec<u32>, TextError> {
        let (opening, closing) = self.added_around();
        self.checked([opening, &self.run(text)?, closing].concat())
    }

    /// Tokens of a text that holds all its special tokens already.
    pub fn encode_bare(&self, text: &str) -> Result<Vec<u32>, TextError> {
        self.run(text)
    }

    /// Renders the OpenAI `messages` array with the model's template, the start of the assistant's turn appended, and tokenizes the result.
    /// Content given as a list of text parts is joined by line feeds. Returns the rendered prompt too.
    pub fn encode_chat(&self, messages: &serde_json::Value) -> Result<(String, Vec<u32>), TextError> {
        let codec = self.for_chats();
        let controls = codec.control_tokens();
        let escaped = controls.and_then(|controls| controls.escaped_messages(messages));
        let prompt = self.render_chat_with(escaped.as_ref().unwrap_or(messages), &ChatOptions::default())?;
        let ids = codec.run(&prompt)?;
        Ok((if controls.is_some() { ControlTokens::unescape(&prompt).into_owned() } else { prompt }, ids))
    }

    /// Renders `messages` with the model's template, tools and other inputs. Does not tokenize.
    pub fn render_chat_with(&self, messages: &serde_json::Value, options: &ChatOptions<'_>) -> Result<String, TextError> {
        self.template(!options.tools.is_empty())?.render(messages, options).map(|prompt| self.with_chat_start(prompt))
    }

    /// Renders messages of any roles as they are, without the checks and repairs of a chat.
    pub fn render_verbatim(&self, messages: Vec<serde_json::Value>, options: &ChatOptions<'_>) -> Result<String, TextError> {
        self.template(false)?.render_verbatim(messages, options)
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
            tokens += self.run(chunk)?.len().saturating_sub(CUT_TOKENS);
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
        let special = if skip_special { Special::Skip } else { Special::Keep };
        stream::decode(&self.tokenizer, ids, &special).map_err(|reason| TextError::Tokenizer { reason })
    }

    /// A decoder for tokens that come one at a time after `before`. `special` says which special tokens appear as text.
    pub fn decode_stream_with(&self, before: &[u32], special: Special) -> DecodeStream {
        DecodeStream::new(Arc::clone(&self.tokenizer), before, special)
    }

    /// The bytes that a token stands for in the middle of a text; they need not be whole characters. Added and special tokens give their
    /// text, and unknown ids nothing.
    pub fn token_bytes(&self, id: u32) -> Vec<u8> {
        let added = self.tokenizer.get_added_vocabulary().get_added_tokens_decoder().get(&id);
        // SentencePiece also spells the spaces of an added token as `▁`, as in Gemma's tokens of indentation.
        if let Some(added) = added.filter(|added| added.special || stream::is_byte_level(&self.tokenizer)) {
            return added.content.clone().into_bytes();
        }
        self.tokenizer.id_to_token(id).map_or_else(Vec::new, |token| stream::token_bytes(&self.tokenizer, &token))
    }

    /// A token as the vocabulary spells it, such as `Ġis`.
    pub fn piece(&self, id: u32) -> Option<String> {
        self.tokenizer.id_to_token(id)
    }

    /// The text of the special token with this role, such as `bos_token`.
    pub fn named_token(&self, role: &str) -> Option<&str> {
        self.chat.tokens.get(role).map(String::as_str)
    }

    /// The class that transformers would read the tokenizer with.
    pub fn class(&self) -> &str {
        self.settings.class.as_deref().unwrap_or("PreTrainedTokenizerFast")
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

    fn run(&self, text: &str) -> Result<Vec<u32>, TextError> {
        if text.len() > TEXT_BYTES_MAX {
            return Err(TextError::TooLong { bytes: text.len(), max: TEXT_BYTES_MAX });
        }
        let fast = self.fast.get();
        let slow_bytes = Cell::new(0);
        let encode_stretch = |stretch: &str| {
            let is_escaped = self.is_escaped(stretch);
            if let Some(ids) = fast.filter(|_| !is_escaped).and_then(|fast| fast.encode(stretch)) {
                return self.checked(ids);
            }
            slow_bytes.set(slow_bytes.get() + stretch.len());
            self.encode_plainly(stretch, is_escaped)
        };
        let encode = |piece: &str| {
            millrace_host::check(encoding_bytes(piece))?;
            let Some(fast) = fast.filter(|_| self.is_escaped(piece)) else { return encode_stretch(piece) };
            let mut ids = Vec::new();
            for stretch in fast.isolate_breaks(piece) {
                ids.extend(encode_stretch(stretch)?);
            }
            Ok(ids)
        };
        let ids = match &self.scope {
            Some(scope) => {
                let pieces = self.cuts.get_or_init(|| Cuts::of(&self.tokenizer)).pieces(text);
                // A piece with a break has other tokens in a raw prompt than in a chat.
                scope.narrowed(&[self.control_tokens().is_some().into()]).encode(&pieces, encode)?
            }
            None => encode(text)?,
        };
        // The build starts only now, so that it does not take the memory that this text needed.
        if slow_bytes.get() >= LONG_TEXT_BYTES {
            self.fast.note_fallback(&self.tokenizer);
        }
        Ok(ids)
    }

    pub(crate) fn is_escaped(&self, text: &str) -> bool {
        self.control_tokens().is_some() && text.contains(BREAK)
    }

    /// Without the cache and the fast encoder.
    pub(crate) fn encode_plainly(&self, text: &str, is_escaped: bool) -> Result<Vec<u32>, TextError> {
        millrace_host::check(encoding_bytes(text))?;
        let encoding = guarded(|| match self.control_tokens().filter(|_| is_escaped) {
            Some(controls) => controls.encode(&self.tokenizer, text),
            None => self.tokenizer.encode_fast(text, false),
        });
        self.checked(encoding.map_err(|reason| TextError::Tokenizer { reason })?.get_ids().to_vec())
    }

    fn checked(&self, ids: Vec<u32>) -> Result<Vec<u32>, TextError> {
        match ids.iter().find(|&&id| id as usize >= self.vocab_size) {
            Some(id) => {
                let reason = format!("the text gives token id {id}, and the model has only {}", self.vocab_size);
                Err(TextError::Tokenizer { reason })
            }
            None => Ok(ids),
        }
    }
}

/// About the memory that the tokenizer takes for `text`. Each digit or sign may be a token of its own.
fn encoding_bytes(text: &str) -> u64 {
    text.bytes().map(|byte| if byte.is_ascii_digit() || byte.is_ascii_punctuation() { 280 } else { 80 }).sum()
}
