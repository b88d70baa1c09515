//! OpenAI's `POST /v1/chat/completions`. Its messages and tools are also the form that the other chat APIs are translated into.

pub(super) mod guidance;
mod reasoning;

use std::collections::HashSet;

use millrace_checkpoint::python_json;
use serde_json::{Value, json};

use super::choices::Choices;
use super::foreign::{self, Route};
use super::parts::content;
use super::{Accepted, Answer, Api, Event, Head, Writer, logprobs, tool_media};
use crate::chat::{BARRED, Chat, Delta, ToolChoice};
use crate::error::ApiError;
use crate::fields::Fields;
use crate::generation::prompt::{Encoding, Prompts};
use crate::generation::sampling::{Dialect, constraint};
use crate::generation::{Context, Generation};
use crate::transcript::{Counts, End, Token};

/// Templates' variables for the reasoning of earlier turns, each with the value that keeps it.
const REASONING_SWITCHES: [(&str, bool); 5] = [
    ("clear_thinking", false),
    ("truncate_history_thinking", false),
    ("drop_thinking", false),
    ("preserve_thinking", true),
    ("keep_past_thinking", true),
];

/// `messages` is the field of that name.
pub(super) fn accept(context: &Context, fields: Fields, messages: Option<Value>, keeps_states: bool) -> Result<Accepted, ApiError> {
    fields.object("prompt_cache_options")?.map_or(Ok(()), |options| options.refuse(&["prewarm"]))?;
    if fields.strings("modalities")?.is_some_and(|kinds| kinds.iter().any(|kind| kind != "text")) {
        return Err(ApiError::unsupported("modalities"));
    }
    let chat = read_with(context, fields, messages)?;
    let echo = if fields.flag("echo")? { last_text(&chat) } else { String::new() };
    let top = match (fields.flag("logprobs")?, logprobs::top(fields, "top_logprobs")?) {
        (false, Some(1..)) => return Err(fields.invalid("top_logprobs", "needs logprobs: true")),
        (on, top) => on.then_some(top.unwrap_or(0)),
    };
    let prompt_top = logprobs::prompt_top(fields)?;
    let limit = |name| fields.integer(name).map(|tokens| tokens.map(|tokens| (tokens, name)));
    let max_tokens = limit("max_completion_tokens")?.or(limit("max_tokens")?);
    let dialect = Dialect { max_tokens, has_choices: true, logprobs: top, prompt_logprobs: prompt_top, ..Dialect::default() };
    let encoding = Encoding::read(context.checkpoint(), fields, "messages")?.with_breakpoints(keeps_states);
    let prompts = Prompts::chat(context, encoding, chat)?;
    let generation = Generation::read(context, fields, prompts, dialect)?;
    let writer = ChatWriter {
        choices: Choices::read(Api::Chat, context, fields, &generation)?,
        n: generation.n,
        prompt_tokens: generation.prompts[0].len() as u32,
        echo,
        reasoning: fields.boolean("include_reasoning")?.unwrap_or(true),
        logprobs: top.is_some(),
        prompt_top,
    };
    Ok((generation, Box::new(writer)))
}

/// The chat of a request in this API's format.
pub(super) fn read(context: &Context, fields: Fields) -> Result<Chat, ApiError> {
    read_with(context, fields, fields.get("messages").cloned())
}

fn read_with(context: &Context, fields: Fields, messages: Option<Value>) -> Result<Chat, ApiError> {
    refuse_unsupported(fields, messages.as_ref())?;
    let mut chat = with_template_fields(fields, messages.ok_or_else(|| fields.invalid("messages", "is required"))?)?;
    tool_media::replace_in_chat(&mut chat.messages);
    chat.tools = fields.list("tools")?.to_vec();
    choose_tools(fields, &mut chat)?;
    let format = fields.object("response_format")?;
    chat.constraint = constraint(fields, format.map(|format| (format, "response_format")))?;
    guidance::add(&mut chat, fields, format)?;
    guidance::add_schema(&mut chat);
    reasoning::apply(context, fields, &mut chat)?;
    Ok(chat)
}

/// Refuses the tools and the parts of a history that a template would leave out or misread.
fn refuse_unsupported(fields: Fields, messages: Option<&Value>) -> Result<(), ApiError> {
    foreign::refuse(Route::Chat, fields)?;
    let tools = fields.list("tools")?;
    let may_call = !tools.is_empty() && fields.get("tool_choice").is_none_or(|choice| choice != "none");
    if fields.get("function_call").is_some_and(|choice| choice != "auto" && (choice != "none" || may_call)) {
        return Err(fields.unsupported("function_call", "(use tool_choice)"));
    }
    let is_custom = |item: &Value| item["type"] == "custom" && !item["custom"].is_null();
    if tools.iter().any(is_custom) {
        return Err(fields.unsupported("tools", "of type custom (use /v1/responses)"));
    }
    if fields.get("tool_choice").is_some_and(is_custom) {
        return Err(fields.unsupported("tool_choice", "of type custom (use /v1/responses)"));
    }
    let messages = messages.and_then(Value::as_array);
    for message in messages.into_iter().flatten().filter(|message| message.is_object()) {
        let own = Fields::within("messages", message)?;
        own.refuse(&["audio", "images"])?;
        if message["tool_calls"].as_array().is_some_and(|calls| calls.iter().any(is_custom)) {
            return Err(own.unsupported("tool_calls", "of type custom (use /v1/responses)"));
        }
    }
    Ok(())
}

/// Refuses a tool that only the provider's code execution may call, unless `tool_choice` rules it out anyway.
pub(super) fn check_callers(tool_choice: Option<&Value>, tool: Fields) -> Result<(), ApiError> {
    let choice = tool_choice.unwrap_or(&Value::Null);
    let name = tool.string("name")?.unwrap_or_default();
    // A chosen name may begin with a namespace.
    let chooses_another = choice["name"].as_str().is_some_and(|chosen| !chosen.ends_with(name));
    let is_ruled_out = choice == "none" || choice["type"] == "none" || chooses_another;
    let is_direct = tool.strings("allowed_callers")?.is_none_or(|callers| callers.iter().any(|caller| caller == "direct"));
    if is_direct || is_ruled_out { Ok(()) } else { Err(tool.unsupported("allowed_callers", "without direct")) }
}

/// A chat with vLLM's template fields, which every chat API takes.
pub(super) fn with_template_fields(fields: Fields, messages: Value) -> Result<Chat, ApiError> {
    fields.refuse(&["chat_template"])?;
    let continue_final_message = fields.flag("continue_final_message")?;
    let add_generation_prompt = fields.boolean("add_generation_prompt")?.unwrap_or(!continue_final_message);
    if add_generation_prompt && continue_final_message {
        return Err(fields.invalid("continue_final_message", "needs add_generation_prompt: false"));
    }
    let template_kwargs = fields.object("chat_template_kwargs")?.map(|kwargs| kwargs.all().clone()).unwrap_or_default();
    let documents = fields.get("documents").cloned();
    Ok(Chat { messages, add_generation_prompt, continue_final_message, template_kwargs, documents, ..Chat::default() })
}

/// Passes a reasoning effort to the template, as the nearest level that it has. `chat_template_kwargs` takes precedence.
pub(super) fn set_effort(context: &Context, chat: &mut Chat, effort: Option<&str>) {
    if let Some(effort) = effort {
        let level = nearest_effort(context, chat, effort).unwrap_or(effort);
        chat.template_kwargs.entry("reasoning_effort").or_insert(level.into());
        chat.template_kwargs.entry("enable_thinking").or_insert((effort != "none").into());
    }
}

/// Turns reasoning on or off. Some templates have levels but no switch, so off also means the lowest level.
pub(super) fn set_thinking(context: &Context, chat: &mut Chat, is_on: bool) {
    let switch = chat.template_kwargs.entry("enable_thinking").or_insert(is_on.into());
    if *switch == false
        && let Some(lowest) = nearest_effort(context, chat, "none")
    {
        chat.template_kwargs.entry("reasoning_effort").or_insert(lowest.into());
    }
}

fn nearest_effort(context: &Context, chat: &Chat, effort: &str) -> Option<&'static str> {
    let codec = context.checkpoint().text.as_ref()?;
    codec.template_traits(!chat.tools.is_empty()).ok()?.nearest_effort(effort)
}

/// Has the template keep or drop the reasoning of earlier turns, if it has a variable for that. `chat_template_kwargs` takes precedence.
pub(super) fn keep_reasoning(chat: &mut Chat, keeps: bool) {
    for (name, value_to_keep) in REASONING_SWITCHES {
        chat.template_kwargs.entry(name).or_insert((value_to_keep == keeps).into());
    }
}

pub(super) fn can_keep_reasoning(context: &Context) -> bool {
    let traits = context.checkpoint().text.as_ref().and_then(|codec| codec.template_traits(true).ok());
    traits.is_some_and(|traits| REASONING_SWITCHES.iter().any(|(name, _)| traits.source.contains(name)))
}

/// Reads `tool_choice` and `parallel_tool_calls`, in the form of this API or the flatter one of Responses.
pub(super) fn choose_tools(fields: Fields, chat: &mut Chat) -> Result<(), ApiError> {
    chat.parallel_tool_calls = fields.boolean("parallel_tool_calls")?.unwrap_or(true);
    let mode = |word: &str| match word {
        "auto" => Ok(ToolChoice::Auto),
        "none" => Ok(ToolChoice::None),
        "required" => Ok(ToolChoice::Required),
        _ => Err(fields.invalid("tool_choice", "must be auto, none, required or name a function")),
    };
    if let Some(word) = fields.get("tool_choice").and_then(Value::as_str) {
        chat.tool_choice = mode(word)?;
        return Ok(());
    }
    let Some(choice) = fields.object("tool_choice")? else { return Ok(()) };
    let name = |tool: Fields| {
        let name = tool.object("function")?.unwrap_or(tool).required("name", Fields::string)?;
        Ok::<_, ApiError>(joined_name(tool.string("namespace")?, name))
    };
    chat.tool_choice = match choice.string("type")?.unwrap_or("function") {
        "function" | "custom" => ToolChoice::Named(name(choice)?),
        "allowed_tools" => {
            let allowed = choice.object("allowed_tools")?.unwrap_or(choice);
            let own = allowed.list("tools")?.iter().filter(|tool| !super::responses::is_hosted(tool));
            let names = own.map(|tool| name(Fields::within("tool_choice", tool)?)).collect::<Result<HashSet<_>, _>>()?;
            bar_others(&mut chat.tools, &names);
            mode(allowed.string("mode")?.unwrap_or("auto"))?
        }
        other => return Err(choice.unsupported("type", format!("{other:.40}"))),
    };
    Ok(())
}

/// Keeps the model from calling the tools that are not among `allowed`. They stay in the prompt, which is cached with them.
fn bar_others(tools: &mut [Value], allowed: &HashSet<String>) {
    for tool in tools.iter_mut().filter(|tool| tool.is_object()) {
        if !tool["function"]["name"].as_str().is_some_and(|name| allowed.contains(name)) {
            tool[BARRED] = true.into();
        }
    }
}

/// The name that the model calls for a tool of a Responses namespace.
pub(super) fn joined_name(namespace: Option<&str>, name: &str) -> String {
    namespace.filter(|namespace| !namespace.is_empty()).map_or_else(|| name.into(), |namespace| format!("{namespace}__{name}"))
}

/// The text that gives the model a tool in the middle of a chat.
pub(super) fn tool_announcement(tool: &Value) -> String {
    format!("You can now call this function too:\n{}", python_json(&tool["function"]))
}

/// The text of the last message, if the output continues it or has the same role.
fn last_text(chat: &Chat) -> String {
    let last = chat.messages.as_array().and_then(|messages| messages.last());
    match last.filter(|last| last["role"] == "assistant" || !chat.add_generation_prompt).map(|last| &last["content"]) {
        Some(Value::String(text)) => text.clone(),
        Some(Value::Array(parts)) => parts.iter().filter_map(|part| part["text"].as_str()).collect::<Vec<_>>().join("\n"),
        _ => String::new(),
    }
}

/// The delta of a token that only continues a text, as nearly all do.
#[derive(serde::Serialize)]
#[serde(untagged)]
enum PlainDelta<'a> {
    Content { content: &'a str },
    Reasoning { reasoning: &'a str, reasoning_content: &'a str },
    Arguments { tool_calls: [CallDelta<'a>; 1] },
}

#[derive(serde::Serialize)]
struct CallDelta<'a> {
    index: usize,
    function: FunctionDelta<'a>,
}

#[derive(serde::Serialize)]
struct FunctionDelta<'a> {
    arguments: &'a str,
}

impl<'a> PlainDelta<'a> {
    fn of(deltas: &'a [Delta], shows_reasoning: bool) -> Option<Self> {
        Some(match deltas {
            [Delta::Content(content)] => Self::Content { content },
            [Delta::Reasoning(text)] if shows_reasoning && !text.is_empty() => {
                Self::Reasoning { reasoning: text, reasoning_content: text }
            }
            [] | [Delta::Reasoning(_)] => Self::Content { content: "" },
            [Delta::Arguments { index, json }] => {
                Self::Arguments { tool_calls: [CallDelta { index: *index, function: FunctionDelta { arguments: json } }] }
            }
            _ => return None,
        })
    }
}

struct ChatWriter {
    choices: Choices,
    n: usize,
    prompt_tokens: u32,
    echo: String,
    reasoning: bool,
    logprobs: bool,
    prompt_top: Option<u8>,
}

impl ChatWriter {
    fn whole_choices(&self, head: &Head, answers: &[Answer]) -> impl Iterator<Item = Value> {
        answers.iter().enumerate().map(|(index, answer)| {
            let mut choice = self.choice(index, &answer.tokens, Some(&answer.end));
            choice["message"] = self.message(head, index, answer);
            choice
        })
    }

    fn body_without_choices(&self, head: &Head, answers: &[Answer], total: Counts) -> Value {
        let mut body = self.choices.body(head, Vec::new(), answers, total);
        if let Some((first, top)) = answers.first().and_then(|answer| answer.tokens.first()).zip(self.prompt_top) {
            body["prompt_logprobs"] = self.choices.names.prompt(self.choices.prompt(0), &first.scores.prompt, top);
        }
        if self.choices.return_token_ids {
            body["prompt_token_ids"] = self.choices.prompt(0).into();
        }
        body
    }

    /// The fields of a message or a delta that `deltas` fill.
    fn fields<'a>(&self, head: &Head, choice: usize, deltas: impl Iterator<Item = &'a Delta> + Clone) -> Value {
        let (mut reasoning, mut calls) = (String::new(), Vec::<Value>::new());
        for delta in deltas.clone() {
            match delta {
                Delta::Reasoning(text) => reasoning.push_str(text),
                Delta::ToolCall { index, name } => {
                    let id = head.item_id("call", choice, *index);
                    calls.push(json!({"index": index, "id": id, "type": "function", "function": {"name": name, "arguments": ""}}));
                }
                Delta::Arguments { index, json } => {
                    match calls.last_mut().filter(|call| call["index"] == *index).map(|call| &mut call["function"]["arguments"]) {
                        Some(Value::String(arguments)) => arguments.push_str(json),
                        _ => calls.push(json!({"index": index, "function": {"arguments": json}})),
                    }
                }
                Delta::Content(_) => {}
            }
        }
        let (mut fields, text) = (json!({}), content(deltas));
        if !text.is_empty() {
            fields["content"] = text.into();
        }
        if self.reasoning && !reasoning.is_empty() {
            // Clients are split between vLLM's name and DeepSeek's.
            (fields["reasoning"], fields["reasoning_content"]) = (reasoning.clone().into(), reasoning.into());
        }
        if !calls.is_empty() {
            fields["tool_calls"] = calls.into();
        }
        fields
    }

    fn choice(&self, index: usize, tokens: &[Token], end: Option<&End>) -> Value {
        let mut choice = self.choices.choice(index, tokens, end);
        if self.logprobs && !tokens.is_empty() {
            choice["logprobs"] = self.choices.names.chat(tokens);
        }
        choice
    }

    fn message(&self, head: &Head, index: usize, answer: &Answer) -> Value {
        let mut message = self.fields(head, index, answer.deltas());
        let text = self.echo.clone() + message["content"].as_str().unwrap_or_default();
        let calls = message.get_mut("tool_calls").and_then(Value::as_array_mut);
        let only_calls = calls.is_some() && text.is_empty();
        calls.into_iter().flatten().filter_map(Value::as_object_mut).for_each(|call| _ = call.shift_remove("index"));
        (message["role"], message["refusal"]) = ("assistant".into(), Value::Null);
        message["content"] = if only_calls { Value::Null } else { text.into() };
        message
    }
}

impl Writer for ChatWriter {
    fn whole(&mut self, head: &Head, answers: Vec<Answer>, total: Counts) -> Value {
        let mut body = self.body_without_choices(head, &answers, total);
        body["choices"] = self.whole_choices(head, &answers).collect();
        body
    }

    fn whole_text(&mut self, head: &Head, answers: Vec<Answer>, total: Counts) -> String {
        super::choices::text_with(&self.body_without_choices(head, &answers, total), self.whole_choices(head, &answers))
    }

    fn open(&mut self, head: &Head) -> Vec<Event> {
        let samples = 0..self.n;
        let opening = |index| {
            let mut choice = self.choice(index, &[], None);
            choice["delta"] = json!({"role": "assistant", "content": self.echo});
            let mut chunk = self.choices.chunk(head, index, choice, Counts { prompt: self.prompt_tokens, ..Counts::default() });
            if self.choices.return_token_ids {
                chunk["prompt_token_ids"] = self.choices.prompt(0).into();
            }
            Event::data(&chunk)
        };
        samples.map(opening).collect()
    }

    fn keep_alive(&mut self, head: &Head, index: usize, counts: Counts) -> Vec<Event> {
        let mut choice = self.choice(index, &[], None);
        choice["delta"] = json!({});
        vec![Event::data(&self.choices.chunk(head, index, choice, counts))]
    }

    fn token(&mut self, head: &Head, index: usize, token: Token) -> Vec<Event> {
        let plain = PlainDelta::of(&token.deltas, self.reasoning).filter(|_| !self.logprobs);
        if let Some(event) = plain.and_then(|delta| self.choices.plain_chunk(head, index, "delta", &delta)) {
            return vec![event];
        }

        let mut choice = self.choice(index, std::slice::from_ref(&token), None);
        let delta = self.fields(head, index, token.deltas.iter());
        // Every token has a chunk, so that clients can time them.
        choice["delta"] = if delta == json!({}) { json!({"content": ""}) } else { delta };
        vec![Event::data(&self.choices.chunk(head, index, choice, token.counts))]
    }

    fn end(&mut self, head: &Head, index: usize, end: End) -> Vec<Event> {
        let mut choice = self.choice(index, &[], Some(&end));
        choice["delta"] = self.fields(head, index, end.deltas.iter());
        self.choices.last_chunk(head, index, choice, end)
    }

    fn close(&mut self, head: &Head, total: Counts) -> (Option<Event>, Option<Event>) {
        self.choices.close(head, total)
    }
}
