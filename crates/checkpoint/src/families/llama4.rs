//! Llama 4: chunked attention in the layers with RoPE, queries that grow with their position in the others, and experts whose
//! weight multiplies their input.

use serde_json::{Value, json};

use super::{Family, InGguf, Result, Stacked};
use crate::directory_parts::{Heads, Parts, layers_of_type, no_rope_layers, numbers, positive_count, refuse_options, top_k};
use crate::directory_rope::RopeRules;
use crate::json_file::JsonFile;
use crate::{CheckpointError, Positions, QkNorm, QueryScale, Score};

pub(super) const FAMILY: Family = Family {
    name: "llama4_text",
    aliases: &["Llama4ForCausalLM", "Llama4ForConditionalGeneration", "llama4"],
    defaults,
    read,
    stacked: Stacked::Transposed,
    paired_rope: true,
    gguf: InGguf::Refused("llama4"),
    ..Family::BASE
};

fn defaults() -> Value {
    json!({
        "vocab_size": 202_048, "hidden_size": 5120, "intermediate_size": 8192, "intermediate_size_mlp": 16384,
        "num_hidden_layers": 48, "num_attention_heads": 40, "num_key_value_heads": 8, "head_dim": 128,
        "max_position_embeddings": 131_072, "rms_norm_eps": 1e-5, "num_experts_per_tok": 1, "attention_chunk_size": 8192,
        "tie_word_embeddings": false, "bos_token_id": 1, "eos_token_id": 2,
    })
}

fn read(json: &JsonFile) -> Result<Parts> {
    refuse_options(json, &["attention_chunk_size", "use_qk_norm"])?;
    let heads = Heads { norms: json.flag("use_qk_norm", true)?, ..Heads::PLAIN };
    let mut parts = heads.parts(json, RopeRules { theta: 500_000.0, ..RopeRules::LLAMA })?;
    // transformers applies the norms after RoPE, which is the same only if RoPE keeps lengths.
    if heads.norms
        && (parts.extras.rope_scale.is_some() || matches!(&parts.positions, Positions::Rotary(rope) if rope.turn_scale() != 1.0))
    {
        return Err(CheckpointError::unsupported(&json.path, "rope_scaling.rope_type", "yarn with use_qk_norm"));
    }
    let (layers, no_rope) = (parts.layers, no_rope_layers(json, parts.layers)?);
    let chunked = match json.get("layer_types") {
        Some(_) => layers_of_type(json, layers, "chunked_attention", 1)?,
        None => (0..layers).filter(|layer| !no_rope.contains(layer)).collect(),
    };
    let chunk = json.count("attention_chunk_size")?;
    parts.attention.windows = (0..layers).map(|layer| chunk.filter(|_| chunked.contains(&layer))).collect();
    let mut experts = top_k(json, 16, "intermediate_size")?;
    (experts.router.score, experts.router.normalised, experts.shared_width) = (Score::Sigmoid, false, experts.width);
    parts.experts = Some(experts);
    parts.mlp.width = json.needed("intermediate_size_mlp")?;
    let (step, listed) = (positive_count(json, "interleave_moe_layer_step", 1)?, numbers(json, "moe_layers")?);
    let has_experts = |layer: &usize| listed.as_ref().map_or((layer + 1).is_multiple_of(step), |listed| listed.contains(layer));
    let extras = &mut parts.extras;
    extras.dense_layers = (0..layers).filter(|layer| !has_experts(layer)).collect();
    extras.query_scale = query_scale(json)?;
    (extras.no_rope_layers, extras.qk_norm) = (no_rope, QkNorm::Unweighted);
    (extras.chunked_attention, extras.weighted_expert_input) = (true, true);
    Ok(parts)
}

fn query_scale(json: &JsonFile) -> Result<Option<QueryScale>> {
    // Early configurations have a number here.
    let field = "attn_temperature_tuning";
    let tuned = json.get(field).and_then(Value::as_u64).map_or_else(|| json.flag(field, true), |number| Ok(number > 0))?;
    let (beta, period) = (json.number("attn_scale")?.unwrap_or(0.1), positive_count(json, "floor_scale", 8192)?);
    Ok(tuned.then_some(QueryScale { beta, period, offset: 1, with_rope: false }))
}
