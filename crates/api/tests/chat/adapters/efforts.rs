//! A request's reasoning effort becomes the nearest level that the template has, in every API.

use millrace_api::adapters::Api;
use millrace_checkpoint::Checkpoint;
use serde_json::{Value, json};

use super::accept;
use crate::model_with;

const EFFORTS: [&str; 7] = ["none", "minimal", "low", "medium", "high", "xhigh", "max"];

/// The prompt begins with the value of `expression`, in which `e` is the effort.
fn model(expression: &str) -> Checkpoint {
    let template = "{% set e = reasoning_effort | default('') %}{{ VALUE }}|{% for m in messages %}{{ m.content }}{% endfor %}";
    model_with(&template.replace("VALUE", expression), &[])
}

fn level(model: &Checkpoint, api: Api, mut body: Value) -> String {
    body[if api == Api::Responses { "input" } else { "messages" }] = json!([{"role": "user", "content": "Hi"}]);
    body["max_tokens"] = 8.into();
    let prompt = model.text.as_ref().unwrap().decode(&accept(model, api, &body).0.prompts[0], false).unwrap();
    prompt.split_once('|').unwrap().0.to_owned()
}

#[test]
fn each_effort_gets_the_nearest_level_and_less_never_gives_more() {
    let cases = [
        ("e if e in ['', 'low', 'medium', 'xhigh'] else raise_exception('no')", "low low low medium xhigh xhigh xhigh"),
        ("e if e in ['', 'none', 'high'] else raise_exception('no')", "none none high high high high high"),
        // Other words get a default that names its level.
        ("e if e == 'high' else 'Max'", "high high high high high Max Max"),
        ("e if e in ['low', 'high'] else 'maximum'", "low low low high high maximum maximum"),
        ("e if e in ['medium', 'max'] else 'low'", "low low low medium medium max max"),
        // The default has no name.
        ("e if e in ['low', 'high'] else '-'", "low low low - high high high"),
        ("e if e in ['low', 'medium'] else '-'", "low low low medium - - -"),
        ("e if e in ['none', 'high', 'max'] else '-'", "none - - - high max max"),
        ("e", "none minimal low medium high xhigh max"),
    ];
    for (expression, want) in cases {
        let model = model(expression);
        for api in [Api::Chat, Api::Responses, Api::Messages] {
            let body = |effort| match api {
                Api::Responses => json!({"reasoning": {"effort": effort}}),
                Api::Messages => json!({"output_config": {"effort": effort}}),
                _ => json!({"reasoning_effort": effort}),
            };
            assert_eq!(EFFORTS.map(|effort| level(&model, api, body(effort))).join(" "), want, "{api:?}: {expression}");
        }
    }
}

#[test]
fn template_variables_and_other_words_are_passed_unchanged() {
    let model = model("e if e in ['low', 'high', 'deep'] else 'max'");
    let explicit = json!({"reasoning_effort": "low", "chat_template_kwargs": {"reasoning_effort": "minimal"}});
    assert_eq!(level(&model, Api::Chat, explicit), "max");
    assert_eq!(level(&model, Api::Chat, json!({"reasoning_effort": "deep"})), "deep");
    assert_eq!(level(&model, Api::Chat, json!({})), "max");
}

#[test]
fn disabled_thinking_gets_the_lowest_level() {
    let disabled = json!({"thinking": {"type": "disabled"}});
    assert_eq!(level(&model("e if e in ['low', 'high'] else 'max'"), Api::Messages, disabled.clone()), "low");
    assert_eq!(level(&model("e"), Api::Messages, disabled), "", "a template without levels keeps its default");
}
