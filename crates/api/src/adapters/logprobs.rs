//! Log probabilities in the formats of chat, Responses, completions and vLLM's `prompt_logprobs`.

use std::collections::VecDeque;

use millrace_checkpoint::TextCodec;
use millrace_types::ids::TokenId;
use millrace_types::message::{Logprobs, TOP_LOGPROBS_MAX};
use serde_json::{Map, Value, json};

use crate::error::ApiError;
use crate::fields::Fields;
use crate::generation::Context;
use crate::transcript::Token;

/// Stands for minus infinity, which JSON lacks.
const FLOOR: f32 = -9999.0;
const REPLACEMENT: &[u8] = "\u{fffd}".as_bytes();

/// A field that counts alternatives.
pub(super) fn top(fields: Fields, name: &'static str) -> Result<Option<u8>, ApiError> {
    Ok(fields.integer_in(name, 0..=TOP_LOGPROBS_MAX.into())?.map(|top| top as u8))
}

/// vLLM's `prompt_logprobs` field.
pub(super) fn prompt_top(fields: Fields) -> Result<Option<u8>, ApiError> {
    match (top(fields, "prompt_logprobs")?, fields.flag("stream")?) {
        (Some(1..), true) => Err(fields.unsupported("prompt_logprobs", "in a stream")),
        (top, stream) => Ok(top.filter(|_| !stream)),
    }
}

/// Names tokens in log probabilities.
pub(super) struct Names {
    codec: Option<TextCodec>,
    as_ids: bool,
}

/// A position of a completion. The first of a prompt has no log probability.
pub(super) struct Position<'a> {
    pub token: TokenId,
    pub logprobs: Option<&'a Logprobs>,
    pub offset: usize,
}

impl Names {
    pub(super) fn read(context: &Context, fields: Fields) -> Result<Self, ApiError> {
        let codec = context.checkpoint().text.clone();
        Ok(Self { as_ids: fields.flag("return_tokens_as_token_ids")? || codec.is_none(), codec })
    }

    fn bytes(&self, token: TokenId) -> Vec<u8> {
        self.codec.as_ref().map(|codec| codec.token_bytes(token)).unwrap_or_default()
    }

    /// A token's text; U+FFFD stands for part of a character.
    fn text(&self, token: TokenId) -> String {
        String::from_utf8_lossy(&self.bytes(token)).into_owned()
    }

    /// Where each token of `prompt` begins in `text`, in characters. A token that the text lacks has no width, and all fragments
    /// of a character are at that character.
    pub(super) fn offsets(&self, prompt: &[TokenId], text: &str) -> Vec<usize> {
        let starts: Vec<usize> = text.char_indices().map(|(at, _)| at).chain([text.len()]).collect();
        let (text, mut at) = (text.as_bytes(), 0);
        let offset = |&token: &TokenId| {
            let (bytes, start, rest) = (self.bytes(token), at, &text[at..]);
            // SentencePiece puts a space before a text.
            let spelled =
                [&bytes[..], bytes.strip_prefix(b" ").unwrap_or(&bytes)].into_iter().find(|bytes| rest.starts_with(bytes));
            let is_special = || self.codec.as_ref().is_some_and(|codec| codec.is_special(token));
            at += match spelled {
                Some(bytes) => bytes.len(),
                None if is_special() => 0,
                // A normalizer has changed it, or it is the rest of a character that was cut.
                None if rest.starts_with(REPLACEMENT) => REPLACEMENT.len(),
                None => bytes.len().min(rest.len()),
            };
            starts.partition_point(|first| *first <= start) - 1
        };
        prompt.iter().map(offset).collect()
    }

    fn name(&self, token: TokenId) -> String {
        if self.as_ids { format!("token_id:{token}") } else { self.text(token) }
    }

    pub(super) fn chat(&self, tokens: &[Token]) -> Value {
        json!({"content": tokens.iter().filter_map(|token| self.entry(token)).collect::<Value>(), "refusal": null})
    }

    /// A token with its alternatives, as chat and Responses list it.
    fn entry(&self, token: &Token) -> Option<Value> {
        let entry = |token, logprob| json!({"token": self.name(token), "logprob": number(logprob), "bytes": self.bytes(token)});
        let logprobs = token.scores.token.as_ref()?;
        let mut own = entry(token.id, logprobs.logprob);
        own["top_logprobs"] = logprobs.top.iter().map(|&(token, logprob)| entry(token, logprob)).collect();
        Some(own)
    }

    /// Each position lists its `top` likeliest tokens, and its own token if that is not among them.
    pub(super) fn completion(&self, positions: &[Position], top: u8) -> Value {
        let alternatives = |position: &Position| {
            let logprobs = position.logprobs?;
            let mut all = Map::new();
            for &(token, logprob) in logprobs.top.iter().take(top.into()) {
                all.entry(self.name(token)).or_insert(number(logprob));
            }
            // Fragments of characters share a name.
            all.insert(self.name(position.token), number(logprobs.logprob));
            Some(all)
        };
        json!({
            "tokens": positions.iter().map(|position| self.name(position.token)).collect::<Value>(),
            "token_logprobs": positions.iter().map(|position| position.logprobs.map(|own| number(own.logprob))).collect::<Value>(),
            "top_logprobs": positions.iter().map(alternatives).collect::<Value>(),
            "text_offset": positions.iter().map(|position| position.offset).collect::<Value>(),
        })
    }

    pub(super) fn prompt(&self, prompt: &[TokenId], scores: &[Logprobs], top: u8) -> Value {
        let position = |(&own, logprobs): (&TokenId, &Logprobs)| {
            let likeliest = logprobs.top.iter().take(top.into()).zip(1..).map(|(&(token, logprob), rank)| (token, logprob, rank));
            let entry = |(token, logprob, rank): (TokenId, f32, u32)| {
                (token.to_string(), json!({"logprob": number(logprob), "rank": rank, "decoded_token": self.text(token)}))
            };
            // The prompt's own token comes first, as in vLLM.
            [(own, logprobs.logprob, logprobs.rank)].into_iter().chain(likeliest).map(entry).collect::<Value>()
        };
        [Value::Null].into_iter().chain(prompt.iter().skip(1).zip(scores).map(position)).collect()
    }
}

/// Finds the tokens that spell each piece of an output. The parser holds text back and drops markup, so they may be earlier ones.
pub(super) struct TextLogprobs {
    names: Names,
    /// The text of the tokens that no piece has taken.
    bytes: Vec<u8>,
    /// Those tokens, each with its length in `bytes`.
    waiting: VecDeque<(usize, Option<Value>)>,
}

impl TextLogprobs {
    pub(super) fn new(names: Names) -> Self {
        Self { names, bytes: Vec::new(), waiting: VecDeque::new() }
    }

    pub(super) fn push(&mut self, token: &Token) {
        let bytes = self.names.bytes(token.id);
        self.waiting.push_back((bytes.len(), self.names.entry(token)));
        self.bytes.extend(bytes);
    }

    /// The entries of the waiting tokens that overlap `piece`, which is not empty. If an earlier piece took its first token, of all.
    pub(super) fn take(&mut self, piece: &str) -> Vec<Value> {
        let found = self.bytes.windows(piece.len()).rposition(|window| window == piece.as_bytes());
        let span = found.map_or(0..self.bytes.len(), |start| start..start + piece.len());
        let (mut entries, mut at) = (Vec::new(), 0);
        while at < span.end
            && let Some((length, entry)) = self.waiting.pop_front()
        {
            at += length;
            entries.extend(entry.filter(|_| at > span.start));
        }
        self.bytes.drain(..at);
        entries
    }
}

fn number(logprob: f32) -> Value {
    logprob.max(FLOOR).into()
}
