//! What transformers' `configuration_*.py` supplies for fields that a file leaves out, and the fields that are refused.
//!
//! A `text_config` written by transformers 4 lists only what differs from these defaults.

use serde_json::{Value, json};

use super::Result;
use crate::json_file::JsonFile;
use crate::{Architecture, CheckpointError};

/// The defaults of a family.
pub(crate) fn of(architecture: Architecture) -> Value {
    match architecture {
        Architecture::Llama => {
            json!({"vocab_size": 32000, "hidden_size": 4096, "intermediate_size": 11008, "num_hidden_layers": 32,
            "num_attention_heads": 32,
            "bos_token_id": 1, "eos_token_id": 2})
        }
        Architecture::Mistral => json!({"vocab_size": 32000, "hidden_size": 4096, "intermediate_size": 14336,
            "num_hidden_layers": 32, "num_attention_heads": 32, "num_key_value_heads": 8, "max_position_embeddings": 131_072,
            "bos_token_id": 1, "eos_token_id": 2}),
        Architecture::Qwen2 | Architecture::Qwen3 => json!({"vocab_size": 151_936, "hidden_size": 4096, "intermediate_size": 22016,
            "num_hidden_layers": 32, "num_attention_heads": 32, "num_key_value_heads": 32, "max_position_embeddings": 32768}),
        Architecture::Gpt2 | Architecture::DeepseekV2 | Architecture::DeepseekV3 => json!({}),
        Architecture::Mixtral => json!({"vocab_size": 32000, "hidden_size": 4096, "intermediate_size": 14336,
            "num_hidden_layers": 32, "num_attention_heads": 32, "num_key_value_heads": 8, "max_position_embeddings": 131_072,
            "rms_norm_eps": 1e-5, "num_experts_per_tok": 2,
            "bos_token_id": 1, "eos_token_id": 2}),
        Architecture::Qwen3Moe => json!({"vocab_size": 151_936, "hidden_size": 2048, "intermediate_size": 6144,
            "num_hidden_layers": 24, "num_attention_heads": 32, "num_key_value_heads": 4, "max_position_embeddings": 32768,
            "sliding_window": 4096, "moe_intermediate_size": 768, "num_experts_per_tok": 8}),
        Architecture::Glm4Moe => json!({"vocab_size": 151_552, "hidden_size": 4096, "intermediate_size": 10944,
            "num_hidden_layers": 46, "num_attention_heads": 96, "num_key_value_heads": 8, "max_position_embeddings": 131_072,
            "rms_norm_eps": 1e-5, "moe_intermediate_size": 1408, "num_experts_per_tok": 8, "n_shared_experts": 1,
            "routed_scaling_factor": 1.0, "n_group": 1, "topk_group": 1, "first_k_dense_replace": 1}),
        Architecture::Phi3 => json!({"vocab_size": 32064, "hidden_size": 3072, "intermediate_size": 8192, "num_hidden_layers": 32,
            "num_attention_heads": 32, "max_position_embeddings": 4096, "original_max_position_embeddings": 4096,
            "rms_norm_eps": 1e-5}),
        Architecture::Gemma3 => json!({"vocab_size": 262_208, "hidden_size": 2304, "intermediate_size": 9216,
            "num_hidden_layers": 26, "num_attention_heads": 8, "num_key_value_heads": 4, "head_dim": 256,
            "max_position_embeddings": 131_072, "tie_word_embeddings": true, "query_pre_attn_scalar": 256, "sliding_window": 4096,
            "bos_token_id": 2, "eos_token_id": 1}),
        Architecture::GptOss => json!({"vocab_size": 201_088, "hidden_size": 2880, "intermediate_size": 2880,
            "num_hidden_layers": 36, "num_attention_heads": 64, "num_key_value_heads": 8, "head_dim": 64, "sliding_window": 128,
            "max_position_embeddings": 131_072, "rms_norm_eps": 1e-5, "num_experts_per_tok": 4, "attention_bias": true}),
        Architecture::Qwen35 => json!({"vocab_size": 248_320, "hidden_size": 4096, "intermediate_size": 12288,
            "num_hidden_layers": 32, "num_attention_heads": 16, "num_key_value_heads": 4, "head_dim": 256,
            "max_position_embeddings": 32768}),
        // No layer is dense, so `intermediate_size` is never used.
        Architecture::Qwen35Moe => json!({"vocab_size": 248_320, "hidden_size": 2048, "intermediate_size": 512,
            "num_hidden_layers": 40, "num_attention_heads": 16, "num_key_value_heads": 2, "head_dim": 256,
            "max_position_embeddings": 32768, "moe_intermediate_size": 512, "shared_expert_intermediate_size": 512,
            "num_experts_per_tok": 8}),
    }
}

/// Options that change a model's output, each with the value that turns it off. `null` does too.
fn options() -> Value {
    json!({
        "attention_bias": false, "lm_head_bias": false, "attn_logit_softcapping": null, "final_logit_softcapping": null,
        "use_bidirectional_attention": false, "is_causal": true, "clip_qkv": null, "attention_chunk_size": null,
        "dual_chunk_attention_config": null, "sliding_window": null, "use_sliding_window": false, "use_qk_norm": false,
        "attn_output_gate": false, "query_pre_attn_scalar": null, "num_kv_shared_layers": 0, "mlp_only_layers": [],
        "decoder_sparse_step": 1, "moe_layer_freq": 1, "first_k_dense_replace": 0, "n_shared_experts": 0,
        "shared_expert_intermediate_size": 0, "routed_scaling_factor": 1.0, "scoring_func": "softmax", "topk_method": "greedy",
        "norm_topk_prob": true, "swiglu_limit": null, "rope_interleave": false,
    })
}

/// Refuses every option that is on, except those that the family has `implemented`.
pub(super) fn refuse_options(json: &JsonFile, implemented: &[&str]) -> Result<()> {
    let options = options();
    for (field, off) in options.as_object().into_iter().flatten().filter(|(field, _)| !implemented.contains(&field.as_str())) {
        let is_off = |value: &Value| value == off || value.as_f64().is_some_and(|number| Some(number) == off.as_f64());
        if let Some(value) = json.get(field).filter(|value| !is_off(value)) {
            return Err(CheckpointError::unsupported(&json.path, format!("{}{field}", json.prefix), value));
        }
    }
    Ok(())
}
