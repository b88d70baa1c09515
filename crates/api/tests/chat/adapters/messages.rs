//! Anthropic's threads, context edits and the fields of system messages, documents and tools.

use millrace_api::adapters::{count_tokens, thread};
use millrace_api::error::ApiError;

use super::*;

fn user(content: Value) -> Value {
    json!({"role": "user", "content": content})
}

fn request(messages: Value, more: Value) -> Value {
    let mut body = json!({"messages": messages, "max_tokens": 999});
    body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    body
}

fn prompt_of(messages: Value, more: Value) -> String {
    prompt(Api::Messages, &request(messages, more))
}

fn count(body: &Value) -> Result<Value, ApiError> {
    let model = model();
    count_tokens(&Rules { checkpoint: &model, model: "m", answer_max: 0, tokens_max: 1 << 20 }.into(), body.as_object().unwrap())
}

fn read_thread(body: Value) -> Result<thread::Request, ApiError> {
    thread::Request::read(body.as_object().unwrap().clone()).map(Option::unwrap)
}

/// Calls of `read`, `list`, `read` and `read`, and their results.
fn tool_history(result_bytes: usize) -> Value {
    let mut messages = vec![user(json!("Go"))];
    for (step, name) in ["read", "list", "read", "read"].into_iter().enumerate() {
        let call = json!({"type": "tool_use", "id": step.to_string(), "name": name, "input": {"at": format!("In{step}")}});
        let text = format!("Out{step}{}", "x".repeat(if step < 3 { result_bytes } else { 0 }));
        messages.push(json!({"role": "assistant", "content": [call]}));
        messages.push(user(json!([{"type": "tool_result", "tool_use_id": step.to_string(), "content": text}])));
    }
    messages.into()
}

fn clearing(result_bytes: usize, mut edit: Value) -> Value {
    edit["type"] = "clear_tool_uses_20250919".into();
    request(tool_history(result_bytes), json!({"context_management": {"edits": [edit]}}))
}

#[test]
fn a_stream_stores_the_content_of_the_whole_message() {
    let body = request(json!([user(json!("Level?"))]), json!({"tools": [{"name": "level"}]}));
    let model = model();
    let head = Head { id: 7, created: 1, model: "m".into() };
    let (generation, mut writer) = accept(&model, Api::Messages, &body);
    writer.set_state(true, None);
    let mut transcript = Transcript::new(&model, &generation, 0);
    for id in model.text.as_ref().unwrap().encode_bare(OUTPUT).unwrap() {
        writer.token(&head, 0, transcript.token(id, Default::default()));
    }
    writer.end(&head, 0, transcript.end());
    let content = writer.take_content();
    assert_eq!(joined(content.as_array().unwrap(), "/type"), "thinkingtexttool_usetool_use");
    assert_eq!(content, respond(Api::Messages, &body).0["content"]);
}

#[test]
fn a_continued_thread_may_repeat_its_system_prompt_and_tools_but_not_change_them() {
    let create = json!({"thread": {"type": "create"}, "system": "Be brief.", "tools": [{"name": "level"}]});
    let stored = read_thread(request(json!([user(json!("Hi"))]), create)).unwrap().turn.finish(&json!([]));
    let next = |mut more: Value| {
        more["thread"] = json!({"type": "continue", "previous_message_id": Api::Messages.response_id(7)});
        let mut next = read_thread(request(json!([]), more))?;
        next.inherit(&stored.json)?;
        let mut body = Vec::new();
        next.body(&[], &mut body);
        Ok(serde_json::from_slice::<Value>(&body).unwrap())
    };
    let want = request(json!([]), json!({"system": "Be brief.", "tools": [{"name": "level"}]}));
    let header = json!({"type": "text", "text": "x-anthropic-billing-header: cch=1;"});
    let marked = json!({"type": "text", "text": "Be brief.", "cache_control": {"type": "ephemeral"}});
    for more in [json!({}), json!({"system": [header], "tools": []}), json!({"system": [header, marked], "tools": want["tools"]})] {
        assert_eq!(next(more), Ok(want.clone()));
    }
    for (name, value) in [("system", json!("Be kind.")), ("tools", json!([{"name": "other"}]))] {
        let error: ApiError = next(json!({name: value})).unwrap_err();
        assert!(error.status == 400 && error.message.contains(name), "{error:?}");
    }
}

#[test]
fn thread_errors_have_the_codes_from_which_clients_recover() {
    let code = |error: ApiError| json!([error.status.as_u16(), Api::Messages.error_body(&error)["error"]["details"]["error_code"]]);
    let body = |thread: Value| request(json!([user(json!("Hi"))]), json!({"thread": thread}));
    assert_eq!(code(count(&body(json!({"type": "create"}))).unwrap_err()), json!([400, "thread_unsupported_request"]));
    for id in ["", "msg_01XFDUDYJgAACzvnptvVoYEL", "msg_../a", &Api::Responses.response_id(7)] {
        let error = read_thread(body(json!({"type": "continue", "previous_message_id": id}))).err().unwrap();
        assert_eq!(code(error), json!([404, "thread_not_found"]), "{id}");
    }
    for thread in
        [json!(true), json!({"type": "continue"}), json!({"type": "fork"}), json!({"type": "create", "previous_message_id": "a"})]
    {
        assert_eq!(code(read_thread(body(thread)).err().unwrap()), json!([400, null]));
    }
}

#[test]
fn old_tool_results_are_cleared_beyond_the_trigger() {
    let left = |edit: Value| {
        let text = prompt(Api::Messages, &clearing(60, edit));
        let steps = |word: &str| {
            (0..4).filter(|step| text.contains(&format!("{word}{step}"))).map(|step| step.to_string()).collect::<String>()
        };
        [steps("In"), steps("Out")]
    };
    let uses = |value: usize| json!({"type": "tool_uses", "value": value});
    let tokens = |value: usize| json!({"type": "input_tokens", "value": value});
    assert_eq!(left(json!({})), ["0123", "0123"]);
    assert_eq!(left(json!({"trigger": uses(4)})), ["0123", "0123"]);
    assert_eq!(left(json!({"trigger": uses(3)})), ["0123", "123"]);
    assert_eq!(left(json!({"trigger": tokens(9), "keep": uses(1), "exclude_tools": ["list"]})), ["0123", "13"]);
    assert_eq!(left(json!({"trigger": tokens(9), "keep": uses(1), "clear_tool_inputs": ["list"]})), ["023", "3"]);
    assert_eq!(left(json!({"trigger": tokens(9), "keep": uses(0), "clear_tool_inputs": true})), ["", ""]);
    assert_eq!(left(json!({"trigger": tokens(9), "clear_at_least": tokens(500)})), ["0123", "0123"]);
    assert!(count(&clearing(60, json!({"keep": tokens(1)}))).unwrap_err().message.contains("keep"));

    let body = clearing(60, json!({"trigger": uses(1), "keep": uses(2)}));
    let counted = count(&body).unwrap();
    let whole = count(&request(tool_history(60), json!({}))).unwrap();
    assert_eq!(counted["context_management"]["original_input_tokens"], whole["input_tokens"]);
    let saved = whole["input_tokens"].as_u64().unwrap() - counted["input_tokens"].as_u64().unwrap();
    let edit = json!({"type": "clear_tool_uses_20250919", "cleared_tool_uses": 2, "cleared_input_tokens": saved});
    let (message, events) = respond(Api::Messages, &body);
    assert_eq!(message["context_management"], json!({"applied_edits": [edit]}));
    assert_eq!(events[events.len() - 2]["context_management"], message["context_management"]);

    let huge = clearing(1 << 20, json!({"keep": uses(1)}));
    assert!(prompt(Api::Messages, &huge).contains("Out3"), "a history that is too long to be counted");
}

#[test]
fn a_system_message_can_last_for_one_turn_and_set_the_effort() {
    let note = json!({"role": "system", "content": "Whisper.", "clear_at": "next_user_message"});
    let answer = json!({"role": "assistant", "content": "Hi"});
    let question = user(json!("Hi"));
    assert!(prompt_of(json!([question, note]), json!({})).contains("Whisper."));
    assert_eq!(
        prompt_of(json!([question, note, answer, question]), json!({})),
        prompt_of(json!([question, answer, question]), json!({}))
    );

    let effort = |level: &str| json!({"role": "system", "output_config": {"effort": level}});
    let model = model_with("{{ reasoning_effort }}{% for m in messages %}|{{ m.content }}{% endfor %}", &[]);
    let body = request(json!([effort("max"), question, effort("low")]), json!({"output_config": {"effort": "high"}}));
    let tokens = &accept(&model, Api::Messages, &body).0.prompts[0];
    assert_eq!(model.text.as_ref().unwrap().decode(tokens, false).unwrap(), "low|Hi");
    assert!(prompt_of(json!([question]), json!({"thinking": {"type": "between_tools"}})).contains("False[user]"));
}

#[test]
fn the_model_sees_a_documents_title_and_context_and_a_tools_examples() {
    let parts = json!([{"type": "text", "text": "One"}, {"type": "text", "text": "Two"}]);
    for source in [json!({"type": "text", "data": "One\nTwo"}), json!({"type": "content", "content": parts})] {
        let document = json!({"type": "document", "source": source, "title": "Log", "context": "Old"});
        assert!(prompt_of(json!([user(json!([document]))]), json!({})).contains("Title: Log\nContext: Old\nOne\nTwo"));
    }
    let tools = json!({"tools": [{"name": "level", "description": "Reads.", "input_examples": [{"at": 1}]}]});
    assert!(prompt_of(json!([user(json!("Hi"))]), tools).contains(r#"Reads.\nExample input: {\"at\":1}"#));
}

#[test]
fn a_setting_that_is_not_implemented_is_refused_only_where_it_changes_the_answer() {
    let model = model();
    let context = Rules { checkpoint: &model, model: "m", answer_max: 0, tokens_max: 1 << 20 }.into();
    let hello = |more: Value| request(json!([user(json!("Hi"))]), more);
    let plain = count(&hello(json!({}))).unwrap();
    let tokens = plain["input_tokens"].as_u64().unwrap();
    let compact = |trigger: Option<u64>| {
        let trigger = trigger.map(|value| json!({"type": "input_tokens", "value": value}));
        hello(json!({"context_management": {"edits": [{"type": "compact_20260112", "trigger": trigger}]}}))
    };
    let budget = |remaining: Option<u64>| {
        hello(json!({"output_config": {"task_budget": {"type": "tokens", "total": 20_000, "remaining": remaining}}}))
    };
    let cited = |enabled: bool, max_tokens: u32| {
        let document = json!({"type": "document", "source": {"type": "text", "data": "Hi"}, "citations": {"enabled": enabled}});
        request(json!([user(json!([document]))]), json!({"max_tokens": max_tokens}))
    };
    let edit = json!({"type": "clear_tool_uses_20250919", "trigger": {"type": "input_tokens", "value": 5e4}});
    for body in [
        compact(None),
        compact(Some(150_000)),
        compact(Some(tokens)),
        budget(None),
        budget(Some(tokens + 999)),
        cited(false, 9),
        cited(true, 0),
        hello(json!({"context_management": {"edits": [edit, edit]}})),
    ] {
        assert_eq!(prompt(Api::Messages, &body), prompt(Api::Messages, &hello(json!({}))), "{body}");
    }
    for (name, body) in [("task_budget", budget(Some(tokens + 998))), ("citations", cited(true, 9))] {
        let error = Api::Messages.accept(&context, body.as_object().unwrap()).err().unwrap();
        assert!(error.code == "unsupported_parameter" && error.message.contains(name), "{error:?}");
        assert_eq!(count(&body).unwrap(), plain, "{name}");
    }
    for (choice, is_served) in [("none", true), ("auto", false)] {
        let tools = json!([{"name": "level", "allowed_callers": ["code_execution_20260120"]}]);
        assert_eq!(count(&hello(json!({"tools": tools, "tool_choice": {"type": choice}}))).is_ok(), is_served);
    }
}
