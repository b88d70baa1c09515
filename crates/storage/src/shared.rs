//! The jobs of shared storage that concern its groups (`millrace_scheduler::tier::shared`).

use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use millrace_scheduler::tier::run::{RunPages, RunRead, RunWrite};
use millrace_scheduler::tier::shared::{Added, Files, Group, Plan, window_file};
use millrace_scheduler::tier::{Done, Key, Probe, Read};
use millrace_types::identity::Owner;
use millrace_types::ids::BlockHash;
use millrace_types::message::StorageFault;

use crate::Driver;
use crate::directory::Directory;
use crate::open_files::Lookups;
use crate::read::{Failure, Reader, result_of};
use crate::write::{WrittenRun, contents};

/// Damaged runs that wait for their replacement. A further one is deleted at once.
const DAMAGED_RUNS_MAX: usize = 1024;
/// A search whose lookups have taken this long runs the others on so many threads. On NFS each is a round trip.
const SERIAL_LOOKUPS: Duration = Duration::from_millis(1);
const LOOKUP_THREADS: usize = 8;

/// The files of shared storage, as a reader or a writer sees them.
struct View<'a> {
    driver: &'a Driver,
    /// A writer takes a damaged run for absent, and so replaces it. A reader still uses the run's other records.
    hides_damaged: bool,
    /// What the reader's load has looked up before.
    lookups: Option<&'a Lookups>,
}

impl View<'_> {
    fn is_hidden(&self, is_run: impl Fn(&Key) -> bool) -> bool {
        self.hides_damaged && self.driver.damaged_runs.lock().iter().any(is_run)
    }
}

impl Files for View<'_> {
    fn has(&self, file: &Key) -> bool {
        let look_up = || self.driver.shared().has_run(file);
        !self.is_hidden(|damaged| damaged == file) && self.lookups.map_or_else(look_up, |known| known.files.get(*file, look_up))
    }

    fn plain(&self, key: &Key) -> Option<bool> {
        self.driver.shared().plain_bytes(key).map(|bytes| !self.driver.formats.is_bare(bytes))
    }

    fn has_window(&self, key: &Key) -> bool {
        self.driver.shared().has_window(key)
    }

    fn linked(&self, owner: Owner, hash: &BlockHash) -> Option<Vec<BlockHash>> {
        let look_up = || self.driver.shared().linked(owner, hash);
        let hashes = self.lookups.map_or_else(look_up, |known| known.links.get(*hash, look_up))?;
        let is_hidden = self.is_hidden(|damaged| hashes.last() == Some(&damaged.name));
        (!is_hidden).then_some(hashes)
    }

    fn last_found(&self, count: usize, look_up: impl Fn(&Self, usize) -> bool + Sync) -> Option<usize> {
        let look_up = |at: usize| look_up(self, at);
        let fs = &self.driver.shared().fs;
        let parallel_from = fs.now() + SERIAL_LOOKUPS;
        let mut left = count;
        while left > 0 && fs.now() < parallel_from {
            left -= 1;
            if look_up(left) {
                return Some(left);
            }
        }
        let found_end = AtomicUsize::new(0);
        let search = |thread: usize| {
            let own = (0..left).rev().skip(thread).step_by(LOOKUP_THREADS);
            if let Some(at) = own.take_while(|at| *at >= found_end.load(Relaxed)).find(|at| look_up(*at)) {
                found_end.fetch_max(at + 1, Relaxed);
            }
        };
        match fs.run_parallel(LOOKUP_THREADS.min(left), &search) {
            Ok(()) => found_end.into_inner().checked_sub(1),
            Err(_) => (0..left).rfind(|at| look_up(*at)),
        }
    }
}

impl Driver {
    /// The directory of shared storage.
    pub(crate) fn shared(&self) -> &Directory {
        &self.drives[0]
    }

    pub(crate) fn probe(&self, probe: &Probe) -> Done {
        let search = probe.search(self.config.group_blocks, self.formats.windows.as_ref());
        Done::Probed(probe.load, search.stored_blocks(&self.reader_view()) as u32)
    }

    /// The positions of the blocks of each file that a write has to make.
    pub(crate) fn missing_on_shared(&self, write: &RunWrite) -> Vec<Range<usize>> {
        let files = self.writer_view();
        let all = 0..write.blocks.len();
        if write.pages == RunPages::Window {
            let is_stored = files.has_window(&write.key) || files.plain(&write.key) == Some(true);
            return if is_stored { Vec::new() } else { vec![all] };
        }
        match self.group_of(write).plan(&files) {
            Plan::Singles(positions) => positions.into_iter().map(|at| at..at + 1).collect(),
            Plan::Run => vec![all],
        }
    }

    /// Renames the files of a write. A new run gets its link, and replaces its group's single records.
    pub(crate) fn commit_shared(&self, write: &RunWrite, runs: Vec<WrittenRun>) -> io::Result<Added> {
        let group = self.group_of(write);
        let is_window = write.pages == RunPages::Window;
        let mut added = Added::default();
        if runs.is_empty() && !is_window {
            // A file that cannot be stamped is only evicted sooner.
            let _ = self.touch_in_group(&group, group.names.len() - 1, &[], write.keep_us);
        }
        for written in runs {
            if written.blocks < written.wanted.len() {
                added.dropped += written.wanted.len();
                continue;
            }
            let run = if written.blocks > 1 { group.run() } else { None };
            let key = if is_window { window_file(&write.key) } else { run.unwrap_or(group.key(written.wanted.start)) };
            for (file, content) in written.files.into_iter().zip(contents(&self.formats, write.pages)) {
                self.shared().commit(file, content.kind, &key)?;
            }
            self.damaged_runs.lock().remove(&key);
            added.records += written.blocks;
            if run.is_some() {
                if let Some(hash) = group.link(&self.writer_view()) {
                    self.shared().link(&hash, &key);
                }
                added.replaced += self.shared().remove_singles(&group)?;
            }
        }
        added.follows_gap = added.records > 0 && write.previous_run.is_some_and(|run| !self.writer_view().has(&run));
        Ok(added)
    }

    /// Stamps the record at a position of a group, wherever it is, and the window records of some blocks.
    pub(crate) fn touch_in_group(&self, group: &Group, at: usize, windows: &[Key], keep_us: u64) -> io::Result<()> {
        if let Some((file, _)) = group.locate(&self.writer_view(), at) {
            self.shared().touch_run(&file, keep_us)?;
        }
        self.shared().touch_windows(windows, keep_us)?;
        self.shared().touch(&group.key(at), keep_us)
    }

    fn group_of(&self, write: &RunWrite) -> Group {
        Group::new(write.key, write.blocks.iter().map(|(hash, _)| *hash).collect(), self.config.group_blocks)
    }

    const fn reader_view(&self) -> View<'_> {
        View { driver: self, hides_damaged: false, lookups: None }
    }

    const fn writer_view(&self) -> View<'_> {
        View { driver: self, hides_damaged: true, lookups: None }
    }
}

impl Reader<'_> {
    /// Reads a block from its group's run, its single record or its plain record.
    pub fn read_shared(&mut self, read: &RunRead, group: &Group) -> Read {
        let lookups = self.driver.open_files.lookups(self.gate);
        let mut result = self.find_and_read(read, group, lookups.as_deref());
        if result == Read::Missing && lookups.is_some() {
            // A run may have replaced the group's single records since they were looked up.
            result = self.find_and_read(read, group, None);
        }
        if !read.window || result != Read::Bare {
            return result;
        }
        match self.load_window() {
            Ok(()) => Read::Hit,
            Err(Failure::Damaged(_)) if self.driver.shared().remove_windows(&[read.key]).is_ok() => Read::WindowLost,
            Err(_) => Read::Bare,
        }
    }

    fn find_and_read(&mut self, read: &RunRead, group: &Group, lookups: Option<&Lookups>) -> Read {
        let files = View { driver: self.driver, hides_damaged: false, lookups };
        let has_whole_record = read.window && files.plain(&read.key) == Some(true);
        let found = if has_whole_record { None } else { group.locate(&files, read.location.index as usize) };
        match found {
            Some((file, index)) => self.read_in_run(read, file, index),
            None => self.read_plain(),
        }
    }

    fn read_in_run(&mut self, read: &RunRead, file: Key, index: u32) -> Read {
        let formats = &*self.driver.formats;
        let slice = match self.load_bare(read, file, index) {
            Ok(slice) => slice,
            Err(Failure::Damaged(fault)) => return self.give_up(file, &read.key, fault),
            Err(failure) => return failure.into(),
        };
        if !slice.is_last() {
            return Read::Part(slice);
        }
        if let Some(head) = &formats.run_head {
            self.load_head(head, file, index);
        }
        result_of(slice, formats.windows.is_some())
    }

    /// Has the next write replace a damaged file, in which the record of `key` was looked for.
    fn give_up(&self, file: Key, key: &Key, fault: Box<StorageFault>) -> Read {
        let mut damaged_runs = self.driver.damaged_runs.lock();
        // The other records of a run are still being read, so it stays until it is written again.
        if file != *key && damaged_runs.len() < DAMAGED_RUNS_MAX {
            damaged_runs.insert(file);
            return Read::Lost(fault);
        }
        drop(damaged_runs);
        match self.driver.shared().remove_run(&file) {
            Ok(_) => Read::Lost(fault),
            Err(error) => Read::Failed(self.driver.shared().explain(&error)),
        }
    }
}
