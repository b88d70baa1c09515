//! The Lark grammar of a whole answer: reasoning, then tool calls in the model's own syntax or structured output.
//!
//! llguidance's lexer is greedy and does not backtrack. So each piece of a syntax is a lexeme of its own, and a call's JSON envelope is
//! cut into the same lexemes as a JSON value: then a call and a JSON answer can begin alike.

mod arguments;
mod free;
mod numbers;
mod rules;
mod source;
mod strings;
mod values;

pub(super) use self::rules::Rules;
pub(crate) use self::source::{Culprit, GrammarSource};
use self::values::Budget;
pub(super) use self::values::answer as json_answer;
use super::constraint::{Constraint, literal};
use super::format::{Body, CALL_ID, Dialect, INNER_TOKENS, Syntax, Thinking, ToolFormat};
use super::tools::Tool;
use crate::error::ApiError;

/// Any text, the empty one too.
const TEXT: &str = "/(?s:.*)/";
/// Any bytes, as the complement of nothing. What a complement excludes must end in this, and not in [`TEXT`].
///
/// The lexer drops a lexeme that can no longer match. It sees at once that the complement of any bytes is empty. The complement of any
/// text holds invalid UTF-8, so beside a `maxLength` the lexer would try every remaining length, at each character.
const BYTES: &str = r"(~/[^\x00-\x{10ffff}]/)";
/// What models write around reasoning.
const BREAK: &str = r"/\n{1,2}/?";

/// Lets the model spell prescribed text in any tokens. Otherwise llguidance 1.9 panics where only a special token can follow an
/// intersection that has run out, such as `5` under `maximum: 9`.
const NO_FORCING: &str = "%llguidance {\"no_forcing\": true}\n";

/// Most forced calls of a model whose template knows no tools; such a model may repeat itself without end.
const GENERIC_CALLS_MAX: usize = 8;

struct Builder<'a> {
    source: &'a GrammarSource,
    dialect: &'a Dialect,
    syntax: &'static Syntax,
    /// The pieces that are special tokens.
    markers: &'a [(&'static str, u32)],
    rules: Rules,
    budget: Budget,
    /// The rule for the calls after their first opening.
    calls: Option<String>,
    /// Why a strict tool cannot have a grammar.
    refusal: Option<String>,
    allows_several: bool,
    /// The answer may end in a string that holds markup.
    has_free_strings: bool,
    /// The rules for such strings are left out, because the grammar would be too large with them.
    is_compact: bool,
    /// A special token directly follows a value, so the grammar needs [`NO_FORCING`].
    has_token_after_values: bool,
}

impl<'a> Builder<'a> {
    fn new(source: &'a GrammarSource, is_compact: bool) -> Self {
        Self {
            source,
            dialect: &source.dialect,
            syntax: &source.dialect.syntaxes[0],
            markers: &source.markers,
            rules: Rules::default(),
            budget: Budget::default(),
            calls: None,
            refusal: None,
            allows_several: source.allows_several_calls && source.dialect.tools != ToolFormat::Harmony,
            has_free_strings: false,
            is_compact,
            has_token_after_values: false,
        }
    }

    /// `tools` are those that may be called. `None` if the answer is free.
    fn build(&mut self, tools: &[Tool], answer: Option<&(Constraint, &'static str)>) -> Result<Option<String>, ApiError> {
        let answer = answer.map(|(constraint, param)| constraint.expression(param, &mut self.rules)).transpose()?;
        let start = self.start(tools, answer);
        if let Some(refusal) = self.refusal.take() {
            return Err(ApiError::invalid("tools", refusal));
        }

        let first_line = self.source.subject().first_line();
        let options = if self.has_token_after_values { NO_FORCING } else { "" };
        Ok(start.map(|start| format!("{first_line}{}{options}", self.rules.with_start(&start))))
    }

    fn start(&mut self, tools: &[Tool], answer: Option<String>) -> Option<String> {
        let (forced, thinking) = (self.source.forces_a_call, self.source.thinking);
        let strict = self.source.constrains_calls();
        let answer = answer.map(|answer| self.rules.rule(&answer));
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
        let body = self.rules.rule(&body);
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
        let first = first.unwrap_or_else(|| self.rules.terminal(&format!("{BREAK} {}", literal(opening[0]))));
        format!("{first} {} {rest}", self.pieces(&opening[1..]))
    }

    fn calls_after_opening(&mut self, tools: &[Tool]) -> String {
        let Syntax { head, tail, separator, close, .. } = self.syntax;
        // Strict tools come first, so that the others cannot use up their budget.
        let (strict, others): (Vec<&Tool>, Vec<&Tool>) = tools.iter().partition(|tool| tool.strict);
        let each: Vec<String> = strict.into_iter().chain(others).map(|tool| self.call(tool)).collect();
        let tail = if matches!(self.syntax.body, Body::Tags(_) | Body::Gemma) { String::new() } else { self.pieces(tail) };
        let call = self.rules.rule(&format!("({}) {tail}", each.join(" | ")));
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
        self.rules.rule(&format!("{call} {more} {close}"))
    }

    fn call(&mut self, tool: &Tool) -> String {
        let arguments = self.arguments(tool).unwrap_or_else(|problem| {
            assert!(tool.strict, "only a strict tool is refused: {problem}");
            self.refusal.get_or_insert(format!("strict tool `{}`: {problem}", tool.name));
            String::new()
        });
        if let Body::Envelope(key) = self.syntax.body {
            let name = self.rules.tool_name(&literal(&literal(&tool.name)), tool.strict);
            let before_name = self.pieces(&["{", "\"name\"", ": "]);
            let before_arguments = self.pieces(&[", ", key, ": "]);
            return format!("{before_name} {name} {before_arguments} {arguments} \"}}\"");
        }
        let name = self.rules.tool_name(&literal(&tool.name), tool.strict);
        format!("{name} {} {arguments}", self.pieces(self.syntax.middle))
    }

    /// Any text up to the first `marker`, and the marker.
    fn text_through(&mut self, marker: &str) -> String {
        // The parser sees text, so the marker must not be spelled out before its token.
        let text = self.through_token(&format!("{TEXT} & {}", without(marker)), marker);
        text.unwrap_or_else(|| self.through(TEXT, marker))
    }

    /// The terminal `text` up to the first `marker` that can follow it, and the marker.
    fn through(&mut self, text: &str, marker: &str) -> String {
        self.through_token(text, marker).unwrap_or_else(|| self.rules.lazy(&format!("{text} {}", literal(marker))))
    }

    /// The terminal `text` and then `marker`, if that is or holds a special token. What stands before the token joins the terminal.
    fn through_token(&mut self, text: &str, marker: &str) -> Option<String> {
        let (spelled, rest) = marker.split_at(self.first_token(marker)?.0);
        let text = if spelled.is_empty() { text.to_owned() } else { format!("({text}) {}", literal(spelled)) };
        Some(format!("{} {}", self.rules.terminal(&text), self.piece(rest)))
    }

    /// The marker that opens reasoning. Lazy, so that it wins over free text that begins with it.
    fn opening(&mut self, marker: &str) -> String {
        match self.first_token(marker) {
            Some(_) => format!("{BREAK} {}", self.piece(marker)),
            None => self.rules.lazy(&format!("{BREAK} {}", literal(marker))),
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
}

/// Everything that does not contain `marker`.
fn without(marker: &str) -> String {
    format!("~({BYTES} {} {BYTES})", literal(marker))
}
