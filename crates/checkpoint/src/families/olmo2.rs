//! OLMo 2: norms after attention and the MLP instead of before them, and norms over all heads.

use serde_json::{Value, json};

use super::{Family, InGguf, Result};
use crate::directory_parts::{Heads, refuse_options, same_window};
use crate::directory_rope::RopeRules;
use crate::json_file::JsonFile;
use crate::{ModelConfig, QkNorm};

pub(super) const FAMILY: Family =
    Family { name: "olmo2", aliases: &["Olmo2ForCausalLM"], defaults, read, gguf: InGguf::Refused("olmo2"), ..Family::BASE };

fn defaults() -> Value {
    json!({
        "vocab_size": 50304, "hidden_size": 4096, "intermediate_size": 11008, "num_hidden_layers": 32,
        "num_attention_heads": 32, "rms_norm_eps": 1e-5, "eos_token_id": 50279,
    })
}

fn read(json: &JsonFile) -> Result<ModelConfig> {
    refuse_options(json, &["attention_bias"])?;
    let mut config = Heads { norms: true, ..Heads::with_attention_bias(json)? }.config(json, RopeRules::LLAMA)?;
    config.set_windows(same_window(json, config.layers.len(), None)?);
    config.norm.sandwich = true;
    config.norm.skips_inputs = true;
    config.attention.qk_norm = QkNorm::AcrossHeads;
    Ok(config)
}
