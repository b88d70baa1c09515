//! Gemma 2: sandwich norms, GeGLU, alternating windows, and a soft cap on attention scores.

use serde_json::{Value, json};

use super::{Family, InGguf, Result, gemma3};
use crate::ModelConfig;
use crate::directory_parts::{Heads, layer_windows, refuse_options};
use crate::directory_rope::RopeRules;
use crate::json_file::JsonFile;
use crate::names::zero_centred_norms;

pub(super) const FAMILY: Family = Family {
    name: "gemma2",
    aliases: &["Gemma2ForCausalLM"],
    defaults,
    read,
    canonical: zero_centred_norms,
    gguf: InGguf::Refused("gemma2"),
    ..Family::BASE
};

fn defaults() -> Value {
    json!({
        "vocab_size": 256_000, "hidden_size": 2304, "intermediate_size": 9216, "num_hidden_layers": 26,
        "num_attention_heads": 8, "num_key_value_heads": 4, "head_dim": 256, "max_position_embeddings": 8192,
        "tie_word_embeddings": true, "query_pre_attn_scalar": 256, "sliding_window": 4096, "final_logit_softcapping": 30.0,
        "attn_logit_softcapping": 50.0, "bos_token_id": 2, "eos_token_id": 1,
    })
}

fn read(json: &JsonFile) -> Result<ModelConfig> {
    let own = ["attention_bias", "attn_logit_softcapping", "final_logit_softcapping", "query_pre_attn_scalar", "sliding_window"];
    refuse_options(json, &own)?;
    let mut config = gemma3::gemma_config(json, Heads::with_attention_bias(json)?, RopeRules::LLAMA)?;
    config.set_windows(layer_windows(json, config.layers.len(), 2)?);
    config.attention.softcap = json.number("attn_logit_softcapping")?;
    Ok(config)
}
