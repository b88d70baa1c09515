//! What coding agents send, and how each API reports what their models write.

use millrace_api::adapters::{Accepted, Answer, Api, Head};
use millrace_api::error::ApiError;
use millrace_api::generation::Context;
use millrace_api::request::Rules;
use millrace_api::transcript::Transcript;
use millrace_checkpoint::Checkpoint;
use millrace_control::types::FailureKind;
use millrace_types::message::{Logprobs, Scores};
use serde_json::{Value, json};
use std::sync::LazyLock;

use crate::{model_with, tool};

const CONTEXT: usize = 4096;
const TEMPLATE: &str = "{# <tool_call> <think> #}{{ tools | tojson }}{% for m in messages %}[{{ m.role }}]{{ m.content }}\
    {% for c in m.tool_calls %}|{{ c.function | tojson }}{% endfor %}{% endfor %}{% if add_generation_prompt %}[assistant]{% endif %}";
static MODEL: LazyLock<Checkpoint> = LazyLock::new(|| model_with(TEMPLATE, &[]));

fn accept(api: Api, body: &Value) -> Result<Accepted, ApiError> {
    let rules = Rules { checkpoint: &MODEL, model: "m", answer_max: 0, tokens_max: 1 << 20 };
    api.accept(&Context::from(rules), body.as_object().unwrap())
}

fn refusal(api: Api, body: &Value) -> String {
    api.error_body(&accept(api, body).err().expect("refused"))["error"]["message"].as_str().unwrap().to_owned()
}

fn prompt(api: Api, body: &Value) -> String {
    MODEL.text.as_ref().unwrap().decode(&accept(api, body).unwrap().0.prompts[0], false).unwrap()
}

/// The whole response when the model writes `output` and its end token, and the events of the same as a stream.
fn respond(api: Api, body: &Value, output: &str) -> (Value, Vec<Value>) {
    let head = Head { id: 7, created: 1, model: "m".into() };
    let ((generation, mut whole), (_, mut stream)) = (accept(api, body).unwrap(), accept(api, body).unwrap());
    let mut transcript = Transcript::new(&MODEL, &generation, 0);
    let scores = Scores { token: generation.extras.options.logits.logprobs.map(|_| Logprobs::default()), ..Scores::default() };
    let ids = MODEL.text.as_ref().unwrap().encode_bare(&format!("{output}</s>")).unwrap();
    let tokens: Vec<_> =
        ids.into_iter().map_while(|id| (!transcript.is_over()).then(|| transcript.token(id, scores.clone()))).collect();
    let end = transcript.end();
    let mut events: Vec<_> = tokens.iter().flat_map(|token| stream.token(&head, 0, token.clone())).collect();
    events.extend(stream.end(&head, 0, end.clone()));
    let events = events.iter().map(|event| serde_json::from_str(event.0.split_once("data: ").unwrap().1).unwrap());
    (whole.whole(&head, vec![Answer { tokens, end: end.clone() }], end.counts), events.collect())
}

fn with(body: &Value, more: Value) -> Value {
    let mut body = body.clone();
    body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    body
}

fn call(name: &str, arguments: &str) -> String {
    format!("<tool_call>\n{{\"name\": \"{name}\", \"arguments\": {arguments}}}\n</tool_call>")
}

fn of_type<'a>(events: &'a [Value], kind: &'a str) -> impl Iterator<Item = &'a Value> {
    events.iter().filter(move |event| event["type"] == kind)
}

fn question() -> Value {
    json!([{"role": "user", "content": "Level?"}])
}

/// The same request with the tool `f` in each API.
fn in_each_api() -> [(Api, Value); 3] {
    [
        (Api::Chat, json!({"messages": question(), "tools": [tool("f", json!({}))], "max_tokens": 32_000})),
        (Api::Responses, json!({"input": question(), "tools": [{"type": "function", "name": "f"}], "max_output_tokens": 32_000})),
        (Api::Messages, json!({"messages": question(), "tools": [{"name": "f"}], "max_tokens": 32_000})),
    ]
}

#[test]
fn namespaced_custom_and_searched_tools_come_back_as_they_were_declared() {
    let patch =
        json!({"type": "custom", "name": "patch", "format": {"type": "grammar", "syntax": "lark", "definition": "start: X"}});
    let tools = json!([
        {"type": "namespace", "name": "sluice", "description": "Gates.", "tools": [{"type": "function", "name": "open"}, patch]},
        {"type": "web_search"}, {"type": "tool_search", "execution": "client", "parameters": {"type": "object"}},
    ]);
    let mut body = json!({"input": question(), "tools": tools});
    let first = prompt(Api::Responses, &body);
    assert!(
        ["sluice__open", "Gates.", "start: X"].iter().all(|text| first.contains(text)) && !first.contains("web_search"),
        "{first}"
    );
    let output = [call("open", "{}"), call("sluice__patch", r#"{"input": "a\nb"}"#), call("tool_search", r#"{"q": "x"}"#)].concat();
    let (whole, events) = respond(Api::Responses, &body, &output);
    let items = whole["output"].as_array().unwrap();
    let shown = |item: &Value| json!([item["type"], item["namespace"], item["name"], item.get("input").or(item.get("arguments"))]);
    let want = json!([
        ["function_call", "sluice", "open", "{}"], ["custom_tool_call", "sluice", "patch", "a\nb"], ["tool_search_call", null, null, {"q": "x"}],
    ]);
    assert_eq!(items.iter().map(shown).collect::<Value>(), want);
    assert!(of_type(&events, "response.output_item.done").map(|event| &event["item"]).eq(items));
    assert!(of_type(&events, "response.custom_tool_call_input.delta").map(|event| &event["delta"]).eq([&json!("a\nb")]));
    assert!(events.iter().enumerate().all(|(number, event)| event["sequence_number"] == number));

    let results = [
        json!({"type": "function_call_output", "call_id": items[0]["call_id"], "output": "open"}),
        json!({"type": "custom_tool_call_output", "call_id": items[1]["call_id"], "output": "patched"}),
        json!({"type": "tool_search_output", "call_id": items[2]["call_id"], "tools": [{"type": "custom", "name": "found"}]}),
    ];
    body["input"].as_array_mut().unwrap().extend(items.iter().cloned().chain(results));
    let second = prompt(Api::Responses, &body);
    let rest = second.strip_prefix(&first).expect("the first prompt is a prefix");
    assert!(
        [r#"{"name": "sluice__patch", "arguments": {"input": "a\nb"}}"#, "patched", "\"found\""]
            .iter()
            .all(|text| rest.contains(text))
    );
    let named = with(&body, json!({"tool_choice": {"type": "custom", "name": "found"}}));
    assert_eq!(respond(Api::Responses, &named, &call("found", r#"{"text": "t"}"#)).0["output"][0]["input"], "t");
}

#[test]
fn a_response_has_what_open_responses_requires_in_every_snapshot() {
    let required = "id object created_at completed_at status incomplete_details model previous_response_id instructions output error \
        tools tool_choice truncation parallel_tool_calls text top_p presence_penalty frequency_penalty top_logprobs temperature reasoning \
        usage max_output_tokens max_tool_calls store background service_tier metadata safety_identifier prompt_cache_key \
        tools/0/description tools/0/parameters tools/0/strict reasoning/summary text/format/type tool_choice/mode";
    let tools = json!([{"type": "function", "name": "f"}]);
    let choice = json!({"type": "allowed_tools", "tools": tools});
    let body =
        json!({"input": "Hi", "tools": tools, "tool_choice": choice, "reasoning": {"effort": "low"}, "text": {"verbosity": "low"}});
    let (whole, events) = respond(Api::Responses, &body, "Yes");
    for response in events.iter().filter_map(|event| event.get("response")).chain([&whole]) {
        required.split(' ').for_each(|path| assert!(response.pointer(&format!("/{path}")).is_some(), "{path}"));
        assert_eq!(response["completed_at"].is_u64(), response["status"] == "completed");
    }
}

#[test]
fn logprobs_of_a_response_spell_its_text() {
    let body = with(&in_each_api()[1].1, json!({"top_logprobs": 1}));
    let (whole, events) = respond(Api::Responses, &body, &format!("<think>hm</think>\n\né <b\n{}", call("f", "{}")));
    let part = &whole["output"][1]["content"][0];
    let entries = part["logprobs"].as_array().unwrap();
    let bytes = entries.iter().flat_map(|entry| entry["bytes"].as_array().unwrap()).map(|byte| byte.as_u64().unwrap() as u8);
    assert_eq!((String::from_utf8(bytes.collect()).unwrap().as_str(), &part["text"]), ("é <b", &json!("é <b")));
    assert!(of_type(&events, "response.output_text.delta").flat_map(|event| event["logprobs"].as_array().unwrap()).eq(entries));
}

#[test]
fn a_prewarm_has_no_output_and_breakpoints_inherit_its_lifetime() {
    let part = json!({"type": "input_text", "text": "Level?", "prompt_cache_breakpoint": {"mode": "explicit"}});
    let options = json!({"mode": "explicit", "ttl": "12h", "prewarm": true});
    let body = json!({"input": [{"role": "user", "content": [part]}], "prompt_cache_options": options});
    let retain = accept(Api::Responses, &body).unwrap().0.extras.options.retain;
    assert_eq!(retain.iter().map(|retain| retain.seconds).collect::<Vec<_>>(), [12 * 3600]);
    let (whole, events) = respond(Api::Responses, &body, "Yes");
    assert_eq!(
        json!([whole["status"], whole["output"], whole["usage"]["output_tokens"], events.len()]),
        json!(["completed", [], 0, 3])
    );
}

#[test]
fn loading_adding_and_removing_tools_keeps_the_prefix() {
    let tools = json!([{"name": "find"}, {"name": "grind", "description": "Grinds rye.", "defer_loading": true}]);
    let mut body = json!({"messages": question(), "tools": tools, "max_tokens": 999});
    let mut last = prompt(Api::Messages, &body);
    assert!(!last.contains("grind"));
    let reference = json!([{"type": "tool_reference", "tool_name": "grind"}]);
    let change = |kind: &str, tool: Value| json!({"role": "system", "content": [{"type": kind, "tool": tool}]});
    let grind = json!({"type": "tool_reference", "name": "grind"});
    let steps = [
        (
            json!({"role": "user", "content": [{"type": "tool_result", "tool_use_id": "1", "content": reference}]}),
            "Grinds rye.",
            true,
        ),
        (change("tool_removal", grind.clone()), "no longer available", false),
        (change("tool_addition", json!({"type": "tool_definition", "definition": {"name": "sift"}})), "\"sift\"", false),
        (change("tool_addition", grind), "is available", true),
    ];
    for (message, text, callable) in steps {
        body["messages"].as_array_mut().unwrap().push(message);
        let next = prompt(Api::Messages, &body);
        assert!(next.strip_prefix(last.trim_end_matches("[assistant]")).is_some_and(|rest| rest.contains(text)), "{next}");
        assert_eq!(
            accept(Api::Messages, &with(&body, json!({"tool_choice": {"type": "tool", "name": "grind"}}))).is_ok(),
            callable
        );
        assert_eq!(respond(Api::Messages, &body, &call("grind", "{}")).0["stop_reason"] == "tool_use", callable);
        last = next;
    }
    assert!(refusal(Api::Messages, &with(&body, json!({"tools": []}))).contains("`grind`, which is not in tools"));
}

#[test]
fn a_failed_result_says_so_and_refusals_name_the_cure() {
    let result = |more: Value| {
        let block = with(&json!({"type": "tool_result", "tool_use_id": "1", "content": "gone"}), more);
        json!({"messages": [{"role": "user", "content": "Go"}, {"role": "user", "content": [block]}], "max_tokens": 9})
    };
    for (more, want) in
        [(json!({"is_error": true}), "Error: gone"), (json!({"status": "failed"}), "Error: gone"), (json!({}), "gone")]
    {
        assert!(prompt(Api::Messages, &result(more)).contains(&format!("[tool]{want}")));
    }
    for (kind, words) in [("image", "Could not process image"), ("document", "Could not process PDF")] {
        assert!(
            refusal(Api::Messages, &result(json!({"content": [{"type": kind, "source": {"type": "base64"}}]}))).starts_with(words)
        );
    }
    let long = refusal(Api::Messages, &result(json!({"content": "a".repeat(CONTEXT)})));
    assert!(long.starts_with("prompt is too long: 41") && long.contains(" tokens > 4095 maximum"), "{long}");
    assert!(refusal(Api::Responses, &json!({"input": [{"type": "item_reference", "id": "a"}]})).contains("`store: false`"));
    assert!(refusal(Api::Responses, &json!({"input": "Hi", "tools": [{"type": "web_search"}]})).contains("hosted"));
}

#[test]
fn an_output_limit_is_lowered_to_the_context_and_messages_says_which_was_reached() {
    let completion = (Api::Completions, json!({"prompt": "Hi", "max_tokens": CONTEXT}));
    for (api, body) in in_each_api().into_iter().chain([completion]) {
        let generation = accept(api, &body).unwrap().0;
        assert_eq!(generation.prompts[0].len() + generation.sampling.max_new as usize, CONTEXT);
    }
    for (max_tokens, reason) in [(9, "max_tokens"), (32_000, "model_context_window_exceeded")] {
        let (whole, events) =
            respond(Api::Messages, &json!({"messages": question(), "max_tokens": max_tokens}), &"a".repeat(CONTEXT));
        assert_eq!([&whole["stop_reason"], &events[events.len() - 2]["delta"]["stop_reason"]], [reason; 2]);
    }
}

#[test]
fn a_call_with_invalid_json_is_never_reported_as_finished() {
    let fields = [("/choices/0/finish_reason", "length"), ("/output/0/status", "incomplete"), ("/stop_reason", "max_tokens")];
    let broken = call("f", r#"{"a": "x "y" z"}"#);
    for ((api, body), (pointer, want)) in in_each_api().into_iter().zip(fields) {
        for output in [&broken, &(broken.clone() + &call("f", "{}")), r#"<tool_call>{"name": "f", "arguments": {"a": "x"#] {
            assert_eq!(respond(api, &body, output).0.pointer(pointer).unwrap(), want, "{output}");
        }
    }
}

#[test]
fn stop_strings_cut_only_content_unless_they_are_markup() {
    let output = format!("<think>a END b</think>\n\nc{}d END e", call("f", r#"{"s": "END"}"#));
    let cases = [
        ("END", json!(["a END b", "cd ", r#"{"s": "END"}"#])),
        ("</tool_call>", json!(["a END b", "c", r#"{"s": "END"}"#])),
        ("</think>", json!(["a END b", "", null])),
    ];
    for (stop, want) in cases {
        let choice = &respond(Api::Chat, &with(&in_each_api()[0].1, json!({"stop": stop})), &output).0["choices"][0];
        let message = &choice["message"];
        assert_eq!(json!([message["reasoning"], message["content"], message["tool_calls"][0]["function"]["arguments"]]), want);
        assert_eq!(choice["stop_reason"], stop);
    }
}

#[test]
fn a_tool_that_is_not_allowed_is_not_called() {
    let allowed = json!({"type": "allowed_tools", "allowed_tools": {"mode": "auto", "tools": [tool("f", json!({}))]}});
    let body = json!({"messages": question(), "tools": [tool("f", json!({})), tool("wipe", json!({}))], "tool_choice": allowed});
    assert!(prompt(Api::Chat, &body).contains("wipe"));
    assert!(!accept(Api::Chat, &body).unwrap().0.extras.options.logits.grammar.unwrap().contains("wipe"));
    assert_eq!(respond(Api::Chat, &body, &call("wipe", "{}")).0["choices"][0]["finish_reason"], "stop");
}

#[test]
fn a_thinking_budget_reaches_the_nodes_only_if_it_can_be_spent() {
    let budget = |api, body: &Value| accept(api, body).unwrap().0.extras.options.logits.thinking.map(|budget| budget.tokens);
    for (api, body) in in_each_api() {
        let budgets = [4, 0, -1, 9999].map(|tokens| budget(api, &with(&body, json!({"thinking_token_budget": tokens}))));
        assert_eq!(budgets, [Some(4), Some(0), None, None]);
        assert!(refusal(api, &with(&body, json!({"thinking_token_budget": -2}))).contains("thinking_token_budget"));
    }
    let anthropic = with(&in_each_api()[2].1, json!({"thinking": {"type": "enabled", "budget_tokens": 1024}}));
    assert_eq!(budget(Api::Messages, &anthropic), Some(1024));
}

#[test]
fn a_text_model_is_told_of_a_tools_media_and_refuses_a_users() {
    let base64 = |kind: &str, data: &str| json!({"type": kind, "source": {"type": "base64", "data": data}});
    let cases = [
        (Api::Responses, json!({"type": "input_image", "image_url": "data:image/png;base64,iVBORw0KGgo="}), "an image"),
        (Api::Responses, json!({"type": "input_file", "file_id": "f"}), "a file"),
        (Api::Chat, json!({"type": "image_url", "image_url": {"url": "https://a.example/b.png"}}), "an image"),
        (Api::Chat, json!({"type": "input_audio", "input_audio": {}}), "audio"),
        (Api::Messages, base64("image", "iVBORw0KGgo="), "an image"),
        (Api::Messages, base64("document", "JVBERi0xLjc="), "a file"),
    ];
    for (api, part, what) in cases {
        let parts = json!([{"type": "text", "text": "Here."}, part]);
        let result = match api {
            Api::Responses => json!({"type": "function_call_output", "call_id": "c", "output": parts}),
            Api::Messages => json!({"role": "user", "content": [{"type": "tool_result", "tool_use_id": "c", "content": parts}]}),
            _ => json!({"role": "tool", "tool_call_id": "c", "content": parts}),
        };
        let field = if api == Api::Responses { "input" } else { "messages" };
        let mut body = json!({field: [result], "max_tokens": 8});
        let prompt = prompt(api, &body);
        assert!(prompt.contains(&format!("[tool]Here.\n[The tool returned {what}, which this model cannot")), "{prompt}");
        millrace_api::images::clear_tool_results(api, body.as_object_mut().unwrap());
        assert!(!body.to_string().contains("Here."));
        let attached = json!({field: [{"role": "user", "content": parts}], "max_tokens": 8});
        assert!(refusal(api, &attached).contains("only text"));
    }
}

#[test]
fn a_failed_response_has_the_code_and_the_wait_that_codex_reads() {
    let failed = |error: &ApiError| {
        let events = Api::Responses.failure_events(&Head { id: 7, created: 1, model: "m".into() }, &error.body(), 4);
        assert!(events[0].0.starts_with("event: error\n"));
        let last: Value = serde_json::from_str(events[1].0.strip_prefix("event: response.failed\ndata: ").unwrap()).unwrap();
        assert_eq!((&last["sequence_number"], &last["response"]["status"]), (&json!(5), &json!("failed")));
        last["response"]["error"].clone()
    };
    let full = ApiError::failed(FailureKind::NoCapacity, "full; try again in 42 s");
    assert_eq!(full.retry_after_s, Some(42));
    assert_eq!(failed(&full.with_retry_after(60)), json!({"code": "rate_limit_exceeded", "message": "full; try again in 60 s"}));
    let codes = [
        (FailureKind::TooLarge, "context_length_exceeded"),
        (FailureKind::Rejected, "invalid_prompt"),
        (FailureKind::Deadline, "server_error"),
        (FailureKind::SlowClient, "server_error"),
    ];
    for (kind, code) in codes {
        assert_eq!(failed(&ApiError::failed(kind, "why"))["code"], code);
    }
}
