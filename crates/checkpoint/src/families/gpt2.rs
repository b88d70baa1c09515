//! GPT-2: learned positions, LayerNorm, GELU, and biases everywhere.

use super::{Family, GgufFamily, InGguf, Result, RopeExtent};
use crate::directory_parts::{Heads, layers, refuse_attention_options};
use crate::json_file::JsonFile;
use crate::names::{Renames, translated, transposed};
use crate::weights::Slot;
use crate::{Attention, AttentionKind, Grouped, Mlp, MlpKind, ModelConfig, Norm, NormKind, Positions};

pub(super) const FAMILY: Family = Family {
    name: "gpt2",
    aliases: &["GPT2LMHeadModel"],
    needs_complete_config: true,
    tied_by_default: true,
    read,
    canonical,
    gguf: InGguf::Read(GgufFamily {
        name: "gpt2",
        norm: NormKind::Layer,
        mlp: MlpKind::Gelu,
        rope: RopeExtent::None,
        heads: Heads { joined: true, norms: false, qkv_bias: true, output_bias: true },
        ..GgufFamily::BASE
    }),
    ..Family::BASE
};

const WHOLE: &Renames = &[("wte", "model.embed_tokens"), ("wpe", "model.embed_positions"), ("ln_f", "model.norm")];
const PARTS: &Renames = &[
    ("ln_1", "input_layernorm"),
    ("attn.c_attn", "self_attn.qkv_proj"),
    ("attn.c_proj", "self_attn.o_proj"),
    ("ln_2", "post_attention_layernorm"),
    ("mlp.c_fc", "mlp.up_proj"),
    ("mlp.c_proj", "mlp.down_proj"),
];

fn read(json: &JsonFile) -> Result<ModelConfig> {
    refuse_attention_options(json)?;
    for (field, normal) in
        [("scale_attn_weights", true), ("scale_attn_by_inverse_layer_idx", false), ("add_cross_attention", false)]
    {
        json.only_flag(field, normal)?;
    }
    json.only("activation_function", &["gelu_new", "gelu_pytorch_tanh"])?;
    let (heads, hidden_size, layers) = (json.needed("n_head")?, json.needed("n_embd")?, layers(json, "n_layer")?);
    if heads == 0 || hidden_size % heads != 0 {
        return json.wrong("n_head", "does not divide n_embd");
    }
    let head_dim = hidden_size / heads;
    let kind = AttentionKind::Grouped(Grouped { kv_heads: heads, head_dim, joined: true, norms: false });
    let attention = Attention { qkv_bias: true, output_bias: true, ..Attention::new(heads, kind) };
    let mlp = Mlp::new(json.count("n_inner")?.unwrap_or(hidden_size.saturating_mul(4)), MlpKind::Gelu);
    Ok(ModelConfig {
        max_positions: json.needed("n_positions")?,
        norm: Norm::new(NormKind::Layer, json.number("layer_norm_epsilon")?.unwrap_or(1e-5)),
        positions: Positions::Learned,
        ..ModelConfig::dense(hidden_size, layers, attention, mlp)
    })
}

/// Its linear layers are `Conv1D`s, which are stored as `[in, out]`.
fn canonical(name: String, slot: Slot) -> (String, Slot) {
    let short = name.strip_prefix("transformer.").unwrap_or(&name);
    let Some(canonical) = translated(short, WHOLE, "h.", PARTS) else { return (name, slot) };
    let conv1d = short.ends_with(".weight") && short.contains(".c_");
    (canonical, if conv1d { transposed(slot) } else { slot })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_translated_whole_or_not_at_all() {
        let gpt2 = |name| translated(name, WHOLE, "h.", PARTS);
        assert_eq!(gpt2("h.11.attn.c_attn.bias").as_deref(), Some("model.layers.11.self_attn.qkv_proj.bias"));
        assert_eq!(gpt2("ln_f.weight").as_deref(), Some("model.norm.weight"));
        for other in
            ["h.0.attn.bias", "h.0.attn.masked_bias", "h.x.ln_1.weight", "h.0.ln_1", "lm_head.weight", "h.99999.ln_1.weight"]
        {
            assert_eq!(gpt2(other), None, "{other}");
        }
    }
}
