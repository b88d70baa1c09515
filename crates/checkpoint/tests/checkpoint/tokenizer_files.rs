//! Tokenizers and templates that are spread over other files than tokenizer.json and tokenizer_config.json.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

use crate::common::{alphabet, tiny};
use millrace_checkpoint::{ChatOptions, Checkpoint};
use serde_json::{Map, Value, json};

/// The tiny model's configuration with these files.
fn open(files: &[(&str, Vec<u8>)]) -> Checkpoint {
    let directory = tempfile::tempdir().unwrap();
    let mut config: Value = serde_json::from_slice(&std::fs::read(tiny().join("config.json")).unwrap()).unwrap();
    config["vocab_size"] = 300.into();
    for (name, bytes) in files.iter().chain([&file("config.json", config)]) {
        let path = directory.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, bytes).unwrap();
    }
    Checkpoint::open_weights_optional(directory.path()).unwrap()
}

fn file(name: &str, content: Value) -> (&str, Vec<u8>) {
    (name, content.as_str().map_or_else(|| content.to_string(), str::to_owned).into_bytes())
}

/// The bytes, `ab` (256) and `<s>` (257).
fn vocab() -> Value {
    alphabet().into_iter().chain(["ab".into(), "<s>".into()]).zip((0..).map(Value::from)).collect::<Map<_, _>>().into()
}

fn tokenizer() -> (&'static str, Vec<u8>) {
    let bytes = json!({"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true, "use_regex": true});
    let model = json!({"type": "BPE", "vocab": vocab(), "merges": [["a", "b"]]});
    file("tokenizer.json", json!({"version": "1.0", "pre_tokenizer": bytes, "decoder": bytes, "model": model}))
}

fn encode(model: &Checkpoint, text: &str) -> Vec<u32> {
    model.text.as_ref().unwrap_or_else(|| panic!("{:?}", model.text_absent())).encode(text).unwrap()
}

#[test]
fn added_tokens_come_from_any_file_that_lists_them() {
    let decoder =
        json!({"259": {"content": "<b>"}, "257": {"content": "<s>", "special": true}, "258": {"content": "<a>", "special": true}});
    let newer = vec![file("tokenizer_config.json", json!({"added_tokens_decoder": decoder}))];
    let older = vec![
        file("added_tokens.json", json!({"<b>": 259, "<a>": 258})),
        file("special_tokens_map.json", json!({"pad_token": {"content": "<s>"}, "additional_special_tokens": ["<a>"]})),
    ];
    let split = [file("vocab.json", vocab()), file("merges.txt", json!("#version: 0.2\r\na b\r\n"))];
    for listed in [newer, older] {
        for base in [&[tokenizer()][..], &split] {
            let model = open(&[base, &listed].concat());
            assert_eq!(encode(&model, "<s>ab<a><b>"), [257, 256, 258, 259]);
            assert_eq!(model.text.unwrap().decode(&[257, 256, 258, 259], true).unwrap(), "ab<b>");
        }
    }
}

#[test]
fn special_tokens_and_templates_come_from_any_file_that_has_them() {
    let model = open(&[
        tokenizer(),
        file("special_tokens_map.json", json!({"eos_token": {"content": "<s>"}})),
        file("tokenizer_config.json", json!({"pad_token": "ab", "extra_special_tokens": {"image_token": "<i>"}})),
        file(
            "chat_template.json",
            json!({"chat_template": "{{ eos_token }}{{ pad_token }}{{ image_token }}{{ unk_token is defined }}"}),
        ),
        file("additional_chat_templates/tool_use.jinja", json!("{{ tools | length }}")),
    ]);
    assert_eq!(model.config.eos, [2, 257]);
    let (text, chat) = (model.text.as_ref().unwrap(), json!([{"role": "user", "content": "x"}]));
    assert_eq!(text.render_chat(&chat).unwrap(), "<s>ab<i>False");
    let (tools, mut options) = ([json!({})], ChatOptions::default());
    options.tools = &tools;
    assert_eq!(text.render_chat_with(&chat, &options).unwrap(), "1");
    assert_eq!(model.tokenizer_digest(), open(&[tokenizer()]).tokenizer_digest());
}

/// A `ModelProto` with a few pieces. Every length in it is below 128, so it takes one byte.
fn sentencepiece(model_type: u8) -> (&'static str, Vec<u8>) {
    let field = |tag: u8, bytes: &[u8]| [&[tag << 3 | 2, bytes.len() as u8], bytes].concat();
    let pieces = [("<unk>", 2), ("<s>", 3), ("</s>", 3), ("<0x21>", 6), ("ab", 1), ("▁ab", 1), ("▁", 1), ("a", 1), ("b", 1)];
    let pieces = pieces.iter().zip(0u8..).flat_map(|((text, kind), place)| {
        field(1, &[&field(1, text.as_bytes())[..], &[0x15], &(-f32::from(place)).to_le_bytes(), &[0x18, *kind]].concat())
    });
    ("tokenizer.model", pieces.chain(field(2, &[0x18, model_type])).chain(field(3, &[0x20, 0])).collect())
}

#[test]
fn a_sentencepiece_model_is_read() {
    let model = open(&[sentencepiece(2), file("tokenizer_config.json", json!({"add_bos_token": true}))]);
    assert_eq!(encode(&model, "ab b!</s>ab"), [1, 5, 6, 8, 3, 2, 4]);
    let text = model.text.unwrap();
    assert_eq!(text.decode(&[1, 5, 6, 8, 3], true).unwrap(), "ab b!");
    assert_eq!([5, 3, 2].map(|id| text.token_bytes(id)), [&b" ab"[..], b"!", b"</s>"]);
    let legacy = open(&[sentencepiece(2), file("tokenizer_config.json", json!({"legacy": true}))]);
    assert_eq!(encode(&legacy, "</s>ab"), [2, 5]);
}

#[test]
fn vocabularies_that_cannot_be_used_leave_a_model_for_token_ids() {
    let split = |merges: &str, class: &str| {
        let settings = file("tokenizer_config.json", json!({"tokenizer_class": class}));
        vec![file("vocab.json", vocab()), file("merges.txt", json!(merges)), settings]
    };
    for (files, words) in [
        (vec![sentencepiece(1)], "only BPE"),
        (vec![file("tokenizer.model", json!("IQ== 0\nIg== 1\n"))], "tokenizer.model"),
        (split("b a", "GPT2Tokenizer"), "b a merges to no token"),
        (split("a b", "CLIPTokenizer"), "CLIPTokenizer"),
    ] {
        assert!(open(&files).text_absent().unwrap().contains(words), "{words}");
    }
}
