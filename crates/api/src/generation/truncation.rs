//! `truncation: "auto"`: leaves out the oldest messages of a chat that does not fit.
//!
//! They go in steps of about a quarter of the context. The following turns then begin alike, and hit the cache.

use serde_json::Value;

use super::Context;
use super::prompt::{Encoding, Prompts};
use crate::chat::Chat;
use crate::error::ApiError;

const STEPS_PER_CONTEXT: usize = 4;
/// Each try renders and tokenizes the chat.
const TRIES_MAX: usize = 8;
/// Of the oldest text, from which the bytes of a token are estimated.
const SAMPLE_BYTES: usize = 8 << 10;

/// The prompt of as much of the chat as leaves room for `output_tokens`, or for a quarter of the context if that is less.
pub(crate) fn fit(context: &Context, encoding: Encoding, chat: &Chat, output_tokens: usize) -> Result<Prompts, ApiError> {
    let window = context.checkpoint().config.max_positions.min(context.rules.tokens_max).min(context.pool_tokens);
    let tokens_max = window - output_tokens.min(window / STEPS_PER_CONTEXT).max(1).min(window);
    let messages = chat.messages.as_array().map_or(&[][..], Vec::as_slice);
    let systems = messages.iter().take_while(|message| matches!(message["role"].as_str(), Some("system" | "developer"))).count();
    let (head, rest) = messages.split_at(systems);
    let texts: Vec<String> = rest.iter().map(Value::to_string).collect();
    let sample: String = texts.iter().flat_map(|text| text.chars()).take(SAMPLE_BYTES.min(window)).collect();
    let step_bytes = (window / STEPS_PER_CONTEXT * sample.len() / encoding.codec()?.encode_bare(&sample)?.len().max(1)).max(1);
    let all_steps = texts.iter().map(String::len).sum::<usize>() / step_bytes;

    let mut steps = 0;
    for tries in 1.. {
        let cut =
            if tries < TRIES_MAX { first_kept(rest, &texts, steps * step_bytes) } else { first_kept(rest, &texts, usize::MAX) };
        // Templates begin with a user's message, which is also an agent's task.
        let task = rest[..cut].iter().rfind(|message| message["role"] == "user").filter(|_| rest[cut]["role"] != "user");
        let messages = head.iter().chain(task).chain(&rest[cut..]).cloned().collect();
        let prompts = Prompts::chat(context, encoding, Chat { messages, ..chat.clone() });
        let fits =
            prompts.as_ref().map_or_else(|error| error.code != "context_length_exceeded", |own| own.tokens[0].len() <= tokens_max);
        if fits || cut == first_kept(rest, &texts, usize::MAX) {
            return prompts;
        }
        steps = (steps + 1).max(all_steps.saturating_sub(STEPS_PER_CONTEXT + 2));
    }
    unreachable!("the last try keeps only the newest messages")
}

/// The first message after `dropped_bytes`, or the last one. A tool's result stays with its call.
fn first_kept(messages: &[Value], texts: &[String], dropped_bytes: usize) -> usize {
    let starts = texts.iter().scan(0, |bytes, text| Some(std::mem::replace(bytes, *bytes + text.len())));
    let mut cuts = starts.enumerate().filter(|(at, _)| *at == 0 || messages[*at]["role"] != "tool");
    let last = cuts.clone().last();
    cuts.find(|(_, start)| *start >= dropped_bytes).or(last).map_or(0, |(at, _)| at)
}
