//! The flags for what a request leaves out.

use clap::Parser;
use millrace_api::adapters::Api;
use millrace_api::defaults::DefaultArgs;
use millrace_api::generation::{Context, Generation};
use millrace_api::request::Rules;
use millrace_checkpoint::Checkpoint;
use millrace_checkpoint::vision::Processor;
use serde_json::{Value, json};

use crate::model_with;

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    defaults: DefaultArgs,
}

fn apply(model: &mut Checkpoint, line: &str) -> Result<Option<&'static str>, String> {
    Line::try_parse_from(["program"].into_iter().chain(line.split(' '))).unwrap().defaults.apply(model)
}

fn chat(model: &Checkpoint, mut body: Value) -> Generation {
    body["messages"] = json!([{"role": "user", "content": "Hi"}]);
    let rules = Rules { checkpoint: model, model: "m", answer_max: 0, tokens_max: 1 << 20 };
    Api::Chat.accept(&Context::from(rules), body.as_object().unwrap()).unwrap().0
}

#[test]
fn a_request_wins_over_default_template_variables() {
    let mut model = model_with("{{ messages[0].content }} {{ enable_thinking }} {{ style }}", &[]);
    apply(&mut model, r#"--default-chat-template-kwargs {"enable_thinking":false,"style":"dry"}"#).unwrap();
    let prompt = |body| model.text.as_ref().unwrap().decode(&chat(&model, body).prompts[0], false).unwrap();
    assert_eq!(prompt(json!({})), "Hi False dry");
    assert_eq!(prompt(json!({"chat_template_kwargs": {"style": "wet", "enable_thinking": null}})), "Hi False wet");
    assert_eq!(prompt(json!({"reasoning_effort": "high"})), "Hi True dry");
}

#[test]
fn sampling_defaults_are_replaced_overridden_and_dropped() {
    let (mut model, dir) = (model_with("{{ messages[0].content }}", &[]), tempfile::tempdir().unwrap());
    let (file, other) = (dir.path().join("generation_config.json"), format!("--generation-config {}", dir.path().display()));
    assert!(apply(&mut model, &other).unwrap_err().contains("does not exist"));
    std::fs::write(&file, r#"{"eos_token_id": 5}"#).unwrap();
    assert!(apply(&mut model, &other).unwrap_err().contains("eos_token_id 5"));
    std::fs::write(&file, r#"{"temperature": 0.25, "top_k": 7}"#).unwrap();
    apply(&mut model, &format!(r#"{other} --override-generation-config {{"top_k":3,"presence_penalty":1.5,"max_new_tokens":9}}"#))
        .unwrap();
    let Generation { sampling, extras, .. } = chat(&model, json!({"max_tokens": 100}));
    assert_eq!((sampling.temperature, sampling.top_k, sampling.max_new, extras.options.logits.presence_penalty), (0.25, 3, 9, 1.5));
    assert_eq!(chat(&model, json!({"top_k": 2})).sampling.top_k, 2);
    apply(&mut model, "--generation-config vllm").unwrap();
    let sampling = chat(&model, json!({})).sampling;
    assert_eq!((sampling.temperature, sampling.top_k, sampling.eos), (1.0, 0, vec![0]));
    for (fields, problem) in [(r#"{"top_p":2}"#, "top_p must be from 0 to 1"), (r#"{"num_beams":2}"#, "num_beams is not supported")]
    {
        assert!(apply(&mut model, &format!("--override-generation-config {fields}")).unwrap_err().contains(problem));
    }
}

#[test]
fn processor_arguments_are_checked_against_the_model() {
    let mut model = Checkpoint::open(concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/data/vision/qwen3_vl").as_ref()).unwrap();
    let line = r#"--mm-processor-kwargs {"max_pixels":512}"#;
    assert_eq!(apply(&mut model, line), Ok(None));
    let (default, own) = (model.request_defaults.processor.unwrap(), model.vision().unwrap().unwrap().processor);
    assert!(matches!(default, Processor::Area { max_pixels: 512, .. }));
    let larger = default.within(own, json!({"max_pixels": 600}).as_object().unwrap());
    assert!(matches!(larger, Ok(Processor::Area { max_pixels: 600, .. })), "{larger:?}");
    assert!(apply(&mut model, r#"--mm-processor-kwargs {"fps":1}"#).unwrap_err().contains("fps is not supported"));
    assert!(apply(&mut model_with("", &[]), line).unwrap().unwrap().contains("takes no images"));
}
