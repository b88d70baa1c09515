//! gpt-oss: attention sinks, alternating windows, biases everywhere, and a clamped SwiGLU.

use serde_json::{Value, json};

use super::{Family, GgufFamily, InGguf, Result, Stacked};
use crate::directory_parts::{Heads, layer_windows, refuse_options, top_k};
use crate::directory_rope::{RopeRules, rope_object};
use crate::gguf_model::Keys;
use crate::gguf_parts;
use crate::json_file::JsonFile;
use crate::{Activation, GateUp, MlpBiases, ModelConfig};

pub(super) const FAMILY: Family = Family {
    name: "gpt_oss",
    aliases: &["GptOssForCausalLM"],
    defaults,
    read,
    stacked: Stacked::TransposedFused,
    gguf: InGguf::Read(GgufFamily {
        name: "gpt-oss",
        heads: Heads { qkv_bias: true, output_bias: true, ..Heads::PLAIN },
        truncates_yarn: false,
        experts: Some(gguf_parts::unshared_experts),
        complete: complete_gguf,
        // `<|end|>` also closes the reasoning before an answer.
        ends: &["<|return|>", "<|call|>", "<|endoftext|>"],
        ..GgufFamily::BASE
    }),
    ..Family::BASE
};

/// The activation of the published models. No key of a GGUF file has it.
const SWIGLU_ALPHA: f64 = 1.702;
const SWIGLU_LIMIT: f64 = 7.0;

fn defaults() -> Value {
    json!({
        "vocab_size": 201_088, "hidden_size": 2880, "intermediate_size": 2880, "num_hidden_layers": 36,
        "num_attention_heads": 64, "num_key_value_heads": 8, "head_dim": 64, "sliding_window": 128,
        "max_position_embeddings": 131_072, "rms_norm_eps": 1e-5, "num_experts_per_tok": 4, "attention_bias": true,
    })
}

fn read(json: &JsonFile) -> Result<ModelConfig> {
    refuse_options(json, &["attention_bias", "sliding_window", "swiglu_limit"])?;
    let yarn = json!({"rope_type": "yarn", "factor": 32.0, "truncate": false, "original_max_position_embeddings": 4096});
    let json = &match rope_object(json)? {
        Some(_) => json.clone(),
        None => json.without("rope_parameters").with_defaults(json!({"rope_parameters": yarn})),
    };
    let heads = Heads::with_attention_bias(json)?;
    let mut config = heads.config(json, RopeRules { theta: 150_000.0, ..RopeRules::LLAMA })?;
    config.set_windows(layer_windows(json, config.layers.len(), 2)?);
    // A softmax over the chosen logits equals the renormalised softmax over all.
    config.add_experts(top_k(json, 128, "intermediate_size")?);
    let (alpha, limit) =
        (json.number("swiglu_alpha")?.unwrap_or(SWIGLU_ALPHA), json.number("swiglu_limit")?.unwrap_or(SWIGLU_LIMIT));
    config.mlp.activation = Activation::Clamped { alpha, limit };
    config.mlp.gate_up = GateUp::Interleaved;
    config.attention.sinks = true;
    config.mlp.biases = MlpBiases::All;
    Ok(config)
}

/// The converter splits the interleaved gate and up rows.
fn complete_gguf(keys: &Keys<'_>, config: &mut ModelConfig) -> Result<()> {
    gguf_parts::apply_window_pattern(keys, config, 2)?;
    config.mlp.activation = Activation::Clamped { alpha: SWIGLU_ALPHA, limit: SWIGLU_LIMIT };
    config.attention.sinks = true;
    config.mlp.biases = MlpBiases::All;
    Ok(())
}
