//! `truncation: "auto"`: leaves out the oldest messages of a chat that does not fit, with their images.
//!
//! They go in steps of about a quarter of the context. The following turns then begin alike, and hit the cache.

use std::collections::BTreeSet;

use millrace_checkpoint::vision::split_at_image;
use serde_json::Value;

use super::Context;
use super::prompt::{Encoding, Prompts};
use crate::chat::Chat;
use crate::error::ApiError;

const STEPS_PER_CONTEXT: usize = 4;
/// A stated limit claims at most one part in so many of the context. Agents state a large one, whatever the model.
const LIMITS_PER_CONTEXT: usize = 4;
/// A chat that has to be cut anyway leaves one part in so many of the context to an answer without a limit.
const ANSWERS_PER_CONTEXT: usize = 16;
/// Characters of the oldest text, from which the bytes of a token are estimated.
const SAMPLE_CHARACTERS: usize = 8 << 10;

/// The prompt of as much of the chat as leaves room for `output_tokens`, or for a quarter of the context if that is less. A limit for
/// which no cut makes room counts as none. Renders the chat once if it fits, and else O(log steps) times.
pub(crate) fn fit(context: &Context, encoding: Encoding, chat: &Chat, output_tokens: Option<usize>) -> Result<Prompts, ApiError> {
    let checkpoint = context.checkpoint();
    let window = checkpoint.config.max_positions.min(context.rules.tokens_max).min(context.pool_tokens);
    let output_max = checkpoint.request_defaults.new_tokens_max.map_or(usize::MAX, |tokens| tokens as usize);
    let output_tokens = output_tokens.map(|tokens| tokens.min(output_max));
    let reserved_tokens = output_tokens.unwrap_or(1).min(window / LIMITS_PER_CONTEXT).max(1);
    // An error that no cut can cure ends the search, as a prompt that fits does.
    let fits = |prompts: &Result<Prompts, ApiError>, answer_tokens: usize| match prompts {
        Ok(prompts) => prompts.tokens[0].len().saturating_add(answer_tokens) <= window,
        Err(error) => error.code != "context_length_exceeded",
    };
    let whole = Prompts::chat(context, encoding, chat.clone());
    if fits(&whole, reserved_tokens) {
        return whole;
    }
    let history = History::new(chat);
    let Some(last_cut) = history.cuts().last().filter(|cut| *cut > 0) else { return whole };
    let mut best = history.prompts(context, encoding, last_cut);
    let answer_tokens = match output_tokens {
        Some(tokens) if fits(&best, tokens) => reserved_tokens,
        _ if fits(&whole, 1) => return whole,
        _ => window.div_ceil(ANSWERS_PER_CONTEXT),
    };
    if !fits(&best, answer_tokens) {
        return best;
    }
    let steps = history.steps(encoding, window)?;
    let mut untried = &steps[..steps.partition_point(|cut| *cut < last_cut)];
    while !untried.is_empty() {
        let middle = untried.len() / 2;
        let prompts = history.prompts(context, encoding, untried[middle]);
        if fits(&prompts, answer_tokens) {
            best = prompts;
            untried = &untried[..middle];
        } else {
            untried = &untried[middle + 1..];
        }
    }
    best
}

/// A chat's messages. A cut is the index in `rest` of the first message that is kept.
struct History<'a> {
    chat: &'a Chat,
    /// The leading system messages, which always stay.
    systems: &'a [Value],
    rest: &'a [Value],
}

impl<'a> History<'a> {
    fn new(chat: &'a Chat) -> Self {
        let messages = chat.messages.as_array().map_or(&[][..], Vec::as_slice);
        let count = messages.iter().take_while(|message| matches!(message["role"].as_str(), Some("system" | "developer"))).count();
        Self { chat, systems: &messages[..count], rest: &messages[count..] }
    }

    /// All possible cuts. A tool's result stays with its call.
    fn cuts(&self) -> impl Iterator<Item = usize> {
        (0..self.rest.len()).filter(|at| self.rest[*at]["role"] != "tool")
    }

    /// The first cut after each step. The places of steps depend only on older messages, so they stay as the chat grows.
    fn steps(&self, encoding: Encoding, window: usize) -> Result<Vec<usize>, ApiError> {
        let numbers = self.step_numbers(encoding, window)?;
        let mut steps: Vec<usize> = self.cuts().filter(|cut| numbers[*cut] > 0).collect();
        steps.dedup_by_key(|cut| numbers[*cut]);
        Ok(steps)
    }

    /// For each message of `rest`, about how many whole steps the earlier ones fill.
    fn step_numbers(&self, encoding: Encoding, window: usize) -> Result<Vec<usize>, ApiError> {
        let texts: Vec<String> = self.rest.iter().map(Value::to_string).collect();
        let sample: String = texts.iter().flat_map(|text| text.chars()).take(SAMPLE_CHARACTERS.min(window)).collect();
        let sample_tokens = encoding.codec()?.encode_bare(&sample)?.len().max(1);
        let bytes_of = |tokens: usize| tokens * sample.len() / sample_tokens;
        let step_bytes = bytes_of(window / STEPS_PER_CONTEXT).max(1);
        let image_tokens = encoding.image_tokens()?;
        let mut numbers = Vec::new();
        let mut bytes = 0;
        for (message, text) in self.rest.iter().zip(&texts) {
            numbers.push(bytes / step_bytes);
            bytes += text.len();
            bytes += bytes_of(images_of(message).into_iter().filter_map(|index| image_tokens.get(index)).sum());
        }
        Ok(numbers)
    }

    fn prompts(&self, context: &Context, encoding: Encoding, cut: usize) -> Result<Prompts, ApiError> {
        let (dropped, kept) = self.rest.split_at(cut);
        let mut messages = self.systems.to_vec();
        if kept[0]["role"] != "user" {
            // Templates begin with a user's message, which is also an agent's task.
            messages.extend(dropped.iter().rfind(|message| message["role"] == "user").cloned());
        }
        messages.extend_from_slice(kept);
        let mut dropped_images: BTreeSet<usize> = dropped.iter().flat_map(images_of).collect();
        for index in messages.iter().flat_map(images_of) {
            dropped_images.remove(&index);
        }
        Prompts::shortened_chat(context, encoding, self.chat.with_messages(messages.into()), &dropped_images)
    }
}

/// The indices of a message's images. The mark of each is a part of its own.
fn images_of(message: &Value) -> Vec<usize> {
    let parts = message["content"].as_array().into_iter().flatten();
    parts.filter_map(|part| split_at_image(part["text"].as_str()?)).map(|(_, index, _)| index).collect()
}
