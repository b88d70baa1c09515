//! How files call and lay the tensors of a model: canonical name and order for each name in a file.
//!
//! Conventions: transformers' `modeling_*.py`; llama.cpp's `gguf-py/gguf/constants.py` and `convert_hf_to_gguf.py`.

use crate::weights::{Order, Slot};
use crate::{Architecture, AttentionKind, ModelConfig};

/// Names outside of layers: in the file, canonical.
type Whole = [(&'static str, &'static str)];
/// Parts of a layer: in the file, canonical; `.weight` and `.bias` follow.
type Parts = [(&'static str, &'static str)];

const GPT2_WHOLE: &Whole = &[("wte", "model.embed_tokens"), ("wpe", "model.embed_positions"), ("ln_f", "model.norm")];
const GPT2_PARTS: &Parts = &[
    ("ln_1", "input_layernorm"),
    ("attn.c_attn", "self_attn.qkv_proj"),
    ("attn.c_proj", "self_attn.o_proj"),
    ("ln_2", "post_attention_layernorm"),
    ("mlp.c_fc", "mlp.up_proj"),
    ("mlp.c_proj", "mlp.down_proj"),
];
const GGUF_WHOLE: &Whole = &[
    ("token_embd", "model.embed_tokens"),
    ("position_embd", "model.embed_positions"),
    ("output_norm", "model.norm"),
    ("output", "lm_head"),
];
const GGUF_PARTS: &Parts = &[
    ("attn_norm", "input_layernorm"),
    ("attn_q", "self_attn.q_proj"),
    ("attn_k", "self_attn.k_proj"),
    ("attn_v", "self_attn.v_proj"),
    ("attn_qkv", "self_attn.qkv_proj"),
    ("attn_q_norm", "self_attn.q_norm"),
    ("attn_k_norm", "self_attn.k_norm"),
    ("attn_output", "self_attn.o_proj"),
    ("ffn_norm", "post_attention_layernorm"),
    ("ffn_gate", "mlp.gate_proj"),
    ("ffn_up", "mlp.up_proj"),
    ("ffn_down", "mlp.down_proj"),
    ("ffn_gate_inp", "mlp.gate"),
    ("ffn_gate_exps", "mlp.experts.gate_proj"),
    ("ffn_up_exps", "mlp.experts.up_proj"),
    ("ffn_down_exps", "mlp.experts.down_proj"),
    ("ffn_gate_up_exps", "mlp.experts.gate_up_proj"),
    ("ffn_gate_shexp", "mlp.shared_experts.gate_proj"),
    ("ffn_up_shexp", "mlp.shared_experts.up_proj"),
    ("ffn_down_shexp", "mlp.shared_experts.down_proj"),
    ("ffn_gate_inp_shexp", "mlp.shared_expert_gate"),
    ("post_attention_norm", "post_attention_layernorm"),
    ("post_ffw_norm", "post_feedforward_layernorm"),
    ("attn_gate", "linear_attn.in_proj_z"),
    ("ssm_beta", "linear_attn.in_proj_b"),
    ("ssm_alpha", "linear_attn.in_proj_a"),
    ("ssm_conv1d", "linear_attn.conv1d"),
    ("ssm_norm", "linear_attn.norm"),
    ("ssm_out", "linear_attn.out_proj"),
];
/// Where multimodal checkpoints keep their text model.
const TEXT_PREFIXES: [&str; 3] = ["model.language_model.", "language_model.", "model.text_model."];
/// Modules of a Hugging Face directory that have other canonical names.
const MODULES: &Parts = &[
    (".block_sparse_moe.", ".mlp."),
    (".w1.", ".gate_proj."),
    (".w2.", ".down_proj."),
    (".w3.", ".up_proj."),
    (".mlp.router.", ".mlp.gate."),
    (".shared_expert.", ".shared_experts."),
];

/// Canonical names and places of a tensor of a Hugging Face directory: several where it holds all experts of a layer.
pub(crate) fn in_directory(config: &ModelConfig, name: String, slot: Slot) -> Vec<(String, Slot)> {
    let mut name = match TEXT_PREFIXES.iter().find_map(|prefix| name.strip_prefix(prefix)) {
        Some(rest) if rest.starts_with("model.") || rest.starts_with("lm_head.") => rest.to_owned(),
        Some(rest) => format!("model.{rest}"),
        None => name,
    };
    if config.experts.is_some() {
        name = MODULES.iter().fold(name, |name, (own, canonical)| name.replace(own, canonical));
    }
    unstacked(config, &name, &slot).unwrap_or_else(|| vec![one_in_directory(config, name, slot)])
}

/// Canonical names and places of a tensor of a GGUF file.
pub(crate) fn in_gguf(config: &ModelConfig, name: &str, slot: Slot) -> Vec<(String, Slot)> {
    let (name, slot) = one_in_gguf(config, name, slot);
    unstacked(config, &name, &slot).unwrap_or_else(|| vec![(name, slot)])
}

/// The tensors of single experts, if `name` holds those of all. gpt-oss stores their matrices as `[in, out]`.
fn unstacked(config: &ModelConfig, name: &str, slot: &Slot) -> Option<Vec<(String, Slot)>> {
    let (prefix, part) = name.split_once(".mlp.experts.")?;
    prefix.strip_prefix("model.layers.")?.parse().ok().filter(|layer: &usize| *layer < config.layers)?;
    let (projection, kind) = part.strip_suffix("_bias").map_or((part, "weight"), |projection| (projection, "bias"));
    let projection = projection.strip_suffix(".weight").unwrap_or(projection);
    let (count, gpt_oss) = (config.experts.as_ref()?.count, config.architecture == Architecture::GptOss);
    let names: &[&str] = match projection {
        "gate_up_proj" if !gpt_oss => &["gate_proj", "up_proj"],
        "gate_up_proj" | "gate_proj" | "up_proj" | "down_proj" => &[projection],
        _ => return None,
    };
    let [experts, rows, rest @ ..] = slot.shape.as_slice() else { return None };
    if *experts != count || !rows.is_multiple_of(names.len()) {
        return None;
    }
    let (shape, bytes) = ([&[rows / names.len()], rest].concat(), slot.range.len() / (count * names.len()));
    let piece = |index: usize| {
        let (start, name) = (slot.range.start + index * bytes, names[index % names.len()]);
        let slot = Slot { range: start..start + bytes, shape: shape.clone(), ..slot.clone() };
        (format!("{prefix}.mlp.experts.{}.{name}.{kind}", index / names.len()), if gpt_oss { transposed(slot) } else { slot })
    };
    Some((0..count * names.len()).map(piece).collect())
}

fn one_in_directory(config: &ModelConfig, name: String, slot: Slot) -> (String, Slot) {
    if config.architecture == Architecture::Gpt2 {
        let short = name.strip_prefix("transformer.").unwrap_or(&name);
        let Some(canonical) = translated(short, GPT2_WHOLE, "h.", GPT2_PARTS) else { return (name, slot) };
        let conv1d = short.ends_with(".weight") && short.contains(".c_");
        return (canonical, if conv1d { transposed(slot) } else { slot });
    }
    let zero_centred = matches!(config.architecture, Architecture::Gemma3 | Architecture::Qwen35 | Architecture::Qwen35Moe);
    if zero_centred && name.ends_with("norm.weight") && !name.ends_with(".linear_attn.norm.weight") {
        return (name, Slot { order: Order::ZeroCentred, ..slot });
    }
    let order = match (&config.attention.kind, name.rsplit('.').nth(1)) {
        (AttentionKind::Latent(latent), Some("q_proj" | "q_b_proj")) if latent.pairs => {
            Order::Paired { heads: config.attention.heads, turned: latent.turned_dim }
        }
        (AttentionKind::Latent(latent), Some("kv_a_proj_with_mqa")) if latent.pairs => {
            Order::Paired { heads: 1, turned: latent.turned_dim }
        }
        _ => slot.order,
    };
    (name, Slot { order, ..slot })
}

/// Only Llama's and Mixtral's queries and keys lie in another order.
fn one_in_gguf(config: &ModelConfig, name: &str, mut slot: Slot) -> (String, Slot) {
    let canonical = gguf_exception(config.architecture, name).or_else(|| translated(name, GGUF_WHOLE, "blk.", GGUF_PARTS));
    let canonical = canonical.unwrap_or_else(|| name.to_owned());
    // The converter drops sides of length one.
    match (canonical.rsplit('.').nth(1), slot.shape.len()) {
        (Some("conv1d"), 2) => slot.shape.insert(1, 1),
        (Some("shared_expert_gate"), 1) => slot.shape.insert(0, 1),
        _ if canonical.ends_with(".A_log") => slot.order = Order::NegatedExp,
        _ => {}
    }
    let AttentionKind::Grouped(grouped) = &config.attention.kind else { return (canonical, slot) };
    let heads = match canonical.rsplit('.').nth(1) {
        Some("q_proj") => config.attention.heads,
        Some("k_proj") => grouped.kv_heads,
        _ => return (canonical, slot),
    };
    // A shape that is not whole heads fails the check against the configuration; until then it is not taken apart.
    let whole = slot.shape.len() == 2 && slot.shape[0] == heads * grouped.head_dim;
    match matches!(config.architecture, Architecture::Llama | Architecture::Mixtral) && whole {
        true => (canonical, Slot { order: Order::Paired { heads, turned: grouped.head_dim }, ..slot }),
        false => (canonical, slot),
    }
}

/// Tensors of a layer that `GGUF_PARTS` cannot name: their ending changes, or their meaning depends on the family.
fn gguf_exception(architecture: Architecture, name: &str) -> Option<String> {
    let (layer, tensor) = name.strip_prefix("blk.")?.split_once('.')?;
    let canonical = match (tensor, architecture) {
        ("exp_probs_b.bias", _) => "mlp.gate.e_score_correction_bias",
        ("ssm_a", _) => "linear_attn.A_log",
        ("ssm_dt.bias", _) => "linear_attn.dt_bias",
        ("attn_qkv.weight", Architecture::Qwen35 | Architecture::Qwen35Moe) => "linear_attn.in_proj_qkv.weight",
        ("ffn_norm.weight", Architecture::Gemma3) => "pre_feedforward_layernorm.weight",
        _ => return None,
    };
    Some(format!("model.layers.{layer}.{canonical}"))
}

fn translated(name: &str, whole: &Whole, layers: &str, parts: &Parts) -> Option<String> {
    let (stem, kind) = name.rsplit_once('.').filter(|(_, kind)| matches!(*kind, "weight" | "bias"))?;
    if let Some((_, canonical)) = whole.iter().find(|(own, _)| *own == stem) {
        return Some(format!("{canonical}.{kind}"));
    }
    let (layer, part) = stem.strip_prefix(layers)?.split_once('.')?;
    let layer: u16 = layer.parse().ok()?;
    // Early GGUF files of Mixtral have a tensor for each expert, such as `ffn_gate.3`.
    if let Some((part, expert)) = part.split_once('.').filter(|(_, expert)| expert.parse::<u16>().is_ok()) {
        let projection = parts.iter().find(|(own, _)| *own == part)?.1.strip_prefix("mlp.")?;
        return Some(format!("model.layers.{layer}.mlp.experts.{expert}.{projection}.{kind}"));
    }
    let (_, canonical) = parts.iter().find(|(own, _)| *own == part)?;
    Some(format!("model.layers.{layer}.{canonical}.{kind}"))
}

/// Quantisers store `[out, in]` even where the plain checkpoint does not.
fn transposed(mut slot: Slot) -> Slot {
    if let ([rows, columns], None) = (slot.shape.as_mut_slice(), &slot.quantized) {
        std::mem::swap(rows, columns);
        slot.order = Order::Transposed;
    }
    slot
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_translated_whole_or_not_at_all() {
        let gpt2 = |name| translated(name, GPT2_WHOLE, "h.", GPT2_PARTS);
        assert_eq!(gpt2("h.11.attn.c_attn.bias").as_deref(), Some("model.layers.11.self_attn.qkv_proj.bias"));
        assert_eq!(gpt2("ln_f.weight").as_deref(), Some("model.norm.weight"));
        for other in
            ["h.0.attn.bias", "h.0.attn.masked_bias", "h.x.ln_1.weight", "h.0.ln_1", "lm_head.weight", "h.99999.ln_1.weight"]
        {
            assert_eq!(gpt2(other), None, "{other}");
        }
        let gguf = |name| translated(name, GGUF_WHOLE, "blk.", GGUF_PARTS);
        assert_eq!(gguf("blk.3.attn_q_norm.weight").as_deref(), Some("model.layers.3.self_attn.q_norm.weight"));
        assert_eq!(gguf("rope_freqs.weight"), None);
    }
}
