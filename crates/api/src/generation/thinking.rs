//! Reads a request's thinking budget: vLLM's `thinking_token_budget`, or Anthropic's `thinking.budget_tokens`. The nodes enforce it.

use millrace_checkpoint::Checkpoint;
use millrace_types::message::ThinkingBudget;

use super::prompt::codec;
use crate::chat::Parser;
use crate::error::ApiError;
use crate::fields::Fields;

/// What follows gpt-oss's reasoning when the model has to answer.
const HARMONY_FINAL: &str = "<|start|>assistant<|channel|>final<|message|>";

/// `None` if the answer cannot reason or cannot reach the budget, so that such requests need nothing special of a node.
pub(super) fn budget(
    checkpoint: &Checkpoint,
    fields: Fields,
    parser: &Parser,
    max_new: u32,
) -> Result<Option<ThinkingBudget>, ApiError> {
    let anthropic = fields.get("thinking").filter(|thinking| thinking["type"] == "enabled");
    let anthropic =
        anthropic.map_or(Ok(None), |thinking| Fields::within("thinking", thinking)?.integer_in("budget_tokens", 0..=i64::MAX))?;
    // As in vLLM, -1 is no limit.
    let tokens = fields.integer_in("thinking_token_budget", -1..=i64::MAX)?.or(anthropic);
    let tokens = tokens.and_then(|tokens| u32::try_from(tokens).ok()).filter(|tokens| *tokens < max_new);
    let Some((tokens, (open, close))) = tokens.zip(parser.reasoning_markers()) else { return Ok(None) };
    let closing = [close, if parser.has_channels() { HARMONY_FINAL } else { "" }].concat();
    let mut budget =
        ThinkingBudget::new(tokens, open.into(), close.into(), codec(checkpoint, "thinking_token_budget")?.encode_bare(&closing)?);
    budget.repeats = parser.has_channels();
    Ok(Some(budget))
}
