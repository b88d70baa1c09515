//! OpenAI's `POST /v1/responses`, without stored state: requests and errors. `output` writes the response.

mod output;

use serde_json::{Value, json};

use super::Event;
use super::chat::{choose_tools, set_effort, with_template_fields};
use crate::error::ApiError;
use crate::fields::Fields;
use crate::generation::prompt::{Encoding, Prompts};
use crate::generation::sampling::{Dialect, constraint};
use crate::generation::{Accepted, Context, Generation};

const STATELESS: &str = "this server stores no responses, so send the whole history in `input`";

pub(super) fn accept(context: &Context, fields: Fields) -> Result<Accepted, ApiError> {
    fields.refuse(&["previous_response_id", "conversation"]).map_err(stateless)?;
    fields.refuse(&["background", "prompt", "moderation"])?;
    if fields.integer("top_logprobs")?.is_some_and(|top| top != 0) {
        return Err(fields.unsupported("top_logprobs", "in this API (use chat completions)"));
    }
    if fields.list("include")?.iter().any(|item| item == "message.output_text.logprobs") {
        return Err(fields.unsupported("include", "with logprobs (use chat completions)"));
    }
    let mut chat = with_template_fields(fields, messages(fields)?.into())?;
    chat.tools = fields.list("tools")?.iter().map(tool).collect::<Result<_, _>>()?;
    choose_tools(fields, &mut chat)?;
    let format = fields.object("text")?.map_or(Ok(None), |text| text.object("format"))?;
    chat.constraint = constraint(fields, format.map(|format| (format, "text")))?;
    set_effort(&mut chat, fields.object("reasoning")?.map_or(Ok(None), |reasoning| reasoning.string("effort"))?);
    let dialect = Dialect {
        max_tokens: fields.integer("max_output_tokens")?.map(|tokens| (tokens, "max_output_tokens")),
        ..Dialect::default()
    };
    let prompts = Prompts::chat(context, Encoding::read(context.checkpoint(), fields, "input")?, chat)?;
    let generation = Generation::read(context, fields, prompts, dialect)?;
    let writer = output::ResponseWriter::new(settings(fields, &generation)?, generation.retained_tokens(context, 0));
    Ok((generation, Box::new(writer)))
}

/// The API specifies flat fields. The nested `error` stays, because it is what makes OpenAI's SDKs raise.
pub(super) fn error_event(mut body: Value, sequence_number: u64) -> Event {
    for name in ["code", "message", "param"] {
        body[name] = body["error"][name].clone();
    }
    (body["type"], body["sequence_number"]) = ("error".into(), sequence_number.into());
    Event::typed(&body)
}

fn stateless(error: ApiError) -> ApiError {
    ApiError { message: format!("{}: {STATELESS}", error.message), ..error }
}

/// The request's settings, which a response repeats.
fn settings(fields: Fields, generation: &Generation) -> Result<Value, ApiError> {
    let or = |name, default: Value| fields.get(name).cloned().unwrap_or(default);
    // Through text, so that 0.7 is not widened to 0.699999988.
    let number = |value: f32| value.to_string().parse::<f64>().ok();
    Ok(json!({
        "instructions": fields.string("instructions")?,
        "max_output_tokens": fields.integer("max_output_tokens")?,
        "metadata": fields.object("metadata")?.map_or(json!({}), |metadata| metadata.all().clone().into()),
        "parallel_tool_calls": or("parallel_tool_calls", true.into()),
        "previous_response_id": null,
        "reasoning": or("reasoning", Value::Null),
        "store": false,
        "temperature": number(generation.sampling.temperature),
        "text": or("text", json!({"format": {"type": "text"}})),
        "tool_choice": or("tool_choice", "auto".into()),
        "tools": fields.list("tools")?,
        "top_p": number(generation.sampling.top_p),
        "truncation": "disabled",
    }))
}

/// The instructions and the input as chat messages.
fn messages(fields: Fields) -> Result<Vec<Value>, ApiError> {
    let instructions = fields.string("instructions")?.filter(|text| !text.is_empty());
    let mut messages: Vec<Value> =
        instructions.map(|text| json!({"role": "system", "content": [text_part(text)]})).into_iter().collect();
    if let Some(text) = fields.required("input", Fields::value)?.as_str() {
        messages.push(json!({"role": "user", "content": text}));
        return Ok(messages);
    }
    for item in fields.list("input")? {
        let item = Fields::within("input", item)?;
        let kind = item.string("type")?.unwrap_or(if item.get("role").is_none() && item.get("id").is_some() {
            "item_reference"
        } else {
            "message"
        });
        match kind {
            "message" => message(item, &mut messages)?,
            "function_call" => {
                let function = json!({"name": item.required("name", Fields::string)?, "arguments": item.required("arguments", Fields::string)?});
                let call = json!({"id": item.required("call_id", Fields::string)?, "type": "function", "function": function});
                match &mut assistant(&mut messages, &[])["tool_calls"] {
                    Value::Array(calls) => calls.push(call),
                    none => *none = json!([call]),
                }
            }
            "function_call_output" => {
                messages.push(json!({"role": "tool", "tool_call_id": item.required("call_id", Fields::string)?, "content": parts(item, "output")?}));
            }
            "reasoning" => {
                let source = if item.list("content")?.is_empty() { "summary" } else { "content" };
                let text: Vec<&str> = item.list(source)?.iter().filter_map(|part| part["text"].as_str()).collect();
                assistant(&mut messages, &["content", "tool_calls", "reasoning_content"])["reasoning_content"] =
                    text.join("\n").into();
            }
            "item_reference" => return Err(stateless(item.unsupported("type", kind))),
            _ => return Err(item.unsupported("type", format!("{kind:.40}"))),
        }
    }
    Ok(messages)
}

fn message(item: Fields, messages: &mut Vec<Value>) -> Result<(), ApiError> {
    let (role, content) = (item.required("role", Fields::string)?, parts(item, "content")?);
    match (role, messages.as_mut_slice()) {
        ("assistant", _) => assistant(messages, &["content"])["content"] = content.into(),
        // Most templates take one system message, and agents send both instructions and a developer message.
        ("system" | "developer", [first]) if first["role"] == "system" => {
            first["content"].as_array_mut().into_iter().for_each(|parts| parts.extend_from_slice(&content));
        }
        ("system" | "developer", _) => messages.push(json!({"role": "system", "content": content})),
        ("user", _) => messages.push(json!({"role": "user", "content": content})),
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
        let part = Fields::within("input", part)?;
        let mut own = text_part(match part.required("type", Fields::string)? {
            "input_text" | "output_text" | "text" => part.required("text", Fields::string)?,
            "refusal" => part.required("refusal", Fields::string)?,
            other => return Err(part.unsupported("type", format!("{other:.40} (only text is served)"))),
        });
        part.get("prompt_cache_breakpoint").into_iter().for_each(|marker| own["prompt_cache_breakpoint"] = marker.clone());
        Ok(own)
    };
    item.list(name)?.iter().map(convert).collect()
}

fn tool(tool: &Value) -> Result<Value, ApiError> {
    let tool = Fields::within("tools", tool)?;
    match tool.required("type", Fields::string)? {
        "function" => {
            let field = |name: &'static str| Some((name, tool.get(name)?.clone()));
            let function: Value = ["name", "description", "parameters", "strict"].into_iter().filter_map(field).collect();
            Ok(json!({"type": "function", "function": function}))
        }
        other => Err(tool.unsupported("type", format!("{other:.40}"))),
    }
}
