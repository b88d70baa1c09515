//! Qwen3-Next: Qwen3.5 MoE whose recurrent layers store their input projections head by head.

use serde_json::{Value, json};

use super::{Family, InGguf, Result, qwen3_5_moe};
use crate::directory_parts::{Parts, dense_layers};
use crate::json_file::JsonFile;
use crate::names::zero_centred_norms;

pub(super) const FAMILY: Family = Family {
    name: "qwen3_next",
    aliases: &["Qwen3NextForCausalLM"],
    defaults,
    read,
    canonical: zero_centred_norms,
    gguf: InGguf::Refused("qwen3next"),
    ..Family::BASE
};

fn defaults() -> Value {
    json!({
        "vocab_size": 151_936, "hidden_size": 2048, "intermediate_size": 5632, "num_hidden_layers": 48,
        "num_attention_heads": 16, "num_key_value_heads": 2, "head_dim": 256, "max_position_embeddings": 32768,
        "moe_intermediate_size": 512, "shared_expert_intermediate_size": 512, "num_experts_per_tok": 10,
    })
}

fn read(json: &JsonFile) -> Result<Parts> {
    let mut shared = json.without("mlp_only_layers").without("decoder_sparse_step").without("norm_topk_prob");
    if json.get("num_local_experts").is_none() {
        shared = shared.with_defaults(json!({"num_experts": 512}));
    }
    let mut parts = (qwen3_5_moe::FAMILY.read)(&shared)?;
    if let Some(experts) = &mut parts.experts {
        experts.router.normalised = json.flag("norm_topk_prob", true)?;
    }
    parts.extras.dense_layers = dense_layers(json, parts.layers)?;
    parts.extras.delta_inputs_by_head = true;
    Ok(parts)
}
