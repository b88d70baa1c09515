//! Gemma 4 12B, which has no encoders. Its text model is Gemma 4's with other defaults, and never has experts or per-layer embeddings.

use serde_json::{Value, json};

use super::{Family, InGguf, Result, gemma4};
use crate::json_file::JsonFile;
use crate::{CheckpointError, ModelConfig};

pub(super) const FAMILY: Family = Family {
    name: "gemma4_unified_text",
    aliases: &["Gemma4UnifiedForCausalLM", "Gemma4UnifiedForConditionalGeneration", "Gemma4UnifiedTextModel", "gemma4_unified"],
    defaults,
    read,
    gguf: InGguf::Unnamed,
    ..gemma4::FAMILY
};

fn defaults() -> Value {
    let mut defaults = gemma4::defaults();
    defaults["max_position_embeddings"] = json!(262_144);
    defaults["sliding_window"] = json!(1024);
    defaults["hidden_size_per_layer_input"] = json!(0);
    defaults
}

fn read(json: &JsonFile) -> Result<ModelConfig> {
    json.only_flag("enable_moe_block", false)?;
    match json.count("hidden_size_per_layer_input")? {
        Some(width @ 1..) => Err(CheckpointError::unsupported(&json.path, "hidden_size_per_layer_input", width)),
        _ => gemma4::read(json),
    }
}
