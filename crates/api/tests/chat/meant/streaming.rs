//! In formats with tags, a value streams as soon as its type is certain, and is read as if it had come whole.

use millrace_api::chat::{Chat, Delta, Overrides, Parser};
use serde_json::{Value, json};

use super::formats::{Format, format};
use crate::{question, tool};

const TAGGED: [&str; 5] = ["qwen3_coder", "glm45", "glm47", "minimax_m2", "deepseek_v4"];

/// A call of a tool whose argument `a` has some schema, and whose argument `z` follows it.
struct Call {
    format: &'static Format,
    parser: Parser,
}

impl Call {
    fn of(name: &str, schema: &Value) -> Self {
        let format = format(name);
        let chat = Chat { tools: vec![tool("f", json!({"properties": {"a": schema, "z": {"type": "string"}}}))], ..question() };
        let parser = chat.plan(format.model(false).text.as_ref().unwrap(), Overrides::default()).unwrap().parser;
        Self { format, parser }
    }

    /// What stands before and after the text of `a`. DeepSeek's tag says that it is JSON.
    fn around(&self) -> [String; 2] {
        let call = self.format.write_as("f", &json!({"a": 777, "z": "end"}), self.format.serialisers()[0]);
        let (before, after) = call.split_once("777").unwrap();
        [before.into(), after.into()]
    }

    /// The JSON of `a` that a client has once the model has written `start`.
    fn streamed(&self, start: &str) -> String {
        let [before, _] = self.around();
        let mut parser = self.parser.clone();
        let deltas = (before + start).split_inclusive(|_| true).flat_map(|character| parser.push(character)).collect();
        arguments(deltas).strip_prefix("{\"a\": ").unwrap().into()
    }

    /// The arguments if `a` is written as `text`, and whether the call is cut off. Both must be the same in parts of any size.
    fn read(&self, text: &str) -> (String, bool) {
        let [before, after] = self.around();
        let answer: Vec<char> = [&before, text, &after].concat().chars().collect();
        let [whole, others @ ..] = [answer.len(), 1, 7].map(|size| {
            let mut parser = self.parser.clone();
            let mut deltas: Vec<Delta> = answer.chunks(size).flat_map(|part| parser.push(&String::from_iter(part))).collect();
            deltas.extend(parser.finish());
            (arguments(deltas), parser.has_broken_call())
        });
        assert!(others.iter().all(|other| *other == whole), "{whole:?} and {others:?}");
        whole
    }

    fn assert_reads(&self, text: &str, want: &Value) {
        let (json, is_cut_off) = self.read(text);
        assert!(!is_cut_off, "{}: {text}", self.format.name);
        assert_eq!(serde_json::from_str::<Value>(&json).unwrap(), json!({"a": want, "z": "end"}), "{}: {text}", self.format.name);
    }
}

fn arguments(deltas: Vec<Delta>) -> String {
    let mut all = String::new();
    for delta in deltas {
        match delta {
            Delta::Arguments { json, .. } => all += &json,
            Delta::ToolCall { .. } => {}
            other => panic!("{other:?} is no part of a call"),
        }
    }
    all
}

fn long_text() -> String {
    "high water at noon ".repeat(10)
}

#[test]
fn an_optional_string_streams_once_it_cannot_be_null() {
    let plain = json!({"anyOf": [{"type": "string"}, {"type": "null"}]});
    let bounded = json!({"type": ["string", "null"], "maxLength": 5000});
    for name in TAGGED {
        for schema in [&plain, &bounded] {
            let call = Call::of(name, schema);
            for (start, want) in [("nul", ""), (" None ", ""), ("None of", "\"None of"), ("nulls", "\"nulls"), ("[1", "\"[1")] {
                assert_eq!(call.streamed(start), want, "{name}");
            }
            for (text, want) in [("null", json!(null)), (" None ", json!(null)), ("nul", json!("nul")), (" a\"", json!(" a\""))] {
                call.assert_reads(text, &want);
            }
        }
    }
}

#[test]
fn a_string_is_held_only_while_it_may_spell_another_value() {
    for (schema, held, value, streamed) in [
        (json!({"type": "string", "format": "uri"}), "\"a:b\"", json!("a:b"), "\"\"\"doc"),
        (json!({"type": ["string", "number"]}), "-1.5e3", json!(-1500.0), "12 m"),
        (json!({"type": ["string", "boolean"]}), "True", json!(true), "Truly"),
        (json!({"type": ["string", "array"]}), "[1.5, \"a\"]", json!([1.5, "a"]), "[WIP] a"),
        (json!({}), "{\"b\": null}", json!({"b": null}), "{\"b\": 1} or"),
    ] {
        let call = Call::of("glm47", &schema);
        assert_eq!(call.streamed(held), "", "{schema}");
        call.assert_reads(held, &value);
        assert_eq!(call.streamed(streamed) + "\"", json!(streamed).to_string(), "{schema}");
        call.assert_reads(streamed, &json!(streamed));
    }
}

#[test]
fn a_long_array_or_object_streams_as_far_as_it_is_written() {
    let text = long_text();
    for name in TAGGED {
        for (schema, start, end) in [
            (json!({"type": "array"}), format!("[{{\"n\": 1, \"text\": \"{text}"), "\"}]"),
            (json!({"anyOf": [{"type": "object"}, {"type": "null"}]}), format!("{{\"text\": [\"<b>{text}"), "\"]}"),
        ] {
            let call = Call::of(name, &schema);
            assert_eq!(call.streamed(&start), start, "{name}");
            let json = start + end;
            assert_eq!(call.read(&format!(" {json}\n")), (format!("{{\"a\": {json}, \"z\": \"end\"}}"), false), "{name}");
        }
    }
}

#[test]
fn slips_in_a_streamed_value_are_repaired() {
    let call = Call::of("qwen3_coder", &json!({"type": ["array", "object"]}));
    for text in ["a".to_owned(), long_text()] {
        call.assert_reads(&format!("['{text}', True, None, {{n: 1,}},]"), &json!([text, true, null, {"n": 1}]));
        call.assert_reads(&format!("[\"{text}\n\\d\"]"), &json!([format!("{text}\n\\d")]));
        call.assert_reads(&format!("{{\"s\": \"{text}\", \"n\": 12"), &json!({"s": text, "n": 12}));
    }
}

#[test]
fn a_fault_makes_a_short_value_a_string_and_cuts_a_streamed_one_off() {
    let call = Call::of("qwen3_coder", &json!({"type": "array"}));
    let text = long_text();
    for short in ["[a, b]".to_owned(), "[\"a\", b]".into(), format!("[see] {text}"), text.clone()] {
        call.assert_reads(&short, &json!(short));
    }

    for (rest, given) in [("\", b]", "\", b]"), ("\"]}", "\"]"), ("\"], \"z\": 1}", "\"], \"z\": 1"), ("}", "}")] {
        assert_eq!(call.read(&format!("[\"{text}{rest}")), (format!("{{\"a\": [\"{text}{given}"), true));
    }
}
