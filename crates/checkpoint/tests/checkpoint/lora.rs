//! What is refused of adapters and embedding models, and how each refusal names its cause.
#![allow(clippy::unwrap_used)]

use std::path::{Path, PathBuf};

use millrace_checkpoint::Checkpoint;
use millrace_checkpoint::lora::{LoraAdapter, LoraDelta, LoraModule};
use millrace_checkpoint::spec::Parallel;
use millrace_types::message::Pooling;
use serde_json::{Value, json};
use tempfile::TempDir;

fn data(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data").join(path)
}

fn copy(folder: &str) -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    assert!(std::process::Command::new("cp").arg("-r").arg(data(folder).join(".")).arg(copy.path()).status().unwrap().success());
    copy
}

fn set(file: &Path, field: &str, value: Value) {
    let mut json: Value = serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap();
    json[field] = value;
    std::fs::write(file, json.to_string()).unwrap();
}

fn check(adapter: &Path, model: &str) -> Result<LoraAdapter, String> {
    let checkpoint = Checkpoint::open(&data(model)).unwrap();
    let files = LoraAdapter::open(adapter.to_str().unwrap(), &|_| ()).map_err(|error| error.to_string())?;
    files.check(&checkpoint.lora_base(&checkpoint.spec())).map(|()| files).map_err(|error| error.to_string())
}

#[test]
fn options_that_are_not_implemented_are_refused_by_name() {
    let options = json!({
        "use_dora": true, "bias": "all", "lora_bias": true, "modules_to_save": ["lm_head"], "peft_type": "IA3",
        "layer_replication": [[0, 2]], "init_lora_weights": "pissa_niter_4", "target_parameters": "experts.down_proj",
        "trainable_token_indices": [1], "alora_invocation_tokens": [1], "use_qalora": true, "of_a_later_release": {"on": 1},
        "r": 5, "rank_pattern": {"q_proj": 0}, "alpha_pattern": {"(": 1}, "lora_alpha": "8",
    });
    for (field, value) in options.as_object().unwrap() {
        let folder = copy("lora/plain");
        set(&folder.path().join("adapter_config.json"), field, value.clone());
        let error = check(folder.path(), "tiny-llama-gqa-tied").err().unwrap();
        assert!(error.contains(&format!(" {field}")) || error.contains(&format!("`{field}`")), "{field}: {error}");
    }
}

fn deltas(adapter: &Path, model: &str) -> Vec<LoraDelta> {
    let checkpoint = Checkpoint::open(&data(model)).unwrap();
    check(adapter, model).unwrap().deltas(&checkpoint.lora_base(&checkpoint.spec())).unwrap().map(Result::unwrap).collect()
}

#[test]
fn options_are_false_where_python_takes_them_for_false() {
    let (folder, model) = (copy("lora/plain"), "tiny-llama-gqa-tied");
    let (config, want) = (folder.path().join("adapter_config.json"), deltas(&data("lora/plain"), model));
    for value in [json!(0), json!(0.0), json!(""), json!([])] {
        ["use_rslora", "use_dora", "lora_bias", "modules_to_save"].iter().for_each(|field| set(&config, field, value.clone()));
        assert_eq!(deltas(folder.path(), model), want, "{value}");
    }
    set(&config, "use_rslora", json!(1));
    assert_ne!(deltas(folder.path(), model), want);
}

#[test]
fn a_pickle_is_read_as_data_and_any_other_call_in_it_is_refused() {
    let (folder, model) = (copy("lora/tiny-llama-gqa-tied.pickle"), "tiny-llama-gqa-tied");
    let file = folder.path().join("adapter_model.bin");
    let bytes = std::fs::read(&file).unwrap();
    let changed = |old: &str, new: &str| {
        let at = bytes.windows(old.len()).position(|window| window == old.as_bytes()).unwrap();
        [&bytes[..at], new.as_bytes(), &bytes[at + new.len()..]].concat()
    };
    for (bytes, words) in [
        (changed("torch._utils\n_rebuild_tensor_v2", "subprocess\ncheck_output_of_this"), "calls subprocess.check_output_of_this"),
        (changed("FloatStorage", "ShortStorage"), "ShortStorage"),
        (bytes[..bytes.len() / 2].to_vec(), "torch.save"),
    ] {
        std::fs::write(&file, bytes).unwrap();
        let error = check(folder.path(), model).err().unwrap();
        assert!(error.contains(words), "{error}");
    }
    // A damaged byte of the pickle gives an error or other numbers, and no panic.
    let refused = (64..1000).step_by(3).filter(|at| {
        std::fs::write(&file, [&bytes[..*at], &[bytes[*at] ^ 0x55], &bytes[at + 1..]].concat()).unwrap();
        LoraAdapter::open(folder.path().to_str().unwrap(), &|_| ()).is_err()
    });
    assert!(refused.count() > 50);
}

#[test]
fn ranks_share_the_experts_of_an_adapter_and_its_size_covers_what_they_hold() {
    let (checkpoint, folder) = (Checkpoint::open(&data("tiny-gpt-oss")).unwrap(), data("lora/tiny-gpt-oss.experts"));
    let adapter = check(&folder, "tiny-gpt-oss").unwrap();
    let numbers = |parallel: Parallel| {
        let of_rank = |rank| {
            let base = checkpoint.lora_base(&checkpoint.spec().for_rank(rank).unwrap());
            let held: usize =
                adapter.deltas(&base).unwrap().map(Result::unwrap).map(|delta| delta.down.len() + delta.up.len()).sum();
            // The CPU pads this adapter's rank from 2 to 4.
            assert!((8 * held..10 * held).contains(&adapter.resident_bytes(&base, 4).unwrap()));
            held
        };
        parallel.ranks().map(of_rank).sum::<usize>()
    };
    assert_eq!((adapter.rank(), numbers(Parallel::SINGLE)), (2, adapter.parameters()));
    assert_eq!(numbers(Parallel::new(1, 2, false)), adapter.parameters());
    assert!(numbers(Parallel::new(2, 1, true)) < adapter.parameters() * 11 / 10);
}

#[test]
fn the_digest_covers_the_config_and_not_the_path() {
    let (folder, digest) = (copy("lora/plain"), |path: &Path| check(path, "tiny-llama-gqa-tied").unwrap().digest());
    assert_eq!(digest(folder.path()), digest(&data("lora/plain")));
    set(&folder.path().join("adapter_config.json"), "lora_alpha", json!(9));
    assert_ne!(digest(folder.path()), digest(&data("lora/plain")));
}

#[test]
fn an_adapter_of_another_model_or_without_files_is_refused() {
    let truncated = copy("lora/plain");
    std::fs::File::options().write(true).open(truncated.path().join("adapter_model.safetensors")).unwrap().set_len(9000).unwrap();
    for (adapter, model, words) in [
        (data("lora/plain"), "tiny-qwen3", "another model"),
        (data("lora/plain"), "tiny-phi3", "q_proj: is not in this model"),
        (data("lora/tiny-gpt-oss.experts"), "tiny-mixtral", "another model"),
        (data("lora/tiny-nemotron-h.experts"), "tiny-qwen3", "experts.down_proj: is not in this model"),
        (data("tiny-qwen3"), "tiny-qwen3", "adapter_config.json: is missing"),
        (data("lora/none"), "tiny-qwen3", "No such file"),
        (truncated.path().into(), "tiny-llama-gqa-tied", "data_offsets"),
    ] {
        let error = check(&adapter, model).err().unwrap();
        assert!(error.contains(words), "{error}");
    }
}

#[test]
fn a_module_is_given_as_vllm_takes_it() {
    for text in ["sql=a/b=c", r#"{"name": "sql", "path": "a/b=c", "base_model_name": "m"}"#] {
        let module: LoraModule = text.parse().unwrap();
        assert_eq!((&*module.name, &*module.path), ("sql", "a/b=c"));
    }
    ["sql", "=path", "sql=", "a,b=path", "{}"].iter().for_each(|text| assert!(text.parse::<LoraModule>().is_err(), "{text}"));
}

#[test]
fn pooling_comes_from_the_sentence_transformers_files() {
    let folder = copy("embedding-qwen3");
    let (checkpoint, pooling) = (Checkpoint::open(folder.path()).unwrap(), folder.path().join("1_Pooling/config.json"));
    let read = || checkpoint.embedding_config().map(|config| (config.pooling, config.normalize)).map_err(|error| error.to_string());
    assert!(!checkpoint.has_lm_head() && read() == Ok((Pooling::Last, true)));
    set(&pooling, "pooling_mode_max_tokens", json!(true));
    assert!(read().unwrap_err().contains("pooling_mode"));
    set(&pooling, "pooling_mode", json!("weightedmean"));
    let modules = |kinds: &[&str]| {
        let modules = kinds.iter().map(|kind| json!({"type": format!("sentence_transformers.models.{kind}"), "path": "1_Pooling"}));
        std::fs::write(folder.path().join("modules.json"), Value::from_iter(modules).to_string()).unwrap();
    };
    modules(&["Transformer", "Pooling"]);
    assert_eq!(read(), Ok((Pooling::WeightedMean, false)));
    modules(&["Transformer", "Pooling", "Dense", "Normalize"]);
    assert!(read().unwrap_err().contains("Dense"));
}

#[test]
fn an_encoder_only_model_is_refused_by_name_and_a_generator_still_needs_its_head() {
    let folder = copy("embedding-qwen3");
    std::fs::remove_file(folder.path().join("modules.json")).unwrap();
    for (class, words) in
        [("BertModel", "encoder-only"), ("XLMRobertaModel", "XLMRobertaModel"), ("Qwen3ForCausalLM", "lm_head.weight")]
    {
        set(&folder.path().join("config.json"), "architectures", json!([class]));
        let error = Checkpoint::open(folder.path()).err().unwrap().to_string();
        assert!(error.contains(words), "{error}");
    }
}
