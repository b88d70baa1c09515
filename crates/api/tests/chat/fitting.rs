//! No text of a chat is lost, whatever its template takes.

use crate::{model_with, tool};
use millrace_api::chat::{Chat, Overrides};
use millrace_api::error::ApiError;
use serde_json::{Value, json};

const EACH: &str = "[{{ m.role }}]{{ m.content }}";

/// Messages from words such as `system:A`. The assistant's text `call` is a tool call.
fn chat(words: &str) -> Value {
    let message = |word: &str| match word.split_once(':').unwrap() {
        (role, "call") => json!({"role": role, "tool_calls": [{"id": "c", "function": {"name": "f", "arguments": "{}"}}]}),
        ("tool", text) => json!({"role": "tool", "content": text, "tool_call_id": "c"}),
        (role, text) => json!({"role": role, "content": text}),
    };
    words.split(' ').map(message).collect()
}

fn render(template: &str, chat: &Chat) -> Result<String, ApiError> {
    Ok(chat.plan(model_with(template, &[]).text.as_ref().unwrap(), Overrides::default())?.prompt)
}

fn prompt(template: &str, messages: Value) -> String {
    render(template, &Chat { messages, ..Chat::default() }).unwrap()
}

fn each(before: &str) -> String {
    format!(
        "{{% for m in messages %}}{before}{EACH}{{% for c in m.tool_calls %}}{{{{ c.function.name }}}}{{% endfor %}}{{% endfor %}}"
    )
}

#[test]
fn a_chat_that_the_template_takes_is_not_changed() {
    let prompt = prompt(&each(""), chat("system:A developer:B user:C user:D system:E"));
    assert_eq!(prompt, "[system]A[system]B[user]C[user]D[system]E");
}

#[test]
fn system_messages_that_are_dropped_or_refused_move_and_keep_the_prefix() {
    for reaction in ["{% continue %}", "{{ raise_exception('System message must be at the beginning') }}"] {
        let template = each(&format!("{{% if m.role == 'system' and not loop.first %}}{reaction}{{% endif %}}"));
        let start = "system:A developer:B user:C user:D";
        let prefix = "[system]A\n\nB[user]C[user]D";
        for (more, want) in [
            ("", ""),
            (" system:E", "\n\n<system>\nE\n</system>"),
            (" assistant:E developer:F user:G", "[assistant]E[user]<system>\nF\n</system>\n\nG"),
            (" assistant:E system:F system:G", "[assistant]E[user]<system>\nF\n</system>\n\n<system>\nG\n</system>"),
            (" assistant:call tool:E system:F", "[assistant]f[tool]E\n\n<system>\nF\n</system>"),
            (" assistant:call system:E tool:F", "[assistant]f[tool]<system>\nE\n</system>\n\nF"),
        ] {
            assert_eq!(prompt(&template, chat(&format!("{start}{more}"))), format!("{prefix}{want}"));
        }
    }
}

#[test]
fn a_template_of_alternating_roles_takes_system_messages_and_runs() {
    let template = each("{% if m.role != ['user', 'assistant'][loop.index0 % 2] %}{{ raise_exception('alternate') }}{% endif %}");
    let messages = chat("system:A developer:B user:C user:D assistant:E assistant:F system:G user:H");
    assert_eq!(prompt(&template, messages), "[user]A\n\nB\n\nC\n\nD[assistant]E\n\nF[user]<system>\nG\n</system>\n\nH");
    let refused = render(&template, &Chat { messages: chat("assistant:A user:B"), ..Chat::default() }).unwrap_err();
    assert!(refused.message.contains("alternate"), "{refused:?}");
}

#[test]
fn a_system_message_that_is_dropped_only_in_some_chats_is_kept() {
    let template = each("{% if m.role == 'system' and messages[-1].role == 'tool' %}{% continue %}{% endif %}");
    assert_eq!(prompt(&template, chat("system:A user:B")), "[system]A[user]B");
    assert_eq!(prompt(&template, chat("system:A user:B assistant:call tool:C")), "[user]A\n\nB[assistant]f[tool]C");
}

#[test]
fn tool_results_that_are_dropped_become_the_users_text() {
    let template = format!("{{{{ 'tools' if tools }}}}{}", each("{% if m.role == 'tool' %}{% continue %}{% endif %}"));
    for tools in [Vec::new(), vec![tool("f", Value::Null)]] {
        let prompt = render(&template, &Chat { messages: chat("user:A assistant:call tool:B"), tools, ..Chat::default() }).unwrap();
        assert!(prompt.ends_with("[user]<tool_response>\nB\n</tool_response>"), "{prompt}");
    }
}

#[test]
fn content_has_the_form_that_the_template_takes() {
    let parts = json!([{"type": "text", "text": "One."}, {"type": "input_text", "text": "Two."}]);
    let messages = json!([{"role": "system", "content": "A"}, {"role": "user", "content": parts}]);
    let list = "{% for part in m.content %}{{ part.text }}{% endfor %}";
    for (body, want) in [
        ("{{ m.content }}", "A;One.\nTwo.;"),
        ("{{ m.content | tojson }}", "\"A\";\"One.\\nTwo.\";"),
        (list, "A;One.Two.;"),
        (&format!("{{% if m.content is string %}}{{{{ m.content }}}}{{% else %}}{list}{{% endif %}}"), "A;One.Two.;"),
        ("{{ m.content[0].text }}", "A;One.\nTwo.;"),
        ("{{ m.content if m.content is string else m.content[0].text }}", "A;One.\nTwo.;"),
    ] {
        let template = format!("{{% for m in messages %}}{body};{{% endfor %}}");
        assert_eq!(prompt(&template, messages.clone()), want, "{body}");
        let with_tools = Chat { messages: messages.clone(), tools: vec![tool("f", Value::Null)], ..Chat::default() };
        assert!(render(&template, &with_tools).unwrap().ends_with(want.split_once(';').unwrap().1), "{body}");
    }
    let continued = json!([{"role": "user", "content": "A"}, {"role": "assistant", "content": parts}]);
    let chat = Chat { messages: continued, continue_final_message: true, add_generation_prompt: false, ..Chat::default() };
    assert_eq!(render(&format!("{{% for m in messages %}}{list};{{% endfor %}}"), &chat).unwrap(), "A;One.Two.");
}

#[test]
fn gpt_oss_gets_later_developer_messages_in_its_own_format() {
    let template = "{# <|channel|> #}{% for m in messages %}{% if m.role == 'user' %}<|start|>user<|message|>{{ m.content }}<|end|>\
                    {% elif loop.first %}<|start|>developer<|message|>{{ m.content }}<|end|>{% endif %}{% endfor %}";
    let want = "<|start|>developer<|message|>A\n\nB<|end|><|start|>user<|message|>C<|end|><|start|>developer<|message|>D<|end|>";
    assert_eq!(prompt(template, chat("system:A developer:B user:C developer:D")), want);
}

#[test]
fn text_that_cannot_be_shown_is_refused_by_its_place() {
    let template = each("{% if m.role == 'critic' %}{% continue %}{% endif %}");
    let refused = render(&template, &Chat { messages: chat("user:A critic:B user:C"), ..Chat::default() }).unwrap_err();
    assert!(refused.status == 400 && refused.message.contains("messages[1]") && refused.message.contains("critic"), "{refused:?}");
    let renders_text = |template: &str| model_with(template, &[]).text.unwrap().template_traits(false).unwrap().renders_text;
    assert!(renders_text(&template) && !renders_text("{% for m in messages %}{{ m.text }}{% endfor %}"));
}
