//! The Lark grammar of a whole answer: reasoning, then tool calls in the model's own syntax or structured output.
//!
//! llguidance's lexer is greedy and does not backtrack. So each piece of a syntax is a lexeme of its own, and a call's JSON envelope is
//! cut into the same lexemes as `%json` uses: then a call and a JSON answer can begin alike.

use super::constraint::{escaped, literal};
use super::format::{Body, CALL_ID, Dialect, Syntax, Tags, Thinking, ToolFormat};
use super::parameters::{self, Form};
use super::tools::Tool;
use super::{Chat, schema};
use crate::error::ApiError;
use serde_json::Value;
use std::collections::BTreeSet;

/// Any text, the empty one too.
const TEXT: &str = "/(?s:.*)/";
/// What models write around reasoning.
const BREAK: &str = r"/\n{1,2}/?";

/// Most forced calls of a model whose template knows no tools; such a model may repeat itself without end.
const GENERIC_CALLS_MAX: usize = 8;
/// Where each argument has a grammar of its own, every `$ref` may copy its tool's schema. Most bytes that this may come to.
const EXPANDED_BYTES_MAX: usize = 8 << 20;

/// Refuses tools whose grammar would take too long to build.
pub(super) fn check_expansion(dialect: &Dialect, tools: &[Tool]) -> Result<(), ApiError> {
    let texts = tools.iter().map(|tool| tool.parameters.to_string());
    let expanded = || texts.map(|text| text.matches("\"$ref\"").count() * text.len()).sum::<usize>();
    if matches!(dialect.syntaxes[0].body, Body::Tags(_)) && expanded() > EXPANDED_BYTES_MAX {
        return Err(ApiError::invalid(
            "tools",
            format!("the tools' references expand to more than {EXPANDED_BYTES_MAX} bytes, which is the limit"),
        ));
    }
    Ok(())
}

pub(super) struct Builder<'a> {
    dialect: &'a Dialect,
    syntax: &'static Syntax,
    /// The pieces that are special tokens.
    markers: &'a [(&'static str, u32)],
    rules: Vec<String>,
}

impl<'a> Builder<'a> {
    pub fn new(dialect: &'a Dialect, markers: &'a [(&'static str, u32)]) -> Self {
        Self { dialect, syntax: &dialect.syntaxes[0], markers, rules: Vec::new() }
    }

    /// `tools` are those that may be called, and `answer` is the expression of the request's constraint. `None` if the answer is free.
    pub fn build(mut self, chat: &Chat, tools: &[Tool], thinking: Thinking, answer: Option<String>) -> Option<String> {
        let forced = chat.forces_a_call();
        let several = chat.allows_several_calls() && self.dialect.tools != ToolFormat::Harmony;
        let strict = tools.iter().any(|tool| tool.strict);
        let answer = answer.map(|answer| self.rule(&answer));
        let body = match (thinking, answer) {
            (Thinking::Harmony { in_message }, answer) if forced || strict || answer.is_some() => {
                let answer = (!forced).then(|| answer.unwrap_or_else(|| TEXT.into()));
                self.harmony(tools, answer, in_message)
            }
            _ if forced => self.calls(tools, several, 0),
            (_, Some(answer)) if tools.is_empty() => answer,
            (_, Some(answer)) => format!("{answer} | {}", self.calls(tools, several, 0)),
            (_, None) if strict => self.text_then_calls(tools, several)?,
            (_, None) => return None,
        };
        let reasoning = match thinking {
            Thinking::Off | Thinking::Harmony { .. } => String::new(),
            Thinking::Open { close } => format!("{} {BREAK}", self.text_through(close)),
            Thinking::Optional { open, close } => format!("({} {} {BREAK})?", self.opening(open), self.text_through(close)),
        };
        Some(format!("start: {reasoning} ({body})\n{}\n", self.rules.join("\n")))
    }

    /// Free text, with calls that are constrained from their first marker on. Llama's calls have none.
    fn text_then_calls(&mut self, tools: &[Tool], several: bool) -> Option<String> {
        let trigger = self.syntax.trigger().filter(|trigger| trigger.starts_with(['<', '[']))?;
        let calls = self.calls(tools, several, 1);
        Some(match self.special(trigger) {
            Some(token) => format!("{TEXT} ({token} {calls})?"),
            None => format!("{TEXT} | {} {calls}", self.text_through(trigger)),
        })
    }

    /// `answer` is the final message's text, if the model may give one.
    fn harmony(&mut self, tools: &[Tool], answer: Option<String>, in_message: bool) -> String {
        let next = self.pieces(&["<|start|>", "assistant"]);
        let call = (!tools.is_empty()).then(|| self.calls(tools, false, 0));
        if in_message {
            return answer.unwrap_or_else(|| format!("{} {next} {}", self.pieces(&["<|end|>"]), call.unwrap_or_default()));
        }
        let analysis = self.pieces(&["<|channel|>", "analysis", "<|message|>"]);
        let answer = answer.map(|answer| format!("{} {answer}", self.pieces(&["<|channel|>", "final", "<|message|>"])));
        let last: Vec<String> = answer.into_iter().chain(call).collect();
        format!("({analysis} {} {next})? ({})", self.text_through("<|end|>"), last.join(" | "))
    }

    /// One call or several, without the first `skipped` pieces.
    fn calls(&mut self, tools: &[Tool], several: bool, skipped: usize) -> String {
        let Syntax { open, head, tail, separator, close, .. } = self.syntax;
        let each: Vec<String> = tools.iter().map(|tool| self.call(tool)).collect();
        let call = self.rule(&format!("({}) {}", each.join(" | "), self.pieces(tail)));
        let first = self.pieces(&[*open, *head].concat()[skipped..]);
        let mut more = String::new();
        if several {
            let times = if self.dialect.native { "*".into() } else { format!("{{0,{}}}", GENERIC_CALLS_MAX - 1) };
            // A model that only meant to end its line must not be forced into another call, again and again.
            let line_ends = if *separator == ["\n"] && close.is_empty() { r#""\n"{0,2}"# } else { "" };
            more = format!("({} {} {call}){times} {line_ends}", self.pieces(separator), self.pieces(head));
        }
        format!("{first} {call} {more} {}", self.pieces(close))
    }

    fn call(&mut self, tool: &Tool) -> String {
        let arguments = match &self.syntax.body {
            Body::Tags(tags) => self.tagged_arguments(tool, tags),
            _ => self.rule(&schema::expression(&tool.parameters, !tool.strict)),
        };
        if let Body::Envelope(key) = self.syntax.body {
            let before = self.pieces(&["{", "\"name\"", ": ", &literal(&tool.name), ", ", key, ": "]);
            return format!("{before} {arguments} \"}}\"");
        }
        format!("{} {} {arguments}", literal(&tool.name), self.pieces(self.syntax.middle))
    }

    /// The declared arguments in their order, each at most once.
    fn tagged_arguments(&mut self, tool: &Tool, tags: &Tags) -> String {
        let required: BTreeSet<&str> =
            tool.parameters["required"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
        let declared = tool.parameters["properties"].as_object().into_iter().flatten().map(|(key, _)| key.as_str());
        let undeclared = required.iter().copied().filter(|key| tool.parameters["properties"].get(key).is_none());
        let mut arguments = String::new();
        for key in declared.chain(undeclared) {
            let opening = self.pieces(&[&[tags.key_open, key], tags.key_close, &[tags.padding]].concat());
            let value = self.tagged_value(tool, key, tags);
            arguments += &format!("({opening} {value} \"\\n\"){} ", if required.contains(key) { "" } else { "?" });
        }
        arguments
    }

    /// A value with its closing tag.
    fn tagged_value(&mut self, tool: &Tool, key: &str, tags: &Tags) -> String {
        let close = self.pieces(&[tags.padding, tags.value_close]);
        let text = match parameters::form(&tool.parameters, key) {
            Form::Json => return format!("{} {close}", self.rule(&schema::expression(&property(tool, key), !tool.strict))),
            Form::Choice(choices) => choices.into_iter().map(literal).collect::<Vec<_>>().join(" | "),
            Form::Text(min, max) => {
                let max = max.map_or_else(String::new, |max| max.to_string());
                format!("/(?s:.{{{min},{max}}})/ & {}", without(tags.value_close))
            }
        };
        match self.special(tags.value_close) {
            Some(token) => format!("{} {token}", self.terminal(&format!("({text}) {}", literal(tags.padding)))),
            None => self.terminal(&format!("({text}) {close}")),
        }
    }

    /// Any text up to the first `marker`, and the marker.
    fn text_through(&mut self, marker: &str) -> String {
        match self.special(marker) {
            // The parser sees text, so the marker must not be spelled out before its token.
            Some(token) => format!("{} {token}", self.terminal(&format!("{TEXT} & {}", without(marker)))),
            None => self.lazy(&format!("{TEXT} {}", literal(marker))),
        }
    }

    /// The marker that opens reasoning. Lazy, so that it wins over free text that begins with it.
    fn opening(&mut self, marker: &str) -> String {
        match self.special(marker) {
            Some(token) => format!("{BREAK} {token}"),
            None => self.lazy(&format!("{BREAK} {}", literal(marker))),
        }
    }

    fn pieces(&self, pieces: &[&str]) -> String {
        let each = pieces.iter().filter(|piece| !piece.is_empty()).map(|&piece| match piece {
            CALL_ID => "/[0-9A-Za-z]{1,9}/".into(),
            _ => self.special(piece).unwrap_or_else(|| literal(piece)),
        });
        each.collect::<Vec<_>>().join(" ")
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

/// One argument's schema, standing alone: if it has references, the tool's schema goes with it.
fn property(tool: &Tool, key: &str) -> Value {
    let mut schema = tool.parameters["properties"].get(key).cloned().unwrap_or(true.into());
    if schema.is_object() && rebase_references(&mut schema) {
        let mut root = tool.parameters.clone();
        rebase_references(&mut root);
        schema["$defs"] = serde_json::json!({"tool": root});
    }
    schema
}

/// Points local references into `$defs/tool`; false if there are none.
fn rebase_references(value: &mut Value) -> bool {
    let mut found = false;
    if let Some(Value::String(target)) = value.get_mut("$ref")
        && let Some(path) = target.strip_prefix('#')
    {
        *target = format!("#/$defs/tool{path}");
        found = true;
    }
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| found |= rebase_references(item)),
        Value::Object(fields) => fields.values_mut().for_each(|field| found |= rebase_references(field)),
        _ => {}
    }
    found
}
