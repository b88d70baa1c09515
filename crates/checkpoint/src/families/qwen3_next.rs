//! Qwen3-Next: Qwen3.5 MoE whose recurrent layers store their input projections head by head.

use serde_json::{Value, json};

use super::{Family, GgufFamily, InGguf, Result, qwen3_5, qwen3_5_moe};
use crate::ModelConfig;
use crate::directory_parts::apply_dense_layers;
use crate::gguf_model::Keys;
use crate::gguf_parts::has_tensor;
use crate::json_file::JsonFile;
use crate::names::{part_of, zero_centred_norms};
use crate::weights::Slot;

pub(super) const FAMILY: Family = Family {
    name: "qwen3_next",
    aliases: &["Qwen3NextForCausalLM"],
    defaults,
    read,
    canonical: zero_centred_norms,
    gguf: InGguf::Read(GgufFamily {
        name: "qwen3next",
        complete: complete_gguf,
        renames: &[
            ("attn_qkv.weight", "linear_attn.in_proj_qkv.weight"),
            ("ssm_in.weight", "linear_attn.in_proj_qkvz.weight"),
            ("ssm_ba.weight", "linear_attn.in_proj_ba.weight"),
        ],
        split: beta_and_decay_by_head,
        ..qwen3_5_moe::GGUF
    }),
    ..Family::BASE
};

fn defaults() -> Value {
    json!({
        "vocab_size": 151_936, "hidden_size": 2048, "intermediate_size": 5632, "num_hidden_layers": 48,
        "num_attention_heads": 16, "num_key_value_heads": 2, "head_dim": 256, "max_position_embeddings": 32768,
        "moe_intermediate_size": 512, "shared_expert_intermediate_size": 512, "num_experts_per_tok": 10,
    })
}

fn read(json: &JsonFile) -> Result<ModelConfig> {
    let mut shared = json.without("mlp_only_layers").without("decoder_sparse_step").without("norm_topk_prob");
    if json.get("num_local_experts").is_none() {
        shared = shared.with_defaults(json!({"num_experts": 512}));
    }
    let mut config = (qwen3_5_moe::FAMILY.read)(&shared)?;
    if let Some(experts) = &mut config.experts {
        experts.router.normalised = json.flag("norm_topk_prob", true)?;
    }
    apply_dense_layers(json, &mut config)?;
    config.delta_inputs_by_head = true;
    Ok(config)
}

/// Unlike Qwen3.5's, the value heads keep their order. Early files also keep the input projections as they are.
fn complete_gguf(keys: &Keys<'_>, config: &mut ModelConfig) -> Result<()> {
    qwen3_5::complete_gguf(keys, config, false)?;
    config.delta_inputs_by_head = has_tensor(keys, "ssm_in.weight");
    Ok(())
}

/// The converter regroups `in_proj_qkvz` but not `in_proj_ba`. Each key head's rows of that become pieces of two projections.
fn beta_and_decay_by_head(config: &ModelConfig, name: &str, slot: &Slot) -> Option<Vec<(String, Slot)>> {
    let module = name.strip_suffix(".in_proj_ba.weight").filter(|_| !config.delta_inputs_by_head)?;
    let net = config.delta_net()?.shape;
    let &[rows, columns] = &slot.shape[..] else { return None };
    let count = 2 * net.key_heads;
    let piece = |index: usize| {
        let name = format!("{module}.in_proj_{}.shard_{}.weight", ["b", "a"][index % 2], index / 2);
        (name, part_of(slot, (index, count), [rows / count, columns]))
    };
    (rows == 2 * net.value_heads).then(|| (0..count).map(piece).collect())
}
