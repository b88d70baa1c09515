//! Every key of a GGUF file is applied, changes nothing, or is refused by name.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

use millrace_checkpoint::Checkpoint;
use millrace_types::message::Pooling;

use crate::common::{Gguf, open_bytes, refused, tiny_gguf, with_pieces};

fn open(gguf: Gguf) -> Checkpoint {
    open_bytes(&gguf.build()).unwrap()
}

#[test]
fn the_end_token_is_appended_where_the_file_says_so() {
    let appends = |gguf: Gguf| gguf.flag("tokenizer.ggml.add_eos_token", true);
    let text = open(appends(tiny_gguf()).u32("tokenizer.ggml.eos_token_id", 260)).text.unwrap();
    assert_eq!((text.encode("a").unwrap(), text.encode_bare("a").unwrap()), (vec![97, 260], vec![97]));
    let unnamed = appends(with_pieces(tiny_gguf())).without("tokenizer.ggml.bos_token_id").without("tokenizer.ggml.eos_token_id");
    assert_eq!(open(unnamed).text.unwrap().encode("a").unwrap(), [1, 265, 2]);
    refused(&appends(tiny_gguf()).without("tokenizer.ggml.eos_token_id").build(), &["eos_token_id", "add_eos_token"]);
}

#[test]
fn the_pooling_is_the_files() {
    let pooling = |kind: u32| open(tiny_gguf().u32("llama.pooling_type", kind)).embedding_config().map(|config| config.pooling);
    assert_eq!([1, 2, 3].map(|kind| pooling(kind).unwrap()), [Pooling::Mean, Pooling::First, Pooling::Last]);
    assert_eq!(open(tiny_gguf()).embedding_config().unwrap().pooling, Pooling::Last);
    for kind in [0, 4, 9] {
        assert!(pooling(kind).unwrap_err().to_string().contains(&format!("llama.pooling_type = {kind}")));
    }
    let projected = open(tiny_gguf().tensor("dense_2.weight", &[1], 0, vec![0; 4]));
    assert!(projected.embedding_config().unwrap_err().to_string().contains("dense_2.weight"));
}

#[test]
fn a_key_that_would_change_the_model_is_refused() {
    refused(&tiny_gguf().flag("llama.attention.causal", false).build(), &["llama.attention.causal = false"]);
    refused(&tiny_gguf().text("llama.hidden_activation", "relu").build(), &["llama.hidden_activation = relu"]);
    refused(&tiny_gguf().flag("llama.use_parallel_residual", true).build(), &["llama.use_parallel_residual"]);
    let numbers = "attention.scale attention.max_alibi_bias attention.clamp_kqv logit_scale residual_scale embedding_scale \
        final_logit_softcapping rope.scaling.attn_factor embedding_length_out not_yet_invented";
    for key in numbers.split(' ').map(|key| format!("llama.{key}")) {
        refused(&tiny_gguf().f32(&key, 8.0).build(), &[&format!("{key} = 8 is not supported")]);
    }
}

#[test]
fn keys_that_change_nothing_leave_the_model_as_it_is() {
    let gguf = tiny_gguf()
        .flag("llama.attention.causal", true)
        .f32("llama.attention.scale", 0.25)
        .f32("llama.logit_scale", 1.0)
        .f32("llama.attention.max_alibi_bias", 0.0)
        .flag("llama.rope.scaling.finetuned", true)
        .u32("llama.expert_used_count", 2)
        .text("llama.tensor_data_layout", "Meta AI original pth")
        .text("quantize.imatrix.file", "imatrix.dat")
        .text("general.license", "mit");
    assert_eq!(open(gguf).config_digest(), open(tiny_gguf()).config_digest());
}

#[test]
fn a_tokenizer_option_is_applied_or_named() {
    let encode = |gguf: Gguf, text: &str| open(gguf).text.unwrap().encode(text).unwrap();
    assert_eq!(encode(tiny_gguf().flag("tokenizer.ggml.normalizer.nfc", true), "e\u{301}"), [0xc3, 0xa9]);
    assert_eq!(encode(tiny_gguf().text("tokenizer.ggml.pre", "gpt-2").flag("tokenizer.ggml.add_space_prefix", true), "the"), [258]);
    assert_eq!(open(tiny_gguf().i32s("tokenizer.ggml.eos_token_ids", &[2, 7])).config.eos, [2, 7, 260]);
    for key in ["tokenizer.ggml.remove_extra_whitespaces", "tokenizer.ggml.normalizer.lowercase"] {
        assert_eq!(open(tiny_gguf().flag(key, true)).text_absent(), Some(format!("{key} = true is not supported").as_str()));
        assert_eq!(encode(tiny_gguf().flag(key, false).u32("tokenizer.ggml.fim_pre_token_id", 9), "a"), [97]);
    }
    assert_eq!(open(tiny_gguf().u32("general.sampling.mirostat", 2)).generation().unsupported, ["general.sampling.mirostat"]);
}
