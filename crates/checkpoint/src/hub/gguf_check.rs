//! Judges a GGUF model on the Hub by its headers, before its weights are downloaded.
//!
//! Each header is written to a sparse file of the full length, so that the check is the one that a node makes when it opens the model.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::client::{Client, causes};
use super::commit::Commit;
use super::requirements::unsupported;
use super::{HubError, HubErrorKind, Progress, Result, gguf};
use crate::gguf::Gguf;
use crate::{Checkpoint, CheckpointError};

/// A header is read in steps that double from the first size to the last. A vocabulary of 260,000 tokens takes 16 MB.
const HEADER_BYTES: [u64; 2] = [64 << 10, 256 << 20];
/// The magic, the version and two counts.
const GGUF_BYTES_MIN: u64 = 24;
/// Other models of a repository that are tried for a refusal's advice.
const ALTERNATIVES_MAX: usize = 4;

impl Commit {
    /// Refuses the model that begins with the file `first`, unless it meets the requirements.
    pub(super) fn check_gguf(&self, client: &Client<'_>, first: &str, progress: Progress<'_>) -> Result<()> {
        let Some(requirements) = &self.hub.requirements else { return Ok(()) };
        match self.open_headers(client, first)? {
            Verdict::Opens(model) => requirements.check(&model, progress),
            Verdict::Unknown => Ok(()),
            Verdict::Refused(reason) => Err(unsupported(format!("{reason}; {}", self.alternative(client, first)))),
        }
    }

    /// Advice that names another model of the repository, if one opens.
    fn alternative(&self, client: &Client<'_>, refused: &str) -> String {
        let models = self.ggufs();
        let others = models.by_preference().into_iter().filter(|name| *name != refused);
        let opens = |name: &&str| matches!(self.open_headers(client, name), Ok(Verdict::Opens(_)));
        match others.take(ALTERNATIVES_MAX).find(opens) {
            Some(name) => format!("{name} would work: use {}:{}", self.id.repository, models.label(name)),
            None => "no other GGUF file that was tried would work either; try the model's safetensors".into(),
        }
    }

    fn open_headers(&self, client: &Client<'_>, first: &str) -> Result<Verdict> {
        let Ok(folder) = tempfile::tempdir() else { return Ok(Verdict::Unknown) };
        let place = |name: &str| folder.path().join(name.rsplit('/').next().unwrap_or(name));
        // The files that messages name are the repository's.
        let refused =
            |error: CheckpointError| Verdict::Refused(error.to_string().replace(&format!("{}/", folder.path().display()), ""));

        for name in gguf::parts(first) {
            let Some(file) = self.file(&name) else {
                return Err(HubError::new(HubErrorKind::NotFound, format!("{name} is missing")));
            };
            if file.size.is_some_and(|bytes| bytes < GGUF_BYTES_MIN) {
                return Ok(Verdict::Unknown);
            }
            let url = format!("{}/resolve/{}/{name}", self.id.repository, self.hash());
            let response = client.get_first(&url, HEADER_BYTES[1]).map_err(|error| error.within(&name))?;
            match copy_header(response, file.size, &place(&name)) {
                Ok(()) => {}
                // The download retries, and a temporary folder may not take sparse files.
                Err(CheckpointError::Io { .. } | CheckpointError::Hub(_)) => return Ok(Verdict::Unknown),
                Err(error) => return Ok(refused(error)),
            }
        }
        Ok(Checkpoint::open(&place(first)).map_or_else(refused, |model| Verdict::Opens(Box::new(model))))
    }
}

enum Verdict {
    /// The model, whose weights are all zero.
    Opens(Box<Checkpoint>),
    Refused(String),
    /// The headers could not be had. Opening the downloaded files decides.
    Unknown,
}

/// Reads `source` until it has the header, and writes a file with that header and no weights. A mirror may not list the `size`.
fn copy_header(mut source: impl Read, size: Option<u64>, path: &Path) -> std::result::Result<(), CheckpointError> {
    let file_bytes = size.map_or(usize::MAX, |bytes| bytes as usize);
    let mut header = Vec::new();
    let mut wanted = HEADER_BYTES[0];
    loop {
        let missing = wanted - header.len() as u64;
        let read = source.by_ref().take(missing).read_to_end(&mut header).map_err(|error| causes(&error))?;
        let has_more = read as u64 == missing && wanted < HEADER_BYTES[1];
        match Gguf::parse_header(path, &header, file_bytes) {
            Ok(gguf) => return write_sparse(path, &header, &gguf).map_err(|error| CheckpointError::io(path, error)),
            // A header that is cut short is malformed too.
            Err(CheckpointError::Malformed { .. }) if has_more && header.starts_with(b"GGUF") => wanted *= 2,
            Err(error) => return Err(error),
        }
    }
}

fn write_sparse(path: &Path, header: &[u8], gguf: &Gguf<'_>) -> std::io::Result<()> {
    let file = File::create(path)?;
    file.write_all_at(header, 0)?;
    let end = gguf.tensors.iter().map(|tensor| tensor.range.end).max().unwrap_or(0);
    file.set_len(end.max(header.len()) as u64)?;

    // RoPE's divisors are read when a model is opened, and zeros would be refused.
    for tensor in gguf.tensors.iter().filter(|tensor| tensor.name.starts_with("rope_")) {
        let count = (tensor.range.len() / size_of::<f32>()).min(crate::HEAD_DIM_MAX);
        file.write_all_at(&1f32.to_le_bytes().repeat(count), tensor.range.start as u64)?;
    }
    Ok(())
}
