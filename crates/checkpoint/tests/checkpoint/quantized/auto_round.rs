//! AutoRound's settings. The parent's tests compare its exports with its own dequantised weights.

use super::*;

/// A GPTQ or AWQ fixture under AutoRound's config.
fn relabelled(fixture: &str, packing: Option<&str>) -> Model {
    let mut model = Model::read(fixture);
    let own = model.config["quantization_config"].take();
    model.config["quantization_config"] =
        json!({"quant_method": "auto-round", "bits": 4, "group_size": own["group_size"], "packing_format": packing});
    model
}

/// With one entry in `extra_config`, whose name may have dots.
fn with_extra(name: &str, settings: Value) -> Model {
    relabelled("gptq-v2", Some("auto_round")).set("extra_config", json!({name: settings}))
}

#[test]
fn each_packing_reads_zero_points_in_its_own_way() {
    let cases = [
        ("gptq-channel", None),
        ("gptq-channel", Some("auto_round:auto_gptq")),
        ("gptq-channel", Some("auto_round:gptq")),
        ("gptq-v2", Some("auto_round")),
        ("gptq-v2", Some("auto_round:gptqmodel")),
        ("awq", Some("auto_round:auto_awq")),
        ("awq", Some("auto_round:awq")),
    ];
    for (fixture, packing) in cases {
        assert_eq!(relabelled(fixture, packing).load().unwrap(), Model::read(fixture).load().unwrap(), "{packing:?}");
    }
    assert_ne!(relabelled("gptq-v2", None).load().unwrap(), Model::read("gptq-v2").load().unwrap());
    relabelled("gptq-v2", Some("auto_round")).set("sym", json!(false)).without("qzeros").refused("needs tensor");
}

#[test]
fn what_is_not_served_is_refused_by_name() {
    let settings = [
        ("bits", json!(2)),
        ("bits", json!(8)),
        ("data_type", json!("mx_fp")),
        ("act_bits", json!(8)),
        ("super_bits", json!(6)),
        ("rotation_config", json!({"hadamard_type": "hadamard"})),
    ];
    for (field, value) in settings {
        relabelled("gptq-channel", None).set(field, value.clone()).refused(&format!("quantization_config.{field} = "));
        for name in [DOWN, ".*down_proj.*"] {
            let model = with_extra(name, json!({field: value}));
            model.refused(&format!("quantization_config.extra_config.{name}.{field} = "));
            assert!(Checkpoint::open_without_weights(model.write().path()).is_err(), "a coordinator refuses {field} too");
        }
    }
    let of_the_model = [
        ("packing_format", json!("auto_round:llm_compressor")),
        ("backend", json!("auto_round:exllamav2")),
        ("spinquant_config", json!({"r1": true})),
        ("quant_method", json!("intel/auto-round")),
    ];
    for (field, value) in of_the_model {
        relabelled("gptq-channel", None).set(field, value).refused(&format!("quantization_config.{field} = "));
    }
}

#[test]
fn the_estimate_without_weights_follows_blocks_names_and_patterns() {
    let bytes = |model: Model| {
        let folder = model.write();
        let checkpoint = Checkpoint::open_without_weights(folder.path()).unwrap();
        checkpoint.gpu_weight_bytes(Dtype::Bf16)(&checkpoint.spec())
    };
    let plain = || json!({"bits": 16, "data_type": "fp"});
    let all = bytes(with_extra("model.layers.0.mlp.gate", plain()));
    // The down projection has 64 rows of 96 weights, in two groups.
    let without_down = all + 64 * (2 * 96 - 96 / 2 - 2 * 4);
    let names = [DOWN, "model.language_model.layers.0.mlp.down_proj", ".*down_proj.*", r"language_model\.layers\.\d+\.mlp\.down"];
    assert_eq!(names.map(|name| bytes(with_extra(name, plain()))), [without_down; 4]);
    assert_eq!(bytes(with_extra(DOWN, json!({"group_size": 32}))), all + 64 * 4);
    let named_first = json!({".*down_proj.*": plain(), DOWN: {"bits": 4}});
    assert_eq!(bytes(with_extra(DOWN, plain()).set("extra_config", named_first)), all);
    let in_blocks = |blocks: Value| bytes(with_extra("x", plain()).set("block_name_to_quantize", blocks));
    let attention = bytes(with_extra("model.layers.0.mlp", plain()));
    assert!(attention > without_down);
    assert_eq!(in_blocks(json!("model.visual.blocks,model.language_model.layers")), all);
    assert_eq!(in_blocks(json!([["model.layers.0.self_attn"]])), attention);
}
