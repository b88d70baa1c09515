//! Renders a chat's prompt, and adapts its tools and history where the model's template cannot take them as OpenAI's clients send them.

mod declarations;
mod inline;
mod losses;
mod subschemas;
mod typescript;

use self::declarations::Declarations;
use super::format::{Body, Dialect, LFM2, Syntax, ToolFormat};
use super::{Chat, ToolChoice, gemma};
use millrace_checkpoint::{
    ChatOptions, ControlTokens, TextCodec, TextError, call_arguments, message_text, normalize_with_parts, python_json,
};
use serde_json::{Map, Value, json};
use std::collections::HashMap;

/// Begins a user message that stands for a developer message of gpt-oss.
const HARMONY_DEVELOPER: &str = "<|end|><|start|>developer<|message|>";

const NO_CALLS: &str = "Answer in plain text, without calling a function.";

pub(super) fn render(chat: &Chat, text: &TextCodec, dialect: &Dialect) -> Result<String, TextError> {
    // The client's text is escaped first, because adapting a chat writes control tokens into its messages.
    let escaped = text.control_tokens().and_then(|controls| escaped(chat, controls));
    let chat = escaped.as_ref().unwrap_or(chat);
    let mut prompt = if dialect.tools == ToolFormat::Harmony || involves_tools(chat) {
        render_as_given(chat, normalize_with_parts(&chat.messages)?, text, dialect)?
    } else {
        // The template normalizes its own copy of the messages.
        text.render_chat_with(&chat.messages, &options(chat))?
    };
    if chat.add_generation_prompt && matches!(dialect.syntaxes[0].body, Body::Gemma) {
        gemma::open_turn(&mut prompt);
    }
    Ok(prompt)
}

/// Whether a chat offers tools, or may have calls or results in its history.
fn involves_tools(chat: &Chat) -> bool {
    let mut fields = chat.messages.as_array().into_iter().flatten().filter_map(Value::as_object).flatten();
    !chat.tools.is_empty()
        || fields.any(|(name, value)| match name.as_str() {
            "role" => value == "tool",
            "tool_calls" | "function_call" => !value.is_null(),
            _ => false,
        })
}

/// The template's inputs, without tools.
fn options(chat: &Chat) -> ChatOptions<'_> {
    ChatOptions {
        documents: chat.documents.as_ref(),
        add_generation_prompt: chat.add_generation_prompt,
        continue_final_message: chat.continue_final_message,
        kwargs: Some(&chat.template_kwargs),
        ..ChatOptions::default()
    }
}

/// A copy of the chat in which no text makes a control token, or `None` if that holds for the chat itself.
fn escaped(chat: &Chat, controls: &ControlTokens) -> Option<Chat> {
    let messages = controls.escaped_messages(&chat.messages);
    let tools = controls.escaped_items(&chat.tools);
    let template_kwargs = controls.escaped_fields(&chat.template_kwargs);
    let documents = chat.documents.as_ref().and_then(|documents| controls.escaped(documents));
    if messages.is_none() && tools.is_none() && template_kwargs.is_none() && documents.is_none() {
        return None;
    }
    Some(Chat {
        messages: messages.unwrap_or_else(|| chat.messages.clone()),
        tools: tools.unwrap_or_else(|| chat.tools.clone()),
        template_kwargs: template_kwargs.unwrap_or_else(|| chat.template_kwargs.clone()),
        documents: documents.or_else(|| chat.documents.clone()),
        tool_choice: chat.tool_choice.clone(),
        constraint: None,
        ..*chat
    })
}

fn render_as_given(chat: &Chat, mut messages: Vec<Value>, text: &TextCodec, dialect: &Dialect) -> Result<String, TextError> {
    let harmony_user = "<|start|>user<|message|>";
    if dialect.tools != ToolFormat::Harmony || !text.template_traits(!chat.tools.is_empty())?.source.contains(harmony_user) {
        return render_with_tools(chat, messages, text, dialect);
    }
    // The format has developer messages anywhere, but its template shows only the first.
    let later = messages.iter_mut().skip_while(|message| message["role"] == "system");
    for message in later.filter(|message| message["role"] == "system") {
        *message = json!({"role": "user", "content": format!("{HARMONY_DEVELOPER}{}", message_text(message))});
    }
    let prompt = render_with_tools(chat, messages, text, dialect)?;
    Ok(prompt.replace(&format!("{harmony_user}{HARMONY_DEVELOPER}"), "<|start|>developer<|message|>"))
}

fn render_with_tools(chat: &Chat, mut messages: Vec<Value>, text: &TextCodec, dialect: &Dialect) -> Result<String, TextError> {
    let traits = text.template_traits(!chat.tools.is_empty())?;
    let syntax = &dialect.syntaxes[0];
    let options = options(chat);
    if chat.tools.is_empty() && !messages.iter().any(|message| message["role"] == "tool" || message.get("tool_calls").is_some()) {
        // Nothing to adapt, so an oversized prompt is not held in two more copies before it is refused.
        return text.render_chat_with(&messages.into(), &options);
    }
    let render = |messages: &Value, tools: &[Value]| {
        let mut options = options;
        options.tools = tools;
        text.render_chat_with(messages, &options)
    };
    let as_text = |messages: &Value| Value::from(calls_as_text(messages.as_array().map_or(&[], Vec::as_slice), syntax, false));
    if traits.renders_calls {
        messages = adapt_history(messages, dialect);
    } else if syntax.open == LFM2.open || traits.renders_tools && !chat.tools.is_empty() {
        // Such templates, as Granite's and LFM2's older ones, may show results but expect calls in the content.
        messages = calls_as_text(&messages, syntax, true);
    }
    if chat.tools.is_empty() {
        // Templates that insist on alternating roles (Gemma's) refuse tool results, and others leave them out.
        let messages = Value::from(messages);
        let retry = |error| render(&as_text(&messages), &[]).map_err(|_| error);
        return render(&messages, &[]).or_else(retry);
    }
    if traits.renders_tools {
        let messages = Value::from(messages);
        let render_or_repair = |tools: &[Value]| {
            render(&messages, tools).or_else(|error| {
                let tools = completed(tools);
                render(&messages, &tools).or_else(|_| render(&as_text(&messages), &tools)).map_err(|_| error)
            })
        };
        let is_harmony = dialect.tools == ToolFormat::Harmony;
        return Declarations { tools: &chat.tools, text, is_harmony, render: &render_or_repair }.prompt();
    }
    let phi = traits.source.contains("<|/tool|>");
    if !traits.renders_calls {
        messages = calls_as_text(&messages, syntax, phi);
    }
    if chat.tool_choice == ToolChoice::None && messages.last().is_some_and(|last| last["role"] != "assistant") {
        // Leaving the tools out would change the prompt's start.
        messages.last_mut().into_iter().for_each(|last| last["content"] = joined(&message_text(last), NO_CALLS, "\n\n"));
    }
    if phi {
        return render(&with_phi_tools(messages, &chat.tools).into(), &chat.tools);
    }
    if traits.source.contains("<functions></functions>") {
        return render(&with_olmo_tools(messages, &chat.tools, syntax).into(), &chat.tools);
    }
    let own = traits.source.contains("xml_tools").then(|| with_smollm_tools(&messages, &chat.tools, text, options)).flatten();
    own.map_or_else(|| render(&with_instructions(messages, &instructions(&chat.tools, syntax)).into(), &chat.tools), Ok)
}

/// The generic prompt, for templates that know no tools.
fn instructions(tools: &[Value], syntax: &Syntax) -> String {
    let list: Vec<String> = tools.iter().map(python_json).collect();
    format!("You can call these functions:\n<tools>\n{}\n</tools>\n\n{}", list.join("\n"), how_to_call(syntax))
}

fn how_to_call(syntax: &Syntax) -> String {
    let example = syntax.write(&[("FUNCTION_NAME", Map::from_iter([("ARGUMENT_NAME".into(), "VALUE".into())]))]);
    format!(
        "To call a function, reply in exactly this form:\n{example}\n\
         You will then be given its result. If no function is needed, answer in plain text."
    )
}

/// Puts the instructions after the system message.
fn with_instructions(mut messages: Vec<Value>, instructions: &str) -> Vec<Value> {
    match messages.first_mut().filter(|first| first["role"] == "system") {
        Some(first) => first["content"] = joined(&message_text(first), instructions, "\n\n"),
        None => messages.insert(0, json!({"role": "system", "content": instructions})),
    }
    messages
}

/// Phi-4-mini's template takes the functions as JSON text in a field of the system message.
fn with_phi_tools(mut messages: Vec<Value>, tools: &[Value]) -> Vec<Value> {
    if messages[0]["role"] != "system" {
        messages.insert(0, json!({"role": "system", "content": "You are a helpful assistant with some tools."}));
    }
    messages[0]["tools"] = python_json(&tools.iter().map(|tool| tool["function"].clone()).collect()).into();
    messages
}

/// OLMo 3 Think's template tells the model that it has no functions unless the system message has them in a field.
fn with_olmo_tools(messages: Vec<Value>, tools: &[Value], syntax: &Syntax) -> Vec<Value> {
    let mut messages = with_instructions(messages, &how_to_call(syntax));
    messages[0]["functions"] = python_json(&tools.into()).into();
    messages
}

/// The prompt of SmolLM3's template, which takes the tools in a variable of its own; `None` if it leaves them out.
fn with_smollm_tools(messages: &[Value], tools: &[Value], text: &TextCodec, options: ChatOptions<'_>) -> Option<String> {
    let mut kwargs = options.kwargs.cloned().unwrap_or_default();
    kwargs.entry("xml_tools").or_insert_with(|| tools.into());
    let mut options = options;
    options.kwargs = Some(&kwargs);
    text.render_chat_with(&messages.into(), &options).ok().filter(|prompt| prompt.contains("<tools>"))
}

/// Earlier calls as the assistant's text. Unless the template has a role for them, results become user messages, merged with their
/// neighbours so that roles alternate.
fn calls_as_text(messages: &[Value], syntax: &Syntax, keep_tool_role: bool) -> Vec<Value> {
    let mut out: Vec<Value> = Vec::new();
    let mut after_result = false;
    for message in messages {
        let is_result = message["role"] == "tool" && !keep_tool_role;
        let mut message = message.clone();
        if is_result {
            message = json!({"role": "user", "content": format!("<tool_response>\n{}\n</tool_response>", message_text(&message))});
        } else if let Some(Value::Array(calls)) = message.as_object_mut().and_then(|fields| fields.shift_remove("tool_calls")) {
            let calls: Vec<_> = calls.iter().map(|call| (name(call), call_arguments(call))).collect();
            message["content"] = joined(&message_text(&message), &syntax.write(&calls), "\n");
        }
        match out.last_mut() {
            Some(last) if last["role"] == "user" && message["role"] == "user" && (is_result || after_result) => {
                if last["content"].is_array() {
                    last["content"] = message_text(last).into();
                }
                if let Value::String(text) = &mut last["content"] {
                    text.extend(["\n", &message_text(&message)]);
                }
            }
            _ => out.push(message),
        }
        after_result = is_result;
    }
    out
}

/// Tools with the fields that OpenAI makes optional and some templates cannot do without.
fn completed(tools: &[Value]) -> Vec<Value> {
    let mut tools = tools.to_vec();
    for function in tools.iter_mut().map(|tool| &mut tool["function"]) {
        let fill = |object: &mut Value, key: &str, value: Value| {
            if object[key].is_null() {
                object[key] = value;
            }
        };
        fill(function, "description", json!(""));
        fill(function, "parameters", json!({"type": "object"}));
        fill(&mut function["parameters"], "properties", json!({}));
    }
    tools
}

fn adapt_history(mut messages: Vec<Value>, dialect: &Dialect) -> Vec<Value> {
    match dialect.tools {
        _ if dialect.syntaxes[0].is_typed() => sort_results(&mut messages),
        // Mistral's templates refuse other ids.
        ToolFormat::Mistral => rename_ids(&mut messages, |number, id, _| {
            let valid = id.len() == 9 && id.bytes().all(|byte| byte.is_ascii_alphanumeric());
            if valid { id.to_owned() } else { format!("call{number:05}") }
        }),
        // Kimi writes a call's id in place of its name.
        ToolFormat::KimiK2 => rename_ids(&mut messages, |number, _, name| format!("functions.{name}:{number}")),
        ToolFormat::Llama3Json => return one_call_each(messages),
        ToolFormat::Harmony => {
            // The template takes one text before a call, and refuses two.
            for message in messages.iter_mut().filter(|message| message.get("tool_calls").is_some()) {
                if let Some(thinking) = message["thinking"].as_str() {
                    message["content"] = joined(thinking, &message_text(message), "\n\n");
                    if let Some(fields) = message.as_object_mut() {
                        fields.retain(|key, _| key != "thinking" && !key.starts_with("reasoning"));
                    }
                }
            }
            return one_call_each(messages);
        }
        _ => {}
    }
    messages
}

/// Gives each call the id that `new_id` makes of its number, id and name; results follow. Numbers count from the chat's start, so a
/// longer chat keeps the prefix of a shorter one.
fn rename_ids(messages: &mut [Value], new_id: impl Fn(usize, &str, &str) -> String) {
    let (mut renamed, mut number) = (HashMap::<String, String>::new(), 0);
    for message in messages {
        for call in message.get_mut("tool_calls").and_then(Value::as_array_mut).into_iter().flatten() {
            let old = call["id"].as_str().unwrap_or_default().to_owned();
            let new = new_id(number, &old, name(call));
            call["id"] = new.clone().into();
            renamed.insert(old, new);
            number += 1;
        }
        if message["role"] == "tool" {
            let old = message["tool_call_id"].as_str().unwrap_or_default();
            let new = renamed.get(old).cloned().unwrap_or_else(|| new_id(number, old, ""));
            message["tool_call_id"] = new.into();
        }
    }
}

/// Puts results in the order of their calls, for prompts in which only that order tells them apart.
fn sort_results(messages: &mut [Value]) {
    for turn in messages.chunk_by_mut(|_, next| next["role"] == "tool") {
        let Some((caller, results)) = turn.split_first_mut() else { continue };
        let calls = caller["tool_calls"].as_array().into_iter().flatten().enumerate();
        let places: HashMap<&str, usize> = calls.filter_map(|(at, call)| Some((call["id"].as_str()?, at))).collect();
        results.sort_by_cached_key(|result| result["tool_call_id"].as_str().and_then(|id| places.get(id).copied()).unwrap_or(0));
    }
}

/// For templates that take one call a message: parallel calls become a sequence of calls, each followed by its result.
fn one_call_each(messages: Vec<Value>) -> Vec<Value> {
    let (mut out, mut messages) = (Vec::new(), messages.into_iter().peekable());
    while let Some(mut message) = messages.next() {
        let Some(calls) = message.get_mut("tool_calls").and_then(Value::as_array_mut).filter(|calls| calls.len() > 1) else {
            out.push(message);
            continue;
        };
        let calls = std::mem::take(calls);
        let places: HashMap<&str, usize> =
            calls.iter().enumerate().filter_map(|(at, call)| Some((call["id"].as_str()?, at))).collect();
        let mut results = vec![Vec::new(); calls.len()];
        for (at, result) in std::iter::from_fn(|| messages.next_if(|next| next["role"] == "tool")).enumerate() {
            let place = result["tool_call_id"].as_str().and_then(|id| places.get(id).copied());
            results[place.unwrap_or(at.min(calls.len() - 1))].push(result);
        }
        for (call, results) in calls.into_iter().zip(results) {
            message["tool_calls"] = json!([call]);
            out.push(std::mem::replace(&mut message, json!({"role": "assistant", "content": ""})));
            out.extend(results);
        }
    }
    out
}

fn name(call: &Value) -> &str {
    call["function"]["name"].as_str().unwrap_or_default()
}

fn joined(first: &str, second: &str, between: &str) -> Value {
    [first, if first.is_empty() || second.is_empty() { "" } else { between }, second].concat().into()
}
