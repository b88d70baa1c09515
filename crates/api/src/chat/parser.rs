//! Splits an answer's text into reasoning, content and tool calls as it arrives.
//!
//! The result is the same wherever the text is cut, which failover relies on, and the work is linear in the text. `dynamo-parsers` and
//! `tool-parser` are maintained crates for this job. They are not used because each brings a Python parser and its own OpenAI types,
//! and because the grammars of forced calls must be made from the same description of a syntax as its parser (`format.rs`).

use super::calls::{Calls, Expected};
use super::format::Thinking;
use super::harmony::Harmony;
use super::scan::{Cursor, Trimmer, before};

/// A piece of an answer. Calls are numbered from 0, and each is whole before the next begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Delta {
    Content(String),
    Reasoning(String),
    ToolCall {
        index: usize,
        name: String,
    },
    /// The next part of a call's arguments, which add up to a JSON object unless the answer is cut off or the model errs.
    Arguments {
        index: usize,
        json: String,
    },
}

/// Appends a delta, joined to the one before it if that is of its kind. Empty text is left out.
pub(super) fn emit(out: &mut Vec<Delta>, delta: Delta) {
    match (out.last_mut(), delta) {
        (_, Delta::Content(text) | Delta::Reasoning(text) | Delta::Arguments { json: text, .. }) if text.is_empty() => {}
        (Some(Delta::Content(last)), Delta::Content(text))
        | (Some(Delta::Reasoning(last)), Delta::Reasoning(text))
        | (Some(Delta::Arguments { json: last, .. }), Delta::Arguments { json: text, .. }) => last.push_str(&text),
        (_, delta) => out.push(delta),
    }
}

/// The parser of one answer.
#[derive(Clone, Debug)]
pub struct Parser {
    /// Text that is not decided yet.
    pending: String,
    stage: Stage,
    calls: Calls,
}

#[derive(Clone, Debug)]
enum Stage {
    BeforeReasoning { open: &'static str, close: &'static str },
    Reasoning { close: &'static str, trimmer: Trimmer },
    AfterReasoning,
    Answer,
    Harmony(Harmony),
}

impl Parser {
    /// Everything is content.
    pub fn plain() -> Self {
        Self::new(Calls::new(&[], [].into(), 0, Expected::TextAndCalls), Thinking::Off)
    }

    pub(super) fn new(calls: Calls, thinking: Thinking) -> Self {
        let stage = match thinking {
            Thinking::Off => Stage::Answer,
            Thinking::Optional { open, close } => Stage::BeforeReasoning { open, close },
            Thinking::Open { close } => Stage::Reasoning { close, trimmer: Trimmer::default() },
            Thinking::Harmony { in_message } => Stage::Harmony(Harmony::new(in_message)),
        };
        Self { pending: String::new(), stage, calls }
    }

    /// Takes the next text and gives what is now certain.
    pub fn push(&mut self, text: &str) -> Vec<Delta> {
        self.pending.push_str(text);
        self.run(false)
    }

    /// Ends the answer and gives what was held back.
    pub fn finish(&mut self) -> Vec<Delta> {
        let mut out = self.run(true);
        self.calls.finish(&mut out);
        out
    }

    fn run(&mut self, ended: bool) -> Vec<Delta> {
        let (mut pending, mut out, mut at) = (std::mem::take(&mut self.pending), Vec::new(), 0);
        while at < pending.len()
            && let Some(taken) = self.step(&pending[at..], ended, &mut out)
        {
            at += taken;
        }
        pending.drain(..at);
        self.pending = pending;
        out
    }

    /// Takes some bytes of a text that is not empty, or changes the state; `None` if more text is needed.
    fn step(&mut self, text: &str, ended: bool, out: &mut Vec<Delta>) -> Option<usize> {
        match &mut self.stage {
            Stage::Answer => self.calls.step(text, ended, out),
            Stage::Harmony(harmony) => harmony.step(text, ended, &mut self.calls, out),
            Stage::BeforeReasoning { open, close } => {
                let mut cursor = Cursor::new(text, ended);
                let opened = cursor.accept(&[open]).ok()?;
                self.stage = if opened { Stage::Reasoning { close, trimmer: Trimmer::default() } } else { Stage::Answer };
                Some(cursor.taken)
            }
            Stage::Reasoning { close, trimmer } => {
                let (reasoning, marker) = before(text, &[close], ended);
                emit(out, Delta::Reasoning(trimmer.pass(reasoning, true)));
                if marker.is_some() {
                    self.stage = Stage::AfterReasoning;
                }
                Some(reasoning.len() + marker.map_or(0, str::len)).filter(|&taken| taken > 0)
            }
            Stage::AfterReasoning => {
                let answer = text.trim_start_matches(['\n', '\r']);
                if !answer.is_empty() {
                    self.stage = Stage::Answer;
                }
                Some(text.len() - answer.len())
            }
        }
    }
}

#[cfg(test)]
#[path = "parser_tests.rs"]
mod tests;
