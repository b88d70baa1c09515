//! OpenAI's `POST /v1/completions`.

use serde_json::Value;

use super::choices::Choices;
use super::foreign::{self, Route};
use super::infill::{self, Infill};
use super::logprobs::{self, Position};
use super::parts::content;
use super::{Accepted, Answer, Api, Event, Head, Writer};
use crate::error::ApiError;
use crate::fields::Fields;
use crate::generation::prompt::{self, Encoding, Prompts};
use crate::generation::sampling::{Dialect, constraint};
use crate::generation::{Context, Generation};
use crate::request::COMPLETION_TOKENS_DEFAULT;
use crate::transcript::{Counts, End, Finish, Token};

pub(super) fn accept(context: &Context, fields: Fields) -> Result<Accepted, ApiError> {
    foreign::refuse(Route::Completions, fields)?;
    let items = prompt::items(fields.required("prompt", Fields::value)?)?;
    let infill = Infill::read(context.checkpoint(), fields, items)?;
    let format = fields.object("response_format")?.map(|format| (format, "response_format"));
    let constraint = constraint(fields, format)?;
    let grammar = constraint.as_ref().map(|(constraint, param)| constraint.lark(param)).transpose()?;
    let (echo, max_tokens) = (fields.flag("echo")?, fields.integer("max_tokens")?);
    // To score a prompt without continuing it, one token is sampled and left out.
    let prompt_only = echo && max_tokens == Some(0);
    let top = match fields.get("logprobs") {
        Some(Value::Bool(on)) => on.then_some(1),
        _ => logprobs::top(fields, "logprobs")?,
    };
    let prompt_top = logprobs::prompt_top(fields)?;
    let dialect = Dialect {
        max_tokens: max_tokens.map(|tokens| (if prompt_only { 1 } else { tokens }, "max_tokens")),
        max_tokens_default: Some(COMPLETION_TOKENS_DEFAULT),
        max_tokens_within_context: true,
        has_choices: true,
        is_raw: true,
        logprobs: top,
        prompt_logprobs: prompt_top.max(top.filter(|_| echo)),
        ..Dialect::default()
    };
    let encoding = Encoding::read(context.checkpoint(), fields, "prompt")?.cached(context);
    let infill_prompt = infill.map(|infill| infill.prompt(encoding)).transpose()?;
    let items = infill_prompt.as_ref().map_or(items, std::slice::from_ref);
    let mut generation = Generation::read(context, fields, Prompts::raw(encoding, items, grammar)?, dialect)?;
    generation.sampling.eos.extend(infill::end_tokens(context.checkpoint(), fields));
    let text = |(item, tokens): (&Value, &Vec<u32>)| match (item.as_str(), &context.checkpoint().text) {
        (Some(text), _) if !encoding.truncates() => Ok(text.to_owned()),
        (Some(_), Some(codec)) => codec.decode(encoding.without_added(codec, tokens), false),
        (None, Some(codec)) => codec.decode(tokens, false),
        (_, None) => Ok(String::new()),
    };
    let echo = if echo { items.iter().zip(&generation.prompts).map(text).collect::<Result<_, _>>()? } else { Vec::new() };
    if let Some((constraint, param)) = &constraint {
        generation.decoding.answer_check = constraint.answer_check(param)?;
    }
    let choices = Choices::read(Api::Completions, context, fields, &generation)?;
    Ok((generation, Box::new(CompletionWriter { choices, echo, prompt_only, top, prompt_top })))
}

struct CompletionWriter {
    choices: Choices,
    /// The text of each prompt, if it is to be repeated.
    echo: Vec<String>,
    prompt_only: bool,
    top: Option<u8>,
    prompt_top: Option<u8>,
}

impl CompletionWriter {
    /// A choice, or the part of it that these tokens and this end make. What repeats the prompt goes with the first token.
    fn choice(&self, index: usize, tokens: &[Token], end: Option<&End>) -> Value {
        let first = tokens.first().filter(|token| token.counts.output == 1);
        let cut = end.filter(|_| self.prompt_only).map(|end| End { deltas: Vec::new(), finish: Finish::Length, ..end.clone() });
        let (tokens, end) = if self.prompt_only { (&[][..], cut.as_ref()) } else { (tokens, end) };
        let (prompt, echo) = (self.choices.prompt(index), self.echo.get(self.choices.prompt_index(index)));
        let mut choice = self.choices.choice(index, tokens, end);
        let deltas = tokens.iter().flat_map(|token| &token.deltas).chain(end.into_iter().flat_map(|end| &end.deltas));
        choice["text"] = (first.and(echo).cloned().unwrap_or_default() + &content(deltas)).into();
        if let Some(top) = self.top.filter(|_| first.is_some() || !tokens.is_empty()) {
            let mut positions = first.zip(echo).map(|(first, text)| self.prompt_positions(prompt, text, first)).unwrap_or_default();
            let before = echo.map_or(0, |text| text.chars().count());
            for token in tokens {
                positions.push(Position { token: token.id, logprobs: token.scores.token.as_ref(), offset: before + token.offset });
            }
            choice["logprobs"] = self.choices.names.completion(&positions, top);
        }
        if let Some((first, top)) = first.zip(self.prompt_top) {
            choice["prompt_logprobs"] = self.choices.names.prompt(prompt, &first.scores.prompt, top);
        }
        if first.is_some() && self.choices.return_token_ids {
            choice["prompt_token_ids"] = prompt.into();
        }
        choice
    }

    fn prompt_positions<'a>(&self, prompt: &[u32], text: &str, first: &'a Token) -> Vec<Position<'a>> {
        let logprobs = [None].into_iter().chain(first.scores.prompt.iter().map(Some)).chain(std::iter::repeat(None));
        let placed = prompt.iter().zip(self.choices.names.offsets(prompt, text)).zip(logprobs);
        placed.map(|((&token, offset), logprobs)| Position { token, logprobs, offset }).collect()
    }
}

impl Writer for CompletionWriter {
    fn whole(&mut self, head: &Head, answers: Vec<Answer>, total: Counts) -> Value {
        let choices = answers.iter().enumerate().map(|(index, answer)| self.choice(index, &answer.tokens, Some(&answer.end)));
        self.choices.body(head, choices.collect(), &answers, total)
    }

    fn whole_text(&mut self, head: &Head, answers: Vec<Answer>, total: Counts) -> String {
        let choices = answers.iter().enumerate().map(|(index, answer)| self.choice(index, &answer.tokens, Some(&answer.end)));
        super::choices::text_with(&self.choices.body(head, Vec::new(), &answers, total), choices)
    }

    fn keep_alive(&mut self, head: &Head, index: usize, counts: Counts) -> Vec<Event> {
        let mut choice = self.choice(index, &[], None);
        // A token may have no text either, so a client that asks for ids can tell the two apart.
        if self.choices.return_token_ids {
            choice["token_ids"] = Value::Array(Vec::new());
        }
        vec![Event::data(&self.choices.chunk(head, index, choice, counts))]
    }

    fn token(&mut self, head: &Head, index: usize, token: Token) -> Vec<Event> {
        let counts = token.counts;
        let is_plain = counts.output > 1 && self.top.is_none() && !self.prompt_only;
        if is_plain && let Some(event) = self.choices.plain_chunk(head, index, "text", &content(token.deltas.iter())) {
            return vec![event];
        }

        let choice = self.choice(index, &[token], None);
        vec![Event::data(&self.choices.chunk(head, index, choice, counts))]
    }

    fn end(&mut self, head: &Head, index: usize, end: End) -> Vec<Event> {
        let choice = self.choice(index, &[], Some(&end));
        self.choices.last_chunk(head, index, choice, end)
    }

    fn close(&mut self, head: &Head, total: Counts) -> (Option<Event>, Option<Event>) {
        self.choices.close(head, total)
    }
}
