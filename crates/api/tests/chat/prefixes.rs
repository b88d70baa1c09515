//! A conversation that only grows keeps its prompt's start, whatever else its client changes.

use millrace_api::adapters::{self, Accepted, Api};
use millrace_api::error::ApiError;
use millrace_api::generation::Context;
use millrace_api::request::Rules;
use millrace_checkpoint::Checkpoint;
use serde_json::{Value, json};
use std::path::Path;

use crate::{model_of, tool};

/// It drops the reasoning of earlier questions unless told otherwise, and moves system messages to the start.
const SWITCHED: &str = "{# <tool_call> <think> #}{% for m in messages if m.role == 'system' %}[system]{{ m.content }}{% endfor %}\
{{ tools | tojson }}{% set last = namespace(at=0) %}{% for m in messages %}{% if m.role == 'user' %}{% set last.at = loop.index %}{% endif %}{% endfor %}\
{% for m in messages %}{% if m.role != 'system' %}[{{ m.role }}]{% if loop.index > last.at or clear_thinking is false %}{{ m.reasoning_content }}{% endif %}\
{{ m.content }}{% for c in m.tool_calls %}|{{ c.function | tojson }}{% endfor %}{% endif %}{% endfor %}{% if add_generation_prompt %}[assistant]{% endif %}";
/// It shows tools and results, but no calls.
const WITHOUT_CALLS: &str = "{# <tool_call> #}{{ tools | tojson }}{% for m in messages %}[{{ m.role }}]{{ m.content }}{% endfor %}\
{% if add_generation_prompt %}[assistant]{% endif %}";
/// A prompt may end with so many bytes that the next lacks, as those that open an answer.
const OPENING_BYTES_MAX: usize = 120;

fn model(template: &str) -> Checkpoint {
    let mut config = crate::llama();
    config["max_position_embeddings"] = 32768.into();
    model_of(config, Some(template), &[])
}

fn context(model: &Checkpoint) -> Context<'_> {
    Context::from(Rules { checkpoint: model, model: "m", answer_max: 0, tokens_max: 1 << 20 })
}

fn accept(model: &Checkpoint, api: Api, body: &Value) -> Result<Accepted, ApiError> {
    api.accept(&context(model), body.as_object().unwrap())
}

fn prompt(model: &Checkpoint, api: Api, body: &Value) -> Result<String, String> {
    let (generation, _) = accept(model, api, body).map_err(|error| error.message)?;
    Ok(model.text.as_ref().unwrap().decode(&generation.prompts[0], false).unwrap())
}

/// The requests of two questions to Claude Code, each with two tool calls and a reminder.
fn session() -> Vec<Value> {
    let (mut messages, mut requests) = (Vec::new(), Vec::new());
    let long = |name: String| format!("{name} {}", "and so on ".repeat(30));
    for step in 0..6 {
        let id = |step: usize| format!("call0000{step}");
        let mut content = vec![match step % 3 {
            0 => json!({"type": "text", "text": long(format!("Question{step}"))}),
            _ => json!({"type": "tool_result", "tool_use_id": id(step - 1), "content": long(format!("Result{step}"))}),
        }];
        content.extend((step % 3 == 2).then(|| json!({"type": "text", "text": "<system-reminder>Go on.</system-reminder>"})));
        messages.push(json!({"role": "user", "content": content}));
        let header = format!("x-anthropic-billing-header: cch={step};");
        requests.push(json!({
"system": [{"type": "text", "text": header}, {"type": "text", "text": "Instructions."}], "messages": messages, "max_tokens": 9,
"tools": [{"name": "read", "description": "Reads.", "input_schema": {"type": "object", "properties": {"path": {"type": "string", "description": "Where."}}}}],
"thinking": {"type": "adaptive"}, "context_management": {"edits": [{"type": "clear_thinking_20251015", "keep": "all"}]},
}));
        let said = match step % 3 {
            2 => json!({"type": "text", "text": "Done."}),
            _ => json!({"type": "tool_use", "id": id(step), "name": "read", "input": {"path": format!("Path{step}")}}),
        };
        messages.push(json!({"role": "assistant", "content": [{"type": "thinking", "thinking": "Hm.", "signature": ""}, said]}));
    }
    requests
}

/// The first thing that a template loses of [`session`].
fn loss(model: &Checkpoint) -> Result<(), String> {
    let prompts: Vec<String> = session().iter().map(|body| prompt(model, Api::Messages, body)).collect::<Result<_, _>>()?;
    if let Some(dropped) =
        ["Instructions.", "Path0", "Result1", "Question3", "Path4", "Go on."].iter().find(|text| !prompts[5].contains(**text))
    {
        return Err(format!("drops {dropped}"));
    }
    for (step, pair) in prompts.windows(2).enumerate() {
        let same = pair[0].bytes().zip(pair[1].bytes()).take_while(|(earlier, later)| earlier == later).count();
        if same + OPENING_BYTES_MAX < pair[0].len() {
            return Err(format!("request {} keeps {same} of {} bytes", step + 1, pair[0].len()));
        }
    }
    Ok(())
}

#[test]
fn a_growing_conversation_keeps_its_prompt_and_its_calls() {
    for template in [SWITCHED, WITHOUT_CALLS, include_str!("../../../../tests/agents/template.jinja")] {
        assert_eq!(loss(&model(template)), Ok(()), "{template}");
    }
    assert_eq!(loss(&crate::DEMO), Ok(()));
    let forgets = SWITCHED.replace(" or clear_thinking is false", "");
    assert!(loss(&model(&forgets)).unwrap_err().starts_with("request 3 keeps"));
}

/// Prints what docs/cache-misses.md lists.
#[test]
#[ignore = "needs MILLRACE_TEMPLATES, a folder of published chat templates"]
fn no_published_template_drops_a_part_of_a_conversation() {
    let folder = std::env::var("MILLRACE_TEMPLATES").expect("MILLRACE_TEMPLATES is set");
    let check =
        |path: &Path| loss(&model(&std::fs::read_to_string(path).unwrap())).map_err(|loss| format!("{}: {loss}", path.display()));
    let results: Vec<_> = std::fs::read_dir(folder).unwrap().map(|file| check(&file.unwrap().path())).collect();
    let losses: Vec<_> = results.iter().filter_map(|result| result.clone().err()).collect();
    println!("{} of {} lose something:\n{}", losses.len(), results.len(), losses.join("\n"));
    assert!(!results.is_empty() && !losses.iter().any(|loss| loss.contains(": drops ")));
}

#[test]
fn tool_choice_field_order_and_late_system_messages_leave_the_start_alone() {
    for template in [SWITCHED, WITHOUT_CALLS] {
        let (model, schema) = (model(template), json!({"type": "object"}));
        let messages = json!([{"role": "system", "content": "First."}, {"role": "user", "content": "Level?"}]);
        let body = json!({"messages": messages, "tools": [tool("level", schema.clone()), tool("flow", schema.clone())]});
        let start = prompt(&model, Api::Chat, &body).unwrap().strip_suffix("[assistant]").unwrap().to_owned();
        let reordered = ["level", "flow"].map(|name| json!({"function": {"parameters": schema, "name": name}, "type": "function"}));
        let allowed = json!({"type": "allowed_tools", "allowed_tools": {"mode": "auto", "tools": [{"type": "function", "function": {"name": "flow"}}]}});
        let later = json!([messages[0], messages[1], {"role": "assistant", "content": "3"}, {"role": "system", "content": "Second."}, messages[1]]);
        let changes = [
            ("tools", json!(reordered)),
            ("tool_choice", json!("none")),
            ("tool_choice", json!("required")),
            ("tool_choice", allowed),
            ("messages", later),
        ];
        for (field, value) in changes {
            let mut changed = body.clone();
            changed[field] = value;
            let prompt = prompt(&model, Api::Chat, &changed).unwrap();
            assert!(prompt.starts_with(&start) && prompt.contains("Second.") == (field == "messages"), "{changed}: {prompt}");
        }
    }
}

#[test]
fn a_request_decides_whose_reasoning_is_kept() {
    let (model, mut body) = (model(SWITCHED), session().pop().unwrap());
    let mut thoughts = |keep: Value| {
        body["context_management"]["edits"][0]["keep"] = keep;
        prompt(&model, Api::Messages, &body).map(|prompt| prompt.matches("Hm.").count())
    };
    assert_eq!([json!("all"), json!({"type": "thinking_turns", "value": 1})].map(&mut thoughts), [Ok(5), Ok(2)]);
    assert!(thoughts(json!({"type": "thinking_turns", "value": 0})).unwrap_err().contains("context_management"));

    let thought = json!({"type": "reasoning", "summary": [], "content": [{"type": "reasoning_text", "text": "Hm."}]});
    let from_agent = json!({"type": "agent_message", "author": "/root", "recipient": "/root/a", "content": [{"type": "input_text", "text": "Count."}]});
    let input = json!([{"role": "user", "content": "Level?"}, thought, {"role": "assistant", "content": "3"}, from_agent]);
    for (turns, kept) in [("all_turns", "Hm."), ("current_turn", "")] {
        let prompt = prompt(&model, Api::Responses, &json!({"input": input, "reasoning": {"context": turns}})).unwrap();
        assert!(prompt.ends_with(&format!("[assistant]{kept}3[user]Count.[assistant]")), "{prompt}");
    }
}

#[test]
fn a_model_with_tools_is_shown_the_schema_of_its_answer_in_every_turn() {
    let model = model(WITHOUT_CALLS);
    let schema = json!({"type": "object", "properties": {"größe": {"type": "integer"}}});
    let parameters = json!({"type": "object"});
    let bodies = [
        (
            Api::Chat,
            "messages",
            json!({
                "tools": [tool("read", parameters.clone())], "response_format": {"type": "json_schema", "json_schema": {"name": "s", "schema": schema}},
            }),
        ),
        (Api::Chat, "messages", json!({"tools": [tool("read", parameters.clone())], "structured_outputs": {"json": schema}})),
        (
            Api::Responses,
            "input",
            json!({
                "tools": [{"type": "function", "name": "read", "parameters": parameters}],
                "text": {"format": {"type": "json_schema", "name": "s", "schema": schema}},
            }),
        ),
        (
            Api::Messages,
            "messages",
            json!({
                "tools": [{"name": "read", "input_schema": parameters}], "max_tokens": 9,
                "output_config": {"format": {"type": "json_schema", "schema": schema}},
            }),
        ),
    ];
    let shown = r#"{"type": "object", "properties": {"größe": {"type": "integer"}}}"#;

    for (api, field, mut body) in bodies {
        let turn = |role: &str, content: &str| json!({"role": role, "content": content});
        body[field] = json!([turn("user", "First?")]);
        let first = prompt(&model, api, &body).unwrap();
        assert_eq!(first.matches(shown).count(), 1, "{first}");

        body[field] = json!([turn("user", "First?"), turn("assistant", "{}"), turn("user", "Second?")]);
        body["tool_choice"] = if api == Api::Messages { json!({"type": "none"}) } else { json!("none") };
        let second = prompt(&model, api, &body).unwrap();
        assert!(second.starts_with(&first), "{first}\n{second}");

        body["tools"] = json!([]);
        assert!(!prompt(&model, api, &body).unwrap().contains(shown), "a prompt without tools stays as it is");
    }
}

mod slow {
    use super::*;

    #[test]
    fn truncation_drops_the_oldest_input_in_steps_that_keep_the_prefix() {
        let (model, mut input, mut starts) = (model(WITHOUT_CALLS), Vec::new(), Vec::new());
        for turn in 0..60 {
            input.push(json!({"role": "user", "content": format!("Turn{turn:02} {}", "x".repeat(1000))}));
            let mut body = json!({"instructions": "Instructions.", "input": input, "max_output_tokens": 100});
            let is_whole = accept(&model, Api::Responses, &body).is_ok();
            body["truncation"] = json!("auto");
            let prompt = prompt(&model, Api::Responses, &body).unwrap();
            assert!(prompt.len() + 100 <= 32768 && prompt.contains("Instructions.") && prompt.contains(&format!("Turn{turn:02}")));
            assert_eq!(prompt.contains("Turn00"), is_whole);
            assert_eq!(
                adapters::count_input_tokens(&context(&model), body.as_object().unwrap()).unwrap()["input_tokens"],
                prompt.len()
            );
            starts.push(prompt[prompt.find("Turn").unwrap()..][..6].to_owned());
            input.push(json!({"role": "assistant", "content": "Yes."}));
        }
        starts.dedup();
        assert!((2..10).contains(&starts.len()), "{starts:?}");
    }
}
