//! Finds the files of a folder of usage logs or of published sessions.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

/// The files with this extension in a folder and in `depth` levels of its sub-folders, sorted. Hidden ones are left out, and so are
/// links to folders.
pub(super) fn files(folder: &Path, extension: &str, depth: usize) -> Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(folder).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let mut found = Vec::new();
    for entry in entries.with_context(|| folder.display().to_string())? {
        if entry.file_name().as_encoded_bytes().starts_with(b".") {
            continue;
        }
        let path = entry.path();
        let is_folder = entry.file_type().is_ok_and(|kind| kind.is_dir());
        if is_folder && depth > 0 {
            found.extend(files(&path, extension, depth - 1)?);
        } else if !is_folder && path.extension().is_some_and(|own| own.eq_ignore_ascii_case(extension)) {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}

/// The usage logs of a folder and of all its sub-folders.
pub(super) fn logs(folder: &Path) -> Result<Vec<PathBuf>> {
    files(folder, "jsonl", usize::MAX)
}
