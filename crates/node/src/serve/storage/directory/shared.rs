//! The runs of shared storage, and the links to them (`millrace_core::tier::shared`).

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use millrace_core::identity::Owner;
use millrace_core::ids::BlockHash;
use millrace_core::message::Evict;
use millrace_core::tier::record::Format;
use millrace_core::tier::shared::{self, Group, window_file};
use millrace_core::tier::{Key, Medium};

use super::super::files::{entries, file_name, listing, remove};
use super::runs::read_trailer;
use super::{Directory, each_record, path, stamp, tenant};

impl Directory {
    /// Whether the directory of runs has this file.
    pub(in crate::serve::storage) fn has(&self, file: &Key) -> bool {
        path(&self.runs(), file).exists()
    }

    pub(in crate::serve::storage) fn has_window(&self, key: &Key) -> bool {
        self.windows.is_some_and(|format| path(&self.model_of(&format), &window_file(key)).exists())
    }

    /// The blocks of the run that a block's link leads to.
    pub(in crate::serve::storage) fn linked(&self, owner: Owner, name: &BlockHash) -> Option<Vec<BlockHash>> {
        blocks_of(&self.link(owner, name))
    }

    /// Those of the model's and the head's records in the runs that it writes.
    pub(in crate::serve::storage) fn written_run_formats(&self) -> (Format, Option<Format>) {
        let own = |format: &Format| if self.medium == Medium::Shared { format.of_shared_runs() } else { *format };
        (own(self.format()), self.head.as_ref().map(own))
    }

    /// Gives a block the `link` to a group's new run, and deletes the group's single records. Returns their number.
    pub(in crate::serve::storage) fn replace_singles(&self, group: &Group, link: Option<BlockHash>) -> io::Result<usize> {
        if let Some((run, name)) = group.run().zip(link) {
            // Without its link, a run is still found by a prompt that has all of it.
            let link = self.link(run.owner, &name);
            let _ = remove(&link).and_then(|_| symlink(file_name(&path(&self.runs(), &run)), &link));
        }
        let singles = (0..group.names.len()).map(|at| self.remove_run(&group.key(at)));
        singles.take_while(|removed| !matches!(removed, Ok(false))).map(|removed| removed.map(usize::from)).sum()
    }

    /// False if there is no such file.
    pub(in crate::serve::storage) fn remove_run(&self, file: &Key) -> io::Result<bool> {
        self.run_models().try_fold(false, |_, model| remove(&path(&model, file)))
    }

    /// Moves the stamps of a file in the directory of runs, and of some windows, forward to this long from now.
    pub(in crate::serve::storage) fn touch_run(&self, file: Option<Key>, windows: &[Key], keep_us: u64) -> io::Result<()> {
        let until = SystemTime::now() + Duration::from_micros(keep_us);
        if let Some(file) = file {
            self.run_models().try_for_each(|model| stamp(&path(&model, &file), until))?;
        }
        if let Some(model) = self.windows.map(|format| self.model_of(&format)) {
            windows.iter().try_for_each(|key| stamp(&path(&model, &window_file(key)), until))?;
        }
        Ok(())
    }

    /// Adds the runs, of any model, inside which an evicted prompt ends.
    pub(in crate::serve::storage) fn widen(&self, mut evictions: Vec<Evict>) -> io::Result<Vec<Evict>> {
        let mut more = Vec::new();
        for model in self.models()?.iter().filter(|_| evictions.iter().any(|what| matches!(what, Evict::Prompt(_)))) {
            each_record(model, |key, entry| {
                more.extend(shared::widen(&evictions, &key, || blocks_of(&entry.path())));
                Ok(())
            })?;
        }
        evictions.append(&mut more);
        Ok(evictions)
    }

    /// Deletes the links whose runs are gone. Returns the blocks in so many `files`: a run has several, and a window record none.
    pub(super) fn tidy(&self, models: &[PathBuf], files: u64) -> io::Result<u64> {
        let (runs, windows, mut blocks) = (self.runs(), self.windows.map(|format| self.model_of(&format)), files);
        let mut run_blocks = None;
        for model in models {
            for tenant in entries(model)?.iter().filter(|path| path.is_dir()) {
                for entry in listing(tenant)? {
                    let entry = entry?;
                    if entry.file_type().is_ok_and(|kind| kind.is_symlink()) {
                        if matches!(entry.path().try_exists(), Ok(false)) {
                            remove(&entry.path())?;
                        }
                    } else if Some(model) == windows.as_ref() {
                        blocks = blocks.saturating_sub(1);
                    } else if *model == runs && entry.metadata().is_ok_and(|metadata| metadata.len() % 2 == 1) {
                        // Only a trailer makes the length odd, and all runs are equally long.
                        run_blocks = run_blocks.or_else(|| Some(blocks_of(&entry.path())?.len() as u64));
                        blocks += run_blocks.unwrap_or(1) - 1;
                    }
                }
            }
        }
        Ok(blocks)
    }

    fn runs(&self) -> PathBuf {
        self.model_of(&self.written_run_formats().0)
    }

    /// The head's comes first, so that its run never outlives the model's.
    fn run_models(&self) -> impl Iterator<Item = PathBuf> {
        let (model, head) = self.written_run_formats();
        head.into_iter().chain([model]).map(|format| self.model_of(&format))
    }

    fn link(&self, owner: Owner, name: &BlockHash) -> PathBuf {
        tenant(&self.runs(), owner).join(format!("{name}.run"))
    }
}

/// Deletes a file, and returns the blocks that it had.
pub(super) fn remove_blocks(model: &Path, file: &Key) -> io::Result<Vec<BlockHash>> {
    let names = blocks_of(&path(model, file)).unwrap_or_else(|| vec![file.name]);
    Ok(if remove(&path(model, file))? { names } else { Vec::new() })
}

/// `None` unless this is a run with its trailer.
fn blocks_of(path: &Path) -> Option<Vec<BlockHash>> {
    let bytes = Some(fs::metadata(path).ok()?.len()).filter(|bytes| bytes % 2 == 1)?;
    Some(read_trailer(&File::open(path).ok()?, bytes).ok()??.0)
}
