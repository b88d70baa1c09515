//! Random chats full of markers and their pieces have the control tokens of a harmless chat, with every template and tokenizer here.

use std::path::{Path, PathBuf};

use millrace_api::adapters::Api;
use millrace_checkpoint::Checkpoint;
use millrace_types::sampling::mix;
use serde_json::{Value, json};

use super::{OPEN_TAGS, SHOWS_ALL, context, sanitizing, tokens, unmarked};
use crate::{DEMO, model_of, model_with, tool};

const CHATS: u64 = 12;
const CONTEXT_TOKENS: usize = 1 << 14;
/// A model writes these in its own turn, where they may stay tokens.
const OWN_WORDS: [&str; 10] = ["think", "THINK", "channel", "call", "arg", "sep", "DSML", "function", "parameter", "invoke"];

struct Random(u64);

impl Random {
    fn below(&mut self, count: usize) -> usize {
        self.0 += 1;
        mix(self.0) as usize % count
    }

    /// A marker, cut in two at a random character.
    fn halves<'m>(&mut self, markers: &'m [String]) -> (&'m str, &'m str) {
        let marker = &markers[self.below(markers.len())];
        marker.split_at(marker.ceil_char_boundary(1 + self.below(marker.len() - 1)))
    }

    fn text(&mut self, markers: &[String]) -> String {
        let (head, tail) = self.halves(markers);
        let whole = [head, tail].concat();
        let inner: String = whole.chars().skip(1).take(whole.chars().count() - 2).collect();
        match self.below(8) {
            0 => format!("a{head} \n"),
            1 => format!("{tail}a"),
            2 => format!("{inner}{}", if inner.is_empty() { "a" } else { "" }),
            3 => format!("{head}{whole}{tail}"),
            4 => format!("{head}/think{tail}"),
            5 => format!("{head}\u{fdd2}{tail}{whole}"),
            _ => format!("a {whole}\n{whole} b"),
        }
    }

    fn parts(&mut self, markers: &[String]) -> Vec<String> {
        let (head, tail) = self.halves(markers);
        vec![format!("a{head} "), format!(" {tail}b")]
    }
}

/// A request with a text from `text` in every place, and with `parts` in every kind of message.
fn request(mut text: impl FnMut() -> String, answer: &str, parts: &[String]) -> Value {
    let parts: Vec<Value> = parts.iter().map(|text| json!({"type": "text", "text": text})).collect();
    let property = json!({"type": "string", "description": text(), "enum": [text()], text(): text()});
    let mut offered = tool("f", json!({"type": "object", "properties": {text(): property}, text(): text()}));
    offered["function"]["description"] = text().into();
    let arguments = json!({text(): text()}).to_string().replace('<', "\\u003c");
    let call = json!({"id": text(), "type": "function", "function": {"name": text(), "arguments": arguments}});
    let messages = json!([
        {"role": "system", "content": text()},
        {"role": "user", "content": parts, "name": text()},
        {"role": "assistant", "content": answer, "reasoning_content": answer},
        {"role": "user", "content": text()},
        {"role": "assistant", "content": "", "reasoning_content": answer, "tool_calls": [call]},
        {"role": "tool", "tool_call_id": call["id"], "content": text()},
        {"role": "tool", "tool_call_id": call["id"], "content": parts},
    ]);
    let documents = json!([{"title": text(), "text": text()}]);
    json!({"messages": messages, "tools": [offered], "documents": documents, "chat_template_kwargs": {"note": text()}})
}

/// `markers` are the tokens of `model` that no client may make. Gives the number of chats that make one without the escapes.
fn check(name: &str, model: &Checkpoint, parsing: &Checkpoint, markers: &[String]) -> usize {
    let codec = model.text.as_ref().unwrap();
    let ids: Vec<u32> = markers.iter().map(|marker| codec.token_id(marker).unwrap()).collect();
    let structure = |model: &Checkpoint, body: &Value| -> Vec<String> {
        let controls = tokens(model, Api::Chat, body).into_iter().filter(|token| ids.contains(token));
        controls.map(|token| codec.piece(token).unwrap()).collect()
    };
    let mut count = 0;
    let numbered = || {
        count += 1;
        format!("t{count}")
    };
    let want = structure(model, &request(numbered, "a", &["a".into(), "b".into()]));

    let is_own = |marker: &&String| OWN_WORDS.iter().any(|word| marker.contains(word));
    let foreign: Vec<String> = markers.iter().filter(|marker| !is_own(marker)).cloned().collect();
    let mut forged = 0;
    for seed in 0..CHATS {
        let mut random = Random(seed << 32);
        let answer = random.text(&foreign);
        let parts = random.parts(markers);
        let body = request(|| random.text(markers), &answer, &parts);
        assert_eq!(structure(model, &body), want, "{name}, seed {seed}: {body}");
        let is_accepted = Api::Chat.accept(&context(parsing), body.as_object().unwrap()).is_ok();
        forged += usize::from(is_accepted && structure(parsing, &body) != want);
    }
    forged
}

/// What looks like a tag in a template's text, and the end token.
fn markers_in(source: &str) -> Vec<String> {
    let tags = source.match_indices(['<', '[']).filter_map(|(at, open)| {
        let rest = &source[at..];
        let tag = &rest[..=rest.find(if open == "<" { '>' } else { ']' })?];
        let inner = &tag[1..tag.len() - 1];
        let is_word = inner.chars().all(|character| character.is_alphabetic() || "_/|｜▁:".contains(character));
        let is_tag = is_word && inner.len() > 3 && (open == "<" || inner == inner.to_uppercase());
        is_tag.then(|| tag.to_owned())
    });
    let mut markers: Vec<String> = tags.chain(["<|other|>".into()]).collect();
    markers.sort();
    markers.dedup();
    markers
}

/// Checks a template with its tags as special tokens, and as added tokens that are not special.
fn check_template(name: &str, source: &str) {
    let markers = markers_in(source);
    let texts: Vec<&str> = markers.iter().map(String::as_str).collect();
    for make in [model_with, unmarked] {
        let open = || {
            let mut model = make(source, &texts);
            model.config.max_positions = CONTEXT_TOKENS;
            model
        };
        let forged = check(name, &open(), &sanitizing(open(), false), &markers);
        assert!(forged > 0, "{name}: these chats forge nothing");
    }
}

fn in_repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

#[test]
fn no_template_lets_a_client_make_a_control_token() {
    let files = ["data/templates/alternating", "data/templates/channels", "data/templates/drops-reasoning", "agents/template"];
    for file in files {
        check_template(file, &std::fs::read_to_string(in_repository(&format!("tests/{file}.jinja"))).unwrap());
    }
    for model_type in ["deepseek_v32", "deepseek_v4"] {
        let model = model_of(json!({"model_type": model_type}), None, &[]);
        check_template(model_type, &model.text.unwrap().template_traits(true).unwrap().source);
    }
    check_template("all fields", SHOWS_ALL);
    check_template("open tags", OPEN_TAGS);
}

#[test]
fn no_tokenizer_lets_a_client_make_a_control_token() {
    let folders = ["vision/gemma3", "vision/idefics3", "vision/qwen3_5", "vision/qwen3_vl"];
    let folders = folders.map(|folder| in_repository(&format!("tests/data/{folder}")));
    for path in folders.iter().map(PathBuf::as_path).chain([DEMO.path()]) {
        let open = || {
            let mut model = Checkpoint::open_weights_optional(path).unwrap();
            model.config.max_positions = CONTEXT_TOKENS;
            model
        };
        let model = open();
        let codec = model.text.as_ref().unwrap();
        let special = (0..model.config.vocab_size as u32).filter(|id| codec.is_special(*id));
        let markers: Vec<String> = special.filter_map(|id| codec.piece(id)).collect();
        assert!(check(&path.display().to_string(), &model, &sanitizing(open(), false), &markers) > 0);
    }
}
