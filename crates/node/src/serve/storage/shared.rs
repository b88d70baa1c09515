//! The jobs of shared storage that concern its runs (`millrace_core::tier::shared`).

use std::io;
use std::ops::Range;

use millrace_core::identity::Owner;
use millrace_core::ids::BlockHash;
use millrace_core::layout::Windows;

use millrace_core::tier::run::{RunPages, RunRead, RunWrite};
use millrace_core::tier::shared::{self, Added, Files, Group, Plan, window_file};
use millrace_core::tier::{Key, Read};

use super::directory::Buffer;
use super::runs::Written;
use super::{Records, Tier};

/// Beyond so many damaged runs, a further one is deleted at once.
const DAMAGED_MAX: usize = 1024;

/// The files as a reader sees them, once this node's writes have ended, or as a writer does, which replaces damaged runs.
struct View<'a> {
    tier: &'a Tier,
    is_writer: bool,
}

impl View<'_> {
    fn await_writes(&self, name: &BlockHash) {
        if !self.is_writer {
            self.tier.await_writes(name);
        }
    }

    fn counts(&self, run: impl Fn(&Key) -> bool) -> bool {
        !self.is_writer || !self.tier.damaged.lock().iter().any(run)
    }
}

impl Files for View<'_> {
    fn has(&self, file: &Key) -> bool {
        self.counts(|damaged| damaged == file) && self.tier.directory().has(file)
    }

    fn plain(&self, key: &Key) -> Option<bool> {
        self.await_writes(&key.name);
        self.tier.directory().stored_bytes(key).map(|bytes| !self.tier.is_bare(bytes))
    }

    fn has_window(&self, key: &Key) -> bool {
        self.await_writes(&key.name);
        self.tier.directory().has_window(key)
    }

    fn linked(&self, owner: Owner, name: &BlockHash) -> Option<Vec<BlockHash>> {
        self.await_writes(name);
        self.tier.directory().linked(owner, name).filter(|names| self.counts(|damaged| names.last() == Some(&damaged.name)))
    }
}

impl Tier {
    /// The leading blocks that have a record, and before whose end the records have these `windows`.
    pub(super) fn probe(&self, keys: &[Key], windows: Option<&Windows>) -> usize {
        keys.iter().step_by(self.group_blocks).for_each(|first| self.await_writes(&first.name));
        shared::probe(&View { tier: self, is_writer: false }, keys, self.group_blocks, windows)
    }

    /// The blocks of each file that a write has to make.
    pub(super) fn shared_runs(&self, write: &RunWrite) -> Vec<Range<usize>> {
        let files = View { tier: self, is_writer: true };
        let singles = match write.pages {
            RunPages::Window => {
                Vec::from_iter((!files.has_window(&write.key) && files.plain(&write.key) != Some(true)).then_some(0))
            }
            _ => match self.group(write).plan(&files) {
                Plan::Singles(singles) => singles,
                _ => return Vec::from_iter(Some(0..write.blocks.len())),
            },
        };
        singles.into_iter().map(|at| at..at + 1).collect()
    }

    pub(super) fn commit_shared(&self, write: &RunWrite, written: Vec<Written>) -> io::Result<Added> {
        let (directory, group, mut added) = (self.directory(), self.group(write), Added::default());
        let is_window = write.pages == RunPages::Window;
        if written.is_empty() && !is_window {
            self.touch_in(&group, group.names.len() - 1, &[], write.keep_us)?;
        }
        for Written { wanted, blocks, files } in written {
            if blocks < wanted.len() {
                added.dropped += wanted.len();
                continue;
            }
            let run = group.run().filter(|_| blocks > 1);
            let key = if is_window { window_file(&write.key) } else { run.unwrap_or(group.key(wanted.start)) };
            files.into_iter().try_for_each(|file| directory.commit(file, &key))?;
            self.damaged.lock().remove(&key);
            added.records += blocks;
            if run.is_some() {
                added.replaced += directory.replace_singles(&group, group.link(&View { tier: self, is_writer: true }))?;
            }
        }
        Ok(added)
    }

    /// Stamps the record at a position of a group, wherever it is, and some windows.
    pub(super) fn touch_in(&self, group: &Group, at: usize, windows: &[Key], keep_us: u64) -> io::Result<()> {
        let file = group.locate(&View { tier: self, is_writer: true }, at).map(|(file, _)| file);
        self.directory().touch_run(file, windows, keep_us).and_then(|()| self.directory().touch(&group.key(at), keep_us))
    }

    pub(super) fn read_shared(&self, read: &RunRead, group: &Group, plain: &mut Records, buffer: &mut Buffer) -> Read {
        let files = View { tier: self, is_writer: false };
        self.await_writes(&group.first.name);
        let is_plain = read.window && files.plain(&read.key) == Some(true);
        let main = match group.locate(&files, read.location.index as usize).filter(|_| !is_plain) {
            Some(found) => self.read_in_run(read, found, buffer),
            None => self.read_plain(&read.key, (read.gate, read.generation, read.block), plain),
        };
        let Some(format) = self.directory().window_format().filter(|_| read.window && main == Read::Bare) else { return main };
        self.await_writes(&read.key.name);
        match self.load(read, (format, 0), (&window_file(&read.key), 0, self.window_record_bytes as usize), buffer) {
            Read::Hit => Read::Hit,
            Read::Damaged => self.directory().remove_windows(&[read.key]).map_or(Read::Bare, |()| Read::WindowLost),
            _ => Read::Bare,
        }
    }

    fn read_in_run(&self, read: &RunRead, (file, index): (Key, u32), buffer: &mut Buffer) -> Read {
        let (directory, (format, head)) = (self.directory(), self.directory().written_run_formats());
        let bytes = self.windows.as_ref().map_or(format.bytes(), |windows| super::bare_bytes(&format, windows) as usize);
        let result = match self.load(read, (&format, 0), (&file, index, bytes), buffer) {
            result if super::runs::is_last_read(&result) => result,
            Read::Missing if !directory.has(&file) => return Read::Missing,
            // The records before the damage are still being read, so a run stays until it is written again.
            Read::Missing | Read::Damaged if file != read.key && self.damaged.lock().len() < DAMAGED_MAX => {
                self.damaged.lock().insert(file);
                return Read::Damaged;
            }
            Read::Missing | Read::Damaged => {
                return directory.remove_run(&file).map_or_else(|error| Read::Failed(directory.explain(&error)), |_| Read::Damaged);
            }
            other => return other,
        };
        // A block without its head's pages only drafts worse.
        if let Some(head) = &head {
            self.load(read, (head, format.layers()), (&file, index, head.bytes()), buffer);
        }
        if self.windows.is_some() { Read::Bare } else { result }
    }

    fn group(&self, write: &RunWrite) -> Group {
        Group::new(write.key, write.blocks.iter().map(|(name, _)| *name).collect(), self.group_blocks)
    }
}
