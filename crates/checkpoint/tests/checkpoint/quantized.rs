//! Quantised safetensors checkpoints: agreement with each format's makers, and what is refused.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

mod auto_round;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use millrace_checkpoint::{Checkpoint, CheckpointError};
use millrace_types::layout::Dtype;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::common::{Seeded, tiny};

const DOWN: &str = "model.layers.0.mlp.down_proj";

fn fixtures() -> Vec<PathBuf> {
    let all: Vec<_> = std::fs::read_dir(tiny().join("../quantized")).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert!(all.len() >= 18, "fixtures are missing: found only {all:?}");
    all
}

fn read_json(path: &Path) -> Value {
    serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap()
}

#[derive(Clone)]
struct Tensor {
    dtype: Value,
    shape: Value,
    bytes: Vec<u8>,
}

/// A fixture in memory, to be changed.
#[derive(Clone)]
struct Model {
    config: Value,
    /// `hf_quant_config.json`.
    modelopt: Option<Value>,
    tensors: BTreeMap<String, Tensor>,
}

impl Model {
    fn read(fixture: impl AsRef<Path>) -> Self {
        let dir = tiny().join("../quantized").join(fixture);
        let bytes = std::fs::read(dir.join("model.safetensors")).unwrap();
        let (header, data) = bytes[8..].split_at(u64::from_le_bytes(bytes[..8].try_into().unwrap()) as usize);
        let tensor = |(name, info): (String, Value)| {
            let [start, end] = [0, 1].map(|end| info["data_offsets"][end].as_u64().unwrap() as usize);
            (name, Tensor { dtype: info["dtype"].clone(), shape: info["shape"].clone(), bytes: data[start..end].into() })
        };
        let mut header: BTreeMap<_, _> = serde_json::from_slice(header).unwrap();
        header.retain(|_, info: &mut Value| info.get("dtype").is_some());
        let tensors = header.into_iter().map(tensor).collect();
        let modelopt = Some(dir.join("hf_quant_config.json")).filter(|path| path.exists()).map(|path| read_json(&path));
        Self { config: read_json(&dir.join("config.json")), modelopt, tensors }
    }

    /// Sets a field of `quantization_config` or of ModelOpt's own file, by its dotted path.
    fn set(mut self, path: &str, value: Value) -> Self {
        let settings = self.modelopt.as_mut().unwrap_or_else(|| &mut self.config["quantization_config"]);
        *path.split('.').fold(settings, |object, field| &mut object[field]) = value;
        self
    }

    /// Changes a part of the first down projection.
    fn with(mut self, part: &str, change: impl FnOnce(&mut Tensor)) -> Self {
        change(self.tensors.get_mut(&format!("{DOWN}.{part}")).unwrap());
        self
    }

    fn without(mut self, part: &str) -> Self {
        self.tensors.remove(&format!("{DOWN}.{part}")).unwrap();
        self
    }

    /// Adds zeros for the weights that the config needs, but for the first layer's experts.
    fn completed(mut self) -> Self {
        let needed = Checkpoint::open_without_weights(self.write().path()).unwrap().tensors();
        for (name, shape) in needed.into_iter().filter(|(name, _)| !name.contains("layers.0.mlp.experts.")) {
            let bytes = vec![0; 2 * shape.iter().product::<usize>()];
            self.tensors.insert(name, Tensor { dtype: json!("BF16"), shape: json!(shape), bytes });
        }
        self
    }

    /// In two shards that take turns, so that the parts of each weight are in different files.
    fn write(&self) -> TempDir {
        let (dir, mut index) = (tempfile::tempdir().unwrap(), json!({}));
        for (first, file) in ["1.safetensors", "2.safetensors"].into_iter().enumerate() {
            let (mut header, mut data) = (json!({}), Vec::new());
            for (name, Tensor { dtype, shape, bytes }) in self.tensors.iter().skip(first).step_by(2) {
                header[name] = json!({"dtype": dtype, "shape": shape, "data_offsets": [data.len(), data.len() + bytes.len()]});
                data.extend_from_slice(bytes);
                index["weight_map"][name] = json!(file);
            }
            let header = header.to_string().into_bytes();
            std::fs::write(dir.path().join(file), [&(header.len() as u64).to_le_bytes()[..], &header, &data].concat()).unwrap();
        }
        std::fs::write(dir.path().join("model.safetensors.index.json"), index.to_string()).unwrap();
        std::fs::write(dir.path().join("config.json"), self.config.to_string()).unwrap();
        self.modelopt.iter().for_each(|own| std::fs::write(dir.path().join("hf_quant_config.json"), own.to_string()).unwrap());
        dir
    }

    /// Reads every tensor, and gives the first down projection where there is one.
    fn load(&self) -> Result<Vec<f32>, CheckpointError> {
        let checkpoint = Checkpoint::open(self.write().path())?;
        checkpoint.tensors().iter().try_for_each(|(name, _)| checkpoint.tensor(name).map(drop))?;
        Ok(checkpoint.tensor(&format!("{DOWN}.weight")).map(|view| view.to_f32()).unwrap_or_default())
    }

    fn refused(&self, words: &str) {
        let error = self.load().map(drop).expect_err(words).to_string();
        assert!(error.contains(words), "{words:?} not in: {error}");
    }
}

#[test]
fn every_format_dequantises_to_the_same_bits_as_its_makers_code() {
    for fixture in fixtures() {
        let digests = read_json(&fixture.join("dequantized.json"));
        assert!(digests.as_object().unwrap().len() >= 4);
        for dir in [&fixture, Model::read(&fixture).write().path()] {
            let checkpoint = Checkpoint::open(dir).unwrap();
            for (name, want) in digests.as_object().unwrap() {
                let weights = checkpoint.tensor(name).unwrap().to_f32();
                let bytes: Vec<u8> = weights.iter().flat_map(|weight| (weight + 0.0).to_le_bytes()).collect();
                assert_eq!(HEXLOWER.encode(digest(&SHA256, &bytes).as_ref()), *want, "{}: {name}", fixture.display());
            }
        }
    }
}

#[test]
fn options_that_are_not_implemented_are_refused_by_name() {
    let cases = [
        ("awq", "quant_method", json!("bitsandbytes")),
        ("awq", "bits", json!(8)),
        ("awq", "version", json!("gemv")),
        ("awq", "zero_point", json!(false)),
        ("awq", "backend", json!("llm-awq")),
        ("gptq-v2", "bits", json!(3)),
        ("gptq-v2", "checkpoint_format", json!("marlin")),
        ("gptq-v2", "is_marlin_format", json!(true)),
        ("gptq-v2", "pack_dtype", json!("int16")),
        ("gptq-v2", "rotation", json!("hadamard")),
        ("gptq-v2", "dynamic.+:mlp.bits", json!(8)),
        ("fp8-tensor", "fmt", json!("e5m2")),
        ("fp8-tensor", "fmt", json!("float8_e4m3fnuz")),
        ("fp8-tensor", "expert_dtype", json!("int4")),
        ("fp8-tensor", "moe_quant_algo", json!("W4A8_AWQ")),
        ("fp8-tensor", "kv_cache_scheme", json!("static")),
        ("compressed-int4", "format", json!("marlin-24")),
        ("compressed-int4", "sparsity_config.format", json!("sparse-24-bitmask")),
        ("compressed-int4", "transform_config", json!({"config_groups": {"R1": {}}})),
        ("compressed-int4", "config_groups.group_0.weights.num_bits", json!(8)),
        ("compressed-int4", "config_groups.group_0.weights.strategy", json!("tensor_group")),
        ("compressed-fp8-block", "config_groups.group_0.weights.symmetric", json!(false)),
        ("modelopt-nvfp4-moe", "quant_algo", json!("W4A8_AWQ")),
        ("modelopt-nvfp4-moe", "group_size", json!(32)),
        ("modelopt-nvfp4-moe", "quantized_layers.lm_head.quant_algo", json!("MXFP8")),
    ];
    for (fixture, field, value) in cases {
        let model = Model::read(fixture).set(field, value);
        model.refused(&format!("quantization_config.{field} = "));
        assert!(Checkpoint::open_without_weights(model.write().path()).is_err(), "a coordinator refuses {field} too");
    }
}

/// DeepSeek-V4 calls its scales `scale`, and has two FP4 codes in each I8 of an expert.
#[test]
fn fp4_experts_load_beside_fp8() {
    let mut model = Model::read("../tiny-deepseek-v4").set("quant_method", json!("fp8")).set("weight_block_size", json!([16, 64]));
    let mut put = |name: &str, dtype: &str, shape: [usize; 2], bytes: &[u8]| {
        let bytes = bytes.iter().copied().cycle().take(shape[0] * shape[1]).collect();
        model.tensors.insert(format!("layers.0.{name}"), Tensor { dtype: json!(dtype), shape: json!(shape), bytes });
    };
    put("ffn.experts.0.w2.weight", "I8", [48, 16], &[0xf1]);
    put("ffn.experts.0.w2.scale", "F8_E8M0", [48, 1], &[127, 129]);
    put("attn.wo_a.weight", "F8_E4M3", [32, 64], &[0x3c]);
    put("attn.wo_a.scale", "F8_E8M0", [2, 1], &[126, 128]);
    let folder = model.write();
    let checkpoint = Checkpoint::open(folder.path()).unwrap();
    let numbers = |name: &str| checkpoint.tensor(&format!("model.layers.0.{name}.weight")).unwrap().to_f32();
    assert_eq!(numbers("mlp.experts.0.down_proj")[30..34], [0.5, -6.0, 2.0, -24.0]);
    assert_eq!(numbers("self_attn.o_a_proj")[16 * 64 - 1..][..2], [0.75, 3.0]);
    model.tensors.remove("layers.0.ffn.experts.0.w2.scale");
    model.refused("needs tensor layers.0.ffn.experts.0.w2.weight_scale_inv");
}

#[test]
fn a_table_of_experts_names_only_those_that_exist() {
    for wrong in [6i64, -1, 1 << 32] {
        let mut model = Model::read("../tiny-deepseek-v4");
        model.tensors.get_mut("layers.0.ffn.gate.tid2eid").unwrap().bytes[8..16].copy_from_slice(&wrong.to_le_bytes());
        let folder = model.write();
        let checkpoint = Checkpoint::open(folder.path()).unwrap();
        let error = checkpoint.spec().weights().into_iter().find_map(|weight| checkpoint.weight(weight).err()).unwrap().to_string();
        assert!(error.contains(&format!("tid2eid: holds {}, which is not an index below 6", wrong as f32)), "{error}");
    }
}

#[test]
fn other_forms_of_the_same_weights_load() {
    let same = |fixture: &str, change: fn(Model) -> Model| {
        assert_eq!(change(Model::read(fixture)).load().unwrap(), Model::read(fixture).load().unwrap(), "{fixture}");
    };
    same("awq", |model| model.set("version", json!("GEMM")).set("modules_to_not_convert", json!(["lm_head"])));
    same("gptq-v2", |model| model.without("g_idx"));
    same("gptq-v2", |model| model.with("g_idx", |g_idx| g_idx.bytes.fill(0)));
    same("gptq-v2", |model| model.set("checkpoint_format", Value::Null).set("format", json!("gptq_v2")));
    same("gptq-v2", |model| model.set("dynamic.-:lm_head", json!({})));
    same("gptq-channel", |model| model.without("qzeros"));
    same("fp8-tensor", |model| model.with("weight_scale", |scale| scale.shape = json!([1])));
    same("compressed-fp8-channel", |model| model.with("weight_scale", |scale| scale.shape = json!([64])));
    same("compressed-fp8-block", |model| model.set("config_groups.group_0.weights.block_structure", json!("16x32")));
    same("compressed-int4", |model| model.set("sparsity_config", json!({})).set("transform_config", json!({})));
    // Early releases of compressed-tensors left zero points unpacked and signed.
    same("compressed-int4-act-order", |model| {
        model.with("weight_zero_point", |zeros| {
            let nibble = |row: usize, group: usize| zeros.bytes[4 * (row / 8 * 3 + group) + row % 8 / 2] >> (4 * (row % 2)) & 15;
            let bytes = (0..64 * 3).map(|at| nibble(at / 3, at % 3).wrapping_sub(8)).collect();
            *zeros = Tensor { dtype: json!("I8"), shape: json!([64, 3]), bytes };
        })
    });
}

#[test]
fn modelopt_is_read_from_either_file_and_its_faults_are_named() {
    let model = || Model::read("modelopt-nvfp4");
    let mut both = model();
    both.config["quantization_config"] = json!({"quant_method": "modelopt"});
    let mixed = model().set("quantization.quant_algo", json!("MIXED_PRECISION"));
    assert_eq!([both.load().unwrap(), mixed.load().unwrap()], [model().load().unwrap(), model().load().unwrap()]);
    model().set("quantization.quant_algo", json!("NVFP4_AWQ")).refused("quantization.quant_algo = NVFP4_AWQ");
    model().without("weight_scale_2").refused("needs tensor model.layers.0.mlp.down_proj.weight_scale_2");
    model().with("weight_scale", |scales| scales.bytes[9] = 0x7f).refused("weight_scale: holds NaN");
    model().with("weight_scale_2", |scale| scale.bytes.fill(0xff)).refused("weight_scale_2: holds a scale that is not finite");
    Model::read("compressed-nvfp4").with("weight_global_scale", |scale| scale.bytes.fill(0)).refused("weight_global_scale: holds");
}

#[test]
fn sizes_on_a_gpu_are_the_same_from_the_config_alone() {
    let bytes = |checkpoint: Checkpoint| checkpoint.gpu_weight_bytes(Dtype::Bf16)(&checkpoint.spec());
    for fixture in fixtures() {
        let whole = Checkpoint::open(&fixture).unwrap();
        let plain = 2 * whole.spec().parameters() as u64;
        let (read, estimated) = (bytes(whole), bytes(Checkpoint::open_without_weights(&fixture).unwrap()));
        assert!(read == estimated && read < plain, "{}: {read}, {estimated} and {plain}", fixture.display());
    }
    let ignoring = |entry: &str| {
        bytes(
            Checkpoint::open_without_weights(Model::read("compressed-nvfp4").set("ignore", json!([entry])).write().path()).unwrap(),
        )
    };
    let [none, down] = ["mlp.gate", DOWN].map(ignoring);
    assert!(none < down && ["re:.*down_proj$", "*.mlp.down*", "down_proj"].map(ignoring) == [down; 3]);
}

fn gpu_bytes(checkpoint: Result<Checkpoint, CheckpointError>) -> u64 {
    let checkpoint = checkpoint.unwrap();
    checkpoint.gpu_weight_bytes(Dtype::Bf16)(&checkpoint.spec())
}

#[test]
fn published_layouts_have_their_sizes_from_the_config_alone() {
    for name in ["deepseek-v4-nvfp4", "llama4-fp8", "llama4-nvfp4", "minimax-m2-fp8", "qwen3-vl-moe-fp8"] {
        let path = tiny().join("../published").join(name);
        let (read, estimated) = (gpu_bytes(Checkpoint::open(&path)), gpu_bytes(Checkpoint::open_without_weights(&path)));
        // DeepSeek-V4 keeps its compressors in bf16, and its config does not say so.
        assert!(read.abs_diff(estimated) <= if name.starts_with("deepseek") { read / 8 } else { 0 }, "{name}: {read}, {estimated}");
    }
}

/// Bytes of a row of `columns` weights: two each, one and a scale, or half of one and two kinds of scale.
fn row_bytes(columns: i64) -> [i64; 3] {
    [2 * columns, columns + 4, columns / 2 + 4 + (columns / 16 + 3) / 4 * 4]
}

#[test]
fn sizes_follow_the_format_that_a_config_gives_each_module() {
    let estimate = |model: &Model| gpu_bytes(Checkpoint::open_without_weights(model.write().path())) as i64;
    let saved = |model: &Model, part: &str, format: usize| -> i64 {
        let tensors = Checkpoint::open_without_weights(model.write().path()).unwrap().tensors();
        let shapes = tensors.iter().filter(|(name, shape)| name.contains(part) && shape.len() == 2).map(|(_, shape)| shape);
        shapes.map(|shape| shape[0] as i64 * (row_bytes(shape[1] as i64)[0] - row_bytes(shape[1] as i64)[format])).sum()
    };
    let [fp8, nvfp4] = ["FP8", "W4A16_NVFP4"].map(|algorithm| json!({"quant_algo": algorithm}));
    let plain = Model::read("../tiny-nemotron-h");
    let layers = json!({"backbone.layers.0.mixer.in_proj": fp8, "backbone.layers.1.mixer.experts": nvfp4, "lm_head": nvfp4});
    let mixed = plain.clone().set("quant_algo", json!("MIXED_PRECISION")).set("quantized_layers", layers);
    let parts = [("layers.0.linear_attn.in_proj", 1), ("layers.1.mlp.experts.", 2), ("lm_head", 2)];
    assert_eq!(estimate(&plain) - estimate(&mixed), parts.map(|(part, format)| saved(&plain, part, format)).iter().sum::<i64>());

    let plain = Model::read("../tiny-llama-mha");
    let groups = json!({
        "a": {"targets": ["Linear"], "weights": {"type": "float", "num_bits": 4, "group_size": 16}},
        "b": {"targets": ["re:.*self_attn.*"], "weights": {"type": "float", "num_bits": 8, "strategy": "channel"}},
    });
    let mixed = plain.clone().set("quant_method", json!("compressed-tensors")).set("config_groups", groups);
    assert_eq!(estimate(&plain) - estimate(&mixed), saved(&plain, ".self_attn.", 1) + saved(&plain, ".mlp.", 2));
}

/// One matrix cannot show its order if it is square, as the fused gate and up projections are here.
#[test]
fn stacked_fp8_experts_load_in_either_order_with_any_grid_of_scales() {
    let (experts, hidden) = (6_usize, 96_usize);
    let code = |[expert, row, column]: [usize; 3]| 0x20 + ((expert + 3 * row + 7 * column) % 64) as u8;
    let stacked = |sides: [usize; 2], transposed: bool, dtype: &str, bytes: &dyn Fn([usize; 3]) -> Vec<u8>| {
        let [outer, inner] = if transposed { [sides[1], sides[0]] } else { sides };
        let place = |at: usize| (at / (outer * inner), at / inner % outer, at % inner);
        let all =
            (0..experts * outer * inner).map(place).flat_map(|(e, a, b)| bytes(if transposed { [e, b, a] } else { [e, a, b] }));
        Tensor { dtype: json!(dtype), shape: json!([experts, outer, inner]), bytes: all.collect() }
    };
    let weights = |transposed: bool, block: [usize; 2]| {
        let mut model = Model::read("../published/qwen3-vl-moe-fp8").set("weight_block_size", json!(block));
        let text = &mut model.config["text_config"];
        (text["hidden_size"], text["moe_intermediate_size"]) = (json!(hidden), json!(hidden / 2));
        model.tensors.clear();
        for (name, sides) in [("gate_up_proj", [hidden, hidden]), ("down_proj", [hidden, hidden / 2])] {
            let (name, grid) = (format!("model.layers.0.mlp.experts.{name}"), [0, 1].map(|side| sides[side].div_ceil(block[side])));
            model.tensors.insert(
                format!("{name}_scale_inv"),
                stacked(grid, transposed, "F32", &|at| f32::from(code(at)).to_le_bytes().into()),
            );
            model.tensors.insert(name, stacked(sides, transposed, "F8_E4M3", &|at| vec![code(at)]));
        }
        model
    };
    for block in [[40, 32], [1, 96], [96, 96]] {
        let [linear, transposed] = [false, true].map(|transposed| {
            let folder = weights(transposed, block).completed().write();
            let checkpoint = Checkpoint::open(folder.path()).unwrap();
            ["gate", "up", "down"]
                .map(|part| checkpoint.tensor(&format!("model.layers.0.mlp.experts.4.{part}_proj.weight")).unwrap().to_f32())
        });
        assert!(linear == transposed && linear[0] != linear[1], "{block:?}");
    }
}

#[test]
fn gptq_v1_zero_points_are_one_less_and_wrap_and_the_format_is_in_the_fingerprint() {
    let [v1, v2] = [("gptq", 0xf7), ("gptq_v2", 0x08)].map(|(format, zeros)| {
        Model::read("gptq-v2").set("checkpoint_format", json!(format)).with("qzeros", |tensor| tensor.bytes.fill(zeros))
    });
    assert_eq!(v1.load().unwrap(), v2.load().unwrap());
    let fingerprint = |model: &Model| Checkpoint::open(model.write().path()).unwrap().fingerprint();
    assert_ne!(fingerprint(&v1), fingerprint(&v1.clone().set("checkpoint_format", json!("gptq_v2"))));
}

#[test]
fn missing_and_damaged_parts_are_named() {
    Model::read("fp8-tensor").without("weight_scale").refused("needs tensor model.layers.0.mlp.down_proj.weight_scale_inv");
    Model::read("fp8-tensor").with("weight", |codes| codes.bytes[70] = 0xff).refused("down_proj.weight: holds NaN");
    Model::read("fp8-tensor").with("weight_scale", |scale| scale.bytes.fill(0xff)).refused("weight_scale: holds a scale that");
    Model::read("fp8-tensor").with("weight", |codes| codes.dtype = json!("F8_E5M2")).refused("has type F8_E5M2");
    Model::read("fp8-block-deepseek").set("weight_block_size", json!([128, 128])).refused("blocks [[128, 128]]");
    Model::read("fp8-block-deepseek").set("weight_block_size", json!([0, 128])).refused("weight_block_size: is not two");
    Model::read("awq").without("qzeros").refused("needs tensor model.layers.0.mlp.down_proj.qzeros");
    Model::read("awq").with("qweight", |codes| codes.dtype = json!("I16")).refused("has type I16, expected I32");
    Model::read("awq").with("qweight", |codes| codes.bytes.truncate(8)).refused("does not take 8 bytes");
    Model::read("awq").set("group_size", json!(0)).refused("group_size: is 0");
    Model::read("gptq-act-order").without("g_idx").refused("needs tensor model.layers.0.mlp.down_proj.g_idx");
    Model::read("gptq-act-order").with("g_idx", |g_idx| g_idx.bytes[4] = 3).refused("names group 3, but there are 3");
    Model::read("compressed-int4-act-order").without("weight_zero_point").refused("weight_zero_point, which is missing");
    Model::read("compressed-int4-act-order").without("weight_g_idx").refused("weight_g_idx, which is missing");
}

/// The bytes stay, so that the shapes are checked against one another and not only against the file.
#[test]
fn no_shape_of_a_part_makes_the_reader_panic() {
    let (mut random, mut refused) = (Seeded(7), 0);
    for model in fixtures().iter().map(Model::read) {
        for _ in 0..40 {
            let mut model = model.clone();
            let parts = model.tensors.iter_mut().filter(|(name, _)| name.contains("_proj"));
            let mut parts: Vec<_> = parts.map(|(_, tensor)| tensor).collect();
            let tensor = parts.swap_remove(random.below(parts.len()));
            let mut rest: usize = serde_json::from_value::<Vec<usize>>(tensor.shape.take()).unwrap().iter().product();
            let mut shape = Vec::new();
            for _ in 0..random.below(4) {
                shape.push(Some(1 << random.below(6)).filter(|side| rest.is_multiple_of(*side)).unwrap_or(1));
                rest /= shape.last().unwrap();
            }
            shape.insert(random.below(shape.len() + 1), rest);
            tensor.shape = json!(shape);
            refused += usize::from(model.load().is_err());
        }
    }
    assert!(refused > 400, "{refused}");
}

#[test]
fn a_tables_tensors_decide_its_format_whatever_the_config_says() {
    const TABLE: &str = "model.language_model.layers.1.ple.ple_embedding.ngram_embedding";
    let filled = |dtype: &str, columns: usize, byte: u8| Tensor {
        dtype: json!(dtype),
        shape: json!([80, columns]),
        bytes: vec![byte; 80 * columns],
    };
    let half = Tensor { dtype: json!("F32"), shape: json!([]), bytes: 0.5f32.to_le_bytes().into() };
    // In E4M3, 0x4c is 6 and 0x40 is 2. In E2M1, 5 is 3.
    let fp8 = (vec![("weight", filled("F8_E4M3", 6, 0x4c))], "weight_scale");
    let nvfp4 = (vec![("weight", filled("U8", 3, 0x55)), ("weight_scale", filled("F8_E4M3", 1, 0x40))], "weight_scale_2");
    let heads = json!({"mtp.layers.0.mlp.experts": {"quant_algo": "FP8_BLOCK_SCALES"}, "mtp.fc": {"quant_algo": "INT8"}});
    let configs = [
        json!({"quant_method": "auto-round", "bits": 4}),
        json!({"quant_method": "awq"}),
        json!({"quant_method": "gptq", "desc_act": true}),
        json!({"quant_method": "compressed-tensors"}),
        json!({"quant_algo": "MIXED_PRECISION", "quantized_layers": heads}),
    ];

    for (parts, shared_scale) in [fp8, nvfp4] {
        let mut model = Model::read("../tiny-qwen4-moe-multimodal");
        for shard in 0..3 {
            model.tensors.extend(parts.iter().map(|(name, part)| (format!("{TABLE}.shard_{shard}.{name}"), part.clone())));
        }
        model.tensors.insert(format!("{TABLE}.{shared_scale}"), half.clone());
        model.tensors.insert("mtp.unscaled.weight".into(), filled("F8_E4M3", 1, 0));
        for config in &configs {
            model.config["quantization_config"] = config.clone();
            let checkpoint = Checkpoint::open(model.write().path()).unwrap();
            let table = checkpoint.weight(checkpoint.spec().ngram_tables().next().unwrap()).unwrap().to_f32();
            assert_eq!(table, [3.0; 240 * 6], "{config}");
        }
    }
}
