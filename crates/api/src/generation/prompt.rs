//! Turns text, token ids or a chat into prompt tokens. Text far beyond the context is refused before it is tokenized whole.

use std::collections::BTreeSet;
use std::sync::Arc;

use millrace_checkpoint::{Checkpoint, Special, TextCodec, TokenCache};
use millrace_control::types::Outline;
use millrace_types::identity::TenantKey;
use millrace_types::ids::TokenId;
use millrace_types::message::{Breakpoint, PromptImages, Retain};
use serde_json::Value;

use super::images::Images;
use super::rendered::Rendered;
use super::{CHOICE_BYTES, Context, breakpoints, caching, outline};
use crate::chat::{Chat, Parser};
use crate::error::ApiError;
use crate::fields::{Fields, integer};

/// Tokens that can be counted however small the context is.
pub(super) const COUNTED_TOKENS_MAX: usize = 1 << 16;

/// A chat with more text than this is counted before it is rendered.
const RENDERED_BYTES_MAX: usize = 1 << 20;

/// The prompts of a request, and what they imply for its output.
pub(crate) struct Prompts {
    /// The request field that they came from.
    pub field: &'static str,
    pub tokens: Vec<Vec<TokenId>>,
    pub continues_prompt: bool,
    pub grammar: Option<String>,
    pub parser: Parser,
    pub special: Special,
    pub retain: Vec<Retain>,
    pub breakpoints: Vec<Breakpoint>,
    pub images: PromptImages,
    pub outline: Option<Arc<Outline>>,
}

/// The fields that change how a prompt is tokenized.
#[derive(Clone, Copy)]
pub(crate) struct Encoding<'a> {
    checkpoint: &'a Checkpoint,
    fields: Fields<'a>,
    field: &'static str,
    add_special_tokens: bool,
    truncation: Option<Truncation>,
    /// Text with clearly more tokens is refused.
    tokens_max: usize,
    token_cache: Option<(&'a TokenCache, TenantKey, &'a str)>,
    finds_breakpoints: bool,
}

/// How a long prompt is cut.
#[derive(Clone, Copy)]
pub(crate) struct Truncation {
    /// Tokens to keep, with those that the tokenizer adds.
    pub keep: usize,
    /// They are the last ones.
    pub last: bool,
}

impl Truncation {
    /// Keeps `keep` tokens, on the request's side or else the `last` ones.
    pub(crate) fn new(fields: Fields, keep: usize, last: bool) -> Result<Self, ApiError> {
        match fields.string("truncation_side")? {
            None => Ok(Self { keep, last }),
            Some(side @ ("left" | "right")) => Ok(Self { keep, last: side == "left" }),
            Some(_) => Err(fields.invalid("truncation_side", "must be left or right")),
        }
    }

    /// With the request's length, if it has one; -1 stands for this one's.
    pub(crate) fn requested(self, fields: Fields, context: usize) -> Result<Option<Self>, ApiError> {
        let keep = match fields.integer_in("truncate_prompt_tokens", -1..=context as i64)? {
            Some(0) => return Err(fields.invalid("truncate_prompt_tokens", "must be -1 or at least 1")),
            keep => keep.map(|keep| usize::try_from(keep).unwrap_or(self.keep)),
        };
        Ok(keep.map(|keep| Self { keep, ..self }))
    }

    /// Cuts `text` so that it fits between the tokens that the tokenizer adds. They are cut only if they do not fit themselves.
    fn apply(self, (opening, closing): (&[TokenId], &[TokenId]), text: &[TokenId]) -> Vec<TokenId> {
        let text = Self { keep: self.keep.saturating_sub(opening.len() + closing.len()), ..self }.kept(text);
        self.kept(&[opening, text, closing].concat()).to_vec()
    }

    fn kept(self, tokens: &[TokenId]) -> &[TokenId] {
        let keep = self.keep.min(tokens.len());
        if self.last { &tokens[tokens.len() - keep..] } else { &tokens[..keep] }
    }

    /// Halves the text while the half that is kept has more than enough tokens.
    fn shortened<'t>(self, codec: &TextCodec, mut text: &'t str) -> Result<&'t str, ApiError> {
        loop {
            let (first, second) = text.split_at(text.floor_char_boundary(text.len() / 2));
            let half = if self.last { second } else { first };
            if !codec.clearly_exceeds(half, self.keep)? {
                return Ok(text);
            }
            text = half;
        }
    }
}

impl<'a> Encoding<'a> {
    /// For the prompt in `field`. Only a raw prompt gets the tokenizer's special tokens by default: a template writes its own.
    pub(crate) fn read(checkpoint: &'a Checkpoint, fields: Fields<'a>, field: &'static str) -> Result<Self, ApiError> {
        let context = checkpoint.config.max_positions;
        let output = ["max_completion_tokens", "max_tokens"].into_iter().find_map(|name| fields.get(name).and_then(integer));
        let keep = (context - output.unwrap_or(1).clamp(1, context as i64) as usize).max(1);
        let truncation = Truncation::new(fields, keep, true)?.requested(fields, context)?;
        let add_special_tokens = fields.boolean("add_special_tokens")?.unwrap_or(field == "prompt");
        Ok(Self {
            checkpoint,
            fields,
            field,
            add_special_tokens,
            truncation,
            tokens_max: context,
            token_cache: None,
            finds_breakpoints: false,
        })
    }

    pub(crate) fn with_truncation(self, truncation: Option<Truncation>) -> Self {
        Self { truncation, ..self }
    }

    /// Whether a chat gets breakpoints. Only nodes that keep states use them.
    pub(crate) fn with_breakpoints(self, finds_breakpoints: bool) -> Self {
        Self { finds_breakpoints, ..self }
    }

    /// Remembers the tokens of the text, for the caller's next request with the same `cache_salt`.
    pub(crate) fn cached(self, context: &Context<'a>) -> Self {
        Self { token_cache: context.token_cache.map(|(cache, key)| (cache, key, context.rules.model)), ..self }
    }

    /// With another default for `add_special_tokens`.
    pub(crate) fn adding_special_tokens(self, default: bool) -> Result<Self, ApiError> {
        Ok(Self { add_special_tokens: self.fields.boolean("add_special_tokens")?.unwrap_or(default), ..self })
    }

    /// Also takes text beyond a small context: clients count tokens to learn how much to cut.
    pub(crate) fn for_counting(self) -> Self {
        Self { tokens_max: self.tokens_max.max(COUNTED_TOKENS_MAX), ..self }
    }

    pub(crate) fn codec(self) -> Result<&'a TextCodec, ApiError> {
        codec(self.checkpoint, self.field)
    }

    /// The tokens of each of the request's images.
    pub(super) fn image_tokens(self) -> Result<Vec<usize>, ApiError> {
        Images::tokens_of_each(self.checkpoint, self.fields)
    }

    pub(crate) fn truncates(self) -> bool {
        self.truncation.is_some()
    }

    pub(super) fn truncation(self) -> Option<Truncation> {
        self.truncation
    }

    /// The result of [`Self::encode`] without the tokens that the tokenizer has added after the text.
    pub(super) fn without_closing<'t>(self, codec: &TextCodec, tokens: &'t [TokenId]) -> &'t [TokenId] {
        let closing = if self.add_special_tokens { codec.added_around().1 } else { &[] };
        tokens.strip_suffix(closing).unwrap_or(tokens)
    }

    /// The tokens that the tokenizer adds before the text.
    pub(crate) fn opening(self, codec: &TextCodec) -> &[TokenId] {
        if self.add_special_tokens { codec.added_around().0 } else { &[] }
    }

    /// The tokens of the text itself, of those that [`Self::text`] gave.
    pub(crate) fn without_added<'t>(self, codec: &TextCodec, tokens: &'t [TokenId]) -> &'t [TokenId] {
        let (opening, closing) = if self.add_special_tokens { codec.added_around() } else { Default::default() };
        let rest = tokens.strip_prefix(opening).unwrap_or(tokens);
        rest.strip_suffix(closing).unwrap_or(rest)
    }

    pub(crate) fn text(self, text: &str) -> Result<Vec<TokenId>, ApiError> {
        self.encode(self.codec()?, text)
    }

    /// `codec` is the model's, or its form for chats.
    pub(crate) fn encode(self, codec: &TextCodec, text: &str) -> Result<Vec<TokenId>, ApiError> {
        let text = if self.add_special_tokens { codec.without_chat_start(text) } else { text };
        let salt = self.fields.get("cache_salt").and_then(Value::as_str).unwrap_or_default();
        let remembering = self
            .token_cache
            .map(|(cache, key, model)| codec.remembering(cache.scope(key.owner().0, &key.0, model).narrowed(salt.as_bytes())));
        let cached = remembering.as_ref().unwrap_or(codec);
        let Some(truncation) = self.truncation else {
            self.refuse_oversized(codec, text)?;
            return Ok(if self.add_special_tokens { cached.encode(text)? } else { cached.encode_bare(text)? });
        };
        let mut added = Default::default();
        if self.add_special_tokens {
            // The added tokens may lie beyond the model's vocabulary, which only `encode` checks.
            codec.encode("")?;
            added = codec.added_around();
        }
        Ok(truncation.apply(added, &cached.encode_bare(truncation.shortened(codec, text)?)?))
    }

    pub(crate) fn refuse_oversized(self, codec: &TextCodec, text: &str) -> Result<(), ApiError> {
        if !codec.clearly_exceeds(text, self.tokens_max)? {
            return Ok(());
        }
        let (context, bytes) = (self.checkpoint.config.max_positions, text.len());
        let message = format!("This model's maximum context length is {context} tokens; the prompt of {bytes} bytes has more");
        Err(ApiError { code: "context_length_exceeded", ..ApiError::invalid(self.field, message) })
    }

    /// Refuses a huge chat before its template makes several copies of it. Only user messages count, which no template drops.
    pub(crate) fn refuse_oversized_chat(self, chat: &Chat) -> Result<(), ApiError> {
        let users = chat.messages.as_array().into_iter().flatten().filter(|message| message["role"] == "user");
        let texts = users.flat_map(|message| {
            let parts = message["content"].as_array().into_iter().flatten().map(|part| &part["text"]);
            parts.chain([&message["content"]]).filter_map(Value::as_str).map(str::trim)
        });
        let texts: Vec<&str> = texts.collect();
        let huge = texts.iter().map(|text| text.len()).sum::<usize>() > RENDERED_BYTES_MAX;
        if huge && !self.truncates() { self.refuse_oversized(self.codec()?, &texts.join("\n")) } else { Ok(()) }
    }

    pub(crate) fn one(self, prompt: &Value) -> Result<Vec<TokenId>, ApiError> {
        let tokens = match prompt {
            Value::String(text) => self.text(text)?,
            Value::Array(ids) => {
                let ids = token_ids(self.checkpoint, self.field, ids)?;
                self.truncation.map(|truncation| truncation.kept(&ids).to_vec()).unwrap_or(ids)
            }
            _ => return Err(ApiError::invalid("prompt", "prompt must be a string, a list of token ids, or a list of either")),
        };
        if tokens.is_empty() { Err(ApiError::invalid(self.field, "the prompt is empty")) } else { Ok(tokens) }
    }
}

/// The items of `prompt`, which is text, token ids, or a list of either.
pub(crate) fn items(prompt: &Value) -> Result<&[Value], ApiError> {
    let items = match prompt {
        Value::Array(items) if items.iter().any(|item| item.is_string() || item.is_array()) => items,
        one => std::slice::from_ref(one),
    };
    millrace_host::check((items.len() * CHOICE_BYTES) as u64)?;
    Ok(items)
}

impl Prompts {
    /// The prompts of a completion.
    pub(crate) fn raw(encoding: Encoding, items: &[Value], grammar: Option<String>) -> Result<Self, ApiError> {
        let mut tokens = Vec::new();
        for item in items {
            tokens.push(encoding.one(item)?);
            // One prompt that is too long fails the request, so the others need not be tokenized.
            if tokens.last().is_some_and(|last| last.len() >= encoding.checkpoint.config.max_positions) {
                break;
            }
        }
        let (parser, special) = (Parser::plain(), Special::Skip);
        Ok(Self {
            field: encoding.field,
            tokens,
            continues_prompt: true,
            grammar,
            parser,
            special,
            retain: Vec::new(),
            breakpoints: Vec::new(),
            images: PromptImages::default(),
            outline: None,
        })
    }

    /// The prompt of a chat. Its tools, messages and parts may carry `cache_control`.
    pub(crate) fn chat(context: &Context, encoding: Encoding, chat: Chat) -> Result<Self, ApiError> {
        Self::shortened_chat(context, encoding, chat, &BTreeSet::new())
    }

    /// The prompt of a chat that has lost messages, and with them the request's images that have these indices.
    pub(super) fn shortened_chat(
        context: &Context,
        encoding: Encoding,
        mut chat: Chat,
        dropped_images: &BTreeSet<usize>,
    ) -> Result<Self, ApiError> {
        let codec = &encoding.codec()?.for_chats();
        encoding.refuse_oversized_chat(&chat)?;
        add_default_kwargs(encoding.checkpoint, &mut chat);
        caching::drop_billing_header(&mut chat);
        let marks = caching::take_marks(&mut chat)?;
        let outline = Some(Arc::new(outline::of(&chat)));
        let blame = |error: ApiError| match error.param.as_deref() {
            Some("messages") => ApiError { param: Some(encoding.field.into()), ..error },
            _ => error,
        };
        if codec.template_traits(!chat.tools.is_empty()).is_ok_and(|traits| !traits.renders_text) {
            let message = "the model's chat template leaves out the user's text; serve it with another template (--chat-template)";
            return Err(ApiError::invalid(encoding.field, message));
        }
        let plan = chat.plan(codec, context.overrides).map_err(blame)?;
        let images = Images::read(encoding.checkpoint, encoding.fields, dropped_images)?;
        let written = Images::write(images.as_ref(), &plan.prompt);
        let encoding = encoding.cached(context);
        let mut tokens = encoding.encode(codec, &written.text)?;
        if tokens.is_empty() {
            return Err(ApiError::invalid(encoding.field, "the prompt is empty"));
        }
        let continues_prompt = chat.continue_final_message;
        let overrides = context.overrides;
        let rendered = Rendered { codec, overrides, encoding, images: images.as_ref(), text: &written.text, tokens: &tokens };
        let fits = tokens.len() < encoding.checkpoint.config.max_positions;
        let mut breakpoints = if encoding.finds_breakpoints && fits { breakpoints::find(&rendered, &chat) } else { Vec::new() };
        let mut retain = caching::prefixes(&rendered, chat, marks);
        let mut prefixes: Vec<&mut u32> = retain.iter_mut().map(|retain| &mut retain.tokens).collect();
        prefixes.extend(breakpoints.iter_mut().map(|breakpoint| &mut breakpoint.tokens));
        let images = images.map(|images| images.expand(&written, &mut tokens, &mut prefixes)).transpose()?.unwrap_or_default();
        let special = if plan.markers.is_empty() { Special::Skip } else { Special::KeepOnly(plan.markers) };
        let (grammar, parser) = (plan.grammar, plan.parser);
        Ok(Self {
            field: encoding.field,
            tokens: vec![tokens],
            continues_prompt,
            grammar,
            parser,
            special,
            retain,
            breakpoints,
            images,
            outline,
        })
    }
}

/// Gives a chat the operator's template variables, except for those that it sets itself.
pub(crate) fn add_default_kwargs(checkpoint: &Checkpoint, chat: &mut Chat) {
    for (name, default) in &checkpoint.request_defaults.template_kwargs {
        if chat.template_kwargs.get(name).is_none_or(Value::is_null) {
            chat.template_kwargs.insert(name.clone(), default.clone());
        }
    }
}

/// The tokenizer, which `param` needs.
pub(crate) fn codec<'a>(checkpoint: &'a Checkpoint, param: &'static str) -> Result<&'a TextCodec, ApiError> {
    checkpoint.text.as_ref().ok_or_else(|| {
        let reason = checkpoint.text_absent().unwrap_or("none was found");
        let message = format!("this model has no tokenizer ({reason}): send `prompt` as a list of token ids to /v1/completions");
        ApiError { code: "no_tokenizer", ..ApiError::invalid(param, message) }
    })
}

pub(crate) fn token_ids(checkpoint: &Checkpoint, param: &'static str, ids: &[Value]) -> Result<Vec<TokenId>, ApiError> {
    let vocab = checkpoint.config.vocab_size;
    let one = |id: &Value| {
        let valid = integer(id).filter(|id| (0..vocab as i64).contains(id));
        valid
            .map(|id| id as TokenId)
            .ok_or_else(|| ApiError::invalid(param, format!("{:.40} is not a token id below {vocab}", id.to_string())))
    };
    ids.iter().map(one).collect()
}
