//! Token bytes and grammar masks on the demo model's tokenizer.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

use crate::smollm::model;
use millrace_checkpoint::{GRAMMAR_BYTES_MAX, Matcher, Special};

const VOCAB: usize = 49152;

fn allowed(matcher: &mut Matcher) -> Vec<u32> {
    // Engines may pad their logits.
    let mut logits = vec![1.0; VOCAB + 70];
    matcher.mask(&mut logits).unwrap();
    (0..).zip(logits).filter(|(_, logit)| *logit == 1.0).map(|(id, _)| id).collect()
}

#[test]
fn tokens_have_bytes_and_special_ones_can_be_kept() {
    let text = model().text.unwrap();
    let sample = "<|im_start|>né 😀\n<|im_end|>";
    let ids = text.encode_bare(sample).unwrap();
    assert_eq!(ids.iter().flat_map(|&id| text.token_bytes(id)).collect::<Vec<_>>(), sample.as_bytes());
    assert!(text.is_special(1) && !text.is_special(ids[1]) && text.token_bytes(u32::MAX).is_empty());
    let decode = |special| {
        let mut stream = text.decode_stream_with(&[], special);
        ids.iter().filter_map(|&id| stream.push(id)).collect::<String>()
    };
    assert_eq!([Special::Keep, Special::Skip, Special::KeepOnly(vec![2])].map(decode), [sample, "né 😀\n", "né 😀\n<|im_end|>"]);
}

#[test]
fn end_tokens_are_allowed_exactly_where_the_grammar_may_end() {
    let model = model();
    let (grammars, text) = (model.grammars().unwrap(), model.text.unwrap());
    let [one, two] = ["1", "2"].map(|token| text.token_id(token).unwrap());
    for _cached in [false, true] {
        let mut matcher = grammars.compile(r#"start: "1" "2"?"#).unwrap();
        assert_eq!(allowed(&mut matcher), [one]);
        matcher.advance(one).unwrap();
        assert_eq!(allowed(&mut matcher), [0, 2, two]);
        matcher.advance(two).unwrap();
        for _ in 0..2 {
            assert_eq!(allowed(&mut matcher), [0, 2]);
            matcher.advance(2).unwrap();
        }
        assert!(matcher.advance(one).is_err());
    }
    for token in [two, 2, u32::MAX] {
        assert!(grammars.compile(r#"start: "1""#).unwrap().advance(token).is_err());
    }
    assert_eq!(allowed(&mut grammars.compile(r#"start: """#).unwrap()), [0, 2]);
    assert_eq!(allowed(&mut grammars.compile("start: <[1]>").unwrap()), [1]);
    assert!(!allowed(&mut grammars.compile("start: /(?s:.+)/").unwrap()).iter().any(|&id| text.is_special(id)));
}

#[test]
fn bad_grammars_are_refused_briefly() {
    let grammars = model().grammars().unwrap();
    let long = " ".repeat(GRAMMAR_BYTES_MAX + 1);
    let deep = format!("start: /{}a{}/", "(".repeat(9999), ")".repeat(9999));
    for lark in ["", "start: a", "start: /(/", "start: start", "start: %json false", "start: A\nA: /a/ & /b/", &long, &deep] {
        let message = grammars.compile(lark).unwrap_err().to_string();
        assert!((1..=600).contains(&message.len()), "{message}");
    }
    let refusal = |lark: &str| grammars.compile(lark).unwrap_err().to_string();
    let wide = serde_json::json!({"required": (0..1100).map(|key| key.to_string()).collect::<Vec<_>>()});
    assert!(refusal(&format!("start: %json {wide} | %json {wide}")).contains("1500"));
    assert_eq!(refusal(r##"start: %json {"$ref": "#"}"##), "no output satisfies the grammar");
    assert_eq!(refusal(r#"start: %json {"format": "path"}"#), "failed to compile JSON schema: Unknown format: path");
    let chain: String = (0..20_000).map(|rule| format!("r{rule}: r{}\n", rule + 1)).collect();
    grammars.compile(&format!("start: r0\n{chain}r20000: \"a\"")).unwrap();
}

#[test]
fn a_schema_may_have_as_many_optional_properties_as_the_limit_says() {
    let model = model();
    let (grammars, text) = (model.grammars().unwrap(), model.text.unwrap());
    let compile = |count: usize| {
        let properties = (0..count).map(|key| (format!("key{key}"), serde_json::json!({"type": "string"})));
        let properties: serde_json::Map<_, _> = properties.collect();
        let schema = serde_json::json!({"type": "object", "properties": properties, "additionalProperties": false});
        grammars.compile(&format!("start: %json {schema}"))
    };
    let mut matcher = compile(1500).unwrap();
    for token in text.encode_bare(r#"{"key0":"a","key1":"","key10":"b","key999":"c"}"#).unwrap() {
        assert!(allowed(&mut matcher).contains(&token));
        matcher.advance(token).unwrap();
    }
    assert!(allowed(&mut matcher).contains(&0));
    assert!(compile(1501).unwrap_err().to_string().contains("1500"));
}

#[test]
fn prescribed_text_has_the_tokens_that_the_next_prompt_will_have() {
    let model = model();
    let (grammars, text) = (model.grammars().unwrap(), model.text.unwrap());
    let lark = r#"start: "{\"mill_name\": " /[0-9]/ "}" // no line end"#;
    let own = text.encode_bare(r#"{"mill_name":"#).unwrap();
    let mut matcher = grammars.compile(lark).unwrap();
    for &token in &own {
        assert_eq!(allowed(&mut matcher), [token]);
        matcher.advance(token).unwrap();
    }
    // An answer that began on an older node, or under a logit bias, is taken over as it is.
    let letters: Vec<_> = ["{", "\"", "m"].map(|letter| text.token_id(letter).unwrap()).into();
    let (mut free, mut resumed) = (grammars.compile_any_spelling(lark).unwrap(), grammars.compile(lark).unwrap());
    for &token in &letters {
        assert!(allowed(&mut free).contains(&token));
        free.advance(token).unwrap();
        resumed.advance(token).unwrap();
    }
    assert!(!allowed(&mut resumed).is_empty());
}
