//! Strings with bounded lengths, under the masks of a real vocabulary. What a mask costs depends on the tokens that it has to try.

use std::collections::HashMap;
use std::sync::LazyLock;

use millrace_api::chat::{Chat, Overrides, ToolChoice};
use serde_json::{Value, json};

use super::super::formats::{Format, Outcome, format, read};
use crate::{DEMO, question, tool};

const UNESCAPED: [&str; 6] = ["qwen3_coder", "glm45", "glm47", "minimax_m2", "deepseek_v4", "gemma4"];
const QUERY: &str = "tide tables for <b>Tromsø</b>\nin March";
/// The demo model's special tokens stand in for a format's markers. Those up to this one may end an answer.
const LAST_END_TOKEN: u32 = 2;

static TOKENS: LazyLock<HashMap<Vec<u8>, u32>> = LazyLock::new(|| {
    let text = DEMO.text.as_ref().unwrap();
    let plain = (0..DEMO.config.vocab_size as u32).filter(|id| !text.is_special(*id));
    plain.map(|id| (text.token_bytes(id), id)).collect()
});

/// A forced tool with one argument.
#[derive(Clone, Copy)]
struct Setting {
    format: &'static Format,
    /// The format's markers are special tokens.
    is_special: bool,
    is_strict: bool,
}

impl Setting {
    fn all(name: &str) -> [Self; 4] {
        let pairs = [(false, false), (false, true), (true, false), (true, true)];
        pairs.map(|(is_special, is_strict)| Self { format: format(name), is_special, is_strict })
    }

    /// What a client gets if the model writes `value`. `None` if a mask forbids it.
    fn call(self, schema: &Value, value: &Value) -> Option<Outcome> {
        let mut tool = tool("search", json!({"type": "object", "properties": {"query": schema}, "required": ["query"]}));
        tool["function"]["strict"] = self.is_strict.into();
        let chat = Chat { tools: vec![tool], tool_choice: ToolChoice::Required, ..question() };
        let codec = self.format.model(self.is_special).text.unwrap();
        let plan = chat.plan(&codec, Overrides::default()).unwrap();

        let mut lark = plan.grammar.unwrap();
        for id in (1..=8).rev() {
            lark = lark.replace(&format!("<[{id}]>"), &format!("<[{}]>", id + LAST_END_TOKEN));
        }
        let case = format!("{self} under {schema}");
        let mut matcher = DEMO.grammars().unwrap().compile(&lark).unwrap_or_else(|error| panic!("{case}: {error}"));

        // The small model has a token for each byte and each marker.
        let text = self.format.write_as("search", &json!({"query": value}), self.format.serialisers()[0]);
        let units = codec.encode_bare(&text).unwrap();
        let mut rest = &units[..];
        loop {
            let mask = matcher.allowed().unwrap_or_else(|error| panic!("{case}: {error}"));
            let is_allowed = |token: u32| mask[token as usize / 32] >> (token % 32) & 1 == 1;
            let Some(&first) = rest.first() else { return is_allowed(DEMO.config.eos[0]).then(|| read(&plan.parser, &text)) };

            let plain = rest.iter().take(16).take_while(|unit| !codec.is_special(**unit));
            let bytes: Vec<u8> = plain.flat_map(|unit| codec.token_bytes(*unit)).collect();
            let spelled = (1..=bytes.len()).rev().filter_map(|length| Some((*TOKENS.get(&bytes[..length])?, length)));
            let marker = codec.is_special(first).then_some((first + LAST_END_TOKEN, 1));
            let (token, length) = spelled.chain(marker).find(|(token, _)| is_allowed(*token))?;
            matcher.advance(token).unwrap_or_else(|error| panic!("{case}: {error}"));
            rest = &rest[length..];
        }
    }

    fn assert_arrives(self, schema: &Value, value: &Value) {
        let meant = Outcome::of("", &[("search".into(), json!({"query": value}))]);
        assert_eq!(self.call(schema, value), Some(meant), "{self} under {schema}");
    }
}

impl std::fmt::Display for Setting {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}, special {}, strict {}", self.format.name, self.is_special, self.is_strict)
    }
}

#[test]
fn a_string_with_a_max_length_arrives_in_every_format_that_does_not_escape() {
    for name in UNESCAPED {
        let [lenient, .., strict] = Setting::all(name);
        lenient.assert_arrives(&json!({"type": "string", "maxLength": 16_000}), &json!(QUERY));
        strict.assert_arrives(&json!({"type": "string", "maxLength": 400}), &json!(QUERY));
    }
}

#[test]
fn a_max_length_is_exact() {
    let schema = json!({"type": "string", "maxLength": 70});
    for setting in Setting::all("qwen3_coder") {
        setting.assert_arrives(&schema, &json!("tide ".repeat(13) + "Troms"));
        assert_eq!(setting.call(&schema, &json!("tide ".repeat(13) + "Tromsø")), None, "{setting}");
    }
}

mod slow {
    use super::*;

    #[test]
    fn lengths_go_with_other_keywords_at_any_depth() {
        let string = |max: u32| json!({"type": "string", "maxLength": max});
        let zod_email = r"^(?!\.)(?!.*\.\.)([A-Za-z0-9_'+\-\.]*)[A-Za-z0-9_+-]@([A-Za-z0-9][A-Za-z0-9\-]*\.)+[A-Za-z]{2,}$";
        let cases = [
            (string(100), json!(QUERY)),
            (string(32_768), json!(QUERY)),
            (string(1 << 20), json!(QUERY)),
            (json!({"type": "string", "minLength": 30, "maxLength": 9000}), json!(QUERY)),
            (json!({"anyOf": [string(9000), {"type": "null"}]}), json!(QUERY)),
            (json!({"anyOf": [string(9000), {"type": "array", "items": string(9000)}]}), json!("tide tables")),
            (json!({"type": "array", "items": {"type": "object", "properties": {"a": string(9000)}}}), json!([{"a": QUERY}])),
            (json!({"type": "string", "pattern": r"^\S.*\S$", "maxLength": 9000}), json!("tide tables")),
            (json!({"type": "string", "pattern": "March", "maxLength": 9000}), json!(QUERY)),
            (json!({"type": "string", "pattern": r"^(?=.*\d)(?=.*[A-Z]).+$", "maxLength": 9000}), json!("tide Tables 7")),
            (json!({"type": "string", "pattern": zod_email, "maxLength": 9000}), json!("ola.n@example.no")),
            (json!({"type": "string", "pattern": zod_email, "maxLength": 128}), json!("ola.n@example.no")),
            (json!({"type": "string", "pattern": "^<b>.*</b>$", "maxLength": 16_000}), json!("<b>tide</b>")),
            (json!({"type": "string", "format": "email", "maxLength": 254}), json!("ola.n@example.no")),
            (json!({"type": "string", "format": "uri", "minLength": 1, "maxLength": 2083}), json!("https://example.no/a?b=1")),
        ];
        for name in UNESCAPED.into_iter().chain(["hermes", "olmo3"]) {
            // The settings take turns, since all of them for each case would take four times as long.
            let settings = Setting::all(name).into_iter().cycle().skip(name.len());
            for ((schema, value), setting) in cases.iter().zip(settings) {
                setting.assert_arrives(schema, value);
            }
        }
    }

    #[test]
    fn a_length_beyond_the_lexer_is_checked_after_a_strict_call() {
        let [_, strict, ..] = Setting::all("qwen3_coder");
        let words = |count: usize| json!("tides".repeat(count));

        let schema = json!({"type": "string", "maxLength": 50_000});
        strict.assert_arrives(&schema, &words(10_000));
        assert!(strict.call(&schema, &words(10_001)).unwrap().is_cut_off);

        let schema = json!({"type": "string", "minLength": 20_000});
        strict.assert_arrives(&schema, &words(4000));
        assert!(strict.call(&schema, &words(1000)).unwrap().is_cut_off);
        assert_eq!(strict.call(&schema, &words(10)), None);
    }
}
