//! Llama 4: chunked attention in the layers with RoPE, queries that grow with their position in the others, and experts whose
//! weight multiplies their input.

use serde_json::{Value, json};

use super::{Family, InGguf, Result, Stacked};
use crate::directory_parts::{Heads, layers_of_type, no_rope_layers, numbers, positive_count, refuse_options, top_k};
use crate::directory_rope::RopeRules;
use crate::json_file::JsonFile;
use crate::{CheckpointError, Experts, LayerMlp, ModelConfig, Positions, QkNorm, QueryScale, Score};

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

fn read(json: &JsonFile) -> Result<ModelConfig> {
    refuse_options(json, &["attention_chunk_size", "use_qk_norm"])?;
    let heads = Heads { norms: json.flag("use_qk_norm", true)?, ..Heads::PLAIN };
    let mut config = heads.config(json, RopeRules { theta: 500_000.0, ..RopeRules::LLAMA })?;
    // transformers applies the norms after RoPE, which is the same only if RoPE keeps lengths.
    if heads.norms
        && (config.rope_scale.is_some() || matches!(&config.positions, Positions::Rotary(rope) if rope.turn_scale() != 1.0))
    {
        return Err(CheckpointError::unsupported(&json.path, "rope_scaling.rope_type", "yarn with use_qk_norm"));
    }
    let (layers, no_rope) = (config.layers.len(), no_rope_layers(json, config.layers.len())?);
    let chunked = match json.get("layer_types") {
        Some(_) => layers_of_type(json, layers, "chunked_attention", 1)?,
        None => (0..layers).filter(|layer| !no_rope.contains(layer)).collect(),
    };
    let chunk = json.count("attention_chunk_size")?;
    let mut experts = top_k(json, 16, "intermediate_size")?;
    experts.router.score = Score::Sigmoid;
    experts.router.normalised = false;
    config.add_experts(Experts { shared_width: experts.width, weighted_input: true, ..experts });
    config.mlp.width = json.needed("intermediate_size_mlp")?;

    let step = positive_count(json, "interleave_moe_layer_step", 1)?;
    let listed = numbers(json, "moe_layers")?;
    for (index, layer) in config.layers.iter_mut().enumerate() {
        let has_experts = listed.as_ref().map_or((index + 1).is_multiple_of(step), |listed| listed.contains(&index));
        layer.mlp = if has_experts { LayerMlp::Experts } else { LayerMlp::Dense };
        layer.window = chunk.filter(|_| chunked.contains(&index));
        layer.rotary = !no_rope.contains(&index);
    }

    config.attention.query_scale = query_scale(json)?;
    config.attention.qk_norm = QkNorm::Unweighted;
    config.attention.chunked = true;
    Ok(config)
}

fn query_scale(json: &JsonFile) -> Result<Option<QueryScale>> {
    // Early configurations have a number here.
    let field = "attn_temperature_tuning";
    let tuned = json.get(field).and_then(Value::as_u64).map_or_else(|| json.flag(field, true), |number| Ok(number > 0))?;
    let (beta, period) = (json.number("attn_scale")?.unwrap_or(0.1), positive_count(json, "floor_scale", 8192)?);
    Ok(tuned.then_some(QueryScale { beta, period, offset: 1, with_rope: false }))
}
