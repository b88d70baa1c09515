//! Files that llama.cpp's own tools wrote, and every tensor type against the `gguf` package. `make_llama_cpp.py` makes the fixtures.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

use std::collections::BTreeMap;

use data_encoding::HEXLOWER;
use millrace_checkpoint::{Architecture, Checkpoint, DraftHead, Scaling};
use ring::digest::{SHA256, digest};
use serde::Deserialize;

use crate::common::{fixture, open_bytes, refused, rope, tiny_gguf, with_pieces};

fn open(name: &str) -> Checkpoint {
    Checkpoint::open(&fixture(&format!("llama-cpp/{name}.gguf"))).unwrap()
}

#[derive(Deserialize)]
struct Blocks {
    r#type: u32,
    weights: usize,
    bytes: usize,
    exponents: Vec<usize>,
    sha256: String,
}

/// The generator has checked that these blocks use every entry of their lattice.
#[test]
fn every_type_has_the_values_of_the_gguf_package() {
    const BLOCKS: usize = 1024;
    let all: BTreeMap<String, Blocks> = serde_json::from_slice(&std::fs::read(fixture("llama-cpp/blocks.json")).unwrap()).unwrap();
    assert_eq!(all.len(), 12);
    for (name, blocks) in all {
        let seeds = 0..(BLOCKS * blocks.bytes / 32) as u32;
        let mut bytes: Vec<u8> = seeds.flat_map(|seed| digest(&SHA256, &seed.to_le_bytes()).as_ref().to_vec()).collect();
        for block in bytes.chunks_exact_mut(blocks.bytes) {
            blocks.exponents.iter().for_each(|at| block[*at] &= 0xbf);
        }

        let shape = [BLOCKS as u64, blocks.weights as u64];
        let model = open_bytes(&tiny_gguf().tensor("extra", &shape, blocks.r#type, bytes).build()).unwrap();
        let values: Vec<u8> = model.tensor("extra").unwrap().to_f32().iter().flat_map(|x| (x + 0.0).to_le_bytes()).collect();
        assert_eq!(HEXLOWER.encode(digest(&SHA256, &values).as_ref()), blocks.sha256, "{name}");
    }
}

#[test]
fn an_mtp_head_has_the_weights_that_it_was_converted_from() {
    for (file, source, directory) in [
        ("qwen35", None, "tiny-qwen3-5-mtp"),
        ("qwen35", Some("mtp-qwen35"), "tiny-qwen3-5-mtp"),
        ("deepseek2", None, "tiny-deepseek-v3-mtp"),
    ] {
        let path = |name: &str| fixture(&format!("mtp-gguf/{name}.gguf"));
        let model = Checkpoint::open(&path(file)).unwrap();
        assert!(model.has_mtp_head(), "{file}");
        let head = DraftHead::mtp(&model, source.map(path).as_deref()).unwrap().unwrap();

        let original = Checkpoint::open(&fixture(&format!("drafts/{directory}"))).unwrap();
        let original = DraftHead::mtp(&original, None).unwrap().unwrap();
        assert_eq!(head.spec.weights().len(), original.spec.weights().len(), "{file}");
        for weight in original.spec.weights() {
            let [got, want] = [&head, &original].map(|head| head.checkpoint.tensor(&weight.name).unwrap().to_f32());
            let is_rounded = |(got, want): (&f32, &f32)| (got - want).abs() <= want.abs() / 2048.0 + 1e-7;
            assert!(got.len() == want.len() && got.iter().zip(&want).all(is_rounded), "{file}: {}", weight.name);
        }
    }
}

#[test]
fn a_file_without_a_head_has_none_and_another_models_head_is_refused() {
    let model = open("qwen35");
    assert!(!model.has_mtp_head());
    assert!(DraftHead::mtp(&model, None).unwrap().is_none());
    let error = DraftHead::mtp(&model, Some(&fixture("mtp-gguf/mtp-qwen35.gguf"))).err().unwrap().to_string();
    assert!(error.contains("mtp-qwen35.gguf") && error.contains("shape"), "{error}");
}

#[test]
fn the_log_says_what_repacking_costs() {
    let note = open("types-moe").repacking_note().unwrap();
    assert!(note.starts_with("the IQ2_S, IQ3_S, Q2_K, Q3_K tensors are repacked") && note.ends_with(" in the file"), "{note}");
    assert_eq!(open("gpt-oss").repacking_note(), None);
}

#[test]
fn every_file_has_its_tokenizer() {
    let sources: BTreeMap<String, String> =
        serde_json::from_slice(&std::fs::read(fixture("llama-cpp/sources.json")).unwrap()).unwrap();
    assert!(sources.len() > 30);
    for name in sources.keys() {
        let model = open(name);
        let text = model.text.as_ref().unwrap_or_else(|| panic!("{name}: {:?}", model.text_absent()));
        let ids = text.encode_bare("the é\n").unwrap();
        assert_eq!((ids[0], text.decode(&ids, false).unwrap().as_str()), (text.token_id("the").unwrap(), "the é\n"), "{name}");
    }
}

#[test]
fn answers_end_where_their_family_ends_them() {
    let ends = |name: &str| {
        let model = open(name);
        model.config.eos.iter().map(|id| model.text.as_ref().unwrap().piece(*id).unwrap()).collect::<Vec<_>>()
    };
    // `<|end|>` would stop gpt-oss after its reasoning.
    assert_eq!(ends("gpt-oss"), ["<eos>", "<|return|>", "<|call|>"]);
    assert_eq!(ends("gemma4-moe"), ["<eos>", "<turn|>", "<|tool_response>"]);
    assert!(open("gemma4-moe").text.unwrap().special_id("<|channel>").is_some());
}

#[test]
fn families_that_share_a_name_are_told_apart() {
    let found = ["deepseek-v2", "deepseek-v3", "llama", "mixtral"].map(|name| open(name).config.architecture);
    assert_eq!(found, [Architecture::DeepseekV2, Architecture::DeepseekV3, Architecture::Llama, Architecture::Mixtral]);
}

#[test]
fn every_setting_of_yarn_is_applied_or_refused() {
    let yarn = tiny_gguf().text("llama.rope.scaling.type", "yarn").f32("llama.rope.scaling.factor", 4.0);
    let untruncated = open_bytes(&yarn.clone().flag("llama.rope.scaling.yarn_truncate", false).build()).unwrap();
    assert!(matches!(rope(&untruncated.config).scaling, Scaling::Factors(_)) && untruncated.config.rope_scale.is_some());
    refused(&yarn.f32("llama.rope.scaling.yarn_other", 2.0).build(), &["yarn_other"]);
}

#[test]
fn a_scale_that_no_layer_applies_is_refused() {
    refused(&tiny_gguf().tensor("blk.0.attn_q.scale", &[1], 0, vec![0; 4]).build(), &["blk.0.attn_q.scale", "a scale"]);
}

#[test]
fn tokens_to_suppress_are_named_in_a_warning_and_keep_the_tokenizer() {
    let model = open_bytes(&with_pieces(tiny_gguf()).i32s("tokenizer.ggml.suppress_tokens", &[7]).build()).unwrap();
    assert!(model.text.is_some());
    assert_eq!(model.generation().unsupported, ["tokenizer.ggml.suppress_tokens"]);
}
