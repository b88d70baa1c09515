//! The prompt for filling in the middle (FIM), which a completion with a `suffix` gets. The tokenizer's markers say which layout the
//! model was trained on.

use millrace_checkpoint::{Checkpoint, TextCodec};
use millrace_core::ids::TokenId;
use serde_json::Value;

use crate::error::ApiError;
use crate::fields::Fields;
use crate::generation::prompt;

/// How a model's prompt has the text before and after the gap.
#[derive(Clone, Copy)]
enum Layout {
    /// These markers stand before the prefix, before the suffix and at the end.
    PrefixFirst([&'static str; 3]),
    /// These stand before the suffix and before the prefix, which the model continues.
    SuffixFirst([&'static str; 2]),
}

const LAYOUTS: [Layout; 6] = [
    // Qwen, Granite 4, CodeGemma.
    Layout::PrefixFirst(["<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>"]),
    // StarCoder, Granite 3.
    Layout::PrefixFirst(["<fim_prefix>", "<fim_suffix>", "<fim_middle>"]),
    // SantaCoder.
    Layout::PrefixFirst(["<fim-prefix>", "<fim-suffix>", "<fim-middle>"]),
    // DeepSeek.
    Layout::PrefixFirst(["<｜fim▁begin｜>", "<｜fim▁hole｜>", "<｜fim▁end｜>"]),
    // GLM.
    Layout::PrefixFirst(["<|code_prefix|>", "<|code_suffix|>", "<|code_middle|>"]),
    // Codestral.
    Layout::SuffixFirst(["[SUFFIX]", "[PREFIX]"]),
];

/// Tokens after which a model goes on with padding or another file.
const ENDS: [&str; 5] = ["<|fim_pad|>", "<fim_pad>", "<fim-pad>", "<|file_sep|>", "<|file_separator|>"];

/// A request's `suffix`, and its model's layout.
pub(super) struct Infill<'a> {
    codec: &'a TextCodec,
    layout: Layout,
    suffix: &'a str,
}

impl<'a> Infill<'a> {
    /// `None` without a suffix. Editors send an empty one at the end of a file, where a plain completion is right.
    pub(super) fn read(checkpoint: &'a Checkpoint, fields: Fields<'a>) -> Result<Option<Self>, ApiError> {
        let Some(suffix) = fields.string("suffix")?.filter(|suffix| !suffix.is_empty()) else { return Ok(None) };
        let codec = prompt::codec(checkpoint, "suffix")?;
        let Some(layout) =
            LAYOUTS.into_iter().find(|layout| layout.markers().iter().all(|marker| codec.token_id(marker).is_some()))
        else {
            let message = "suffix is not supported for this model: its tokenizer has no tokens for filling in the middle";
            return Err(ApiError { code: "unsupported_parameter", ..ApiError::invalid("suffix", message) });
        };

        // The first would repeat the markers, and the second would cut one off.
        if fields.flag("echo")? || fields.get("truncate_prompt_tokens").is_some() {
            return Err(fields.invalid("suffix", "cannot be combined with echo or truncate_prompt_tokens"));
        }
        Ok(Some(Self { codec, layout, suffix }))
    }

    /// The model's prompt for the request's, which is the text before the gap. A list would copy the suffix for each of its items.
    pub(super) fn prompt(&self, items: &[Value]) -> Result<Value, ApiError> {
        let [Value::String(prefix)] = items else {
            return Err(ApiError::invalid("prompt", "prompt must be one string when there is a suffix"));
        };
        let suffix = self.suffix;
        Ok(Value::String(match self.layout {
            Layout::PrefixFirst([first, second, last]) => format!("{first}{prefix}{second}{suffix}{last}"),
            Layout::SuffixFirst([first, second]) => format!("{first}{suffix}{second}{prefix}"),
        }))
    }

    /// The tokens that end the middle, beside the model's own end tokens.
    pub(super) fn end_tokens(&self) -> impl Iterator<Item = TokenId> {
        ENDS.iter().chain(self.layout.markers()).filter_map(|marker| self.codec.token_id(marker))
    }
}

impl Layout {
    fn markers(&self) -> &[&'static str] {
        match self {
            Self::PrefixFirst(markers) => markers,
            Self::SuffixFirst(markers) => markers,
        }
    }
}
