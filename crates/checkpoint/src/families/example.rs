//! A made-up family that exists only in tests, to show that this file and its row in the table are all that a family needs.

use serde_json::json;

use super::{Family, GgufFamily, InGguf, Result};
use crate::ModelConfig;
use crate::directory_parts::{Heads, refuse_options, same_window};
use crate::directory_rope::RopeRules;
use crate::json_file::JsonFile;
use crate::names::zero_centred_norms;

const HEADS: Heads = Heads { norms: true, ..Heads::PLAIN };

pub(super) const FAMILY: Family = Family {
    name: "example",
    aliases: &["ExampleForCausalLM"],
    defaults: || json!({"sliding_window": 24}),
    read,
    canonical: zero_centred_norms,
    gguf: InGguf::Read(GgufFamily {
        name: "sample",
        heads: HEADS,
        complete: super::gemma3::complete_gguf,
        renames: &[("ffn_norm.weight", "pre_feedforward_layernorm.weight")],
        ..GgufFamily::BASE
    }),
    ..Family::BASE
};

fn read(json: &JsonFile) -> Result<ModelConfig> {
    refuse_options(json, &["sliding_window"])?;
    let mut config = HEADS.config(json, RopeRules::LLAMA)?;
    config.set_windows(same_window(json, config.layers.len(), json.count("sliding_window")?)?);
    config.norm.sandwich = true;
    Ok(config)
}

mod tests {
    use std::fs;
    use std::path::{Path, PathBuf};

    use serde_json::Value;

    use super::*;
    use crate::spec::Mixer;
    use crate::{Architecture, Checkpoint, CheckpointError};

    fn fixture(name: &str) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data").join(name)
    }

    /// Gemma 3's tiny weights under a configuration that has only their sizes and names `class`.
    fn open_as(class: &str, directory: &Path) -> Result<Checkpoint> {
        let mut config: Value = serde_json::from_slice(&fs::read(fixture("tiny-gemma3/config.json")).unwrap()).unwrap();
        config
            .as_object_mut()
            .unwrap()
            .retain(|field, _| field.starts_with("num_") || field.ends_with("_size") || field == "head_dim");
        (config["architectures"], config["tie_word_embeddings"]) = (json!([class]), json!(true));
        fs::write(directory.join("config.json"), config.to_string()).unwrap();
        fs::copy(fixture("tiny-gemma3/model.safetensors"), directory.join("model.safetensors")).unwrap();
        Checkpoint::open(directory)
    }

    fn assert_example(model: &Checkpoint) {
        assert_eq!((model.config.architecture, model.config.architecture.to_string()), (Architecture::Example, "example".into()));
        for layer in model.spec().layers {
            assert!(matches!(&layer.mixer, Mixer::Attention(attention) if attention.qk_norms.is_some()));
            assert!(layer.output_norm.is_some() && layer.mlp_output_norm.is_some());
        }
    }

    #[test]
    fn its_directory_opens_with_its_defaults_and_its_way_to_store_norms() {
        let directory = tempfile::tempdir().unwrap();
        let model = open_as("ExampleForCausalLM", directory.path()).unwrap();
        assert_example(&model);
        assert_eq!(model.spec().windows(), vec![Some(24); model.config.layers.len()]);
        let norm = |model: &Checkpoint| model.tensor("model.norm.weight").unwrap().to_f32();
        assert_eq!(norm(&model), norm(&Checkpoint::open(&fixture("tiny-gemma3")).unwrap()));
    }

    #[test]
    fn its_gguf_file_opens() {
        // Gemma 3's file has every tensor that this family needs, and a name of the same length.
        let mut bytes = fs::read(fixture("converted/tiny-gemma3-multimodal.gguf")).unwrap();
        while let Some(at) = bytes.windows(6).position(|name| name == b"gemma3") {
            bytes[at..at + 6].copy_from_slice(b"sample");
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, bytes).unwrap();
        let model = Checkpoint::open(file.path()).unwrap();
        assert_example(&model);
    }

    #[test]
    fn an_unknown_family_lists_it_as_supported() {
        let error = open_as("OtherForCausalLM", tempfile::tempdir().unwrap().path()).err().unwrap();
        assert!(matches!(error, CheckpointError::Architecture { .. }) && error.to_string().contains(", example"), "{error}");
    }
}
