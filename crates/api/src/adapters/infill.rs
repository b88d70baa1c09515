//! The prompt for filling in the middle (FIM), which a completion with a `suffix` gets, and the tokens that end a completion of code.
//!
//! The tokenizer's markers say which layout the model was trained on. The text around the gap is encoded part by part and joined with
//! the markers as ids, so an edited file cannot spell a marker.

use millrace_checkpoint::{Checkpoint, TextCodec};
use millrace_types::ids::TokenId;
use serde_json::Value;

use crate::error::ApiError;
use crate::fields::Fields;
use crate::generation::prompt::{self, Encoding};

/// The markers of the prefix, the suffix and the middle.
const MARKERS: [[&str; 3]; 8] = [
    // Qwen, Granite 4, CodeGemma.
    ["<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>"],
    STARCODER_MARKERS,
    // SantaCoder.
    ["<fim-prefix>", "<fim-suffix>", "<fim-middle>"],
    // DeepSeek.
    ["<｜fim▁begin｜>", "<｜fim▁hole｜>", "<｜fim▁end｜>"],
    // GLM.
    ["<|code_prefix|>", "<|code_suffix|>", "<|code_middle|>"],
    // Falcon-H1.
    ["<|prefix|>", "<|suffix|>", "<|middle|>"],
    // Code Llama, with and without SentencePiece's space.
    ["▁<PRE>", "▁<SUF>", "▁<MID>"],
    ["<PRE>", "<SUF>", "<MID>"],
];
/// Granite 3 and Mellum have these too.
const STARCODER_MARKERS: [&str; 3] = ["<fim_prefix>", "<fim_suffix>", "<fim_middle>"];
/// Codestral has the suffix first and continues the prefix, so it needs no marker of the middle.
const CODESTRAL_MARKERS: [&str; 2] = ["[PREFIX]", "[SUFFIX]"];

/// Tokens after which a model goes on with padding, another file or another repository.
const SEPARATORS: [&str; 14] = [
    "<|fim_pad|>",
    "<fim_pad>",
    "<fim-pad>",
    "<|file_sep|>",
    "<file_sep>",
    "<|file_separator|>",
    "<|filename|>",
    "<filename>",
    "<|repo_name|>",
    "<repo_name>",
    "<|reponame|>",
    "<reponame>",
    "<|fim_repo|>",
    "<fim-repo>",
];
/// Code Llama ends the middle with a token that is no end token of its config.
const MIDDLE_ENDS: [&str; 2] = ["▁<EOT>", "<EOT>"];

/// The vocabulary size and the hidden size of Mellum-4b, which its fine-tunes keep under any name.
const MELLUM_SIZES: (usize, usize) = (98_304, 3072);

/// A request's `suffix`, and its model's markers.
pub(super) struct Infill<'a> {
    checkpoint: &'a Checkpoint,
    codec: &'a TextCodec,
    markers: Markers,
    /// The text before the gap.
    prefix: &'a str,
    /// Editors send an empty one at the end of a file, where the model continues the prefix without markers.
    suffix: &'a str,
}

#[derive(Clone, Copy)]
struct Markers {
    prefix: TokenId,
    suffix: TokenId,
    middle: Option<TokenId>,
}

impl<'a> Infill<'a> {
    /// `None` if the prompt, whose `items` these are, is a raw one.
    pub(super) fn read(checkpoint: &'a Checkpoint, fields: Fields<'a>, items: &'a [Value]) -> Result<Option<Self>, ApiError> {
        let Some(suffix) = fields.string("suffix")? else { return Ok(None) };
        let infill = Self::checked(checkpoint, fields, items, suffix);
        // Some clients send an empty suffix with every completion, whatever the model and the other fields.
        if suffix.is_empty() { Ok(infill.ok()) } else { infill.map(Some) }
    }

    fn checked(checkpoint: &'a Checkpoint, fields: Fields<'a>, items: &'a [Value], suffix: &'a str) -> Result<Self, ApiError> {
        let codec = prompt::codec(checkpoint, "suffix")?;
        let Some(markers) = Markers::of(codec) else {
            return Err(unsupported("its tokenizer has no tokens for filling in the middle"));
        };

        // The first would repeat the markers, and the second would cut one off.
        if fields.flag("echo")? || fields.get("truncate_prompt_tokens").is_some() {
            return Err(fields.invalid("suffix", "cannot be combined with echo or truncate_prompt_tokens"));
        }
        // A list would copy the suffix for each of its items.
        let [Value::String(prefix)] = items else {
            return Err(ApiError::invalid("prompt", "prompt must be one string when there is a suffix"));
        };
        Ok(Self { checkpoint, codec, markers, prefix, suffix })
    }

    /// The model's prompt, as a list of token ids.
    pub(super) fn prompt(&self, encoding: Encoding) -> Result<Value, ApiError> {
        encoding.refuse_oversized(self.codec, self.prefix)?;
        encoding.refuse_oversized(self.codec, self.suffix)?;
        let reserved = infill_ends(self.codec);
        let opening = encoding.opening(self.codec);
        let prefix = self.codec.encode_literal(self.prefix, &reserved)?;
        if self.suffix.is_empty() {
            return Ok([opening, &prefix].concat().into());
        }

        let suffix = self.codec.encode_literal_continuation(self.suffix, &reserved)?;
        let mut parts = [(self.markers.prefix, prefix), (self.markers.suffix, suffix)];
        if self.has_suffix_first()? {
            parts.reverse();
        }
        let mut tokens = opening.to_vec();
        for (marker, text) in parts {
            tokens.push(marker);
            tokens.extend(text);
        }
        tokens.extend(self.markers.middle);
        Ok(tokens.into())
    }

    fn has_suffix_first(&self) -> Result<bool, ApiError> {
        match (self.markers.middle, self.checkpoint.request_defaults.suffix_first) {
            (None, Some(false)) => Err(unsupported("it takes only the suffix first, and the server runs with --no-spm-infill")),
            (None, _) => Ok(true),
            (Some(_), Some(is_first)) => Ok(is_first),
            (Some(_), None) => Ok(self.is_mellum()),
        }
    }

    /// Mellum has StarCoder's markers, but was trained with the suffix first (arXiv 2510.05788).
    fn is_mellum(&self) -> bool {
        let config = &self.checkpoint.config;
        let has_markers = token_ids(self.codec, STARCODER_MARKERS).is_some();
        let has_sizes = (config.vocab_size, config.hidden_size) == MELLUM_SIZES;
        let is_named = config.name.to_lowercase().contains("mellum") || self.codec.infill_keys().is_some_and(|keys| keys.is_mellum);
        has_markers && (has_sizes || is_named)
    }
}

impl Markers {
    /// The known spellings go before a GGUF file's keys, because old converters wrote Code Llama's ids into the files of other models.
    fn of(codec: &TextCodec) -> Option<Self> {
        let with_middle = |[prefix, suffix, middle]: [TokenId; 3]| Self { prefix, suffix, middle: Some(middle) };
        if let Some(ids) = MARKERS.into_iter().find_map(|texts| token_ids(codec, texts)) {
            return Some(with_middle(ids));
        }
        if let Some([prefix, suffix]) = token_ids(codec, CODESTRAL_MARKERS) {
            return Some(Self { prefix, suffix, middle: None });
        }
        codec.infill_keys()?.markers.map(with_middle)
    }
}

/// The tokens that end a completion, beside the model's own end tokens.
pub(super) fn end_tokens(checkpoint: &Checkpoint, fields: Fields) -> Vec<TokenId> {
    let Some(codec) = &checkpoint.text else { return Vec::new() };
    if fields.get("ignore_eos").is_some_and(|ignores| ignores == true) {
        return Vec::new();
    }
    if fields.get("suffix").is_some() {
        return infill_ends(codec);
    }
    // Editors that write the markers themselves rely on what llama.cpp does with a GGUF file.
    if codec.infill_keys().is_some() { separators(codec) } else { Vec::new() }
}

/// The tokens that are no part of a file, and so end the middle.
fn infill_ends(codec: &TextCodec) -> Vec<TokenId> {
    let mut ends = separators(codec);
    ends.extend(MIDDLE_ENDS.iter().filter_map(|text| codec.token_id(text)));
    ends.extend(codec.named_token("pad_token").and_then(|text| codec.special_id(text)));
    if let Some(markers) = Markers::of(codec) {
        ends.extend([markers.prefix, markers.suffix]);
        ends.extend(markers.middle);
    }
    ends
}

fn separators(codec: &TextCodec) -> Vec<TokenId> {
    let by_key = codec.infill_keys().into_iter().flat_map(|keys| keys.separators.iter().copied());
    SEPARATORS.iter().filter_map(|text| codec.token_id(text)).chain(by_key).collect()
}

/// `None` unless the vocabulary has all of `texts`.
fn token_ids<const N: usize>(codec: &TextCodec, texts: [&str; N]) -> Option<[TokenId; N]> {
    let ids: Vec<TokenId> = texts.iter().filter_map(|text| codec.token_id(text)).collect();
    ids.try_into().ok()
}

fn unsupported(reason: &str) -> ApiError {
    let message = format!("suffix is not supported for this model: {reason}");
    ApiError { code: "unsupported_parameter", ..ApiError::invalid("suffix", message) }
}
