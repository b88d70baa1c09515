//! Families with parts beyond Llama's: published configurations, refused options, digests, and experts and YaRN from GGUF.
#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

mod granite_lfm2;
mod latent;
mod nemotron;

use millrace_checkpoint::{Architecture, Checkpoint, CheckpointError, ModelConfig, Norm, Scaling};
use millrace_types::layout::KvDtype;
use serde_json::{Value, json};

use crate::common::{self, Gguf, Seeded, fixture, gguf_name, grouped, mutate, open_bytes, rope, rows_in_pairs, tiny_gguf, use_all};

fn open(config: &Value) -> Result<Checkpoint, CheckpointError> {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("config.json"), config.to_string()).unwrap();
    Checkpoint::open_weights_optional(dir.path())
}

fn config_of(name: &str) -> Value {
    serde_json::from_slice(&std::fs::read(fixture(name).join("config.json")).unwrap()).unwrap()
}

fn changed(name: &str, field: &str, value: Value) -> Result<Checkpoint, CheckpointError> {
    let mut config = config_of(name);
    config[field] = value;
    open(&config)
}

fn parameters(model: &Checkpoint) -> usize {
    model.tensors().iter().map(|(_, shape)| shape.iter().product::<usize>()).sum()
}

#[test]
fn a_sparse_text_config_takes_the_defaults_of_its_family() {
    // Gemma 3 4B.
    let text = json!({"model_type": "gemma3_text", "hidden_size": 2560, "intermediate_size": 10240, "num_hidden_layers": 34,
        "rope_scaling": {"factor": 8.0, "rope_type": "linear"}, "sliding_window": 1024});
    let model =
        open(&json!({"architectures": ["Gemma3ForConditionalGeneration"], "eos_token_id": [1, 106], "text_config": text})).unwrap();
    assert_eq!((parameters(&model), &model.config.eos, model.config.bos), (3_880_263_168, &vec![1, 106], Some(2)));
    let full: Vec<usize> = (0..34).filter(|&layer| model.config.layers[layer].window.is_none()).collect();
    assert_eq!(full, [5, 11, 17, 23, 29]);
    let (global, local) = (rope(&model.config), model.config.window_rope.as_ref().unwrap());
    assert_eq!((global.theta, &global.scaling, local.theta, &local.scaling), (1e6, &Scaling::Linear(8.0), 1e4, &Scaling::Plain));
}

/// In text, all sections of multimodal RoPE have the same position.
#[test]
fn the_text_models_of_qwen_vl_are_qwen() {
    for (name, model_type) in [("tiny-qwen2", "qwen2_5_vl_text"), ("tiny-qwen3", "qwen3_vl_text")] {
        let (plain, mut text) = (open(&config_of(name)).unwrap(), config_of(name));
        (text["architectures"], text["model_type"]) = (Value::Null, json!(model_type));
        text["rope_scaling"] = json!({"type": "mrope", "mrope_section": [4, 2, 2]});
        let wrapped = open(&json!({"architectures": ["QwenVLForConditionalGeneration"], "text_config": text})).unwrap();
        assert_eq!(wrapped.config_digest(), plain.config_digest(), "{name}");
    }
}

#[test]
fn published_shapes_have_their_parameter_counts() {
    let oss = json!({"model_type": "gpt_oss", "num_hidden_layers": 24, "num_local_experts": 32});
    let qwen = json!({"model_type": "qwen3_moe", "num_hidden_layers": 48, "head_dim": 128, "num_experts": 128});
    let phi = json!({"model_type": "phi3"});
    let mixtral = json!({"model_type": "mixtral"});
    let counts = [oss, qwen, phi, mixtral].map(|config| parameters(&open(&config).unwrap()));
    assert_eq!(counts, [20_914_757_184, 30_532_122_624, 3_821_079_552, 46_702_792_704]);
}

#[test]
fn blocks_grow_until_a_page_holds_a_recurrent_state() {
    let model = open(&json!({"model_type": "qwen3_5", "text_config": {"model_type": "qwen3_5_text"}})).unwrap();
    let bytes = model.config.delta_net().unwrap().shape.state_bytes();
    assert_eq!(bytes, (32 * 128 * 128 + 3 * 8192 + 1) * 4);
    for (dtype, asked, tokens) in
        [(KvDtype::Bf16, 16, 544), (KvDtype::Bf16, 128, 640), (KvDtype::F32, 16, 272), (KvDtype::Int8, 16, 1024)]
    {
        let layout = model.kv_layout(dtype, asked);
        assert_eq!((layout.block_tokens, layout.layers), (tokens, 32));
        assert!(layout.cell_bytes() >= bytes);
    }
}

#[test]
fn options_that_are_not_implemented_are_refused_by_name() {
    let cases = [
        ("tiny-gemma3", "attn_logit_softcapping", json!(50.0)),
        ("tiny-gemma3", "use_bidirectional_attention", json!(true)),
        ("tiny-gemma3", "hidden_activation", json!("relu")),
        ("tiny-gemma3", "final_logit_softcapping", json!(0)),
        ("tiny-gemma3", "query_pre_attn_scalar", json!(0)),
        ("tiny-gemma3", "sliding_window_pattern", json!(0)),
        ("tiny-gemma3", "rope_parameters", json!({"rope_type": "default"})),
        ("tiny-mixtral", "attention_bias", json!(true)),
        ("tiny-mixtral", "partial_rotary_factor", json!(0.5)),
        ("tiny-mixtral", "num_local_experts", json!(0)),
        ("tiny-mixtral", "layer_types", json!(["full_attention", "sliding_attention", "full_attention"])),
        ("tiny-phi3", "lm_head_bias", json!(true)),
        ("tiny-phi3", "mlp_bias", json!(true)),
        ("tiny-phi3", "rope_scaling", json!({"type": "longrope", "short_factor": [1.0], "long_factor": [1.0]})),
        ("tiny-phi3", "rope_scaling", json!({"type": "longrope", "long_mscale": 1.2})),
        ("tiny-phi3-longrope", "partial_rotary_factor", json!(0.7)),
        ("tiny-qwen3-moe", "shared_expert_intermediate_size", json!(32)),
        ("tiny-qwen3-moe", "decoder_sparse_step", json!(0)),
        ("tiny-qwen3-moe", "mlp_only_layers", json!("0")),
        ("tiny-qwen3-moe", "dual_chunk_attention_config", json!({"chunk_size": 64})),
        ("tiny-glm4-moe", "sliding_window", json!(32)),
        ("tiny-glm4-moe", "scoring_func", json!("softmax")),
        ("tiny-gpt-oss", "swiglu_limit", json!(-1)),
        ("tiny-gpt-oss", "layer_types", json!(["full_attention", "chunked_attention", "full_attention"])),
        ("tiny-qwen3-5", "attn_output_gate", json!(false)),
        ("tiny-qwen3-5", "hidden_act", json!("gelu")),
        ("tiny-qwen3-5", "linear_num_key_heads", json!(3)),
        ("tiny-qwen3-5", "linear_conv_kernel_dim", json!(0)),
        ("tiny-qwen3-5", "linear_value_head_dim", json!(u64::MAX)),
        ("tiny-granite", "residual_multiplier", json!(0)),
        ("tiny-granite", "logits_scaling", json!(0)),
        ("tiny-gemma2", "attn_logit_softcapping", json!(-1)),
        ("tiny-glm4-moe-lite", "mlp_layer_types", json!(["dense"])),
        ("tiny-minimax-m2", "qk_norm_type", json!("per_head")),
        ("tiny-minimax-m2", "shared_intermediate_size", json!(8)),
        ("tiny-minimax-m2", "attn_type_list", json!([1, 0, 1])),
        ("tiny-smollm3", "no_rope_layers", json!([1])),
        ("tiny-llama4", "floor_scale", json!(0)),
        ("tiny-llama4", "attention_bias", json!(true)),
        ("tiny-olmo3", "clip_qkv", json!(8.0)),
    ];
    for (name, field, value) in cases {
        let message = changed(name, field, value).err().unwrap_or_else(|| panic!("{name}: {field} is accepted")).to_string();
        assert!(message.contains(field), "{name}: {field} not in: {message}");
    }
    let wrapped = open(&json!({"model_type": "llava", "text_config": {"model_type": "mamba"}})).err().unwrap().to_string();
    assert!(wrapped.contains("\"mamba\" is not supported"), "{wrapped}");
}

#[test]
fn every_family_refuses_attention_that_is_not_causal() {
    for model in crate::spec::models().iter().filter(|model| model.path().is_dir()) {
        let mut config: serde_json::Value =
            serde_json::from_slice(&std::fs::read(model.path().join("config.json")).unwrap()).unwrap();
        let text = if config["text_config"].is_object() { &mut config["text_config"] } else { &mut config };
        text["is_causal"] = json!(false);
        let message = open(&config).err().unwrap_or_else(|| panic!("{} is accepted", model.path().display())).to_string();
        assert!(message.contains("is_causal"), "{message}");
    }
}

#[test]
fn no_configuration_stops_the_process() {
    let (mut random, dir) = (Seeded(7), tempfile::tempdir().unwrap());
    for name in ["tiny-gemma3", "tiny-gpt-oss", "tiny-phi3-longrope", "tiny-glm4-moe", "tiny-qwen3-5-moe-multimodal", "tiny-llama4"]
    {
        let sound = config_of(name).to_string();
        for _ in 0..300 {
            let mut bytes = sound.clone().into_bytes();
            mutate(&mut bytes, 3000, &mut random);
            std::fs::write(dir.path().join("config.json"), bytes).unwrap();
            match Checkpoint::open_weights_optional(dir.path()) {
                Ok(model) => assert!(model.kv_layout(KvDtype::Int8, 128).block_tokens >= 128),
                Err(error) => assert!(error.to_string().contains("config.json"), "the error names no file: {error}"),
            }
        }
    }
}

#[test]
fn parts_beyond_llamas_are_in_the_digests() {
    let cases = [
        ("tiny-gemma3", "final_logit_softcapping", json!(30.0)),
        ("tiny-gpt-oss", "swiglu_limit", json!(6.0)),
        ("tiny-qwen3-moe", "mlp_only_layers", json!([1])),
        ("tiny-qwen3-5", "linear_conv_kernel_dim", json!(3)),
        ("tiny-granite", "residual_multiplier", json!(0.5)),
        ("tiny-granite", "logits_scaling", json!(2.0)),
        ("tiny-gemma2", "attn_logit_softcapping", json!(3.0)),
        ("tiny-smollm3", "no_rope_layers", json!([0, 1, 1])),
        ("tiny-llama4", "attn_scale", json!(0.2)),
    ];
    for (name, field, value) in cases {
        let (sound, other) = (Checkpoint::open(&fixture(name)).unwrap(), changed(name, field, value).unwrap());
        assert_eq!(sound.weightless_digest(), open(&config_of(name)).unwrap().weightless_digest());
        assert!(
            sound.weightless_digest() != other.weightless_digest() && sound.config_digest() != other.config_digest(),
            "{field}"
        );
    }
}

/// A mixture of experts as llama.cpp's converter writes it: all experts of a layer in one tensor, or in early files one each.
fn as_gguf(model: &Checkpoint, architecture: &str, stacked: bool) -> Gguf {
    let (config, mut gguf) = (&model.config, tiny_gguf());
    gguf.keys.retain(|(key, _, _)| !key.starts_with("llama."));
    gguf.tensors.clear();
    let experts = config.experts.as_ref().unwrap();
    let counts = [
        ("block_count", 3),
        ("context_length", 512),
        ("embedding_length", 64),
        ("vocab_size", 300),
        ("feed_forward_length", config.mlp.width),
        ("attention.head_count", 4),
        ("attention.head_count_kv", 2),
        ("attention.key_length", grouped(config).head_dim),
        ("attention.sliding_window", config.layers[0].window.unwrap_or(0)),
        ("expert_count", experts.count),
        ("expert_used_count", experts.chosen),
    ];
    let key = |key: &str| format!("{architecture}.{key}");
    gguf = counts.into_iter().fold(gguf, |gguf, (name, count)| gguf.u32(&key(name), count as u32));
    if architecture != "llama" {
        gguf = gguf.u32(&key("expert_feed_forward_length"), experts.width as u32);
    }
    for (name, shape) in model.tensors() {
        let (mut bytes, mut shape) = (model.tensor(&name).unwrap().bytes.to_vec(), shape);
        if architecture == "llama" && (name.contains("q_proj") || name.contains("k_proj")) {
            bytes = rows_in_pairs(&bytes, shape[0], shape[0] / grouped(config).head_dim);
        }
        let mut name = gguf_name(&name).replace("mlp.gate.", "ffn_gate_inp.");
        if let ["blk", layer, "mlp", "experts", expert, projection, "weight"] = name.split('.').collect::<Vec<_>>()[..] {
            let ending = if stacked { "_exps".to_owned() } else { format!(".{expert}") };
            name = format!("blk.{layer}.ffn_{}{ending}.weight", projection.trim_end_matches("_proj"));
            shape.splice(..0, stacked.then_some(experts.count));
        }
        match gguf.tensors.iter_mut().find(|tensor| tensor.name == name) {
            Some(all) => all.bytes.extend(bytes),
            None => gguf = gguf.tensor(&name, &shape.iter().map(|&side| side as u64).collect::<Vec<_>>(), 0, bytes),
        }
    }
    gguf.text("general.architecture", architecture)
        .f32(&key("attention.layer_norm_rms_epsilon"), 1e-5)
        .f32(&key("rope.freq_base"), 1e6)
}

#[test]
fn experts_from_gguf_are_those_of_the_directory() {
    for (name, architecture, stacked) in
        [("tiny-mixtral", "llama", true), ("tiny-mixtral", "llama", false), ("tiny-qwen3-moe", "qwen3moe", true)]
    {
        let directory = Checkpoint::open(&fixture(name)).unwrap();
        let gguf = as_gguf(&directory, architecture, stacked);
        let model = open_bytes(&gguf.build()).unwrap();
        let got = &model.config;
        // The file has its own name and tokens, and its epsilon is an f32.
        let want = ModelConfig {
            name: got.name.clone(),
            norm: Norm { eps: got.norm.eps, ..directory.config.norm },
            bos: got.bos,
            eos: got.eos.clone(),
            ..directory.config.clone()
        };
        assert_eq!((got, model.tensors()), (&want, directory.tensors()));
        for (tensor, _) in directory.tensors() {
            assert!(model.tensor(&tensor).unwrap().bytes == directory.tensor(&tensor).unwrap().bytes, "{name}: {tensor}");
        }
        use_all(&model);
        common::refused(&gguf.u32(&format!("{architecture}.expert_shared_count"), 1).build(), &["expert_shared_count"]);
    }
}

#[test]
fn yarn_from_gguf_is_that_of_the_directory() {
    let gguf = tiny_gguf().text("llama.rope.scaling.type", "yarn").f32("llama.rope.scaling.factor", 4.0);
    let gguf = gguf.u32("llama.rope.scaling.original_context_length", 256);
    let mut yarn = json!({"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 256});
    let same = |gguf: &Gguf, yarn: &Value| {
        let (got, want) =
            (open_bytes(&gguf.build()).unwrap().config, changed("tiny-llama-gqa-tied", "rope_parameters", yarn.clone()));
        assert_eq!(
            (got.architecture, got.max_positions, &got.positions),
            (Architecture::Llama, 1024, &want.unwrap().config.positions)
        );
    };
    same(&gguf, &yarn);
    (yarn["beta_fast"], yarn["attention_factor"]) = (json!(8.0), json!(1.25));
    same(&gguf.clone().f32("llama.rope.scaling.yarn_beta_fast", 8.0).f32("llama.rope.scaling.yarn_attn_factor", 1.25), &yarn);
    common::refused(&gguf.f32("llama.rope.scaling.yarn_log_multiplier", 0.1).build(), &["yarn_log_multiplier"]);
}
