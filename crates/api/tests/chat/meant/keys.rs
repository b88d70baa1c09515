//! Gemma 4's template writes keys without quotes, also those that hold the notation's own punctuation.

use millrace_api::chat::{Chat, Overrides, ToolChoice};
use serde_json::{Value, json};

use super::formats::{Outcome, Strict, format, read};
use super::values::serialisers::Serialiser;
use crate::{question, tool};

const DECLARED: [&str; 12] =
    ["filter[name]", "[0]", "size(m)", "dc:title", "https://schema.org/name", "a:1", "a::b", "end:", "x=y", "w,h", "{id}", "a<b"];

fn chat(parameters: &Value, is_strict: bool) -> Chat {
    let mut tool = tool("f", parameters.clone());
    tool["function"]["strict"] = is_strict.into();
    Chat { tools: vec![tool], tool_choice: ToolChoice::Auto, ..question() }
}

fn written(arguments: &Value) -> String {
    format("gemma4").write_as("f", arguments, Serialiser::Gemma)
}

fn meant(arguments: &Value) -> Outcome {
    Outcome::of("", &[("f".into(), arguments.clone())])
}

/// What a client gets without a grammar.
fn parsed(parameters: &Value, text: &str) -> Outcome {
    let model = format("gemma4").model(false);
    read(&chat(parameters, false).plan(model.text.as_ref().unwrap(), Overrides::default()).unwrap().parser, text)
}

/// The grammars with the markers spelled and as special tokens.
fn grammars(parameters: &Value) -> [Strict; 2] {
    [false, true].map(|is_special| Strict::of(&format("gemma4").model(is_special), &chat(parameters, true)))
}

#[test]
fn a_declared_key_is_read_and_allowed_as_the_template_writes_it() {
    let mut properties = Value::from_iter(DECLARED.into_iter().chain(["a", "dc"]).map(|key| (key, json!({}))));
    properties["inner"] = json!({"type": "object", "properties": properties, "additionalProperties": true});
    let parameters = json!({"properties": properties});
    let grammars = grammars(&parameters);

    for key in DECLARED {
        for arguments in [
            json!({key: "x", "dc": true, "a": 1}),
            json!({"a": "x", key: 5, "inner": {"dc": "y", key: [true]}}),
            json!({"inner": {"a": 1, key: null}}),
        ] {
            let text = written(&arguments);
            assert_eq!(parsed(&parameters, &text), meant(&arguments), "{text}");
            for grammar in &grammars {
                assert_eq!(grammar.read(&text), Some(meant(&arguments)), "{text}");
            }
        }
    }
}

#[test]
fn a_declared_key_that_spells_other_members_needs_quotes() {
    let number = json!({"type": "integer"});
    let parameters = json!({"properties": {"a": number, "b": number, "a:1,b": number}});
    for grammar in grammars(&parameters) {
        assert_eq!(grammar.read("<|tool_call>call:f{a:1,b:2}<tool_call|>"), Some(meant(&json!({"a": 1, "b": 2}))));
        assert_eq!(grammar.read(r#"<|tool_call>call:f{<|"|>a:1,b<|"|>:2}<tool_call|>"#), Some(meant(&json!({"a:1,b": 2}))));
    }
}

#[test]
fn an_undeclared_key_is_read_if_it_has_one_meaning() {
    let parameters = json!({"properties": {"data": {"type": "object"}}});
    let grammars = grammars(&parameters);
    for data in [
        json!({"https://schema.org/name": "x", "https://schema.org/size": 5}),
        json!({"s": "x", "filter[a][b]": 1, "size(m)": true}),
        json!({"dc:title": "x", "og:image:sizes": [1], "dc": true}),
    ] {
        let arguments = json!({"data": data});
        let text = written(&arguments);
        assert_eq!(parsed(&parameters, &text), meant(&arguments), "{text}");
        for grammar in &grammars {
            assert_eq!(grammar.read(&text), Some(meant(&arguments)), "{text}");
        }
    }
}

#[test]
fn a_string_without_quotes_may_hold_colons_unless_a_grammar_forbids_such_strings() {
    let parameters = json!({"properties": {"data": {"type": "object"}, "url": {"type": "string"}}});
    for (text, arguments) in [
        ("url:http://host:80", json!({"url": "http://host:80"})),
        ("url:see:<|\"|>", json!({"url": "see:"})),
        ("data:{at:12:30}", json!({"data": {"at": "12:30"}})),
    ] {
        assert_eq!(parsed(&parameters, &format!("<|tool_call>call:f{{{text}}}<tool_call|>")), meant(&arguments));
    }

    let arguments = json!({"data": {"at:12": 30}});
    for grammar in grammars(&parameters) {
        assert_eq!(grammar.read(&written(&arguments)), Some(meant(&arguments)));
    }
}
