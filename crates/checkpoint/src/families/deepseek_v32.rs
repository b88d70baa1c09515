//! DeepSeek-V3.2: V3 with an indexer in each layer.

use serde_json::{Value, json};

use super::{Family, Result, glm4_moe_lite};
use crate::json_file::JsonFile;
use crate::{CheckpointError, Indexing, ModelConfig};

pub(super) const FAMILY: Family =
    Family { name: "deepseek_v32", aliases: &["DeepseekV32ForCausalLM"], defaults, read, ..Family::BASE };

fn defaults() -> Value {
    json!({
        "vocab_size": 129_280, "hidden_size": 7168, "intermediate_size": 18432, "moe_intermediate_size": 2048,
        "num_hidden_layers": 61, "num_attention_heads": 128, "n_routed_experts": 256, "kv_lora_rank": 512, "q_lora_rank": 1536,
        "qk_rope_head_dim": 64, "qk_nope_head_dim": 128, "v_head_dim": 128, "n_group": 8, "topk_group": 4, "num_experts_per_tok": 8,
        "max_position_embeddings": 163_840, "first_k_dense_replace": 3, "index_topk": 2048, "index_head_dim": 128, "index_n_heads": 64,
    })
}

fn read(json: &JsonFile) -> Result<ModelConfig> {
    let shares = |field: &&str| json.get(field).is_some_and(|value| value != 1);
    if let Some(field) = ["indexer_types", "index_topk_pattern", "index_topk_freq"].into_iter().find(shares) {
        return Err(CheckpointError::unsupported(&json.path, field, "indexers that layers share"));
    }
    indexed_model(json, false, |_, _| Ok(Vec::new()))
}

/// `pairs` is [`Indexing::pairs`]; `shared` reads which of so many layers have no indexer of their own.
pub(super) fn indexed_model(
    json: &JsonFile,
    pairs: bool,
    shared: fn(&JsonFile, usize) -> Result<Vec<usize>>,
) -> Result<ModelConfig> {
    json.only_flag("rope_interleave", true)?;
    json.only_flag("indexer_rope_interleave", pairs)?;
    json.needed("q_lora_rank")?;
    let is_indexed = |kind: &Value| kind == "indexed_attention" || kind == "deepseek_sparse_attention";
    if let Some(types) = json.get("layer_types").filter(|types| !types.as_array().is_some_and(|all| all.iter().all(is_indexed))) {
        return Err(CheckpointError::unsupported(&json.path, "layer_types", types));
    }
    let mut config = glm4_moe_lite::listed_experts(json)?;
    for index in shared(json, config.layers.len())? {
        config.layers[index].shares_indexer = true;
    }
    config.attention.indexing = Some(indexing(json, pairs)?);
    Ok(config)
}

/// An indexer with a key for each entry.
pub(super) fn indexing(json: &JsonFile, pairs: bool) -> Result<Indexing> {
    let (heads, head_dim) = (json.needed("index_n_heads")?, json.needed("index_head_dim")?);
    Ok(Indexing { top_k: json.needed("index_topk")?, heads, head_dim, pairs, pool: None })
}
