//! What a model's type adds to its files: DeepSeek's prompt formats, and Gemma 4's end tokens.

use crate::{model_of, model_with, question, tool};
use millrace_api::chat::{Chat, Delta, Overrides, Plan};
use serde_json::{Value, json};

const START: &str = "<｜begin▁of▁sentence｜>";
const END: &str = "<｜end▁of▁sentence｜>";
const INVOKES: &str = "<｜DSML｜invoke name=\"level\">\n<｜DSML｜parameter name=\"at\" string=\"true\">é \"x\"</｜DSML｜parameter>\n\
    <｜DSML｜parameter name=\"n\" string=\"false\">[1, null]</｜DSML｜parameter>\n</｜DSML｜invoke>\n\
    <｜DSML｜invoke name=\"level\">\n\n</｜DSML｜invoke>";

fn plan(model_type: &str, chat: &Chat, kwargs: Value) -> Plan {
    let model = model_of(json!({"model_type": model_type}), None, &["｜DSML｜"]);
    let chat = Chat { template_kwargs: kwargs.as_object().cloned().unwrap(), ..chat.clone() };
    chat.plan(model.text.as_ref().unwrap(), Overrides::default()).unwrap()
}

/// An answered question, then two calls with their results in the other order.
fn history(tools: Vec<Value>) -> Chat {
    let call = |id: &str, arguments: Value| json!({"id": id, "function": {"name": "level", "arguments": arguments.to_string()}});
    let calls = [call("a", json!({"at": "é \"x\"", "n": [1, null]})), call("b", json!({}))];
    let messages = json!([
        {"role": "system", "content": "Be brief."},
        {"role": "user", "content": "Hi"},
        {"role": "assistant", "content": "Hello", "reasoning_content": "old"},
        {"role": "user", "content": "Level?"},
        {"role": "assistant", "content": "Wait.", "reasoning_content": "new", "tool_calls": calls},
        {"role": "tool", "tool_call_id": "b", "content": "4 m"},
        {"role": "tool", "tool_call_id": "a", "content": "3 m"},
    ]);
    Chat { messages, tools, ..Chat::default() }
}

/// The text about the tools, and the prompt without it.
fn split_tools(prompt: &str) -> (&str, String) {
    let (start, end) = (prompt.find("\n\n## Tools\n\n").unwrap(), prompt.find("<｜User｜>").unwrap());
    (&prompt[start..end], [&prompt[..start], &prompt[end..]].concat())
}

/// The prompts and sizes are those of DeepSeek's encoder.
#[test]
fn deepseek_v32_shows_the_reasoning_after_the_last_question() {
    let chat = history(vec![tool("level", json!({}))]);
    for (kwargs, new, last) in [(json!({}), "", "</think>"), (json!({"thinking": true}), "<think>new", "<think>")] {
        let plan = plan("deepseek_v32", &chat, kwargs);
        let want = format!(
            "{START}Be brief.<｜User｜>Hi<｜Assistant｜></think>Hello{END}<｜User｜>Level?<｜Assistant｜>{new}</think>Wait.\n\n\
             <｜DSML｜function_calls>\n{INVOKES}\n</｜DSML｜function_calls>{END}\n\n\
             <function_results>\n<result>3 m</result>\n<result>4 m</result>\n</function_results>\n\n{last}"
        );
        let (tools, rest) = split_tools(&plan.prompt);
        assert_eq!((tools.len(), rest), (1184, want));
        assert!(tools.ends_with("<functions>\n{\"name\": \"level\", \"parameters\": {}}\n</functions>\n"), "{tools}");
    }
}

#[test]
fn deepseek_v4_keeps_all_reasoning_only_with_tools() {
    let want = |old: &str, new: &str, last: &str| {
        format!(
            "{START}Be brief.<｜User｜>Hi<｜Assistant｜>{old}</think>Hello{END}<｜User｜>Level?<｜Assistant｜>{new}</think>Wait.\n\n\
             <｜DSML｜tool_calls>\n{INVOKES}\n</｜DSML｜tool_calls>{END}\
             <｜User｜><tool_result>3 m</tool_result>\n\n<tool_result>4 m</tool_result><｜Assistant｜>{last}"
        )
    };
    let prompt = |tools, kwargs| plan("deepseek_v4", &history(tools), kwargs).prompt;
    assert_eq!(prompt(Vec::new(), json!({})), want("", "", "<think>"));
    assert_eq!(prompt(Vec::new(), json!({"enable_thinking": false, "reasoning_effort": "max"})), want("", "", "</think>"));
    let with_tools = prompt(vec![tool("level", json!({}))], json!({}));
    let (tools, rest) = split_tools(&with_tools);
    assert_eq!((tools.len(), rest), (1026, want("<think>old", "<think>new", "<think>")));
    for (effort, words) in [("low", "Be brief."), ("high", "Reasoning Effort: Absolute"), ("max", "Reasoning Effort: Beyond")] {
        assert!(prompt(Vec::new(), json!({"reasoning_effort": effort})).starts_with(&format!("{START}{words}")), "{effort}");
    }
}

#[test]
fn deepseek_answers_after_a_last_system_message_and_in_its_own_format() {
    let messages = json!([{"role": "user", "content": "Hi"}, {"role": "system", "content": "Be brief."}]);
    let chat = Chat { messages, tools: vec![tool("level", json!({}))], ..Chat::default() };
    for (model_type, block) in [("deepseek_v32", "function_calls"), ("deepseek_v4", "tool_calls")] {
        let mut plan = plan(model_type, &chat, json!({"enable_thinking": true}));
        assert!(plan.prompt.ends_with("Be brief.<｜Assistant｜><think>") && plan.markers == [1], "{}", plan.prompt);
        let mut deltas = plan.parser.push(&format!("hm</think>\n\n<｜DSML｜{block}>\n{INVOKES}\n</｜DSML｜{block}>"));
        deltas.extend(plan.parser.finish());
        assert_eq!(deltas.remove(0), Delta::Reasoning("hm".into()));
        let mut calls = Vec::new();
        for delta in deltas {
            match delta {
                Delta::ToolCall { name, .. } => calls.push(name),
                Delta::Arguments { index, json } => calls[index].push_str(&json),
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(calls, [r#"level{"at": "é \"x\"", "n": [1, null]}"#, "level{}"]);
    }
}

#[test]
fn a_template_of_the_directory_wins() {
    let model = model_of(json!({"model_type": "deepseek_v32"}), Some("{{ messages[0].content }}"), &[]);
    assert_eq!(question().plan(model.text.as_ref().unwrap(), Overrides::default()).unwrap().prompt, "Level?");
}

#[test]
fn gemma_4_stops_for_tool_results_without_a_generation_config() {
    let tokens = ["<turn|>", "<|tool_response>"];
    assert_eq!(model_of(json!({"model_type": "gemma4_text", "num_attention_heads": 8}), None, &tokens).config.eos, [0, 1, 2]);
    assert_eq!(model_with("", &tokens).config.eos, [0]);
}
