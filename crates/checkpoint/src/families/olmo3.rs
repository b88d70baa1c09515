//! OLMo 3: norms after attention and the MLP instead of before them, norms over all heads, and windows with an unscaled RoPE.

use serde_json::{Value, json};

use super::{Family, InGguf, Result};
use crate::directory_parts::{Heads, layer_windows, refuse_options};
use crate::directory_rope::RopeRules;
use crate::json_file::JsonFile;
use crate::{CheckpointError, ModelConfig, Positions, QkNorm};

pub(super) const FAMILY: Family =
    Family { name: "olmo3", aliases: &["Olmo3ForCausalLM"], defaults, read, gguf: InGguf::Refused("olmo2"), ..Family::BASE };

const THETA: f64 = 500_000.0;

fn defaults() -> Value {
    json!({
        "vocab_size": 50304, "hidden_size": 4096, "intermediate_size": 11008, "num_hidden_layers": 32,
        "num_attention_heads": 32, "rms_norm_eps": 1e-5, "sliding_window": 4096, "eos_token_id": 50279,
    })
}

fn read(json: &JsonFile) -> Result<ModelConfig> {
    refuse_options(json, &["attention_bias", "sliding_window"])?;
    let rules = |theta, layer_type| RopeRules { theta, layer_type: Some(layer_type), ..RopeRules::LLAMA };
    let mut config = Heads { norms: true, ..Heads::with_attention_bias(json)? }.config(json, rules(THETA, "full_attention"))?;
    config.set_windows(layer_windows(json, config.layers.len(), 4)?);
    // As in transformers, a `rope_theta` at the top is that of the layers with full attention only.
    let local = rules(THETA, "sliding_attention").read(json, config.attention.turned_dim(), config.max_positions)?;
    if local.scale.is_some() {
        return Err(CheckpointError::unsupported(&json.path, "rope_parameters.sliding_attention.truncate", false));
    }
    config.window_rope = Some(local.rope).filter(|rope| config.positions != Positions::Rotary(rope.clone()));
    config.norm.sandwich = true;
    config.norm.skips_inputs = true;
    config.attention.qk_norm = QkNorm::AcrossHeads;
    Ok(config)
}
