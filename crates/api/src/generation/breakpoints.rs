//! Finds the places at which later prompts will leave a chat's prompt, for models that can resume only where a state was kept.
//!
//! Nothing here knows a template. Each place is where the rendering of a likely [`Later`] chat begins to differ. To keep the cost
//! independent of the history's length, an excerpt of the chat is rendered in its place, and the result is sought in the prompt.
//! Only if it is not there, as with a template that numbers its messages, is the whole chat rendered again.

use millrace_checkpoint::message_text;
use millrace_types::message::{Breakpoint, BreakpointKind};
use serde_json::{Value, json};

use super::rendered::{Cut, Rendered, shared_bytes};
use crate::chat::Chat;

/// Stands for text that is not known yet. It is a character for private use, so no real text begins like it.
const UNKNOWN: &str = "\u{e000}";
/// The names under which clients send an assistant's reasoning.
const REASONING_FIELDS: [&str; 3] = ["reasoning_content", "reasoning", "thinking"];

/// A chat that is likely to follow.
#[derive(Clone, Copy)]
enum Later {
    /// The last message has another text.
    EditedMessage,
    /// The last question has another text, and nothing follows it.
    EditedQuestion,
    /// The model calls a tool, and gets the result.
    NextCall,
    /// The model answers, and the user asks again.
    NextQuestion,
}

/// The breakpoints of a chat in ascending order; several may be equal in length. A place whose later chat the template refuses is left out.
pub(super) fn find(prompt: &Rendered, chat: &Chat) -> Vec<Breakpoint> {
    // The start of such a prompt moves with every turn, so no later prompt shares any of it.
    if prompt.cut() == Some(Cut::Start) {
        return Vec::new();
    }
    let places = Search::new(prompt, chat).places();
    let offsets: Vec<usize> = places.iter().map(|(_, offset)| *offset).collect();
    let mut breakpoints = Vec::new();
    for ((kind, _), tokens) in places.into_iter().zip(prompt.tokens_before(&offsets)) {
        let Some(last) = prompt.tokens[..tokens as usize].last() else { continue };
        // An ordinary token may merge with the unknown text after it.
        let tokens = tokens - u32::from(!prompt.codec.is_special(*last));
        breakpoints.push(Breakpoint::new(kind, tokens));
    }
    breakpoints.sort_by_key(|breakpoint| (breakpoint.tokens, breakpoint.kind()));
    breakpoints.dedup();
    breakpoints
}

struct Search<'a> {
    prompt: &'a Rendered<'a>,
    chat: &'a Chat,
    /// The leading system messages.
    systems: &'a [Value],
    /// All other messages.
    turns: &'a [Value],
    /// The last question and the tool loop after it. Without a question, all of `turns`.
    current: &'a [Value],
    /// Reasoning from before the last question was sent back. If not, the client or a context edit may drop the current one too.
    keeps_reasoning: bool,
}

/// Some messages of a chat, rendered after its system messages and with one of its tools.
struct Excerpt {
    turns: Vec<Value>,
    text: String,
}

impl<'a> Search<'a> {
    fn new(prompt: &'a Rendered<'a>, chat: &'a Chat) -> Self {
        let messages = chat.messages.as_array().map_or(&[][..], Vec::as_slice);
        let count = messages.iter().take_while(|message| matches!(message["role"].as_str(), Some("system" | "developer"))).count();
        let (systems, turns) = messages.split_at(count);
        let (earlier, current) = turns.split_at(last_question(prompt, turns).unwrap_or(0));
        Self { prompt, chat, systems, turns, current, keeps_reasoning: earlier.iter().rev().any(has_reasoning) }
    }

    /// Each place as an offset in the prompt's text.
    fn places(&self) -> Vec<(BreakpointKind, usize)> {
        let other_chat = self.later_chat(vec![message("user")], &self.chat.tools);
        let mut places = vec![(BreakpointKind::System, self.prompt.shared_with(&other_chat))];
        if !self.current.is_empty() {
            let end = self.excerpt(self.last_step());
            let near_end = |later| self.near_end(end.as_ref(), later).or_else(|| self.in_whole(later));
            places.push((BreakpointKind::PreviousTurn, near_end(Later::EditedMessage)));
            let has_loop = self.current.iter().any(is_assistant);
            let may_call = has_loop || !self.chat.tools.is_empty();
            let opening = near_end(if may_call { Later::NextCall } else { Later::NextQuestion });
            places.push((BreakpointKind::Opening, opening));
            if has_loop {
                let [edit, question] = self.around_question(opening);
                places.extend([(BreakpointKind::PreviousTurn, edit), (BreakpointKind::Question, question)]);
            } else {
                places.push((BreakpointKind::Question, if may_call { near_end(Later::NextQuestion) } else { opening }));
            }
        }
        places.into_iter().filter_map(|(kind, offset)| Some((kind, offset?))).collect()
    }

    /// Where a later chat leaves the prompt, if the prompt ends as the excerpt does from there on.
    fn near_end(&self, end: Option<&Excerpt>, later: Later) -> Option<usize> {
        let end = end?;
        let rest = &end.text[self.in_excerpt(end, later)?..];
        self.prompt.text.strip_suffix(rest).map(str::len)
    }

    /// The places of [`Later::EditedQuestion`] and [`Later::NextQuestion`] during a tool loop.
    fn around_question(&self, opening: Option<usize>) -> [Option<usize>; 2] {
        match opening.and_then(|opening| self.around_question_by_excerpt(self.prompt.text.len() - opening)) {
            Some(offsets) => offsets.map(Some),
            None => [Later::EditedQuestion, Later::NextQuestion].map(|later| self.in_whole(later)),
        }
    }

    /// `opening_bytes` at the end of a prompt are gone once the loop goes on.
    fn around_question_by_excerpt(&self, opening_bytes: usize) -> Option<[usize; 2]> {
        let start = self.excerpt(self.first_steps().to_vec())?;
        let edit = self.in_excerpt(&start, Later::EditedQuestion)?;
        let question = self.in_excerpt(&start, Later::NextQuestion)?;
        let lasting = edit.min(question)..start.text.len().checked_sub(opening_bytes)?;
        let found = self.prompt.text.rfind(start.text.get(lasting.clone())?)?;
        let in_prompt = |offset: usize| {
            if offset < lasting.end {
                return Some(found + offset - lasting.start);
            }
            // The template keeps the whole loop.
            self.prompt.text.strip_suffix(&start.text[offset..]).map(str::len)
        };
        Some([in_prompt(edit)?, in_prompt(question)?])
    }

    /// The question, and the last assistant's message after it with all that follows.
    fn last_step(&self) -> Vec<Value> {
        let step = self.current.iter().rposition(is_assistant).unwrap_or(0).max(1);
        [&self.current[..1], &self.current[step..]].concat()
    }

    /// The question, and its loop through the first step that has something which templates drop.
    fn first_steps(&self) -> &'a [Value] {
        let has_text = |message: &Value| is_assistant(message) && !message_text(message).is_empty();
        let step = (self.current.iter().position(has_reasoning))
            .or_else(|| self.current.iter().position(has_text))
            .or_else(|| self.current.iter().position(is_assistant))
            .unwrap_or(0);
        let rest = self.current[step + 1..].iter().take_while(|message| !is_assistant(message)).count();
        &self.current[..=step + rest]
    }

    fn excerpt(&self, turns: Vec<Value>) -> Option<Excerpt> {
        let mut chat = self.later_chat(turns.clone(), self.one_tool());
        if turns.last() == self.turns.last() {
            chat.add_generation_prompt = self.chat.add_generation_prompt;
            chat.continue_final_message = self.chat.continue_final_message;
        }
        Some(Excerpt { text: self.prompt.text_of(&chat)?, turns })
    }

    fn in_excerpt(&self, excerpt: &Excerpt, later: Later) -> Option<usize> {
        let chat = self.later_chat(self.changed(&excerpt.turns, later)?, self.one_tool());
        Some(shared_bytes(&excerpt.text, &self.prompt.text_of(&chat)?))
    }

    fn in_whole(&self, later: Later) -> Option<usize> {
        self.prompt.shared_with(&self.later_chat(self.changed(self.turns, later)?, &self.chat.tools))
    }

    /// What `turns` become in a later chat. `None` if that chat cannot follow them.
    fn changed(&self, turns: &[Value], later: Later) -> Option<Vec<Value>> {
        let question = last_question(self.prompt, turns);
        let is_answered = turns.last().is_some_and(is_assistant);
        let mut turns = turns.to_vec();
        match later {
            Later::EditedMessage => *turns.last_mut()?.get_mut("content")? = UNKNOWN.into(),
            Later::EditedQuestion => {
                turns.truncate(question?);
                turns.push(message("user"));
            }
            Later::NextCall if is_answered => turns.push(message("user")),
            Later::NextCall => turns.extend(call_and_result()),
            Later::NextQuestion => {
                if !self.keeps_reasoning {
                    drop_reasoning(&mut turns);
                }
                turns.extend((!is_answered).then(|| message("assistant")));
                turns.push(message("user"));
            }
        }
        Some(turns)
    }

    /// A request with this chat's system messages and settings.
    fn later_chat(&self, turns: Vec<Value>, tools: &[Value]) -> Chat {
        Chat {
            messages: self.systems.iter().cloned().chain(turns).collect(),
            tools: tools.to_vec(),
            tool_choice: self.chat.tool_choice.clone(),
            template_kwargs: self.chat.template_kwargs.clone(),
            documents: self.chat.documents.clone(),
            ..Chat::default()
        }
    }

    /// Templates write a history differently when there are tools, but not when there are more.
    fn one_tool(&self) -> &'a [Value] {
        &self.chat.tools[..self.chat.tools.len().min(1)]
    }
}

fn message(role: &str) -> Value {
    json!({"role": role, "content": UNKNOWN})
}

fn call_and_result() -> [Value; 2] {
    // Mistral's templates take only ids of nine letters and digits.
    let id = "a1b2c3d4e";
    let call = json!({"id": id, "type": "function", "function": {"name": "f", "arguments": {}}});
    [
        json!({"role": "assistant", "content": "", "tool_calls": [call]}),
        json!({"role": "tool", "tool_call_id": id, "content": UNKNOWN}),
    ]
}

/// Some clients send a tool's result as a user's message. Templates know it by its tag, unless that is a control token and so escaped.
fn last_question(prompt: &Rendered, turns: &[Value]) -> Option<usize> {
    const TAG: &str = "<tool_response>";
    let sees_tag = prompt.codec.control_tokens().is_none_or(|controls| controls.escaped_text(TAG) == TAG);
    let is_result = |message: &Value| sees_tag && message_text(message).trim_start().starts_with(TAG);
    turns.iter().rposition(|message| message["role"] == "user" && !is_result(message))
}

fn is_assistant(message: &Value) -> bool {
    message["role"] == "assistant"
}

fn has_reasoning(message: &Value) -> bool {
    let has_field = |name: &&str| message[*name].as_str().is_some_and(|text| !text.is_empty());
    is_assistant(message) && (REASONING_FIELDS.iter().any(has_field) || message_text(message).contains("</think>"))
}

fn drop_reasoning(turns: &mut [Value]) {
    for fields in turns.iter_mut().filter_map(Value::as_object_mut) {
        fields.retain(|name, _| !REASONING_FIELDS.contains(&name.as_str()));
    }
}
