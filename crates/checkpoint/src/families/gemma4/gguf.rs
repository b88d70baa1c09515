//! Gemma 4 from GGUF files, the 12B model included. Unlike Gemma 3's, the norms are stored as they are applied.

use crate::directory_parts::Heads;
use crate::families::{GgufFamily, Result};
use crate::gguf_model::Keys;
use crate::gguf_parts::{self, layers_with};
use crate::{Activation, AttentionKind, CheckpointError, Grouped, LayerTable, ModelConfig, Rope, Scaling};

pub(super) const FAMILY: GgufFamily = GgufFamily {
    name: "gemma4",
    heads: Heads { norms: true, ..Heads::PLAIN },
    complete,
    renames: &[
        ("ffn_norm.weight", "pre_feedforward_layernorm.weight"),
        ("layer_output_scale.weight", "layer_scalar"),
        // The experts beside the dense MLP.
        ("ffn_gate_inp.weight", "router.proj.weight"),
        ("ffn_gate_inp.scale", "router.scale"),
        ("ffn_down_exps.scale", "router.per_expert_scale"),
        ("ffn_gate_up_exps.weight", "experts.gate_up_proj.weight"),
        ("ffn_gate_exps.weight", "experts.gate_proj.weight"),
        ("ffn_up_exps.weight", "experts.up_proj.weight"),
        ("ffn_down_exps.weight", "experts.down_proj.weight"),
        ("pre_ffw_norm_2.weight", "pre_feedforward_layernorm_2.weight"),
        ("post_ffw_norm_1.weight", "post_feedforward_layernorm_1.weight"),
        ("post_ffw_norm_2.weight", "post_feedforward_layernorm_2.weight"),
        // Per-layer embeddings.
        (LAYER_TABLE, "model.embed_tokens_per_layer.weight"),
        ("per_layer_model_proj.weight", "model.per_layer_model_projection.weight"),
        ("per_layer_proj_norm.weight", "model.per_layer_projection_norm.weight"),
        ("inp_gate.weight", "per_layer_input_gate.weight"),
        ("proj.weight", "per_layer_projection.weight"),
        ("post_norm.weight", "post_per_layer_input_norm.weight"),
    ],
    ends: &["<eos>", "<turn|>", "<|tool_response>"],
    experts: Some(gguf_parts::softmax_experts),
    may_be_dense: true,
    ..GgufFamily::BASE
};

const LAYER_TABLE: &str = "per_layer_token_embd.weight";

fn complete(keys: &Keys<'_>, config: &mut ModelConfig) -> Result<()> {
    gguf_parts::apply_window_pattern(keys, config, super::FULL_PERIOD)?;
    config.attention.scale = 1.0;
    config.attention.value_norm = true;
    config.attention.window_heads = window_heads(keys, config)?;
    config.embedding_scale = Some((config.hidden_size as f64).sqrt());
    config.logit_softcap = keys.float("final_logit_softcapping")?.filter(|&cap| cap != 0.0);
    config.norm.sandwich = true;
    config.mlp.activation = Activation::Gelu;
    config.layer_scales = true;
    config.layer_table = layer_table(keys, config)?;
    let window_rope = Rope { theta: keys.float("rope.freq_base_swa")?.unwrap_or(10_000.0), scaling: Scaling::Plain };
    config.window_rope = config.has_windows().then_some(window_rope);
    if let Some(experts) = &mut config.experts {
        experts.shared_width = config.mlp.width;
        experts.is_branch = true;
    }

    let count = config.layers.len();
    let with_keys = layers_with(keys, "attn_k.weight", count);
    let with_values = layers_with(keys, "attn_v.weight", count);
    let widths = keys.by_layer("feed_forward_length", count)?;
    for (index, layer) in config.layers.iter_mut().enumerate() {
        layer.keys_as_values = with_keys.contains(&index) && !with_values.contains(&index);
        layer.double_mlp = widths.as_ref().is_some_and(|widths| widths[index] != config.mlp.width);
    }

    let key = "attention.shared_kv_layers";
    let shared = keys.count(key)?.unwrap_or(0);
    super::share_kv(&mut config.layers, shared).map_err(|reason| CheckpointError::malformed(keys.gguf.file, keys.name(key), reason))
}

/// The heads of the sliding layers, where they differ. The keys without `_swa` describe the layers with full attention.
fn window_heads(keys: &Keys<'_>, config: &ModelConfig) -> Result<Option<Grouped>> {
    let AttentionKind::Grouped(full) = &config.attention.kind else { unreachable!("`Heads` makes grouped attention") };
    let Some(first) = config.layers.iter().position(|layer| layer.window.is_some()) else { return Ok(None) };
    let head_dim = keys.count("attention.key_length_swa")?.unwrap_or(full.head_dim);
    keys.only("attention.value_length_swa", head_dim)?;
    keys.only("rope.dimension_count_swa", head_dim)?;
    let kv_heads = keys.by_layer("attention.head_count_kv", config.layers.len())?.map_or(full.kv_heads, |counts| counts[first]);
    Ok(Some(Grouped { kv_heads, head_dim, ..*full }).filter(|sliding| sliding != full))
}

fn layer_table(keys: &Keys<'_>, config: &ModelConfig) -> Result<Option<LayerTable>> {
    let width = keys.count("embedding_length_per_layer_input")?.filter(|&width| width > 0);
    let rows = keys.gguf.tensor(LAYER_TABLE).and_then(|table| table.shape.first().copied());
    Ok(width.map(|width| LayerTable { vocab_size: rows.unwrap_or(config.vocab_size), width }))
}
