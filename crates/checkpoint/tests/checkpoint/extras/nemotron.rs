//! Nemotron-H's configurations: the published ones, their other spellings, and the options that are refused.

use millrace_checkpoint::spec::Parallel;
use millrace_types::layout::KvDtype;
use serde_json::{Value, json};

use super::{changed, config_of, open};

const TINY: &str = "tiny-nemotron-h";

/// Nemotron-H 8B and Nemotron 3 Nano, without what equals the defaults.
fn published() -> [Value; 2] {
    [
        json!({"model_type": "nemotron_h", "attention_head_dim": 128, "time_step_limit": [0.0, "Infinity"], "sliding_window": null,
            "hybrid_override_pattern": "M-M-M-M*-M-M-M-M-M*-M-M-M-M-M*-M-M-M-M-M*-M-M-M-M-M-"}),
        json!({"model_type": "nemotron_h", "hidden_size": 2688, "mamba_num_heads": 64, "num_key_value_heads": 2, "n_routed_experts": 128,
            "num_experts_per_tok": 6, "moe_intermediate_size": 1856, "moe_shared_expert_intermediate_size": 3712, "n_shared_experts": 1,
            "routed_scaling_factor": 2.5, "rope_theta": 10000, "partial_rotary_factor": 1.0,
            "hybrid_override_pattern": "MEMEM*EMEMEM*EMEMEM*EMEMEM*EMEMEM*EMEMEMEM*EMEMEMEME"}),
    ]
}

#[test]
fn published_shapes_have_their_parameters_and_no_page_for_an_mlp() {
    for (config, (parameters, caches)) in published().iter().zip([(8_100_852_736, 24 + 4), (31_577_940_288, 23 + 6)]) {
        let model = open(config).unwrap();
        let (spec, layout) = (model.spec(), model.kv_layout(KvDtype::Bf16, 16));
        assert_eq!((spec.parameters(), usize::from(layout.layers), spec.ropes.len()), (parameters, caches, 0));
        let needed = spec.kv_block_bytes(layout);
        assert!(layout.block_bytes() as f64 <= 1.1 * (needed.full + needed.state) as f64, "{layout:?}");
        assert_eq!(spec.tensor_sizes(false), [1, 2, 4, 8]);
    }
}

#[test]
fn other_spellings_are_the_same_model() {
    let digest = open(&config_of(TINY)).unwrap().config_digest();
    for (field, value) in [
        ("layers_block_type", json!(["mamba", "moe", "mamba", "attention", "moe", "mlp"])),
        ("layer_types", json!(["linear_attention", "moe", "linear_attention", "full_attention", "moe", "mlp"])),
        ("time_step_limit", json!([0.0, {"__float__": "Infinity"}])),
        ("time_step_limit", json!([0, 1e308])),
        ("mamba_d_conv", json!(4)),
        ("num_nextn_predict_layers", json!(1)),
        ("rope_theta", json!(5.0)),
    ] {
        assert_eq!(changed(TINY, field, value).unwrap().config_digest(), digest, "{field}");
    }
    for (field, value) in [
        ("hybrid_override_pattern", json!("MEM*-E")),
        ("mamba_conv_bias", json!(false)),
        ("mamba_n_groups", json!(4)),
        ("use_bias", json!(true)),
        ("mlp_bias", json!(true)),
        ("moe_latent_size", Value::Null),
    ] {
        assert_ne!(changed(TINY, field, value).unwrap().config_digest(), digest, "{field}");
    }
}

#[test]
fn other_options_and_bad_numbers_are_refused_by_name() {
    for (field, value) in [
        ("hybrid_override_pattern", json!("MEX*")),
        ("hybrid_override_pattern", json!("")),
        ("hybrid_override_pattern", json!("E-")),
        ("layers_block_type", json!(["mamba", 3])),
        ("block_configs", json!([{}])),
        ("intermediate_size", json!([160, 80])),
        ("mlp_hidden_act", json!("silu")),
        ("mamba_hidden_act", json!("gelu")),
        ("mamba_proj_bias", json!(true)),
        ("time_step_limit", json!([0.001, 0.1])),
        ("attention_bias", json!(true)),
        ("sliding_window", json!(64)),
        ("is_causal", json!(false)),
        ("n_shared_experts", json!(2)),
        ("n_groups", json!(3)),
        ("ssm_state_size", json!(0)),
        ("conv_kernel", json!(1000)),
        ("moe_latent_size", json!(0)),
        ("layer_norm_epsilon", json!(0)),
    ] {
        let message = changed(TINY, field, value).map(drop).unwrap_err().to_string();
        assert!(message.contains(field), "{field}: {message}");
    }
    let message = open(&config_of(TINY)).unwrap().spec().check_parallel(Parallel::new(4, 1, false)).unwrap_err().to_string();
    assert_eq!(message, "--tensor-parallel-size 4 does not divide the model's 2 Mamba groups; use 1 or 2");
}
