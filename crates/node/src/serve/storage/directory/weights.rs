//! Keeps apart the records of one model that were computed with different `--dtype` or `--weights`, which its fingerprint omits.
//!
//! Releases up to 0.4.0 did not note these flags. So the first weight format that opens a directory adopts the model's records there,
//! and is noted as `weights/MODEL/FORMAT`. Every other format has directories of its own, which look like those of another model.

use std::io;
use std::sync::atomic::Ordering::Relaxed;

use data_encoding::HEXLOWER;
use millrace_core::tier::record::Format;

use super::Directory;
use crate::serve::storage::files::{is_full, make_directory, name_once};

impl Directory {
    /// For the records of an engine with this [weight format](millrace_core::engine::Engine::weight_format).
    pub(in crate::serve::storage) fn with_weight_format(mut self, weight_format: Option<String>) -> Self {
        self.weight_format = weight_format;
        self
    }

    /// Finds out whether the model's released directories are those of this weight format.
    pub(super) fn choose_model_directories(&self) -> io::Result<()> {
        let Some(own) = &self.weight_format else { return Ok(()) };
        let notes = self.root().join("weights");
        let note = notes.join(HEXLOWER.encode(&self.formats[0].directory()));
        let staged = notes.join(format!("new-{}", self.writer));
        let first = match make_directory(&notes).and_then(|()| name_once(&note, own, &staged)) {
            Ok(names) => names,
            // A full file system must not cost the records. The next opening writes the note.
            Err(error) if is_full(&error) => vec![own.clone()],
            Err(error) => return Err(error),
        };
        let is_apart = !first.contains(own);
        if is_apart {
            let tier = self.medium.as_str();
            tracing::info!(tier, own, other = first.join(","), "KV that was stored with another --dtype or --weights is not used");
        }
        self.is_apart.store(is_apart, Relaxed);
        Ok(())
    }

    /// The name of the directory of this weight format's records in `format`.
    pub(super) fn directory_name(&self, format: &Format) -> String {
        let released = format.directory();
        match &self.weight_format {
            Some(own) if self.is_apart.load(Relaxed) => {
                let derived = blake3::derive_key("millrace weight formats 1", &[&released, own.as_bytes()].concat());
                HEXLOWER.encode(&derived[..released.len()])
            }
            _ => HEXLOWER.encode(&released),
        }
    }
}
