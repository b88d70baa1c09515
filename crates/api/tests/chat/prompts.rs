//! Prompts, and the requests that are refused.

use crate::{DEMO, model_with, question, tool};
use millrace_api::chat::{Chat, Constraint, Delta, Overrides, Plan, ReasoningFormat, ToolChoice, ToolFormat};
use millrace_checkpoint::Checkpoint;
use serde_json::{Value, json};

fn plan(model: &Checkpoint, chat: &Chat) -> Plan {
    chat.plan(model.text.as_ref().unwrap(), Overrides::default()).unwrap()
}

/// Two parallel calls, with their results in the other order.
fn history() -> Chat {
    let call = |id: &str, at: u32| json!({"id": id, "function": {"name": "level", "arguments": format!("{{\"at\":{at}}}")}});
    let messages = json!([
        {"role": "user", "content": "Level?"},
        {"role": "assistant", "content": null, "tool_calls": [call("toolu_x", 1), call("abcdefghi", 2)]},
        {"role": "tool", "tool_call_id": "abcdefghi", "content": "4 m"},
        {"role": "tool", "tool_call_id": "toolu_x", "content": "3 m"},
        {"role": "user", "content": "So?"},
    ]);
    Chat { messages, tools: vec![tool("level", Value::Null)], ..Chat::default() }
}

/// The counts are those of vLLM.
#[test]
fn histories_without_tools_reach_the_template_as_in_vllm() {
    let count = |messages| {
        DEMO.text.as_ref().unwrap().encode_bare(&plan(&DEMO, &Chat { messages, ..Chat::default() }).prompt).unwrap().len()
    };
    let call = json!({"id": "c1", "type": "function", "function": {"name": "level", "arguments": "{}"}});
    let null_content = json!([
        {"role": "user", "content": "Water level?"},
        {"role": "assistant", "content": null, "tool_calls": [call]},
        {"role": "tool", "tool_call_id": "c1", "content": "3 metres"},
    ]);
    let refusal = json!([
        {"role": "user", "content": "Hi"},
        {"role": "assistant", "content": [{"type": "refusal", "refusal": "I will not."}]},
        {"role": "user", "content": "What is the capital of France?"},
    ]);
    assert_eq!([null_content, refusal].map(count), [46, 53]);
}

#[test]
fn the_generic_prompt_shows_tools_calls_and_results() {
    let prompt = plan(&DEMO, &history()).prompt;
    assert!(
        prompt.starts_with("<|im_start|>system\nYou can call these functions:\n<tools>\n{\"type\": \"function\", "),
        "{prompt}"
    );
    let end = "<|im_start|>assistant\n<tool_call>\n{\"name\": \"level\", \"arguments\": {\"at\": 1}}\n</tool_call>\n\
               <tool_call>\n{\"name\": \"level\", \"arguments\": {\"at\": 2}}\n</tool_call><|im_end|>\n<|im_start|>user\n\
               <tool_response>\n4 m\n</tool_response>\n<tool_response>\n3 m\n</tool_response>\nSo?<|im_end|>\n<|im_start|>assistant\n";
    assert!(prompt.ends_with(end), "{prompt}");
    let none = plan(&DEMO, &Chat { tool_choice: ToolChoice::None, ..history() });
    let start = prompt.strip_suffix("<|im_end|>\n<|im_start|>assistant\n").unwrap();
    assert!(none.prompt.starts_with(start) && none.prompt.contains("without calling a function") && none.grammar.is_none());
}

#[test]
fn a_template_that_insists_on_alternating_roles_takes_tools() {
    let template = "{% for m in messages %}{% if m.role != ['user', 'assistant'][loop.index0 % 2] %}{{ raise_exception('alternate') }}\
                    {% endif %}[{{ m.role }}]{{ m.content }}{% endfor %}";
    let model = model_with(template, &[]);
    let prompt = plan(&model, &history()).prompt;
    assert!(prompt.starts_with("[user]You can call") && prompt.contains("\n\nLevel?[assistant]<tool_call>"), "{prompt}");
    assert!(plan(&model, &Chat { tools: Vec::new(), ..history() }).prompt.starts_with("[user]Level?[assistant]<tool_call>"));
}

#[test]
fn histories_are_adapted_to_the_family() {
    let body = "{{ tools[0].function.description + '' if tools }}{% for m in messages[1:-1] %}\
                {% for c in m.tool_calls %}{{ c.function.name }}:{{ c.id }} {% endfor %}{{ m.tool_call_id }};{% endfor %}";
    for (signs, want) in [
        ("<tool_call>", "level:toolu_x level:abcdefghi ;abcdefghi;toolu_x;"),
        ("[TOOL_CALLS]", "level:call00000 level:abcdefghi ;abcdefghi;call00000;"),
        ("<|start_header_id|> ipython", "level:toolu_x ;toolu_x;level:abcdefghi ;abcdefghi;"),
        ("<|tool_call_begin|>", "level:functions.level:0 level:functions.level:1 ;functions.level:1;functions.level:0;"),
    ] {
        assert_eq!(plan(&model_with(&format!("{{# {signs} #}}{body}"), &[]), &history()).prompt, want);
    }
    let phi = model_with(
        "{% for m in messages %}{% if m.tools %}<|tool|>{{ m.tools }}<|/tool|>{% endif %}{{ m.content }}{% endfor %}",
        &[],
    );
    let prompt = plan(&phi, &history()).prompt;
    assert!(
        prompt.starts_with("<|tool|>[{\"name\": \"level\"") && prompt.contains("<|tool_call|>[{\"name\": \"level\""),
        "{prompt}"
    );
}

#[test]
fn the_prompt_decides_whether_the_answer_begins_in_reasoning() {
    let model = model_with("{{ messages[-1].content }}<think>{{ '</think>' if enable_thinking is false }}\n", &[]);
    let first = |chat: &Chat| plan(&model, chat).parser.push("a");
    assert_eq!(first(&question()), [Delta::Reasoning("a".into())]);
    let template_kwargs = json!({"enable_thinking": false}).as_object().cloned().unwrap();
    assert_eq!(first(&Chat { template_kwargs, ..question() }), [Delta::Content("a".into())]);
    for (content, want) in [("<think>b", Delta::Reasoning("a".into())), ("<think>b</think>c", Delta::Content("a".into()))] {
        let messages = json!([{"role": "assistant", "content": content}]);
        assert_eq!(
            first(&Chat { messages, continue_final_message: true, add_generation_prompt: false, ..Chat::default() }),
            [want]
        );
    }
}

#[test]
fn parsers_have_vllms_names() {
    assert_eq!("qwen3_xml".parse::<ToolFormat>().unwrap().to_string(), "qwen3_coder");
    assert_eq!("qwen3".parse(), Ok(ReasoningFormat::Think));
    assert!("json".parse::<ToolFormat>().unwrap_err().contains("hermes"));
}

#[test]
fn refusals_name_the_field_and_the_cause() {
    let with_tools = |tools| Chat { tools, ..question() };
    let strict = |mut tool: Value| {
        tool["function"]["strict"] = true.into();
        tool
    };
    let constrained = |constraint| Chat { constraint: Some((constraint, "response_format")), ..question() };
    let deep = (0..40).fold(json!({}), |inner, _| json!({"properties": {"a": inner}}));
    let long = json!({"description": "a".repeat(1 << 20)});
    let image = json!([{"role": "user", "content": [{"type": "image_url", "image_url": {"url": "a"}}]}]);
    for (chat, param, words) in [
        (with_tools(vec![json!(7)]), "tools", "tools[0].function.name"),
        (with_tools(vec![json!({"type": "custom"})]), "tools", "tools[0].type"),
        (with_tools(vec![tool("a b", Value::Null)]), "tools", "function.name"),
        (with_tools(vec![tool("a", Value::Null); 2]), "tools", "twice"),
        (with_tools(vec![tool("a", Value::Null); 513]), "tools", "512"),
        (with_tools(vec![strict(tool("a", json!({"type": "string"})))]), "tools", "object"),
        (with_tools(vec![strict(tool("a", deep.clone()))]), "tools", "64 levels"),
        (with_tools(vec![tool("a", long.clone())]), "tools", "1048576"),
        (Chat { tool_choice: ToolChoice::Required, ..question() }, "tool_choice", "no tools"),
        (Chat { tool_choice: ToolChoice::Named("b".into()), ..history() }, "tool_choice", "`b`"),
        (Chat { continue_final_message: true, ..question() }, "continue_final_message", "add_generation_prompt"),
        (Chat { documents: Some(json!([1])), ..question() }, "documents", "objects"),
        (Chat { messages: image, ..question() }, "messages", "image_url"),
        (constrained(Constraint::JsonSchema(deep)), "response_format", "64 levels"),
        (constrained(Constraint::JsonSchema(long)), "response_format", "262144"),
        (constrained(Constraint::JsonSchema(json!(1))), "response_format", "object"),
        (constrained(Constraint::Choice(Vec::new())), "response_format", "choice"),
        (constrained(Constraint::Regex("a\\".into())), "response_format", "backslash"),
        (constrained(Constraint::Grammar("root ::= a".into())), "response_format", "`a`"),
    ] {
        let error = chat.plan(DEMO.text.as_ref().unwrap(), Overrides::default()).unwrap_err();
        assert!(error.status == 400 && error.param.as_deref() == Some(param) && error.message.contains(words), "{error:?}");
    }
}

#[test]
fn odd_schemas_do_not_derail_the_grammar_of_tagged_arguments() {
    let overrides = Overrides { tool_parser: Some(ToolFormat::Qwen3Coder), reasoning_parser: None };
    let plan = |properties: Value| {
        let chat =
            Chat { tools: vec![tool("a", json!({"properties": properties}))], tool_choice: ToolChoice::Required, ..question() };
        chat.plan(DEMO.text.as_ref().unwrap(), overrides)
    };
    let many = (0..1000).map(|key| (key.to_string(), json!({"$ref": "#"}))).collect();
    for properties in [json!({"a": [{"$ref": "#"}]}), many] {
        let grammar = plan(properties).unwrap().grammar.unwrap();
        assert!(grammar.len() < 1 << 20, "{}", grammar.len());
        DEMO.grammars().unwrap().compile(&grammar).unwrap();
    }
}
