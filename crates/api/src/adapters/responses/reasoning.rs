//! A request's `reasoning`: what it changes in the chat, and how the response reports it.

use serde_json::{Value, json};

use super::settings::filled;
use crate::adapters::chat::{keep_reasoning, set_effort};
use crate::chat::Chat;
use crate::error::ApiError;
use crate::fields::Fields;
use crate::generation::Context;
use crate::generation::prompt::add_default_kwargs;

const PROBE: &str = "probe of earlier reasoning";

pub(super) fn apply(context: &Context, fields: Fields, chat: &mut Chat) -> Result<(), ApiError> {
    let Some(reasoning) = fields.object("reasoning")? else { return Ok(()) };
    set_effort(context, chat, reasoning.string("effort")?);
    match reasoning.string("context")? {
        None | Some("auto") => {}
        Some("all_turns") => keep_reasoning(chat, true),
        Some("current_turn") => {
            keep_reasoning(chat, false);
            drop_earlier_reasoning(chat);
        }
        Some(_) => return Err(reasoning.invalid("context", "must be auto, current_turn or all_turns")),
    }
    Ok(())
}

/// The response's `reasoning`. Its `context` is the mode that the prompt has, which the template decides unless it has a switch.
pub(super) fn report(context: &Context, fields: Fields, chat: &Chat) -> Value {
    let Some(given) = fields.get("reasoning") else { return Value::Null };
    let mut report = filled(given, json!({"effort": null, "summary": null}));
    let is_kept = given["context"] != "current_turn" && shows_earlier_reasoning(context, chat);
    report["context"] = if is_kept { "all_turns" } else { "current_turn" }.into();
    report
}

/// Some templates have no switch, and show all the reasoning that they are given.
fn drop_earlier_reasoning(chat: &mut Chat) {
    let Some(messages) = chat.messages.as_array_mut() else { return };
    let question = messages.iter().rposition(|message| message["role"] == "user").unwrap_or(0);
    for message in messages[..question].iter_mut().filter_map(Value::as_object_mut) {
        message.shift_remove("reasoning_content");
    }
}

/// Renders a short chat with the template variables of `chat`. Some templates keep reasoning only in a chat with tools.
fn shows_earlier_reasoning(context: &Context, chat: &Chat) -> bool {
    let Some(codec) = &context.checkpoint().text else { return false };
    let question = json!({"role": "user", "content": "Why?"});
    let answer = json!({"role": "assistant", "reasoning_content": PROBE, "content": "Because."});
    let messages = json!([question, answer, question]);
    let mut probe = Chat { messages, template_kwargs: chat.template_kwargs.clone(), ..Chat::default() };
    if !chat.tools.is_empty() {
        probe.tools.push(json!({"type": "function", "function": {"name": "f"}}));
    }
    add_default_kwargs(context.checkpoint(), &mut probe);
    probe.plan(&codec.for_chats(), context.overrides).is_ok_and(|plan| plan.prompt.contains(PROBE))
}
