//! Chooses the tiny models of a sweep. Tests include this file by its path.
//!
//! [`all`] is for one golden test on each backend. Other sweeps take [`sample`], so that a new model adds little to the test time.
//! With `MILLRACE_TINY_MODELS`, both give the `tiny-*` directories of that folder instead.
#![allow(dead_code, clippy::unwrap_used, reason = "each test uses a part")]

use std::path::{Path, PathBuf};

/// The models that are no representatives are divided into this many slices. `tests/cuda/mock_driver.py` does the same.
const SLICES: usize = 22;

/// Every tiny model.
pub fn all() -> Vec<PathBuf> {
    choose(None)
}

/// The representatives, and the slice of the others that `MILLRACE_SLICE` names: any number, or `all`.
pub fn sample() -> Vec<PathBuf> {
    let slice = std::env::var("MILLRACE_SLICE").unwrap_or_else(|_| "0".into());
    choose((slice != "all").then(|| slice.parse().expect("MILLRACE_SLICE is a number or `all`")))
}

fn choose(slice: Option<usize>) -> Vec<PathBuf> {
    if let Some(folder) = std::env::var_os("MILLRACE_TINY_MODELS") {
        return in_folder(folder.as_ref());
    }
    let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data").canonicalize().unwrap();
    let lines: Vec<&str> = include_str!("tiny.txt").lines().filter(|line| !line.starts_with('#')).collect();
    let path = |line: &str| data.join(line.split(' ').next().unwrap());
    assert_eq!(in_folder(&data), lines.iter().map(|line| path(line)).collect::<Vec<_>>(), "tests/data differs from tiny.txt");
    let (representatives, others): (Vec<&str>, Vec<&str>) = lines.into_iter().partition(|line| line.contains(' '));
    let others = others.into_iter().enumerate().filter(|(index, _)| slice.is_none_or(|slice| index % SLICES == slice % SLICES));
    representatives.into_iter().chain(others.map(|(_, line)| line)).map(path).collect()
}

fn in_folder(folder: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap());
    let tiny = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("tiny-"));
    let mut models: Vec<PathBuf> = tiny.map(|entry| entry.path()).collect();
    models.sort();
    assert!(!models.is_empty(), "{} has no tiny-* directory", folder.display());
    models
}

/// The files of `make_llama_cpp.py`. Each has its golden rows beside it, with the ending `.jsonl`.
pub fn gguf_files() -> Vec<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/llama-cpp").canonicalize().unwrap();
    let entries = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let mut files: Vec<PathBuf> = entries.filter(|path| path.extension().is_some_and(|ending| ending == "gguf")).collect();
    files.sort();
    assert!(files.len() > 30, "fixtures are missing: found only {files:?}");
    files
}

/// The file with a model's golden rows.
pub fn golden_file(model: &Path) -> PathBuf {
    if model.is_file() { model.with_extension("jsonl") } else { model.join("golden.jsonl") }
}
