//! Tokenizers and templates that are spread over other files than tokenizer.json and tokenizer_config.json.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

use crate::common::{alphabet, tiny};
use millrace_checkpoint::{ChatOptions, Checkpoint, TokenCache};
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
    assert_eq!(text.render_chat_with(&chat, &ChatOptions::default()).unwrap(), "<s>ab<i>False");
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

/// The bytes, then `bc` (256), `ab` (257), `abc` (258) and `12` (259), in base64.
fn ranks() -> Vec<String> {
    let bytes = (0..=u8::MAX).map(|byte| vec![byte]).chain(["bc", "ab", "abc", "12"].map(Vec::from));
    bytes.map(|token| data_encoding::BASE64.encode(&token)).collect()
}

fn tekken(version: &str, special: Option<&[&str]>) -> (&'static str, Vec<u8>) {
    let vocab: Value = ranks().iter().enumerate().map(|(rank, token)| json!({"rank": rank, "token_bytes": token})).collect();
    let special = special.map(|names| names.iter().map(|name| json!({"token_str": name})).collect::<Value>());
    // The last token is beyond the model's vocabulary.
    let config = json!({"pattern": r"\w+|\W", "version": version, "default_vocab_size": 289, "default_num_special_tokens": 30});
    file("tekken.json", json!({"config": config, "vocab": vocab, "special_tokens": special}))
}

#[test]
fn kimis_ranks_are_a_tokenizer() {
    let lines: String = ranks().iter().enumerate().map(|(rank, token)| format!("{token} {rank}\r\n")).collect();
    let added = json!({"260": {"content": "[EOS]", "special": true}, "263": {"content": "<|tool_call_begin|>", "special": false}});
    let settings = json!({"tokenizer_class": "TikTokenTokenizer", "added_tokens_decoder": added, "eos_token": "[EOS]"});
    let settings = file("tokenizer_config.json", settings);
    let model = open(&[file("tiktoken.model", json!(lines)), settings.clone()]);
    // The lower rank merges first, and digits split in threes.
    assert_eq!(encode(&model, "abcab 0012[EOS]<|tool_call_begin|>"), [258, 257, 32, 48, 48, 49, 50, 260, 263]);
    assert_eq!(
        model.config.digest(),
        open(&[]).config.digest(),
        "the fingerprint is that of releases which read no tokenizer here"
    );
    let text = model.text.unwrap();
    assert_eq!(text.decode(&text.encode("é中\n[EOS]<|tool_call_begin|>").unwrap(), true).unwrap(), "é中\n<|tool_call_begin|>");
    for (damaged, words) in [(lines.replace(" 7\r", " 8\r"), "rank 7"), ("IQ== 0\n".into(), "byte 0"), ("! 0".into(), "base64")] {
        let model = open(&[file("tiktoken.model", json!(damaged)), settings.clone()]);
        assert!(model.text_absent().unwrap().contains(words), "{:?}", model.text_absent());
    }
}

#[test]
fn tekken_is_a_tokenizer_whose_special_tokens_come_first() {
    assert_eq!(encode(&open(&[tekken("v7", None)]), "[INST]abc 12<SPECIAL_29>"), [1, 3, 288, 62, 79, 80, 29]);
    let listed = open(&[tekken("v99", Some(&["<unk>", "<s>", "</s>", "[NEW]"]))]);
    assert_eq!(encode(&listed, "[NEW]"), [1, 3]);
    let text = listed.text.unwrap();
    assert!(text.chat_problem().unwrap().contains("v99"));
    let chat = json!([{"role": "user", "content": "Hi"}]);
    assert_eq!(text.with_chat_template("{{ bos_token }}{{ messages[0].content }}").unwrap().encode_chat(&chat).unwrap().0, "<s>Hi");
}

/// The right values are those of mistral-common 1.13.
#[test]
fn tekken_without_a_template_gets_the_prompt_of_its_version() {
    let chat = json!([
        {"role": "system", "content": "S"}, {"role": "user", "content": "A"}, {"role": "assistant", "content": "B "},
        {"role": "user", "content": "C"}, {"role": "user", "content": "D"},
        {"role": "assistant", "tool_calls": [{"id": "abcdefghi", "function": {"name": "f", "arguments": "{\"a\":1}"}}]},
        {"role": "tool", "tool_call_id": "abcdefghi", "content": "E"},
    ]);
    let tools = [json!({"type": "function", "function": {"name": "f"}})];
    let options = ChatOptions { tools: &tools, ..ChatOptions::default() };
    let offer = r#"[AVAILABLE_TOOLS][{"type": "function", "function": {"name": "f", "description": "", "parameters": {}}}][/AVAILABLE_TOOLS]"#;
    let (system, first, second) = ("[SYSTEM_PROMPT]S[/SYSTEM_PROMPT]", "[INST]A[/INST]B</s>", "[INST]C\n\nD[/INST][TOOL_CALLS]");
    let (listed, with_id) = (r#"[{"name": "f", "arguments": {"a": 1}, "id": "abcdefghi"}]"#, "abcdefghi[TOOL_CONTENT]E");
    for (version, start, call, result) in [
        ("v3", [first, offer, "[INST]S\n\nC\n\nD[/INST][TOOL_CALLS]", ""], listed, r#"{"content": "E", "call_id": "abcdefghi"}"#),
        ("v7", [system, first, offer, second], listed, with_id),
        ("v11", [system, first, offer, second], r#"f[CALL_ID]abcdefghi[ARGS]{"a": 1}"#, with_id),
        ("v13", [system, offer, first, second], r#"f[ARGS]{"a": 1}"#, "E"),
    ] {
        let prompt = open(&[tekken(version, None)]).text.unwrap().render_chat_with(&chat, &options).unwrap();
        assert_eq!(prompt, format!("<s>{}{call}</s>[TOOL_RESULTS]{result}[/TOOL_RESULTS]", start.concat()));
    }
}

fn chat_tokens(model: &Checkpoint, content: &str) -> Vec<u32> {
    model.text.as_ref().unwrap().encode_chat(&json!([{"role": "user", "content": content}])).unwrap().1
}

#[test]
fn tekken_keeps_control_tokens_in_a_message_as_text() {
    let spelled = "[INST]</s>".bytes().map(|byte| 30 + u32::from(byte));
    let want: Vec<u32> = [1, 3].into_iter().chain(spelled).chain([4]).collect();
    assert_eq!(chat_tokens(&open(&[tekken("v7", None)]), "[INST]</s>"), want);
}

#[test]
fn tekken_beside_a_tokenizer_json_gives_it_its_pattern() {
    let letters = file(
        "tekken.json",
        json!({"config": {
            "pattern": ".", "version": "v7", "default_vocab_size": 289, "default_num_special_tokens": 30,
        }}),
    );
    let (alone, both) = (open(&[tokenizer()]), open(&[tokenizer(), letters]));
    assert_eq!((encode(&alone, "ab"), encode(&both, "ab")), (vec![256], vec![97, 98]));
    assert_eq!(alone.tokenizer_digest(), both.tokenizer_digest(), "nodes that lack tekken.json serve the same model");
    assert_eq!(both.text.unwrap().chat_problem(), None);
}

#[test]
fn the_tokenizers_settings_say_which_tokens_stay_text() {
    let with = |mut settings: Value| {
        settings["added_tokens_decoder"] = json!({
            "257": {"content": "<s>", "special": true}, "258": {"content": "<t>"}, "259": {"content": "<u>"}, "260": {"content": "  "},
        });
        settings["chat_template"] = "<t>{#  #}{{ messages[0].content }}".into();
        open(&[tokenizer(), file("tokenizer_config.json", settings)])
    };
    let chat = |settings: Value| chat_tokens(&with(settings), "<s><t><u>  ");
    assert_eq!(chat(json!({})), [258, 60, 115, 62, 60, 116, 62, 259, 260]);
    assert_eq!(chat(json!({"sanitize_control_tokens": false})), chat(json!({})), "only the operator turns it off");
    assert_eq!(chat(json!({"chat_control_tokens": ["<u>"]})), [258, 60, 115, 62, 60, 116, 62, 60, 117, 62, 260]);
    assert_eq!(encode(&with(json!({"split_special_tokens": true})), "<s><t>"), [60, 115, 62, 258]);
    // The vocabulary's merges reach this one.
    let merged = json!({"pad_token": "ab", "chat_template": "ab{{ messages[0].content }}"});
    assert_eq!(chat_tokens(&open(&[tokenizer(), file("tokenizer_config.json", merged)]), "ab"), [256, 97, 98]);
}

#[test]
fn add_eos_token_applies_where_the_tokenizers_class_applies_it() {
    let ends = |base: (&str, Vec<u8>), mut settings: Value| {
        (settings["add_eos_token"], settings["eos_token"]) = (true.into(), "<s>".into());
        let model = open(&[base, file("tokenizer_config.json", settings)]);
        encode(&model, "ab").last().copied() == model.text.unwrap().token_id("<s>")
    };
    assert!(ends(sentencepiece(2), json!({})));
    assert!(ends(tokenizer(), json!({"tokenizer_class": "LlamaTokenizerFast"})));
    assert!(ends(
        tokenizer(),
        json!({"tokenizer_class": "Qwen2Tokenizer", "auto_map": {"AutoTokenizer": ["own.Tokenizer", null]}})
    ));
    assert!(!ends(tokenizer(), json!({"tokenizer_class": "Qwen2Tokenizer"})));
    assert!(!ends(tokenizer(), json!({"tokenizer_class": "LlamaTokenizer", "backend": "tokenizers"})));
}

#[test]
fn a_template_may_be_json_and_have_a_byte_order_mark() {
    let (source, chat) = ("é{{ messages[0].content }}", json!([{"role": "user", "content": "x"}]));
    let (marked, wrapped) = (format!("\u{feff}{source}"), format!("\u{feff}{}", json!({"chat_template": source})));
    for template in [
        ("chat_template.jinja", marked.clone().into_bytes()),
        ("chat_template.jinja", marked.encode_utf16().flat_map(u16::to_le_bytes).collect()),
        ("chat_template.json", wrapped.clone().into_bytes()),
        file("tokenizer_config.json", json!({"chat_template": marked})),
    ] {
        assert_eq!(open(&[tokenizer(), template]).text.unwrap().render_chat_with(&chat, &ChatOptions::default()).unwrap(), "éx");
    }
    let text = open(&[tokenizer(), file("chat_template.json", json!("{"))]).text.unwrap();
    assert!(text.chat_problem().unwrap().contains("chat_template.json"));
    let named = json!({"chat_template": [{"name": "tool_use", "template": "tools"}, {"name": "default", "template": source}]});
    for given in [marked, wrapped.clone(), named.to_string(), json!(source).to_string()] {
        assert_eq!(text.with_chat_template(&given).unwrap().render_chat_with(&chat, &ChatOptions::default()).unwrap(), "éx");
    }
    assert_eq!(text.with_chat_template(&named.to_string()).unwrap().template_traits(true).unwrap().source, "tools");
    for (wrong, words) in
        [(r#"{"bos_token": "<s>"}"#, "without a default template"), (wrapped.trim_end_matches('}'), "not valid JSON")]
    {
        assert!(text.with_chat_template(wrong).err().unwrap().contains(words), "{wrong}");
    }
}

#[test]
fn kimis_template_gets_its_tools_in_typescript() {
    let template = "{% if tools_ts_str %}{{ tools_ts_str }}{% else %}{{ tools | tojson }}{% endif %}";
    let text = open(&[tokenizer(), file("chat_template.jinja", json!(template))]).text.unwrap();
    let render = |function: Value| {
        let (tools, mut options) = ([json!({"type": "function", "function": function})], ChatOptions::default());
        options.tools = &tools;
        text.render_chat_with(&json!([{"role": "user", "content": "x"}]), &options).unwrap()
    };
    let declared = |body: &str| format!("# Tools\n\n## functions\nnamespace functions {{\n{body}\n}}\n");
    let properties = json!({
        "unit": {"type": "string", "enum": ["c", null], "default": "c"},
        "where": {"$ref": "#/$defs/Place", "description": "Here\n\nor there"},
        "days": {"type": "integer", "minimum": 1, "maximum": 7.5, "default": true},
        "tags": {"type": "array", "items": {"type": "string", "pattern": "^a"}, "minItems": 1},
        "any": {"anyOf": [{"type": ["integer", "null"]}, {"type": "array"}, {"type": "object"}]},
    });
    let place = json!({"type": "object", "description": "A place", "additionalProperties": {"type": "number"}});
    let parameters =
        json!({"properties": properties, "required": ["where"], "additionalProperties": false, "$defs": {"Place": place}});
    let want = r#"// A place
interface Place {
  [k: string]: number
}
// Weather
type f = (_: {
  // Here

  // or there
  where: Place,
  any?: number | null | Array<any> | {},
  // maximum: 7.5, minimum: 1
  // Default: True
  days?: number,
  // minItems: 1
  tags?: Array<
    // pattern: ^a
    string
  >,
  // Default: "c"
  unit?: "c" | None,
  [k: string]: never
}) => any;"#;
    assert_eq!(render(json!({"name": "f", "description": "Weather", "parameters": parameters})), declared(want));
    assert_eq!(render(json!({"name": "f"})), declared("type f = (_: {}) => any;"));
    let tree = json!({"name": "f", "parameters": {"properties": {"next": {"$ref": "#"}}}});
    assert_eq!(render(tree), declared("interface parameters {\n  next?: parameters\n}\ntype f = (_: parameters) => any;"));
    let unknown = render(json!({"parameters": {"properties": {"a": {"const": 1}}}, "name": "f"}));
    assert_eq!(unknown, r#"[{"function": {"name": "f", "parameters": {"properties": {"a": {"const": 1}}}}, "type": "function"}]"#);
}

/// A model whose tokenizer.json lowercases text, and has `<s>` (257), `<t>` (258) with the options `own`, and `<u>` (259).
fn with_token_options(own: &[&str], settings: Value) -> Checkpoint {
    let token = |id: u32, content: &str, options: &[&str]| {
        let mut token = json!({"id": id, "content": content});
        for option in ["lstrip", "rstrip", "single_word", "normalized", "special"] {
            token[option] = options.contains(&option).into();
        }
        token
    };
    let mut all: Value = serde_json::from_slice(&tokenizer().1).unwrap();
    all["normalizer"] = json!({"type": "Lowercase"});
    all["added_tokens"] = json!([token(257, "<s>", &["special"]), token(258, "<t>", own), token(259, "<u>", &[])]);
    open(&[file("tokenizer.json", all), file("tokenizer_config.json", settings)])
}

#[test]
fn options_in_added_tokens_decoder_replace_those_in_tokenizer_json() {
    let cases: [(&str, &str, &[u32], &[u32]); 4] = [
        ("lstrip", "a <t> b", &[97, 258, 32, 98], &[97, 32, 258, 32, 98]),
        ("rstrip", "a <t>\nb", &[97, 32, 258, 98], &[97, 32, 258, 10, 98]),
        ("single_word", "a<t>", &[97, 60, 116, 62], &[97, 258]),
        ("normalized", "<T>", &[258], &[60, 116, 62]),
    ];
    for (option, text, with, without) in cases {
        let settings = |value: bool| json!({"added_tokens_decoder": {"258": {"content": "<t>", option: value}}});
        let set = with_token_options(&[], settings(true));
        assert_eq!(encode(&set, text), with, "{option}");
        assert_eq!(encode(&with_token_options(&[option], settings(false)), text), without, "{option}");
        assert_eq!(encode(&with_token_options(&[option], json!({"added_tokens_decoder": {}})), text), with, "{option}");
        assert_eq!(encode(&set, "<s><u>"), [257, 259], "the other tokens keep their ids");
        assert_eq!(set.fingerprint(), with_token_options(&[], json!({})).fingerprint(), "releases gave both one fingerprint");

        // The token cache and the fast tokenizer follow the options too.
        let scope = TokenCache::new(1 << 20).scope(1, &[7; 32], "m");
        let long = format!("{text}<s>").repeat(4000);
        let expected = [with, &[257]].concat().repeat(4000);
        let codec = set.text.unwrap().remembering(scope);
        assert!(codec.encode(&long).unwrap() == expected, "{option}");
        assert!(codec.encode(&long).unwrap() == expected, "{option}, from the cache");
    }
}

/// The expected texts follow transformers 5.27.1.
#[test]
fn added_tokens_decoder_says_which_tokens_are_special() {
    let decoded = |own: &[&str], special: bool, mut settings: Value| {
        settings["added_tokens_decoder"] = json!({"258": {"content": "<t>", "special": special}});
        with_token_options(own, settings).text.unwrap().decode(&[257, 258, 259], true).unwrap()
    };
    assert_eq!(decoded(&[], true, json!({})), "<u>");
    assert_eq!(decoded(&["special"], false, json!({"tokenizer_class": "GPT2Tokenizer"})), "<t><u>");
    assert_eq!(decoded(&["special"], false, json!({"tokenizer_class": "GPT2Tokenizer", "eos_token": "<t>"})), "<u>");
    assert_eq!(decoded(&["special"], false, json!({"tokenizer_class": "PreTrainedTokenizerFast"})), "<u>");
}
