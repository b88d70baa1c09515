//! Files that several tests read, make or count.

use std::ops::Range;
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

/// The KV records below `dir`: the file of each, and where it is there. A run's trailer belongs to none.
pub fn records(dir: &Path) -> Vec<(PathBuf, Range<usize>)> {
    let mut records = Vec::new();
    for path in files(dir).into_iter().filter(|path| path.extension().is_some_and(|extension| extension == "kv")) {
        let bytes = std::fs::read(&path).unwrap_or_default();
        let count = bytes.windows(8).filter(|magic| magic == b"MILLRKV\0").count();
        let has_trailer = bytes.len() > 17 && bytes[bytes.len() - 17..].starts_with(b"MILLRUN");
        let each = (bytes.len() - if has_trailer { 16 * count + 25 } else { 0 }) / count.max(1);
        records.extend((0..count).map(|at| (path.clone(), at * each..(at + 1) * each)));
    }
    records
}
