//! Learns from the end of a long chat that its next prompt only grows, which saves rendering all of it after the answer.
//!
//! A new question changes how templates write the turns since the last question, and the system prompt. An excerpt has both. It only
//! ever decides that nothing is prefilled, so a template that rewrites older turns alone loses that prefill, and no answer changes.

use millrace_checkpoint::message_text;
use millrace_core::ids::TokenId;
use serde_json::Value;

use super::{Answer, Asked, PROBES, turns, with_question};
use crate::adapters::Api;
use crate::fields::Object;
use crate::generation::common_length;

/// These fields edit a history by its length.
const EDITING_FIELDS: [&str; 3] = ["context_management", "truncation", "truncate_prompt_tokens"];
/// An excerpt is rendered twice, with all tools. That pays if it omits so many turns, and so many for each that it has.
const OMITTED_TURNS_MIN: usize = 64;
const OMITTED_PER_KEPT_MIN: usize = 4;

/// The prompt with the answer and a probe question, if an excerpt shows that they are only appended. `body` keeps its meaning.
pub(super) fn grown_prompt(asked: Asked, body: &mut Object, answer: &Answer) -> Option<Vec<TokenId>> {
    let is_edited = EDITING_FIELDS.iter().filter_map(|name| body.get(*name)).any(|value| !value.is_null() && value != "disabled");
    // Whether reasoning comes back depends on all earlier turns.
    if is_edited || answer.has_reasoning() {
        return None;
    }
    let excerpt = excerpt(asked.api, body)?;
    let (mut generation, _) = asked.api.take(asked.context, &mut excerpt.clone(), false).ok()?;
    let before = generation.prompts.pop()?;
    // The excerpt must be the prompt without its middle, which it is not if the template numbers the turns.
    if !asked.prompt.ends_with(&before[common_length(&before, asked.prompt)..]) {
        return None;
    }
    let after = with_question(Asked { keeps_states: false, ..asked }, excerpt, answer, PROBES[0])?.prompts.pop()?;
    Some([asked.prompt, after.strip_prefix(before.as_slice())?].concat())
}

/// The body with only its leading system messages, and its turns from the last question but one.
fn excerpt(api: Api, body: &mut Object) -> Option<Object> {
    let all = turns(api, body)?;
    let systems = all.iter().take_while(|turn| matches!(turn["role"].as_str(), Some("system" | "developer"))).count();
    let start = (systems..all.len()).filter(|index| is_question(&all[*index])).nth_back(1)?;
    if start - systems < OMITTED_TURNS_MIN.max(OMITTED_PER_KEPT_MIN * (all.len() - start)) {
        return None;
    }
    let kept = [&all[..systems], &all[start..]].concat();
    let all = std::mem::replace(all, kept);
    let excerpt = body.clone();
    *turns(api, body)? = all;
    Some(excerpt)
}

/// Whether a turn is the user's, and no tool's result.
fn is_question(turn: &Value) -> bool {
    let has_result = turn["content"].as_array().is_some_and(|blocks| blocks.iter().any(|block| block["type"] == "tool_result"));
    turn["role"] == "user" && !has_result && !message_text(turn).trim_start().starts_with("<tool_response>")
}
