//! Qwen4 MoE: Qwen4 with the experts of Qwen3.5 MoE, and n-gram embeddings. Its first checkpoints call it `qwen4_exp`.

use serde_json::{Value, json};

use super::{Family, Result, qwen3_5_moe, qwen4};
use crate::directory_parts::{bounded, numbers};
use crate::json_file::JsonFile;
use crate::names::zero_centred_norms;
use crate::ngrams::{HEAD_ROWS_MAX, NGRAM_SIZE_MAX, primes_from};
use crate::parts::count;
use crate::recurrent::CONV_TAPS_MAX;
use crate::weights::{Order, Slot};
use crate::{HEADS_MAX, HIDDEN_MAX, ModelConfig, NgramEmbeddings};

pub(super) const FAMILY: Family = Family {
    name: "qwen4_moe_text",
    aliases: &[
        "Qwen4MoeForCausalLM",
        "Qwen4MoeForConditionalGeneration",
        "qwen4_moe",
        "Qwen4ExpForCausalLM",
        "Qwen4ExpForConditionalGeneration",
        "qwen4_exp",
        "qwen4_exp_text",
    ],
    defaults,
    read,
    canonical,
    ..Family::BASE
};

/// No layer is dense, so `intermediate_size` is never used.
fn defaults() -> Value {
    json!({
        "vocab_size": 248_320, "hidden_size": 2048, "intermediate_size": 512, "num_hidden_layers": 40,
        "num_attention_heads": 16, "num_key_value_heads": 2, "head_dim": 256, "max_position_embeddings": 32768,
        "moe_intermediate_size": 512, "shared_expert_intermediate_size": 512, "num_experts_per_tok": 10,
        "indexer_n_heads": 4, "indexer_head_dim": 256, "indexer_budget": 2048, "indexer_compress_ratio": 4,
        "hc_count": 4, "hc_lowrank": 320, "tie_word_embeddings": false, "ple_conv_kernel_size": 4, "ngram_size": 3,
        "heads_per_ngram": 8, "ngram_vocab_size_base": 20_000_000, "make_ngram_vocab_size_divisible_by": 128, "seed": 1234,
    })
}

fn read(json: &JsonFile) -> Result<ModelConfig> {
    let dense = qwen4::dense_model(&json.without("norm_topk_prob"))?;
    let mut config = qwen3_5_moe::with_experts(json, dense, 512)?;
    if let Some(experts) = &mut config.experts {
        experts.router.normalised = json.flag("norm_topk_prob", true)?;
    }
    let layers = ngram_layers(json, &config)?;
    if !layers.is_empty() {
        config.ngram_embeddings = Some(ngram_embeddings(json, layers.len(), config.hidden_size)?);
    }
    for (table, index) in layers.into_iter().enumerate() {
        config.layers[index].ngram_table = Some(table);
    }
    Ok(config)
}

/// The file counts them from 1.
fn ngram_layers(json: &JsonFile, config: &ModelConfig) -> Result<Vec<usize>> {
    let mut ids = numbers(json, "ple_layer_ids")?.unwrap_or_default();
    ids.sort_unstable();
    ids.dedup();
    let is_recurrent = |index: &usize| config.layers.get(*index).is_some_and(|layer| layer.mixer.is_recurrent());
    let layer = |id: usize| match id.checked_sub(1).filter(is_recurrent) {
        Some(layer) => Ok(layer),
        None => json.wrong("ple_layer_ids", &format!("{id} is not a linear_attention layer, counted from 1")),
    };
    ids.into_iter().map(layer).collect()
}

fn ngram_embeddings(json: &JsonFile, tables: usize, hidden_size: usize) -> Result<NgramEmbeddings> {
    let ngram_size = bounded(json, "ngram_size", NGRAM_SIZE_MAX)?;
    if ngram_size == 1 {
        return json.wrong("ngram_size", "is 1; expected at least 2");
    }
    let heads = (ngram_size - 1) * bounded(json, "heads_per_ngram", HEADS_MAX)?;
    count(&json.path, "heads_per_ngram in all n-grams and layers", heads * tables, HEADS_MAX)?;
    let width = json.count("ple_embed_dim")?.unwrap_or(hidden_size);
    count(&json.path, "ple_embed_dim", width, HIDDEN_MAX)?;
    if !width.is_multiple_of(heads) {
        return json.wrong("ple_embed_dim", &format!("{width} is not a multiple of the {heads} heads of all n-grams"));
    }
    let first_eos = json.tokens("eos_token_id")?.and_then(|ids| ids.first().copied());
    let mut primes = primes_from(bounded(json, "ngram_vocab_size_base", HEAD_ROWS_MAX)?);
    Ok(NgramEmbeddings {
        head_rows: (0..tables).map(|_| primes.by_ref().take(heads).collect()).collect(),
        rows_multiple: bounded(json, "make_ngram_vocab_size_divisible_by", HEAD_ROWS_MAX)?,
        head_dim: width / heads,
        conv_taps: bounded(json, "ple_conv_kernel_size", CONV_TAPS_MAX)?,
        seed: json.needed("seed")? as u64,
        eos: json.need("eos_token_id", first_eos)?,
        ngram_size,
    })
}

fn canonical(name: String, slot: Slot) -> (String, Slot) {
    match name.contains(".ple.norm_") {
        true => (name, Slot { order: Order::ZeroCentred, ..slot }),
        false => zero_centred_norms(name, slot),
    }
}
