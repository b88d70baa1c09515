//! How files call and lay the tensors of a model: canonical name and order for each name in a file.
//!
//! Conventions: transformers' `modeling_*.py`; llama.cpp's `gguf-py/gguf/constants.py` and `convert_hf_to_gguf.py`.

use millrace_ggml::GgmlType;

use crate::families::{GgufFamily, Stacked};
use crate::weights::{Order, Slot};
use crate::{AttentionKind, ModelConfig};

/// Pairs of a name in the file and the canonical one.
pub(crate) type Renames = [(&'static str, &'static str)];

const GGUF_WHOLE: &Renames = &[
    ("token_embd", "model.embed_tokens"),
    ("position_embd", "model.embed_positions"),
    ("output_norm", "model.norm"),
    ("output", "lm_head"),
];
const GGUF_PARTS: &Renames = &[
    ("attn_norm", "input_layernorm"),
    ("attn_q", "self_attn.q_proj"),
    ("attn_k", "self_attn.k_proj"),
    ("attn_v", "self_attn.v_proj"),
    ("attn_qkv", "self_attn.qkv_proj"),
    ("attn_q_norm", "self_attn.q_norm"),
    ("attn_k_norm", "self_attn.k_norm"),
    ("attn_q_a", "self_attn.q_a_proj"),
    ("attn_q_a_norm", "self_attn.q_a_layernorm"),
    ("attn_q_b", "self_attn.q_b_proj"),
    ("attn_kv_a_mqa", "self_attn.kv_a_proj_with_mqa"),
    ("attn_kv_a_norm", "self_attn.kv_a_layernorm"),
    ("attn_kv_b", "self_attn.kv_b_proj"),
    ("attn_k_b", "self_attn.k_b_proj"),
    ("attn_v_b", "self_attn.v_b_proj"),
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
    ("shortconv.in_proj", "conv.in_proj"),
    ("shortconv.conv", "conv.conv"),
    ("shortconv.out_proj", "conv.out_proj"),
];
/// Tensors of a layer whose ending changes too.
const GGUF_TENSORS: &Renames = &[
    ("exp_probs_b.bias", "mlp.gate.e_score_correction_bias"),
    ("attn_sinks.weight", "self_attn.sinks"),
    ("ssm_a", "linear_attn.A_log"),
    ("ssm_dt.bias", "linear_attn.dt_bias"),
];
/// Where multimodal checkpoints keep their text model.
const TEXT_PREFIXES: [&str; 3] = ["model.language_model.", "language_model.", "model.text_model."];
/// How names begin in a model that was saved without its LM head.
const HEADLESS: [&str; 4] = ["layers.", "embed_tokens.", "norm.", "hyper_connection_mixer."];
/// Modules of a Hugging Face directory that have other canonical names.
const MODULES: &Renames = &[
    (".block_sparse_moe.", ".mlp."),
    (".feed_forward.", ".mlp."),
    (".mlp.e_score_correction_bias", ".mlp.gate.e_score_correction_bias"),
    (".w1.", ".gate_proj."),
    (".w2.", ".down_proj."),
    (".w3.", ".up_proj."),
    (".mlp.router.", ".mlp.gate."),
    (".shared_expert.", ".shared_experts."),
    (".shared_mlp.", ".mlp.shared_experts."),
];

/// Canonical names and places of a tensor of a Hugging Face directory: several where it holds all experts of a layer.
pub(crate) fn in_directory(config: &ModelConfig, name: String, slot: Slot) -> Vec<(String, Slot)> {
    let mut name = match TEXT_PREFIXES.iter().find_map(|prefix| name.strip_prefix(prefix)) {
        Some(rest) if rest.starts_with("model.") || rest.starts_with("lm_head.") => rest.to_owned(),
        Some(rest) => format!("model.{rest}"),
        None if HEADLESS.iter().any(|start| name.starts_with(start)) => format!("model.{name}"),
        None => name,
    };
    if config.experts.is_some() {
        for (own, canonical) in MODULES {
            if name.contains(own) {
                name = name.replace(own, canonical);
            }
        }
    }
    let (name, slot) = one_in_directory(config, name, slot);
    unstacked(config, config.architecture.family().stacked, &name, &slot).unwrap_or_else(|| vec![(name, slot)])
}

/// For a tensor that is some rows of a weight: that weight's name, and the tensor's place among its pieces.
pub(crate) fn piece_of(name: &str) -> Option<(String, usize)> {
    let (module, own) = name.strip_suffix(".weight")?.rsplit_once('.')?;
    if let Some(place) = ["q_conv1d", "k_conv1d", "v_conv1d"].iter().position(|conv| *conv == own) {
        return Some((format!("{module}.conv1d.weight"), place));
    }
    Some((format!("{module}.weight"), own.strip_prefix("shard_")?.parse().ok()?))
}

/// The canonical name of a module that a config names.
pub(crate) fn module(config: &ModelConfig, name: &str) -> String {
    let empty =
        Slot { file: 0, range: 0..0, dtype: Ok(GgmlType::F32), shape: Vec::new(), order: Order::Canonical, quantized: None };
    let canonical = in_directory(config, format!("{name}.weight"), empty).pop();
    canonical.map_or_else(|| name.into(), |(weight, _)| weight.trim_end_matches(".weight").into())
}

/// Canonical names and places of a tensor of a GGUF file.
pub(crate) fn in_gguf(config: &ModelConfig, family: &GgufFamily, name: &str, slot: Slot) -> Vec<(String, Slot)> {
    let (name, slot) = one_in_gguf(config, family, name, slot);
    let parts = (family.split)(config, &name, &slot).or_else(|| unstacked(config, Stacked::AsLinear, &name, &slot));
    parts.unwrap_or_else(|| vec![(name, slot)])
}

/// Part `index` of `count` equal parts of a tensor, as a matrix of this shape.
pub(crate) fn part_of(slot: &Slot, (index, count): (usize, usize), shape: [usize; 2]) -> Slot {
    let bytes = slot.range.len() / count;
    let start = slot.range.start + index * bytes;
    Slot { range: start..start + bytes, shape: shape.into(), ..slot.clone() }
}

/// The tensors of single experts, if `name` holds those of all.
fn unstacked(config: &ModelConfig, stacked: Stacked, name: &str, slot: &Slot) -> Option<Vec<(String, Slot)>> {
    let (prefix, part) = name.split_once(".experts.")?;
    prefix
        .strip_prefix("model.layers.")?
        .trim_end_matches(".mlp")
        .parse()
        .ok()
        .filter(|layer: &usize| *layer < config.layers.len())?;
    let biased = part.strip_suffix("_bias").or_else(|| part.strip_suffix(".bias"));
    let (projection, kind) = biased.map_or((part, "weight"), |projection| (projection, "bias"));
    let projection = projection.strip_suffix(".weight").unwrap_or(projection);
    let count = config.experts.as_ref()?.count;
    let names: &[&str] = match projection {
        "gate_up_proj" if !matches!(stacked, Stacked::Fused | Stacked::TransposedFused) => &["gate_proj", "up_proj"],
        "gate_up_proj" | "gate_proj" | "up_proj" | "down_proj" => &[projection],
        _ => return None,
    };
    let [experts, rows, rest @ ..] = slot.shape.as_slice() else { return None };
    if *experts != count || !rows.is_multiple_of(names.len()) {
        return None;
    }
    let hidden_side = if projection == "down_proj" { Some(rows) } else { rest.first() };
    let transpose = match stacked {
        Stacked::AsLinear | Stacked::Fused => false,
        Stacked::EitherWay => hidden_side != Some(&config.hidden_size),
        Stacked::Transposed | Stacked::TransposedFused => true,
    };
    if let (true, [_, _], &[both], None) = (transpose, names, rest, &slot.quantized) {
        let bytes = slot.range.len() / count;
        let half = |index: usize| {
            let (start, order) = (slot.range.start + index / 2 * bytes, Order::TransposedHalf { second: index % 2 == 1 });
            let slot = Slot { range: start..start + bytes, shape: vec![both / 2, *rows], order, ..slot.clone() };
            (format!("{prefix}.experts.{}.{}.{kind}", index / 2, names[index % 2]), slot)
        };
        return both.is_multiple_of(2).then(|| (0..2 * count).map(half).collect());
    }
    let (shape, bytes) = ([&[rows / names.len()], rest].concat(), slot.range.len() / (count * names.len()));
    let piece = |index: usize| {
        let (start, name) = (slot.range.start + index * bytes, names[index % names.len()]);
        let slot = Slot { range: start..start + bytes, shape: shape.clone(), ..slot.clone() };
        (format!("{prefix}.experts.{}.{name}.{kind}", index / names.len()), if transpose { transposed(slot) } else { slot })
    };
    Some((0..count * names.len()).map(piece).collect())
}

/// For a family whose checkpoints store the weights of norms less one. The gated norm of a recurrent layer is stored as it is.
pub(crate) fn zero_centred_norms(name: String, slot: Slot) -> (String, Slot) {
    let in_tower = ["vision_tower.", "visual."].iter().any(|tower| name.trim_start_matches("model.").starts_with(tower));
    let zero_centred = name.ends_with("norm.weight") && !in_tower && !name.ends_with(".linear_attn.norm.weight");
    (name, if zero_centred { Slot { order: Order::ZeroCentred, ..slot } } else { slot })
}

fn one_in_directory(config: &ModelConfig, name: String, slot: Slot) -> (String, Slot) {
    let (name, slot) = (config.architecture.family().canonical)(name, slot);
    let order = match (&config.attention.kind, name.rsplit('.').nth(1)) {
        (AttentionKind::Latent(latent), Some("q_proj" | "q_b_proj")) if latent.pairs => {
            Order::Paired { heads: config.attention.heads, turned: latent.turned_dim }
        }
        (AttentionKind::Latent(latent), Some("kv_a_proj_with_mqa")) if latent.pairs => {
            Order::Paired { heads: 1, turned: latent.turned_dim }
        }
        (AttentionKind::Grouped(grouped), Some(projection @ ("q_proj" | "k_proj"))) if config.architecture.family().paired_rope => {
            let heads = if projection == "q_proj" { config.attention.heads } else { grouped.kv_heads };
            Order::Paired { heads, turned: grouped.head_dim }
        }
        _ => slot.order,
    };
    (name, Slot { order, ..slot })
}

fn one_in_gguf(config: &ModelConfig, family: &GgufFamily, name: &str, mut slot: Slot) -> (String, Slot) {
    let canonical = gguf_exception(family, name).or_else(|| translated(name, GGUF_WHOLE, "blk.", GGUF_PARTS));
    let canonical = canonical.unwrap_or_else(|| name.to_owned());
    // The converter drops sides of length one.
    match (canonical.rsplit('.').nth(1), slot.shape.len()) {
        (Some("conv1d" | "conv"), 2) => slot.shape.insert(1, 1),
        (Some("shared_expert_gate"), 1) => slot.shape.insert(0, 1),
        _ if canonical.ends_with(".A_log") => slot.order = Order::NegatedExp,
        _ => {}
    }
    // The converter leaves the rotary pairs of latent attention as they are.
    let AttentionKind::Grouped(grouped) = &config.attention.kind else { return one_in_directory(config, canonical, slot) };
    let heads = match canonical.rsplit('.').nth(1) {
        Some("q_proj") => config.attention.heads,
        Some("k_proj") => grouped.kv_heads,
        _ => return (canonical, slot),
    };
    // A shape that is not whole heads fails the check against the configuration; until then it is not taken apart.
    let whole = slot.shape.len() == 2 && slot.shape[0] == heads * grouped.head_dim;
    match family.paired_rope && whole {
        true => (canonical, Slot { order: Order::Paired { heads, turned: grouped.head_dim }, ..slot }),
        false => (canonical, slot),
    }
}

/// Tensors that `GGUF_WHOLE` and `GGUF_PARTS` cannot name: their ending changes, or their meaning depends on the family.
fn gguf_exception(family: &GgufFamily, name: &str) -> Option<String> {
    let Some(of_layer) = name.strip_prefix("blk.") else {
        return family.renames.iter().find(|(own, _)| *own == name).map(|(_, canonical)| (*canonical).into());
    };
    let (layer, tensor) = of_layer.split_once('.')?;
    let (_, canonical) = family.renames.iter().chain(GGUF_TENSORS).find(|(own, _)| *own == tensor)?;
    Some(format!("model.layers.{layer}.{canonical}"))
}

/// The canonical name of a `.weight` or `.bias`: one of `whole`, or one of `parts` after the prefix `layers` and a number.
pub(crate) fn translated(name: &str, whole: &Renames, layers: &str, parts: &Renames) -> Option<String> {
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
pub(crate) fn transposed(mut slot: Slot) -> Slot {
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
        let gguf = |name| translated(name, GGUF_WHOLE, "blk.", GGUF_PARTS);
        assert_eq!(gguf("blk.3.attn_q_norm.weight").as_deref(), Some("model.layers.3.self_attn.q_norm.weight"));
        assert_eq!(gguf("rope_freqs.weight"), None);
    }
}
