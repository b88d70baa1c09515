//! The runs of shared storage, and the symbolic links to them (`millrace_scheduler::tier::shared`).

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use millrace_scheduler::tier::Key;
use millrace_scheduler::tier::shared::{Files, Group, window_file};
use millrace_types::identity::Owner;
use millrace_types::ids::BlockHash;

use super::{Directory, RecordFiles, names};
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
        Links { fs: &*self.fs, model: &self.model(&self.formats.run) }.set(hash, run);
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

    /// Replaces the links whose runs are gone. Returns the blocks in so many `files`: a run has several, and a window record none.
    pub fn tidy(&self, models: &[PathBuf], files: u64) -> io::Result<u64> {
        let runs = self.model(&self.formats.run);
        let windows = self.formats.window.as_ref().map(|kind| self.model(kind));
        let mut blocks = files;
        // All runs are equally long, so one trailer is read.
        let mut run_blocks = None;
        for model in models {
            let mut dangling = BTreeSet::new();
            for tenant in self.fs.subdirectories(model)? {
                for entry in self.fs.listing(&tenant)? {
                    let entry = entry?;
                    let path = tenant.join(&entry.name);
                    if entry.kind == FileKind::Symlink {
                        if self.is_dangling(&path) {
                            dangling.insert(path);
                        }
                    } else if Some(model) == windows.as_ref() {
                        blocks = blocks.saturating_sub(1);
                    } else if *model == runs && run_bytes(&*self.fs, &path).is_some() {
                        run_blocks = run_blocks.or_else(|| Some(blocks_of(&*self.fs, &path)?.len() as u64));
                        blocks += run_blocks.unwrap_or(1) - 1;
                    }
                }
            }
            self.replace_links(model, &dangling)?;
        }
        Ok(blocks)
    }

    /// Links the runs that were found through a run that is gone, such as other sessions with the same system prompt.
    fn replace_links(&self, model: &Path, dangling: &BTreeSet<PathBuf>) -> io::Result<()> {
        if dangling.is_empty() {
            return Ok(());
        }
        let links = Links { fs: &*self.fs, model };
        let mut files = RecordFiles::new(&self.fs, model)?;
        while let Some(run) = files.next_key()? {
            let Some(blocks) = blocks_of(&*self.fs, &names::record_path(model, &run)) else { continue };
            if !blocks.iter().any(|hash| dangling.contains(&link_path(model, run.owner, hash))) {
                continue;
            }
            let first = Key::new(run.owner, run.parent, blocks[0]);
            let run_blocks = blocks.len();
            if let Some(hash) = Group::new(first, blocks, run_blocks).link(&links) {
                links.set(&hash, &run);
            }
        }

        // Dangling links go last, so that the next sweep still finds them after a crash.
        for link in dangling {
            if self.is_dangling(link) {
                self.fs.remove(link)?;
            }
        }
        Ok(())
    }

    fn is_dangling(&self, link: &Path) -> bool {
        self.fs.metadata(link).is_err_and(|error| error.kind() == ErrorKind::NotFound)
    }
}

/// The links in one model's directory, which may be another node's model. It shows no other file.
struct Links<'a> {
    fs: &'a (dyn FileSystem + 'static),
    model: &'a Path,
}

impl Links<'_> {
    fn set(&self, hash: &BlockHash, run: &Key) {
        let link = link_path(self.model, run.owner, hash);
        if self.fs.remove(&link).is_ok() {
            let _ = self.fs.symlink(&names::record_name(run), &link);
        }
    }
}

impl Files for Links<'_> {
    fn has(&self, _: &Key) -> bool {
        false
    }

    fn plain(&self, _: &Key) -> Option<bool> {
        None
    }

    fn has_window(&self, _: &Key) -> bool {
        false
    }

    fn linked(&self, owner: Owner, hash: &BlockHash) -> Option<Vec<BlockHash>> {
        blocks_of(self.fs, &link_path(self.model, owner, hash))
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
