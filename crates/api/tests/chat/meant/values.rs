//! A grammar forbids no ordinary value of its schema, in any spelling that a model uses. A strict one allows no other value.

mod cases;
mod formats;
mod lengths;
mod references;
pub(super) mod serialisers;
mod subjects;

use millrace_api::chat::{Chat, Constraint, ToolChoice};
use millrace_checkpoint::Checkpoint;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use self::cases::{Case, Generator};
use self::serialisers::{JSON, Serialiser};
use super::formats::{FORMATS, Format, Strict, format};
use crate::{question, tool};

/// `1` and `1.0` are the same number, and keys have no order.
fn is_same(one: &Value, other: &Value) -> bool {
    match (one, other) {
        (Value::Number(one), Value::Number(other)) => {
            let (one, other) = (one.as_f64().unwrap(), other.as_f64().unwrap());
            // serde_json may read the last digit of a double differently.
            (one - other).abs() <= one.abs() * 1e-15
        }
        (Value::Array(one), Value::Array(other)) => one.len() == other.len() && one.iter().zip(other).all(|(a, b)| is_same(a, b)),
        (Value::Object(one), Value::Object(other)) => {
            one.len() == other.len() && one.iter().all(|(key, value)| other.get(key).is_some_and(|own| is_same(value, own)))
        }
        _ => one == other,
    }
}

fn answering(model: &Checkpoint, schema: &Value, is_strict: bool) -> Strict {
    let constraint = if is_strict { Constraint::JsonSchema(schema.clone()) } else { Constraint::LenientJsonSchema(schema.clone()) };
    Strict::of(model, &Chat { constraint: Some((constraint, "response_format")), ..question() })
}

fn calling(model: &Checkpoint, schema: &Value, is_strict: bool) -> Strict {
    let mut tool = tool("run", schema.clone());
    tool["function"]["strict"] = is_strict.into();
    Strict::of(model, &Chat { tools: vec![tool], tool_choice: ToolChoice::Required, ..question() })
}

/// The arguments that an agent gets when the model means these.
fn arguments(grammar: &Strict, format: &Format, meant: &Value, serialiser: Serialiser) -> Option<Value> {
    let call = format.write_as("run", meant, serialiser);
    // Harmony's call ends with an end-of-sequence token, which is no part of a grammar.
    let outcome = grammar.read(call.trim_end_matches("<|call|>"))?;
    outcome.calls.into_iter().next().map(|(_, arguments)| arguments).filter(|_| !outcome.is_cut_off)
}

fn check_answers(seeds: std::ops::Range<u64>) {
    let model = format("hermes").model(false);
    for seed in seeds {
        let Case { schema, value, invalid } = Generator::new(StdRng::seed_from_u64(seed), false).root();
        for is_strict in [true, false] {
            let grammar = answering(&model, &schema, is_strict);
            for serialiser in JSON {
                let text = serialiser.write(&value);
                assert!(grammar.allows(&text), "seed {seed}: {text} is forbidden under {schema}");
                let Some(text) = invalid.as_ref().filter(|_| is_strict).map(|invalid| serialiser.write(invalid)) else { continue };
                assert!(!grammar.allows(&text), "seed {seed}: {text} is allowed under {schema}");
            }
        }
    }
}

fn check_calls(seeds: std::ops::Range<u64>) {
    for (format, number) in FORMATS.iter().zip(1..) {
        let models = [false, true].map(|is_special| format.model(is_special));
        for seed in seeds.clone().map(|seed| seed + (number << 32)) {
            let mut generator = Generator::new(StdRng::seed_from_u64(seed), true);
            let Case { schema, value, invalid } = generator.root();
            let is_strict = generator.random.random_bool(0.6);
            let grammar = calling(models.choose(&mut generator.random).unwrap(), &schema, is_strict);

            for serialiser in format.serialisers().iter().copied() {
                let text = format.write_as("run", &value, serialiser);
                let got = arguments(&grammar, format, &value, serialiser);
                let case = format!("{}, seed {seed}, strict {is_strict}", format.name);
                assert!(got.as_ref().is_some_and(|got| is_same(got, &value)), "{case}: {text} gives {got:?} under {schema}");

                // Text without quotes may be read as another type, which can be valid.
                let Some(invalid) = invalid.as_ref().filter(|_| is_strict) else { continue };
                let got = arguments(&grammar, format, invalid, serialiser);
                assert!(got.is_none_or(|got| !is_same(&got, invalid)), "{case}: {invalid} is allowed under {schema}");
            }
        }
    }
}

#[test]
fn answers_are_allowed_as_serialisers_write_them() {
    check_answers(0..20);
}

#[test]
fn arguments_come_back_as_they_were_meant_in_every_format() {
    check_calls(0..2);
}

#[test]
fn a_number_is_compared_with_its_bounds_in_every_spelling() {
    let model = format("hermes").model(false);
    let spellings = "0 0.0 1 1.0 1.00 1e0 1E+00 1e-0 0.5 0.50 5e-1 0.55 5.5e-01 0.551 0.099 0.1 9 10 10.0 1e1 1.05e1 99 100 1e2 101 \
        1e-7 1e-07 1.0e-5 0.00001 0.000011 9.9e-6 1e10 1e99 1e100 1e-100 2e300 12345678901234567890";
    let spellings: Vec<String> = spellings.split(' ').flat_map(|text| [text.to_owned(), format!("-{text}")]).collect();
    for bound in [0.0, 1.0, 0.55, 10.5, 100.0, 1e-5, 1e100, f64::MAX, -0.5, -10.0, -1e-100] {
        type Comparison = fn(&f64, &f64) -> bool;
        let comparisons: [(&str, Comparison); 4] =
            [("minimum", f64::ge), ("exclusiveMinimum", f64::gt), ("maximum", f64::le), ("exclusiveMaximum", f64::lt)];
        for (keyword, holds) in comparisons {
            let grammar = answering(&model, &json!({"type": "number", keyword: bound}), true);
            for text in spellings.iter().filter(|text| !matches!(text.as_str(), "-0" | "-0.0")) {
                assert_eq!(grammar.allows(text), holds(&text.parse().unwrap(), &bound), "{text} with {keyword} {bound}");
            }
        }
    }
}

#[test]
fn a_string_may_have_any_escape_and_no_lone_surrogate() {
    let grammar = answering(&format("hermes").model(false), &json!({"type": "string", "maxLength": 2}), true);
    for allowed in [r#""\u0041\/""#, r#""\ud83d\uDE00\u00f8""#, "\"\x7f\"", r#""\u0000\b""#] {
        assert!(grammar.allows(allowed), "{allowed}");
    }
    for forbidden in [r#""\ud83d""#, r#""\ude00\ud83d""#, r#""\x41""#, "\"\n\"", r#""\u00f8\u00f8\u00f8""#] {
        assert!(!grammar.allows(forbidden), "{forbidden}");
    }
}

/// Each is a property's schema that cannot be enforced, or says less than its author meant, with a value that a model would write.
fn untidy() -> Vec<(Value, Value)> {
    vec![
        (json!({"type": "float"}), json!(0.5)),
        (json!({"type": "dict", "properties": {"a": {"type": "tuple"}}}), json!({"a": [1]})),
        (json!({"type": "any"}), json!([1])),
        (json!({"type": "array", "items": {"type": "string"}, "enum": ["a", "b"]}), json!(["a"])),
        (json!({"anyOf": [{"type": "array", "enum": ["a"]}, {"type": "null"}]}), json!(["a"])),
        (json!({"type": "integer", "minimum": 5, "maximum": 1}), json!(3)),
        (json!({"type": "integer", "minimum": "5"}), json!(7)),
        (json!({"type": "array", "items": "string", "minItems": -1}), json!(["a"])),
        (json!({"type": "object", "properties": ["a"], "required": true}), json!({"a": 1})),
        (json!({"type": "string", "pattern": "("}), json!("ø")),
        (json!({"type": "string", "pattern": "^a$", "minLength": 2}), json!("ab")),
        (json!({"anyOf": [{"type": "integer"}, {"type": "string", "pattern": r"\bx"}]}), json!("x")),
        (json!({"type": "string", "format": "ipvanyaddress"}), json!("localhost")),
        (json!({"type": "string", "nullable": true}), json!(null)),
        (json!({"$ref": "https://example.com/other.json"}), json!({"a": 1})),
        (json!({"$ref": "#/$defs/Missing"}), json!({"a": 1})),
        (json!({"type": "object", "patternProperties": {"(?<=a)b": {}}, "additionalProperties": false}), json!({"ab": 1})),
        (json!({"type": "object", "properties": {"a": {}}, "if": {}, "then": {"required": ["b"]}}), json!({"b": 1})),
        (json!({"oneOf": [{"type": "integer"}, {"type": "number"}]}), json!(0.5)),
        (json!("string"), json!("ø")),
    ]
}

#[test]
fn what_cannot_be_enforced_allows_more_unless_the_tool_is_strict() {
    for format in ["hermes", "qwen3_coder", "olmo3", "gemma4"].map(format) {
        let model = format.model(true);
        let properties: Value = untidy().into_iter().zip(0..).map(|((schema, _), number)| (format!("p{number}"), schema)).collect();
        let grammar = calling(&model, &json!({"type": "dict", "properties": properties}), false);
        for ((schema, value), number) in untidy().into_iter().zip(0..) {
            let meant = json!({format!("p{number}"): value});
            assert_eq!(arguments(&grammar, format, &meant, format.serialisers()[0]), Some(meant), "{}: {schema}", format.name);
        }
    }
}

mod slow {
    use super::*;

    #[test]
    fn extended_many_answers() {
        check_answers(20..400);
    }

    #[test]
    fn extended_many_calls() {
        check_calls(2..40);
    }
}
