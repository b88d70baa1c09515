//! The runs of shared storage, and the symbolic links to them (`millrace_core::tier::shared`).

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use millrace_core::identity::Owner;
use millrace_core::ids::BlockHash;
use millrace_core::tier::Key;
use millrace_core::tier::shared::{Group, window_file};

use super::{Directory, names};
use crate::run_file::read_trailer;
use crate::{Access, FileKind, FileSystem};

impl Directory {
    /// Whether the directory of runs has this run or single record.
    pub fn has_run(&self, file: &Key) -> bool {
        self.fs.exists(&self.file(&self.formats.run, file))
    }

    pub fn has_window(&self, key: &Key) -> bool {
        self.formats.window.as_ref().is_some_and(|kind| self.fs.exists(&self.file(kind, &window_file(key))))
    }

    /// The blocks of the run that a block's link leads to.
    pub fn linked(&self, owner: Owner, hash: &BlockHash) -> Option<Vec<BlockHash>> {
        blocks_of(&*self.fs, &self.own_or_legacy(&self.formats.run, |model| link_path(model, owner, hash)))
    }

    /// Points the link of the block `hash` at a run. Without its link, a run is still found by a prompt that has all of it.
    pub fn link(&self, hash: &BlockHash, run: &Key) {
        let link = link_path(&self.model(&self.formats.run), run.owner, hash);
        if self.fs.remove(&link).is_ok() {
            let _ = self.fs.symlink(&names::record_name(run), &link);
        }
    }

    /// Deletes the leading single records of a group, and returns their number. Legacy records stay for the other formats.
    pub fn remove_singles(&self, group: &Group) -> io::Result<usize> {
        let mut removed = 0;
        for key in (0..group.names.len()).map(|at| group.key(at)).filter(|key| !self.is_legacy(&self.formats.run, key)) {
            if !self.remove_run(&key)? {
                break;
            }
            removed += 1;
        }
        Ok(removed)
    }

    /// Deletes a file in the directory of runs, with the head's. Returns false if there is none.
    pub fn remove_run(&self, file: &Key) -> io::Result<bool> {
        if let Some(head) = &self.formats.run_head {
            self.remove_file(head, file)?;
        }
        self.remove_file(&self.formats.run, file)
    }

    /// Moves the stamp of a file in the directory of runs forward to this long from now.
    pub fn touch_run(&self, file: &Key, keep_us: u64) -> io::Result<()> {
        let until = self.time_in(keep_us);
        for kind in self.formats.runs() {
            self.stamp(kind, file, until)?;
        }
        Ok(())
    }

    /// Moves the stamps of these blocks' window records forward to this long from now.
    pub fn touch_windows(&self, keys: &[Key], keep_us: u64) -> io::Result<()> {
        let Some(kind) = &self.formats.window else { return Ok(()) };
        let until = self.time_in(keep_us);
        for key in keys {
            self.stamp(kind, &window_file(key), until)?;
        }
        Ok(())
    }

    /// Deletes the links whose runs are gone. Returns the blocks in so many `files`: a run has several, and a window record none.
    pub fn tidy(&self, models: &[PathBuf], files: u64) -> io::Result<u64> {
        let runs = self.model(&self.formats.run);
        let windows = self.formats.window.as_ref().map(|kind| self.model(kind));
        let mut blocks = files;
        // All runs are equally long, so one trailer is read.
        let mut run_blocks = None;
        for model in models {
            for tenant in self.fs.subdirectories(model)? {
                for entry in self.fs.listing(&tenant)? {
                    let entry = entry?;
                    let path = tenant.join(&entry.name);
                    if entry.kind == FileKind::Symlink {
                        self.remove_if_dangling(&path)?;
                    } else if Some(model) == windows.as_ref() {
                        blocks = blocks.saturating_sub(1);
                    } else if *model == runs && run_bytes(&*self.fs, &path).is_some() {
                        run_blocks = run_blocks.or_else(|| Some(blocks_of(&*self.fs, &path)?.len() as u64));
                        blocks += run_blocks.unwrap_or(1) - 1;
                    }
                }
            }
        }
        Ok(blocks)
    }

    fn remove_if_dangling(&self, link: &Path) -> io::Result<()> {
        if self.fs.metadata(link).is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            self.fs.remove(link)?;
        }
        Ok(())
    }
}

fn link_path(model: &Path, owner: Owner, hash: &BlockHash) -> PathBuf {
    names::tenant_path(model, owner).join(format!("{hash}.run"))
}

/// Deletes a file of any model, and returns the blocks that it had.
pub(crate) fn remove_blocks(fs: &(dyn FileSystem + 'static), model: &Path, file: &Key) -> io::Result<Vec<BlockHash>> {
    let path = names::record_path(model, file);
    let hashes = blocks_of(fs, &path).unwrap_or_else(|| vec![file.name]);
    Ok(if fs.remove(&path)? { hashes } else { Vec::new() })
}

/// The blocks of a run, or `None` unless the file ends with an intact trailer.
pub(crate) fn blocks_of(fs: &dyn FileSystem, path: &Path) -> Option<Vec<BlockHash>> {
    let bytes = run_bytes(fs, path)?;
    let file = fs.open(path, Access::Read, false).ok()?;
    let contents = read_trailer(bytes, &|buffer, offset| file.read_exact_at(buffer, offset)).ok()??;
    Some(contents.hashes)
}

/// The length of a file that may be a run. Only a trailer makes a length odd.
fn run_bytes(fs: &dyn FileSystem, path: &Path) -> Option<u64> {
    let bytes = fs.metadata(path).ok()?.bytes;
    (bytes % 2 == 1).then_some(bytes)
}
