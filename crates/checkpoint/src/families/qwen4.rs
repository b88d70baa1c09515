//! Qwen4: Qwen3.5 with sparse attention over groups of tokens, and gated residual streams in place of the norms.

use serde_json::{Value, json};

use super::{Family, Result, qwen3_5};
use crate::directory_parts::{bounded, indexed_as_full, numbers, pooled_budget};
use crate::json_file::JsonFile;
use crate::names::zero_centred_norms;
use crate::sparse::STREAMS_MAX;
use crate::{CheckpointError, GatedStreams, HEAD_DIM_MAX, HEADS_MAX, HIDDEN_MAX, Indexing, ModelConfig};

pub(super) const FAMILY: Family = Family {
    name: "qwen4_text",
    aliases: &["Qwen4ForCausalLM", "Qwen4ForConditionalGeneration", "qwen4"],
    defaults,
    read,
    canonical: zero_centred_norms,
    ..Family::BASE
};

fn defaults() -> Value {
    json!({
        "vocab_size": 248_320, "hidden_size": 2048, "intermediate_size": 12288, "num_hidden_layers": 40,
        "num_attention_heads": 16, "num_key_value_heads": 2, "head_dim": 256, "max_position_embeddings": 32768,
        "indexer_n_heads": 16, "indexer_head_dim": 256, "indexer_budget": 2048, "indexer_compress_ratio": 4,
        "hc_count": 4, "hc_lowrank": 320, "tie_word_embeddings": false,
    })
}

fn read(json: &JsonFile) -> Result<ModelConfig> {
    if numbers(json, "ple_layer_ids")?.is_some_and(|layers| !layers.is_empty()) {
        return Err(CheckpointError::unsupported(&json.path, "ple_layer_ids", "n-gram embeddings in a dense model"));
    }
    dense_model(json)
}

/// All that Qwen4 MoE has too.
pub(super) fn dense_model(json: &JsonFile) -> Result<ModelConfig> {
    json.only("output_gate_type", &["silu", "sigmoid"])?;
    let mut config = qwen3_5::hybrid_model(&indexed_as_full(json), 1.0)?;
    config.attention.indexing = Some(indexing(json, config.rotated())?);
    config.gated_streams = Some(streams(json)?);
    config.norm.skips_inputs = true;
    Ok(config)
}

/// RoPE rotates so many elements of a head.
fn indexing(json: &JsonFile, rotated: usize) -> Result<Indexing> {
    if let Some(other) = json.count("indexer_kv_heads")?.filter(|heads| *heads != 1) {
        return Err(CheckpointError::unsupported(&json.path, "indexer_kv_heads", other));
    }
    let heads = bounded(json, "indexer_n_heads", HEADS_MAX)?;
    let head_dim = bounded(json, "indexer_head_dim", HEAD_DIM_MAX)?;
    if head_dim < rotated {
        return json.wrong("indexer_head_dim", &format!("{head_dim} is less than the {rotated} elements that RoPE rotates"));
    }
    let (top_k, pool) = pooled_budget(json, "indexer_budget", "indexer_compress_ratio")?;
    Ok(Indexing { top_k, heads, head_dim, pairs: false, pool: Some(pool) })
}

fn streams(json: &JsonFile) -> Result<GatedStreams> {
    let count = bounded(json, "hc_count", STREAMS_MAX)?;
    if count == 1 {
        return json.wrong("hc_count", "is 1; expected at least 2");
    }
    Ok(GatedStreams { count, rank: bounded(json, "hc_lowrank", HIDDEN_MAX)? })
}
