//! Granite 3 MoE: Granite 3 with routed experts in place of the MLP. Its tensors have Granite 4.0's names.

use serde_json::{Value, json};

use super::{Family, GgufFamily, InGguf, Result, granite, granitemoehybrid};
use crate::directory_parts::top_k;
use crate::gguf_model::Keys;
use crate::json_file::JsonFile;
use crate::{Experts, GateUp, ModelConfig, gguf_parts};

pub(super) const FAMILY: Family = Family {
    name: "granitemoe",
    aliases: &["GraniteMoeForCausalLM"],
    defaults,
    read,
    gguf: InGguf::Read(GgufFamily { name: "granitemoe", experts: Some(gguf_experts), ..granite::GGUF }),
    ..granitemoehybrid::FAMILY
};

fn defaults() -> Value {
    let mut defaults = (granite::FAMILY.defaults)();
    (defaults["num_local_experts"], defaults["num_experts_per_tok"]) = (json!(8), json!(2));
    defaults
}

fn read(json: &JsonFile) -> Result<ModelConfig> {
    let mut config = granite::read(json)?;
    config.add_experts(top_k(json, 8, "intermediate_size")?);
    config.mlp.gate_up = GateUp::Concatenated;
    Ok(config)
}

fn gguf_experts(keys: &Keys<'_>) -> Result<Experts> {
    let shared_width = keys.count("expert_shared_feed_forward_length")?.unwrap_or(0);
    Ok(Experts { shared_width, ..gguf_parts::softmax_experts(keys)? })
}
