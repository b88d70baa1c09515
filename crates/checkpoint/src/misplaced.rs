//! Says what a path holds when it is not a model that can be read, and what to do about it.

use std::io;
use std::path::Path;

use crate::CheckpointError;

const LFS_POINTER: &[u8] = b"version https://git-lfs";
/// File names that a message lists.
const LISTED_MAX: usize = 8;

/// Refuses the small text file that Git leaves in place of a large one when Git LFS is not installed.
pub(crate) fn refuse_lfs_pointer(path: &Path, bytes: &[u8]) -> Result<(), CheckpointError> {
    if !bytes.starts_with(LFS_POINTER) {
        return Ok(());
    }
    let reason =
        "this is a Git LFS pointer, not the file itself; run `git lfs pull` in the clone, or give the model's Hugging Face id";
    Err(CheckpointError::NotAModel { file: path.into(), reason: reason.into() })
}

/// Adds to the error of a path that does not exist what a model may be, and what to give for another program's name of one.
pub fn explain_missing(path: &Path, error: io::Error) -> io::Error {
    if error.kind() != io::ErrorKind::NotFound {
        return error;
    }
    let text = path.to_string_lossy();
    let on_hub = ["huggingface.co/", "hf.co/"].iter().find_map(|host| Some(text.split_once(host)?.1));
    let advice = match (on_hub.unwrap_or(&text).split_once(':'), on_hub) {
        (Some((_, rest)), _) if rest.starts_with("//") => "; URLs are not read".into(),
        (Some((repository, quantization)), Some(_)) => format!("; the id in this name is {repository}:{quantization}"),
        (Some((repository, _)), _) if repository.contains('/') => "; a GGUF file's id is ORG/NAME:QUANTIZATION[@REVISION]".into(),
        (Some(_), _) => "; Ollama's names are not read: give the same model's id, such as meta-llama/Llama-3.2-1B-Instruct".into(),
        (None, Some(rest)) => format!("; the id in this URL is {}", rest.split('/').take(2).collect::<Vec<_>>().join("/")),
        (None, None) => String::new(),
    };
    io::Error::new(error.kind(), format!("{error}; a model is a directory, a GGUF file or a Hugging Face id (ORG/NAME){advice}"))
}

/// Refuses a directory whose only weights are in a format that is not read from a directory.
pub(crate) fn refuse_other_weights(directory: &Path) -> Result<(), CheckpointError> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let mut names: Vec<String> = entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.sort();
    let found = other_weights(names.iter().map(String::as_str));
    match found.filter(|_| !names.iter().any(|name| name.ends_with(".safetensors"))) {
        Some(found) => {
            Err(CheckpointError::NotAModel { file: directory.into(), reason: format!("there is no safetensors file, but {found}") })
        }
        None => Ok(()),
    }
}

/// The weights among `names` that are not safetensors, and how to serve them.
pub(crate) fn other_weights<'a>(names: impl Iterator<Item = &'a str> + Clone) -> Option<String> {
    let gguf: Vec<&str> = names.clone().filter(|name| name.ends_with(".gguf")).collect();
    let pickled = names.into_iter().find(|name| name.starts_with("pytorch_model") && name.ends_with(".bin"));
    match (gguf.as_slice(), pickled) {
        ([], None) => None,
        ([], Some(name)) => Some(format!(
            "{name}, which is not read; convert it to safetensors by loading the model in transformers and calling save_pretrained()"
        )),
        ([name], _) => Some(format!("the GGUF file {name}; give the local path of that file as the model")),
        (all, _) => {
            let more = if all.len() > LISTED_MAX { ", ..." } else { "" };
            let listed = all[..all.len().min(LISTED_MAX)].join(", ");
            Some(format!(
                "GGUF files ({listed}{more}); give the local path of one as the model, or of its first part if it is split"
            ))
        }
    }
}
