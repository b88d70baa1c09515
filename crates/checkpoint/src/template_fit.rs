//! Fits a chat to what a template can render, so that no text of the system, the user or a tool is left out of the prompt.
//!
//! [`Fit::probe`] renders small chats to learn what the template takes. A chat that it takes is not changed. A change depends only on a
//! message and its neighbours, so a longer chat keeps the prefix of a shorter one.

use crate::message_text;
use serde_json::{Map, Value, json};
use std::collections::HashSet;

const ROLES: [&str; 4] = ["system", "user", "assistant", "tool"];
/// Surrounds a message's index in a probe.
const MARK: &str = "@@";
/// From so many messages on, a chat is rendered with marks only if [`shows_all`] is in doubt.
pub(crate) const LONG_CHAT_MESSAGES: usize = 32;
/// A text is searched for by so many of its first bytes.
const SEARCHED_BYTES: usize = 32;

/// Renders messages as they are; `None` if the template fails.
pub(crate) type Render<'a> = &'a dyn Fn(Vec<Value>) -> Option<String>;

/// The changes that a template needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Fit {
    /// By the order of `ROLES`.
    forms: [Form; 4],
    merge_leading_systems: bool,
    /// A system message after the chat's start becomes text of a neighbour.
    fold_later_systems: bool,
    /// The first system message becomes text of the first user message.
    fold_first_system: bool,
    /// Neighbours of one role become one message.
    merge_neighbours: bool,
}

/// The form in which a template takes a message's content.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Form {
    #[default]
    Text,
    TextOrParts,
    Parts,
    /// A list of which only the first part is shown.
    OnePart,
}

/// Why a chat does not fit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Misfit {
    /// The template fails.
    Refused,
    /// The template leaves out the message with this index.
    Dropped(usize),
}

impl Fit {
    pub(crate) fn probe(render: Render<'_>) -> Self {
        let mut fit = Self::default();
        // The other roles' probes hold a user message, and a tool's holds an assistant's.
        for role in [1, 0, 2, 3] {
            fit.forms[role] = fit.probe_form(role, render);
        }
        let fails = |fit: Self, roles: &[&str]| fit.check(&chat_of(roles), render).is_err();
        if fails(fit, &["user"]) {
            return fit;
        }
        fit.fold_first_system = fails(fit, &["system", "user"]);
        fit.merge_neighbours = fails(fit, &["user", "user"]);
        fit.merge_leading_systems = fails(fit, &["system", "system", "user"]);
        let later: [&[&str]; 3] =
            [&["system", "user", "assistant", "system", "user"], &["user", "assistant", "system", "user"], &["user", "system"]];
        fit.fold_later_systems = later.iter().any(|roles| fails(fit, roles) || fit.moves_last_system(roles, render));
        fit
    }

    /// Whether the last system message is shown before the message that it follows. Each such message would change the prompt's start.
    fn moves_last_system(self, roles: &[&str], render: Render<'_>) -> bool {
        let marked = chat_of(roles).iter().enumerate().map(|(index, message)| with_mark(message, index)).collect();
        let (prompt, at) = (render(self.apply(marked)).unwrap_or_default(), roles.iter().rposition(|role| *role == "system"));
        let place = |index: usize| prompt.find(&format!("{MARK}{index}{MARK}"));
        at.is_some_and(|at| place(at) < place(at - 1))
    }

    /// Whether the template renders a chat of one user message, but without its text.
    pub(crate) fn drops_the_question(self, render: Render<'_>) -> bool {
        matches!(self.check(&chat_of(&["user"]), render), Err(Misfit::Dropped(_)))
    }

    /// The fit for these messages: this one, or one with every change if the probes did not foresee this order of roles.
    pub(crate) fn for_chat(self, messages: &[Value], render: Render<'_>) -> Result<Self, Misfit> {
        let Err(misfit) = self.check(messages, render) else { return Ok(self) };
        let all =
            Self { merge_leading_systems: true, fold_later_systems: true, fold_first_system: true, merge_neighbours: true, ..self };
        if all != self && all.check(messages, render).is_ok() { Ok(all) } else { Err(misfit) }
    }

    /// Renders the chat with marks in place of its texts, which templates may rewrite. An assistant's text is not looked for: templates
    /// leave out old reasoning, and text beside tool calls, on purpose.
    fn check(self, messages: &[Value], render: Render<'_>) -> Result<(), Misfit> {
        let marked = messages.iter().enumerate().map(|(index, message)| with_mark(message, index));
        let prompt = render(self.apply(marked.collect())).ok_or(Misfit::Refused)?;
        let shown: HashSet<usize> = prompt.split(MARK).filter_map(|piece| piece.parse().ok()).collect();
        let dropped =
            |(index, message): (usize, &Value)| message["role"] != "assistant" && has_text(message) && !shown.contains(&index);
        messages.iter().enumerate().position(dropped).map_or(Ok(()), |index| Err(Misfit::Dropped(index)))
    }

    fn probe_form(self, role: usize, render: Render<'_>) -> Form {
        let (roles, at): (&[&str], usize) = match ROLES[role] {
            "system" => (&["system", "user"], 0),
            "user" => (&["user"], 0),
            "assistant" => (&["user", "assistant", "user"], 1),
            _ => (&["user", "assistant", "tool"], 2),
        };
        let with = |content: Value| {
            let mut chat = self.apply(chat_of(roles));
            chat[at]["content"] = content;
            if ROLES[role] == "tool" {
                chat[1]["tool_calls"] =
                    json!([{"id": "a1b2c3d4e", "type": "function", "function": {"name": "f", "arguments": {}}}]);
                chat[2]["tool_call_id"] = "a1b2c3d4e".into();
            }
            render(chat).filter(|prompt| prompt.contains("alpha1"))
        };
        // A template that prints the list itself shows this field too.
        let part = |text: &str| json!({"type": "text", "text": text, "unused": "omega3"});
        let as_parts = |parts: Value| with(parts).filter(|prompt| !prompt.contains("omega3"));
        let (text, one) = (with("alpha1".into()), as_parts(json!([part("alpha1")])));
        let both = as_parts(json!([part("alpha1"), part("beta2")])).is_some_and(|prompt| prompt.contains("beta2"));
        match (text, one) {
            (Some(_), Some(_)) if both => Form::TextOrParts,
            (None, Some(_)) if both => Form::Parts,
            (None, Some(_)) => Form::OnePart,
            // A role that the template does not show may still be iterated over.
            (None, None) if matches!(self.forms[1], Form::Parts | Form::OnePart) => Form::OnePart,
            _ => Form::Text,
        }
    }

    /// The messages as the template takes them.
    pub(crate) fn apply(self, mut messages: Vec<Value>) -> Vec<Value> {
        let leading = messages.iter().take_while(|message| message["role"] == "system").count();
        let mut rest = messages.split_off(leading);
        if self.fold_later_systems {
            rest = fold_systems(rest);
        }
        if self.merge_leading_systems || self.fold_first_system {
            messages = merge_neighbours(messages);
        }
        if let Some(mut system) = messages.pop_if(|_| self.fold_first_system) {
            system["role"] = "user".into();
            match rest.first_mut().filter(|first| first["role"] == "user") {
                Some(first) => first["content"] = joined(&system, first),
                None => rest.insert(0, system),
            }
        }
        messages.extend(if self.merge_neighbours { merge_neighbours(rest) } else { rest });
        for message in &mut messages {
            let role = ROLES.iter().position(|role| message["role"] == *role).unwrap_or(1);
            self.forms[role].apply(message);
            if matches!(ROLES[role], "user" | "tool") && matches!(self.forms[role], Form::TextOrParts | Form::Parts) {
                crate::vision::add_image_parts(&mut message["content"]);
            }
        }
        messages
    }
}

impl Form {
    fn apply(self, message: &mut Value) {
        match (self, message["content"].is_array()) {
            (Self::Text, false) | (Self::TextOrParts, _) | (Self::Parts, true) => {}
            (Self::Text, true) => message["content"] = message_text(message).into(),
            (Self::Parts | Self::OnePart, _) => message["content"] = json!([{"type": "text", "text": message_text(message)}]),
        }
    }
}

/// Each system message joins the user message or tool result before it, else the one after it, and else becomes a user message. A new user
/// message after a tool result would make reasoning templates drop the turn's earlier reasoning, and with it the cached prefix.
fn fold_systems(messages: Vec<Value>) -> Vec<Value> {
    let is_input = |message: &Value| message["role"] == "user" || message["role"] == "tool";
    let mut out: Vec<Value> = Vec::with_capacity(messages.len());
    let mut waiting = false;
    for mut message in messages {
        if message["role"] == "system" {
            if !has_text(&message) {
                continue;
            }
            message = json!({"role": "user", "content": format!("<system>\n{}\n</system>", message_text(&message))});
            match out.last_mut().filter(|last| is_input(last)) {
                Some(last) => append(last, &message),
                None => {
                    out.push(message);
                    waiting = true;
                }
            }
            continue;
        }
        if let Some(system) = out.pop_if(|_| waiting && is_input(&message)) {
            message["content"] = joined(&system, &message);
        }
        waiting = false;
        out.push(message);
    }
    out
}

fn merge_neighbours(messages: Vec<Value>) -> Vec<Value> {
    let mut out: Vec<Value> = Vec::with_capacity(messages.len());
    for mut message in messages {
        let merges =
            |last: &&mut Value| last["role"] == message["role"] && last["role"] != "tool" && last.get("tool_calls").is_none();
        let Some(last) = out.last_mut().filter(merges) else {
            out.push(message);
            continue;
        };
        append(last, &message);
        for (name, value) in message.as_object_mut().map(std::mem::take).unwrap_or_default() {
            if last[&name].is_null() {
                last[name] = value;
            }
        }
    }
    out
}

/// Extends the content in place: a long run of messages must not be copied once for each.
fn append(message: &mut Value, next: &Value) {
    let text = message_text(next);
    let separator = if has_text(message) && !text.is_empty() { "\n\n" } else { "" };
    if let Some(content) = last_text(message) {
        content.extend([separator, &text]);
    }
}

fn joined(first: &Value, second: &Value) -> Value {
    let mut both = json!({"content": message_text(first)});
    append(&mut both, second);
    both["content"].take()
}

/// The content, or its last part.
pub(crate) fn last_text(message: &mut Value) -> Option<&mut String> {
    let text = match message.get_mut("content")? {
        Value::Array(parts) => parts.last_mut()?.get_mut("text")?,
        text => text,
    };
    if let Value::String(text) = text { Some(text) } else { None }
}

/// Whether a prompt has the texts of all messages, unchanged and in their order. An assistant's may be missing. O(prompt + texts).
pub(crate) fn shows_all(prompt: &str, messages: &[Value]) -> bool {
    let mut rest = prompt;
    for message in messages {
        let parts = message["content"].as_array().into_iter().flatten().map(|part| part.get("text").unwrap_or(part));
        for text in parts.chain([&message["content"]]).filter_map(Value::as_str).map(str::trim) {
            let is_optional = message["role"] == "assistant";
            let searched = if is_optional { &rest[..rest.floor_char_boundary(8 * SEARCHED_BYTES)] } else { rest };
            let start = searched.find(&text[..text.floor_char_boundary(SEARCHED_BYTES)]);
            match start.and_then(|start| rest[start..].strip_prefix(text)) {
                Some(after) => rest = after,
                None if is_optional => {}
                None => return false,
            }
        }
    }
    true
}

fn has_text(message: &Value) -> bool {
    let mut parts = message["content"].as_array().into_iter().flatten().map(|part| &part["text"]).chain([&message["content"]]);
    parts.any(|text| text.as_str().is_some_and(|text| !text.trim_start().is_empty()))
}

fn with_mark(message: &Value, index: usize) -> Value {
    let others = message.as_object().into_iter().flatten().filter(|(name, _)| *name != "content");
    let mut fields: Map<String, Value> = others.map(|(name, value)| (name.clone(), value.clone())).collect();
    fields.insert("content".into(), if has_text(message) { format!("{MARK}{index}{MARK}").into() } else { "".into() });
    fields.into()
}

fn chat_of(roles: &[&str]) -> Vec<Value> {
    roles.iter().map(|role| json!({"role": role, "content": "Hi"})).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prompt_shows_a_chat_only_with_every_input_in_its_order() {
        let chat = [
            json!({"role": "user", "content": " größer? "}),
            json!({"role": "assistant", "content": "I expect 42"}),
            json!({"role": "tool", "content": "42"}),
            json!({"role": "user", "content": [{"type": "text", "text": "one"}, {"type": "text", "text": "two 42"}]}),
        ];
        for (prompt, is_whole) in [
            ("[größer?][I expect 42][42][one two 42]", true),
            ("[größer?][][42][one two 42]", true),
            ("[größer?][I expect 42][one two 42]", false),
            ("[größer?][I expect 42][42][one]", false),
        ] {
            assert_eq!(shows_all(prompt, &chat), is_whole, "{prompt}");
        }
    }
}
