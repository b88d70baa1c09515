//! An agent's turn with Qwen4 and GLM-5.3-Flash: the prompt after a tool's results, and an answer that reasons and calls a tool.

use millrace_api::chat::{Chat, Overrides, ToolChoice};
use serde_json::{Value, json};

use crate::walks::accepted;
use crate::{model_of, tool};

/// Writes GLM-5.3's markers. Like the published template, it indexes lists with a dot, and sorts a tool's results by their calls.
const GLM: &str = "{%- macro text(m) -%}{{ m.content.0.text if m.content and m.content.0.text is defined else m.content or '' }}{%- endmacro -%}
    {%- set results = messages | selectattr('role', 'eq', 'tool') | sort(attribute='tool_call_id', case_sensitive=true) -%}
    {%- for m in messages if m.role != 'tool' -%}<|{{ m.role }}|>
      {%- if m.reasoning_content is string %}<think>{{ m.reasoning_content | capitalize }}</think>{% endif %}{{ text(m) }}
      {%- for call in m.tool_calls or [] %}<tool_call>{{ call.function.name }}
        {%- for key, value in call.function.arguments.items() %}<arg_key>{{ key }}</arg_key><arg_value>{{ value }}</arg_value>{% endfor -%}
        </tool_call>{% break %}
      {%- endfor -%}
    {%- endfor -%}
    {%- if results | map(attribute='tool_call_id') | unique(case_sensitive=true) | list | length > 1 %}<|observation|>{% endif -%}
    {%- for m in results %}<tool_response>{{ text(m) }}</tool_response>{% endfor -%}
    <|assistant|><think>";
const QWEN: &str = "{%- for m in messages %}<|im_start|>{{ m.role ~ '\\n' ~ (m.content or '') }}
      {%- for call in m.tool_calls or [] %}<tool_call><function={{ call.function.name }}>
        {%- for key, value in call.function.arguments | items %}<parameter={{ key }}>{{ value }}</parameter>{% endfor -%}
        </function></tool_call>
      {%- endfor %}<|im_end|>
    {%- endfor %}{{ '<|im_start|>assistant\\n<think>\\n' }}";

fn chat() -> Chat {
    let call = |id: &str| json!({"id": id, "type": "function", "function": {"name": "level", "arguments": "{\"tank\": 1}"}});
    let messages = json!([
        {"role": "user", "content": "Levels?"},
        {"role": "assistant", "content": "", "reasoning_content": "look", "tool_calls": [call("a"), call("b")]},
        {"role": "tool", "tool_call_id": "b", "content": "low"},
        {"role": "tool", "tool_call_id": "a", "content": "high"},
    ]);
    let tools = vec![tool("level", json!({"properties": {"tank": {"type": "integer"}}, "required": ["tank"]}))];
    Chat { messages, tools, tool_choice: ToolChoice::Required, ..Chat::default() }
}

/// The prompt ends with `prompt_end`, and `output` is the reasoning "Again." with a call for tank 2.
fn check(model_type: &str, template: &str, prompt_end: &str, output: &str) {
    for special in [&[][..], &["<think>", "</think>", "<tool_call>", "</tool_call>"]] {
        let model = model_of(json!({"model_type": model_type}), Some(template), special);
        let plan = chat().plan(model.text.as_ref().unwrap(), Overrides::default()).unwrap();
        assert!(plan.prompt.ends_with(prompt_end), "{}", plan.prompt);
        let answer = accepted(&model, &plan, output).unwrap();
        let [(name, arguments)] = &answer.calls[..] else { panic!("{answer:?}") };
        assert_eq!((answer.reasoning.trim(), answer.content.trim(), name.as_str()), ("Again.", "", "level"));
        assert_eq!(serde_json::from_str::<Value>(arguments).unwrap(), json!({"tank": 2}));
    }
}

#[test]
fn glm_5_3_reasons_and_calls_a_tool() {
    let prompt_end = "<think>Look</think><tool_call>level<arg_key>tank</arg_key><arg_value>1</arg_value></tool_call><|observation|>\
        <tool_response>high</tool_response><tool_response>low</tool_response><|assistant|><think>";
    check(
        "glm5_next",
        GLM,
        prompt_end,
        "Again.</think><tool_call>level<arg_key>tank</arg_key><arg_value>2</arg_value></tool_call>",
    );
}

#[test]
fn qwen4_reasons_and_calls_a_tool() {
    let output = "Again.\n</think>\n\n<tool_call>\n<function=level>\n<parameter=tank>\n2\n</parameter>\n</function>\n</tool_call>";
    check("qwen4_moe", QWEN, "high<|im_end|><|im_start|>assistant\n<think>\n", output);
}
