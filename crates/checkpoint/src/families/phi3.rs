//! Phi-3 and Phi-4: fused projections, partial RoPE and LongRoPE.

use serde_json::{Value, json};

use super::{Family, GgufFamily, InGguf, Result, RopeExtent};
use crate::directory_parts::{Heads, refuse_options, same_window};
use crate::directory_rope::RopeRules;
use crate::gguf_model::Keys;
use crate::json_file::JsonFile;
use crate::parts::count;
use crate::{GateUp, LongRope, ModelConfig, POSITIONS_MAX, Positions, Rope, Scaling};

pub(super) const FAMILY: Family =
    Family { name: "phi3", aliases: &["Phi3ForCausalLM"], defaults, read, gguf: InGguf::Read(GGUF), ..Family::BASE };

const GGUF: GgufFamily = GgufFamily {
    name: "phi3",
    heads: Heads { joined: true, ..Heads::PLAIN },
    rope: RopeExtent::Partial,
    complete: complete_gguf,
    renames: &[("ffn_up.weight", "mlp.gate_up_proj.weight")],
    ..GgufFamily::BASE
};

fn defaults() -> Value {
    json!({
        "vocab_size": 32064, "hidden_size": 3072, "intermediate_size": 8192, "num_hidden_layers": 32,
        "num_attention_heads": 32, "max_position_embeddings": 4096, "original_max_position_embeddings": 4096,
        "rms_norm_eps": 1e-5,
    })
}

fn read(json: &JsonFile) -> Result<ModelConfig> {
    refuse_options(json, &["sliding_window"])?;
    let rules = RopeRules { partial: Some(1.0), long: true, ..RopeRules::LLAMA };
    let mut config = Heads { joined: true, ..Heads::PLAIN }.config(json, rules)?;
    config.set_windows(same_window(json, config.layers.len(), json.count("sliding_window")?)?);
    config.mlp.gate_up = GateUp::Concatenated;
    Ok(config)
}

/// The window and the switch to LongRoPE's long factors are as in transformers. llama.cpp has neither.
fn complete_gguf(keys: &Keys<'_>, config: &mut ModelConfig) -> Result<()> {
    config.mlp.gate_up = GateUp::Concatenated;
    let short = keys.rope_factors("rope_factors_short.weight")?;
    let long = keys.rope_factors("rope_factors_long.weight")?;
    let (short, long, rope) = match (short, long, &mut config.positions) {
        (None, None, _) => return Ok(()),
        (Some(short), Some(long), Positions::Rotary(rope)) if rope.scaling == Scaling::Plain => (short, long, rope),
        _ => return Err(keys.unsupported("rope.scaling.type", "LongRoPE with one list of factors, or beside other scaling")),
    };

    let key = "rope.scaling.original_context_length";
    let short_tokens = keys.needed(key)?;
    count(keys.gguf.file, &keys.name(key), short_tokens, POSITIONS_MAX)?;
    rope.scaling = Scaling::Factors(short);
    let long = LongRope { short_tokens, rope: Rope { theta: rope.theta, scaling: Scaling::Factors(long) } };
    config.long_rope = (config.max_positions > short_tokens).then_some(long);
    config.rope_scale = keys.float("rope.scaling.attn_factor")?;
    Ok(())
}
