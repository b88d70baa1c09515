//! JSON Schema's own formats are enforced whether a schema is strict or not.

use serde_json::json;

use super::super::formats::format;
use super::{answering, arguments, calling};

/// A format, values of it, and strings that are none.
const CASES: [(&str, &[&str], &[&str]); 17] = [
    ("date", &["2024-03-15"], &["2024-3-15"]),
    ("time", &["09:30:00Z", "09:30:00.123456789+01:00"], &["12:30", "12:30:00", "09:30:00.0000000000Z"]),
    ("date-time", &["2024-03-15T14:30:00Z"], &["2024-03-15", "1530-03-15T00:00-00:00", "2024-03-15 14:30:00Z"]),
    ("duration", &["PT1.5S"], &["-P1D", "PT1.0000000000S"]),
    ("email", &["ola@example.no"], &["ola n@example.no", "øla@example.no"]),
    ("idn-email", &["øla@tromsø.no"], &["øla n@example.no", "øla@a..b"]),
    ("hostname", &["docs.python.org"], &["https://www.python.org/", "tromsø.no"]),
    ("idn-hostname", &["tromsø.no", "例え.jp"], &["-hello", "ø-", "a..b", "a/b", "a\u{3000}b"]),
    ("ipv4", &["192.0.2.1"], &["192.0.2"]),
    ("ipv6", &["fe80::1"], &["fe80::1%eth0"]),
    ("uuid", &["0f8fad5b-d9cb-469f-a165-70867728950e"], &["0f8fad5b"]),
    ("uri", &["https://a.no/%C3%B8", "urn:a:b", "file:/a", "a:"], &["https://a.no/ø", "https://a.no/a b", "/a"]),
    ("uri-reference", &["", "../a:b?c#d", "//a.no/b", "#top", "https://a.no"], &["a b", "1:b", r"\\a\b", "#a#b", "ø"]),
    ("iri", &["https://tromsø.no/å?ø#😀"], &["/ø", "https://a.no/<ø>"]),
    ("iri-reference", &["../ø", "https://tromsø.no"], &["ø å", "%ø"]),
    ("json-pointer", &["", "/a~1b/0/ø"], &["a", "/~2"]),
    ("relative-json-pointer", &["0#", "12/a"], &["/a", "01"]),
];

#[test]
fn an_answer_has_its_format() {
    let model = format("hermes").model(false);
    for (name, values, others) in CASES {
        for is_strict in [true, false] {
            let grammar = answering(&model, &json!({"type": "string", "format": name}), is_strict);
            for text in values.iter().chain(others) {
                assert_eq!(grammar.allows(&json!(text).to_string()), values.contains(text), "{text} as {name}, strict {is_strict}");
            }
        }
    }
}

#[test]
fn a_format_stays_beside_a_length_that_takes_long_to_search() {
    let grammar = answering(&format("hermes").model(false), &json!({"type": "string", "format": "uri", "minLength": 300}), false);
    let path = "a".repeat(300);
    assert!(grammar.allows(&format!(r#""urn:{path}""#)) && !grammar.allows(&format!(r#""{path}""#)));
}

#[test]
fn the_arguments_of_a_tool_that_is_not_strict_have_their_formats() {
    let properties =
        CASES.iter().enumerate().map(|(index, (name, ..))| (format!("p{index}"), json!({"type": "string", "format": name})));
    let schema = json!({"properties": properties.collect::<serde_json::Value>()});
    for format in ["hermes", "qwen3_coder"].map(format) {
        let grammar = calling(&format.model(true), &schema, false);
        for (index, (name, values, others)) in CASES.iter().enumerate() {
            for text in values.iter().chain(*others) {
                let meant = json!({format!("p{index}"): text});
                let got = arguments(&grammar, format, &meant, format.serialisers()[0]);
                assert_eq!(got, values.contains(text).then_some(meant), "{text} as {name} in {}", format.name);
            }
        }
    }
}
