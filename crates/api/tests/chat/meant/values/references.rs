//! A reference is resolved against the nearest `$id`, for the grammar, the parser and the check of a strict call alike.

use millrace_api::chat::{Chat, Constraint, Overrides};
use serde_json::{Value, json};

use super::super::formats::format;
use super::{answering, arguments, calling};
use crate::{question, tool};

/// An object whose `depth` is `schema`.
fn document(schema: Value, definitions: Value) -> Value {
    json!({"$id": "https://tides.example/v1/port.json", "type": "object", "properties": {"depth": schema}, "$defs": definitions})
}

fn integer(keyword: &str, name: &str) -> Value {
    json!({keyword: name, "type": "integer"})
}

fn boolean(keyword: &str, name: &str) -> Value {
    json!({keyword: name, "type": "boolean"})
}

/// In each, `depth` is an integer, and a schema of booleans has a similar name.
fn documents() -> Vec<Value> {
    let to = |target: &str| json!({"$ref": target});
    let nested = json!({"$id": "gauge.json", "$ref": "#/$defs/unit", "$defs": {"unit": {"type": "integer"}}});
    let anchored = json!({"$id": "gauge.json", "$defs": {"unit": integer("$anchor", "unit")}});
    vec![
        document(
            to("#unit"),
            json!({"a": {"$id": "old.json", "items": boolean("$anchor", "unit")}, "b": integer("$anchor", "unit")}),
        ),
        document(to("gauge.json#unit"), json!({"a": boolean("$anchor", "unit"), "b": anchored})),
        document(
            to("/unit.json"),
            json!({"a": boolean("$id", "unit.json"), "b": integer("$id", "https://tides.example/unit.json")}),
        ),
        document(to("../v2/unit.json"), json!({"a": boolean("$id", "unit.json"), "b/~%41": integer("$id", "/v2/unit.json")})),
        document(to("gauge.json"), json!({"unit": {"type": "boolean"}, "default": nested})),
        document(
            to("urn:tides:unit"),
            json!({"a": {"const": boolean("$id", "urn:tides:unit")}, "b": integer("$id", "urn:tides:unit")}),
        ),
        document(to("#unit"), json!({"a": boolean("id", "old.json#unit"), "b": integer("id", "#unit")})),
        // These are not as the standard wants them, and have one meaning.
        document(json!({"$id": "depth.json", "$ref": "#/$defs/unit"}), json!({"unit": {"type": "integer"}})),
        document(to("unit.json"), json!({"a": integer("$id", "https://other.example/unit.json")})),
        document(to("unit.json"), json!({"a": integer("$id", "unit.json"), "b": integer("$id", "unit.json")})),
    ]
}

/// The refusals of a strict answer and of a strict tool with this schema.
fn refusals(schema: &Value) -> [String; 2] {
    let mut tool = tool("run", schema.clone());
    tool["function"]["strict"] = true.into();
    let answer = Chat { constraint: Some((Constraint::JsonSchema(schema.clone()), "response_format")), ..question() };
    let text = format("hermes").model(false).text.unwrap();
    [answer, Chat { tools: vec![tool], ..question() }].map(|chat| chat.plan(&text, Overrides::default()).unwrap_err().message)
}

#[test]
fn a_reference_reaches_the_schema_that_its_base_gives() {
    let tagged = format("qwen3_coder");
    let model = tagged.model(false);
    for schema in documents() {
        for is_strict in [true, false] {
            let grammar = answering(&model, &schema, is_strict);
            assert!(grammar.allows(r#"{"depth": 7}"#) && !grammar.allows(r#"{"depth": true}"#), "{schema}");

            // Only the schema tells this format's parser that 7 is a number.
            let grammar = calling(&model, &schema, is_strict);
            let call = |depth: Value| arguments(&grammar, tagged, &json!({"depth": depth}), tagged.serialisers()[0]);
            assert_eq!([call(json!(7)), call(json!(true))], [Some(json!({"depth": 7})), None], "{schema}");
        }
    }
}

#[test]
fn a_reference_with_several_targets_is_refused_only_in_a_strict_schema() {
    let model = format("hermes").model(false);
    for ids in [["unit.json", "unit.json"], ["/a/unit.json", "/b/unit.json"]] {
        let schema = document(json!({"$ref": "unit.json"}), json!({"a": boolean("$id", ids[0]), "b": integer("$id", ids[1])}));
        for message in refusals(&schema) {
            assert!(
                message.ends_with(r##"property `depth`: `$ref` names several schemas: ["#/$defs/a","#/$defs/b"]"##),
                "{message}"
            );
        }

        let grammar = answering(&model, &schema, false);
        assert!(grammar.allows(r#"{"depth": 7}"#) && grammar.allows(r#"{"depth": true}"#));
    }
}

#[test]
fn a_reference_in_a_listed_value_stays_as_it_is() {
    let schema = document(json!({"const": {"$ref": "#unit"}}), json!({"a": integer("$anchor", "unit")}));
    assert!(answering(&format("hermes").model(false), &schema, true).allows(r##"{"depth": {"$ref": "#unit"}}"##));
}

#[test]
fn references_cannot_multiply_a_long_key() {
    let references = vec![json!({"$ref": "#unit"}); 1000];
    let schema = document(json!({"anyOf": references}), json!({"k".repeat(20_000): integer("$anchor", "unit")}));
    for message in refusals(&schema) {
        assert!(message.ends_with("has references that are too complex"), "{message}");
    }

    let hermes = format("hermes");
    let meant = json!({"depth": 7});
    let grammar = calling(&hermes.model(false), &schema, false);
    assert_eq!(arguments(&grammar, hermes, &meant, hermes.serialisers()[0]), Some(meant));
}
