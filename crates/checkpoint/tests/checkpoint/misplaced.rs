//! Directories that hold something else than a readable model: the error says what, and what to do.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

use millrace_checkpoint::Checkpoint;

use crate::common::tiny;

const POINTER: &str = "version https://git-lfs.github.com/spec/v1\noid sha256:5af571cb\nsize 269060552\n";

/// Opens `opened` in a directory with these files, of which `None` are the tiny model's.
fn refusal(files: &[(&str, Option<&str>)], opened: &str) -> String {
    let dir = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let bytes = text.map_or_else(|| std::fs::read(tiny().join(name)).unwrap(), |text| text.into());
        std::fs::write(dir.path().join(name), bytes).unwrap();
    }
    Checkpoint::open(&dir.path().join(opened)).err().expect("refused").to_string()
}

#[test]
fn a_git_lfs_pointer_is_recognised_in_any_file() {
    for name in ["model.safetensors", "tokenizer.json", "model.gguf"] {
        let files = [("config.json", None), ("model.safetensors", None), (name, Some(POINTER))];
        let error = refusal(&files, if name == "model.gguf" { name } else { "" });
        assert!([name, "Git LFS pointer", "git lfs pull"].iter().all(|word| error.contains(word)), "{error}");
    }
}

#[test]
fn weights_in_another_format_are_named() {
    let cases: [(&[_], _); 4] = [
        (&[("config.json", None), ("pytorch_model.bin", Some(""))], "pytorch_model.bin, which is not read; convert it"),
        (&[("config.json", None), ("pytorch_model-00001-of-00002.bin", Some(""))], "00002.bin, which is not read"),
        (&[("q4.gguf", Some(""))], "the GGUF file q4.gguf; give the local path of that file"),
        (&[("config.json", None), ("q4.gguf", Some("")), ("q8.gguf", Some(""))], "GGUF files (q4.gguf, q8.gguf)"),
    ];
    for (files, words) in cases {
        let error = refusal(files, "");
        assert!(error.contains(words), "{error}");
    }
}

#[test]
fn a_name_of_another_program_gets_what_to_give_instead() {
    for (name, words) in [
        ("llama3.2:1b", "Ollama's names are not read"),
        ("org/name-GGUF@v2:Q4_K_M", "ORG/NAME:QUANTIZATION[@REVISION]"),
        ("hf.co/org/name-GGUF:Q8_0", "the id in this name is org/name-GGUF:Q8_0"),
        ("https://huggingface.co/org/name/tree/main", "the id in this URL is org/name"),
        ("s3://bucket/model", "URLs are not read"),
        ("gpt2", "a directory, a GGUF file or a Hugging Face id (ORG/NAME)"),
    ] {
        let error = Checkpoint::open(name.as_ref()).err().expect("refused").to_string();
        assert!(error.contains(words), "{error}");
    }
}
