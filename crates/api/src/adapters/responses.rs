//! OpenAI's `POST /v1/responses`: requests. `output` writes the response, and `failure` a stream's error.
//! With a store, the gateway has replaced the ids of earlier responses and items by now (`stored`).

pub mod conversation;
pub(super) mod failure;
mod output;
mod reasoning;
mod refusals;
mod settings;
pub mod stored;
mod tools;

use serde_json::{Value, json};

use super::Accepted;
use super::chat::{choose_tools, guidance, joined_name, with_template_fields};
use super::logprobs::{self, Names, TextLogprobs};
use super::{server_tools, tool_media};
use crate::chat::Chat;
use crate::error::ApiError;
use crate::fields::{Fields, Object};
use crate::generation::prompt::{Encoding, Prompts};
use crate::generation::sampling::{Dialect, constraint};
use crate::generation::written::Marked;
use crate::generation::{Context, Generation, truncation};
use output::{ResponseWriter, Shape};
pub(super) use tools::is_hosted;
use tools::{Targets, Toolbox};

const STATELESS: &str = "this server stores no responses, so set `store: false` and send the whole history in `input`";

pub(super) fn accept(context: &Context, fields: Fields, keeps_states: bool) -> Result<Accepted, ApiError> {
    let (chat, targets) = chat(context, fields)?;
    let options = fields.object("prompt_cache_options")?;
    let prewarm = options.map_or(Ok(false), |options| options.flag("prewarm"))?;
    let max_tokens = if prewarm { Some((1, "max_output_tokens")) } else { output_limit(fields)? };
    let top = top_logprobs(fields)?;
    let dialect = Dialect { max_tokens, logprobs: top, ..Dialect::default() };
    let reasoning = reasoning::report(context, fields, &chat);
    let encoding = Encoding::read(context.checkpoint(), fields, "input")?.with_breakpoints(keeps_states);
    let prompts = prompts(context, fields, encoding, chat)?;
    let mut generation = Generation::read(context, fields, prompts, dialect)?;
    generation.decoding.is_prewarm = prewarm;
    refusals::check_answer(fields)?;
    let compared = options.map_or(Ok(None), |options| options.string("comparison_response_id"))?;
    generation.extras.compared = compared.map(super::diagnostics::response_number);
    let shape = Shape {
        settings: settings::read(fields, &generation, reasoning)?,
        marked: Marked::of(context, &generation),
        targets,
        logprobs: top.map(|_| Names::read(context, fields)).transpose()?.map(TextLogprobs::new),
        prewarm,
    };
    Ok((generation, Box::new(ResponseWriter::new(shape))))
}

/// `POST /v1/responses/input_tokens`.
///
/// # Errors
/// Names the field.
pub fn count_input_tokens(context: &Context, body: &Object) -> Result<Value, ApiError> {
    let fields = Fields::new(body);
    let prompts =
        prompts(context, fields, Encoding::read(context.checkpoint(), fields, "input")?.for_counting(), chat(context, fields)?.0)?;
    Ok(json!({"object": "response.input_tokens", "input_tokens": prompts.tokens[0].len()}))
}

fn prompts(context: &Context, fields: Fields, encoding: Encoding, chat: Chat) -> Result<Prompts, ApiError> {
    match fields.string("truncation")? {
        None | Some("disabled") => Prompts::chat(context, encoding, chat),
        Some("auto") => {
            let output_tokens = output_limit(fields)?.and_then(|(tokens, _)| tokens.try_into().ok());
            truncation::fit(context, encoding, &chat, output_tokens)
        }
        Some(_) => Err(fields.invalid("truncation", "must be auto or disabled")),
    }
}

fn chat(context: &Context, fields: Fields) -> Result<(Chat, Targets), ApiError> {
    fields.refuse(&["previous_response_id"]).map_err(stateless)?;
    refusals::check(fields)?;
    let mut toolbox = Toolbox::read(fields)?;
    let mut chat = with_template_fields(fields, messages(fields, &mut toolbox)?.into())?;
    chat.tools = toolbox.functions;
    choose_tools(fields, &mut chat)?;
    let text = fields.object("text")?;
    let format = text.map_or(Ok(None), |text| text.object("format"))?;
    chat.constraint = constraint(fields, format.map(|format| (format, "text")))?;
    if let Some(text) = text {
        guidance::add(&mut chat, text, format)?;
    }
    guidance::add_schema(&mut chat);
    reasoning::apply(context, fields, &mut chat)?;
    Ok((chat, toolbox.targets))
}

/// The limit on the output, and its field. Clients often keep the name that the other APIs have.
fn output_limit(fields: Fields) -> Result<Option<(i64, &'static str)>, ApiError> {
    let name = if fields.get("max_output_tokens").is_some() { "max_output_tokens" } else { "max_tokens" };
    Ok(fields.integer(name)?.map(|tokens| (tokens, name)))
}

/// Either field turns log probabilities on.
fn top_logprobs(fields: Fields) -> Result<Option<u8>, ApiError> {
    let included = fields.list("include")?.iter().any(|item| item == "message.output_text.logprobs");
    Ok(logprobs::top(fields, "top_logprobs")?.filter(|top| *top > 0).or(included.then_some(0)))
}

fn stateless(error: ApiError) -> ApiError {
    refusals::with_advice(error, STATELESS)
}

/// The instructions and the input as chat messages. Tools that the input adds go into `toolbox`.
fn messages(fields: Fields, toolbox: &mut Toolbox) -> Result<Vec<Value>, ApiError> {
    let instructions = fields.string("instructions")?.filter(|text| !text.is_empty());
    let mut messages: Vec<Value> =
        instructions.map(|text| json!({"role": "system", "content": [text_part(text)]})).into_iter().collect();
    match fields.required("input", Fields::value)?.as_str() {
        Some(text) => messages.push(json!({"role": "user", "content": text})),
        None => {
            fields.list("input")?.iter().try_for_each(|item| convert(Fields::within("input", item)?, toolbox, &mut messages))?
        }
    }
    Ok(messages)
}

fn item_type(item: Fields<'_>) -> Result<&str, ApiError> {
    let untyped = if item.get("role").is_none() && item.get("id").is_some() { "item_reference" } else { "message" };
    Ok(item.string("type")?.unwrap_or(untyped))
}

fn convert(item: Fields, toolbox: &mut Toolbox, messages: &mut Vec<Value>) -> Result<(), ApiError> {
    let name = || Ok::<_, ApiError>(joined_name(item.string("namespace")?, item.required("name", Fields::string)?));
    let result = |content: Value| {
        Ok::<_, ApiError>(json!({"role": "tool", "tool_call_id": item.required("call_id", Fields::string)?, "content": content}))
    };
    if item.get("caller").is_some_and(|caller| caller["type"] == "program") {
        return Err(item.unsupported("caller", "of type program"));
    }
    match item_type(item)? {
        "message" => message(item, messages)?,
        // What another of Codex's agents says.
        "agent_message" => messages.push(json!({"role": "user", "content": parts(item, "content")?})),
        "function_call" => call(item, (name()?, item.required("arguments", Fields::string)?.into()), messages)?,
        "custom_tool_call" => call(item, (name()?, json!({"input": item.required("input", Fields::string)?})), messages)?,
        "tool_search_call" => call(item, (tools::SEARCH.into(), item.required("arguments", Fields::value)?.clone()), messages)?,
        "function_call_output" | "custom_tool_call_output" => messages.push(result(parts(item, "output")?.into())?),
        "tool_search_output" => messages.push(result(toolbox.add(item)?.into())?),
        "additional_tools" => messages.push(json!({"role": "developer", "content": toolbox.add(item)?})),
        "reasoning" => {
            let source = if item.list("content")?.is_empty() { "summary" } else { "content" };
            let text: Vec<&str> = item.list(source)?.iter().filter_map(|part| part["text"].as_str()).collect();
            assistant(messages, &["content", "tool_calls", "reasoning_content"])["reasoning_content"] = text.join("\n").into();
        }
        // A session that began at OpenAI. Unless the client asked for `results`, only the next message holds what was found.
        "web_search_call" if item.list("results")?.is_empty() => {}
        "mcp_list_tools" => {}
        "item_reference" => return Err(stateless(item.unsupported("type", "item_reference"))),
        other => {
            let served = server_tools::call_of_item(&item.all().clone().into());
            let (name, arguments, content) = served.ok_or_else(|| item.unsupported("type", format!("{other:.40}")))?;
            let id = item.string("id")?.unwrap_or(other);
            add_call(id, (name, arguments), messages);
            messages.push(json!({"role": "tool", "tool_call_id": id, "content": content}));
        }
    }
    Ok(())
}

fn call(item: Fields, function: (String, Value), messages: &mut Vec<Value>) -> Result<(), ApiError> {
    add_call(item.required("call_id", Fields::string)?, function, messages);
    Ok(())
}

fn add_call(id: &str, (name, arguments): (String, Value), messages: &mut Vec<Value>) {
    let call = json!({"id": id, "type": "function", "function": {"name": name, "arguments": arguments}});
    match &mut assistant(messages, &[])["tool_calls"] {
        Value::Array(calls) => calls.push(call),
        none => *none = json!([call]),
    }
}

fn message(item: Fields, messages: &mut Vec<Value>) -> Result<(), ApiError> {
    let (role, content) = (item.required("role", Fields::string)?, parts(item, "content")?);
    match role {
        "assistant" => assistant(messages, &["content"])["content"] = content.into(),
        "system" | "developer" | "user" => messages.push(json!({"role": role, "content": content})),
        _ => return Err(item.invalid("role", "must be user, assistant, system or developer")),
    }
    Ok(())
}

/// The assistant message that the next item belongs to: the last one, unless that has one of `filled` already.
fn assistant<'a>(messages: &'a mut Vec<Value>, filled: &[&str]) -> &'a mut Value {
    if !messages.last().is_some_and(|last| last["role"] == "assistant" && filled.iter().all(|field| last.get(field).is_none())) {
        messages.push(json!({"role": "assistant"}));
    }
    messages.last_mut().expect("one was just added")
}

fn text_part(text: &str) -> Value {
    json!({"type": "text", "text": text})
}

/// A field that is a string or a list of text parts, as chat parts.
fn parts(item: Fields, name: &'static str) -> Result<Vec<Value>, ApiError> {
    if let Some(text) = item.required(name, Fields::value)?.as_str() {
        return Ok(vec![text_part(text)]);
    }
    let convert = |part: &Value| {
        if let Some(notice) = tool_media::notice(part).filter(|_| name == "output") {
            return Ok(notice);
        }
        let part = Fields::within("input", part)?;
        let mut own = text_part(match part.required("type", Fields::string)? {
            "input_text" | "output_text" | "text" => part.required("text", Fields::string)?,
            "refusal" => part.required("refusal", Fields::string)?,
            // Only OpenAI's own servers encrypt it.
            "encrypted_content" => part.required("encrypted_content", Fields::string)?,
            "input_file" if part.get("file_url").is_some() => return Err(part.unsupported("file_url", "")),
            other => return Err(part.unsupported("type", format!("{other:.40} (only text is served)"))),
        });
        part.get("prompt_cache_breakpoint").into_iter().for_each(|marker| own["prompt_cache_breakpoint"] = marker.clone());
        Ok(own)
    };
    item.list(name)?.iter().map(convert).collect()
}
