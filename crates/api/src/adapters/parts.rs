//! Collects deltas into the parts of an output: runs of text or reasoning, and tool calls.

use super::Answer;
use crate::chat::Delta;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Text,
    Reasoning,
    /// A call of the named tool.
    Call(String),
    /// The summary that precedes the model's output.
    Compaction,
}

#[derive(Clone, Debug)]
pub(super) struct Part {
    pub kind: Kind,
    /// Of a call, its arguments as JSON.
    pub text: String,
}

/// A delta as the kind of part that it begins, if it does not continue `last`, and its text. `None` for a delta without effect.
pub(super) fn classify(last: Option<&Part>, delta: Delta) -> Option<(Option<Kind>, String)> {
    let (kind, text) = match delta {
        Delta::ToolCall { name, .. } => return Some((Some(Kind::Call(name)), String::new())),
        Delta::Arguments { json, .. } => (last?.kind.clone(), json),
        Delta::Content(text) => (Kind::Text, text),
        Delta::Reasoning(text) => (Kind::Reasoning, text),
    };
    (!text.is_empty()).then(|| (last.is_none_or(|last| last.kind != kind).then_some(kind), text))
}

impl Answer {
    pub(super) fn deltas(&self) -> impl Iterator<Item = &Delta> + Clone {
        self.tokens.iter().flat_map(|token| &token.deltas).chain(&self.end.deltas)
    }

    pub(super) fn parts(&self) -> Vec<Part> {
        let mut parts: Vec<Part> = Vec::new();
        for delta in self.deltas() {
            match (classify(parts.last(), delta.clone()), parts.last_mut()) {
                (Some((Some(kind), text)), _) => parts.push(Part { kind, text }),
                (Some((None, text)), Some(last)) => last.text.push_str(&text),
                _ => {}
            }
        }
        parts
    }
}

/// The content among `deltas`.
pub(super) fn content<'a>(deltas: impl IntoIterator<Item = &'a Delta>) -> String {
    deltas.into_iter().filter_map(|delta| if let Delta::Content(text) = delta { Some(text.as_str()) } else { None }).collect()
}
