//! What a gateway reads of a model, in one compressed string of bytes: all of its files but the weights.
//!
//! The first byte is the format's version. A zlib stream follows, with one line of JSON that lists the files, and then their bytes.
//! A GGUF file keeps its header and its RoPE factors, and is unpacked with holes in place of the other tensors.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::bufread::ZlibDecoder;
use flate2::write::ZlibEncoder;
use serde::{Deserialize, Serialize};

use crate::gguf::Gguf;
use crate::hub::small_files;
use crate::{Checkpoint, CheckpointError};

const VERSION: u8 = 1;
/// What may be unpacked, without the holes.
const BYTES_MAX: u64 = 512 << 20;
const LISTING_BYTES_MAX: u64 = 1 << 20;
const FILE_BYTES_MAX: u64 = 1 << 44;

#[derive(Serialize, Deserialize)]
struct Listed {
    name: String,
    bytes: u64,
    /// The parts of the file that follow the listing.
    ranges: Vec<Range<u64>>,
}

impl Checkpoint {
    /// The model's files without its weights, for [`unpack`].
    pub fn pack(&self) -> Result<Vec<u8>, CheckpointError> {
        let mut listing = Vec::new();
        let mut content = Vec::new();
        if self.path().is_dir() {
            for name in small_files().filter(|name| self.path().join(name).is_file() && !name.ends_with(".index.json")) {
                let path = self.path().join(name);
                let bytes = std::fs::read(&path).map_err(|error| CheckpointError::io(&path, error))?;
                let whole = 0..bytes.len() as u64;
                listing.push(Listed { name: name.into(), bytes: whole.end, ranges: vec![whole] });
                content.extend(bytes);
            }
        } else {
            for (index, file) in self.weights.files.iter().enumerate() {
                let ranges = gguf_ranges(file.path(), file.bytes())?;
                content.extend(ranges.iter().flat_map(|range| &file.bytes()[range.clone()]));
                let ranges = ranges.into_iter().map(|range| range.start as u64..range.end as u64).collect();
                listing.push(Listed { name: gguf_name(index, self.weights.files.len()), bytes: file.bytes().len() as u64, ranges });
            }
        }

        let compress = || {
            let mut encoder = ZlibEncoder::new(vec![VERSION], Compression::default());
            writeln!(encoder, "{}", serde_json::to_string(&listing)?)?;
            encoder.write_all(&content)?;
            encoder.finish()
        };
        compress().map_err(|error| CheckpointError::io(self.path(), error))
    }
}

/// Writes packed files into a directory, and returns the path to open. A GGUF model then seems to have weights, which are all zero.
pub fn unpack(packed: &[u8], directory: &Path) -> io::Result<PathBuf> {
    let Some(stream) = packed.strip_prefix(&[VERSION]) else {
        return Err(io::Error::other("a later release has packed the model's files"));
    };
    let mut reader = BufReader::new(ZlibDecoder::new(stream).take(BYTES_MAX));
    let mut line = Vec::new();
    reader.by_ref().take(LISTING_BYTES_MAX).read_until(b'\n', &mut line)?;
    let listing: Vec<Listed> = serde_json::from_slice(&line)?;

    for (index, Listed { name, bytes, ranges }) in listing.iter().enumerate() {
        // The sender must not choose a path.
        let is_known = *name == gguf_name(index, listing.len()) || small_files().any(|known| known == name);
        if !is_known || *bytes > FILE_BYTES_MAX || ranges.iter().any(|range| range.start > range.end || range.end > *bytes) {
            return Err(io::Error::other(format!("{name:?} is no file of a model")));
        }

        let path = directory.join(name);
        std::fs::create_dir_all(path.parent().unwrap_or(directory))?;
        let file = std::fs::File::options().write(true).create_new(true).mode(0o600).open(path)?;
        file.set_len(*bytes)?;
        for range in ranges {
            let mut part = Vec::new();
            reader.by_ref().take(range.end - range.start).read_to_end(&mut part)?;
            if part.len() as u64 != range.end - range.start {
                return Err(io::Error::other(format!("{name} is cut")));
            }
            file.write_all_at(&part, range.start)?;
        }
    }

    let gguf = listing.first().filter(|first| first.name == gguf_name(0, listing.len()));
    Ok(gguf.map_or_else(|| directory.to_owned(), |first| directory.join(&first.name)))
}

/// The header of a GGUF file, and the tensors that the model's config is read from.
fn gguf_ranges(path: &Path, bytes: &[u8]) -> Result<Vec<Range<usize>>, CheckpointError> {
    let gguf = Gguf::parse(path, bytes)?;
    let header = 0..gguf.tensors.iter().map(|tensor| tensor.range.start).min().unwrap_or(bytes.len());
    let factors = gguf.tensors.iter().filter(|tensor| tensor.name.starts_with("rope_"));
    Ok(std::iter::once(header).chain(factors.map(|tensor| tensor.range.clone())).collect())
}

fn gguf_name(index: usize, count: usize) -> String {
    if count == 1 { "model.gguf".into() } else { format!("model-{:05}-of-{count:05}.gguf", index + 1) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{HfOverrides, WeightFiles};

    fn data(name: &str) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data").join(name)
    }

    fn opened(packed: &[u8]) -> (Checkpoint, tempfile::TempDir) {
        let scratch = tempfile::tempdir().unwrap();
        let path = unpack(packed, scratch.path()).unwrap();
        (Checkpoint::open_with(&path, WeightFiles::Optional, &HfOverrides::default()).unwrap(), scratch)
    }

    #[test]
    fn an_unpacked_model_has_the_config_and_tokenizer_of_its_source() {
        for name in ["embedding-qwen3", "reranker-qwen3", "tiny-qwen2-5-vl", "llama-cpp/llama.gguf", "llama-cpp/gemma4-12b.gguf"] {
            let source = Checkpoint::open(&data(name)).unwrap();
            let (copy, _scratch) = opened(&source.pack().unwrap());
            assert_eq!(copy.weightless_digest(), source.weightless_digest(), "{name}");
            assert_eq!(copy.tokenizer_digest(), source.tokenizer_digest(), "{name}");
            assert_eq!(copy.declares_embeddings(), source.declares_embeddings(), "{name}");
            assert_eq!(copy.vision(), source.vision(), "{name}");
        }
    }

    #[test]
    fn format_1_opens() {
        let (model, _scratch) = opened(&std::fs::read(data("stored/packed-model-1.bin")).unwrap());
        assert_eq!(model.weightless_digest(), Checkpoint::open(&data("tiny-llama-gqa-tied")).unwrap().weightless_digest());
    }

    #[test]
    fn a_listing_names_no_other_path_and_no_bytes_that_are_missing() {
        for (name, end) in [("../config.json", 0), ("/tmp/config.json", 0), ("model.safetensors", 0), ("config.json", 9)] {
            let mut encoder = ZlibEncoder::new(vec![VERSION], Compression::default());
            writeln!(encoder, r#"[{{"name": "{name}", "bytes": 9, "ranges": [{{"start": 0, "end": {end}}}]}}]"#).unwrap();
            let error = unpack(&encoder.finish().unwrap(), tempfile::tempdir().unwrap().path()).unwrap_err();
            assert!(error.to_string().contains(name), "{error}");
        }
    }
}
