//! Which tokens of a GGUF vocabulary are control tokens, end an answer, or mark the parts of an infill prompt.
//!
//! Exporters of fine-tunes often give the markers of a turn the type of ordinary text, and a file has keys for only a few end tokens. So
//! such tokens are also recognized by their text, as in llama.cpp (`src/llama-vocab.cpp`). Nothing here is part of the fingerprint, which
//! covers the token types and end tokens as the file states them.

use crate::CheckpointError;
use crate::gguf::Gguf;
use crate::gguf_model::TOKEN_CONTROL;
use crate::gguf_pieces::TOKEN_NORMAL;
use crate::gguf_text::token_kinds;

/// Tokens that end an answer, whatever their type.
const ENDS: [&str; 21] = [
    "<|im_end|>",
    "<|eot_id|>",
    "<|eom_id|>",
    "<|eot|>",
    "<|eom|>",
    "<|EOT|>",
    "<|end|>",
    "<|return|>",
    "<|call|>",
    "<|endoftext|>",
    "<|end_of_text|>",
    "<｜end▁of▁sentence｜>",
    "<end_of_turn>",
    "<end_of_utterance>",
    "<eos>",
    "<turn|>",
    "<|tool_response>",
    "▁<EOT>",
    "[EOT]",
    "[EOS]",
    "[e~[",
];
/// This token ends an answer only as a control token. Qwen and Gemma have it as an HTML tag.
const CONTROL_END: &str = "</s>";
/// In Harmony, which has [`HARMONY_END`], this token also closes the reasoning before the answer.
const MESSAGE_END: &str = "<|end|>";
const HARMONY_END: &str = "<|return|>";
/// The most tokens that the warning names.
const NAMED_TOKENS_MAX: usize = 8;

/// What a GGUF file's keys say about filling in the middle.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InfillKeys {
    /// The markers of the prefix, the suffix and the middle.
    pub markers: Option<[u32; 3]>,
    /// Padding, and the separators of files and repositories.
    pub separators: Vec<u32>,
    /// The file says that it holds one of JetBrains' Mellum models.
    pub is_mellum: bool,
}

/// The roles of a vocabulary's tokens.
pub(crate) struct TokenRoles {
    /// The type of each token, after the repairs.
    pub(crate) kinds: Vec<i64>,
    /// The end tokens that are known by their text.
    pub(crate) ends: Vec<u32>,
    /// Names the tokens that were made control tokens, if there are any.
    pub(crate) warning: Option<String>,
}

impl TokenRoles {
    pub(crate) fn read(gguf: &Gguf<'_>, tokens: &[&str]) -> Result<Self, CheckpointError> {
        let mut kinds = token_kinds(gguf, tokens)?;
        kinds.resize(tokens.len(), TOKEN_NORMAL);
        let is_harmony = tokens.contains(&HARMONY_END);
        let named: Vec<u32> = ["bos", "eos", "eot", "eom"].iter().filter_map(|role| named_token(gguf, role, tokens)).collect();

        let mut ends = Vec::new();
        let mut repaired = Vec::new();
        for ((id, &token), kind) in (0u32..).zip(tokens).zip(&mut kinds) {
            let is_known_end = ENDS.contains(&token) && !(is_harmony && token == MESSAGE_END);
            let is_unmarked = *kind == TOKEN_NORMAL && (is_marker(token) || named.contains(&id) && is_bracketed(token));
            if *kind != TOKEN_CONTROL && (is_known_end || is_unmarked) {
                *kind = TOKEN_CONTROL;
                repaired.push(token);
            }
            if is_known_end || token == CONTROL_END && *kind == TOKEN_CONTROL {
                ends.push(id);
            }
        }
        Ok(Self { kinds, ends, warning: warning(&repaired) })
    }
}

impl InfillKeys {
    pub(crate) fn read(gguf: &Gguf<'_>, tokens: &[&str]) -> Self {
        let named = |role: &str| named_token(gguf, role, tokens);
        let marker = |role: &str, older_role: &str| named(role).or_else(|| named(older_role));
        let markers = || Some([marker("fim_pre", "prefix")?, marker("fim_suf", "suffix")?, marker("fim_mid", "middle")?]);
        let names_mellum = |key: &str| gguf.text(key).ok().flatten().is_some_and(|name| name.to_lowercase().contains("mellum"));
        Self {
            markers: markers(),
            separators: ["fim_pad", "fim_rep", "fim_sep"].into_iter().filter_map(named).collect(),
            is_mellum: ["tokenizer.ggml.pre", "general.name", "general.basename"].into_iter().any(names_mellum),
        }
    }
}

/// The token that the key of a role names. Old converters wrote Code Llama's ids into files that have no such tokens.
fn named_token(gguf: &Gguf<'_>, role: &str, tokens: &[&str]) -> Option<u32> {
    let id = gguf.token(&format!("tokenizer.ggml.{role}_token_id")).ok().flatten();
    id.filter(|&id| (id as usize) < tokens.len())
}

/// Whether a token is spelled as only the markers of a prompt are. Operators such as `<|>` and tags such as `<table>` are ordinary text.
fn is_marker(token: &str) -> bool {
    let has_bar = token.starts_with("<|") || token.starts_with("<｜") || token.ends_with("|>");
    let has_name = token.contains(|character: char| character.is_ascii_alphanumeric() || character == '"');
    is_bracketed(token) && has_name && (has_bar || token.starts_with("<fim") || token == "<start_of_turn>")
}

/// Whether a token is a name in angle or square brackets.
pub(crate) fn is_bracketed(token: &str) -> bool {
    token.len() > 2 && token.starts_with(['<', '[']) && token.ends_with(['>', ']'])
}

fn warning(repaired: &[&str]) -> Option<String> {
    if repaired.is_empty() {
        return None;
    }
    let named: Vec<String> = repaired.iter().take(NAMED_TOKENS_MAX).map(|token| format!("{token:?}")).collect();
    let more = if repaired.len() > NAMED_TOKENS_MAX { ", ..." } else { "" };
    Some(format!("tokenizer.ggml.token_type does not mark {}{more} as control tokens; they are served as such", named.join(", ")))
}
