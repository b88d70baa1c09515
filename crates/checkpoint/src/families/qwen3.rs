//! Qwen3: Qwen2 with a norm of each query and key head in place of the biases.

use serde_json::json;

use super::{Family, GgufFamily, InGguf, Result, qwen2};
use crate::ModelConfig;
use crate::directory_parts::{Heads, refuse_attention_options};
use crate::directory_rope::RopeRules;
use crate::json_file::JsonFile;

pub(super) const FAMILY: Family = Family {
    name: "qwen3",
    aliases: &["Qwen3ForCausalLM", "qwen3_vl_text"],
    defaults: qwen2::defaults,
    needs_complete_config: true,
    read,
    gguf: InGguf::Read(GgufFamily {
        name: "qwen3",
        aliases: &["qwen3vl"],
        heads: Heads { norms: true, ..Heads::PLAIN },
        ..GgufFamily::BASE
    }),
    ..Family::BASE
};

fn read(json: &JsonFile) -> Result<ModelConfig> {
    refuse_attention_options(json)?;
    let json = &match json.get("head_dim") {
        Some(_) => json.clone(),
        None => json.without("head_dim").with_defaults(json!({"head_dim": 128})),
    };
    let mut config = Heads { norms: true, ..Heads::with_attention_bias(json)? }.config(json, RopeRules::LLAMA)?;
    config.set_windows(qwen2::windows(json, config.layers.len())?);
    Ok(config)
}
