//! Random LoRA adapters, and rows that name one. The `lora` example uses this too.
#![allow(clippy::unwrap_used, dead_code)]

use std::path::Path;
use std::sync::Arc;

use millrace_checkpoint::Checkpoint;
use millrace_checkpoint::lora::LoraAdapter;
use millrace_types::engine::{Engine, RowOptions, StepRow};
use millrace_types::message::{Adapter, Options};
use millrace_types::sampling::mix;
use serde_json::{Map, json};

/// Saves an adapter of `rank` for every projection of attention, MLPs and experts. Its numbers are within `±size`.
pub fn write(checkpoint: &Checkpoint, folder: &Path, (rank, size): (usize, f32), seed: u64) {
    let (mut header, mut data) = (Map::new(), Vec::new());
    let is_target = |name: &str| name.ends_with("_proj.weight");
    for (name, shape) in checkpoint.tensors().into_iter().filter(|(name, _)| is_target(name)) {
        for (half, shape) in [("A", [rank, shape[1]]), ("B", [shape[0], rank])] {
            let (start, name) =
                (data.len(), format!("base_model.model.{}", name.replace(".weight", &format!(".lora_{half}.weight"))));
            let number = |index: usize| (mix(seed << 40 | (start + 4 * index) as u64) % 2001) as f32 / 1000.0 - 1.0;
            data.extend((0..shape[0] * shape[1]).flat_map(|index| (size * number(index)).to_le_bytes()));
            header.insert(name, json!({"dtype": "F32", "shape": shape, "data_offsets": [start, data.len()]}));
        }
    }
    let header = serde_json::to_vec(&header).unwrap();
    std::fs::create_dir_all(folder).unwrap();
    std::fs::write(folder.join("adapter_model.safetensors"), [&(header.len() as u64).to_le_bytes()[..], &header, &data].concat())
        .unwrap();
    std::fs::write(folder.join("adapter_config.json"), json!({"peft_type": "LORA", "r": rank, "lora_alpha": rank}).to_string())
        .unwrap();
}

/// Loads the adapter in `folder` into an engine.
pub fn load(engine: &dyn Engine, folder: &Path) -> Adapter {
    let adapter = LoraAdapter::open(folder.to_str().unwrap(), &|_| ()).unwrap().named("adapter");
    engine.info().adapters.unwrap().loader.load(&adapter).unwrap();
    adapter
}

/// The row with `options`, as the scheduler would send it for a prompt of `prompt_tokens`.
pub fn with_options(mut row: StepRow, options: Options, prompt_tokens: usize) -> StepRow {
    row.options = Some(RowOptions::new(row.attempt, Arc::new(options), prompt_tokens));
    row
}
