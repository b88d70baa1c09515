//! A tool that is not strict never fails a request. A strict tool's refusal names the tool and the property.

use millrace_api::adapters::Api;
use millrace_api::error::ApiError;
use millrace_api::generation::Context;
use millrace_api::request::Rules;
use serde_json::{Map, Value, json};

use crate::{model_with, tool};

const TEMPLATES: [&str; 4] = ["<tool_call>", "<function= <parameter=", "<function_calls>", "<|tool_call>"];

fn strict(name: &str, parameters: Value) -> Value {
    let mut tool = tool(name, parameters);
    tool["function"]["strict"] = true.into();
    tool
}

fn sound() -> Value {
    strict("sound", json!({"type": "object", "properties": {"count": {"type": "integer"}}, "required": ["count"]}))
}

fn with_property(schema: Value) -> Value {
    json!({"type": "object", "properties": {"outer": {"type": "object", "properties": {"inner": schema}, "required": ["inner"]}},
        "required": ["outer"]})
}

/// The request's grammar, after the gateway has compiled it.
fn accept(signs: &str, mut body: Value) -> Result<Option<String>, ApiError> {
    // It prints no tools, so that the context is not the limit.
    let template = format!(
        "{{# {signs} #}}{{{{ tools[0].function.name if tools }}}}{{% for m in messages %}}{{{{ m.content }}}}{{% endfor %}}"
    );
    let model = model_with(&template, &[]);
    let rules = Rules { checkpoint: &model, model: "m", answer_max: 0, tokens_max: 1 << 20 };
    body["messages"] = json!([{"role": "user", "content": "Hi"}]);
    let (generation, _) = Api::Chat.accept(&Context::from(rules), body.as_object().unwrap())?;

    let grammar = generation.extras.options.logits.grammar;
    grammar.iter().for_each(|lark| drop(model.grammars().unwrap().compile(lark).unwrap()));
    Ok(grammar)
}

/// Schemas that a strict tool may not have, each with a word of its refusal.
fn refused() -> Vec<(Value, &'static str)> {
    vec![
        (json!({"type": "boolean", "enum": ["True", "False"]}), "no value"),
        (json!({"type": "float"}), "`type`"),
        (json!({"type": "array", "uniqueItems": true}), "`uniqueItems`"),
        (json!({"not": {"type": "null"}}), "`not`"),
        (json!({"type": "string", "pattern": r"(a)\1"}), "pattern"),
        (json!({"type": "string", "pattern": "^a$", "minLength": 2}), "no value"),
        (json!({"type": "number", "maximum": "1"}), "`maximum`"),
        (json!({"$ref": "https://example.com/a.json"}), "`$ref`"),
        (json!({"oneOf": [{"type": "integer"}, {"type": "number"}]}), "`oneOf`"),
        (json!({"type": "object", "patternProperties": {"a": {"type": "null"}, "b": {}}}), "overlap"),
    ]
}

/// Only the compiler finds that this is too much: it is larger than a grammar may be.
fn too_large() -> Value {
    json!({"const": "\u{7f}".repeat(200_000)})
}

#[test]
fn an_untidy_tool_fails_no_request() {
    let mut tools: Vec<Value> =
        (0..).zip(refused()).map(|(number, (schema, _))| tool(&format!("t{number}"), with_property(schema))).collect();
    tools.extend([
        tool("published", json!({"type": "dict", "properties": {"a": {"type": "float"}}})),
        tool("listed", json!({"type": "array"})),
    ]);
    tools.push(tool("deep", (0..70).fold(json!({}), |inner, _| json!({"items": inner}))));
    let format = json!({"type": "json_schema", "json_schema": {"name": "s", "strict": true, "schema": {"type": "integer"}}});

    for signs in TEMPLATES {
        assert_eq!(accept(signs, json!({"tools": tools})), Ok(None));
        let beside_strict = [tools.clone(), vec![sound()]].concat();
        for body in [
            json!({"tools": tools, "tool_choice": "required"}),
            json!({"tools": beside_strict}),
            json!({"tools": tools, "response_format": format}),
        ] {
            assert!(accept(signs, body).unwrap().is_some());
        }
    }
}

#[test]
fn the_refusal_of_a_strict_tool_names_it_and_the_property() {
    for signs in TEMPLATES {
        for (schema, word) in refused() {
            let tools = [sound(), strict("culprit", with_property(schema))];
            let error = accept(signs, json!({"tools": tools, "response_format": {"type": "json_object"}})).unwrap_err();
            assert_eq!(error.param.as_deref(), Some("tools"));
            assert!(error.message.starts_with("strict tool `culprit`: property `outer.inner`: "), "{}", error.message);
            assert!(error.message.contains(word), "{}", error.message);
        }
    }
    let error = accept(TEMPLATES[0], json!({"tools": [strict("culprit", json!({"type": "dict"}))]})).unwrap_err();
    assert!(error.message.contains("`culprit`"), "{}", error.message);
}

#[test]
fn a_tool_that_does_not_compile_loses_only_its_own_schema() {
    let kept = tool("kept", with_property(json!({"const": "a word of its own"})));
    let tools = [kept.clone(), tool("culprit", with_property(too_large())), sound()];
    let grammar = accept(TEMPLATES[0], json!({"tools": tools})).unwrap().unwrap();
    assert!(["culprit", "a word of its own", "count"].iter().all(|word| grammar.contains(word)), "{grammar:.2000}");

    let tools = [kept, strict("culprit", with_property(too_large()))];
    let error = accept(TEMPLATES[0], json!({"tools": tools, "response_format": {"type": "json_object"}})).unwrap_err();
    assert_eq!(error.param.as_deref(), Some("tools"));
    assert!(error.message.starts_with("strict tool `culprit` cannot be enforced"), "{}", error.message);
}

mod slow {
    use super::*;

    #[test]
    fn schemas_that_expand_without_end_are_bounded() {
        let pair = json!({"anyOf": [{"minLength": 1}, {"maxLength": 9}]});
        let exponential = json!({"type": "string", "allOf": vec![pair; 60]});
        let link = |number: usize| {
            let next = json!({"$ref": format!("#/$defs/d{}", (number + 1) % 3000)});
            (format!("d{number}"), json!({"type": "array", "items": next}))
        };
        let chain = json!({"type": "object", "properties": {"a": {"$ref": "#/$defs/d0"}}, "$defs": (0..3000).map(link).collect::<Map<_, _>>()});
        let wide: Map<String, Value> = (0..3000).map(|number| (format!("key{number}"), json!({"type": "null"}))).collect();

        let tools = [tool("a", with_property(exponential.clone())), tool("b", json!({"properties": wide})), sound()];
        assert!(accept(TEMPLATES[0], json!({"tools": tools})).unwrap().unwrap().contains("count"));
        assert!(accept(TEMPLATES[0], json!({"tools": [strict("chain", chain)]})).unwrap().is_some());
        let error = accept(TEMPLATES[0], json!({"tools": [strict("a", with_property(exponential))]})).unwrap_err();
        assert!(error.message.contains("too complex"), "{}", error.message);
    }
}
