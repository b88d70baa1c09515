//! Phi-3 and Phi-4: fused projections, partial RoPE and LongRoPE.

use serde_json::{Value, json};

use super::{Family, InGguf, Result};
use crate::GateUp;
use crate::directory_parts::{Heads, Parts, refuse_options, same_window};
use crate::directory_rope::RopeRules;
use crate::json_file::JsonFile;

pub(super) const FAMILY: Family =
    Family { name: "phi3", aliases: &["Phi3ForCausalLM"], defaults, read, gguf: InGguf::Refused("phi3"), ..Family::BASE };

fn defaults() -> Value {
    json!({
        "vocab_size": 32064, "hidden_size": 3072, "intermediate_size": 8192, "num_hidden_layers": 32,
        "num_attention_heads": 32, "max_position_embeddings": 4096, "original_max_position_embeddings": 4096,
        "rms_norm_eps": 1e-5,
    })
}

fn read(json: &JsonFile) -> Result<Parts> {
    refuse_options(json, &["sliding_window"])?;
    let rules = RopeRules { partial: Some(1.0), long: true, ..RopeRules::LLAMA };
    let mut parts = Heads { joined: true, ..Heads::PLAIN }.parts(json, rules)?;
    parts.attention.windows = same_window(json, parts.layers, json.count("sliding_window")?)?;
    parts.extras.gate_up = GateUp::Concatenated;
    Ok(parts)
}
