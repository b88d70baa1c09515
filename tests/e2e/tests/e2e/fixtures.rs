//! Files that several tests read, make or count.

use std::path::{Path, PathBuf};

use millrace_e2e::{repository, tiny_model};
use tempfile::TempDir;

/// A path in `tests/data`.
pub fn data(path: &str) -> PathBuf {
    repository().join("tests/data").join(path)
}

/// The tiny Llama with a tokenizer of bytes, and a template that opens reasoning.
pub fn tiny_chat_model() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    for file in [tiny_model(), data("byte-tokenizer")].iter().flat_map(|source| files(source)) {
        std::fs::copy(&file, dir.path().join(file.file_name().unwrap())).unwrap();
    }
    dir
}

/// Every file below `dir`, which a process may be changing.
pub fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

/// The KV records below `dir`.
pub fn records(dir: &Path) -> Vec<PathBuf> {
    files(dir).into_iter().filter(|path| path.extension().is_some_and(|extension| extension == "kv")).collect()
}
