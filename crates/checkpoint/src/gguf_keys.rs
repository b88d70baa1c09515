//! Judges the keys of a GGUF file that nothing has read. A key of the architecture or the tokenizer must be known to change nothing,
//! or the file is refused with its name. Keys of other namespaces describe the file. The meanings are llama.cpp's (`src/llama-arch.cpp`).

use crate::gguf::Gguf;
use crate::gguf_model::Keys;
use crate::{Activation, CheckpointError, ModelConfig, Positions, Rope, Scaling};

/// Beginnings of the architecture's keys whose value does not matter.
const HARMLESS: [&str; 18] = [
    // Read for embeddings.
    "pooling_type",
    "classifier.",
    // The tensors say the same.
    "leading_dense_block_count",
    "full_attention_interval",
    "attention.recurrent_layers",
    "tensor_data_layout",
    // Of the other kind of norm, or of a kind of scaling that the file does not have.
    "attention.layer_norm_",
    "rope.scaling.original_context_length",
    "rope.scaling.finetuned",
    // They matter only for images, which no GGUF model takes here.
    "rope.dimension_sections",
    "rope.mrope_",
    "mrope_sections",
    "n_deepstack_layers",
    "deepstack_mapping",
    "vision",
    "image_token_id",
    "mm.",
    "audio.",
];
/// Keys for which 1 means the same as no key.
const FACTORS: [&str; 7] = [
    "logit_scale",
    "residual_scale",
    "embedding_scale",
    "rope.scaling.attn_factor",
    "expert_weights_scale",
    "expert_group_count",
    "expert_group_used_count",
];
/// Beginnings of the tokenizer's keys whose value does not matter.
const HARMLESS_IN_TOKENIZER: [&str; 11] = [
    // Templates that no request can choose, and a second copy of the tokenizer.
    "chat_template",
    "huggingface.",
    // Of the other kind of vocabulary.
    "ggml.scores",
    "ggml.merges",
    "ggml.add_space_prefix",
    // For pairs of texts, padded batches and detokenizing.
    "ggml.token_type_count",
    "ggml.add_sep_token",
    "ggml.add_padding_token",
    "ggml.add_unknown_token",
    "ggml.clean_spaces",
    // A default of sampling, which `generation` names in its warning.
    "ggml.suppress_tokens",
];

/// Refuses a key of the architecture that asks for more than `config` says.
pub(crate) fn check_model(keys: &Keys<'_>, config: &ModelConfig) -> Result<(), CheckpointError> {
    let prefix = keys.name("");
    match keys.gguf.unread(&prefix).into_iter().find(|key| !changes_nothing(keys, key, config)) {
        Some(key) => Err(keys.unsupported(key, keys.gguf.shown(&keys.name(key)))),
        None => Ok(()),
    }
}

fn changes_nothing(keys: &Keys<'_>, key: &str, config: &ModelConfig) -> bool {
    let (gguf, name) = (keys.gguf, &keys.name(key));
    let is = |wanted: f64| gguf.number(name).is_some_and(|found| (found - wanted).abs() <= 1e-6 * wanted.abs());
    let has_windows = config.has_windows();
    let has_yarn =
        matches!(config.positions, Positions::Rotary(Rope { scaling: Scaling::Yarn(_), .. })) || config.rope_scale.is_some();
    match (key, &config.positions) {
        ("attention.causal", _) => is(1.0),
        _ if HARMLESS.iter().any(|harmless| key.starts_with(harmless)) => true,
        _ if key.starts_with("expert") && config.experts.is_none() => true,
        _ if key.starts_with("rope.scaling.yarn_") && !has_yarn => true,
        _ if key.starts_with("ssm.") && config.delta_net().is_none() => true,
        _ if key.ends_with("_swa") && !has_windows => true,
        (_, Positions::Learned) if key.starts_with("rope.") => true,
        // Every family that does not read it normalizes.
        ("expert_weights_norm", _) => is(1.0),
        _ if gguf.is_off(name) => true,
        ("embedding_scale", _) => is(config.embedding_scale.unwrap_or(1.0)),
        _ if FACTORS.contains(&key) => is(1.0),
        ("attention.scale", _) => is(config.attention.scale),
        ("embedding_length_out", _) => is(config.hidden_size as f64),
        ("attention.key_length_swa" | "attention.value_length_swa" | "rope.dimension_count_swa", _) => {
            is(config.attention.turned_dim() as f64)
        }
        ("rope.freq_base_swa" | "rope.global.freq_base", Positions::Rotary(rope)) => is(rope.theta),
        ("rope.local.freq_base", _) => config.window_rope.as_ref().is_some_and(|rope| is(rope.theta)),
        ("hidden_activation", _) => matches!(
            (gguf.text(name).ok().flatten(), &config.mlp.activation),
            (Some("silu" | "swish" | "swiglu"), Activation::Silu) | (Some("gelu_pytorch_tanh" | "geglu"), Activation::Gelu)
        ),
        _ => false,
    }
}

/// Why the tokenizer would give other tokens than the file asks for.
pub(crate) fn tokenizer_problem(gguf: &Gguf<'_>) -> Option<String> {
    let is_harmless = |key: &str| key.ends_with("_token_id") || HARMLESS_IN_TOKENIZER.iter().any(|known| key.starts_with(known));
    let unread = gguf.unread("tokenizer.").into_iter().filter(|key| !is_harmless(key));
    let name = unread.map(|key| format!("tokenizer.{key}")).find(|name| !gguf.is_off(name))?;
    Some(format!("{name} = {} is not supported", gguf.shown(&name)))
}
