//! What a model takes of a process's memory. One test in a program of its own: the peak is that of the whole process.
#![allow(clippy::unwrap_used)]

mod support;

use millrace_checkpoint::Checkpoint;
use millrace_model::{Compute, ModelEngine};
use millrace_options::Switch;
use millrace_types::layout::Dtype;
use serde_json::{Value, json};
use support::{published, settings};

fn status_bytes(field: &str) -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let kib = status.split_whitespace().skip_while(|word| *word != field).nth(1).unwrap();
    kib.parse::<usize>().unwrap() * 1024
}

fn resident_bytes_max() -> usize {
    status_bytes("VmHWM:")
}

fn weights_are_resident_once_in_a_node_and_not_in_a_coordinator() {
    let checkpoint = Checkpoint::open(&published("smollm2-135m-instruct")).unwrap();
    let before = resident_bytes_max();
    checkpoint.weights_digest();
    let digested = resident_bytes_max() - before;
    let engine = ModelEngine::load(&checkpoint, settings(Dtype::Bf16, Compute { switch: Switch::Never, ..Compute::fixed(2) }));
    let (loaded, weights) = (resident_bytes_max() - before, engine.unwrap().weight_bytes());
    assert!(digested < weights / 8, "{digested} bytes for the digest of {weights}");
    assert!(loaded < weights + weights / 8, "{loaded} bytes to load {weights}");
}

/// Type, name and shape of the tensors that stand for a weight `[rows, columns]`.
type Parts = fn(usize, usize) -> Vec<(&'static str, &'static str, [usize; 2])>;

/// The 4-bit integer formats have their smallest groups, where scales weigh most.
fn quantised_weights_are_not_dequantised() {
    let compressed = |kind: &str| {
        let weights = json!({"type": kind, "num_bits": 4, "group_size": 32});
        json!({"quant_method": "compressed-tensors", "config_groups": {"all": {"weights": weights}}})
    };
    let formats: [(Value, Parts); 5] = [
        (json!({"quant_method": "fp8", "weight_block_size": [128, 128]}), |r, c| {
            vec![("F8_E4M3", "weight", [r, c]), ("F32", "weight_scale_inv", [r / 128, c / 128])]
        }),
        (json!({"quant_method": "awq", "group_size": 32}), |r, c| {
            vec![("I32", "qweight", [c, r / 8]), ("I32", "qzeros", [c / 32, r / 8]), ("F16", "scales", [c / 32, r])]
        }),
        (json!({"quant_method": "gptq", "group_size": 32}), |r, c| {
            vec![("I32", "qweight", [c / 8, r]), ("F16", "scales", [c / 32, r])]
        }),
        (compressed("int"), |r, c| vec![("I32", "weight_packed", [r, c / 8]), ("BF16", "weight_scale", [r, c / 32])]),
        (compressed("float"), |r, c| vec![("U8", "weight_packed", [r, c / 2]), ("U8", "weight_scale", [r, c / 32])]),
    ];
    for (quantization, parts) in formats {
        let dir = tempfile::tempdir().unwrap();
        let file_bytes = write_model(dir.path(), &quantization, parts);
        for dtype in [Dtype::Bf16, Dtype::F32] {
            let (checkpoint, before) = (Checkpoint::open(dir.path()).unwrap(), status_bytes("VmRSS:"));
            let engine = ModelEngine::load(&checkpoint, settings(dtype, Compute { threads: 2, ..Compute::default() })).unwrap();
            let resident = status_bytes("VmRSS:").saturating_sub(before).max(engine.weight_bytes());
            println!("{quantization} {dtype:?}: {:.3} times the file", resident as f64 / file_bytes as f64);
            assert!(
                resident <= file_bytes + file_bytes / 4,
                "{quantization} {dtype:?}: {resident} bytes for a file of {file_bytes}"
            );
        }
    }
}

/// Writes a Llama of 117 M parameters whose weights are all zero, as a sparse file. Returns that file's size.
fn write_model(dir: &std::path::Path, quantization: &Value, parts: Parts) -> usize {
    let config = json!({
        "model_type": "llama", "vocab_size": 256, "hidden_size": 1024, "intermediate_size": 1024, "num_hidden_layers": 16,
        "num_attention_heads": 8, "max_position_embeddings": 256, "quantization_config": quantization,
    });
    std::fs::write(dir.join("config.json"), config.to_string()).unwrap();
    let (mut header, mut end) = (json!({}), 0);
    let mut add = |name: String, dtype: &str, shape: &[usize]| {
        let size = [("32", 4), ("16", 2)].into_iter().find(|(bits, _)| dtype.ends_with(bits)).map_or(1, |(_, size)| size);
        let start = end;
        end += size * shape.iter().product::<usize>();
        header[name] = json!({"dtype": dtype, "shape": shape, "data_offsets": [start, end]});
    };
    for (name, shape) in Checkpoint::open_without_weights(dir).unwrap().tensors() {
        match name.strip_suffix("_proj.weight") {
            Some(stem) => {
                parts(shape[0], shape[1])
                    .into_iter()
                    .for_each(|(dtype, part, shape)| add(format!("{stem}_proj.{part}"), dtype, &shape));
            }
            None => add(name, "BF16", &shape),
        }
    }
    let (header, path) = (header.to_string().into_bytes(), dir.join("model.safetensors"));
    std::fs::write(&path, [&(header.len() as u64).to_le_bytes()[..], &header].concat()).unwrap();
    let file_bytes = 8 + header.len() + end;
    std::fs::File::options().write(true).open(path).unwrap().set_len(file_bytes as u64).unwrap();
    file_bytes
}

mod slow {
    use super::*;

    #[test]
    fn weights_take_about_the_size_of_their_files() {
        weights_are_resident_once_in_a_node_and_not_in_a_coordinator();
        quantised_weights_are_not_dequantised();
    }
}
