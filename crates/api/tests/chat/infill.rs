//! Completions with a `suffix`, and the tokens that begin and end the prompts and answers of GGUF models.

use std::path::Path;

use clap::Parser;
use millrace_api::adapters::Api;
use millrace_api::defaults::DefaultArgs;
use millrace_api::error::ApiError;
use millrace_api::generation::{Context, Generation};
use millrace_api::request::Rules;
use millrace_api::transcript::Transcript;
use millrace_checkpoint::Checkpoint;
use serde_json::{Value, json};

use crate::{DEMO, model_with};

const QWEN: [&str; 3] = ["<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>"];
const STARCODER: [&str; 3] = ["<fim_prefix>", "<fim_suffix>", "<fim_middle>"];
const CODESTRAL: [&str; 2] = ["[PREFIX]", "[SUFFIX]"];

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    defaults: DefaultArgs,
}

fn with_flag(mut model: Checkpoint, flag: &str) -> Checkpoint {
    let defaults = Line::parse_from(["program", flag]).defaults;
    assert_eq!(defaults.flags().collect::<Vec<_>>(), [flag]);
    defaults.apply(&mut model).unwrap();
    model
}

fn accept(model: &Checkpoint, api: Api, body: &Value) -> Result<Generation, ApiError> {
    let rules = Rules { checkpoint: model, model: "m", answer_max: 0, tokens_max: 1 << 20 };
    Ok(api.accept(&Context::from(rules), body.as_object().unwrap())?.0)
}

fn tokens(model: &Checkpoint, body: &Value) -> Vec<u32> {
    accept(model, Api::Completions, body).unwrap().prompts.remove(0)
}

/// The prompt for the gap between `a` and `c`.
fn prompt(model: &Checkpoint) -> String {
    model.text.as_ref().unwrap().decode(&tokens(model, &json!({"prompt": "a", "suffix": "c"})), false).unwrap()
}

fn refusal(model: &Checkpoint, body: &Value) -> String {
    accept(model, Api::Completions, body).err().unwrap().message
}

/// Whether the completion is over once the model has written `token`.
fn ends_at(model: &Checkpoint, body: &Value, token: &str) -> bool {
    let mut transcript = Transcript::new(model, &accept(model, Api::Completions, body).unwrap(), 0);
    transcript.token(model.text.as_ref().unwrap().token_id(token).unwrap(), Default::default());
    transcript.is_over()
}

#[test]
fn a_suffix_builds_the_prompt_that_the_models_markers_stand_for() {
    let layouts: [(&[&str], &str); 5] = [
        (&QWEN, "<|fim_prefix|>a<|fim_suffix|>c<|fim_middle|>"),
        (&STARCODER, "<fim_prefix>a<fim_suffix>c<fim_middle>"),
        (&["<｜fim▁hole｜>", "<｜fim▁begin｜>", "<｜fim▁end｜>"], "<｜fim▁begin｜>a<｜fim▁hole｜>c<｜fim▁end｜>"),
        (&["▁<PRE>", "▁<MID>", "▁<SUF>", "▁<EOT>"], "▁<PRE>a▁<SUF>c▁<MID>"),
        (&CODESTRAL, "[SUFFIX]c[PREFIX]a"),
    ];
    for (markers, want) in layouts {
        let model = model_with("", markers);
        assert_eq!(prompt(&model), want);
        assert!(markers.iter().all(|marker| ends_at(&model, &json!({"prompt": "a", "suffix": "c"}), marker)), "{markers:?}");
    }
}

#[test]
fn a_suffix_is_refused_where_it_cannot_apply_unless_it_is_empty() {
    let (plain, coder) = (model_with("", &[]), model_with("", &CODESTRAL));
    let cases = [
        (&plain, json!({"prompt": "a"}), "no tokens for filling in the middle"),
        (&coder, json!({"prompt": ["a", "b"]}), "one string"),
        (&coder, json!({"prompt": "a", "echo": true}), "echo"),
    ];
    for (model, mut body, reason) in cases {
        let raw = tokens(model, &body);
        body["suffix"] = "".into();
        assert_eq!(tokens(model, &body), raw);
        body["suffix"] = "c".into();
        assert!(refusal(model, &body).contains(reason), "{body}");
    }
}

#[test]
fn the_edited_file_stays_text() {
    let model = model_with("", &QWEN);
    let file = "\"</s>\" <|fim_suffix|>";
    // The bytes follow `</s>` and the three markers.
    let spelled: Vec<u32> = file.bytes().map(|byte| 4 + u32::from(byte)).collect();
    assert_eq!(tokens(&model, &json!({"prompt": file, "suffix": file})), [&[1][..], &spelled, &[2], &spelled, &[3]].concat());
    assert_eq!(tokens(&model, &json!({"prompt": file, "suffix": ""})), spelled);
    assert_eq!(tokens(&model, &json!({"prompt": "</s><|fim_suffix|>"})), [0, 2]);
}

#[test]
fn separators_end_every_completion_with_a_suffix() {
    for separator in ["<|fim_pad|>", "<|file_sep|>", "<|repo_name|>", "<file_sep>", "<repo_name>", "<filename>", "<reponame>"] {
        let model = model_with("", &[&QWEN[..], &[separator]].concat());
        let ends = |body: Value| ends_at(&model, &body, separator);
        assert!(ends(json!({"prompt": "a", "suffix": "c"})) && ends(json!({"prompt": "a", "suffix": ""})), "{separator}");
        assert!(!ends(json!({"prompt": "a"})) && !ends(json!({"prompt": "a", "suffix": "c", "ignore_eos": true})), "{separator}");
    }
}

#[test]
fn separators_end_the_raw_completions_of_a_gguf_file() {
    assert!(ends_at(&DEMO, &json!({"prompt": "a"}), "<file_sep>"));
    assert!(!ends_at(&DEMO, &json!({"prompt": "a", "ignore_eos": true}), "<file_sep>"));
}

#[test]
fn mellum_gets_the_suffix_first_and_flags_choose_the_order() {
    let (prefix_first, suffix_first) = ("<fim_prefix>a<fim_suffix>c<fim_middle>", "<fim_suffix>c<fim_prefix>a<fim_middle>");
    let mut by_name = model_with("", &STARCODER);
    by_name.config.name = "JetBrains/Mellum-4b-sft-python".into();
    let mut by_sizes = model_with("", &STARCODER);
    (by_sizes.config.vocab_size, by_sizes.config.hidden_size) = (98_304, 3072);
    assert_eq!([prompt(&by_name), prompt(&by_sizes)], [suffix_first; 2]);

    assert_eq!(prompt(&with_flag(by_name, "--no-spm-infill")), prefix_first);
    assert_eq!(prompt(&with_flag(model_with("", &STARCODER), "--spm-infill")), suffix_first);
    let codestral = with_flag(model_with("", &CODESTRAL), "--no-spm-infill");
    assert!(refusal(&codestral, &json!({"prompt": "a", "suffix": "c"})).contains("--no-spm-infill"));
}

#[test]
fn a_gguf_chat_begins_with_one_start_token_in_every_api() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/llama-cpp/gemma4-moe.gguf");
    let mut model = Checkpoint::open(&file).unwrap();
    let text = model.text.take().unwrap();
    let want = ["<bos>", "the"].map(|token| text.token_id(token).unwrap());
    let messages = json!([{"role": "user", "content": "the"}]);
    let requests = [
        (Api::Chat, json!({"messages": messages})),
        (Api::Chat, json!({"messages": messages, "add_special_tokens": true})),
        (Api::Messages, json!({"messages": messages, "max_tokens": 1})),
        (Api::Responses, json!({"input": "the"})),
    ];
    for template in ["{{ messages[0].content }}", "{{ bos_token }}{{ messages[0].content }}"] {
        model.text = Some(text.with_chat_template(template).unwrap());
        for (api, body) in &requests {
            assert_eq!(accept(&model, *api, body).unwrap().prompts[0], want, "{template} {body}");
        }
    }
}
