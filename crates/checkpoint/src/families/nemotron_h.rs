//! Nemotron-H and Nemotron 3: each layer is only Mamba-2, attention without RoPE, an MLP or a mixture of experts. MLPs have no gate.

use serde_json::{Value, json};

use super::{Family, InGguf, Result, deepseek_v3};
use crate::directory_parts::{expert_count, positive_count, refuse_options};
use crate::json_file::JsonFile;
use crate::parts::count;
use crate::weights::Slot;
use crate::{
    Activation, Attention, AttentionKind, CheckpointError, Experts, GateUp, Grouped, LAYERS_MAX, LayerConfig, LayerMixer, LayerMlp,
    Mamba2, Mlp, MlpBiases, MlpKind, ModelConfig, Norm, NormKind,
};

pub(super) const FAMILY: Family = Family {
    name: "nemotron_h",
    aliases: &["NemotronHForCausalLM"],
    defaults,
    read,
    canonical,
    gguf: InGguf::Refused("nemotron_h"),
    ..Family::BASE
};

fn defaults() -> Value {
    json!({
        "vocab_size": 131_072, "hidden_size": 4096, "intermediate_size": 21504, "num_attention_heads": 32, "num_key_value_heads": 8,
        "max_position_embeddings": 4096, "hybrid_override_pattern": "ME*-", "ssm_state_size": 128, "mamba_num_heads": 128,
        "mamba_head_dim": 64, "n_groups": 8, "conv_kernel": 4, "moe_intermediate_size": 7688, "num_experts_per_tok": 2,
        "routed_scaling_factor": 1.0, "n_group": 1, "topk_group": 1,
    })
}

fn read(json: &JsonFile) -> Result<ModelConfig> {
    refuse_options(json, &["n_shared_experts", "routed_scaling_factor", "norm_topk_prob", "scoring_func", "topk_method"])?;
    json.only("mlp_hidden_act", &["relu2"])?;
    if json.get("block_configs").is_some() {
        return Err(CheckpointError::unsupported(&json.path, "block_configs", "settings of single layers"));
    }
    let layers = layers(json)?;
    let biases = if json.is_true("mlp_bias")? { MlpBiases::Dense } else { MlpBiases::None };
    let mlp = Mlp {
        activation: Activation::Relu2,
        gate_up: GateUp::UpOnly,
        biases,
        ..Mlp::new(json.needed("intermediate_size")?, MlpKind::SwiGlu)
    };
    let latent_width = json.count("moe_latent_size")?;
    let has_experts = layers.iter().any(LayerConfig::has_experts);
    let experts = has_experts.then(|| experts(json)).transpose()?;

    // No layer uses the base's RoPE. Published files have a `rope_theta`, which no implementation reads.
    let base = ModelConfig::dense(json.needed("hidden_size")?, layers.len(), attention(json)?, mlp);
    Ok(ModelConfig {
        layers,
        max_positions: json.needed("max_position_embeddings")?,
        norm: norm(json)?,
        experts: experts.map(|experts| Experts { latent_width, ..experts }),
        ..base
    })
}

/// As in transformers, a list wins over the pattern, and both over `num_hidden_layers`.
fn layers(json: &JsonFile) -> Result<Vec<LayerConfig>> {
    let field = first_set(json, &["layer_types", "layers_block_type", "hybrid_override_pattern"]);
    let words: Vec<String> = match json.get(field) {
        Some(Value::String(pattern)) => pattern.chars().map(String::from).collect(),
        Some(Value::Array(list)) => list.iter().map(|word| word.as_str().map_or_else(|| word.to_string(), String::from)).collect(),
        _ => return json.wrong(field, "is not a type for each layer"),
    };
    count(&json.path, field, words.len(), LAYERS_MAX)?;
    let layer = |word: &String| {
        let (mixer, mlp) = match word.as_str() {
            "M" | "mamba" | "linear_attention" => (LayerMixer::Mamba2(mamba(json)?), LayerMlp::Absent),
            "*" | "attention" | "full_attention" => (LayerMixer::Attention, LayerMlp::Absent),
            "-" | "mlp" => (LayerMixer::Absent, LayerMlp::Dense),
            "E" | "moe" => (LayerMixer::Absent, LayerMlp::Experts),
            other => return Err(CheckpointError::unsupported(&json.path, field, other)),
        };
        Ok(LayerConfig { mixer, mlp, rotary: false, ..LayerConfig::PLAIN })
    };
    let layers = words.iter().map(layer).collect::<Result<Vec<_>>>()?;
    match layers.iter().any(|layer| layer.mixer != LayerMixer::Absent) {
        true => Ok(layers),
        false => json.wrong(field, "has neither a Mamba nor an attention layer"),
    }
}

/// The first of a setting's names that the file has, else the last.
fn first_set<'a>(json: &JsonFile, fields: &[&'a str]) -> &'a str {
    fields.iter().find(|field| json.get(field).is_some()).unwrap_or(&fields[fields.len() - 1])
}

fn norm(json: &JsonFile) -> Result<Norm> {
    match json.number("layer_norm_epsilon")?.unwrap_or(1e-5) {
        eps if eps > 0.0 && eps < 1.0 => Ok(Norm::new(NormKind::Rms, eps)),
        eps => json.wrong("layer_norm_epsilon", &format!("{eps} is not between 0 and 1")),
    }
}

fn attention(json: &JsonFile) -> Result<Attention> {
    let heads = json.needed("num_attention_heads")?;
    let head_dim = json.count(first_set(json, &["head_dim", "attention_head_dim"]))?.unwrap_or(128);
    let kv_heads = json.count("num_key_value_heads")?.unwrap_or(heads);
    Ok(Attention::new(heads, AttentionKind::Grouped(Grouped { kv_heads, head_dim, joined: false, norms: false })))
}

fn mamba(json: &JsonFile) -> Result<Mamba2> {
    json.only("mamba_hidden_act", &["silu", "swish"])?;
    refuse_step_limit(json)?;
    let bias = json.is_true("use_bias")?;
    if !bias {
        json.only_flag("mamba_proj_bias", false)?;
    }
    Ok(Mamba2 {
        groups: json.needed(first_set(json, &["mamba_n_groups", "n_groups"]))?,
        heads: json.needed("mamba_num_heads")?,
        state_size: json.needed("ssm_state_size")?,
        head_dim: json.needed("mamba_head_dim")?,
        conv_taps: json.needed(first_set(json, &["mamba_d_conv", "conv_kernel"]))?,
        bias,
        conv_bias: json.flag(first_set(json, &["mamba_conv_bias", "use_conv_bias"]), true)?,
    })
}

/// Time steps are not clamped, as in the code that comes with the checkpoints. transformers 5.23 raises them to `time_step_min`, a
/// setting of the initialisation, in prompts but not in decode steps, so that its output depends on how a sequence is cut.
pub(super) fn refuse_step_limit(json: &JsonFile) -> Result<()> {
    let field = first_set(json, &["mamba_dt_limit", "time_step_limit"]);
    let Some(limit) = json.get(field) else { return Ok(()) };
    // Tools that write strict JSON have the largest number for infinity.
    let is_infinite = |high: &Value| high == "Infinity" || high.as_f64().is_some_and(|high| high >= f32::MAX.into());
    match limit.as_array().map(Vec::as_slice) {
        Some([low, high]) if low.as_f64() == Some(0.0) && is_infinite(high.get("__float__").unwrap_or(high)) => Ok(()),
        _ => Err(CheckpointError::unsupported(&json.path, field, limit)),
    }
}

/// transformers builds one shared expert whatever `n_shared_experts` says, and vLLM as many as it says.
fn experts(json: &JsonFile) -> Result<Experts> {
    if let Some(shared) = json.count("n_shared_experts")?.filter(|&shared| shared != 1) {
        return Err(CheckpointError::unsupported(&json.path, "n_shared_experts", shared));
    }
    let mut experts = deepseek_v3::experts(json, expert_count(json, ["n_routed_experts", "num_local_experts"], 8)?)?;
    experts.shared_width = positive_count(json, "moe_shared_expert_intermediate_size", 7688)?;
    experts.router.groups.take_if(|groups| (groups.count, groups.chosen) == (1, 1));
    Ok(experts)
}

fn canonical(name: String, slot: Slot) -> (String, Slot) {
    (renamed(&name).unwrap_or(name), slot)
}

/// A layer's one part is its `mixer`, whatever it is. Published checkpoints begin with `backbone`, and transformers' modules with `model`.
fn renamed(name: &str) -> Option<String> {
    let (layer, tensor) = match name.trim_start_matches("model.").trim_start_matches("backbone.").split_once('.')? {
        ("embeddings", tensor) => return Some(format!("model.embed_tokens.{tensor}")),
        ("norm_f", tensor) => return Some(format!("model.norm.{tensor}")),
        ("layers", rest) => rest.split_once('.')?,
        _ => return None,
    };
    let (module, tensor) = tensor.split_once('.')?;
    let part = match (module, tensor.split('.').next()?) {
        ("norm", _) => "input_layernorm",
        ("mixer", "q_proj" | "k_proj" | "v_proj" | "o_proj") => "self_attn",
        ("mixer", "in_proj" | "conv1d" | "A_log" | "D" | "dt_bias" | "norm" | "out_proj") => "linear_attn",
        ("mixer", _) => "mlp",
        _ => return None,
    };
    Some(format!("model.layers.{layer}.{part}.{tensor}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mixer_is_named_for_what_it_is_and_prediction_layers_stay_apart() {
        for (name, canonical) in [
            ("backbone.layers.7.norm.weight", Some("model.layers.7.input_layernorm.weight")),
            ("backbone.layers.7.mixer.norm.weight", Some("model.layers.7.linear_attn.norm.weight")),
            ("model.layers.7.mixer.experts.up_proj", Some("model.layers.7.mlp.experts.up_proj")),
            ("backbone.layers.7.mixer.k_proj.k_scale", Some("model.layers.7.self_attn.k_proj.k_scale")),
            ("mtp.layers.0.mixer.q_proj.weight", None),
            ("lm_head.weight", None),
        ] {
            assert_eq!(renamed(name).as_deref(), canonical);
        }
    }
}
