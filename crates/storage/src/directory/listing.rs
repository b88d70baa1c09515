//! Lists the files of records. A listing of a disk also removes what is left of damaged files.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use millrace_scheduler::tier::run::{self, FoundRun};
use millrace_scheduler::tier::{Found, Key};
use millrace_types::identity::Owner;
use millrace_types::message::{FaultKind, StorageFault};
use parking_lot::Mutex;

use super::{Directory, names, stamp_us};
use crate::file_system::{file_name, is_gone};
use crate::formats::Kind;
use crate::run_file::list_run;
use crate::{Access, FileKind, FileSystem, Listing, RunContents};

/// Files that a listing reads at a time.
const LISTERS: usize = 16;
/// Fewer files are not worth a thread.
const FILES_PER_LISTER_MIN: usize = 64;

/// What a disk's directory has.
#[derive(Default)]
pub(crate) struct Listed {
    pub runs: Vec<FoundRun>,
    /// The blocks that have a window record.
    pub windows: Vec<Key>,
    /// The files that were cut or unreadable.
    pub faults: Vec<StorageFault>,
}

/// The keys that name a model's files, as a listing comes to them. Other files are ignored.
pub(crate) struct RecordFiles {
    fs: Arc<dyn FileSystem>,
    tenants: std::vec::IntoIter<PathBuf>,
    current: Option<(Owner, Listing)>,
}

impl RecordFiles {
    pub fn new(fs: &Arc<dyn FileSystem>, model: &Path) -> io::Result<Self> {
        Ok(Self { fs: fs.clone(), tenants: fs.subdirectories(model)?.into_iter(), current: None })
    }

    pub fn next_key(&mut self) -> io::Result<Option<Key>> {
        loop {
            if let Some((owner, listing)) = &mut self.current {
                for entry in listing {
                    let entry = entry?;
                    let key = entry.name.to_str().and_then(|name| names::parse_record(*owner, name));
                    if key.is_some() && entry.kind != FileKind::Directory {
                        return Ok(key);
                    }
                }
            }
            let Some(tenant) = self.tenants.next() else { return Ok(None) };
            self.current = match names::parse_owner(file_name(&tenant)) {
                Some(owner) => Some((owner, self.fs.listing(&tenant)?)),
                None => None,
            };
        }
    }
}

impl Directory {
    /// Lists a disk's runs and window records. A torn run is cut back to its whole records, and an unreadable one is deleted.
    pub fn list(&self) -> io::Result<Listed> {
        let mut listed = Listed::default();
        let now = self.fs.now();
        for kind in self.formats.models().chain(&self.formats.layered) {
            let mut keys = self.keys(kind)?;
            if self.is_layered(kind) {
                // A process that ends while it replaces a run leaves that in both orders.
                let ordinary = BTreeSet::from_iter(listed.runs.iter().filter(|run| !run.names.is_empty()).map(|run| run.first.key));
                for twin in keys.extract_if(.., |key| ordinary.contains(key)) {
                    self.remove_file(kind, &twin)?;
                }
            }
            let parts = Vec::from_iter(keys.chunks(keys.len().div_ceil(LISTERS).max(FILES_PER_LISTER_MIN)));
            let results = Vec::from_iter(parts.iter().map(|_| Mutex::new(Ok(Listed::default()))));
            self.fs.run_parallel(parts.len(), &|part| *results[part].lock() = self.list_runs(kind, parts[part], now))?;
            for result in results {
                let part = result.into_inner()?;
                listed.runs.extend(part.runs);
                listed.faults.extend(part.faults);
            }
        }
        if let Some(kind) = &self.formats.window {
            listed.windows = self.keys(kind)?;
        }
        Ok(listed)
    }

    fn keys(&self, kind: &Kind) -> io::Result<Vec<Key>> {
        let mut files = RecordFiles::new(&self.fs, &self.model(kind))?;
        let mut keys = Vec::new();
        while let Some(key) = files.next_key()? {
            keys.push(key);
            self.reporter.progress();
        }
        Ok(keys)
    }

    fn list_runs(&self, kind: &Kind, keys: &[Key], now: SystemTime) -> io::Result<Listed> {
        let mut listed = Listed::default();
        for key in keys {
            let path = self.file(kind, key);
            let mut result = self.find_run(&path, kind, key, now);
            if result.as_ref().is_err_and(|error| !is_gone(error)) {
                // No file is deleted for an error of the whole drive, or for one that passes.
                self.probe()?;
                result = self.find_run(&path, kind, key, now);
            }
            let run = match result {
                Ok(run) if run.is_cut => {
                    listed.faults.push(self.fault(FaultKind::Cut, &path, None));
                    run
                }
                Ok(run) => run,
                Err(error) if is_gone(&error) => continue,
                Err(error) => {
                    listed.faults.push(self.discard_unreadable(&path, kind, &error));
                    self.found_run(key, RunContents { is_cut: true, ..RunContents::default() }, 0)
                }
            };
            if let Some(head) = &self.formats.head
                && run.names.is_empty()
            {
                // A head's run without the model's is never read.
                let _ = self.remove_file(head, key);
            }
            listed.runs.push(run);
            self.reporter.progress();
        }
        Ok(listed)
    }

    fn find_run(&self, path: &Path, kind: &Kind, key: &Key, now: SystemTime) -> io::Result<FoundRun> {
        let metadata = self.fs.metadata(path)?;
        let stamp_us = stamp_us(metadata.modified, now);
        if self.is_layered(kind) {
            return Ok(self.found_run(key, self.list_layered(kind, key)?, stamp_us));
        }
        if kind.format.allows(metadata.bytes) {
            let single = RunContents { hashes: vec![key.name], record_bytes: metadata.bytes, is_cut: false };
            return Ok(self.found_run(key, single, stamp_us));
        }
        let file = self.fs.open(path, Access::Read, false)?;
        let mut contents = list_run(&kind.format, key, metadata.bytes, &|buffer, offset| file.read_exact_at(buffer, offset))?;
        if contents.is_cut {
            contents = self.keep_records(path, &kind.format, key, run::BLOCKS_MAX)?;
        }
        Ok(self.found_run(key, contents, stamp_us))
    }

    fn found_run(&self, key: &Key, contents: RunContents, stamp_us: i64) -> FoundRun {
        let bytes = contents.record_bytes + self.formats.head_bytes() as u64;
        FoundRun { first: Found { key: *key, bytes, stamp_us }, names: contents.hashes, is_cut: contents.is_cut }
    }

    /// Deletes a file that cannot be read. If that fails too, the file is skipped.
    fn discard_unreadable(&self, path: &Path, kind: &Kind, error: &io::Error) -> StorageFault {
        let mut fault = self.fault(FaultKind::Unreadable, path, Some(error));
        if let Ok(metadata) = self.fs.metadata(path) {
            let record_bytes = self.formats.bare_bytes(&kind.format) as u64;
            let is_single = kind.format.allows(metadata.bytes);
            // In a run, each record also has its block hash in the trailer.
            fault.blocks = if is_single { 1 } else { metadata.bytes / (record_bytes + size_of::<u128>() as u64) };
        }
        let _ = self.fs.remove(path);
        fault
    }
}
