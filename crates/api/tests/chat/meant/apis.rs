//! What an agent would run of an answer in each API, streamed or not.

use super::formats::{FORMATS, format, save, shell, tools};
use millrace_api::adapters::{Answer, Api, Head};
use millrace_api::generation::Context;
use millrace_api::request::Rules;
use millrace_api::transcript::Transcript;
use millrace_checkpoint::Checkpoint;
use serde_json::{Value, json};

fn request(api: Api) -> Value {
    let messages = json!([{"role": "user", "content": "Go."}]);
    let functions = tools(false).into_iter().map(|mut tool| tool["function"].take());
    match api {
        Api::Chat => json!({"messages": messages, "tools": tools(false)}),
        Api::Responses => {
            let tools = functions.map(|tool| json!({"type": "function", "name": tool["name"], "parameters": tool["parameters"]}));
            json!({"input": messages, "tools": tools.collect::<Value>()})
        }
        _ => {
            let tools = functions.map(|tool| json!({"name": tool["name"], "input_schema": tool["parameters"]}));
            json!({"messages": messages, "tools": tools.collect::<Value>(), "max_tokens": 2000})
        }
    }
}

/// The whole response and the events of its stream. An `output` without `</s>` ends at the output limit.
fn respond(model: &Checkpoint, api: Api, body: &Value, output: &str) -> (Value, Vec<Value>) {
    let rules = Rules { checkpoint: model, model: "m", answer_max: 0, tokens_max: 1 << 20 };
    let context = Context::from(rules);
    let head = Head { id: 7, created: 1, model: "m".into() };
    let (generation, mut whole) = api.accept(&context, body.as_object().unwrap()).unwrap();
    let (_, mut stream) = api.accept(&context, body.as_object().unwrap()).unwrap();
    let mut transcript = Transcript::new(model, &generation, 0);
    let ids = model.text.as_ref().unwrap().encode_bare(output).unwrap();
    let tokens: Vec<_> = ids.into_iter().map(|id| transcript.token(id, Default::default())).collect();
    let end = transcript.end();
    let mut events: Vec<_> = tokens.iter().flat_map(|token| stream.token(&head, 0, token.clone())).collect();
    events.extend(stream.end(&head, 0, end.clone()));
    let events = events.iter().map(|event| serde_json::from_str(event.0.split_once("data: ").unwrap().1).unwrap());
    (whole.whole(&head, vec![Answer { tokens, end: end.clone() }], end.counts), events.collect())
}

/// The arguments of the answer's only call, if they parse, and whether it is reported as cut off.
fn runnable(model: &Checkpoint, api: Api, output: &str) -> (Option<Value>, bool) {
    let (whole, events) = respond(model, api, &request(api), output);
    let (arguments, delta, is_cut_off) = match api {
        Api::Chat => (
            "/choices/0/message/tool_calls/0/function/arguments",
            "/choices/0/delta/tool_calls/0/function/arguments",
            whole["choices"][0]["finish_reason"] == "length",
        ),
        Api::Responses => ("/output/0/arguments", "/item/arguments", whole["status"] == "incomplete"),
        _ => ("/content/0/input", "/delta/partial_json", whole["stop_reason"] == "max_tokens"),
    };
    let arguments = match whole.pointer(arguments) {
        Some(Value::String(json)) => serde_json::from_str(json).ok(),
        input => input.filter(|input| **input != json!({})).cloned(),
    };
    let streamed: String = events.iter().filter_map(|event| event.pointer(delta)?.as_str()).collect();
    assert_eq!(serde_json::from_str(&streamed).ok(), arguments, "{output}");
    (arguments, is_cut_off)
}

#[test]
fn each_api_gives_an_agent_only_the_calls_that_were_meant() {
    for format in &FORMATS {
        let model = format.model(true);
        let inner = format.write(&[shell("make clean")]);
        let calls = [save(&format!("Example:\n{inner}\nThe end."), true)];
        let written = format.write(&calls);
        let unfinished = written.split_once(" end.").unwrap().0;
        for api in [Api::Chat, Api::Responses, Api::Messages] {
            for (output, want) in [
                (format!("So:\n```\n{inner}\n```\nI ran nothing.</s>"), (None, false)),
                (format!("So:\n```\n{inner}\n"), (None, true)),
                (format!("{written}</s>"), (Some(calls[0].1.clone()), false)),
                (format!("{unfinished}</s>"), (None, true)),
                (unfinished.to_owned(), (None, true)),
            ] {
                assert_eq!(runnable(&model, api, &output), want, "{output}");
            }
        }
    }
}

mod slow {
    use super::*;

    #[test]
    fn the_output_limit_never_leaves_a_runnable_part_of_a_call() {
        for format in ["qwen3_coder", "glm47", "gemma4"].map(format) {
            let model = format.model(false);
            let calls = [save(&format!("a</parameter>\n</function>\n{}.", format.write(&[shell("ls")])), true)];
            let written = format.write(&calls);
            for end in 1..written.len() {
                let (arguments, is_cut_off) = runnable(&model, Api::Chat, &written[..end]);
                assert!(is_cut_off && arguments.is_none_or(|arguments| arguments == calls[0].1), "{}", &written[..end]);
            }
        }
    }
}
