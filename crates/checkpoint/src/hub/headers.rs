//! Reads the safetensors headers of a model on the Hub with range requests, to size it without its weights.

use std::fs;
use std::io::Read;

use super::client::{Client, causes};
use super::commit::{INDEX, Index, has_weights, in_parallel};
use super::{Files, Hub, HubError, ModelId, Progress, Result, outside_runtime};
use crate::Checkpoint;
use crate::mapping::MappedFile;
use crate::safetensors::SAFETENSORS_HEADER_BYTES_MAX;

/// The first request for a file asks for so much, which covers a header of about 2,000 tensors.
const FIRST_BYTES: u64 = 256 << 10;
const INDEX_BYTES_MAX: u64 = 256 << 20;

impl Hub {
    /// Whether a snapshot in the cache has all its weight files.
    pub fn has_weights(snapshot: &std::path::Path) -> bool {
        has_weights(snapshot)
    }

    /// Tells `checkpoint`, a snapshot of `id` without weights, how each weight is stored.
    ///
    /// # Errors
    /// The Hub cannot be asked, or a header is malformed. The checkpoint then keeps the estimate from its config.
    pub fn read_headers(&self, id: &ModelId, checkpoint: &mut Checkpoint, progress: Progress<'_>) -> Result<()> {
        let commit = self.list(&id.pinned_to(checkpoint.path()).unwrap_or_else(|| id.clone()), Files::All, None)?;
        let url = |name: &str| format!("{}/resolve/{}/{name}", id.repository, commit.hash());
        let folder = tempfile::tempdir().map_err(HubError::io(&std::env::temp_dir()))?;

        let headers = outside_runtime(|| {
            let client = Client::new(self, id, Some(progress))?;
            let index;
            let names = match commit.single_weights() {
                Some(name) => vec![name],
                None => {
                    index = Index::parse(&first_bytes(&client, &url(INDEX), INDEX_BYTES_MAX)?)?;
                    index.shards().into_iter().collect()
                }
            };

            in_parallel(names.clone(), |name| {
                let header = header(&client, &url(name)).map_err(|error| error.within(name))?;
                fs::write(folder.path().join(name), header).map_err(HubError::io(folder.path()))
            })?;
            names.iter().map(|name| MappedFile::open(&folder.path().join(name)).map_err(HubError::failed)).collect::<Result<_>>()
        })?;
        checkpoint.adopt_headers(headers).map_err(HubError::failed)
    }
}

/// At least the header's length and the header. The parser refuses a length that is missing or too large.
fn header(client: &Client<'_>, url: &str) -> Result<Vec<u8>> {
    let first = first_bytes(client, url, FIRST_BYTES)?;
    let length =
        first.first_chunk().map(|bytes| u64::from_le_bytes(*bytes)).filter(|length| *length <= SAFETENSORS_HEADER_BYTES_MAX);
    match length.map(|length| length + size_of::<u64>() as u64) {
        Some(end) if end > FIRST_BYTES => first_bytes(client, url, end),
        _ => Ok(first),
    }
}

/// Reads no more than `count` bytes, also from a mirror that ignores the range.
fn first_bytes(client: &Client<'_>, url: &str, count: u64) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    client.get_first(url, count)?.take(count).read_to_end(&mut bytes).map_err(|error| causes(&error))?;
    Ok(bytes)
}
