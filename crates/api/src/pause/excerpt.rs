//! Learns from the end of a long chat that its next prompt only grows, which saves rendering all of it after the answer.
//!
//! A new question changes how templates write the turns since the last question, and the system prompt. An excerpt has both. It only
//! ever decides that nothing is prefilled, so a template that rewrites older turns alone loses that prefill, and no answer changes.

use millrace_checkpoint::message_text;
use millrace_types::ids::TokenId;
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

/// A long chat without its middle. It is taken when the request is parsed, so the body need not be parsed again.
#[derive(Debug)]
pub struct Excerpt(Vec<u8>);

impl Excerpt {
    /// `None` for a chat that is short, or is edited by its length. `body` stays as it is.
    pub fn of(api: Api, body: &mut Object) -> Option<Self> {
        let is_edited =
            EDITING_FIELDS.iter().filter_map(|name| body.get(*name)).any(|value| !value.is_null() && value != "disabled");
        let has_list = body.get(if api == Api::Responses { "input" } else { "messages" }).is_some_and(Value::is_array);
        if is_edited || !has_list {
            return None;
        }
        excerpt(api, body).map(Self)
    }

    #[must_use]
    pub fn json(&self) -> &[u8] {
        &self.0
    }
}

/// The prompt with the answer and a probe question, if its parsed [`Excerpt`] shows that they are only appended.
#[must_use]
pub fn grown_prompt(asked: Asked, excerpt: Object, answer: &Answer) -> Option<Vec<TokenId>> {
    // Whether reasoning comes back depends on all earlier turns.
    if answer.has_reasoning() {
        return None;
    }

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
fn excerpt(api: Api, body: &mut Object) -> Option<Vec<u8>> {
    let all = turns(api, body)?;
    let systems = all.iter().take_while(|turn| matches!(turn["role"].as_str(), Some("system" | "developer"))).count();
    let start = (systems..all.len()).filter(|index| is_question(&all[*index])).nth_back(1)?;
    if start - systems < OMITTED_TURNS_MIN.max(OMITTED_PER_KEPT_MIN * (all.len() - start)) {
        return None;
    }
    let kept = [&all[..systems], &all[start..]].concat();
    let all = std::mem::replace(all, kept);
    let excerpt = serde_json::to_vec(body).ok();
    *turns(api, body)? = all;
    excerpt
}

/// Whether a turn is the user's, and no tool's result.
fn is_question(turn: &Value) -> bool {
    let has_result = turn["content"].as_array().is_some_and(|blocks| blocks.iter().any(|block| block["type"] == "tool_result"));
    turn["role"] == "user" && !has_result && !message_text(turn).trim_start().starts_with("<tool_response>")
}
