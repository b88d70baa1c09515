//! Whether weights fit the disk and the memory, checked by their listed sizes before they are downloaded.

use std::fs;
use std::path::Path;

use bytesize::ByteSize;
use millrace_host::Limit;

use super::commit::{CONFIG, HubFile, PENDING_CONFIG};
use super::{HubError, HubErrorKind, Requirements, Result};

/// `files` are all the weights of the model in `dir`.
pub(super) fn check(dir: &Path, files: &[&HubFile], requirements: Option<&Requirements>) -> Result<()> {
    let missing: Vec<&&HubFile> = files.iter().filter(|file| !file.is_at(&dir.join(&file.name))).collect();
    if missing.is_empty() {
        return Ok(());
    }
    if let Some(share) = requirements.and_then(|requirements| requirements.host_share) {
        let bytes: f64 = files.iter().filter_map(|file| file.size).map(|bytes| bytes as f64).sum();
        let limit = [Limit::machine(), Limit::cgroup(), Limit::resource()].into_iter().flatten().min_by_key(|limit| limit.bytes);
        let share = if is_float32(dir) { share / 2.0 } else { share };
        limit.map_or(Ok(()), |limit| check_memory((bytes * share) as u64, limit))?;
    }
    let needed =
        missing.iter().map(|file| file.size.unwrap_or(0).saturating_sub(fetched_bytes(dir, file))).fold(0, u64::saturating_add);
    match free_bytes(dir) {
        Some(free) if needed > free => Err(HubError::new(
            HubErrorKind::NoSpace,
            format_args!(
                "the download needs {}, and the disk of {} has {} free; free some space, or set HF_HUB_CACHE to another disk",
                ByteSize(needed),
                dir.display(),
                ByteSize(free)
            ),
        )),
        _ => Ok(()),
    }
}

fn check_memory(bytes: u64, Limit { name, bytes: limit, .. }: Limit) -> Result<()> {
    if bytes <= limit {
        return Ok(());
    }
    let (bytes, limit) = (ByteSize(bytes), ByteSize(limit));
    let message =
        format!("its weights need at least {bytes}, and {name} is {limit}; choose a smaller or quantized model, or use GPUs");
    Err(HubError::new(HubErrorKind::NoSpace, message))
}

/// Such weights take half their size with `--dtype bf16`.
fn is_float32(dir: &Path) -> bool {
    let config = fs::read(dir.join(PENDING_CONFIG)).or_else(|_| fs::read(dir.join(CONFIG))).unwrap_or_default();
    let config = crate::python_json::parse::<serde_json::Value>(&config).unwrap_or_default();
    ["dtype", "torch_dtype"].iter().any(|field| config[field] == "float32")
}

/// The most that a blob or an interrupted download has of `file`.
fn fetched_bytes(dir: &Path, file: &HubFile) -> u64 {
    let blobs =
        file.lfs.as_ref().zip(dir.ancestors().nth(2)).map(|(lfs, repository)| (repository.join("blobs"), lfs.sha256.clone()));
    let places = blobs.into_iter().chain([(dir.to_owned(), format!(".{}.", file.name.replace('/', "-")))]);
    let found = places.flat_map(|(dir, prefix)| {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        entries.filter(move |entry| entry.file_name().to_string_lossy().starts_with(&prefix))
    });
    found.filter_map(|entry| fs::metadata(entry.path()).ok()).map(|data| data.len()).max().unwrap_or(0)
}

/// `None` for a file system that reports no size, as some FUSE mounts do.
fn free_bytes(dir: &Path) -> Option<u64> {
    let disk = std::path::absolute(dir).ok()?.ancestors().find_map(|dir| rustix::fs::statvfs(dir).ok())?;
    (disk.f_blocks > 0).then(|| disk.f_bavail.saturating_mul(disk.f_frsize))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weights_that_fit_neither_memory_nor_disk_are_refused_by_their_size() {
        let dir = tempfile::tempdir().unwrap();
        let file = |size| HubFile { name: "m.gguf".into(), size: Some(size), git_hash: None, lfs: None };
        let on_cpu = Requirements { host_share: Some(1.0), ..Requirements::default() };
        let refusal = |requirements| check(&dir.path().join("new"), &[&file(1 << 60)], requirements).unwrap_err().to_string();
        assert!(refusal(Some(&on_cpu)).contains("its weights need at least 1.0 EiB"));
        assert!(refusal(None).contains("the download needs 1.0 EiB"));
        check(dir.path(), &[&file(9)], Some(&on_cpu)).unwrap();
        fs::write(dir.path().join(".m.gguf.millrace-01.part"), "12345").unwrap();
        assert_eq!(fetched_bytes(dir.path(), &file(9)), 5);
    }
}
