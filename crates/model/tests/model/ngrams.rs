//! An n-gram table in FP8, as Qwen4's FP8 checkpoints store it: shards with one scale for all.
#![allow(clippy::unwrap_used)]

use std::path::Path;

use millrace_checkpoint::Checkpoint;
use millrace_model::bench::greedy_row;
use millrace_model::{Compute, ModelEngine};
use millrace_types::engine::StepInput;
use millrace_types::layout::Dtype;
use serde_json::{Value, json};
use tch::Device;

use crate::support::{goldens, in_tensors, load, relative_error, repository, settings};

const TABLE: &str = "model.language_model.layers.1.ple.ple_embedding.ngram_embedding";
const SHARDS: usize = 3;
/// Of each shard.
const SHAPE: [usize; 2] = [80, 6];
const SCALE: f32 = 0.25;

/// A tensor's name, type, shape and bytes.
struct Stored {
    name: String,
    dtype: &'static str,
    shape: Vec<usize>,
    bytes: Vec<u8>,
}

/// Copies `model` to `to`, with `tensors` in place of those of their names.
fn copy_with(model: &Path, to: &Path, tensors: Vec<Stored>) {
    let file = std::fs::read(model.join("model.safetensors")).unwrap();
    let (len, rest) = file.split_first_chunk().unwrap();
    let (header, data) = rest.split_at(u64::from_le_bytes(*len) as usize);
    let mut header: Value = serde_json::from_slice(header).unwrap();
    let mut data = data.to_vec();
    for Stored { name, dtype, shape, bytes } in tensors {
        // The bytes that it replaces stay in the file, under a name that nothing reads.
        if let Some(old) = header.as_object_mut().unwrap().remove(&name) {
            header[format!("{name}_unused")] = old;
        }
        header[name] = json!({"dtype": dtype, "shape": shape, "data_offsets": [data.len(), data.len() + bytes.len()]});
        data.extend(bytes);
    }
    let header = header.to_string();
    std::fs::write(to.join("model.safetensors"), [&(header.len() as u64).to_le_bytes(), header.as_bytes(), &data].concat())
        .unwrap();
    let mut config: Value = serde_json::from_slice(&std::fs::read(model.join("config.json")).unwrap()).unwrap();
    config["quantization_config"] = json!({"quant_method": "fp8", "weight_block_size": [128, 128]});
    std::fs::write(to.join("config.json"), config.to_string()).unwrap();
}

fn shard(index: usize, dtype: &'static str, bytes: Vec<u8>) -> Stored {
    Stored { name: format!("{TABLE}.shard_{index}.weight"), dtype, shape: SHAPE.into(), bytes }
}

/// Codes of either sign, whose numbers are below 2.
fn codes(shard: usize) -> Vec<u8> {
    (0..SHAPE[0] * SHAPE[1]).map(|at| ((at * 37 + shard * 11) % 251) as u8 & 0xbf).collect()
}

/// The number of an E4M3 code, times [`SCALE`].
fn dequantized(code: u8) -> f32 {
    let (exponent, fraction) = (i32::from(code >> 3 & 15), f32::from(code & 7) / 8.0);
    let size = if exponent == 0 { fraction / 64.0 } else { (1.0 + fraction) * 2f32.powi(exponent - 7) };
    SCALE * if code < 128 { size } else { -size }
}

#[test]
fn a_table_in_fp8_gives_what_its_numbers_give_in_f32() {
    let model = repository().join("tests/data/tiny-qwen4-moe-multimodal");
    let [fp8, plain] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let scale = Stored { name: format!("{TABLE}.weight_scale"), dtype: "F32", shape: vec![1], bytes: SCALE.to_le_bytes().into() };
    copy_with(&model, fp8.path(), (0..SHARDS).map(|index| shard(index, "F8_E4M3", codes(index))).chain([scale]).collect());
    let floats = |index| codes(index).into_iter().flat_map(|code| dequantized(code).to_le_bytes()).collect();
    copy_with(&model, plain.path(), (0..SHARDS).map(|index| shard(index, "F32", floats(index))).collect());
    let checkpoint = Checkpoint::open(fp8.path()).unwrap();
    assert!(checkpoint.quantized_weight_bytes(&checkpoint.spec().layers[1].ngrams.as_ref().unwrap().table).is_some());

    let golden = goldens(&model).remove(3);
    let logits = |mut engine: ModelEngine| {
        let table = 0..engine.layout().blocks(golden.prompt.len());
        engine.logits(&StepInput::new(vec![greedy_row(&golden.prompt, 0, table)]), &mut |_| ()).unwrap()
    };
    let on_cpu = |path: &Path| logits(load(path, settings(Dtype::F32, Compute::fixed(1))));
    let want = on_cpu(plain.path());
    assert!(relative_error(&on_cpu(&model), &want) > 0.01, "the table matters");
    assert!(relative_error(&on_cpu(fp8.path()), &want) < 1e-5);
    assert!(relative_error(&logits(in_tensors(fp8.path(), Device::Cpu, Dtype::F32)), &want) < 1e-4);
}
