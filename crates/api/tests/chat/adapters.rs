//! An output with reasoning, text and parallel calls in each API, and the histories and defaults that go in.

mod agents;
mod efforts;
mod messages;
mod scripts;

use millrace_api::adapters::{Accepted, Answer, Api, Head};
use millrace_api::generation::Context;
use millrace_api::request::Rules;
use millrace_api::transcript::Transcript;
use millrace_checkpoint::Checkpoint;
use serde_json::{Value, json};

use crate::{model_with, tool};

const TEMPLATE: &str = "{# <tool_call> <think> #}{{ tools | tojson }}{{ enable_thinking }}{% for m in messages %}[{{ m.role }}]\
    {{ m.reasoning_content }}|{{ m.content }}{% for c in m.tool_calls %}|{{ c.function | tojson }}{% endfor %}{% endfor %}\
    {% if add_generation_prompt %}[assistant]{% endif %}";
const OUTPUT: &str = "<think>hm</think>Both é.\n<tool_call>{\"name\": \"level\", \"arguments\": {\"at\": 1}}</tool_call>\n\
    <tool_call>{\"name\": \"level\", \"arguments\": {}}</tool_call></s>";

fn model() -> Checkpoint {
    model_with(TEMPLATE, &["<think>", "</think>", "<tool_call>", "</tool_call>"])
}

fn accept(model: &Checkpoint, api: Api, body: &Value) -> Accepted {
    let rules = Rules { checkpoint: model, model: "m", answer_max: 0, tokens_max: 1 << 20 };
    api.accept(&Context::from(rules), body.as_object().unwrap()).unwrap()
}

/// The whole response to `body` when the model writes [`OUTPUT`], and the events of the same as a stream.
fn respond(api: Api, body: &Value) -> (Value, Vec<Value>) {
    let (model, head) = (model(), Head { id: 7, created: 1, model: "m".into() });
    let ((generation, mut whole), (_, mut stream)) = (accept(&model, api, body), accept(&model, api, body));
    let mut transcript = Transcript::new(&model, &generation, 0);
    let ids = model.text.as_ref().unwrap().encode_bare(OUTPUT).unwrap();
    let tokens: Vec<_> = ids.into_iter().map(|id| transcript.token(id, Default::default())).collect();
    let end = transcript.end();
    let mut events: Vec<_> = tokens.iter().flat_map(|token| stream.token(&head, 0, token.clone())).collect();
    events.extend(stream.end(&head, 0, end.clone()));
    let events = events.iter().map(|event| serde_json::from_str(event.0.split_once("data: ").unwrap().1).unwrap());
    (whole.whole(&head, vec![Answer { tokens, end: end.clone() }], end.counts), events.collect())
}

fn joined(events: &[Value], pointer: &str) -> String {
    events.iter().filter_map(|event| event.pointer(pointer)?.as_str()).collect()
}

fn prompt(api: Api, body: &Value) -> String {
    let model = model();
    model.text.as_ref().unwrap().decode(&accept(&model, api, body).0.prompts[0], false).unwrap()
}

#[test]
fn each_api_reports_reasoning_text_and_parallel_calls_and_takes_them_back_as_the_same_prompt() {
    let (question, schema) = (json!({"role": "user", "content": "Level?"}), json!({"type": "object"}));
    let mut chat = json!({"messages": [question], "tools": [tool("level", schema.clone())], "reasoning_effort": "high"});
    let (whole, events) = respond(Api::Chat, &chat);
    let (choice, message) = (&whole["choices"][0], &whole["choices"][0]["message"]);
    assert_eq!([&choice["finish_reason"], &message["reasoning"], &message["content"]], ["tool_calls", "hm", "Both é."]);
    assert_eq!(joined(&events, "/choices/0/delta/reasoning_content") + &joined(&events, "/choices/0/delta/content"), "hmBoth é.");
    assert_eq!(joined(&events, "/choices/0/delta/tool_calls/0/function/arguments"), "{\"at\": 1}{}");
    let ids = [0, 1].map(|call| message["tool_calls"][call]["id"].as_str().unwrap());
    assert!(ids[0] != ids[1] && joined(&events, "/choices/0/delta/tool_calls/0/id") == ids.concat());
    assert!(whole["usage"]["completion_tokens_details"]["reasoning_tokens"].as_u64() >= Some(3));
    let results = ids.map(|id| json!({"role": "tool", "tool_call_id": id, "content": "3"}));
    chat["messages"] = json!([question, message, results[0], results[1]]);
    let want = prompt(Api::Chat, &chat);
    let calls = r#"|{"name": "level", "arguments": {"at": 1}}|{"name": "level", "arguments": {}}"#;
    assert!(want.ends_with(&format!("True[user]|Level?[assistant]hm|Both é.{calls}[tool]|3[tool]|3[assistant]")), "{want}");

    let tools = json!([{"type": "function", "name": "level", "parameters": schema}]);
    let mut responses = json!({"input": [question], "tools": tools, "reasoning": {"effort": "high"}});
    let (whole, events) = respond(Api::Responses, &responses);
    let output = whole["output"].as_array().unwrap();
    assert_eq!(joined(output, "/type"), "reasoningmessagefunction_callfunction_call");
    let done = events.iter().filter(|event| event["type"] == "response.output_item.done").map(|event| &event["item"]);
    let mut last = events.last().unwrap()["response"].clone();
    last["completed_at"] = whole["completed_at"].clone();
    assert!(done.eq(output) && last == whole);
    assert_eq!(joined(&events, "/delta"), "hmBoth é.{\"at\": 1}{}");
    let results = output[2..].iter().map(|call| json!({"type": "function_call_output", "call_id": call["call_id"], "output": "3"}));
    responses["input"].as_array_mut().unwrap().extend(output.iter().cloned().chain(results));
    assert_eq!(prompt(Api::Responses, &responses), want);

    let tools = json!([{"name": "level", "input_schema": schema, "cache_control": {"type": "ephemeral"}}]);
    let mut messages = json!({"messages": [question], "tools": tools, "max_tokens": 999, "thinking": {"type": "adaptive"}});
    let (whole, events) = respond(Api::Messages, &messages);
    let content = whole["content"].as_array().unwrap();
    assert_eq!((joined(content, "/type").as_str(), &whole["stop_reason"]), ("thinkingtexttool_usetool_use", &json!("tool_use")));
    assert_eq!((&content[2]["input"], joined(&events, "/content_block/id")), (&json!({"at": 1}), joined(content, "/id")));
    let streamed = ["thinking", "text", "partial_json", "signature"].map(|field| joined(&events, &format!("/delta/{field}")));
    assert_eq!(streamed, ["hm", "Both é.", "{\"at\": 1}{}", content[0]["signature"].as_str().unwrap()]);
    let results: Value =
        content[2..].iter().map(|call| json!({"type": "tool_result", "tool_use_id": call["id"], "content": "3"})).collect();
    messages["messages"] = json!([question, {"role": "assistant", "content": content}, {"role": "user", "content": results}]);
    assert_eq!(prompt(Api::Messages, &messages), want);
}

#[test]
fn breakpoints_become_prefix_lengths_and_lifetimes() {
    let part = |text: &str, name: &str, marker: Value| json!({"type": "text", "text": text, name: marker});
    let parts = [
        part("first", "cache_control", json!({"type": "ephemeral", "ttl": "1h"})),
        part("second", "prompt_cache_breakpoint", json!({"mode": "explicit"})),
        part("third", "cache_control", Value::Null),
    ];
    let body = json!({"messages": [{"role": "user", "content": parts}], "prompt_cache_retention": "24h"});
    let (text, retain) = (prompt(Api::Chat, &body), accept(&model(), Api::Chat, &body).0.extras.options.retain);
    let found: Vec<_> = retain.iter().map(|retain| (retain.tokens as usize, retain.seconds)).collect();
    assert_eq!(found, [(text.find("\nsecond").unwrap(), 3600), (text.find("\nthird").unwrap(), 1800), (text.len(), 86_400)]);
}

#[test]
fn generation_config_sets_the_defaults_and_a_request_overrides_them() {
    let (tiny, directory) =
        (concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/data/tiny-llama-gqa-tied"), tempfile::tempdir().unwrap());
    std::fs::copy(format!("{tiny}/config.json"), directory.path().join("config.json")).unwrap();
    let defaults = json!({"top_k": 1, "temperature": 0.5, "top_p": 0.75, "repetition_penalty": 1.5});
    std::fs::write(directory.path().join("generation_config.json"), defaults.to_string()).unwrap();
    let model = Checkpoint::open_weights_optional(directory.path()).unwrap();
    let values = |body: Value| {
        let generation = accept(&model, Api::Completions, &body).0;
        let sampling = generation.sampling;
        (sampling.top_k, sampling.temperature, sampling.top_p, generation.extras.options.logits.repetition_penalty)
    };
    assert_eq!(values(json!({"prompt": [5]})), (1, 0.5, 0.75, Some(1.5)));
    assert_eq!(
        values(json!({"prompt": [5], "top_k": -1, "temperature": 0, "top_p": 1, "repetition_penalty": 1})),
        (0, 0.0, 1.0, None)
    );
}
