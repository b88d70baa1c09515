//! Trained models, in the files that their makers published, against transformers (`data/make_published.py`). Unlike tiny random models they have real
//! tokenizers, and a few activations that are far larger than all others.
#![allow(clippy::unwrap_used)]

use std::path::PathBuf;

use millrace_checkpoint::Checkpoint;
use millrace_model::Compute;
use millrace_options::Switch;
use millrace_types::layout::Dtype;
use serde_json::Value;

use crate::support::{LOGITS_TOLERANCE, Sequence, load, published, read_golden, repository, run, sequences, settings};

const MODELS: [&str; 2] = ["smollm2-135m-instruct", "gpt2"];

fn rows(model: &str) -> PathBuf {
    repository().join(format!("crates/model/tests/data/{model}.jsonl"))
}

/// All rows together and in chunks, each told the reference's tokens.
fn answers(model: &str, dtype: Dtype) -> Vec<Sequence> {
    let mut engine = load(&published(model), settings(dtype, Compute { switch: Switch::Never, ..Compute::fixed(2) }));
    let mut all = sequences(&read_golden(&rows(model)), &engine);
    all.iter_mut().for_each(|sequence| sequence.forced = true);
    run(&mut engine, &mut all, 100);
    all
}

fn check_prompts(model: &str) {
    let text = Checkpoint::open(&published(model)).unwrap().text.unwrap();
    for line in std::fs::read_to_string(rows(model)).unwrap().lines() {
        let row: Value = serde_json::from_str(line).unwrap();
        let ids = match row["prompt"].as_str() {
            Some(prompt) => text.encode(prompt).unwrap(),
            None => text.encode_chat(&row["messages"]).unwrap().1,
        };
        assert_eq!(Value::from(ids), row["prompt_ids"], "{model} {}", row["name"]);
    }
}

fn check_f32(model: &str) {
    for Sequence { golden, output, logits_first, .. } in answers(model, Dtype::F32) {
        golden.assert_same(&output, model);
        // Log-probabilities are logits less one constant.
        let constants: Vec<f32> = golden.top[0].iter().map(|(token, log)| logits_first[*token as usize] - log).collect();
        assert!(constants.iter().all(|c| (c - constants[0]).abs() < LOGITS_TOLERANCE), "{model} {}: {constants:?}", golden.name);
    }
}

#[test]
fn texts_and_chats_become_the_reference_tokens() {
    MODELS.into_iter().for_each(check_prompts);
}

#[test]
#[ignore = "needs gigabytes of weights: make test-weights"]
fn a_larger_model_gives_the_reference_tokens_and_logits() {
    let model = std::env::var("MILLRACE_WEIGHTS").expect("MILLRACE_WEIGHTS names the model");
    check_prompts(&model);
    check_f32(&model);
}

mod slow {
    use super::*;

    #[test]
    fn bf16_gives_tokens_that_the_reference_finds_about_as_likely() {
        // GPT-2's logits are about -100, where one step of bfloat16 is 0.5.
        for (model, gap_max, equal_percent_min) in [(MODELS[0], 0.25, 95), (MODELS[1], 1.0, 80)] {
            let (mut equal, mut total) = (0, 0);
            for Sequence { golden, output, .. } in answers(model, Dtype::Bf16) {
                for (token, top) in output.iter().zip(&golden.top) {
                    let own = top.iter().find(|(id, _)| id == token).unwrap_or(&top[top.len() - 1]);
                    assert!(top[0].1 - own.1 < gap_max, "{model} {}: {token} in place of {top:?}", golden.name);
                    equal += usize::from(*token == top[0].0);
                    total += 1;
                }
            }
            println!("{model}: {equal} of {total} tokens equal");
            assert!(equal * 100 >= total * equal_percent_min, "{model}: {equal} of {total}");
        }
    }

    #[test]
    fn f32_gives_the_reference_tokens_and_logits() {
        MODELS.into_iter().for_each(check_f32);
    }
}
