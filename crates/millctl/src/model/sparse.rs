//! Sparse attention, and the parts that come with it: several residual streams, and n-gram embeddings.

use millrace_checkpoint::ModelSpec;
use millrace_checkpoint::spec::{Layer, Mixer};
use serde_json::{Value, json};

use crate::table::Page;

/// The layers that read only what an indexer chooses; `None` without any.
pub(super) fn attention(spec: &ModelSpec) -> Option<Value> {
    let choices: Vec<[usize; 2]> = spec.layers.iter().filter_map(choice).collect();
    let [entries, entry_tokens] = choices.first()?;
    Some(json!({"layers": choices.len(), "chosen_tokens": entries * entry_tokens, "group_tokens": entry_tokens}))
}

/// Of the tables of all layers.
pub(super) fn ngram_parameters(spec: &ModelSpec) -> usize {
    spec.ngram_tables().map(|table| table.elements()).sum()
}

/// Adds a line for each of these parts that `model` has.
pub(super) fn add_to(mut page: Page, model: &Value) -> Page {
    if let Some(sparse) = model["sparse_attention"].as_object() {
        let (layers, tokens, group) = (&sparse["layers"], &sparse["chosen_tokens"], &sparse["group_tokens"]);
        let groups = if *group == 1 { String::new() } else { format!(", in groups of {group}") };
        page = page.line(format_args!("{layers} layers have sparse attention over {tokens} chosen tokens{groups}"));
    }
    if let Some(streams) = model["residual_streams"].as_u64().filter(|streams| *streams > 1) {
        page = page.line(format_args!("the hidden state has {streams} residual streams"));
    }
    if let Some(parameters) = model["ngram_parameters"].as_u64().filter(|parameters| *parameters > 0) {
        let share = 100.0 * parameters as f64 / model["parameters"].as_f64().unwrap_or(1.0);
        page = page.line(format_args!("{share:.1} % of the parameters are n-gram embeddings"));
    }
    page
}

/// The entries that a token of this layer reads, and the tokens that each stands for.
fn choice(layer: &Layer) -> Option<[usize; 2]> {
    match &layer.mixer {
        Mixer::SparseHeads(sparse) => Some([sparse.top_k, sparse.indexer.group]),
        Mixer::Sparse(sparse) => {
            let compressor = sparse.compressed().and_then(|keys| keys.compressor.as_ref());
            Some([sparse.top_k?, compressor.map_or(sparse.group, |compressor| compressor.shape.ratio)])
        }
        _ => None,
    }
}
