//! The parts of vLLM's `--speculative-config` that change only speed, and get a note. `millrace-options` applies or refuses the rest.

use serde_json::Value;

use super::objects::{Object, refuse, text};
use super::vllm::OWN_KERNELS;

/// vLLM's methods that Millrace lacks.
const LACKING: [&str; 7] = ["eagle", "medusa", "mlp_speculator", "dflash", "dspark", "custom_class", "extract_hidden_states"];
/// Without a method, a model's name tells a trained draft head from a small model.
const HEAD_NAMES: [&str; 8] = ["eagle", "medusa", "mtp", "assistant", "speculator", "accelerator", "dflash", "dspark"];
const DRAFT_TOKENS_MAX: u64 = millrace_types::speculate::DRAFT_POSITIONS_MAX as u64;

/// The keys to pass on, unless the whole flag is ignored. Adds a note for each other key.
pub(super) fn translate(mut config: Object, notes: &mut Vec<String>) -> Result<Option<Object>, String> {
    refuse_lossy(&config)?;
    let name = text(&config, "model").unwrap_or_default().to_lowercase();
    let lacking = match text(&config, "method") {
        Some(method) => LACKING.into_iter().find(|lacking| *lacking == method),
        None if name.contains("eagle3") => config.insert("method".into(), "eagle3".into()).and(None),
        None => HEAD_NAMES.into_iter().find(|head| name.contains(head)),
    };
    if let Some(method) = lacking {
        notes.push(format!(
            "--speculative-config is ignored: Millrace lacks this method ({method}), and drafts as without the flag"
        ));
        return Ok(None);
    }
    if let Some(tokens) = config.get_mut("num_speculative_tokens").filter(|tokens| tokens.as_u64() > Some(DRAFT_TOKENS_MAX)) {
        notes
            .push(format!("--speculative-config.num_speculative_tokens {tokens} becomes {DRAFT_TOKENS_MAX}: drafts are no longer"));
        *tokens = DRAFT_TOKENS_MAX.into();
    }
    config.retain(|key, value| {
        let note = why_ignored(key, value).map(|reason| format!("--speculative-config.{key} is ignored: {reason}"));
        let is_kept = note.is_none();
        notes.extend(note);
        is_kept
    });
    Ok(Some(config))
}

pub(super) fn refuse_lossy(config: &Object) -> Result<(), String> {
    let is_lossy = |key: &str, value: &Value| key == "rejection_sample_method" && (value == "synthetic" || value == "fly");
    refuse(config, is_lossy, "drafts never change the answer")
}

fn why_ignored(key: &str, value: &Value) -> Option<&'static str> {
    Some(match key {
        "attention_backend" | "moe_backend" | "use_local_argmax_reduction" | "disable_padded_drafter_batch" => OWN_KERNELS,
        "index_share_for_mtp_iteration" => OWN_KERNELS,
        "draft_tensor_parallel_size" => "a head is split as the model is, and a draft model runs on rank 0",
        "enforce_eager" => "--enforce-eager also holds for drafts",
        "kv_cache_dtype" => "--kv-cache-dtype also holds for drafts",
        "quantization" | "draft_load_config" => "the format is detected from the files",
        "code_revision" => "Millrace never runs a model's Python code",
        "max_model_len" => "sequences of any length are drafted for",
        "disable_eagle_block_drop" => "a prefix hit never gives up a block for a head",
        "draft_sample_method" | "rejection_sample_method" => "a draft token is accepted if the model samples the same",
        "disable_by_batch_size" | "num_speculative_tokens_per_batch_size" => "drafts get shorter as the batch fills",
        "disable_logprobs" => "requests get the log probabilities that they ask for",
        "parallel_drafting" | "use_heterogeneous_vocab" | "enable_adaptive_verification" if value == false => "it is always off",
        key if key.starts_with("suffix_decoding_") => "the lookup reads only the request's own context, and tunes itself",
        _ => return None,
    })
}
