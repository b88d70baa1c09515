//! The Lark grammar of a whole answer: reasoning, then tool calls in the model's own syntax or structured output.
//!
//! llguidance's lexer is greedy and does not backtrack. So each piece of a syntax is a lexeme of its own, and a call's JSON envelope is
//! cut into the same lexemes as `%json` uses: then a call and a JSON answer can begin alike.

mod arguments;
mod free;
mod gemma;

use super::Chat;
use super::constraint::{escaped, literal};
use super::format::{Body, CALL_ID, Dialect, INNER_TOKENS, Syntax, Thinking, ToolFormat};
use super::tools::Tool;
use crate::error::ApiError;
use millrace_checkpoint::GRAMMAR_BYTES_MAX;
use std::collections::HashMap;

/// Any text, the empty one too.
const TEXT: &str = "/(?s:.*)/";
/// What models write around reasoning.
const BREAK: &str = r"/\n{1,2}/?";

/// Most forced calls of a model whose template knows no tools; such a model may repeat itself without end.
const GENERIC_CALLS_MAX: usize = 8;
/// Most bytes that the references of tools with tagged arguments may expand to.
const EXPANDED_BYTES_MAX: usize = 8 << 20;
/// The limit of a `%json` schema, for arguments in tags.
const PROPERTIES_MAX: usize = 1500;

/// Refuses tools whose grammar would take too long to build.
pub(super) fn check_expansion(dialect: &Dialect, tools: &[Tool]) -> Result<(), ApiError> {
    let properties = |tool: &Tool| {
        let declared = tool.parameters["properties"].as_object().map_or(0, serde_json::Map::len);
        declared.max(tool.parameters["required"].as_array().map_or(0, Vec::len))
    };
    let problem = if !matches!(dialect.syntaxes[0].body, Body::Tags(_) | Body::Python | Body::Gemma) {
        return Ok(());
    } else if tools.iter().map(arguments::expanded_bytes).sum::<usize>() > EXPANDED_BYTES_MAX {
        format!("the tools' references expand to more than {EXPANDED_BYTES_MAX} bytes, which is the limit")
    } else if tools.iter().map(|tool| properties(tool).pow(2)).sum::<usize>() > PROPERTIES_MAX.pow(2) {
        format!("too many properties: one tool may have {PROPERTIES_MAX}, and several fewer each")
    } else {
        return Ok(());
    };
    Err(ApiError::invalid("tools", problem))
}

#[derive(Clone)]
pub(super) struct Builder<'a> {
    dialect: &'a Dialect,
    syntax: &'static Syntax,
    /// The pieces that are special tokens.
    markers: &'a [(&'static str, u32)],
    rules: Vec<String>,
    /// The name of each expression for an argument's value. Most arguments have one of a few.
    values: HashMap<String, String>,
    /// The rule for the calls after their first opening.
    calls: Option<String>,
    /// What is left for JSON arguments in any order.
    budget: arguments::Budget,
    /// The sum of the squares of the counts of properties, in the objects of Gemma's notation.
    properties_squared: usize,
    /// Why a tool cannot have a grammar.
    refusal: Option<String>,
    /// Calls are constrained even where the model chooses whether to make one.
    is_strict: bool,
    allows_several: bool,
    /// The answer may end in a string that holds markup.
    has_free_strings: bool,
    /// The rules for such strings are left out, because the grammar would be too large with them.
    is_compact: bool,
}

impl<'a> Builder<'a> {
    pub fn new(dialect: &'a Dialect, markers: &'a [(&'static str, u32)]) -> Self {
        Self {
            dialect,
            syntax: &dialect.syntaxes[0],
            markers,
            rules: Vec::new(),
            values: HashMap::new(),
            calls: None,
            budget: Default::default(),
            properties_squared: 0,
            refusal: None,
            is_strict: false,
            allows_several: false,
            has_free_strings: false,
            is_compact: false,
        }
    }

    pub fn strict(self, is_strict: bool) -> Self {
        Self { is_strict, ..self }
    }

    /// `tools` are those that may be called, and `answer` is the expression of the request's constraint. `None` if the answer is free.
    pub fn build(
        mut self,
        chat: &Chat,
        tools: &[Tool],
        thinking: Thinking,
        answer: Option<String>,
    ) -> Result<Option<String>, ApiError> {
        let compact = Self { is_compact: true, ..self.clone() };
        let start = self.start(chat, tools, thinking, answer.clone());
        let grammar = start.map(|start| format!("start: {start}\n{}\n", self.rules.join("\n")));
        if self.has_free_strings && grammar.as_ref().is_some_and(|grammar| grammar.len() > GRAMMAR_BYTES_MAX) {
            return compact.build(chat, tools, thinking, answer);
        }
        self.refusal.map_or(Ok(grammar), |refusal| Err(ApiError::invalid("tools", refusal)))
    }

    fn start(&mut self, chat: &Chat, tools: &[Tool], thinking: Thinking, answer: Option<String>) -> Option<String> {
        let forced = chat.forces_a_call();
        self.allows_several = chat.allows_several_calls() && self.dialect.tools != ToolFormat::Harmony;
        let strict = self.is_strict;
        let answer = answer.map(|answer| self.rule(&answer));
        let body = match (thinking, answer) {
            (Thinking::Harmony { in_message }, answer) if forced || strict || answer.is_some() => {
                let answer = (!forced).then(|| answer.unwrap_or_else(|| TEXT.into()));
                self.harmony(tools, answer, in_message)
            }
            _ if forced => self.calls(tools, 0),
            (_, Some(answer)) if tools.is_empty() => answer,
            (_, Some(answer)) => format!("{answer} | {}", self.calls(tools, 0)),
            (_, None) if strict => self.text_then_calls(tools)?,
            (_, None) => return None,
        };
        let (open, close) = match thinking {
            Thinking::Off | Thinking::Harmony { .. } => return Some(body),
            Thinking::Open { close } => (None, close),
            Thinking::Optional { open, close } => (Some(self.opening(open)), close),
        };
        let body = self.rule(&body);
        let mut reasoned = format!("{} {BREAK} {body}", self.text_through(close));
        reasoned.extend(self.calls_in_reasoning(tools).map(|calls| format!(" | {calls}")));
        Some(open.map_or_else(|| reasoned.clone(), |open| format!("{open} ({reasoned}) | {body}")))
    }

    /// Reasoning that the model leaves open when it begins a call. Without this the model could not end its turn after that call.
    fn calls_in_reasoning(&mut self, tools: &[Tool]) -> Option<String> {
        let trigger = self.syntax.trigger().filter(|trigger| !tools.is_empty() && trigger.starts_with(['<', '[']))?;
        let opening = [self.syntax.open, self.syntax.head].concat();
        let outside = self.outside_code();
        if let Some(text) = self.through_token(&outside, trigger) {
            return Some(format!("{text} {}", self.calls(tools, 1)));
        }
        // As much of the opening as is text, so that reasoning can mention the first tag.
        let spelled = opening.iter().take_while(|piece| self.special(piece).is_none()).count();
        Some(format!("{} {}", self.through(&outside, &opening[..spelled].concat()), self.calls(tools, spelled)))
    }

    /// Free text, with calls that are constrained from their first marker on, unless that is in code. Llama's calls have none.
    fn text_then_calls(&mut self, tools: &[Tool]) -> Option<String> {
        let trigger = self.syntax.trigger().filter(|trigger| trigger.starts_with(['<', '[']))?;
        let calls = self.calls(tools, 1);
        let outside = self.outside_code();
        let quoted = self.token_in_code().map(|quoted| format!(" | {quoted}")).unwrap_or_default();
        let opening = self.through(&outside, trigger);
        Some(format!("{TEXT} | {opening} {calls}{quoted}"))
    }

    /// `answer` is the final message's text, if the model may give one.
    fn harmony(&mut self, tools: &[Tool], answer: Option<String>, in_message: bool) -> String {
        let next = self.pieces(&["<|start|>", "assistant"]);
        let call = (!tools.is_empty()).then(|| self.calls(tools, 0));
        if in_message {
            return answer.unwrap_or_else(|| format!("{} {next} {}", self.pieces(&["<|end|>"]), call.unwrap_or_default()));
        }
        let analysis = self.pieces(&["<|channel|>", "analysis", "<|message|>"]);
        let answer = answer.map(|answer| format!("{} {answer}", self.pieces(&["<|channel|>", "final", "<|message|>"])));
        let last: Vec<String> = answer.into_iter().chain(call).collect();
        format!("({analysis} {} {next})? ({})", self.text_through("<|end|>"), last.join(" | "))
    }

    /// One call or several, without the first `skipped` pieces.
    fn calls(&mut self, tools: &[Tool], skipped: usize) -> String {
        let rest = self.calls.clone().unwrap_or_else(|| self.calls_after_opening(tools));
        self.calls = Some(rest.clone());
        let opening = [self.syntax.open, self.syntax.head].concat();
        if skipped > 0 || !self.syntax.is_typed() {
            return format!("{} {rest}", self.pieces(&opening[skipped..]));
        }
        // DeepSeek writes an empty line before its calls. It is in the tag's lexeme, since `<think>` may follow one too.
        let first = self.through_token(BREAK, opening[0]);
        let first = first.unwrap_or_else(|| self.shared_terminal(&format!("{BREAK} {}", literal(opening[0]))));
        format!("{first} {} {rest}", self.pieces(&opening[1..]))
    }

    fn calls_after_opening(&mut self, tools: &[Tool]) -> String {
        let Syntax { head, tail, separator, close, .. } = self.syntax;
        let each: Vec<String> = tools.iter().map(|tool| self.call(tool)).collect();
        let tail = if matches!(self.syntax.body, Body::Tags(_) | Body::Gemma) { String::new() } else { self.pieces(tail) };
        let call = self.rule(&format!("({}) {tail}", each.join(" | ")));
        let mut more = String::new();
        if self.allows_several {
            let times = if self.dialect.native { "*".into() } else { format!("{{0,{}}}", GENERIC_CALLS_MAX - 1) };
            // A model that only meant to end its line must not be forced into another call, again and again.
            let line_ends = if *separator == ["\n"] && close.is_empty() { r#""\n"{0,2}"# } else { "" };
            more = format!("({} {} {call}){times} {line_ends}", self.pieces(separator), self.pieces(head));
        }
        // A free string takes the rest of the answer, with the tags that close the list.
        let is_optional = self.has_free_strings && !close.is_empty();
        let close = if is_optional { format!("({})?", self.pieces(close)) } else { self.pieces(close) };
        self.rule(&format!("{call} {more} {close}"))
    }

    fn call(&mut self, tool: &Tool) -> String {
        let arguments = match &self.syntax.body {
            Body::Tags(tags) => self.tagged_arguments(tool, tags),
            Body::Python => self.keyword_arguments(tool),
            Body::Gemma => self.gemma_arguments(tool),
            _ => self.json_arguments(tool),
        };
        if let Body::Envelope(key) = self.syntax.body {
            let before = self.pieces(&["{", "\"name\"", ": ", &literal(&tool.name), ", ", key, ": "]);
            return format!("{before} {arguments} \"}}\"");
        }
        format!("{} {} {arguments}", literal(&tool.name), self.pieces(self.syntax.middle))
    }

    /// Any text up to the first `marker`, and the marker.
    fn text_through(&mut self, marker: &str) -> String {
        // The parser sees text, so the marker must not be spelled out before its token.
        let text = self.through_token(&format!("{TEXT} & {}", without(marker)), marker);
        text.unwrap_or_else(|| self.through(TEXT, marker))
    }

    /// The terminal `text` up to the first `marker` that can follow it, and the marker.
    fn through(&mut self, text: &str, marker: &str) -> String {
        self.through_token(text, marker).unwrap_or_else(|| self.lazy(&format!("{text} {}", literal(marker))))
    }

    /// The terminal `text` and then `marker`, if that is or holds a special token. What stands before the token joins the terminal.
    fn through_token(&mut self, text: &str, marker: &str) -> Option<String> {
        let (spelled, rest) = marker.split_at(self.first_token(marker)?.0);
        let text = if spelled.is_empty() { text.to_owned() } else { format!("({text}) {}", literal(spelled)) };
        Some(format!("{} {}", self.shared_terminal(&text), self.piece(rest)))
    }

    /// The marker that opens reasoning. Lazy, so that it wins over free text that begins with it.
    fn opening(&mut self, marker: &str) -> String {
        match self.first_token(marker) {
            Some(_) => format!("{BREAK} {}", self.piece(marker)),
            None => self.lazy(&format!("{BREAK} {}", literal(marker))),
        }
    }

    fn pieces(&self, pieces: &[&str]) -> String {
        let each = pieces.iter().filter(|piece| !piece.is_empty()).map(|&piece| match piece {
            CALL_ID => "/[0-9A-Za-z]{1,9}/".into(),
            _ => self.piece(piece),
        });
        each.collect::<Vec<_>>().join(" ")
    }

    /// A piece as its special tokens and the text around them.
    fn piece(&self, piece: &str) -> String {
        let Some((_, token)) = self.first_token(piece) else { return literal(piece) };
        let spelled = piece.split(token).map(|text| if text.is_empty() { String::new() } else { literal(text) });
        spelled.collect::<Vec<_>>().join(&format!(" {} ", self.special(token).unwrap_or_default())).trim().to_owned()
    }

    /// The special token that a piece is or holds, with its first offset.
    fn first_token(&self, piece: &str) -> Option<(usize, &'static str)> {
        let tokens = self.markers.iter().map(|&(token, _)| token).filter(|token| *token == piece || INNER_TOKENS.contains(token));
        tokens.filter_map(|token| Some((piece.find(token)?, token))).min()
    }

    fn special(&self, piece: &str) -> Option<String> {
        self.markers.iter().find(|(marker, _)| *marker == piece).map(|(_, id)| format!("<[{id}]>"))
    }

    fn rule(&mut self, body: &str) -> String {
        self.define("rule", "", body)
    }

    fn lazy(&mut self, body: &str) -> String {
        self.define("rule", "[lazy]", body)
    }

    fn terminal(&mut self, body: &str) -> String {
        self.define("TERMINAL", "", body)
    }

    /// As [`Self::rule`], but one for all equal bodies.
    fn shared_rule(&mut self, body: &str) -> String {
        self.shared("rule", body)
    }

    fn shared_terminal(&mut self, body: &str) -> String {
        self.shared("TERMINAL", body)
    }

    fn shared(&mut self, kind: &str, body: &str) -> String {
        let key = format!("{kind}: {body}");
        let name = self.values.get(&key).cloned().unwrap_or_else(|| self.define(kind, "", body));
        self.values.insert(key, name.clone());
        name
    }

    fn define(&mut self, kind: &str, options: &str, body: &str) -> String {
        let name = format!("{kind}_{}", self.rules.len());
        self.rules.push(format!("{name}{options}: {body}"));
        name
    }
}

/// Everything that does not contain `marker`.
fn without(marker: &str) -> String {
    format!("~/(?s:.*){}(?s:.*)/", escaped(marker))
}
