//! Refuses the fields of a Responses request that would change the prompt and are not implemented.

use crate::error::ApiError;
use crate::fields::Fields;

const NO_CONVERSATIONS: &str = "use `previous_response_id`, or send the whole history in `input`";
const NO_COMPACTION: &str = "summarize in the client, or set `truncation` to auto";

pub(super) fn check(fields: Fields) -> Result<(), ApiError> {
    fields.refuse(&["conversation"]).map_err(|error| with_advice(error, NO_CONVERSATIONS))?;
    fields.refuse(&["background", "prompt", "moderation", "personality"])?;
    if let Some(agents) = fields.object("multi_agent")? {
        agents.refuse(&["enabled"])?;
    }
    if let Some(image) = fields.object("image")?
        && image.string("context_compression")? == Some("enabled")
    {
        return Err(image.unsupported("context_compression", "enabled"));
    }
    Ok(())
}

/// Compaction has no effect on a prompt below its threshold, so only such a request is served.
pub(super) fn check_compaction(fields: Fields, prompt_tokens: usize) -> Result<(), ApiError> {
    for entry in fields.list("context_management")? {
        let entry = Fields::within("context_management", entry)?;
        let kind = entry.required("type", Fields::string)?;
        let what = match entry.integer("compact_threshold")? {
            Some(threshold) if kind == "compaction" && (prompt_tokens as i64) < threshold => continue,
            Some(threshold) => format!("{kind:.40} (the prompt has {prompt_tokens} tokens, and compact_threshold is {threshold})"),
            None => format!("{kind:.40}"),
        };
        return Err(with_advice(entry.unsupported("type", what), NO_COMPACTION));
    }
    Ok(())
}

pub(super) fn with_advice(error: ApiError, advice: &str) -> ApiError {
    ApiError { message: format!("{}: {advice}", error.message), ..error }
}
