//! What is refused of adapters and embedding models, and how each refusal names its cause.
#![allow(clippy::unwrap_used)]

use std::path::{Path, PathBuf};

use millrace_checkpoint::Checkpoint;
use millrace_checkpoint::lora::{LoraAdapter, LoraModule};
use millrace_core::message::Pooling;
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
        "layer_replication": [[0, 2]], "init_lora_weights": "pissa_niter_4", "target_parameters": ["experts.down_proj"],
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
