//! The history of a chat as its next question will see it.
//!
//! The request's body gets the answer and a probe question, as a client would add them, and goes through its adapter again. Two
//! different probes have the history in common. So every field and template counts as it will for the real question.

mod excerpt;

use millrace_types::ids::TokenId;
use millrace_types::message::{Breakpoint, PromptImages};
use serde_json::{Value, json};

use crate::adapters::Api;
use crate::chat::Delta;
use crate::fields::Object;
use crate::generation::{Context, Generation};

pub use self::excerpt::{Excerpt, grown_prompt};

/// They differ in their first token.
const PROBES: [&str; 2] = ["Why?", "1 + 1?"];
/// The names under which a message of Chat Completions carries reasoning.
const REASONING_FIELDS: [&str; 3] = ["reasoning_content", "reasoning", "thinking"];

/// An answer as its client gets it.
#[derive(Debug, Default)]
pub struct Answer {
    content: String,
    reasoning: String,
    has_call: bool,
}

/// The start of the next question's prompt.
#[derive(Debug)]
pub struct History {
    pub tokens: Vec<TokenId>,
    pub images: PromptImages,
    pub breakpoints: Vec<Breakpoint>,
}

/// A request, and what it was read with.
#[derive(Clone, Copy)]
pub struct Asked<'a> {
    pub api: Api,
    pub context: &'a Context<'a>,
    /// The tokens that the request had.
    pub prompt: &'a [TokenId],
    /// Whether the model needs breakpoints.
    pub keeps_states: bool,
}

impl Answer {
    /// Adds the answer's next deltas.
    pub fn extend(&mut self, deltas: &[Delta]) {
        for delta in deltas {
            match delta {
                Delta::Content(text) => self.content.push_str(text),
                Delta::Reasoning(text) => self.reasoning.push_str(text),
                Delta::ToolCall { .. } | Delta::Arguments { .. } => self.has_call = true,
            }
        }
    }

    /// Whether a question is next, and no tool's result.
    #[must_use]
    pub const fn is_final(&self) -> bool {
        !self.has_call
    }

    #[must_use]
    pub const fn has_reasoning(&self) -> bool {
        !self.reasoning.is_empty()
    }
}

/// Whether a request is a turn of a chat with one whole answer, whose next turn could hit the cache.
#[must_use]
pub fn may_be_continued(api: Api, body: &Object, generation: &Generation) -> bool {
    let is_prewarm = body.get("max_tokens").is_some_and(|tokens| tokens == 0)
        || body.get("prompt_cache_options").is_some_and(|options| options["prewarm"] == true);
    api != Api::Completions
        && !is_prewarm
        && generation.choices() == 1
        && !generation.decoding.continues_prompt
        && generation.extras.options.logits.prompt_logprobs.is_none()
}

/// The history after a request has got `answer`. `None` if the next request would be refused, or unless `is_wanted` holds for a prompt
/// that begins with the history. Renders the body once, and again if the history is wanted.
pub fn history(
    asked: Asked,
    mut read_body: impl FnMut() -> Option<Object>,
    answer: &Answer,
    is_wanted: impl Fn(&[TokenId]) -> bool,
) -> Option<History> {
    let mut first = with_question(asked, read_body()?, answer, PROBES[0])?;
    let mut tokens = first.prompts.pop().filter(|tokens| is_wanted(tokens))?;
    let second = with_question(asked, read_body()?, answer, PROBES[1])?;
    tokens.truncate(tokens.iter().zip(&second.prompts[0]).take_while(|(own, other)| own == other).count());
    let options = first.extras.options;
    let mut breakpoints = options.breakpoints;
    breakpoints.retain(|breakpoint| breakpoint.tokens as usize <= tokens.len());
    Some(History { tokens, images: options.images, breakpoints })
}

fn with_question(asked: Asked, mut body: Object, answer: &Answer, question: &str) -> Option<Generation> {
    add_answer(asked.api, &mut body, answer)?;
    turns(asked.api, &mut body)?.push(json!({"role": "user", "content": question}));
    let (generation, _) = asked.api.take(asked.context, &mut body, asked.keeps_states).ok()?;
    Some(generation)
}

/// The list of a body's messages or items.
fn turns(api: Api, body: &mut Object) -> Option<&mut Vec<Value>> {
    let turns = body.get_mut(if api == Api::Responses { "input" } else { "messages" })?;
    if turns.is_string() {
        *turns = json!([{"role": "user", "content": turns.take()}]);
    }
    turns.as_array_mut()
}

fn add_answer(api: Api, body: &mut Object, answer: &Answer) -> Option<()> {
    let gets_reasoning = body.get("include_reasoning").is_none_or(|included| included != false);
    let turns = turns(api, body)?;
    let Answer { content, reasoning, .. } = answer;
    let has_reasoning = answer.has_reasoning() && gets_reasoning && sends_reasoning_back(turns);
    match api {
        Api::Responses => {
            if has_reasoning {
                turns.push(json!({"type": "reasoning", "summary": [], "content": [{"type": "reasoning_text", "text": reasoning}]}));
            }
            if !content.is_empty() || !has_reasoning {
                turns.push(json!({"role": "assistant", "content": [{"type": "output_text", "text": content}]}));
            }
        }
        Api::Messages => {
            let thinking = has_reasoning.then(|| json!({"type": "thinking", "thinking": reasoning}));
            let text = (!content.is_empty()).then(|| json!({"type": "text", "text": content}));
            turns.push(json!({"role": "assistant", "content": Vec::from_iter(thinking.into_iter().chain(text))}));
        }
        Api::Chat | Api::Completions => {
            let mut message = json!({"role": "assistant", "content": content});
            if has_reasoning {
                message["reasoning_content"] = reasoning.as_str().into();
            }
            turns.push(message);
        }
    }
    Some(())
}

/// A client is taken to send reasoning back, unless it has sent earlier answers and all of them lack it.
fn sends_reasoning_back(turns: &[Value]) -> bool {
    let is_answer = |turn: &Value| turn["role"] == "assistant" || turn["type"] == "function_call";
    let has_reasoning = |turn: &Value| {
        turn["type"] == "reasoning"
            || REASONING_FIELDS.iter().any(|name| turn[name].is_string())
            || turn["content"].as_array().is_some_and(|blocks| blocks.iter().any(|block| block["type"] == "thinking"))
    };
    !turns.iter().any(is_answer) || turns.iter().any(has_reasoning)
}
