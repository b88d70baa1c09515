//! vLLM's spellings, notes and refusals, on a small command line.

use super::*;

#[derive(Parser, Debug)]
struct Serving {
    model: Option<String>,
    #[command(flatten)]
    served: ModelFlags,
    #[arg(long)]
    dtype: Option<String>,
    #[arg(long, alias = "kv-cache-dtype")]
    kv_dtype: Option<String>,
    #[arg(long)]
    hf_overrides: Option<String>,
    #[arg(long, value_parser = crate::parsers::parse_block_tokens)]
    block_size: Option<u16>,
    #[arg(long)]
    speculative_config: Option<String>,
    #[arg(long)]
    reasoning_parser: Option<String>,
    #[arg(long)]
    no_enable_prefix_caching: bool,
    #[arg(long)]
    enable_expert_parallel: bool,
    #[arg(long)]
    tensor_parallel_size: Option<u8>,
    #[arg(long)]
    enforce_eager: bool,
}

#[derive(Parser, Debug)]
struct Other {
    #[arg(long)]
    dry_run: bool,
}

fn parse<T: Parser>(line: &str) -> Result<(T, Vec<String>), String> {
    let words = ["program"].into_iter().chain(line.split(' ')).map(OsString::from).collect();
    try_parse_from(words).map_err(|error| {
        assert_eq!(error.exit_code(), 2);
        error.to_string()
    })
}

#[test]
fn vllm_spellings_are_translated() {
    let line = "--model a_b --max_model_len=8K -tp 2 --dtype bfloat16 --kv_cache_dtype float32";
    let (flags, notes) = parse::<Serving>(&format!("{line} --served-model-name x_y z")).unwrap();
    assert_eq!((flags.model.as_deref(), flags.served.max_model_len), (Some("a_b"), Some(ModelLen::Tokens(8192))));
    assert_eq!((flags.dtype.as_deref(), flags.kv_dtype.as_deref()), (Some("bf16"), Some("f32")));
    assert_eq!(flags.tensor_parallel_size, Some(2));
    assert_eq!((flags.served.served_model_name, notes), (vec!["x_y".to_owned(), "z".to_owned()], vec![]));
    let (flags, _) = parse::<Serving>("--kv-cache-dtype auto -tp=4 --max-model-len -1 --dtype=auto -- --a_b").unwrap();
    assert_eq!((flags.kv_dtype, flags.tensor_parallel_size, flags.served.max_model_len), (None, Some(4), Some(ModelLen::Auto)));
    assert_eq!((flags.dtype.as_deref(), flags.model.as_deref()), (Some("bf16"), Some("--a_b")));
}

#[test]
fn unnecessary_flags_get_a_note_and_take_their_values_along() {
    let line = "--trust_remote_code --swap-space 4 m --cudagraph-capture-sizes 1 2 -q awq --enforce-eager -O3 -cc.mode=0";
    let (flags, notes) = parse::<Serving>(line).unwrap();
    assert_eq!((flags.model.as_deref(), flags.enforce_eager), (Some("m"), true), "a command's own flag is never ignored");
    let named: Vec<_> = notes.iter().map(|note| note.split(' ').next().unwrap()).collect();
    assert_eq!(
        named,
        [
            "--trust-remote-code",
            "--swap-space",
            "--cudagraph-capture-sizes",
            "--quantization",
            "--optimization-level",
            "--compilation-config"
        ]
    );
}

#[test]
fn unsupported_flags_are_refused_by_name_without_their_values() {
    for (line, expected) in [
        ("--logits-processors secret", "--logits-processors is not supported"),
        ("--hf-overrides.a", "--hf-overrides.a needs a value"),
        ("--hf-overrides secret --hf-overrides.a 1", "--hf-overrides needs a JSON object"),
        ("--load-format dummy", "--load-format is supported only as"),
        ("--attention-config.use_non_causal true", "it sets use_non_causal"),
        ("--reasoning-config.reasoning_end_str secret", "it sets reasoning_end_str"),
        ("--media-io-kwargs.image.rgba_background_color [0,0,0]", "it sets image"),
        ("--structured-outputs-config.disable_any_whitespace true", "it sets disable_any_whitespace"),
        ("--quantization fp8", "--quantization is supported only as"),
        ("--kv-cache-dtype fp8_e5m2", "use fp8"),
        ("--hf-token secret", "HF_TOKEN"),
        ("--api-key=secret", "--api-key-file"),
        ("--speculative_config.rejection_sample_method=synthetic", "never change the answer"),
        ("--max-model-depth=secret", "--max-model-depth is not supported"),
        ("--swap-space", "needs a value"),
        ("--max-modle-len 5", "--max-model-len"),
    ] {
        let error = parse::<Serving>(line).unwrap_err();
        assert!(error.contains(expected) && !error.contains("secret"), "{line}: {error}");
    }
}

#[test]
fn commands_that_serve_no_model_take_only_the_spellings() {
    assert!(parse::<Other>("--dry_run").unwrap().0.dry_run);
    assert!(parse::<Other>("--trust-remote-code").unwrap_err().contains("unexpected argument"));
}

#[test]
fn all_refused_flags_are_named_at_once() {
    let error =
        parse::<Serving>("m -dcp 8 --tool-server demo -dpr=2 --block-size 7 --headless --seed 1 -tp x --swap-space 1").unwrap_err();
    let lines: Vec<_> = error.lines().take(8).collect();
    let expected = [
        "7 flags",
        "--decode-context-parallel-size",
        "--tool-server",
        "-dpr is",
        "--headless",
        "--seed",
        "--block-size",
        "--tensor-",
    ];
    assert!(lines.len() == 8 && lines.iter().zip(expected).all(|(line, name)| line.contains(name)), "{error}");
    assert!(parse::<Serving>("--block-size 7 -tp x").unwrap_err().contains("2 flags are refused"));
}

#[test]
fn dotted_keys_are_set_in_the_whole_value() {
    let line = r#"--hf_overrides.text_config.max_len 8k --hf-overrides {"a_b":1,"text_config":{"c":2}} m --hf-overrides.on=False"#;
    let (flags, _) =
        parse::<Serving>(&format!("{line} --hf-overrides.list+ x,y --rope-scaling.factor 1.5 --rope-theta 1e6")).unwrap();
    let expected = serde_json::json!({
        "a_b": 1, "text_config": {"c": 2, "max_len": 8000}, "on": false, "list": ["x", "y"], "rope_scaling": {"factor": 1.5},
        "rope_theta": 1e6,
    });
    assert_eq!((flags.model.as_deref(), flags.hf_overrides), (Some("m"), Some(expected.to_string())));
}

#[test]
fn a_speculative_config_is_applied_where_its_method_exists() {
    for (config, kept, note) in [
        (r#"{"method":"mtp","moe_backend":"triton"}"#, Some(r#"{"method":"mtp"}"#), "config.moe_backend is ignored"),
        (r#"{"num_speculative_tokens":99}"#, Some(r#"{"num_speculative_tokens":63}"#), "99 becomes 63"),
        (r#"{"model":"o/EAGLE3","max_model_len":9}"#, Some(r#"{"model":"o/EAGLE3","method":"eagle3"}"#), "max_model_len"),
        (r#"{"method":"dflash","model":"o/d"}"#, None, "lacks this method (dflash)"),
        (r#"{"model":"o/big-assistant"}"#, None, "lacks this method"),
    ] {
        let (flags, notes) = parse::<Serving>(&format!("-sc {config}")).unwrap();
        assert_eq!(flags.speculative_config.as_deref(), kept);
        assert!(matches!(&notes[..], [only] if only.contains(note)), "{notes:?}");
    }
    let (flags, notes) = parse::<Serving>("--spec-method mtp --speculative_config.num_speculative_tokens 2").unwrap();
    assert_eq!((flags.speculative_config.unwrap().as_str(), notes.len()), (r#"{"method":"mtp","num_speculative_tokens":2}"#, 0));
}

#[test]
fn values_that_differ_only_in_speed_or_rounding_become_the_nearest() {
    let (flags, notes) = parse::<Serving>("--block-size 1 --dtype half --reasoning-config.reasoning_parser qwen3").unwrap();
    assert_eq!(
        (flags.block_size, flags.dtype.as_deref(), flags.reasoning_parser.as_deref()),
        (Some(16), Some("bf16"), Some("qwen3"))
    );
    assert!(notes[0].starts_with("--block-size 1 becomes 16") && notes[1].starts_with("--dtype half becomes bf16"), "{notes:?}");
    let (flags, notes) = parse::<Serving>("--block-size 256").unwrap();
    assert_eq!((flags.block_size, notes), (Some(256), vec![]));
}

#[test]
fn the_later_of_a_switch_and_its_negation_wins() {
    let line =
        "--no-enable-prefix-caching --enable-prefix-caching -ep --no-enable-expert-parallel --no-enforce-eager --enforce-eager";
    let (flags, _) = parse::<Serving>(line).unwrap();
    assert_eq!((flags.no_enable_prefix_caching, flags.enable_expert_parallel, flags.enforce_eager), (false, false, true));
}
