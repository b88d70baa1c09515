//! Anthropic's `POST /v1/messages` and `POST /v1/messages/count_tokens`: requests and errors. `output` writes the response.

mod client_tools;
pub(super) mod edits;
mod output;
mod refusals;
pub mod thread;
mod tools;

use axum::http::StatusCode;
use serde_json::{Value, json};

use super::Accepted;
use super::chat::{can_keep_reasoning, keep_reasoning, set_effort, set_thinking, with_template_fields};
use super::{server_tools, tool_media};
use crate::chat::{Chat, ToolChoice};
use crate::error::ApiError;
use crate::fields::{Fields, Object};
use crate::generation::prompt::{Encoding, Prompts};
use crate::generation::sampling::{Dialect, constraint};
use crate::generation::{Context, Generation};
use edits::Edits;
use tools::Toolbox;

/// Claude Code adds such blocks to tool results. They begin no new turn.
const REMINDER: &str = "<system-reminder>";

/// A request's prompt, after the edits of its `context_management`.
struct Edited {
    prompts: Prompts,
    /// If tool results were cleared: the tokens that this saved, and what the response says of it.
    cleared: Option<(usize, Value)>,
}

/// What a prompt is made for.
#[derive(Clone, Copy)]
struct Purpose {
    /// Its tokens are counted, also beyond a small context.
    is_count: bool,
    /// It runs on nodes that use breakpoints.
    keeps_states: bool,
}

pub(super) fn accept(context: &Context, fields: Fields, keeps_states: bool) -> Result<Accepted, ApiError> {
    // 0 only fills the cache: one token is sampled and left out.
    let asked = fields.required("max_tokens", Fields::integer)?;
    let max_tokens = Some((if asked == 0 { 1 } else { asked }, "max_tokens"));
    // Agents send a large fixed `max_tokens`, whatever the model.
    let dialect = Dialect { max_tokens, max_tokens_clamped: true, stop_field: Some("stop_sequences"), ..Dialect::default() };
    let Edited { prompts, cleared } = edited(context, fields, Purpose { is_count: false, keeps_states })?;
    let (tokens, window) = (prompts.tokens[0].len(), window(context));
    if tokens >= window {
        // Claude Code reads the two numbers to learn how much to compact.
        let message =
            format!("{tokens} tokens > {} maximum (the maximum context length is {window} tokens)", window.saturating_sub(1));
        return Err(ApiError { code: "context_length_exceeded", ..ApiError::invalid("messages", message) });
    }
    let mut generation = Generation::read(context, fields, prompts, dialect)?;
    generation.decoding.is_prewarm = asked == 0;
    let output_tokens_max = if asked == 0 { 0 } else { generation.sampling.max_new };
    refusals::check_answer(fields, tokens, output_tokens_max)?;
    let diagnostics = fields.object("diagnostics")?;
    let previous = diagnostics.map_or(Ok(None), |diagnostics| diagnostics.string("previous_message_id"))?;
    generation.extras.compared = previous.map(super::diagnostics::response_number);
    let mut writer = output::MessageWriter::new(context, &generation);
    (writer.is_prewarm, writer.diagnostics) = (asked == 0, diagnostics.map(|_| Value::Null));
    writer.context_management = cleared.map(|(_, report)| report);
    Ok((generation, Box::new(writer)))
}

/// Most tokens of a prompt and its output together.
pub(super) fn window(context: &Context) -> usize {
    context.checkpoint().config.max_positions.min(context.rules.tokens_max)
}

/// The prompt tokens of a request.
///
/// # Errors
/// Names the field.
pub fn count_tokens(context: &Context, body: &Object) -> Result<Value, ApiError> {
    let Edited { prompts, cleared } = edited(context, Fields::new(body), Purpose { is_count: true, keeps_states: false })?;
    let tokens = prompts.tokens[0].len();
    let mut count = json!({"input_tokens": tokens});
    if let Some((cleared_tokens, _)) = cleared {
        count["context_management"] = json!({"original_input_tokens": tokens + cleared_tokens});
    }
    Ok(count)
}

fn prompts(context: &Context, fields: Fields, purpose: Purpose) -> Result<Prompts, ApiError> {
    let encoding = Encoding::read(context.checkpoint(), fields, "messages")?.with_breakpoints(purpose.keeps_states);
    Prompts::chat(context, if purpose.is_count { encoding.for_counting() } else { encoding }, chat(context, fields)?)
}

/// Applies `clear_tool_uses`, and makes the prompt of the body that it leaves.
fn edited(context: &Context, fields: Fields, purpose: Purpose) -> Result<Edited, ApiError> {
    let Some(edit) = Edits::read(fields)?.tool_uses else {
        return Ok(Edited { prompts: prompts(context, fields, purpose)?, cleared: None });
    };
    let whole = match prompts(context, fields, Purpose { is_count: true, ..purpose }) {
        Err(error) if error.code != "context_length_exceeded" => return Err(error),
        whole => whole,
    };
    // A history that is too long to be counted is beyond every threshold.
    let whole_tokens = whole.as_ref().map_or(usize::MAX, |whole| whole.tokens[0].len());
    let Some(cleared) = edit.apply(fields, whole_tokens)? else { return Ok(Edited { prompts: whole?, cleared: None }) };
    let prompts = prompts(context, Fields::new(&cleared.body), purpose)?;
    let tokens = prompts.tokens[0].len();
    if whole_tokens.saturating_sub(tokens) < edit.cleared_tokens_min {
        return Ok(Edited { prompts: whole?, cleared: None });
    }
    let known_tokens = if whole.is_ok() { whole_tokens } else { window(context) };
    let cleared_tokens = known_tokens.saturating_sub(tokens);
    Ok(Edited { prompts, cleared: Some((cleared_tokens, cleared.report(cleared_tokens))) })
}

pub(super) fn error(error: &ApiError) -> Value {
    let kind = match error.status {
        StatusCode::UNAUTHORIZED => "authentication_error",
        StatusCode::FORBIDDEN => "permission_error",
        StatusCode::NOT_FOUND => "not_found_error",
        StatusCode::PAYLOAD_TOO_LARGE => "request_too_large",
        StatusCode::TOO_MANY_REQUESTS => "rate_limit_error",
        StatusCode::SERVICE_UNAVAILABLE => "overloaded_error",
        StatusCode::GATEWAY_TIMEOUT => "timeout_error",
        status if status.is_server_error() => "api_error",
        _ => "invalid_request_error",
    };
    // Agents compact their history when they read these words.
    let lead = if error.code == "context_length_exceeded" { "prompt is too long: " } else { "" };
    let mut body = json!({"type": kind, "message": format!("{lead}{}", error.message), "code": error.code});
    if matches!(error.code, thread::NOT_FOUND | thread::UNSUPPORTED) {
        body["details"] = json!({"error_code": error.code});
    }
    json!({"type": "error", "error": body})
}

fn chat(context: &Context, fields: Fields) -> Result<Chat, ApiError> {
    refusals::check(fields)?;
    fields.required("messages", Fields::value)?;
    if fields.list("messages")?.is_empty() {
        return Err(fields.invalid("messages", "must not be empty"));
    }
    let (mut messages, mut toolbox) = (Vec::new(), Toolbox::read(fields)?);
    if let Some(system) = fields.get("system") {
        let mut parts = text_parts("system", system, &mut toolbox)?;
        parts.retain(|part| !part["text"].as_str().is_some_and(str::is_empty));
        messages.extend((!parts.is_empty()).then(|| json!({"role": "system", "content": parts})));
    }
    let (kept_turns, mut has_reasoning) = (Edits::read(fields)?.kept_turns, false);
    // Such a template drops all reasoning before a user's message.
    let joins_any_text = kept_turns.is_some() && !can_keep_reasoning(context);
    let last_user = fields.list("messages")?.iter().rposition(|message| message["role"] == "user");
    for (index, message) in fields.list("messages")?.iter().enumerate() {
        let (before, split) = (messages.len(), server_tools::split_message(message));
        let message = Fields::within("messages", message)?;
        if message.string("role")? == Some("system") {
            messages.extend(system_message(message, last_user > Some(index), &mut toolbox)?);
        } else if let Some(split) = &split {
            split.iter().try_for_each(|own| convert(Fields::within("messages", own)?, &mut toolbox, &mut messages))?;
        } else {
            convert(message, &mut toolbox, &mut messages)?;
        }
        has_reasoning |= messages.last().is_some_and(|last| last.get("reasoning_content").is_some());
        if has_reasoning && messages.len() > before + 1 {
            join_text_to_result(&mut messages, joins_any_text);
        }
    }
    kept_turns.into_iter().for_each(|turns| drop_older_reasoning(&mut messages, turns));
    // A final assistant message is the beginning of the output.
    let last = messages.last().filter(|last| last["role"] == "assistant" && last.get("tool_calls").is_none());
    let prefilled = last.map(|last| last["content"].as_array().into_iter().flatten().any(|part| part["text"] != ""));
    if prefilled == Some(false) {
        messages.pop();
    }
    let mut chat = with_template_fields(fields, messages.into())?;
    if prefilled == Some(true) {
        (chat.continue_final_message, chat.add_generation_prompt) = (true, false);
    }
    kept_turns.into_iter().for_each(|_| keep_reasoning(&mut chat, true));
    choose_tools(fields, &mut chat)?;
    chat.tools = toolbox.into_tools(if let ToolChoice::Named(name) = &chat.tool_choice { Some(name) } else { None });
    if let Some(thinking) = fields.object("thinking")? {
        let is_off = matches!(thinking.required("type", Fields::string)?, "disabled" | "between_tools");
        set_thinking(context, &mut chat, !is_off);
    }
    let mut format = fields.object("output_format")?.map(|format| (format, "output_format"));
    if let Some(config) = fields.object("output_config")? {
        format = config.object("format")?.map(|format| (format, "output_config")).or(format);
    }
    set_effort(context, &mut chat, effort(fields)?);
    chat.constraint = constraint(fields, format)?;
    super::chat::guidance::add_schema(&mut chat);
    Ok(chat)
}

/// The effort of the last system message that sets one, or else the request's.
fn effort(fields: Fields<'_>) -> Result<Option<&str>, ApiError> {
    let mut holders = vec![fields];
    for message in fields.list("messages")?.iter().filter(|message| message["role"] == "system") {
        holders.push(Fields::within("messages", message)?);
    }
    let mut effort = None;
    for holder in holders {
        if let Some(config) = holder.object("output_config")? {
            effort = config.string("effort")?.or(effort);
        }
    }
    Ok(effort)
}

/// A system message within the history in chat form, unless the model sees nothing of it. `clear_at` hides only its text, so its
/// changes of tools stay in force.
fn system_message(message: Fields, has_later_user: bool, toolbox: &mut Toolbox) -> Result<Option<Value>, ApiError> {
    let is_cleared = match message.string("clear_at")? {
        None | Some("never") => false,
        Some("next_user_message") => has_later_user,
        Some(_) => return Err(message.invalid("clear_at", "must be next_user_message or never")),
    };
    let mut parts = Vec::new();
    match message.get("content") {
        None if message.get("output_config").is_none() => return Err(message.invalid("content", "is required")),
        None => {}
        Some(Value::Array(blocks)) => {
            for block in blocks.iter().filter(|block| !is_cleared || block["type"] != "text") {
                parts.push(text_part(Fields::within("messages", block)?, toolbox)?);
            }
        }
        Some(Value::String(_)) if is_cleared => {}
        Some(content) => parts = text_parts("messages", content, toolbox)?,
    }
    Ok((!parts.is_empty()).then(|| json!({"role": "system", "content": parts})))
}

/// A turn is all that the assistant does between two messages of the user.
fn drop_older_reasoning(messages: &mut [Value], kept_turns: usize) {
    let turns = messages.rsplit_mut(|message| message["role"] == "user");
    let reasoned = turns.filter(|turn| turn.iter().any(|message| message.get("reasoning_content").is_some()));
    reasoned
        .skip(kept_turns)
        .flatten()
        .filter_map(Value::as_object_mut)
        .for_each(|message| _ = message.shift_remove("reasoning_content"));
}

/// Moves the text that came beside tool results into the last of them.
fn join_text_to_result(messages: &mut Vec<Value>, joins_any_text: bool) {
    let is_reminder = |part: &Value| part["text"].as_str().is_some_and(|text| text.trim_start().starts_with(REMINDER));
    let joins = |last: &mut Value| {
        last["role"] == "user" && last["content"].as_array().is_some_and(|parts| joins_any_text || parts.iter().all(is_reminder))
    };
    let Some((mut text, result)) = messages.pop_if(joins).zip(messages.last_mut()) else { return };
    let own = [result["content"].take(), text["content"].take()].into_iter();
    result["content"] = own.filter_map(|mut parts| parts.as_array_mut().map(std::mem::take)).flatten().collect();
}

/// Appends a message of the user or the assistant in chat form. Each tool result becomes a message of its own, before the text beside it.
fn convert(message: Fields, toolbox: &mut Toolbox, messages: &mut Vec<Value>) -> Result<(), ApiError> {
    let role = message.required("role", Fields::string)?;
    if !matches!(role, "user" | "assistant") {
        return Err(message.invalid("role", "must be user, assistant or system"));
    }
    let content = message.required("content", Fields::value)?;
    let mut own = json!({"role": role});
    let (mut parts, mut calls, mut reasoning, before) = (Vec::new(), Vec::new(), String::new(), messages.len());
    if !content.is_array() {
        parts = text_parts("messages", content, toolbox)?;
    }
    for block in content.as_array().into_iter().flatten() {
        let block = Fields::within("messages", block)?;
        match block.required("type", Fields::string)? {
            "tool_use" => {
                block.refuse(&["toolset_name"])?;
                if block.get("caller").is_some_and(|caller| caller["type"] != "direct") {
                    return Err(block.unsupported("caller", "other than direct"));
                }
                let arguments = block.get("input").map_or_else(|| "{}".into(), Value::to_string);
                let function = json!({"name": block.required("name", Fields::string)?, "arguments": arguments});
                calls.push(json!({"id": block.required("id", Fields::string)?, "type": "function", "function": function}));
                own = with_cache_control(own, block);
            }
            "tool_result" => messages.push(tool_result(block, toolbox)?),
            "thinking" => reasoning.push_str(block.string("thinking")?.unwrap_or_default()),
            "redacted_thinking" => {}
            _ => parts.push(text_part(block, toolbox)?),
        }
    }
    if parts.is_empty() && calls.is_empty() && messages.len() > before {
        return Ok(());
    }
    own["content"] = if parts.is_empty() { "".into() } else { parts.into() };
    if !calls.is_empty() {
        own["tool_calls"] = calls.into();
    }
    if !reasoning.is_empty() {
        own["reasoning_content"] = reasoning.into();
    }
    messages.push(own);
    Ok(())
}

fn tool_result(block: Fields, toolbox: &mut Toolbox) -> Result<Value, ApiError> {
    block.refuse(&["toolset_name"])?;
    let mut parts = block.get("content").map(|content| result_parts(content, toolbox)).transpose()?.unwrap_or_default();
    // Templates have no field for the state of a call.
    let state = match block.string("status")? {
        _ if block.flag("is_error")? => Some("Error:"),
        Some("failed") => Some("Error:"),
        Some("running") => Some("Still running:"),
        None | Some("completed") => None,
        Some(_) => return Err(block.invalid("status", "must be running, completed or failed")),
    };
    match (state, parts.first_mut().map(|part| &mut part["text"])) {
        (Some(state), Some(Value::String(text))) => *text = format!("{state} {text}"),
        (Some(state), _) => parts.push(json!({"type": "text", "text": format!("{state} no output")})),
        (None, _) => {}
    }
    let (id, content) =
        (block.required("tool_use_id", Fields::string)?, if parts.is_empty() { "".into() } else { Value::Array(parts) });
    Ok(with_cache_control(json!({"role": "tool", "tool_call_id": id, "content": content}), block))
}

/// A block that holds no file is refused as Anthropic refuses it, so that the client takes it out of the history.
fn result_parts(content: &Value, toolbox: &mut Toolbox) -> Result<Vec<Value>, ApiError> {
    let Value::Array(blocks) = content else { return text_parts("messages", content, toolbox) };
    let convert = |block: &Value| match tool_media::notice(block) {
        Some(notice) if tool_media::has_file(block) => Ok(notice),
        _ => text_part(Fields::within("messages", block)?, toolbox),
    };
    blocks.iter().map(convert).collect()
}

fn text_parts(param: &'static str, content: &Value, toolbox: &mut Toolbox) -> Result<Vec<Value>, ApiError> {
    match content {
        Value::String(text) => Ok(vec![json!({"type": "text", "text": text})]),
        Value::Array(blocks) => blocks.iter().map(|block| text_part(Fields::within(param, block)?, toolbox)).collect(),
        _ => Err(ApiError::invalid(param, format!("{param}: content must be a string or a list of blocks"))),
    }
}

fn text_part(block: Fields, toolbox: &mut Toolbox) -> Result<Value, ApiError> {
    let text = match (block.required("type", Fields::string)?, block.get("source")) {
        ("text", _) => block.required("text", Fields::string)?.to_owned(),
        ("document", Some(source)) if source["type"] == "text" || source["type"] == "content" => document(block)?,
        ("search_result", _) => search_result(block)?,
        ("tool_reference" | "tool_addition" | "tool_removal", _) => toolbox.change(block)?,
        (other, _) => return Err(not_text(block, other)),
    };
    Ok(with_cache_control(json!({"type": "text", "text": text}), block))
}

/// The text of a document, below its title and context.
fn document(block: Fields) -> Result<String, ApiError> {
    let mut lines = Vec::new();
    for (name, label) in [("title", "Title"), ("context", "Context")] {
        if let Some(text) = block.string(name)?.filter(|text| !text.is_empty()) {
            lines.push(format!("{label}: {text}"));
        }
    }
    let source = block.required("source", Fields::object)?;
    if source.string("type")? == Some("text") {
        lines.push(source.required("data", Fields::string)?.into());
    } else if let Value::String(text) = source.required("content", Fields::value)? {
        lines.push(text.clone());
    } else {
        lines.extend(texts_in(source, "a document")?);
    }
    Ok(lines.join("\n"))
}

fn search_result(block: Fields) -> Result<String, ApiError> {
    let (title, source) = (block.required("title", Fields::string)?, block.required("source", Fields::string)?);
    Ok(format!("Title: {title}\nSource: {source}\n{}", texts_in(block, "a search result")?.join("\n")))
}

/// The `content` of `what`, which must be text blocks.
fn texts_in(holder: Fields, what: &str) -> Result<Vec<String>, ApiError> {
    let text = |part| {
        let part = Fields::within("messages", part)?;
        match part.required("type", Fields::string)? {
            "text" => Ok(part.required("text", Fields::string)?.to_owned()),
            other => Err(part.unsupported("type", format!("{other:.40} in {what}"))),
        }
    };
    holder.list("content")?.iter().map(text).collect()
}

/// On Anthropic's words for a bad image or PDF, Claude Code takes it out of the history. On others, it sends it again with every turn.
fn not_text(block: Fields, kind: &str) -> ApiError {
    let source = match block.get("source").and_then(|source| source["type"].as_str()) {
        Some(source) if kind == "document" => format!(" with a {source:.40} source"),
        _ => String::new(),
    };
    let error = block.unsupported("type", format!("{kind:.48}{source} (only text is served)"));
    let lead = match kind {
        "image" => "Could not process image: ",
        "document" => "Could not process PDF: ",
        _ => "",
    };
    ApiError { message: format!("{lead}{}", error.message), ..error }
}

fn with_cache_control(mut item: Value, block: Fields) -> Value {
    if let Some(control) = block.get("cache_control") {
        item["cache_control"] = control.clone();
    }
    item
}

fn choose_tools(fields: Fields, chat: &mut Chat) -> Result<(), ApiError> {
    let Some(choice) = fields.object("tool_choice")? else { return Ok(()) };
    chat.parallel_tool_calls = !choice.flag("disable_parallel_tool_use")?;
    chat.tool_choice = match choice.required("type", Fields::string)? {
        "auto" => ToolChoice::Auto,
        "none" => ToolChoice::None,
        "any" => ToolChoice::Required,
        "tool" => ToolChoice::Named(choice.required("name", Fields::string)?.into()),
        _ => return Err(choice.invalid("type", "must be auto, any, tool or none")),
    };
    Ok(())
}
